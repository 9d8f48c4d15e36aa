"""/etc/aliases maps this machine's local names to recipients."""

from __future__ import annotations

from smtpraft.cli.sendmail.aliases import expanded, read_aliases
from smtpraft.cli.sendmail.message import Author, compose

ALIASES = b"""# as Debian has it
mailer-daemon: postmaster
postmaster:root
nobody: /dev/null
www-data: "|/usr/bin/program -a, b", root
root: Ann Doe <ann@example.org>,
  # not joe
\tbob
"the boss" : boss@example.org
Joe: joe, ann@example.org
ping: pong
pong: ping
list: :include:/etc/list
caf\xe9: ann@example.org
broken
"""


def test_local_names_resolve_to_their_targets(tmp_path):
    path = tmp_path / "aliases"
    path.write_bytes(ALIASES)
    aliases = read_aliases(path)
    root = ["ann@example.org", "bob"]
    assert expanded(["MAILER-DAEMON"], aliases) == root
    assert expanded(["root", "www-data", "ann@example.org"], aliases) == root
    assert expanded(["joe"], aliases) == ["joe", "ann@example.org"]
    assert expanded(["root@example.org", "carl"], aliases) == ["root@example.org", "carl"]
    for name in ("nobody", "list", "ping", "broken"):
        assert expanded([name], aliases) == [name], "nobody's mail is lost"


def test_a_machine_need_not_have_aliases(tmp_path):
    assert read_aliases(tmp_path / "none") == {}


def test_aliases_do_not_rewrite_the_header():
    author = Author("cron@host.example", "host.example", aliases={"root": ["ann@example.org", "bob"]})
    mail, _ = compose(b"To: root\n\nx\n", author, (), from_header=True)
    assert mail.recipients == ("ann@example.org", "bob@host.example")
    assert b"To: root@host.example\r\n" in mail.content
