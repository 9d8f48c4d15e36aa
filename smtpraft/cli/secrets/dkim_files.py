"""`smtpraft dkim import` and `dkim new`: read a key file into the cluster, and write one for running from files."""

import contextlib
import os
import sys
from argparse import Namespace
from base64 import b64encode
from pathlib import Path

from smtpraft.cli.secrets.dkim import signs_now
from smtpraft.cli.secrets.requests import on_socket, result_of
from smtpraft.client import local_node
from smtpraft.client.api import ApiClient, Json
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json, show
from smtpraft.config import ConfigError, DkimKeySettings
from smtpraft.control.editing import as_toml
from smtpraft.dnscheck.record import to_publish
from smtpraft.protocols.dkim.keys import read_keys
from smtpraft.protocols.mail.mailbox import canonical_domain
from smtpraft.settings.document.files import was_adopted
from smtpraft.settings.loading import key_name_problems
from smtpraft.setup.provision.keys import KEY_GROUP, new_dkim_key, share_with_unit, write_private
from smtpraft.setup.provision.plan import KEYS


def import_key(client: ApiClient, arguments: Namespace) -> int:
    """Store the private key of a file in the cluster, and sign with it."""
    client = on_socket(client)
    try:
        (key,), warnings = read_keys([DkimKeySettings(arguments.domain, arguments.selector, arguments.file)])
    except ConfigError as error:
        raise CommandError(Exit.DATA, str(error).removeprefix("dkim.keys: ")) from None
    for warning in warnings:
        print(f"smtpraft: {warning.removeprefix('dkim.keys: ')}", file=sys.stderr)
    body: Json = {"domain": key.domain, "selector": key.selector, "pem": b64encode(key.pem).decode()}
    result = result_of(client.request("POST", "/v1/dkim/import", body))
    return show(arguments.write_out, result, *signs_now(result["keys"]), f"No node needs {arguments.file}.")


def new(arguments: Namespace) -> int:
    """Write a new key file; print the DNS record to publish and the setting to add."""
    if "" in (arguments.out, arguments.selector):
        raise CommandError(Exit.USAGE, "--out and --selector cannot be empty: give a value, or leave the option out")
    domain = canonical_domain(arguments.domain)
    selector = arguments.selector or ("ed1" if arguments.ed25519 else "s1")
    path = Path(arguments.out or f"{local_node.ETC}/{KEYS}/dkim-{domain}-{selector}.pem")
    setting = DkimKeySettings(domain, selector, os.path.abspath(path))
    if problems := list(key_name_problems(setting)):
        raise CommandError(Exit.USAGE, *problems)
    pem, record = new_dkim_key(ed25519=arguments.ed25519)
    try:
        (write_private if arguments.out else _write_with_link)(path, pem)
    except FileExistsError as error:
        there = error.filename2 or error.filename
        raise CommandError(
            Exit.CONFIG, f"{there} already exists and was not changed; for another key choose another --selector"
        ) from None
    except OSError as error:
        advice = "; name a file in a directory of yours: --out FILE" if isinstance(error, PermissionError) else ""
        raise CommandError(Exit.CONFIG, f"{path}: {error.strerror}{advice}") from None
    readers = f"this user and the group {KEY_GROUP}" if share_with_unit(path) else "this user"
    name = f"{selector}._domainkey.{domain}"
    keys = as_toml([{"domain": domain, "selector": selector, "key_file": setting.key_file}])
    if _has_document():
        print(
            "smtpraft: this machine's cluster stores its keys, and ignores dkim.keys. Publish the record, then run "
            f"only `smtpraft dkim import {domain} {path} --selector {selector}`; or use `smtpraft dkim rotate`",
            file=sys.stderr,
        )
    if arguments.write_out == "json":
        print_json({"key_file": setting.key_file, "name": name, "type": "TXT", "value": record, "keys": keys})
        return Exit.OK
    print(f"{path} has a new private key, which only {readers} may read.\n")
    print(f"1. Publish this record in the zone of {domain}:\n\n{to_publish(name, 'TXT', record)}\n")
    print("2. Copy the file to the same path on every node. The user that the node runs as must be able to read it.")
    if Path(setting.key_file).is_relative_to(Path(local_node.ETC, KEYS)):
        print("   Under smtpraft@.service, step 4 sees to that.\n")
    else:
        print(f"   Under smtpraft@.service: chgrp {KEY_GROUP} FILE; chmod 640 FILE\n")
    print("3. Once the record is published, add the key to the configuration of every node, beside any others:\n")
    print(f"[dkim]\nkeys = {keys}\n")
    print("4. Run `smtpraft reload` on each machine.")
    return Exit.OK


def _has_document() -> bool:
    """True if a node of this machine runs under a document."""
    with contextlib.suppress(CommandError):
        return any(was_adopted(node.setting("node.data_dir")) for node in local_node.local_nodes(None, os.environ))
    return False


def _write_with_link(path: Path, pem: bytes) -> None:
    """Create a key file in the folder of keys, and a link to it one level up: settings and scripts name both paths.

    Raises:
        OSError: either exists already, or cannot be written. Neither was created.
    """
    link = Path(local_node.ETC, path.name)
    link.parent.mkdir(mode=0o755, exist_ok=True)
    with contextlib.suppress(FileExistsError):
        path.parent.mkdir(mode=0o755)
        share_with_unit(path.parent)
    write_private(path, pem)
    try:
        link.symlink_to(path.relative_to(local_node.ETC))
    except OSError:
        path.unlink()
        raise
