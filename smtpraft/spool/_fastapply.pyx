# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""What usual mail does to the queue, in compiled runs: a message accepted for one recipient, and its delivery.

`queue.py` is the specification, and does all that is unusual. Within one transaction a usual message is a row of
numbers here, with places in the entry that brought it; it costs no Python object. If it is delivered in the same
transaction, what is left of it is a row of the history and a part of the digest. If it lives on, or something unusual
concerns it, it becomes a `QueuedMessage` and is the queue's from then on.

    log      ACCEPT 1   ACCEPT 2   OUTCOMES 1   HOLD 2             end of the transaction
    ledger   row 1      row 2      history      row 2 ─▶ queue     rows that live ─▶ queue

A command is taken whole or not at all: what is not known here is left, before anything has changed, to the queue.
"""
cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.set cimport PySet_Add, PySet_Contains
from libc.stdint cimport int32_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy, memset

import hashlib

import msgspec

from smtpraft.cluster.base.machine import Command
from smtpraft.spool.commands import OUTCOMES_MAX
from smtpraft.spool.message import QueuedMessage
from smtpraft.spool.types import Recipient, RecipientState

__all__ = ["Ledger", "Run"]

cdef extern from "_fastapply.h" nogil:
    ctypedef struct Text:
        uint32_t size
        int escaped

    uint32_t load_u32(const uint8_t *)
    uint64_t load_u64(const uint8_t *)
    void store_u32(uint8_t *, uint32_t)
    void store_u64(uint8_t *, uint64_t)
    const uint8_t *number_at(const uint8_t *, const uint8_t *, uint64_t *)
    const uint8_t *text_at(const uint8_t *, const uint8_t *, Text *)
    uint64_t now_ns()
    int usleep(unsigned int)

cdef extern from "_fastapply.h":
    object string(const Text *)
    object id_of_number(uint64_t)
    object delivered_json(const Text *, uint64_t, const Text *, const Text *)

cdef enum:
    RECORD = 36         # bytes before an entry's payload: see `_logformat.py`
    NORMAL = 0
    ENVELOPE = 25       # bytes before a command, with `COMMAND` and a session: see `cluster/base/envelope.py`
    COMMAND = 1
    PREFIX = 6          # bytes before a command's header: see `commands.py`
    ACCEPT = 1
    CHUNK = 2
    FORGET_UPLOAD = 3
    OUTCOMES = 4
    VERSION = 1
    CLIENT_FLAGS = 3    # SMTPUTF8, 8BITMIME
    DELIVERED = 2
    ORDINAL_BITS = 12
    POINT_INTERVAL = 64      # see `digest.py`
    HISTORY_MESSAGES = 10000
    KIND_COMMAND = 1         # see `machine.py`
    RECORDED_AND_DONE = 5    # the effect of an outcome: see `Queue._record_one`
    SPEAKERS_MAX = 16
    TOGETHER = 16            # commands between two looks at the clock
    HELD_NS_MAX = 250000     # the loop's heartbeats wait for the interpreter's lock no longer than that

cdef enum State:
    LIVE = 0
    ENDED = 1    # here, and the queue never knew it
    HANDED = 2   # the queue has it

cdef struct Row:     # a message that was accepted in this transaction
    uint64_t index
    uint64_t accepted_ms
    uint64_t size
    uint32_t offset
    uint32_t flags
    int owner        # place in `Ledger.nodes`
    State state
    Text sender
    Text recipient
    Text client
    Text helo
    Text auth

cdef struct Outcome:
    int32_t row
    Text status
    Text reply

cdef struct Place:
    uint32_t at      # of a record in its block
    int speaker


@cython.final
cdef class Run:
    """Commands in a row, as they stand in the log. Each counts: its session is open, and its number was new."""

    cdef bytes block      # what `base` points into
    cdef const uint8_t *base
    cdef Place *places
    cdef Py_ssize_t room
    cdef readonly Py_ssize_t count
    cdef readonly uint64_t index
    cdef readonly uint64_t stamp
    cdef readonly int level
    cdef list speakers                    # (session, node), by place
    cdef uint64_t sessions[SPEAKERS_MAX]
    cdef uint64_t below[SPEAKERS_MAX]

    def __dealloc__(self):
        free(self.places)

    cdef Py_ssize_t hold(self, block) except -1:
        """Keep the bytes of `block` where they are; return how many there are.

        A view's own buffer is not held: a view that the garbage collector finds in a cycle while somebody holds it
        crashes CPython 3.11.
        """
        cdef Py_buffer buffer
        if not isinstance(block, bytes):
            if type(block) is memoryview and type(block.obj) is bytes and block.c_contiguous:
                PyObject_GetBuffer(block, &buffer, PyBUF_SIMPLE)
                self.base = <const uint8_t *>buffer.buf
                PyBuffer_Release(&buffer)
                self.block = block.obj
                return block.nbytes
            block = bytes(block)
        self.block = block
        self.base = <const uint8_t *>PyBytes_AS_STRING(block)
        return len(block)

    cdef int speaker(self, uint64_t session, open_sessions) except -2:
        """Return the place of an open session; -1 if it is not open, or there are too many."""
        cdef int place, count = len(self.speakers)
        for place in range(count):
            if self.sessions[place] == session:
                return place
        found = open_sessions.of_id(session)
        if found is None or count == SPEAKERS_MAX:
            return -1
        self.sessions[count] = session
        self.below[count] = found.done_below
        self.speakers.append((found, found.done))
        return count

    cdef int add(self, uint32_t at, int speaker) except -1:
        cdef Place *places
        if self.count == self.room:
            self.room = self.room * 2 or 32
            places = <Place *>realloc(self.places, self.room * sizeof(Place))
            if places == NULL:
                raise MemoryError
            self.places = places
        self.places[self.count].at = at
        self.places[self.count].speaker = speaker
        self.count += 1
        return 0

    def command(self, Py_ssize_t place):
        """Return one of them as `Sessions.admit_command` does; and (session, number) as it was proposed."""
        if not 0 <= place < self.count:
            raise IndexError(place)
        cdef const uint8_t *p = self.base + self.places[place].at
        cdef const uint8_t *data = p + RECORD + ENVELOPE
        cdef Py_ssize_t size = load_u32(p + 4) - RECORD - ENVELOPE
        node = self.speakers[self.places[place].speaker][0].node
        content = PyBytes_FromStringAndSize(<const char *>data, size)
        item = Command(load_u64(p + 16), load_u64(p + 8), load_u64(p + 24), load_u32(p), node, content, self.level)
        return item, self.sessions[self.places[place].speaker], load_u64(p + RECORD + 9)


@cython.final
cdef class Ledger:
    """The usual messages of the transaction that is under way."""

    cdef Row *rows
    cdef Py_ssize_t row_count, row_room
    cdef int32_t *by_index                # row of the message that the entry `base + place` accepted; -1: none here
    cdef Py_ssize_t index_room, index_count
    cdef uint64_t base
    cdef Outcome *outcomes
    cdef bint gives_way
    cdef uint64_t held_since
    cdef object own_node
    cdef list nodes
    cdef dict done
    cdef list history
    cdef readonly bytes digest
    cdef readonly list points
    cdef public uint64_t now_ms
    cdef readonly uint64_t last
    cdef public uint64_t ended
    cdef readonly uint64_t accepted
    cdef readonly uint64_t delivered

    def __init__(self, node, *, gives_way=True):
        self.own_node = node
        self.gives_way = gives_way
        self.nodes = []
        self.outcomes = <Outcome *>realloc(self.outcomes, OUTCOMES_MAX * sizeof(Outcome))
        if self.outcomes == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.rows)
        free(self.by_index)
        free(self.outcomes)

    cdef int give_way(self) except -1:
        """Let others have the interpreter's lock, if this thread has held it for long. To release it is not enough: who
        waits for it has to wake up first."""
        if self.gives_way and now_ns() - self.held_since >= HELD_NS_MAX:
            with nogil:
                usleep(1)
            self.held_since = now_ns()
        return 0

    def read(self, block, Py_ssize_t start, sessions):
        """Take the commands that count, from `start` of `block` on and in a row, and note them in `sessions`.

        Return (run, where the next entry begins); None if there is no such command at `start`. `block` is encoded
        entries that were verified before.
        """
        cdef Run run = Run.__new__(Run)
        cdef Py_ssize_t length = run.hold(block)
        cdef const uint8_t *p = run.base + start
        cdef const uint8_t *stop = run.base + length
        cdef const uint8_t *data
        cdef uint64_t size, number, done_below
        cdef int speaker
        run.speakers = []
        if not 0 <= start <= length or length > 0xFFFFFFFF:
            return None
        while stop - p >= RECORD + ENVELOPE + PREFIX:
            size = load_u32(p + 4)
            data = p + RECORD
            if size < RECORD + ENVELOPE + PREFIX or size > <uint64_t>(stop - p) or p[32] != NORMAL or data[0] != COMMAND:
                break
            speaker = run.speaker(load_u64(data + 1), sessions)
            if speaker < 0:
                break
            number = load_u64(data + 9)
            done = <set>(<tuple>run.speakers[speaker])[1]
            if number < run.below[speaker] or PySet_Contains(done, number):
                break
            run.add(<uint32_t>(p - run.base), speaker)
            PySet_Add(done, number)
            done_below = load_u64(data + 17)
            if done_below > run.below[speaker]:
                run.below[speaker] = done_below
            run.index = load_u64(p + 16)
            run.stamp = load_u64(p + 24)
            p += size
        if not run.count:
            return None
        for speaker in range(len(run.speakers)):
            session = (<tuple>run.speakers[speaker])[0]
            if run.below[speaker] > session.done_below:
                sessions.forget_below(session, run.below[speaker])
        run.level = sessions.machine_level
        self.give_way()
        return run, p - run.base

    @staticmethod
    def is_urgent(block):
        """Return whether there is a command in `block` that is neither mail on its way in nor a report of its delivery.

        An operator's, above all: the node that delivers a message must hear soon that it is held, or deleted.
        """
        cdef Run run = Run.__new__(Run)
        cdef Py_ssize_t length = run.hold(block)
        cdef const uint8_t *p = run.base
        cdef const uint8_t *stop = p + length
        cdef uint64_t size
        while stop - p > RECORD:
            size = load_u32(p + 4)
            if size < RECORD or size > <uint64_t>(stop - p):
                break
            if size > RECORD + ENVELOPE and p[32] == NORMAL and p[RECORD] == COMMAND:
                if not ACCEPT <= p[RECORD + ENVELOPE] <= OUTCOMES:
                    return True
            p += size
        return False

    def begin(self, bytes digest, uint64_t now_ms, uint64_t first, uint64_t last, uint64_t ended, list history, dict done):
        """A transaction begins, of the entries `first` to `last`.

        `ended` is how many messages have left before it; `history` gets the rows of those that leave now, and `done`
        the numbers of this node's own.
        """
        cdef Py_ssize_t count = <Py_ssize_t>(last - first + 1)
        cdef void *room
        if last + 1 < first:
            raise AssertionError(f"items up to {last} after {first - 1}")
        self.digest = digest
        self.points = []
        self.now_ms = now_ms
        self.base = first
        self.last = first - 1
        self.ended = ended
        self.accepted = self.delivered = 0
        self.history = history
        self.done = done
        self.nodes = []
        self.row_count = 0
        if count > self.index_room:
            room = realloc(self.by_index, count * sizeof(int32_t))
            if room == NULL:
                raise MemoryError
            self.by_index = <int32_t *>room
            self.index_room = count
        self.index_count = count
        memset(self.by_index, 0xFF, count * sizeof(int32_t))

    cdef int extend(self, uint64_t index, uint64_t term, uint32_t crc, int kind, const void *effect, Py_ssize_t size) except -1:
        """As `RollingDigest.extended`, of one entry."""
        cdef bytes part = PyBytes_FromStringAndSize(NULL, 53 + size)
        cdef uint8_t *to = <uint8_t *>PyBytes_AS_STRING(part)
        if index != self.last + 1 or index - self.base >= <uint64_t>self.index_count:
            raise AssertionError(f"item {index} after {self.last}, of {self.index_count} from {self.base} on")
        memcpy(to, PyBytes_AS_STRING(self.digest), 32)
        store_u64(to + 32, index)
        store_u64(to + 40, term)
        store_u32(to + 48, crc)
        to[52] = <uint8_t>kind
        memcpy(to + 53, effect, size)
        self.digest = sha256(part).digest()
        if index % POINT_INTERVAL == 0:
            self.points.append((index, self.digest))
        self.last = index
        return 0

    def applied(self, item, int kind, bytes effect):
        """The queue has applied an item."""
        self.extend(item.index, item.term, item.crc, kind, PyBytes_AS_STRING(effect), len(effect))

    cdef int node_place(self, node) except -1:
        cdef int place
        for place in range(len(self.nodes)):
            if self.nodes[place] == node:
                return place
        self.nodes.append(node)
        return len(self.nodes) - 1

    def apply(self, Run run, Py_ssize_t place, list mine):
        """Apply the usual commands of `run` from `place` on; return the place of the first other one, or their number.

        `mine` gets (session, number, answer) of those that this node proposed.
        """
        cdef const uint8_t *p
        cdef const uint8_t *end
        cdef const uint8_t *head
        cdef const uint8_t *body
        cdef int speaker, count = len(run.speakers)
        cdef int nodes[SPEAKERS_MAX]
        cdef bint own[SPEAKERS_MAX]
        cdef uint64_t before, stamp
        for speaker in range(count):
            node = (<tuple>run.speakers[speaker])[0].node
            nodes[speaker] = self.node_place(node)
            own[speaker] = node == self.own_node
        while 0 <= place < run.count:
            p = run.base + run.places[place].at
            end = p + load_u32(p + 4)
            head = p + RECORD + ENVELOPE
            if head[1] != VERSION or load_u32(head + 2) > <uint64_t>(end - head - PREFIX):
                break
            body = head + PREFIX + load_u32(head + 2)
            speaker = run.places[place].speaker
            before = self.now_ms
            stamp = load_u64(p + 24)
            if stamp > self.now_ms:
                self.now_ms = stamp
            answer = None
            if head[0] == ACCEPT:
                answer = self.accept(p, nodes[speaker], own[speaker], head, body, end)
            elif head[0] == OUTCOMES and body == end:
                answer = self.record(p, nodes[speaker], own[speaker], head + PREFIX, end)
            if answer is None:
                self.now_ms = before
                break
            if own[speaker]:
                mine.append((run.sessions[speaker], load_u64(p + RECORD + 9), answer))
            place += 1
            if place % TOGETHER == 0:
                self.give_way()
        return place

    cdef object accept(self, const uint8_t *p, int node, bint own, const uint8_t *head, const uint8_t *body, const uint8_t *end):
        """As `Queue._accept`; None if it is not usual. Only who proposed it gets an answer: others get True."""
        cdef uint64_t flags = 0, index = load_u64(p + 16)
        cdef const uint8_t *at = head + PREFIX
        cdef uint8_t applied = 1
        cdef Row *row
        if self.row_count == self.row_room:
            self.row_room = self.row_room * 2 or 256
            row = <Row *>realloc(self.rows, self.row_room * sizeof(Row))
            if row == NULL:
                raise MemoryError
            self.rows = row
        row = &self.rows[self.row_count]
        if body - at < 2 or at[0] != 0x99:
            return None
        at = text_at(at + 1, body, &row.sender)
        if at == NULL or at >= body or at[0] != 0x91:
            return None
        at = number_at(text_at(at + 1, body, &row.recipient), body, &flags)
        at = text_at(text_at(text_at(at, body, &row.client), body, &row.helo), body, &row.auth)
        if at == NULL or flags > CLIENT_FLAGS or body - at != 3 or at[0] or at[1] or at[2]:  # it has chunks
            return None
        self.extend(index, load_u64(p + 8), load_u32(p), KIND_COMMAND, &applied, 1)
        row.index = index
        row.accepted_ms = self.now_ms
        row.size = end - body
        row.offset = <uint32_t>(body - head)
        row.flags = <uint32_t>flags
        row.owner = node
        row.state = LIVE
        self.by_index[index - self.base] = <int32_t>self.row_count
        self.row_count += 1
        self.accepted += 1
        return id_of_number(index << ORDINAL_BITS) if own else True

    cdef object record(self, const uint8_t *p, int node, bint own, const uint8_t *at, const uint8_t *end):
        """As `Queue._record`, if each outcome is the delivery of a message that is here; None if not."""
        cdef uint64_t count, index = load_u64(p + 16)
        cdef uint64_t place
        cdef uint8_t effect[4 + 1000]
        cdef Outcome *outcome
        cdef Row *row
        cdef list counted
        if end - at < 4 or at[0] != 0x91:
            return None
        if at[1] >> 4 == 9:
            count = at[1] & 15
            at += 2
        elif at[1] == 0xDC:
            count = (<uint64_t>at[2] << 8) | at[3]
            at += 4
        else:
            return None
        if count > OUTCOMES_MAX or count > 1000:
            return None
        for place in range(count):
            at = self.outcome(at, end, node, &self.outcomes[place])
            if at == NULL:
                return None
        if at != end:
            return None
        counted = []
        store_u32(effect, <uint32_t>count)
        node_name = self.nodes[node]
        for place in range(count):
            outcome = &self.outcomes[place]
            row = &self.rows[outcome.row]
            counted.append(row.state == LIVE)
            if row.state == ENDED:  # it was reported before
                effect[4 + place] = 0
                continue
            effect[4 + place] = RECORDED_AND_DONE
            row.state = ENDED
            number = row.index << ORDINAL_BITS
            self.history.append((
                self.ended % HISTORY_MESSAGES, number, index, node_name, "done", row.accepted_ms, self.now_ms,
                string(&row.sender), row.size, 0, self.recipients(row, outcome),
            ))
            self.ended += 1
            self.delivered += 1
            if own:
                self.done[number] = None
        self.extend(index, load_u64(p + 8), load_u32(p), KIND_COMMAND, effect, 4 + <Py_ssize_t>count)
        return tuple(counted)

    cdef const uint8_t *outcome(self, const uint8_t *at, const uint8_t *end, int node, Outcome *outcome) noexcept:
        """Read the delivery, at the first attempt, of a message that is here and its owner's; NULL: it is not that."""
        cdef uint64_t number = 0, epoch = 0, ordinal = 1, attempt = 0, state = 0, delay = 0, bounce = 1, flags = 1
        cdef uint64_t place
        cdef Row *row
        if at >= end or at[0] != 0x95:
            return NULL
        at = number_at(number_at(at + 1, end, &number), end, &epoch)
        if at == NULL or end - at < 3 or at[0] != 0x91 or at[1] != 0x96:
            return NULL
        at = number_at(number_at(at + 2, end, &ordinal), end, &attempt)
        at = number_at(number_at(at, end, &state), end, &delay)
        at = text_at(text_at(at, end, &outcome.status), end, &outcome.reply)
        at = number_at(number_at(at, end, &bounce), end, &flags)
        if at == NULL or ordinal or attempt != 1 or state != DELIVERED or delay or bounce or flags:
            return NULL
        place = (number >> ORDINAL_BITS) - self.base
        if number & ((1 << ORDINAL_BITS) - 1) or place >= <uint64_t>self.index_count or self.by_index[place] < 0:
            return NULL
        outcome.row = self.by_index[place]
        row = &self.rows[outcome.row]
        if row.state == HANDED or row.owner != node or epoch != row.index:
            return NULL
        return at

    cdef object recipients(self, const Row *row, const Outcome *outcome):
        """Return the recipient as the history has it."""
        if not (row.recipient.escaped or outcome.status.escaped or outcome.reply.escaped):
            return delivered_json(&row.recipient, self.now_ms, &outcome.status, &outcome.reply)
        recipient = Recipient(
            0, string(&row.recipient), DELIVERED_STATE, 1, 0, self.now_ms, string(&outcome.status), string(&outcome.reply)
        )
        return encode_json([recipient]).decode()

    def hand_over(self, numbers=None):
        """Return the messages that live, or those of `numbers` that do; they are the queue's from now on."""
        cdef list found = []
        cdef uint64_t number, place
        cdef Py_ssize_t row
        if numbers is None:
            for row in range(self.row_count):
                if self.rows[row].state == LIVE:
                    found.append(self.message(&self.rows[row]))
                    if len(found) % TOGETHER == 0:
                        self.give_way()
            return found
        for number in numbers:
            place = (number >> ORDINAL_BITS) - self.base
            if number & ((1 << ORDINAL_BITS) - 1) or place >= <uint64_t>self.index_count or self.by_index[place] < 0:
                continue
            if self.rows[self.by_index[place]].state == LIVE:
                found.append(self.message(&self.rows[self.by_index[place]]))
        return found

    cdef object message(self, Row *row):
        """As `QueuedMessage.accepted`."""
        row.state = HANDED
        node = self.nodes[row.owner]
        return QueuedMessage(
            row.index << ORDINAL_BITS, node, row.index, 0, 0, row.flags, row.accepted_ms, row.size, row.offset, row.size,
            node, string(&row.sender), string(&row.client), string(&row.helo), string(&row.auth),
            [Recipient(0, string(&row.recipient))], 1,
        )


sha256 = hashlib.sha256
encode_json = msgspec.json.Encoder().encode
DELIVERED_STATE = RecipientState.DELIVERED
