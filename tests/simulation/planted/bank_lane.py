"""Bugs on the fast path: the reply at commit, the compiled lane, round and ledger, and the SMTP client."""

from typing import Final

from .bug import Bug

_CLIENT: Final = "spool/client.py"
_LANE: Final = "cluster/commands/lane.py"
_ROUND: Final = "cluster/replication/_fastready.pyx"
_LEDGER: Final = "spool/_fastapply.pyx"
_TRANSACTION: Final = "delivery/smtp/transaction.py"

LANE: Final = (
    # The reply at commit.
    Bug(
        "the 250 is sent when the message is proposed",
        _CLIENT,
        "        self._node.propose(command, mail.answered, deadline_s=mail.deadline_s, foreseen=mail.committed)\n",
        "        self._node.propose(command, lambda *_: None, deadline_s=mail.deadline_s, foreseen=mail.committed)\n"
        "        mail.done(id_of_entry(1), None)\n",
        needs="mail",
    ),
    Bug(
        "the 250 names the entry before the message's",
        _CLIENT,
        "        return id_of_entry(index)\n",
        "        return id_of_entry(index - 1)\n",
        needs="mail",
    ),
    Bug(
        "the queue is given the first recipient alone",
        _CLIENT,
        "        header = commands.accept_header(self.envelope)\n",
        "        header = commands.accept_header(self.envelope)\n"
        "        header = replace(header, recipients=header.recipients[:1])\n",
        needs="mail",
    ),
    Bug(
        "delivery from the commit on skips the first octet of the body",
        _CLIENT,
        "queue.accepted_ms(index), self._body_offset, self._body_bytes",
        "queue.accepted_ms(index), self._body_offset + 1, self._body_bytes - 1",
        needs="mail",
    ),
    # The lane.
    Bug(
        "the lane answers at the commit of another node's command",
        _LANE,
        "        entries = proposed(span, session)\n",
        "        entries = proposed(span, session)\n"
        "        for other in sys.modules['smtpraft.fastlog'].commands(span)[0]:\n"
        "            if other[5] not in (0, session) and other[6] in self._open:\n"
        "                entries.append((other[0], other[6], None))\n"
        "        entries.sort()\n",
    ),
    Bug(
        "the lane answers behind the end of its session",
        _LANE,
        "in OF_SESSIONS:\n                certain = False\n",
        "in OF_SESSIONS:\n                pass\n",
        needs="mute",
    ),
    Bug(
        "a command of the lane calls all before it done",
        _LANE,
        "proposal.seq, done_below)",
        "proposal.seq, proposal.seq)",
    ),
    Bug(
        "the lane forgets that it has handed a command out",
        _LANE,
        "        proposal.handed_out_at = now\n",
        "",
    ),
    Bug(
        "the lane gives back only what it has not handed out",
        _LANE,
        "given = list(self._open.values())",
        "given = list(self._outbox)",
    ),
    # The round.
    Bug(
        "the fast turn acknowledges before the sync",
        _ROUND,
        "        self.appends.begin(entries.last)\n",
        "        if answers and answers[0].to != self.core.id:\n            self.driver.send(answers.pop(0))\n"
        "        self.appends.begin(entries.last)\n",
    ),
    Bug("the fast turn writes without a sync", _ROUND, "state, True, write, None,", "state, False, write, None,"),
    Bug(
        "one write of the fast turn stands for all that follow it",
        _ROUND,
        "self.raftlog.stable_to(write.last, write.last_term)",
        "self.raftlog.stable_to(self.raftlog.last_index, self.raftlog.last_term)",
    ),
    Bug("the fast turn takes a refusal for an acknowledgement", _ROUND, " or p[40] or ", " or "),
    Bug(
        "the fast turn applies what is not stored",
        _ROUND,
        "raftlog.next_committed(False)",
        "raftlog.next_committed(True)",
    ),
    Bug(
        "the fast turn's frame calls the entry before it committed",
        _ROUND,
        "        store_u64(p + 24, message.commit)\n",
        "        store_u64(p + 24, message.index)\n",
    ),
    # The ledger.
    Bug("the fast applier applies a repeat", _LEDGER, " or PySet_Contains(done, number):", ":"),
    Bug("the fast applier applies a repeat that is long done", _LEDGER, "if number < self.below[slot] or ", "if "),
    Bug(
        "the fast applier records a delivery for the newest message",
        _LEDGER,
        "        if row.owner != node or epoch != row.index:\n            return NULL\n",
        "        if row.owner != node or epoch != row.index:\n            return NULL\n"
        "        if self.rows[self.row_count - 1].state == LIVE:\n            outcome.row = self.row_count - 1\n",
    ),
    Bug(
        "the fast applier takes a deferral for a delivery",
        _LEDGER,
        " or state != fmt.STATE_DELIVERED or delay or ",
        " or ",
    ),
    Bug(
        "the fast applier leaves a delivered message in the queue",
        _LEDGER,
        "if self.rows[row].state == LIVE:",
        "if self.rows[row].state != HANDED:",
    ),
    Bug(
        "the fast applier gives every message to its own node",
        _LEDGER,
        "        node = self.nodes[row.owner]\n",
        "        node = self.own_node\n",
    ),
    # The SMTP client.
    Bug(
        "the client stuffs no dots",
        _TRANSACTION,
        "        self.replaced |= has_bare\n",
        '        data = data.replace(b"\\r\\n..", b"\\r\\n.")\n',
        quick=True,
        needs="mail",
    ),
    Bug(
        "the client takes a temporary refusal of a recipient for consent",
        _TRANSACTION,
        "if replies[number].code >= 300:",
        "if replies[number].code >= 500:",
        needs="mail",
    ),
    Bug(
        "the client takes a refusal of the text for success",
        _TRANSACTION,
        "answers.append(answer_of(reply, END_OF_DATA))",
        "answers.append(answer_of(reply._replace(code=250), END_OF_DATA))",
        needs="mail",
    ),
    Bug(
        "a delivery is recorded for the follower",
        "delivery/couriers/smtp.py",
        "                if are_delivered(answers):\n",
        "                if self._followers:\n"
        "                    job, self._followers[0].job = self._followers[0].job, job\n"
        "                    answers = answers[:1] * len(job.recipients)\n"
        "                if are_delivered(answers):\n",
        needs="backlog",
    ),
    Bug(
        "the client sends the text of the follower",
        "delivery/smtp/client.py",
        "                follower = followers.take_follower()\n",
        "                follower = followers.take_follower()\n"
        "                if follower is not None:\n"
        '                    last = DotStuffer().block(b"".join(follower.form.blocks)) + FINAL_DOT\n',
        needs="backlog",
    ),
)
