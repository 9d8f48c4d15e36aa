"""The command line: every command with its arguments, its help and the function that runs it.

A command names its function as a string, such as `"cli.queue:show"`, and `entry.run` imports it on demand. A function
takes the parsed arguments, preceded by an `ApiClient` if the command has `--endpoints`, and returns the exit status.

This module imports only the standard library, so that commands start fast and the build can generate the manual page.
"""

from __future__ import annotations

import argparse
import sys
from typing import Final, NoReturn, TypeAlias

from smtpraft._version import __version__
from smtpraft.cli.bench import units
from smtpraft.cli.endpoints import add_client_options, seconds
from smtpraft.cli.sendmail.options import OPTIONS
from smtpraft.client.exits import Exit

_Commands: TypeAlias = "argparse._SubParsersAction[_Parser]"
_STYLES: Final = ("simple", "table", "json")
_QUEUE_STATES: Final = ("waiting", "queued", "deferred", "held")


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(Exit.USAGE, f"{self.prog}: {message}\n")


def build_parser() -> _Parser:
    """Return the whole grammar."""
    parser = _Parser(prog="smtpraft", description="A highly available SMTP server.", allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"smtpraft {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    output = _Parser(add_help=False)
    output.add_argument("-w", "--write-out", choices=_STYLES, default="simple", help="output format (simple)")
    remote, slow_remote = _client_options(output, 5.0), _client_options(output, 15.0)
    configured = _Parser(add_help=False)
    configured.add_argument(
        "-c", "--config", metavar="FILE", help="TOML file (SMTPRAFT_CONFIG; without one, the defaults apply)"
    )

    serve = _command(commands, "serve", "node.serve:serve", "run a node", configured)
    serve.add_argument(
        "--join", metavar="HOST:PORT,…", help="join the cluster of these members if the data directory is empty"
    )

    status = _command(commands, "status", "cli.status:status", "show the state of the nodes", remote)
    status.add_argument("--cluster", action="store_true", help="include members that are not among the endpoints")
    _command(commands, "health", "cli.status:health", "check that the nodes can commit", remote)
    _command(commands, "reload", "cli.reload:reload", "make running nodes read their settings again", slow_remote)

    leader = _group(commands, "leader", "change the leader")
    transfer = _command(
        leader,
        "transfer",
        "cli.member:transfer",
        "transfer leadership to NODE, or to the most up-to-date voter",
        remote,
    )
    transfer.add_argument("node", metavar="NODE", nargs="?")
    down = _command(
        leader, "step-down", "cli.member:step_down", "transfer leadership and stay out of elections for a while", remote
    )
    down.add_argument(
        "--seconds", metavar="S", type=seconds, default=10.0, help="how long to stay out of elections (10)"
    )
    _command(
        leader, "forget", "cli.member:forget", "make a node forget its leader, so that it can vote at once", remote
    )
    _add_member(commands, remote, slow_remote)

    _add_queue(commands, remote, _client_options(output, 30.0))
    _add_user(commands, remote)
    _add_alias(commands, remote)
    _add_ban(commands, remote)
    _add_kv(commands, remote)
    _add_inspection(commands, remote, _client_options(output, 30.0))
    _add_snapshot(commands, output, remote, configured)
    _add_recover(commands, output)
    _add_config(commands, output, configured)
    _add_wal(commands, output)
    _add_setup(commands, output)
    _add_dkim(commands, output)
    dns = _command(
        commands, "dns", "cli.dns.command:dns", "print and check the DNS records that the configuration needs", remote
    )
    dns.add_argument("domain", metavar="DOMAIN", nargs="?", help="only the records of this domain and of the nodes")
    _command(commands, "version", "cli.version:version", "show the version and the compiled parts", output)

    demo = _command(commands, "demo", "cli.demo:demo", "run a local cluster, send it mail and kill its leaders", output)
    demo.add_argument("--nodes", type=int, choices=(1, 3, 5, 7), default=3, help="number of nodes (3)")
    demo.add_argument("--messages", metavar="N", type=_positive, default=3000, help="minimum number of messages (3000)")
    demo.add_argument("--seed", metavar="N", type=int, default=1, help="seed for the generated messages (1)")
    demo.add_argument("--keep", action="store_true", help="keep the directory with logs and data")

    _add_log(commands, remote)
    _add_sendmail(commands)
    _add_shell(commands)
    _add_simulate(commands, output)
    _add_bench(commands, output)
    return parser


def _command(commands: _Commands, name: str, function: str, text: str, *options: _Parser, **fixed: object) -> _Parser:
    """Declare a command, and return its parser.

    `function` is `module:name` below `smtpraft`, and `text` is the help. `options` are groups of shared options.
    `fixed` are further attributes of the parsed arguments, for commands that share a function.
    """
    parser = commands.add_parser(name, parents=options, help=text)
    parser.set_defaults(command=function, **fixed)
    return parser


def _group(commands: _Commands, name: str, text: str) -> _Commands:
    """Declare a command that only has subcommands, such as `queue`."""
    return commands.add_parser(name, help=text).add_subparsers(metavar="ACTION", required=True)


def _client_options(output: _Parser, timeout_s: float) -> _Parser:
    """Return the shared options of commands that call the admin API, with `timeout_s` as the default timeout."""
    parser = _Parser(add_help=False, parents=[output])
    add_client_options(parser, timeout_s)
    return parser


def _add_filters(parser: _Parser, states: tuple[str, ...]) -> None:
    """Declare the options that select mail. `cli.queue.filters_of` reads them."""
    group = parser.add_argument_group("filters (all must match)")
    group.add_argument("--message-id", metavar="ID", help="the Message-ID, with or without <>")
    group.add_argument("--sender", metavar="ADDRESS", help="the envelope's sender, @DOMAIN, or <> for notifications")
    group.add_argument("--recipient", metavar="ADDRESS", help="one of the recipients, or @DOMAIN")
    group.add_argument("--domain", metavar="DOMAIN", help="the domain of the sender or of a recipient")
    group.add_argument("--since", metavar="TIME", help="arrived at or after: an age such as 2h, or 2026-12-24 [18:00]")
    group.add_argument("--until", metavar="TIME", help="arrived before")
    group.add_argument("--state", choices=states, help="waiting is queued or deferred")


def _add_queue(commands: _Commands, remote: _Parser, slow_remote: _Parser) -> None:
    actions = _group(commands, "queue", "inspect and change the mail queue")
    listing = _command(actions, "list", "cli.queue:list_messages", "list the queue, like postqueue -p", remote)
    listing.add_argument("-j", dest="write_out", action="store_const", const="json", help="one JSON object a line")
    listing.add_argument("--limit", metavar="N", type=_positive, help="no more than N messages, and the total")
    _add_filters(listing, _QUEUE_STATES)
    show = _command(actions, "show", "cli.queue:show", "show one message, like postcat -q", remote)
    show.add_argument("id", metavar="ID")
    show.add_argument("--body", action="store_true", help="include the content")
    for action, text in (
        ("delete", "delete messages permanently, without a bounce"),
        ("hold", "keep messages until they are released"),
        ("release", "release held messages"),
        ("flush", "try deferred messages now (all of them without ID or filter)"),
    ):
        change = _command(actions, action, "cli.queue:change", text, slow_remote, action=action)
        domain = "" if action == "delete" else "the recipients' domain, "
        change.add_argument("ids", metavar="ID", nargs="*", help=f"queue ids, - for ids from stdin, {domain}or ALL")
        change.add_argument("--dry-run", action="store_true", help="list the messages, and change nothing")
        _add_filters(change, _QUEUE_STATES)
    _command(
        actions,
        "destinations",
        "cli.destinations:list_destinations",
        "list the destinations for which mail is waiting, and why",
        remote,
    )
    suspend = _command(
        actions,
        "suspend",
        "cli.destinations:suspend",
        "pause delivery to a destination on all nodes",
        remote,
        action="suspend",
    )
    suspend.add_argument("destination", metavar="DESTINATION", help="a domain, or a name that `destinations` shows")
    suspend.add_argument("--why", metavar="TEXT", default="", help="a reason to show with the suspension")
    resume = _command(
        actions,
        "resume",
        "cli.destinations:suspend",
        "resume delivery to a suspended destination",
        remote,
        action="resume",
    )
    resume.add_argument("destination", metavar="DESTINATION")


def _add_ban(commands: _Commands, remote: _Parser) -> None:
    actions = _group(commands, "ban", "manage networks that are banned after failed logins")
    listing = _command(actions, "list", "cli.people.commands:list_bans", "list the bans", remote)
    listing.add_argument("text", metavar="TEXT", nargs="?", default="", help="only bans that contain TEXT")
    delete = _command(actions, "delete", "cli.people.commands:delete_ban", "lift a ban on all nodes", remote)
    delete.add_argument("network", metavar="NETWORK", help="as `ban list` shows it, or an address in it")


def _add_user(commands: _Commands, remote: _Parser) -> None:
    actions = _group(commands, "user", "manage the accounts that log in to send mail")
    add = _command(actions, "add", "cli.people.commands:add_user", "add an account; prompts for the password", remote)
    add.add_argument("--no-password", action="store_true", help="allow only app passwords")
    passwd = _command(
        actions,
        "passwd",
        "cli.people.commands:change_password",
        "change a password; app passwords are unchanged",
        remote,
    )
    for parser in (add, passwd):
        parser.add_argument("name", metavar="NAME", help="the full address, as in ann@example.org")
        parser.add_argument("--password-file", metavar="FILE", help="file with the password in one line; - reads stdin")
    files = _command(
        actions, "import", "cli.people.imports:import_users", "import a Dovecot passwd-file with its hashes", remote
    )
    files.add_argument("file", metavar="FILE", help="- reads stdin")
    files.add_argument("--domain", metavar="DOMAIN", help="domain for bare names: ann becomes ann@DOMAIN")
    files.add_argument("--scheme", metavar="SCHEME", help="scheme of hashes that name none, as in Dovecot's scheme=")
    files.add_argument("--dry-run", action="store_true", help="only print what would be added")
    listing = _command(actions, "list", "cli.people.commands:list_users", "list the accounts and their grants", remote)
    listing.add_argument("text", metavar="TEXT", nargs="?", default="", help="only names that contain TEXT")
    delete = _command(actions, "delete", "cli.people.commands:delete_user", "delete an account", remote)
    delete.add_argument("name", metavar="NAME")
    for action, text in (("grant", "let a user send as another address, too"), ("revoke", "revoke a grant")):
        parser = _command(actions, action, f"cli.people.commands:{action}", text, remote)
        parser.add_argument("name", metavar="NAME", help="the login, as in ann@example.org")
        parser.add_argument("address", metavar="ADDRESS", help="sales@example.org, or @example.org for a whole domain")
    apps = _group(actions, "app", "manage app passwords, one per program")
    for action, text in (("add", "create an app password and print it once"), ("delete", "delete an app password")):
        parser = _command(apps, action, f"cli.people.commands:{action}_app_password", text, remote)
        parser.add_argument("name", metavar="NAME", help="the account")
        parser.add_argument("label", metavar="LABEL", help="a name for the program, such as phone or printer")


def _add_alias(commands: _Commands, remote: _Parser) -> None:
    actions = _group(commands, "alias", "manage aliases")
    name = "an address, or @example.org to catch all unknown addresses of a domain"
    target = "a local or remote address; or @example.org, to make the @domain NAME an alias domain"
    for action, text, count, which in (
        ("add", "add targets to an alias", "+", target),
        ("put", "replace the targets of an alias", "+", target),
        ("delete", "remove targets, or without TARGET the whole alias", "*", "as `alias list` shows it"),
    ):
        change = _command(actions, action, "cli.people.commands:change_alias", text, remote, action=action)
        change.add_argument("name", metavar="NAME", help=name)
        change.add_argument("targets", metavar="TARGET", nargs=count, help=which)
    files = _command(
        actions, "import", "cli.people.imports:import_aliases", "import /etc/aliases or a Postfix virtual map", remote
    )
    files.add_argument("file", metavar="FILE", help="- reads stdin")
    files.add_argument("--domain", metavar="DOMAIN", help="domain for bare names: root becomes root@DOMAIN")
    files.add_argument("--dry-run", action="store_true", help="only print what would be written")
    listing = _command(
        actions, "list", "cli.people.commands:list_aliases", "list the aliases and their targets", remote
    )
    listing.add_argument("text", metavar="TEXT", nargs="?", default="", help="only aliases with TEXT in name or target")


def _add_kv(commands: _Commands, remote: _Parser) -> None:
    actions = _group(commands, "kv", "use the replicated key-value map")
    reading = _Parser(add_help=False, parents=[remote])
    reading.add_argument("--stale", action="store_true", help="read locally, without confirmation by a majority")
    get = _command(actions, "get", "cli.kv:get", "print a value", reading)
    get.add_argument("key", metavar="KEY")
    put = _command(actions, "put", "cli.kv:put", "write a value unconditionally", remote, revision=None)
    put.add_argument("key", metavar="KEY")
    put.add_argument("value", metavar="VALUE", help="- reads it from stdin")
    cas = _command(actions, "cas", "cli.kv:put", "write a value if the key is at a revision", remote)
    cas.add_argument("key", metavar="KEY")
    cas.add_argument("revision", metavar="REVISION", type=_revision, help="as shown by `get -w json`; 0: no such key")
    cas.add_argument("value", metavar="VALUE", help="- reads it from stdin")
    delete = _command(actions, "delete", "cli.kv:delete", "delete a key", remote)
    delete.add_argument("key", metavar="KEY")
    delete.add_argument("--revision", metavar="N", type=_revision, help="only if the key is at this revision")
    listing = _command(actions, "list", "cli.kv:list_keys", "list keys in order", reading)
    listing.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="only keys with this prefix")
    listing.add_argument("--limit", metavar="N", type=_positive, help="no more than N keys")


def _add_member(commands: _Commands, remote: _Parser, slow_remote: _Parser) -> None:
    actions = _group(commands, "member", "list and change the members of the cluster")
    _command(actions, "list", "cli.member:list_members", "list voters and learners with their lag", remote)
    add = _command(
        actions, "add", "cli.member:change", "admit nodes that were started with --join", slow_remote, operation="add"
    )
    add.add_argument("members", metavar="ID=HOST:PORT", nargs="+", help="the node's cluster.listen, as others reach it")
    add.add_argument("--learner", action="store_true", help="do not promote it to voter automatically")
    for operation, text in (
        ("promote", "promote a learner to voter now"),
        ("remove", "remove a node permanently"),
        ("replace", "admit the new data directory of a node that lost the old one"),
    ):
        action = _command(actions, operation, "cli.member:change", text, slow_remote, operation=operation)
        action.add_argument("node", metavar="NODE")
        if operation == "replace":
            action.add_argument("address", metavar="HOST:PORT", nargs="?", help="the new address, if it has changed")
        action.add_argument("--force", action="store_true", help="make a change that was refused as unsafe")


def _add_inspection(commands: _Commands, remote: _Parser, slow_remote: _Parser) -> None:
    events = _command(commands, "events", "cli.live_commands:events", "print events as they happen", slow_remote)
    events.add_argument("--topics", metavar="TOPIC,…", default="cluster", help="cluster (the default), queue, or both")
    events.add_argument("--recent", action="store_true", help="begin with the last 500 cluster events")
    events.add_argument("--count", metavar="N", type=_positive, help="end after N events")

    top = _command(commands, "top", "cli.live_commands:top", "show nodes, rates and the queue live; q quits", remote)
    top.add_argument("--once", action="store_true", help="print one screen and exit")

    where = _command(
        commands,
        "where",
        "cli.live_commands:where",
        "show which nodes have stored a message, and its log index",
        slow_remote,
    )
    where.add_argument("id", metavar="ID", help="the queue id, or the one in the Received line")
    trace = _command(
        commands,
        "trace",
        "cli.live_commands:trace",
        "find mail in the cluster, and show what became of it",
        slow_remote,
    )
    trace.add_argument(
        "id", metavar="WHAT", nargs="?", help="a queue id, the id in the Received line, a Message-ID, address or domain"
    )
    trace.add_argument("--limit", metavar="N", type=_positive, default=20, help="show the newest N results (20)")
    _add_filters(trace, (*_QUEUE_STATES, "delivered", "returned", "deleted", "refused"))

    check = commands.add_parser(
        "check", help="check the set-up or the cluster: exit 0 OK, 1 warning, 2 critical, 3 unknown"
    )
    checks = check.add_subparsers(metavar="WHAT", required=True)
    for name, text in (
        ("quorum", "check that the cluster can commit and all members are up"),
        ("disk", "check free space and sync latency on every node"),
        ("queue", "check the length and age of the queue"),
        ("cert", "check dates, chains and names of the nodes' SMTP certificates; with --endpoints, HTTPS ones"),
        (
            "setup",
            "say what keeps mail from flowing, with the remedy: configuration, DNS, ports, certificates, servers",
        ),
    ):
        function = "cli.checks.setup:setup" if name == "setup" else "cli.checks:check"
        parser = _command(checks, name, function, text, remote, what=name)
        parser.add_argument("--format", choices=("nagios", "json"), help="one line (nagios); json is also -w json")
        if name == "disk":
            parser.add_argument(
                "--warning-free", metavar="PERCENT", type=_positive, default=15, help="minimum free space (15)"
            )
            parser.add_argument(
                "--critical-free", metavar="PERCENT", type=_positive, default=5, help="minimum free space (5)"
            )
        elif name == "queue":
            parser.add_argument("--warning", metavar="N", type=_positive, default=1000, help="messages (1000)")
            parser.add_argument("--critical", metavar="N", type=_positive, default=10_000, help="messages (10000)")
            parser.add_argument(
                "--warning-age", metavar="S", type=_positive, default=3600, help="age of the oldest message (3600)"
            )
            parser.add_argument(
                "--critical-age", metavar="S", type=_positive, default=14_400, help="age of the oldest message (14400)"
            )
        elif name == "cert":
            for level, default in (("warning", "21, or a quarter"), ("critical", "7, or a tenth")):
                description = f"days until expiry ({default} of the lifetime if that is less)"
                parser.add_argument(f"--{level}-days", metavar="N", type=_positive, help=description)
        elif name == "setup":
            parser.set_defaults(makes_own_client=True)  # a file that cannot be read is one of its findings
            parser.add_argument("--to", metavar="DOMAIN", help="also connect to port 25 of this domain's mail servers")

    report = _command(
        commands, "report", "cli.report:report", "write an archive for a bug report, without secrets", remote
    )
    report.add_argument("file", metavar="FILE", nargs="?", help="a new .tar.gz (smtpraft-report-TIME.tar.gz)")


def _add_snapshot(commands: _Commands, output: _Parser, remote: _Parser, configured: _Parser) -> None:
    actions = _group(commands, "snapshot", "save, verify and restore backups of the replicated state")
    save = _command(actions, "save", "cli.snapshot:save", "save a backup from a running node to a new file", remote)
    save.add_argument("file", metavar="FILE")
    status = _command(actions, "status", "cli.snapshot:status", "verify a backup and describe it", output)
    status.add_argument("file", metavar="FILE")
    restore = _command(
        actions,
        "restore",
        "cli.snapshot:restore",
        "create the data directory of a node of a new cluster",
        output,
        configured,
    )
    restore.add_argument("file", metavar="FILE")


def _add_recover(commands: _Commands, output: _Parser) -> None:
    recover = _command(
        commands,
        "recover",
        "cli.recover:recover",
        "start a new cluster from the survivors after losing a majority",
        output,
    )
    recover.add_argument("directories", metavar="DIR", nargs="+", help="a surviving data directory of a stopped node")
    recover.add_argument("--save", metavar="FILE", required=True, help="the snapshot file to create")
    recover.add_argument(
        "--accept-data-loss", action="store_true", help="recover; without this, only report what would be lost"
    )
    recover.add_argument("-c", "--config", metavar="NEW.toml", help="also restore it as this node of the new cluster")


def _add_config(commands: _Commands, output: _Parser, configured: _Parser) -> None:
    actions = _group(commands, "config", "check and show the settings")
    check = _command(actions, "check", "cli.configuration:check", "validate a configuration file", output, configured)
    check.add_argument("file", metavar="FILE", nargs="?")
    show = _command(actions, "show", "cli.configuration:show", "print the settings as TOML", output, configured)
    show.add_argument("file", metavar="FILE", nargs="?")
    show.add_argument("--effective", action="store_true", help="include defaults, and each value's source")


def _add_setup(commands: _Commands, output: _Parser) -> None:
    text = "write the configuration and keys of a new cluster, or install them on a machine"
    setup = _command(commands, "setup", "cli.setup:setup", text, output)
    setup.description = (
        "Writes a folder for each node of a new cluster, and prints the DNS records. On a terminal it asks for what "
        "is missing. With DIR alone, or without options and terminal, it makes only the cluster secret and the admin "
        "token. It never overwrites a file."
    )
    setup.epilog = (
        "example: smtpraft setup --domain example.org --mailboxes lmtp://10.0.0.9:24 --node mx1=203.0.113.1 "
        "--node mx2=203.0.113.2 --node mx3=203.0.113.3"
    )
    add = setup.add_argument
    add(
        "directory",
        metavar="DIR",
        nargs="?",
        help="for the nodes' folders (smtpraft-setup), or for secret and token alone (/etc/smtpraft)",
    )
    add("--domain", metavar="DOMAIN", action="append", help="a domain to receive and send mail for; may be repeated")
    add(
        "--node",
        metavar="NAME=PUBLIC[,PRIVATE]",
        action="append",
        help="a node and the IP addresses of its machine; once for each node",
    )
    add("--mailboxes", metavar="URL", action="append", help="the mail store, as in lmtp://10.0.0.9:24; may be repeated")
    add("--postmaster", metavar="ADDRESS", help="who gets the mail for postmaster and abuse (postmaster@DOMAIN)")
    add("--client-name", metavar="NAME", help="the name of all nodes in mail programs (mail.DOMAIN)")
    add("--acme", metavar="URL", help="the certificate authority, whose terms you accept (letsencrypt)")
    add("--nat", action="store_true", help="the public IPv4 addresses are those of gateways, not of the machines")
    add("--set", metavar="SECTION.KEY=VALUE", action="append", help="a further setting for all nodes; may be repeated")
    add("--from-postfix", metavar="DIR", help="take the settings from Postfix's configuration, such as /etc/postfix")
    add("--install", metavar="FOLDER", help="copy a node's folder to /etc/smtpraft and start the node, as root")


def _add_dkim(commands: _Commands, output: _Parser) -> None:
    actions = _group(commands, "dkim", "manage the keys that sign mail")
    new = _command(actions, "new", "cli.dkim:new", "create a key; print its DNS record and its setting", output)
    new.add_argument("domain", metavar="DOMAIN", help="the domain to sign for, including its subdomains")
    new.add_argument("--selector", metavar="S", help="the key's name in DNS (s1; ed1 for Ed25519)")
    new.add_argument("--ed25519", action="store_true", help="create an Ed25519 key, to use in addition to an RSA key")
    new.add_argument("--out", metavar="FILE", help="a new file for the key (/etc/smtpraft/dkim-DOMAIN-S.pem)")


def _add_wal(commands: _Commands, output: _Parser) -> None:
    actions = _group(commands, "wal", "inspect the write-ahead log of a stopped node")
    verify = _command(
        actions, "verify", "cli.wal:wal_verify", "check the whole log for missing or damaged data", output
    )
    listing = _command(actions, "dump", "cli.wal:wal_dump", "print every batch; -w json: one object a line", output)
    listing.add_argument("--entries", action="store_true", help="print every entry too")
    for parser in (verify, listing):
        parser.add_argument("data_dir", metavar="DATA_DIR", help="node.data_dir of the node")


def _add_simulate(commands: _Commands, output: _Parser) -> None:
    simulate = _command(
        commands, "simulate", "cli.simulate:simulate", "simulate clusters under faults, in virtual time", output
    )
    simulate.add_argument("--seeds", metavar="N", type=_positive, help="number of runs (1000; 1 with --seed)")
    simulate.add_argument("--seconds", metavar="S", type=_positive, default=10, help="simulated time per run (10)")
    simulate.add_argument("--seed", metavar="N", type=int, help="the first seed (0)")
    simulate.add_argument("--fresh", action="store_true", help="begin with a random seed")
    simulate.add_argument("--nodes", metavar="N", type=int, choices=range(1, 8), help="nodes per cluster (1 to 7)")
    simulate.add_argument("--only", metavar="FAULT,…", help="inject only these faults; `none` injects no faults")
    simulate.add_argument("--jobs", metavar="N", type=_positive, default=1, help="parallel runs (1)")
    simulate.add_argument("--stop-after", metavar="N", type=_positive, default=1, help="stop after N violations (1)")


def _add_log(commands: _Commands, remote: _Parser) -> None:
    actions = _group(commands, "log", "control the logging of running nodes")
    level = _command(
        actions, "level", "cli.loglevel:level", "show the log level, or set it until the next reload or restart", remote
    )
    level.add_argument("level", metavar="LEVEL", nargs="?", choices=("debug", "info", "warning", "error"))


def _add_sendmail(commands: _Commands) -> None:
    """Declare `sendmail` for the help, the manual and completions only; `sendmail.options` parses its arguments."""
    send = commands.add_parser("sendmail", help="send a message from stdin, like sendmail", add_help=False)
    send.add_argument("recipients", metavar="ADDRESS", nargs="*", help="the recipients")
    for option in OPTIONS:
        names = [f"-{letter}" for letter in option.letters]
        if option.value:
            send.add_argument(*names, metavar=option.value, help=option.help)
        else:
            send.add_argument(*names, action="store_true", help=option.help)
    send.add_argument(
        "--servers",
        metavar="HOST:PORT,…",
        help="SMTP addresses, tried in order (SMTPRAFT_SMTP_SERVERS, /etc/smtpraft/smtp-servers; default: the local "
        "node)",
    )
    send.add_argument("--send-kept", action="store_true", help="send the mail saved in /var/spool/smtpraft, as root")
    send.add_argument("--help", action="help", help="show this help")


def _add_shell(commands: _Commands) -> None:
    completion = _command(commands, "completion", "cli.completion:completion", "print a shell completion script")
    completion.add_argument("shell", metavar="SHELL", choices=("bash", "zsh", "fish"), help="bash, zsh or fish")
    _command(commands, "manual", "cli.manual:manual", "print the manual page: smtpraft manual | man -l -")


def _add_bench(commands: _Commands, output: _Parser) -> None:
    bench = _command(commands, "bench", "bench.run:bench", "run benchmarks and compare them with the targets", output)
    bench.add_argument("--only", metavar="SUITE,…", help="any of micro, mail, log, halves, failover, drain, queue")
    bench.add_argument("--rounds", metavar="N", type=_positive, default=5, help="rounds per comparison (5)")
    bench.add_argument("--quick", action="store_true", help="a short trial run; its figures are not judged")
    bench.add_argument(
        "--target", metavar="127.0.0.1:PORT,…", help="SMTP addresses of a local cluster; mail suite only"
    )
    bench.add_argument("--directory", metavar="DIR", help="for the nodes' data; its disk is measured (TMPDIR, /tmp)")
    bench.add_argument("--output", metavar="FILE", help="save all figures as JSON")
    actions = bench.add_subparsers(metavar="[ACTION]")
    text = "send mail that is discarded to a running cluster, and compare its waits with your targets"
    add = _command(actions, "latency", "cli.bench.latency:latency", text).add_argument
    add("--target", metavar="HOST:PORT,…", required=True, help="SMTP addresses of the nodes; each gets an equal share")
    add("--rate", metavar="N", type=units.rate, default="100", help="messages a second, for all nodes together (100)")
    add("--size", metavar="SIZE", type=units.size_bytes, default="20K", help="of each message (20K)")
    add("--duration", metavar="TIME", type=units.duration_s, default="10s", help="of the run (10s)")
    add("--p50", metavar="TIME", type=units.wait_s, help="target for the median wait, such as 5ms")
    add("--p99", metavar="TIME", type=units.wait_s, help="target for the 99th percentile, such as 20ms")
    add("--sessions", metavar="N", type=_positive, default=10, help="sessions with each node (10)")
    add("--timeout", metavar="TIME", type=units.duration_s, default="15s", help="a message fails after this wait (15s)")
    add(
        "--tls",
        choices=("off", "starttls", "implicit"),
        help="default: implicit on port 465, else starttls with --user, --cacert or --tls-name, else off",
    )
    add("--cacert", metavar="FILE", help="trust these certificates instead of the system's")
    add("--tls-name", metavar="NAME", help="the name in the nodes' certificate (the host of each target)")
    add("--user", metavar="NAME", help="log in as this user")
    add("--password-file", metavar="FILE", help="holds the user's password; - is stdin")
    add("--svg", metavar="FILE", help="save a chart of the waits")
    # `bench` has these two as well. A default here would replace a value that was given before `latency`.
    add("--output", metavar="FILE", default=argparse.SUPPRESS, help="save the result as JSON")
    add("-w", "--write-out", choices=_STYLES, default=argparse.SUPPRESS, help="output format (simple)")


def _positive(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 0 < int(text[:10]) < 1_000_000_000:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def _revision(text: str) -> int:
    if not text.isascii() or not text.isdigit() or len(text) > 19 or int(text) >= 2**63:
        raise argparse.ArgumentTypeError(f"{text!r} is not a revision: use 0 (no such key) or the revision from a read")
    return int(text)
