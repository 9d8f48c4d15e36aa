"""Commands find the node of their own machine, and complete short addresses."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from smtpraft.cli import main
from smtpraft.client import local_node
from smtpraft.client.api import ApiClient, endpoints_from, token_from
from smtpraft.client.local_node import (
    DEFAULTS,
    LocalEndpoint,
    dialled,
    local_endpoints,
    page_beside,
    unit_variables,
)
from smtpraft.config import Config


@pytest.fixture(autouse=True)
def machine(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine of its own: no configuration yet."""
    root = tmp_path_factory.mktemp("m")  # shorter than `tmp_path`: a socket's path has at most 107 bytes
    monkeypatch.setattr(local_node, "ETC", root / "etc/smtpraft")
    (root / "etc/smtpraft").mkdir(parents=True)
    monkeypatch.chdir(root)
    for name in ("ENDPOINTS", "CONFIG", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMTPRAFT_{name}", raising=False)
    return root


@contextlib.contextmanager
def listening(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as made:
        made.bind(str(path))
        made.listen()
        yield


def test_the_clients_defaults_equal_the_nodes() -> None:
    """They stand there twice, since a command that looks must start at once."""
    settings = msgspec.to_builtins(Config())
    for name, value in DEFAULTS.items():
        section, _, key = name.partition(".")
        assert settings[section][key] == value


def test_without_any_configuration_it_is_the_default_node() -> None:
    assert local_endpoints(None, {}) == [LocalEndpoint("127.0.0.1:8025")]


@pytest.mark.parametrize("how", ["option", "variable"])
def test_the_node_of_a_file_is_asked_through_its_socket_or_where_it_listens(machine: Path, how: str) -> None:
    path = machine / "x.toml"
    path.write_text('[node]\ndata_dir = "d"\n[admin]\nlisten = "0.0.0.0:9025"\ntoken_file = "token"\n')
    given = (str(path), {}) if how == "option" else (None, {"SMTPRAFT_CONFIG": str(path)})
    assert local_endpoints(*given) == [LocalEndpoint("127.0.0.1:9025", "token")]
    with listening(machine / "d/admin.sock"):
        assert local_endpoints(*given) == [LocalEndpoint(f"unix:{machine}/d/admin.sock")]
    assert local_endpoints(*given) == [LocalEndpoint("127.0.0.1:9025", "token")], (
        "a socket that a killed node left is no node"
    )


def test_the_page_is_at_the_endpoint_or_where_the_node_of_a_socket_listens(machine: Path) -> None:
    path, socket = machine / "x.toml", machine / "d/admin.sock"
    path.write_text('[node]\ndata_dir = "d"\n[admin]\nlisten = "10.0.0.1:9025"\ntls_cert_file = "cert.pem"\n')
    with listening(socket):
        pages = [page_beside(each, str(path), {}) for each in (f"unix:{socket}", "unix:/other", "a:1", "https://b/")]
        assert page_beside(f"unix:{socket}", str(machine / "missing.toml"), {}) == ""
    assert pages == ["https://10.0.0.1:9025/", "", "http://a:1/", "https://b/"]


def test_a_container_is_configured_by_variables() -> None:
    environ = {"SMTPRAFT_ADMIN__LISTEN": "[::]:9025", "SMTPRAFT_ADMIN__TLS_CERT_FILE": "cert.pem"}
    assert local_endpoints(None, environ) == [LocalEndpoint("https://[::1]:9025")]


def test_a_setting_has_each_value_that_the_unit_gives_it(machine: Path) -> None:
    """`LocalNode` looks for the unit only for some settings."""
    (machine / "var/lib/smtpraft").mkdir(parents=True)
    for name in ("secret", "admin-token"):
        (machine / "etc/smtpraft" / name).touch()
    file = str(machine / "etc/smtpraft/node-1.toml")
    of_unit = local_node.LocalNode(file, {}, {})
    given = local_node.LocalNode(None, {}, unit_variables(file))
    names = [name for name, default in DEFAULTS.items() if isinstance(default, str)]
    assert [of_unit.setting(name) for name in names] == [given.setting(name) for name in names]


def test_the_nodes_of_the_unit_are_found_with_what_the_unit_sets(machine: Path) -> None:
    """Their files need not name the data directory, the secret or the token."""
    (machine / "var/lib/smtpraft").mkdir(parents=True)
    for name in ("node-1.toml", "secret", "admin-token"):
        (machine / "etc/smtpraft" / name).write_text("")
    (machine / "etc/smtpraft/node-1.toml").write_text('[admin]\nlisten = "10.0.0.1:8025"\n')
    token = str(machine / "etc/smtpraft/admin-token")
    assert local_endpoints(None, {}) == [LocalEndpoint("10.0.0.1:8025", token)]
    with listening(machine / "var/lib/smtpraft/node-1/admin.sock"):
        assert local_endpoints(None, {}) == [LocalEndpoint(f"unix:{machine}/var/lib/smtpraft/node-1/admin.sock")]
    assert unit_variables(str(machine / "etc/smtpraft/node-1.toml")) == {
        "SMTPRAFT_NODE__ID": "node-1",
        "SMTPRAFT_NODE__DATA_DIR": f"{machine}/var/lib/smtpraft/node-1",
        "SMTPRAFT_CLUSTER__SECRET_FILE": f"{machine}/etc/smtpraft/secret",
        "SMTPRAFT_ADMIN__TOKEN_FILE": token,
    }
    assert unit_variables(str(machine / "node-1.toml")) == {}, "a file elsewhere is not the unit's"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("8025", "127.0.0.1:8025"),
        (":8026", "127.0.0.1:8026"),
        ("mx1", "mx1:8025"),
        ("10.0.0.1", "10.0.0.1:8025"),
        ("mx1:80", "mx1:80"),
        ("::1", "[::1]:8025"),
        ("[::1]", "[::1]:8025"),
        ("[2001:db8::1]:99", "[2001:db8::1]:99"),
        ("0.0.0.0:8025", "127.0.0.1:8025"),
        ("[::]:8025", "[::1]:8025"),
        ("[0:0::0]", "[::1]:8025"),
    ],
)
def test_a_short_address_is_completed(typed: str, meant: str) -> None:
    """A bare port is no IPv4 address: the C library would take 8025 for 0.0.31.89."""
    assert dialled(typed) == meant
    assert endpoints_from(typed) == ([meant], "")


def test_explicit_endpoints_take_precedence(machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = machine / "x.toml"
    path.write_text('[admin]\nlisten = "127.0.0.1:9025"\n')
    monkeypatch.setenv("SMTPRAFT_CONFIG", str(path))
    assert endpoints_from(None) == (["127.0.0.1:9025"], "")
    monkeypatch.setenv("SMTPRAFT_ENDPOINTS", "a:1, /run/x.sock, https://b")
    assert endpoints_from(None) == (["a:1", "unix:/run/x.sock", "https://b"], "")
    assert endpoints_from(None, str(path)) == (["127.0.0.1:9025"], "")


def test_an_unreadable_token_is_reported_only_if_one_is_needed(machine: Path) -> None:
    """Probes ask for none."""
    token, note = token_from(None, str(machine / "nowhere"))
    assert token == ""
    answer = ApiClient([], note=note)
    assert "nowhere: No such file" in answer.note


def test_a_check_says_that_it_found_no_file(
    machine: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["config", "check"]) == 0
    assert "no file was checked" in capsys.readouterr().err
    monkeypatch.setenv("SMTPRAFT_SMTP__HOSTNAME", "mx1.example.org")  # a container needs no file
    assert main(["config", "check"]) == 0
    assert "no file was checked" not in capsys.readouterr().err


def test_a_file_of_the_unit_is_checked_with_what_the_unit_sets(
    machine: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """As it is typed before the node is started for the first time."""
    (machine / "var/lib/smtpraft").mkdir(parents=True)
    for name in ("secret", "admin-token"):
        path = machine / "etc/smtpraft" / name
        path.touch(mode=0o600)
        path.write_text("5" * 64)
    path = machine / "etc/smtpraft/node-4.toml"
    path.write_text(
        '[cluster]\nlisten = "10.0.0.4:5001"\njoin = ["10.0.0.1:5001"]\n[admin]\nlisten = "10.0.0.4:8025"\n'
        '[delivery]\nroutes = "*=smtp://relay.example.net"\n'
    )
    assert main(["config", "check", str(path)]) == 0
    assert capsys.readouterr() == (f"{path}: OK\n", "")
    assert main(["config", "show", "--effective", str(path)]) == 0
    assert 'id = "node-4"' in capsys.readouterr().out
    path.write_text('[node]\nid = "other"\n')
    assert main(["config", "check", str(path)]) == 0
    assert 'under smtpraft@.service it is "node-4"' in capsys.readouterr().err
