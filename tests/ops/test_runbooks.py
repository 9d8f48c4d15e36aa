"""The commands of the manual, typed as they stand there. `tests/manual.py` says which pages.

On machines with addresses, disks and a network of their own, but without the internet: pip finds packages that were
fetched before, and builds smtpraft without its compiled half. `systemctl` and `apt-get` are what a page
needs of them; `test_systemd.py` and `test_domain.py` have the real ones.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import pytest

from tests.manual import AT_ONE_NODE, FROM_GIT, ROOT, RUNBOOKS, TRIAL, WITHOUT_THE_PACKAGE, read, to_type
from tests.rig.programs import fetching, needed
from tests.rig.waiting import until_blocking

from .network import Network, network

pytestmark = [pytest.mark.ops, pytest.mark.timeout(400)]

FIRST_PAGE: Final = "getting-started.md"
OPERATIONS: Final = "operations.md"
FILES: Final = "containers.md"
BEGIN: Final = "Begin a cluster"
UNITS: Final = ("smtpraft@.service", "smtpraft-backup.service")
APT_GET: Final = """\
#!/bin/sh
for name; do case $name in /*.deb) dpkg --install "$name" || exit ;; esac; done
"""
SYSTEMCTL: Final = """\
#!/bin/bash
set -eu
action=$1 signal=TERM; shift
mkdir -p /run/enabled
case "$action $*" in
    "daemon-reload "*) exit ;;
    "is-active "*) [ -e "/run/${1#smtpraft@}.pid" ] && exit || exit 3 ;;
    *.timer) exit ;;
    *" smtpraft@*.service") set -- "$(basename /run/node-*.pid .pid)" ;;
    "enable --now "*) action=start; shift; touch "/run/enabled/$1" ;;
    "enable "*) touch "/run/enabled/$1"; exit ;;
    "disable --now "*) action=stop; shift; rm -f "/run/enabled/$1" ;;
    "kill -s KILL "*) signal=KILL; shift 2 ;;  # and it is started again, as Restart= says
esac
for unit; do
    node=${unit#smtpraft@}; run=/run/$node.pid; log=/root/$node.log
    if [ "$action" != start ] && [ -e "$run" ]; then
        kill -s $signal "$(cat "$run")" 2>/dev/null || true
        for _ in $(seq 300); do kill -0 "$(cat "$run")" 2>/dev/null || break; sleep 0.1; done
        rm "$run"
    fi
    [ "$action" != stop ] || continue
    settings=$(sed -n "s|%i|$node|g; s|%S|/var/lib|g; s|%d|/etc/smtpraft|g; s/^Environment=//p" \\
        "$(ls /etc/systemd/system/smtpraft@.service /lib/systemd/system/smtpraft@.service 2>/dev/null | head -n 1)")
    : > "$log"
    serve='echo $$ > "$0.new"; mv "$0.new" "$0"; exec smtpraft serve --config "$1" >> "$2" 2>&1'
    env -i PATH="$PATH" $settings setsid -f bash -c "$serve" "$run" "/etc/smtpraft/$node.toml" "$log" < /dev/null
    for _ in $(seq 600); do
        ! grep -q ' serving ' "$log" || continue 2
        [ ! -e "$run" ] || kill -0 "$(cat "$run")" 2>/dev/null || break
        sleep 0.1
    done
    tail -n 5 "$log" >&2
    exit 1
done
"""


def settings_of(number: int) -> str:
    """Return the file of node-1 in the guide, with what differs on another machine."""
    guide = read(FILES).partition(f"## {BEGIN}")[2]
    text = guide.partition("```toml\n")[2].partition("```")[0]
    text = text.replace("10.0.0.1:", f"10.0.0.{number}:").replace("mx1.", f"mx{number}.")
    peers = ", ".join(f'"node-{n}=10.0.0.{n}:5001"' for n in (1, 2, 3) if n != number)
    return re.sub(r"^peers = .*$", f"peers = [{peers}]", text, flags=re.MULTILINE)


def written(path: str, text: str) -> str:
    """Return the command that writes a file."""
    return f"mkdir -p {path.rpartition('/')[0]}; cat > {path} <<'END OF FILE'\n{text}\nEND OF FILE\nchmod 755 {path}\n"


SHORT_LOG: Final = {"cluster.max_log_entries": 10, "cluster.snapshot_threshold": 10, "cluster.segment_bytes": 1 << 20}
"""A node that is added, replaced or restored then begins with a snapshot, as it does in any cluster that has run."""


def _prepare(made: Network) -> None:
    units = "".join(written(f"/etc/systemd/system/{x}", (ROOT / "deploy/systemd" / x).read_text()) for x in UNITS)
    for number in range(1, made.count + 1):
        made.run(number, written("/root/bin/systemctl", SYSTEMCTL) + units + "mkdir -p /run/systemd/system")


ALL_UP: Final = "smtpraft check quorum --wait 120\n"
RELAY: Final = """\
cat > /root/deferring.py <<'END'
class Relay:
    async def handle_DATA(self, *_):
        return "451 4.3.0 Later"
END
cd /root; setsid -f python -m aiosmtpd -n -l 10.0.0.4:2525 -c deferring.Relay < /dev/null > relay.log 2>&1
until (: < /dev/tcp/10.0.0.4/2525); do sleep 0.2; done
"""
DOMAIN: Final = "--domain example.org --mailboxes lmtp://10.0.0.4:24 --acme=https://10.0.0.4/directory"
"""Store, name server and authority are on machine 4."""


def _set(settings: Mapping[str, object]) -> str:
    own = {"delivery.nameservers": '["10.0.0.4"]', "smtp.relay_networks": '["127.0.0.0/8", "10.0.0.0/24"]'}
    return shlex.join(f"--set={name}={value}" for name, value in {**own, **settings}.items())


def _invitations(output: str) -> list[str]:
    return re.findall(r"^ +smtpraft join (\S+) --node", output, re.MULTILINE)


def _init_and_join(made: Network, options: str) -> None:
    output = made.run(1, f"smtpraft init --node node-1.example.org=10.0.0.1 {options}")
    for number, invitation in zip((2, 3), _invitations(output), strict=True):
        made.run(number, f"smtpraft join {invitation} --node node-{number}=10.0.0.{number}")


def start_relay(made: Network) -> None:
    """Start three nodes with `init` and `join`. Their relay, on machine 4, defers all mail."""
    _prepare(made)
    made.run(4, RELAY)
    _init_and_join(made, f"--relay smtp://10.0.0.4:2525 {_set(SHORT_LOG)}")


def start_files(made: Network) -> None:
    """Start three nodes with files that are written by hand, and give the secrets to the fourth machine."""
    _prepare(made)
    first, start = to_type(FILES, BEGIN)
    made.run(1, f"{first}cp -r /etc/smtpraft /backup/etc")
    short = "".join(f"{name.partition('.')[2]} = {value}\n" for name, value in SHORT_LOG.items())
    for number in range(1, made.count + 1):
        script = "cp -r /backup/etc/. /etc/smtpraft\n"
        if number < 4:
            text = settings_of(number).replace("[cluster]\n", f"[cluster]\n{short}")
            script += written(f"/etc/smtpraft/node-{number}.toml", text) + start
        made.run(number, script)
    made.run(1, ALL_UP)


def start_folders(made: Network) -> None:
    """Start three nodes from the folders that `setup` writes for a domain."""
    _prepare(made)
    nodes = " ".join(f"--node=node-{number}=203.0.113.{number},10.0.0.{number}" for number in (1, 2, 3))
    made.run(1, f"smtpraft setup /backup/setup {DOMAIN} {nodes} {_set(SHORT_LOG)}")
    for number in (1, 2, 3):
        script = f"ip addr add 203.0.113.{number}/32 dev wire\n"
        made.run(number, f"{script}smtpraft setup --install /backup/setup/node-{number}")
    made.run(1, ALL_UP)


def type_runbook(made: Network, name: str, page: str = OPERATIONS, lost: int = 2) -> None:
    """Type a runbook's blocks on the machines that they name. Machine `lost` stands in the place of machine 2."""
    invitations: list[str] = []
    for text in to_type(page, name):
        block = re.sub(r"(node-|10\.0\.0\.)2\b", rf"\g<1>{lost}", text).replace("-TIME.", "-*.")
        if "INVITATION" in block:
            block = block.replace("INVITATION", invitations.pop(0))
        named = re.match(r"# on (?:(each machine)|node-(\d)'s machine)\n", block)
        for number in (3 if lost == 1 else 1,) if named is None else (1, 2, 3) if named[1] else (int(named[2]),):
            invitations += _invitations(made.run(number, block))


def lose_disk(made: Network, number: int) -> None:
    """Kill a machine's node, and delete its data."""
    node = f"node-{number}"
    made.run(number, f"kill -9 $(cat /run/{node}.pid); systemctl stop smtpraft@{node}; rm -r /var/lib/smtpraft/{node}")


@pytest.mark.quick
def test_the_runbooks_need_no_loop_and_no_edit_of_a_file() -> None:
    assert not re.search(r"\b(sed|done)\b", "".join(to_type(OPERATIONS)))


SEND: Final = "echo hello | smtpraft sendmail --servers 127.0.0.1:25 -i {}\n"
COMPACT: Final = """\
python - <<'END'
import smtplib
with smtplib.SMTP("127.0.0.1", 25, "client.example") as client:
    for _ in range(40):
        client.sendmail("a@example.org", "filler@bench.invalid", b"\\r\\n" + b"a line\\r\\n" * 12_000)
END
"""
COMPACTED: Final = """while smtpraft status -w json | grep -E '"first_index": ?1\\b'; do sleep 0.2; done"""
TAKE_MAIL: Final = {"Add a node": (1, 2, 3, 4), "A majority is lost for good": (1,)}
"""The machines with a node afterwards, if they are not the first three."""
FOLLOWS: Final = {"Restore": "Back up", "Remove a node": "Add a node"}
LOST: Final = {"Replace a node": (2,), "A majority is lost for good": (2, 3)}


@pytest.mark.parametrize(
    ("start", "page", "name"),
    [
        *((start_relay, OPERATIONS, name) for name in RUNBOOKS),
        (start_files, OPERATIONS, "A majority is lost for good"),
        (start_files, FILES, "Add a node"),
        (start_folders, FILES, "Replace a node"),
        (start_folders, FILES, "Restore a snapshot"),
    ],
)
@pytest.mark.nodes
def test_a_runbook_does_what_it_says_from_its_first_line(
    tmp_path: Path, start: Callable[[Network], None], page: str, name: str
) -> None:
    """With a compacted log, and a message in the queue. In the end that is still there, and each node takes mail."""
    with network(tmp_path, 4) as made:
        start(made)
        made.run(1, SEND.format("b@example.net") + to_type(OPERATIONS, "")[0] + COMPACT)
        for number in (1, 2, 3):
            made.run(number, COMPACTED)
            if name == "Restore a snapshot":
                made.run(number, """sed -i 's/^name = .*/name = "mail-b"/' /etc/smtpraft/*.toml""")
        for number in LOST.get(name, ()):
            lose_disk(made, number)
        if name in FOLLOWS:
            type_runbook(made, FOLLOWS[name])
        type_runbook(made, name, page)
        if name == "Remove a node":
            assert "node-4" not in made.run(1, "smtpraft member list") + made.run(4, "ls /run /run/enabled")
        machines = TAKE_MAIL.get(name, (1, 2, 3))
        made.run(1, f"until smtpraft check quorum | grep 'OK: {len(machines)} of'; do sleep 0.2; done")
        for number in machines:
            made.run(number, SEND.format(f"at-{number}@example.net"))
            assert made.run(number, "ls /run/enabled").count("smtpraft@") == 1, "one node starts after a reboot"
        queue = made.run(1, "smtpraft queue list")
        assert all(f"{each}@example.net" in queue for each in ("b", *(f"at-{number}" for number in machines)))


@pytest.mark.timeout(1200)
@pytest.mark.nodes
def test_each_node_in_turn_is_wiped_and_replaced_under_load(tmp_path: Path) -> None:
    """From `init`, with the default thresholds. The new node takes and delivers mail without a restart."""

    def lines(name: str) -> list[list[str]]:
        path = tmp_path / "backup" / name
        return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def wait_more(name: str, count: int, node: str = "") -> None:
        """Wait for `count` further lines, a hundred at a time, so that only a standstill is a failure."""

        def counted() -> int:
            return sum(node in ("", address) for address, _ in lines(name))

        before = counted()
        for wanted in range(before + 100, before + count + 1, 100):
            until_blocking(lambda wanted=wanted: counted() >= wanted, f"{wanted} messages are {name} {node}")

    with network(tmp_path, 4) as made:
        _prepare(made)
        load = "python -m tests.ops.steady_mail /backup 10.0.0.1 10.0.0.2 10.0.0.3"
        made.run(4, f"cd {shlex.quote(str(ROOT))}; setsid -f {load} < /dev/null > /backup/load.log 2>&1")
        _init_and_join(made, f"{DOMAIN} {_set({})}")
        wait_more("acknowledged", 20_000)
        for number in (1, 2, 3):
            lose_disk(made, number)
            made.run(number, f"systemctl start smtpraft@node-{number}")  # as after a reboot: it waits
            type_runbook(made, "Replace a node", lost=number)
            wait_more("acknowledged", 200, f"10.0.0.{number}")
            wait_more("delivered", 200, f"10.0.0.{number}")
            log = made.run(number, f"grep -E 'installed a snapshot| serving |Traceback' /root/node-{number}.log")
            assert len(log.splitlines()) == 3, log  # the command itself, one start, and one snapshot
        made.run(4, "touch /backup/stop; until [ -e /backup/stopped ]; do sleep 0.2; done")

        def lost() -> set[str]:
            return {number for _, number in lines("acknowledged")} - {number for _, number in lines("delivered")}

        while count := len(lost()):
            until_blocking(lambda count=count: len(lost()) < count, f"{count} messages are not delivered")


def packages(directory: Path) -> str:
    """Fetch what an installation needs, for machines without the internet; return the settings for pip."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    needs = [*project["build-system"]["requires"], *project["project"]["dependencies"]]
    subprocess.run([sys.executable, "-m", "pip", "download", "-q", "-d", directory, *needs], env=fetching(), check=True)
    return "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/backup/packages SMTPRAFT_NO_EXTENSIONS=1\n"


@pytest.mark.nodes
def test_a_new_user_types_the_first_page(tmp_path: Path) -> None:
    """In a clone of the repository. The wheel that this builds is then installed for the whole machine."""
    with network(tmp_path, 1) as made:
        given = packages(tmp_path / "backup/packages") + written("/root/bin/apt-get", APT_GET)
        given += f"cd {shlex.quote(str(ROOT))}\n"
        made.run(1, given + "".join(block for section in TRIAL for block in to_type(FIRST_PAGE, section)))
        (install,) = to_type(FIRST_PAGE, WITHOUT_THE_PACKAGE)
        made.run(1, f"{given}cd wheels; rm -f /usr/local/bin/smtpraft\n{install}")
        assert "  /opt/smtpraft/lib/" in made.run(1, "/usr/local/bin/smtpraft help manual")


@pytest.mark.nodes
def test_a_new_user_installs_from_a_git_url(tmp_path: Path) -> None:
    """The last commit, outside the checkout. It has the manual, and its demo loses nothing."""
    if not (ROOT / ".git").exists():
        pytest.skip("no git history here to clone")
    (install,) = to_type(FIRST_PAGE, FROM_GIT)
    with network(tmp_path, 1) as made:
        subprocess.run(
            [needed("git", "git"), "clone", "-q", "--bare", ROOT, tmp_path / "backup/source.git"], check=True
        )
        given = packages(tmp_path / "backup/packages")
        made.run(1, f"{given}cd /var/lib/smtpraft\n{install.replace('URL', 'file:///backup/source.git')}")
        program = "/var/lib/smtpraft/venv/bin/smtpraft"
        assert "  /var/lib/smtpraft/venv/lib/" in made.run(1, f"{program} help manual")
        made.run(1, f"TMPDIR=/var/lib/smtpraft {program} demo")


ONE_NODE: Final = f"""\
cd $(mktemp -d); echo correct horse battery > password
ip addr add 203.0.113.1/32 dev wire; ip addr add 10.0.0.4/32 dev wire
cat > store.py <<'END'
import asyncio, os
from aiosmtpd.lmtp import LMTP
class Store:
    async def handle_RCPT(self, server, session, envelope, address, options):
        if os.path.exists("no-mailboxes"):
            return "550 5.1.1 No such user"
        envelope.rcpt_tos.append(address)
        return "250 2.1.5 OK"
loop = asyncio.new_event_loop()
loop.run_until_complete(loop.create_server(lambda: LMTP(Store(), hostname="store", loop=loop), "10.0.0.4", 24))
loop.run_forever()
END
setsid -f python store.py < /dev/null > store.log 2>&1
until (: < /dev/tcp/10.0.0.4/24); do sleep 0.2; done
smtpraft init {DOMAIN} --postmaster ann@example.org --node mx1=203.0.113.1,10.0.0.1 --set delivery.nameservers=10.0.0.4
"""
CERTIFICATE: Final = """\
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout NEW.pem -out cert.pem \\
    -subj /CN=mx1.example.org -addext subjectAltName=DNS:mx1.example.org
"""
WAITING: Final = "echo 'Message-ID: <order-4711@example.com>' | smtpraft sendmail -f ann@example.org bob@example.net\n"
BEFORE: Final = {
    "api.md": 'curl() { command curl --fail "$@"; }\n',
    "certificates.md": CERTIFICATE,
    "configuration.md": CERTIFICATE,
    "from-postfix.md": """mkdir -p /etc/postfix; echo 'smtp inet n - y - - smtpd' > /etc/postfix/master.cf
printf 'myhostname = mx.example.org\\nmydestination = example.org\\nalias_maps =\\n' > /etc/postfix/main.cf
""",
    "people.md": "mkdir -p /etc/dovecot; echo 'bob@example.org:{PLAIN}correct horse battery' > /etc/dovecot/users\n",
    "queue.md": f"""{WAITING}touch no-mailboxes
echo hello | smtpraft sendmail ann@example.org || test $? = 67
id=$(smtpraft queue list | awk '/bob@example.net/ {{ id = $1 }} END {{ print id }}')
""",
    "tasks.md": f"{WAITING.replace('.net', '.com')}smtpraft user add ann@example.org --password-file password\n",
}
"""What a page expects its reader to have: mail, users or files."""
ADAPTED: Final = {
    r"^smtpraft (user add|user passwd|secret set) \S+": r"\g<0> --password-file password",  # nobody types here
    r"^smtpraft ban delete .*": r"\g<0> || test $? = 67",  # nobody is banned here
    r"^smtpraft check setup .*": r"(\g<0> || true) | grep '^SMTPRAFT SETUP CRITICAL'",  # there is no relay and no DNS
    r"^(timeout .*) \|\| true": r"\1 || test $? = 124",  # only the timeout may end the stream
    r"00000000N000": "$id",
}


@pytest.mark.parametrize("page", AT_ONE_NODE)
@pytest.mark.nodes
def test_the_commands_of_a_page_are_answered(tmp_path: Path, page: str) -> None:
    """By the node that `init` makes for example.org. No name server answers, so mail for other domains waits."""
    needed("curl", "curl")
    needed("openssl", "openssl")
    text = "".join(to_type(page))
    for pattern, replacement in ADAPTED.items():
        text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    with network(tmp_path, 1) as made:
        _prepare(made)
        made.run(1, ONE_NODE + BEFORE.get(page, "") + text)


WITH_SUBMISSION: Final = f"""\
trap 'kill $(jobs -p); wait' EXIT
cd $(mktemp -d); echo correct horse battery > ann.txt; echo 10.0.0.1 mx1 mx2 >> /etc/hosts
{CERTIFICATE.replace("DNS:mx1.example.org", "DNS:mx1")}export SSL_CERT_FILE=$PWD/cert.pem
cat > /etc/smtpraft/mx1.toml <<END
node = {{ data_dir = "$PWD/smtpraft-data" }}
tls = {{ cert_file = "$PWD/cert.pem", key_file = "$PWD/NEW.pem" }}
smtp = {{ listen = ["10.0.0.1:25", "10.0.0.1:587"], local_domains = ["example.org"], relay_networks = ["10.0.0.1/32"] }}
END
smtpraft serve /etc/smtpraft/mx1.toml 2> log & until smtpraft health; do sleep 0.2; done
smtpraft user add ann@example.org --password-file ann.txt
"""


@pytest.mark.nodes
def test_the_benchmarks_run(tmp_path: Path) -> None:
    """docs/performance.md. The long run is cut to two seconds, and its targets are set out of reach of any load."""
    needed("openssl", "openssl")
    trial, latency = to_type("performance.md")
    latency = re.sub(r"(--p50|--p99) \S+", r"\1 1h", re.sub(r"--duration \S+", "--duration 2s", latency))
    with network(tmp_path, 1) as made:
        assert "is a trial run" in made.run(1, f"export TMPDIR=/var/lib/smtpraft\n{trial}")
        assert "PASS" in made.run(1, f"{WITH_SUBMISSION}{latency}test -s run.json; test -s run.svg")
