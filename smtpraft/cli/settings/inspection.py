"""`smtpraft config show`, and the files that it and `config check` are about."""

from __future__ import annotations

import os
import sys
from argparse import Namespace

import msgspec

from smtpraft.cli.endpoints import client_of
from smtpraft.cli.settings import remote
from smtpraft.cli.settings.effective import in_effect
from smtpraft.client import local_node
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, print_rows, printable, write_content
from smtpraft.config import SETTINGS
from smtpraft.control.editing import as_toml
from smtpraft.settings.loading import load_or_fail


def config_paths(arguments: Namespace) -> list[str | None]:
    """Return the configuration files that the command is about; [None] if there is none.

    Raises:
        CommandError: two files are named; or there may be files in /etc/smtpraft, but this user cannot list them.
    """
    if arguments.file and arguments.config and arguments.file != arguments.config:
        raise CommandError(Exit.USAGE, "FILE and --config name different files; give one of them")
    if (named := arguments.file or arguments.config) is not None:
        return [named]
    if files := local_node.config_files(None, os.environ):
        return [*files]
    if os.path.isdir(local_node.ETC) and not os.access(local_node.ETC, os.R_OK | os.X_OK):
        raise CommandError(Exit.CONFIG, f"this user may not list {local_node.ETC}; run this as root, or name a file")
    return [None]


def show(arguments: Namespace) -> int:
    """Print the settings that are set explicitly, or with `--effective` all settings and the source of each."""
    style, effective = arguments.write_out, arguments.effective
    is_remote = arguments.endpoints and not (arguments.file or arguments.config)
    if is_remote and effective:
        raise CommandError(Exit.USAGE, "--effective needs a node's file: name one, or leave out --endpoints")
    if arguments.document or arguments.revision or is_remote:
        return _show_document(arguments)
    path, *others = config_paths(arguments)
    if others:
        print(f"smtpraft: this is {path}; name another file of {local_node.ETC} to see that", file=sys.stderr)
    options = Namespace(**vars(arguments) | {"config": path})
    names_access = arguments.endpoints or arguments.token_file or arguments.tls_cacert or arguments.tls_cert
    found = in_effect(load_or_fail(path, as_unit=True), (lambda: client_of(options)) if names_access else None)
    loaded = found.loaded
    for text in (*found.problems, *found.ignored):
        remote.note(f"warning: {text}")
    if found.unknown:
        remote.note(f"these are only the node's own settings: {found.unknown}")
    elif found.is_adopted and style == "simple":
        print(f"# This node's own settings, and revision {found.revision} of `smtpraft config show --document`.")
    tree: dict[str, dict[str, object]] = msgspec.to_builtins(loaded.config)
    rows = [
        (section, key, value, loaded.sources[f"{section}.{key}"])
        for section, settings in tree.items()
        for key, value in settings.items()
        if effective or loaded.sources[f"{section}.{key}"] != "default"
        if not (SETTINGS[f"{section}.{key}"].service and found.unknown)
    ]
    if style == "json":
        if effective:
            print_json({f"{section}.{key}": {"value": value, "source": source} for section, key, value, source in rows})
        else:
            print_json({f"{section}.{key}": value for section, key, value, _ in rows})
    elif style == "table":
        print_rows(
            ("SETTING", "VALUE", "SOURCE"), [(f"{s}.{k}", as_toml(v), source) for s, k, v, source in rows], style
        )
    elif rows:
        _print_toml(rows, with_source=effective)
    else:
        why = f"{loaded.path} sets nothing" if loaded.path else f"No file is named, and none is in {local_node.ETC}"
        print(
            f"# {printable(why)}: all settings have their defaults.\n# `smtpraft config show --effective` lists them."
        )
    return Exit.OK


def _show_document(arguments: Namespace) -> int:
    client = client_of(
        Namespace(**vars(arguments) | {"config": config_paths(arguments)[0]}) if arguments.file else arguments
    )
    document = (
        remote.revision(client, arguments.revision)
        if arguments.revision
        else remote.active_document(client, may_be_stale=True)
    )
    if arguments.write_out == "json":
        print_json(document)
    else:
        write_content(document["text"].encode())
    return Exit.OK


def _print_toml(rows: list[tuple[str, str, object, str]], *, with_source: bool) -> None:
    current = None
    for section, key, value, source in rows:
        if section != current:
            print(f"{'' if current is None else chr(10)}[{section}]")
            current = section
        line = f"{key} = {as_toml(value)}"
        print(f"{line:<44}  # {source}" if with_source else line)
