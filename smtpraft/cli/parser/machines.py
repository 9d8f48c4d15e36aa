"""Declares the commands that begin a cluster on a machine, back it up and restore it."""

from __future__ import annotations

from argparse import ArgumentParser

from smtpraft.cli.parser.options import named


def new_machine(parser: ArgumentParser, *, needs_node: bool = True) -> None:
    """Add the options that `cli.provision.machine` reads."""
    add = parser.add_argument
    add("--node", metavar="NAME=PUBLIC[,PRIVATE]", required=needs_node, help="this node, and its machine's addresses")
    add("--nat", action="store_true", help="the public IPv4 address is that of a gateway, not of this machine")
    add("--set", metavar="SECTION.KEY=VALUE", action="append", help="a further setting; may be repeated")
    add("--no-install", action="store_true", help="without systemd: set the node up, and print how to start it")
    add("--folder", metavar="DIR", type=named, help="with --no-install: for the node's files and data (/etc/smtpraft)")
