"""What can be typed about people, aliases and bans: user, alias, ban. Nothing heavy is imported here."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any, Final

from smtpraft.cli.endpoints import Command, with_client

if TYPE_CHECKING:
    from smtpraft.client.api import ApiClient

_NAME: Final = "the whole address, as in ann@example.org"


def add_postmaster(commands: Any, remote: Any) -> None:
    """Add these commands to the grammar; `remote` has the options of commands that ask nodes."""
    _add_user(commands, remote)
    _add_alias(commands, remote)
    ban = commands.add_parser("ban", help="who may not log in, for having guessed passwords")
    actions = ban.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser("list", parents=[remote], help="who, until when, and why")
    listing.add_argument("text", metavar="TEXT", nargs="?", default="", help="only those with it")
    listing.set_defaults(command=_command("list_bans"))
    delete = actions.add_parser("delete", parents=[remote], help="let one log in again, on all nodes")
    delete.add_argument("network", metavar="NETWORK", help="as `ban list` shows it, or an address in it")
    delete.set_defaults(command=_command("delete_ban"))


def _add_user(commands: Any, remote: Any) -> None:
    user = commands.add_parser("user", help="people and programs that log in to send mail")
    actions = user.add_subparsers(metavar="ACTION", required=True)
    add = actions.add_parser("add", parents=[remote], help="let somebody log in; asks for the password")
    add.add_argument("--no-password", action="store_true", help="only app passwords will do")
    add.set_defaults(command=_command("add_user"))
    passwd = actions.add_parser("passwd", parents=[remote], help="change a password; app passwords stay")
    passwd.set_defaults(command=_command("change_password"))
    for parser in (add, passwd):
        parser.add_argument("name", metavar="NAME", help=_NAME)
        parser.add_argument("--password-file", metavar="FILE", help="with one line, the password; - reads stdin")
    listing = actions.add_parser("list", parents=[remote], help="who can log in, and their grants")
    listing.add_argument("text", metavar="TEXT", nargs="?", default="", help="only names with it")
    listing.set_defaults(command=_command("list_users"))
    delete = actions.add_parser("delete", parents=[remote], help="let nobody log in under a name")
    delete.add_argument("name", metavar="NAME")
    delete.set_defaults(command=_command("delete_user"))
    for action, text in (("grant", "let a user send as another address, too"), ("revoke", "take a grant back")):
        parser = actions.add_parser(action, parents=[remote], help=text)
        parser.add_argument("name", metavar="NAME", help="the login, as in ann@example.org")
        parser.add_argument("address", metavar="ADDRESS", help="sales@example.org, or @example.org for a whole domain")
        parser.set_defaults(command=_command(action))
    app = actions.add_parser("app", help="passwords for one program each")
    apps = app.add_subparsers(metavar="ACTION", required=True)
    for action, text in (("add", "make a password and print it, once"), ("delete", "lock one program out")):
        parser = apps.add_parser(action, parents=[remote], help=text)
        parser.add_argument("name", metavar="NAME", help="whose")
        parser.add_argument("label", metavar="LABEL", help="which program: phone, printer")
        parser.set_defaults(command=_command(f"{action}_app_password"))


def _add_alias(commands: Any, remote: Any) -> None:
    alias = commands.add_parser("alias", help="addresses that stand for others")
    actions = alias.add_subparsers(metavar="ACTION", required=True)
    name = "an address; @example.org stands for all of that domain that are not known otherwise"
    for action, text, count, which in (
        ("add", "send an address's mail to these, too", "+", "an address, here or elsewhere"),
        ("put", "send it to these and to nobody else", "+", "an address, here or elsewhere"),
        ("delete", "send it to these no more; without TARGET the alias goes", "*", "as `alias list` shows it"),
    ):
        change = actions.add_parser(action, parents=[remote], help=text)
        change.add_argument("name", metavar="NAME", help=name)
        change.add_argument("targets", metavar="TARGET", nargs=count, help=which)
        change.set_defaults(command=_command("change_alias"), action=action)
    files = actions.add_parser("import", parents=[remote], help="take over /etc/aliases, or Postfix's virtual map")
    files.add_argument("file", metavar="FILE", help="- reads stdin")
    files.add_argument("--domain", metavar="DOMAIN", help="of names without one: root is root@DOMAIN")
    files.add_argument("--dry-run", action="store_true", help="only say what would be written")
    files.set_defaults(command=_command("import_aliases"))
    listing = actions.add_parser("list", parents=[remote], help="all of them, and where they lead")
    listing.add_argument("text", metavar="TEXT", nargs="?", default="", help="only those with it in name or target")
    listing.set_defaults(command=_command("list_aliases"))


def _command(name: str) -> Command:
    def run(client: ApiClient, arguments: argparse.Namespace) -> int:
        from smtpraft.cli.people import commands as people

        command = getattr(people, name)
        return int(command(client, arguments))

    return with_client(run)
