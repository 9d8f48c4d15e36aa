# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""The compiled fast path of the mail queue: accepts a message with up to 20 recipients, and records its deliveries.

`queue.py` is the specification, and handles every other case. Within one transaction, a fast-path message is a C struct
that points into its log entry, not a Python object. If it is delivered in the same transaction, it leaves only a
history row, its part of the digest, and its fingerprint if it has one. If it outlives the transaction, or another
command refers to it, it is converted to a `QueuedMessage` and handed over to `Queue`.

    log      ACCEPT 1   ACCEPT 2   OUTCOMES 1   HOLD 2             end of the transaction
    ledger   row 1      row 2      history      row 2 ─▶ queue     remaining rows ─▶ queue

A command is applied completely or not at all: one that the fast path does not cover goes to `Queue` before anything
has changed. If only some deliveries of a command are of messages that `Queue` has, it gets those one by one.
"""
cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.set cimport PySet_Add, PySet_Contains
from libc.stdint cimport int32_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy, memset

cimport smtpraft._formats as fmt

import hashlib

import msgspec

from smtpraft.cluster.base.machine import Command
from smtpraft.runtime.threads import offer_gil
from smtpraft.spool.history_journal import JournalRecord
from smtpraft.spool.message import QueuedMessage
from smtpraft.spool.types import DsnRequest, Provenance, Recipient, RecipientState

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
    const uint8_t *array_at(const uint8_t *, const uint8_t *, uint64_t *)
    const uint8_t *fields_at(const uint8_t *, const uint8_t *, uint64_t)
    const uint8_t *text_at(const uint8_t *, const uint8_t *, Text *)

cdef extern from "_fastapply.h":
    object string(const Text *)
    object id_of_number(uint64_t)
    object delivered_json(const Text *, uint64_t, const Text *, const Text *)

cdef enum:
    COMMAND_AT = fmt.ENTRY_HEADER_BYTES + fmt.COMMAND_HEADER_BYTES  # the offset of a queue command in its record
    RECIPIENTS_MAX = fmt.HISTORY_RECIPIENTS  # so the history keeps all, and each has a bit in a uint32_t
    NIL = 0xC0  # MessagePack
    EMPTY_TEXT = 0xA0
    BOOL_FALSE = 0xC2
    BOOL_TRUE = 0xC3
    SHORT_BINARY = 0xC4
    SESSIONS_MAX = 16
    YIELD_INTERVAL = 16  # commands between two offers of the GIL, for which a heartbeat may be waiting

cdef enum State:
    LIVE = 0
    ENDED = 1    # delivered here; `Queue` never saw it
    HANDED = 2   # handed over to `Queue`

cdef struct Span:    # encoded entries, or a part of a header; empty if the message has no such field
    const uint8_t *at
    Py_ssize_t size

cdef struct Row:     # a message that was accepted in this transaction
    uint64_t index
    uint64_t accepted_ms
    uint64_t size
    uint32_t offset
    uint32_t flags
    int owner        # index into `Ledger.nodes`
    State state
    Py_ssize_t first  # index into `Ledger.targets`
    int count        # of its recipients
    uint32_t waiting  # a bit for each recipient that is not delivered, by ordinal
    Text sender
    Text client
    Text helo
    Text auth
    Span fingerprint
    Span dsn         # this and the next are MessagePack
    Span provenance

cdef struct Result:
    uint64_t ordinal
    Text status
    Text reply

cdef struct Target:  # a recipient; the fields after the first are set at its delivery
    Text address
    uint64_t delivered_ms
    Result result

cdef struct Outcome:
    int32_t row      # -1 if the message is left to `Queue`
    uint32_t ordinals  # a bit for each result
    uint64_t count
    const uint8_t *results

cdef struct Place:
    const uint8_t *record
    int slot


cdef inline uint64_t seq_of(const uint8_t *record) noexcept:
    return load_u64(record + fmt.ENTRY_HEADER_BYTES + fmt.COMMAND_SEQ_AT)


cdef inline bint read_accept_header(
    Row *row, Target *targets, const uint8_t *at, const uint8_t *end, int version
) noexcept:
    """Decode a `commands.AcceptHeader`, a `FullAcceptHeader` or a later version into `row` and `targets`.

    Return False if the message has too many recipients or has chunks, or is forwarded, held, queued anew or a report.
    """
    cdef uint64_t flags = 0, count = 0, place
    cdef Text detail
    if version == fmt.ACCEPT_VERSION:
        at = fields_at(at, end, fmt.ACCEPT_FIELDS)
    elif version == fmt.FULL_VERSION:
        at = fields_at(at, end, fmt.FULL_ACCEPT_FIELDS)
    elif version == fmt.JUDGED_VERSION:
        at = fields_at(at, end, fmt.JUDGED_ACCEPT_FIELDS)
    elif version == fmt.KEYED_VERSION:
        at = fields_at(at, end, fmt.KEYED_ACCEPT_FIELDS)
    elif version == fmt.MARKED_VERSION:
        at = fields_at(at, end, fmt.MARKED_ACCEPT_FIELDS)
    elif version == fmt.SUMMARY_VERSION:
        at = fields_at(at, end, fmt.SUMMARY_ACCEPT_FIELDS)
    elif version == fmt.POSTED_VERSION:
        at = fields_at(at, end, fmt.POSTED_ACCEPT_FIELDS)
    else:
        return False
    at = array_at(text_at(at, end, &row.sender), end, &count)
    if at == NULL or not 0 < count <= RECIPIENTS_MAX:
        return False
    for place in range(count):
        at = text_at(at, end, &targets[place].address)
    row.count = <int>count
    at = number_at(at, end, &flags)
    at = text_at(text_at(text_at(at, end, &row.client), end, &row.helo), end, &row.auth)
    if at == NULL or flags > fmt.FLAGS_FROM_CLIENT:
        return False
    row.flags = <uint32_t>flags
    if end - at < 3 or at[0] or at[1] or at[2]:  # upload, chunk_count and chunk_bytes
        return False
    at += 3
    row.fingerprint.size = row.dsn.size = row.provenance.size = 0
    if version >= fmt.FULL_VERSION:
        at = dsn_at(at, end, &row.dsn)
        if at == NULL or end - at < 2 or at[0] != NIL or at[1] != EMPTY_TEXT:  # forwarded and reason
            return False
        at = text_at(text_at(text_at(at + 2, end, &detail), end, &detail), end, &detail)
    if version >= fmt.JUDGED_VERSION:
        at = array_at(text_at(at, end, &detail), end, &count)  # sender_results and rules
        for place in range(count):
            at = text_at(at, end, &detail)
    if version >= fmt.KEYED_VERSION:
        at = fingerprint_at(at, end, &row.fingerprint)
    if version >= fmt.MARKED_VERSION:
        at = provenance_at(at, end, &row.provenance)
    if version >= fmt.SUMMARY_VERSION:
        at = summary_at(at, end)
    if version >= fmt.POSTED_VERSION:
        at = fields_at(at, end, 0)  # no reports
        if at == NULL or at == end or at[0] != BOOL_TRUE:  # is_posted
            return False
        at = text_at(at + 1, end, &detail)  # token
        row.flags |= fmt.FLAG_POSTED
    if row.dsn.size or row.provenance.size:
        row.flags |= fmt.FLAG_EXTRAS
    return at == end


# These readers work like those of `_fastapply.h`.

cdef inline const uint8_t *dsn_at(const uint8_t *start, const uint8_t *end, Span *span) noexcept:
    """Read a `DsnRequest`, or nil."""
    cdef uint64_t count = 0, _
    cdef Text detail
    if start != NULL and start < end and start[0] == NIL:
        return start + 1
    cdef const uint8_t *at = fields_at(start, end, fmt.DSN_FIELDS)
    at = array_at(text_at(text_at(at, end, &detail), end, &detail), end, &count)
    for _ in range(count):
        at = text_at(text_at(fields_at(at, end, 2), end, &detail), end, &detail)  # NOTIFY and ORCPT
    return note_span(start, at, span)


cdef const uint8_t *fingerprint_at(const uint8_t *at, const uint8_t *end, Span *span) noexcept:
    """Read a fingerprint, which may be empty."""
    if at == NULL or end - at < 2 or at[0] != SHORT_BINARY or at[1] > fmt.FINGERPRINT_BYTES or at[1] > end - at - 2:
        return NULL
    return note_span(at + 2, at + 2 + at[1], span)


cdef const uint8_t *provenance_at(const uint8_t *start, const uint8_t *end, Span *span) noexcept:
    """Read the `Provenance` of a message that replaces no other, or nil."""
    cdef uint64_t count = 0, replaces = 0, _
    cdef Text address
    if start != NULL and start < end and start[0] == NIL:
        return start + 1
    cdef const uint8_t *at = array_at(fields_at(start, end, fmt.PROVENANCE_FIELDS), end, &count)
    for _ in range(count):
        at = ordinals_at(text_at(fields_at(at, end, fmt.EXPANSION_FIELDS), end, &address), end)
        if at == NULL or at == end or at[0] not in (BOOL_FALSE, BOOL_TRUE):
            return NULL
        at += 1
    at = fields_at(number_at(ordinals_at(at, end), end, &replaces), end, 0)  # copies, replaces and settled
    return NULL if replaces else note_span(start, at, span)


cdef inline const uint8_t *summary_at(const uint8_t *at, const uint8_t *end) noexcept:
    """Read a `HeaderSummary`. Its subject may have any bytes."""
    cdef Text detail
    at = text_at(text_at(fields_at(at, end, fmt.SUMMARY_FIELDS), end, &detail), end, &detail)  # header_from and key
    if at == NULL or end - at < 2 or at[0] != SHORT_BINARY or at[1] > end - at - 2:
        return NULL
    return at + 2 + at[1]


cdef const uint8_t *ordinals_at(const uint8_t *at, const uint8_t *end) noexcept:
    cdef uint64_t count = 0, ordinal, _
    at = array_at(at, end, &count)
    for _ in range(count):
        at = number_at(at, end, &ordinal)
    return at


cdef inline const uint8_t *note_span(const uint8_t *start, const uint8_t *stop, Span *span) noexcept:
    if stop != NULL:
        span.at = start
        span.size = stop - start
    return stop


cdef inline bytes bytes_of(const Span *span):
    return PyBytes_FromStringAndSize(<const char *>span.at, span.size)


cdef inline const uint8_t *read_result(Result *result, const uint8_t *at, const uint8_t *end, bint is_full) noexcept:
    """Decode a result and return its end; NULL unless it is a delivery at the first attempt."""
    cdef uint64_t attempt = 0, state = 0, delay = 0
    cdef Text detail
    at = fields_at(at, end, fmt.FULL_RESULT_FIELDS if is_full else fmt.RESULT_FIELDS)
    at = number_at(number_at(at, end, &result.ordinal), end, &attempt)
    at = number_at(number_at(at, end, &state), end, &delay)
    at = text_at(text_at(at, end, &result.status), end, &result.reply)
    if is_full:
        at = text_at(text_at(at, end, &detail), end, &detail)  # server and tls
    if at == NULL or attempt != 1 or state != fmt.STATE_DELIVERED or delay or result.ordinal >= RECIPIENTS_MAX:
        return NULL
    return at


cdef bytes locate(block, Span *span):
    """Point `span` at the bytes of `block`, without copying if possible, and return the object that owns them.

    A memoryview's buffer is released at once: the reference to its `bytes` keeps the memory.
    """
    cdef Py_buffer buffer
    if not isinstance(block, bytes):
        if type(block) is memoryview and type(block.obj) is bytes and block.c_contiguous:
            PyObject_GetBuffer(block, &buffer, PyBUF_SIMPLE)
            span.at, span.size = <const uint8_t *>buffer.buf, buffer.len
            PyBuffer_Release(&buffer)
            return block.obj
        block = bytes(block)
    span.at, span.size = <const uint8_t *>PyBytes_AS_STRING(block), len(block)
    return block


@cython.final
cdef class Run:
    """Consecutive encoded commands. Each is to be applied: its session is open, and its seq is not a duplicate."""

    cdef list blocks                   # keep the memory of the records alive
    cdef Place *places
    cdef Py_ssize_t room
    cdef readonly Py_ssize_t count
    cdef readonly uint64_t index
    cdef readonly uint64_t stamp
    cdef readonly int level
    cdef list slots                    # (session, its applied seqs), by slot
    cdef uint64_t sessions[SESSIONS_MAX]
    cdef uint64_t below[SESSIONS_MAX]

    def __dealloc__(self):
        free(self.places)

    cdef Py_ssize_t take(self, block, open_sessions) except -1:
        """Add the commands at the start of `block` that are to be applied, and return their size in bytes."""
        cdef Span span
        self.blocks.append(locate(block, &span))
        cdef const uint8_t *p = span.at
        cdef const uint8_t *stop = p + span.size
        cdef const uint8_t *data
        cdef uint64_t size, number, done_below
        cdef int slot
        while stop - p >= COMMAND_AT + fmt.PREFIX_BYTES:
            size = load_u32(p + fmt.ENTRY_SIZE_AT)
            data = p + fmt.ENTRY_HEADER_BYTES
            if size < COMMAND_AT + fmt.PREFIX_BYTES or size > <uint64_t>(stop - p):
                break
            if p[fmt.ENTRY_KIND_AT] != fmt.ENTRY_NORMAL or data[0] != fmt.COMMAND_TAG:
                break
            slot = self.slot_of(load_u64(data + fmt.COMMAND_SESSION_AT), open_sessions)
            if slot < 0:
                break
            number = load_u64(data + fmt.COMMAND_SEQ_AT)
            done = <set>(<tuple>self.slots[slot])[1]
            if number < self.below[slot] or PySet_Contains(done, number):
                break
            self.add(p, slot)
            PySet_Add(done, number)
            done_below = load_u64(data + fmt.COMMAND_DONE_BELOW_AT)
            if done_below > self.below[slot]:
                self.below[slot] = done_below
            self.index = load_u64(p + fmt.ENTRY_INDEX_AT)
            self.stamp = load_u64(p + fmt.ENTRY_STAMP_AT)
            p += size
            if self.count % (16 * YIELD_INTERVAL) == 0:  # taking a command costs much less than applying it
                offer_gil()
        return p - span.at

    cdef int slot_of(self, uint64_t session, open_sessions) except -2:
        """Return the slot of a session in this run; -1 if the session is not open, or all slots are taken."""
        cdef int place, count = len(self.slots)
        for place in range(count):
            if self.sessions[place] == session:
                return place
        found = open_sessions.of_id(session)
        if found is None or count == SESSIONS_MAX:
            return -1
        self.sessions[count] = session
        self.below[count] = found.done_below
        self.slots.append((found, found.done))
        return count

    cdef int add(self, const uint8_t *record, int slot) except -1:
        cdef Place *places
        if self.count == self.room:
            self.room = self.room * 2 or 32
            places = <Place *>realloc(self.places, self.room * sizeof(Place))
            if places == NULL:
                raise MemoryError
            self.places = places
        self.places[self.count].record = record
        self.places[self.count].slot = slot
        self.count += 1
        return 0

    def command(self, Py_ssize_t place):
        """Return (command, session, seq) for the command at `place`, decoded as by `Sessions.admit_command`."""
        if not 0 <= place < self.count:
            raise IndexError(place)
        cdef const uint8_t *p = self.places[place].record
        cdef const uint8_t *data = p + COMMAND_AT
        cdef Py_ssize_t size = load_u32(p + fmt.ENTRY_SIZE_AT) - COMMAND_AT
        node = self.slots[self.places[place].slot][0].node
        content = PyBytes_FromStringAndSize(<const char *>data, size)
        index, term = load_u64(p + fmt.ENTRY_INDEX_AT), load_u64(p + fmt.ENTRY_TERM_AT)
        item = Command(index, term, load_u64(p + fmt.ENTRY_STAMP_AT), load_u32(p), node, content, self.level)
        return item, self.sessions[self.places[place].slot], seq_of(p)


@cython.final
cdef class Ledger:
    """The fast-path messages of the current transaction."""

    cdef Row *rows
    cdef Py_ssize_t row_count, row_room
    cdef Target *targets
    cdef Py_ssize_t target_count, target_room
    cdef int32_t *by_index                # by log index minus `base`: the row of that entry's message, or -1
    cdef Py_ssize_t index_room, index_count
    cdef uint64_t base
    cdef Outcome *outcomes
    cdef bint is_full                     # the current command has the version with all fields
    cdef object own_node
    cdef list nodes
    cdef dict done
    cdef dict deferred
    cdef list history
    cdef public list journal              # `Queue.journal`
    cdef public object remember_if_first  # `Queue.remember_if_first`
    cdef readonly bytes digest
    cdef readonly list points
    cdef public uint64_t now_ms
    cdef readonly uint64_t last
    cdef public uint64_t ended
    cdef readonly uint64_t accepted
    cdef readonly uint64_t delivered

    def __init__(self, node):
        self.own_node = node
        self.nodes = []
        self.outcomes = <Outcome *>realloc(self.outcomes, fmt.OUTCOMES_MAX * sizeof(Outcome))
        if self.outcomes == NULL:
            raise MemoryError

    def __dealloc__(self):
        free(self.rows)
        free(self.targets)
        free(self.by_index)
        free(self.outcomes)

    def read(self, spans, sessions):
        """Remove the leading commands that are to be applied from the deque `spans`, and record them in `sessions`.

        Returns their run, or None if the first entry is no such command. `spans` must consist of verified entries.
        """
        cdef Run run = Run.__new__(Run)
        cdef Py_ssize_t taken_bytes
        cdef int slot
        run.slots, run.blocks = [], []
        while spans:
            block = spans.popleft()
            taken_bytes = run.take(block, sessions)
            if taken_bytes < len(block):
                spans.appendleft(memoryview(block)[taken_bytes:])
                break
        if not run.count:
            return None
        for slot in range(len(run.slots)):
            session = (<tuple>run.slots[slot])[0]
            if run.below[slot] > session.done_below:
                sessions.forget_below(session, run.below[slot])
        run.level = sessions.machine_level
        return run

    @staticmethod
    def is_urgent(block):
        """True if `block` has a command other than incoming mail and delivery outcomes.

        These are mostly operator commands: the node that delivers a message must learn soon that it is held or deleted.
        """
        cdef Span span
        cdef bytes _owner = locate(block, &span)
        cdef const uint8_t *p = span.at
        cdef const uint8_t *stop = p + span.size
        cdef uint64_t size
        while stop - p > fmt.ENTRY_HEADER_BYTES:
            size = load_u32(p + fmt.ENTRY_SIZE_AT)
            if size < fmt.ENTRY_HEADER_BYTES or size > <uint64_t>(stop - p):
                break
            if size > COMMAND_AT and p[fmt.ENTRY_KIND_AT] == fmt.ENTRY_NORMAL:
                if p[fmt.ENTRY_HEADER_BYTES] == fmt.COMMAND_TAG and not fmt.ACCEPT <= p[COMMAND_AT] <= fmt.OUTCOMES:
                    return True
            p += size
        return False

    def begin(
        self, bytes digest, uint64_t now_ms, uint64_t first, uint64_t last, uint64_t ended,
        list history, dict done, dict deferred,
    ):
        """Begin a transaction for the entries `first` to `last`.

        `ended` is the number of messages that have left the queue so far. Each message that leaves now gets a row in
        `history`, and its number is added to `done` if this node owns it; to `deferred` if recipients remain.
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
        self.deferred = deferred
        self.nodes = []
        self.row_count = self.target_count = 0
        if count > self.index_room:
            room = realloc(self.by_index, count * sizeof(int32_t))
            if room == NULL:
                raise MemoryError
            self.by_index = <int32_t *>room
            self.index_room = count
        self.index_count = count
        memset(self.by_index, 0xFF, count * sizeof(int32_t))

    cdef int extend(
        self, uint64_t index, uint64_t term, uint32_t crc, int kind, const void *effect, Py_ssize_t size
    ) except -1:
        """Add one entry to the digest, like `RollingDigest.extended`."""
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
        if index % fmt.POINT_INTERVAL == 0:
            self.points.append((index, self.digest))
        self.last = index
        return 0

    def applied(self, item, int kind, bytes effect):
        """Add an item that `Queue` has applied to the digest."""
        self.extend(item.index, item.term, item.crc, kind, PyBytes_AS_STRING(effect), len(effect))

    cdef int node_place(self, node) except -1:
        cdef int place
        for place in range(len(self.nodes)):
            if self.nodes[place] == node:
                return place
        self.nodes.append(node)
        return len(self.nodes) - 1

    def apply(self, Run run, Py_ssize_t place, list mine, record_others):
        """Apply the commands of `run` from `place` on. Return the position of the first declined one, or `run.count`.

        Appends (session, seq, result) to `mine` for each command that this node proposed.

        `record_others(command, positions)` returns an iterator, each step of which has `Queue` record the next of these
        outcomes, and gives its effect.
        """
        cdef const uint8_t *p
        cdef const uint8_t *end
        cdef const uint8_t *head
        cdef const uint8_t *body
        cdef int slot, count = len(run.slots)
        cdef int nodes[SESSIONS_MAX]
        cdef bint own[SESSIONS_MAX]
        cdef uint64_t before, stamp, header_bytes
        cdef uint8_t version
        for slot in range(count):
            node = (<tuple>run.slots[slot])[0].node
            nodes[slot] = self.node_place(node)
            own[slot] = node == self.own_node
        while 0 <= place < run.count:
            p = run.places[place].record
            end = p + load_u32(p + fmt.ENTRY_SIZE_AT)
            head = p + COMMAND_AT
            version, header_bytes = head[fmt.PREFIX_VERSION_AT], load_u32(head + fmt.PREFIX_HEADER_SIZE_AT)
            if header_bytes > <uint64_t>(end - head - fmt.PREFIX_BYTES):
                break
            body = head + fmt.PREFIX_BYTES + header_bytes
            slot = run.places[place].slot
            before = self.now_ms
            stamp = load_u64(p + fmt.ENTRY_STAMP_AT)
            if stamp > self.now_ms:
                self.now_ms = stamp
            answer = None
            self.is_full = version == fmt.FULL_VERSION
            if head[0] == fmt.ACCEPT:
                answer = self.accept(p, nodes[slot], own[slot], head, body, end)
            elif head[0] == fmt.OUTCOMES and (self.is_full or version == fmt.OUTCOMES_VERSION) and body == end:
                answer = self.record(run, place, nodes[slot], own[slot], record_others)
            if answer is None:
                self.now_ms = before
                break
            if own[slot]:
                mine.append((run.sessions[slot], seq_of(p), answer))
            place += 1
            if place % YIELD_INTERVAL == 0:
                offer_gil()
        return place

    cdef object accept(
        self, const uint8_t *p, int node, bint own, const uint8_t *head, const uint8_t *body, const uint8_t *end
    ):
        """Like `Queue._accept`. Return the message id on the proposing node, True on the others, or None to decline."""
        cdef uint64_t index = load_u64(p + fmt.ENTRY_INDEX_AT)
        cdef uint8_t applied = 1
        cdef Row *row
        cdef Target *targets
        if self.target_count + RECIPIENTS_MAX > self.target_room:
            targets = <Target *>realloc(self.targets, (2 * self.target_room + 256) * sizeof(Target))
            if targets == NULL:
                raise MemoryError
            self.targets, self.target_room = targets, 2 * self.target_room + 256
        targets = &self.targets[self.target_count]
        if self.row_count == self.row_room:
            self.row_room = self.row_room * 2 or 256
            row = <Row *>realloc(self.rows, self.row_room * sizeof(Row))
            if row == NULL:
                raise MemoryError
            self.rows = row
        row = &self.rows[self.row_count]
        if not read_accept_header(row, targets, head + fmt.PREFIX_BYTES, body, head[fmt.PREFIX_VERSION_AT]):
            return None
        if row.fingerprint.size:
            fingerprint = bytes_of(&row.fingerprint)
            if not self.remember_if_first(fingerprint, index << fmt.ORDINAL_BITS, self.now_ms, string(&row.auth)):
                return None
            row.flags |= fmt.FLAG_KEYED
        self.extend(index, load_u64(p + fmt.ENTRY_TERM_AT), load_u32(p), fmt.KIND_COMMAND, &applied, 1)
        row.index = index
        row.accepted_ms = self.now_ms
        row.size = end - body
        row.offset = <uint32_t>(body - head)
        row.owner = node
        row.state = LIVE
        row.first = self.target_count
        row.waiting = (1 << row.count) - 1
        self.target_count += row.count
        self.by_index[index - self.base] = <int32_t>self.row_count
        self.row_count += 1
        self.accepted += 1
        if self.journal is not None:
            header = (<const char *>head)[fmt.PREFIX_BYTES : body - head]
            self.journal.append(
                JournalRecord(fmt.ACCEPT, index << fmt.ORDINAL_BITS, self.now_ms, self.nodes[node], header, row.size)
            )
        return id_of_number(index << fmt.ORDINAL_BITS) if own else True

    cdef object record(self, Run run, Py_ssize_t command, int node, bint own, record_others):
        """Like `Queue._record`. Return None to decline, unless all outcomes are deliveries, and some have a row."""
        cdef const uint8_t *p = run.places[command].record
        cdef const uint8_t *start = p + COMMAND_AT + fmt.PREFIX_BYTES
        cdef const uint8_t *end = p + load_u32(p + fmt.ENTRY_SIZE_AT)
        cdef uint64_t count = 0, place, index = load_u64(p + fmt.ENTRY_INDEX_AT)
        cdef uint8_t effect[4 + fmt.OUTCOMES_MAX]
        cdef list counted = [], others = []
        cdef const uint8_t *at = array_at(fields_at(start, end, 1), end, &count)
        if at == NULL or count > fmt.OUTCOMES_MAX:
            return None
        for place in range(count):
            at = self.outcome(at, end, node, &self.outcomes[place])
            if at == NULL:
                return None
            if self.outcomes[place].row < 0:
                others.append(place)
        if at != end or <uint64_t>len(others) == count:
            return None
        other_effects = record_others(run.command(command)[0], others) if others else None
        store_u32(effect, <uint32_t>count)
        node_name = self.nodes[node]
        for place in range(count):
            if self.outcomes[place].row < 0:
                effect[4 + place] = next(other_effects)
            else:
                effect[4 + place] = self.deliver(&self.outcomes[place], end, index, node_name, own)
            counted.append(effect[4 + place] != 0)
        self.extend(index, load_u64(p + fmt.ENTRY_TERM_AT), load_u32(p), fmt.KIND_COMMAND, effect, 4 + count)
        if self.journal is not None:
            header, effects = (<const char *>start)[: end - start], (<const char *>effect)[4 : 4 + count]
            self.journal.append(
                JournalRecord(fmt.OUTCOMES, index << fmt.ORDINAL_BITS, self.now_ms, node_name, header, 0, effects)
            )
        return tuple(counted)

    cdef const uint8_t *outcome(self, const uint8_t *at, const uint8_t *end, int node, Outcome *outcome) noexcept:
        """Decode an outcome and return its end; NULL unless it has only first deliveries, from a row's owner if any."""
        cdef uint64_t number = 0, epoch = 0, bounce = 1, flags = 1, _
        cdef Row *row
        cdef Result result
        at = fields_at(at, end, fmt.FULL_OUTCOME_FIELDS if self.is_full else fmt.OUTCOME_FIELDS)
        at = array_at(number_at(number_at(at, end, &number), end, &epoch), end, &outcome.count)
        if at == NULL or not outcome.count or (number | epoch) >> 63:
            return NULL
        outcome.results, outcome.ordinals = at, 0
        for _ in range(outcome.count):
            at = read_result(&result, at, end, self.is_full)
            if at == NULL or outcome.ordinals >> result.ordinal & 1:
                return NULL
            outcome.ordinals |= 1 << result.ordinal
        at = number_at(number_at(at, end, &bounce), end, &flags)
        if self.is_full:
            at = fields_at(at, end, 0)  # no bounce_recipients
        if at == NULL or bounce or flags:
            return NULL
        outcome.row = self.row_of(number)
        if outcome.row < 0 or self.rows[outcome.row].state == HANDED:
            outcome.row = -1
            return at
        row = &self.rows[outcome.row]
        if row.owner != node or epoch != row.index:
            return NULL
        return at

    cdef int deliver(self, const Outcome *outcome, const uint8_t *end, uint64_t index, node_name, bint own) except -1:
        """Record an outcome that has a row, and return its effect."""
        cdef Row *row = &self.rows[outcome.row]
        cdef const uint8_t *at = outcome.results
        cdef Result result
        cdef uint64_t _
        if outcome.ordinals & ~row.waiting:  # a repeated report, or no such recipient
            return 0
        for _ in range(outcome.count):
            at = read_result(&result, at, end, self.is_full)
            self.targets[row.first + result.ordinal].result = result
            self.targets[row.first + result.ordinal].delivered_ms = self.now_ms
        self.delivered += outcome.count
        row.waiting &= ~outcome.ordinals
        number = row.index << fmt.ORDINAL_BITS
        if own:
            (self.deferred if row.waiting else self.done)[number] = None
        if row.waiting:
            return fmt.EFFECT_RECORDED
        row.state = ENDED
        self.history.append((
            self.ended % fmt.HISTORY_MESSAGES, number, index, node_name, "done", row.accepted_ms, self.now_ms,
            string(&row.sender), row.size, 0, self.recipients_json(row),
        ))
        self.ended += 1
        return fmt.EFFECT_RECORDED | fmt.EFFECT_DONE

    cdef object recipients_json(self, const Row *row):
        """Return the recipients column of the history."""
        cdef Target *only = &self.targets[row.first]
        if row.count == 1 and not (only.address.escaped or only.result.status.escaped or only.result.reply.escaped):
            return delivered_json(&only.address, only.delivered_ms, &only.result.status, &only.result.reply)
        return encode_json(self.recipients(row)).decode()

    cdef list recipients(self, const Row *row):
        cdef list found = []
        cdef Target *target
        cdef int ordinal
        for ordinal in range(row.count):
            target = &self.targets[row.first + ordinal]
            address = string(&target.address)
            if row.waiting >> ordinal & 1:
                found.append(Recipient(ordinal, address))
            else:
                status, reply = string(&target.result.status), string(&target.result.reply)
                found.append(Recipient(ordinal, address, DELIVERED_STATE, 1, 0, target.delivered_ms, status, reply))
        return found

    def hand_over(self, numbers=None):
        """Remove and return the undelivered messages: all of them, or those in `numbers`. `Queue` takes them over."""
        cdef list found = []
        cdef uint64_t number
        cdef Py_ssize_t row
        if numbers is None:
            for row in range(self.row_count):
                if self.rows[row].state == LIVE:
                    found.append(self.message(&self.rows[row]))
                    if len(found) % YIELD_INTERVAL == 0:
                        offer_gil()
            return found
        for number in numbers:
            row = self.row_of(number)
            if row >= 0 and self.rows[row].state == LIVE:
                found.append(self.message(&self.rows[row]))
        return found

    cdef inline int32_t row_of(self, uint64_t number) noexcept:
        """Return the row of the message with this number, or -1 if it has none."""
        cdef uint64_t place = (number >> fmt.ORDINAL_BITS) - self.base
        if number & ((1 << fmt.ORDINAL_BITS) - 1) or place >= <uint64_t>self.index_count:
            return -1
        return self.by_index[place]

    cdef object message(self, Row *row):
        """Convert a row, like `QueuedMessage.accepted`."""
        row.state = HANDED
        node = self.nodes[row.owner]
        message = QueuedMessage(
            row.index << fmt.ORDINAL_BITS, node, row.index, 0, 0, row.flags, row.accepted_ms, row.size, row.offset,
            row.size, node, string(&row.sender), string(&row.client), string(&row.helo), string(&row.auth),
            self.recipients(row), (<object>row.waiting).bit_count(),
        )
        if row.dsn.size:
            message.dsn = decode_dsn(bytes_of(&row.dsn))
        if row.provenance.size:
            message.provenance = decode_provenance(bytes_of(&row.provenance))
        return message


sha256 = hashlib.sha256
decode_dsn = msgspec.msgpack.Decoder(DsnRequest).decode
decode_provenance = msgspec.msgpack.Decoder(Provenance).decode
encode_json = msgspec.json.Encoder().encode
DELIVERED_STATE = RecipientState.DELIVERED
