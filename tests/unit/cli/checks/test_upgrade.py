"""`config check` names the steps of the upgrade that concern these settings, and only during an upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from smtpraft.cli.checks.upgrade import steps_for_settings, upgrade_steps
from smtpraft.settings.loading import Loaded, load_or_fail

STORE = 'delivery.routes = [{ domain = "a.example", to = "lmtp://10.0.0.9" }]'
PROGRAM = 'delivery.routes = [{ domain = "a.example", to = "https://app.example/k7Qm2x" }]'
SMTP_STORE = 'smtp.local_domains = ["a.example"]\ndelivery.routes = [{ domain = "a.example", to = "smtp://10.0.0.9" }]'
RELAY = 'delivery.routes = [{ domain = "*", to = "smtp://10.0.0.9" }]'
MX = 'delivery.routes = [{ domain = "*", to = "mx:" }]'
ACME = 'acme = { enabled = true, accept_terms = true }\nsmtp.hostname = "mx1.example.org"'


def loaded(directory: Path, toml: str) -> Loaded:
    (file := directory / "node.toml").write_text(f'node.data_dir = "{directory}"\nadmin.listen = "127.0.0.1:1"\n{toml}')
    return load_or_fail(str(file))


@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        (RELAY, []),
        ("", []),
        ('cluster.peers = ["b=127.0.0.1:1"]', ["maildir://"]),
        (STORE, ["mailbox_copies_s"]),
        (SMTP_STORE, ["mailbox_copies_s", "550 5.1.1", "smtp.recipients"]),
        (f'{SMTP_STORE}\nsmtp.recipients = "known"', ["mailbox_copies_s", "550 5.1.1"]),
        (f'{RELAY}\n[[rules]]\ncopy_to = "archive@a.example"', ["copy_to"]),
        (f"{STORE}\ndelivery.mailbox_copies_s = 0", []),
        (PROGRAM, ["mailbox_copies_s", "must answer 204"]),
        (f"{RELAY}\n{ACME}", ["hide_client_address"]),
        (f"{RELAY}\n{ACME}\nsmtp.hide_client_address = false", []),
        (f'{MX}\ndelivery.source_address = ["10.0.0.1"]', ["10.0.0.1 is private"]),
        (f'{RELAY}\ndelivery.source_address = ["10.0.0.1"]', []),
        (f"{MX}\ndelivery.connections_per_route = 8", ["connections_per_route"]),
        (f"{MX}\ndelivery.connections_per_route = 4", []),
        (f"{RELAY}\ndelivery.connections_per_route = 8", []),
    ],
)
def test_only_the_steps_that_concern_the_settings_are_named(tmp_path: Path, toml: str, expected: list[str]) -> None:
    steps = list(steps_for_settings(loaded(tmp_path, toml)))
    assert [words for words, step in zip(expected, steps, strict=True) if words in step] == expected
    assert "k7Qm2x" not in "".join(steps)


def test_steps_are_named_only_during_an_upgrade(tmp_path: Path) -> None:
    settings = loaded(tmp_path, STORE)
    assert upgrade_steps(settings) == []
    (tmp_path / "hold-level").write_text("1\n")
    copies, people, changelog = upgrade_steps(settings)
    assert "mailbox_copies_s" in copies
    assert "run this as root while the node runs" in people
    assert "help manual changelog" in changelog
