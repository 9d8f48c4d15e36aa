# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""The front of an SMTP session: the commands and the content of usual mail, from the receive buffer into the log.

`FrontSession` answers MAIL, RCPT, DATA and content by itself as long as they are what nearly all mail consists of. What
it does not know it leaves to the rules (`fast`, `rules`), which are the specification: they are given the transaction
as if they had heard it from its beginning, and go on with the next octet. Nothing is refused here, and nothing doubtful
decided.

The content is scanned and copied once, to behind the place where the envelope and the `Received:` line will stand. So at
the final dot the log's payload is complete (`spool.commands` has its form):

    25 octets of the lane | prefix | envelope, MessagePack | Received: … | content

`Letter` is that message on its way through the lane (`commands.lane`): it writes the `250` when it is committed. A
message that is to be signed, that a worker has received, or that the lane declines goes on by `MailHandler.commit`.
"""

from __future__ import annotations

import asyncio
import logging
import re
from time import monotonic

import msgspec

from smtpraft.mailbox import canonical_domain
from smtpraft.smtp.command import parse_mail
from smtpraft.smtp.fast import CommandSession as Rules
from smtpraft.smtp.handler import Reception
from smtpraft.smtp.rules import OVERDUE_COMMIT_S, RESERVE_BYTES, methods_of
from smtpraft.smtp.scan import ContentReader
from smtpraft.smtp.trace import protocol_of, received_line
from smtpraft.spool.messagelog import RECEPTION, MessageEvent, tell
from smtpraft.spool.types import BodyPart, Envelope, MessageInfo, Recipient

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.unicode cimport PyUnicode_DecodeASCII
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memchr, memcpy, memmove

from smtpraft.cluster.commands._lane cimport COMMAND_BYTES, Lane, LaneProposal, observe, passed_s
from smtpraft.smtp.fast cimport CommandSession

cdef extern from "../scan/_fastscan.h" nogil:
    enum:
        SCAN_NOTHING
        SCAN_DOT
        SCAN_FAULT
    size_t scan_content(const uint8_t *at, size_t count, int *cr, int *line, int *high, int *event)
    size_t plain_path_bytes(const uint8_t *at, size_t count, size_t *at_sign)

cdef extern from "../../_fastlog.h" nogil:
    uint32_t load_u32(const uint8_t *)
    void store_u32(uint8_t *, uint32_t)

cdef extern from "Python.h":
    PyObject *new_bytes "PyBytes_FromStringAndSize"(const char *, Py_ssize_t)
    int _PyBytes_Resize(PyObject **, Py_ssize_t) except -1
    char *bytes_at "PyBytes_AS_STRING"(PyObject *)
    void Py_XDECREF(PyObject *)

cdef extern from "<sys/socket.h>" nogil:
    Py_ssize_t send(int, const void *, size_t, int)
    int MSG_DONTWAIT
    int MSG_NOSIGNAL

cdef extern from "<strings.h>" nogil:
    int strncasecmp(const char *, const char *, size_t)

cdef enum Stage:
    IDLE
    MAIL  # was answered; then RCPT, then DATA
    RCPT
    CONTENT

cdef enum:
    PREFIX_BYTES = 6  # of a command: kind, version, length of its header
    ACCEPT = 1
    ACCEPT_VERSION = 1
    FLAG_8BITMIME = 2
    LINE_BYTES_MAX = 500
    LINES_MAX = 32  # of one read, then the rules go on: they let other sessions have their turn
    REPLIES_BYTES = 1024
    RECIPIENTS_MAX = 100
    CONTENT_BYTES_MAX = 900000  # below CHUNK_BYTES, with the envelope
    HEADER_BYTES_SCANNED = 131072  # as in `trace`
    REMEMBERED = 1024

cdef double OVERDUE_COMMIT = OVERDUE_COMMIT_S
cdef double CONTENT_S = 1.0  # content that takes longer is for the rules, which know how long it may take
cdef const char *DIGITS = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ"
cdef const char *QUEUED = b"250 2.0.0 Ok: queued as "
cdef object encode = msgspec.msgpack.encode
cdef object reception_log = logging.getLogger("smtpraft.smtp.handler")
cdef object log = logging.getLogger("smtpraft.smtp.fast")
cdef int INFO = logging.INFO


include "_letters.pxi"


cdef class FrontSession(CommandSession):
    """A session that answers usual mail by itself."""
    cdef Front _front
    cdef Stage _stage
    # The transaction under way.
    cdef bytes _mail_argument, _sender
    cdef list _recipients
    cdef int _flags
    cdef Py_ssize_t _declared_bytes
    # Its content: from `_start` to `_filled` of a block that nobody else knows yet; see `_fastscan.ContentReader`.
    cdef PyObject *_block
    cdef Py_ssize_t _start, _filled, _capacity
    cdef int _cr, _line, _high
    cdef int _dots  # 1 behind a dot that begins a line, 2 behind its CR, 3 at the end
    # What holds until the rules hear something: then it is looked up again.
    cdef bint _knows_client
    cdef Origin _origin
    cdef bint _relay
    cdef bint _has_errors  # the rules may have counted some since the last message

    def __cinit__(self):
        self._block = NULL
        self._stage = IDLE

    def __dealloc__(self):
        Py_XDECREF(self._block)

    def __init__(self, host, loop, Front front):
        CommandSession.__init__(self, host, loop)
        self._front = front

    # What the transport and the server call.

    def buffer_updated(self, Py_ssize_t nbytes):
        """See `FastConnection`."""
        cdef const uint8_t *at = self._front._buffer
        cdef Py_ssize_t done
        if self._content is not None or self._closing or self._lost or self._busy:
            self._knows_client = False
            CommandSession.buffer_updated(self, nbytes)
            return
        try:
            done = 0
            if not (
                self._writing_paused
                or self._reading_paused
                or self._eof
                or self._hears is not None
                or self._replies
                or self._lines.waiting_bytes
                or self._host.draining
            ):
                if self._stage == IDLE and nbytes <= LINE_BYTES_MAX and self._greeting(at, nbytes):
                    return
                done = self._usual(at, nbytes)
            if done < nbytes:
                self._leave_to_rules((<const char *>at)[done:nbytes])
        except Exception:
            log.exception("session failed client=%s", self.session.client_host)
            self._finish("" if self._handed_over else f"421 4.3.0 {self.hostname} Error: internal error", False)

    def eof_received(self):
        """See `FastConnection`."""
        if self._stage != IDLE:
            self._leave_to_rules(b"")
        return CommandSession.eof_received(self)

    def drain(self):
        """See `FastConnection`."""
        if self._stage != IDLE:
            self._leave_to_rules(b"")
        CommandSession.drain(self)

    def check_time(self, double now, bint stressed):
        """See `FastConnection`."""
        cdef double since = self._waiting_since
        if self._stage == CONTENT and now - self._content_since > CONTENT_S:
            self._leave_to_rules(b"")
            self._waiting_since = since
        CommandSession.check_time(self, now, stressed)

    # From the front to the rules.

    cdef int _leave_to_rules(self, bytes data) except -1:
        """Let the rules go on with `data`, and with the transaction under way as if they had heard it."""
        cdef Stage stage = self._stage
        self._has_errors = True
        self._knows_client = False
        if stage != IDLE:
            self._give_transaction()
        if stage == CONTENT:
            data = self._content_as_sent() + data
            self._run(-1, self._go_on_with_content, data)
            return 0
        self._lines.feed(data)
        if self._busy or self._writing_paused:
            self._pause_reading()
        else:
            self._run()
        return 0

    cdef int _give_transaction(self) except -1:
        """Make the envelope what the rules would have made it."""
        cdef bytes each
        self._knows_client = False
        envelope = self.envelope
        self._begin_transaction(parse_mail(self._mail_argument.decode("ascii"), self.session.rights))
        for each in self._recipients:
            address = each.decode("ascii")
            local_part, _, domain = address.rpartition("@")
            envelope.rcpt_tos.append(address)
            envelope.recipients_seen.add((local_part, canonical_domain(domain)))
            envelope.recipients_refused = True
        self._stage = IDLE

    cdef bytes _content_as_sent(self):
        """Return the content so far with its dots stuffed, and what may still be the end; forget it here."""
        cdef bytes content = b""
        if self._block != NULL:
            content = PyBytes_FromStringAndSize(bytes_at(self._block) + self._start, self._filled - self._start)
            self._drop_block()
        if content.startswith(b"."):
            content = b"." + content
        return content.replace(b"\r\n.", b"\r\n..") + b".\r\n"[: self._dots]

    def _go_on_with_content(self, bytes data):
        self._content = content = ContentReader(self._settings.max_message_bytes, self.session.rights.loose_syntax)
        self._took_content(content, self._scanned(content.feed, data))

    cdef int _drop_block(self) except -1:
        cdef PyObject *block = self._block
        self._block = NULL
        self._filled = self._capacity = 0
        Py_XDECREF(block)
        return 0

    # The commands.

    cdef bint _greeting(self, const uint8_t *at, Py_ssize_t count) except -1:
        """Answer EHLO or QUIT, if that is all that came; many clients have a session for each message."""
        cdef Py_ssize_t place
        if count == 6 and strncasecmp(<const char *>at, "QUIT\r\n", 6) == 0:
            self._replies.append(b"221 2.0.0 Bye\r\n")
            session_log.debug("session over client=%s reason=%r", self.session.client_host, "quit")
            self._finish("", True)
            return True
        if count < 8 or strncasecmp(<const char *>at, "EHLO ", 5) != 0 or at[count - 2] != 13 or at[count - 1] != 10:
            return False
        for place in range(5, count - 2):
            if not 32 < at[place] < 127:
                return False
        if self._junk_commands or self.session.needs_login:
            return False
        self._hello("EHLO", (<const char *>at)[5 : count - 2].decode("ascii"), extended=True)
        self._knows_client = False
        self._has_errors = True
        self._flush()
        self._wait_for_command()
        return True

    cdef Py_ssize_t _usual(self, const uint8_t *at, Py_ssize_t count) except -1:
        """Answer what is usual; return how many octets that was. The rest is for the rules."""
        cdef Py_ssize_t done = 0, size
        cdef const uint8_t *end
        cdef char replies[REPLIES_BYTES]
        cdef int filled = 0, lines = 0
        cdef bint taken
        while done < count and self._stage != CONTENT:
            end = <const uint8_t *>memchr(at + done, 10, count - done)
            if end == NULL or end == at + done or (end - 1)[0] != 13 or lines == LINES_MAX:
                break
            size = end - (at + done) - 1
            if size > LINE_BYTES_MAX:
                break
            if self._stage == IDLE:
                taken = self._mail(<const char *>at + done, size)
                if taken:
                    memcpy(replies + filled, b"250 2.1.0 Ok\r\n", 14)
                    filled += 14
            elif size == 4 and strncasecmp(<const char *>at + done, "DATA", 4) == 0:
                taken = self._stage == RCPT and self._data()
                if taken:
                    memcpy(replies + filled, b"354 End data with <CR><LF>.<CR><LF>\r\n", 37)
                    filled += 37
            else:
                taken = self._rcpt(<const char *>at + done, size)
                if taken:
                    memcpy(replies + filled, b"250 2.1.5 Ok\r\n", 14)
                    filled += 14
            if not taken:
                break
            done += size + 2
            lines += 1
        if lines and self._stage != CONTENT:
            self._wait_for_command()
        if filled and (self._stage == CONTENT or done == count):
            self._say(replies, filled)
        elif filled:
            self._replies.append(replies[:filled])  # they leave with the next, which is the rules'
        if self._stage == CONTENT and done < count:
            done += self._take(at + done, count - done)
        return done

    cdef bint _mail(self, const char *line, Py_ssize_t size) except -1:
        """Begin a transaction; False: it is for the rules."""
        cdef size_t at_sign = 0
        cdef Py_ssize_t path
        cdef Front front = self._front
        if size < 12 or strncasecmp(line, "MAIL FROM:<", 11) != 0:
            return False
        if line[11] == 62:
            path = 2  # the null reverse-path
        else:
            path = <Py_ssize_t>plain_path_bytes(<const uint8_t *>line + 10, size - 10, &at_sign)
            if path == 0:
                return False
        self._flags = 0
        self._declared_bytes = 0
        if not read_options(line + 10 + path, size - 10 - path, &self._declared_bytes, &self._flags):
            return False
        if self._declared_bytes > front._size_max or not (self._knows_client or self._look_at_client()):
            return False
        front.look(self.loop.time())
        if not front._ready:
            return False
        self._sender = line[11 : 10 + path - 1]
        self._mail_argument = line[5:size]
        self._recipients = []
        self._stage = MAIL
        return True

    cdef bint _look_at_client(self) except -1:
        """True if a transaction can begin, of a client who need not log in."""
        session, envelope = self.session, self.envelope
        if not session.host_name or session.needs_login or session.user:
            return False
        if envelope.mail_from is not None or envelope.chunks is not None:
            return False
        rights = session.rights
        self._relay = rights.relay and rights.name_routes
        self._origin = self._front.origin(session)
        self._knows_client = True
        return True

    cdef bint _rcpt(self, const char *line, Py_ssize_t size) except -1:
        """Take a recipient; False: it is for the rules."""
        cdef size_t at_sign = 0
        cdef Py_ssize_t path, place
        cdef const char *address
        cdef bytes other
        cdef Front front = self._front
        if size < 12 or strncasecmp(line, "RCPT TO:<", 9) != 0:
            return False
        path = <Py_ssize_t>plain_path_bytes(<const uint8_t *>line + 8, size - 8, &at_sign)
        if path == 0 or path != size - 8:
            return False
        address = line + 9
        if not self._relay and (memchr(address, 37, at_sign - 1) != NULL or memchr(address, 33, at_sign - 1) != NULL):
            return False  # it may name a route
        if len(self._recipients) == RECIPIENTS_MAX or len(self._recipients) >= self._settings.max_recipients:
            return False
        for other in self._recipients:
            if PyBytes_GET_SIZE(other) == path - 2 and strncasecmp(PyBytes_AS_STRING(other), address, path - 2) == 0:
                return False  # the same again, perhaps
        front.look(self.loop.time())
        if not front.takes(line[8 + at_sign + 1 : 8 + path - 1], self._relay):
            return False
        self._recipients.append(address[: path - 2])
        self._stage = RCPT
        return True

    cdef bint _data(self) except -1:
        """Expect content; False: there is no memory for it."""
        self._loan.expected_bytes = self._declared_bytes
        if not self._memory.try_take(self._loan, RESERVE_BYTES):
            return False
        self._content_since = self.loop.time()
        self._start_wait(self._settings.data_timeout_s)
        self._cr = self._high = self._dots = 0
        self._line = 1  # as if behind a line's end
        self._stage = CONTENT
        return True

    # The content.

    cdef Py_ssize_t _take(self, const uint8_t *at, Py_ssize_t count) except -1:
        """Take what came of the content; return how much of it is done with. The rest is for the rules."""
        cdef Py_ssize_t done = 0, clean, missing, step
        cdef int event = SCAN_NOTHING
        cdef uint8_t *to
        if self._filled - self._start + count > min(CONTENT_BYTES_MAX, self._front._size_max):
            return 0
        self._make_room(count)
        to = <uint8_t *>bytes_at(self._block)
        while done < count:
            if self._dots == 0:
                clean = <Py_ssize_t>scan_content(at + done, count - done, &self._cr, &self._line, &self._high, &event)
                memcpy(to + self._filled, at + done, clean)
                self._filled += clean
                done += clean
                if event == SCAN_FAULT:
                    return done
                if event == SCAN_DOT:
                    self._dots = 1
                    done += 1
            elif self._dots == 1:
                if at[done] == 13:
                    self._dots = 2
                    done += 1
                else:
                    self._dots = self._line = 0
            elif at[done] != 10:
                return done
            else:
                self._dots = 3
                done += 1
                break
        missing = self._filled - self._start - self._loan.size_bytes
        if missing > 0:
            step = max(missing, min(RESERVE_BYTES, self._front._size_max - self._loan.size_bytes))
            if not self._memory.try_take(self._loan, step):
                self._leave_to_rules((<const char *>at)[done:count])  # they wait for it
                return count
        if self._dots < 3:
            self._start_wait(self._settings.data_timeout_s)
            return done
        if done < count:
            self._knows_client = False
            self._lines.feed((<const char *>at)[done:count])
        self._hand_over()
        return count

    cdef int _make_room(self, Py_ssize_t count) except -1:
        """Have room for `count` octets more."""
        cdef Py_ssize_t capacity
        if self._block == NULL:
            self._start = self._filled = self._head_bytes(self._front._trace_bytes)
            capacity = self._start + max(count, min(self._declared_bytes, <Py_ssize_t>CONTENT_BYTES_MAX) + 8)
            self._block = new_bytes(NULL, capacity)
            if self._block == NULL:
                raise MemoryError
            self._capacity = capacity
        elif self._filled + count > self._capacity:
            capacity = max(self._filled + count, 2 * self._capacity)
            self._capacity = 0
            _PyBytes_Resize(&self._block, capacity)  # on failure the block is gone, and NULL
            self._capacity = capacity
        return 0

    cdef Py_ssize_t _head_bytes(self, Py_ssize_t trace_bytes) except -1:
        return self._origin.head_bytes(self._sender, self._recipients, trace_bytes, self._front._date)

    # The message.

    cdef int _hand_over(self) except -1:
        """Have the message committed: in the lane, or as the rules do it."""
        cdef Front front = self._front
        cdef bint joins_later = front._lane is None or (front._signs and self._relay)  # at `Node.propose`
        front.look_at_date()
        self._stage = IDLE
        if not joins_later and not front._is_full() and self._to_lane():
            return 0
        content = PyBytes_FromStringAndSize(bytes_at(self._block) + self._start, self._filled - self._start)
        self._drop_block()
        self._give_transaction()
        envelope = self.envelope
        envelope.content_blocks = [content] if content else []
        envelope.content_ascii, envelope.in_lane = not self._high, joins_later
        envelope.size_bytes = PyBytes_GET_SIZE(content)
        self._has_errors = True
        self._run(-1, self._commit, envelope)
        return 0

    cdef bint _to_lane(self) except -1:
        """Propose the message in the lane; False: it is not for the lane, or the lane does not take it."""
        cdef Front front = self._front
        cdef Py_ssize_t size = self._filled - self._start, head
        cdef uint8_t *content = <uint8_t *>bytes_at(self._block) + self._start
        cdef bytes trace
        cdef Letter letter
        if size and (content[0] == 32 or content[0] == 9):
            return False  # the first line would be read as the continuation of ours
        if count_received(content, size) > front._hops_max:
            return False
        letter = Letter.__new__(Letter)
        letter._trace = front._handler.next_trace()
        trace = letter._trace.encode()
        front._trace_bytes = PyBytes_GET_SIZE(trace)
        head = self._head_bytes(front._trace_bytes)
        if head != self._start:  # the id is longer than that before
            if head + size > self._capacity:
                self._make_room(head + size - self._filled)
            memmove(bytes_at(self._block) + head, bytes_at(self._block) + self._start, size)
            self._start = head
            self._filled = head + size
        letter._flags = self._flags | (FLAG_8BITMIME if self._high else 0)
        self._origin.put_head(
            <uint8_t *>bytes_at(self._block), self._sender, self._recipients, letter._flags, trace, front._date
        )
        if self._filled != self._capacity:
            self._capacity = 0
            _PyBytes_Resize(&self._block, self._filled)
            self._capacity = self._filled
        letter.payload = <bytes>self._block
        letter.deadline_s = front._deadline_s
        letter._session = self
        letter._origin = self._origin
        letter._queue = front._queue
        letter._sender = self._sender
        letter._recipients = self._recipients
        letter._size_bytes = size
        letter._body_offset = PREFIX_BYTES + header_bytes(letter.payload)
        self._busy = self._handed_over = True
        if not front._lane.propose(letter):
            self._busy = self._handed_over = False
            return False
        self._drop_block()
        self._dot_at = monotonic()
        self._start_wait(front._deadline_s + OVERDUE_COMMIT)
        return True

    cdef int answer_letter(self, Letter letter, const char *reply, double waited_s) except -1:
        """Answer the final dot of a message that the lane has brought into the log. As `answer_message`."""
        if not self._handed_over:
            return 0  # the session was abandoned meanwhile
        self._busy = self._handed_over = False
        self._release()
        if self._lines.waiting_bytes or self._reading_paused or self._eof or self._host.draining or self._lost:
            self._replies.append(reply[:38])
            self._busy = True
            self.loop.call_soon(self._after_others)
        else:
            self._say(reply, 38)
            self._wait_for_command()
        self._count(letter, waited_s)
        return 0

    cdef int _count(self, Letter letter, double waited_s) except -1:
        """As `SessionRules._answer`."""
        statistics = self._statistics
        statistics.messages_received += 1
        statistics.messages_in_lane += 1
        statistics.received_by_listener[self.listener] += 1
        statistics.recipients_received += len(letter._recipients)
        statistics.bytes_received += letter._size_bytes
        observe(statistics.message_bytes, letter._size_bytes)
        observe(statistics.ack_seconds, waited_s)
        if self._lost:
            statistics.clients_gone += 1
        if self._has_errors:
            self._errors = self._junk_commands = self._recipients_refused = 0
            self._has_errors = False
        return 0

    cdef object reception_of(self, Letter letter):
        """Return who waits for a message that the lane gives back."""
        cdef Front front = self._front
        self._give_transaction()
        envelope = self.envelope
        envelope.size_bytes = letter._size_bytes
        envelope.handed_over = True
        mail = Envelope(
            sender=envelope.mail_from,
            recipients=tuple(envelope.rcpt_tos),
            body_8bitmime=letter._flags & FLAG_8BITMIME != 0,
            client_host=letter._origin.client_host,
            helo=letter._origin.helo,
        )
        reception = Reception(front._handler, self, envelope, letter._trace, mail, (), letter.deadline_s)
        reception.began = monotonic() - (passed_s() - letter.began)
        reception.take_encoded(letter._queue, letter.command)
        return reception

    cdef int _say(self, const char *reply, Py_ssize_t size) except -1:
        """Write to the client at once; what the kernel does not take is left to the transport."""
        cdef Py_ssize_t sent = 0
        transport = self.transport
        if transport is None or self._lost or transport.is_closing():
            return 0
        if self._fd >= 0 and not transport.get_write_buffer_size():
            sent = send(self._fd, reply, size, MSG_DONTWAIT | MSG_NOSIGNAL)
            if sent == size:
                return 0
            if sent < 0:
                sent = 0  # full, or broken: the transport finds that out, and tells its protocol
        transport.write(reply[sent:size])
        return 0


class FastFrontSession(FrontSession, asyncio.BufferedProtocol):
    """The session as a protocol, as `fast.FastSession`."""


FastFrontSession._methods = methods_of(Rules, FastFrontSession)
