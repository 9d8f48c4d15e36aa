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

from tests.manual import AT_ONE_NODE, CLONE, FROM_THE_START, README, ROOT, WITHOUT_THE_PACKAGE, blocks, read, to_type
from tests.rig.programs import fetching, needed
from tests.rig.waiting import until_blocking

from .network import Network, network

pytestmark = [pytest.mark.ops, pytest.mark.timeout(400)]

FILES: Final = "files.md"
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


def sections(page: str) -> dict[str, list[str]]:
    """Return the blocks of commands of each section; those before the first one are under an empty name."""
    return {block.section: to_type(page, block.section) for block in blocks(page) if to_type(page, block.section)}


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


def type_runbook(made: Network, name: str, page: str = "runbooks.md", lost: int = 2) -> None:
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


RUNBOOKS: Final = (
    "Add a node",
    "Replace a node",
    "Upgrade",
    "Back up",
    "Restore",
    "A majority is lost for good",
    "A full disk",
    "A slow disk",
)


@pytest.mark.quick
def test_all_commands_of_the_runbooks_are_run_here() -> None:
    """A new runbook has to be among those below."""
    assert list(sections("runbooks.md")) == ["", *RUNBOOKS]
    assert re.findall(r"^## (.*)", read("runbooks.md"), re.MULTILINE) == list(RUNBOOKS)
    assert list(sections(FILES)) == [BEGIN, "Add a node", "Replace a node", "Restore a snapshot"]
    assert not re.search(r"\b(sed|done)\b", "".join(to_type("runbooks.md"))), "no loop, and no edit of a file"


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
LOST: Final = {"Replace a node": (2,), "A majority is lost for good": (2, 3)}


@pytest.mark.parametrize(
    ("start", "page", "name"),
    [
        *((start_relay, "runbooks.md", name) for name in RUNBOOKS),
        (start_files, "runbooks.md", "A majority is lost for good"),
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
        made.run(1, SEND.format("b@example.net") + to_type("runbooks.md", "")[0] + COMPACT)
        for number in (1, 2, 3):
            made.run(number, COMPACTED)
            if name == "Restore a snapshot":
                made.run(number, """sed -i 's/^name = .*/name = "mail-b"/' /etc/smtpraft/*.toml""")
        for number in LOST.get(name, ()):
            lose_disk(made, number)
        if name == "Restore":
            type_runbook(made, "Back up")
        type_runbook(made, name, page)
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


@pytest.mark.parametrize("page", FROM_THE_START)
@pytest.mark.nodes
def test_a_new_user_types_a_page_from_its_first_line(tmp_path: Path, page: str) -> None:
    """In a clone of the repository."""
    with network(tmp_path, 1) as made:
        given = packages(tmp_path / "backup/packages") + written("/root/bin/apt-get", APT_GET)
        script = f"{given}cd {shlex.quote(str(ROOT))}\n"
        script += "".join(block for block in to_type(page) if not block.startswith(CLONE))
        if page == README:  # which has built a wheel
            (install,) = to_type("domain.md", WITHOUT_THE_PACKAGE)
            script += f"deactivate; cd wheels; rm -f /usr/local/bin/smtpraft\n{install}/usr/local/bin/smtpraft version"
        made.run(1, script)


ONE_NODE: Final = """\
trap 'kill $(jobs -p); wait' EXIT
cd $(mktemp -d); echo correct horse battery > password
cat > /etc/smtpraft/mx1.toml <<END
[node]
data_dir = "$PWD/smtpraft-data"
[smtp]
local_domains = ["example.org", "example.net"]
[delivery]
routes = [{ domain = "example.org", to = "maildir://$PWD/{local_part}" }, { domain = "*", to = "smtp://127.0.0.1:1" }]
END
smtpraft serve /etc/smtpraft/mx1.toml 2> log & until smtpraft health; do sleep 0.2; done
"""
CERTIFICATE: Final = """\
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout NEW.pem -out cert.pem \\
    -subj /CN=mx1.example.org -addext subjectAltName=DNS:mx1.example.org
"""
WAITING: Final = "echo 'Message-ID: <order-4711@example.com>' | smtpraft sendmail -f ann@example.org bob@example.net\n"
BEFORE: Final = {
    "api.md": f"""{CERTIFICATE}smtpraft setup /etc/smtpraft; echo 10.0.0.1 mx1.example.org >> /etc/hosts
export CURL_CA_BUNDLE=$PWD/cert.pem; curl() {{ command curl --fail "$@"; }}
SMTPRAFT_NODE__DATA_DIR=second SMTPRAFT_SMTP__LISTEN=127.0.0.1:2526 SMTPRAFT_ADMIN__LISTEN=10.0.0.1:8025 \\
    SMTPRAFT_ADMIN__TOKEN_FILE=/etc/smtpraft/admin-token SMTPRAFT_ADMIN__TLS_CERT_FILE=cert.pem \\
    SMTPRAFT_ADMIN__TLS_KEY_FILE=NEW.pem smtpraft serve 2> second.log &
until curl https://mx1.example.org:8025/readyz; do sleep 0.2; done
""",
    "certificates.md": CERTIFICATE,
    "configuration.md": CERTIFICATE,
    "from-postfix.md": """mkdir -p /etc/postfix; echo 'smtp inet n - y - - smtpd' > /etc/postfix/master.cf
printf 'myhostname = mx.example.org\\nmydestination = example.org\\nalias_maps =\\n' > /etc/postfix/main.cf
""",
    "people.md": "mkdir -p /etc/dovecot; echo 'bob@example.org:{PLAIN}correct horse battery' > /etc/dovecot/users\n",
    "queue.md": WAITING,
    # A new cluster records no Message-IDs in its first seconds, until it has raised its level.
    "finding-mail.md": f"""until smtpraft trace '<order-4711@example.com>'; do {WAITING}done
smtpraft user add bob@example.org --password-file password
echo hello | smtpraft sendmail ann@example.org || test $? = 67
id=$(smtpraft queue list | awk '/ann@example.org/ {{ id = $1 }} END {{ print id }}')
""",
    "tasks.md": f"""kill $!; wait; smtpraft setup /etc/smtpraft
export SMTPRAFT_CLUSTER__SECRET_FILE=/etc/smtpraft/secret SMTPRAFT_DELIVERY__NAMESERVERS=127.0.0.1
sed -i 's/, "example.net"//; s|/{{local_part}}|/{{domain}}&|' /etc/smtpraft/mx1.toml
smtpraft serve /etc/smtpraft/mx1.toml 2> log & until smtpraft health; do sleep 0.2; done
smtpraft config adopt --trim
{WAITING}smtpraft user add ann@example.org --password-file password
""",
}
"""What a page expects its reader to have: mail, files, or a second node with HTTPS."""
ADAPTED: Final = {
    r"^smtpraft (user add|user passwd|secret set) \S+": r"\g<0> --password-file password",  # nobody types here
    r"^smtpraft ban delete .*": r"\g<0> || test $? = 67",  # nobody is banned here
    r"^smtpraft check setup .*": r"(\g<0> || true) | grep '^SMTPRAFT SETUP CRITICAL'",  # there is no relay and no DNS
    r"00000000N000": "$id",
}


@pytest.mark.parametrize("page", AT_ONE_NODE)
@pytest.mark.nodes
def test_the_commands_of_a_page_are_answered(tmp_path: Path, page: str) -> None:
    """By a node that delivers example.org, and whose relay for other mail is down."""
    needed("curl", "curl")
    needed("openssl", "openssl")
    text = "".join(to_type(page))
    for pattern, replacement in ADAPTED.items():
        text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
    with network(tmp_path, 1) as made:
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
