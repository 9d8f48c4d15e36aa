"""`smtpraft dkim new DOMAIN`: generates a DKIM signing key, its DNS record and the setting that uses it."""

from __future__ import annotations

import os
from argparse import Namespace
from pathlib import Path
from typing import Final

from smtpraft.cli.configuration import as_toml
from smtpraft.cli.dns.record import in_zone
from smtpraft.cli.provision.keys import KEY_GROUP, new_dkim_key, share_with_unit, write_private
from smtpraft.client.exits import CommandError, Exit
from smtpraft.client.output import print_json
from smtpraft.config import DkimKeySettings
from smtpraft.mail.mailbox import canonical_domain
from smtpraft.node.settings import key_name_problems

FOLDER: Final = Path("/etc/smtpraft")


def new(arguments: Namespace) -> int:
    """Write a new key file; print the DNS record to publish and the setting to add."""
    domain = canonical_domain(arguments.domain)
    selector = arguments.selector or ("ed1" if arguments.ed25519 else "s1")
    path = Path(arguments.out or FOLDER / f"dkim-{domain}-{selector}.pem")
    setting = DkimKeySettings(domain, selector, os.path.abspath(path))
    if problems := list(key_name_problems(setting)):
        raise CommandError(Exit.USAGE, *problems)
    pem, record = new_dkim_key(ed25519=arguments.ed25519)
    try:
        if not arguments.out:
            FOLDER.mkdir(mode=0o755, exist_ok=True)
        write_private(path, pem)
    except FileExistsError:
        raise CommandError(
            Exit.CONFIG, f"{path} already exists and was not changed; for another key choose another --selector"
        ) from None
    except OSError as error:
        advice = "; name a file in a directory of yours: --out FILE" if isinstance(error, PermissionError) else ""
        raise CommandError(Exit.CONFIG, f"{path}: {error.strerror}{advice}") from None
    readers = f"this user and the group {KEY_GROUP}" if share_with_unit(path) else "this user"
    name = f"{selector}._domainkey.{domain}"
    keys = as_toml([{"domain": domain, "selector": selector, "key_file": setting.key_file}])
    if arguments.write_out == "json":
        print_json({"key_file": setting.key_file, "name": name, "type": "TXT", "value": record, "keys": keys})
        return Exit.OK
    print(f"{path} has a new private key, which only {readers} may read.\n")
    print(f"1. Publish this record in the zone of {domain}:\n\n{in_zone(name, 'TXT', record)}\n")
    print("2. Copy the file to every node. The user that the node runs as must be able to read it.")
    print(f"   Under smtpraft@.service: chgrp {KEY_GROUP} FILE; chmod 640 FILE\n")
    print("3. Once the record is published, add the key to the configuration of every node, beside any others:\n")
    print(f"[dkim]\nkeys = {keys}\n")
    print("4. Run `smtpraft reload` on each machine.")
    return Exit.OK
