# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""The front of an SMTP session: the commands and the content of usual mail, from the receive buffer into the log.

`FrontSession` answers MAIL, RCPT, DATA, BDAT and content by itself as long as they are what nearly all mail is. What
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

from smtpraft.mail.mailbox import canonical_domain
from smtpraft.smtp.command import parse_mail
from smtpraft.smtp.fast import CommandSession as Rules
from smtpraft.smtp.handler import Reception
from smtpraft.smtp.rules import OVERDUE_COMMIT_S, RESERVE_BYTES, methods_of
from smtpraft.smtp.scan import ContentReader
from smtpraft.smtp.trace import protocol_of, received_line
from smtpraft.spool import commands
from smtpraft.spool.messagelog import RECEPTION, MessageEvent, event_writer
from smtpraft.spool.types import BodyPart, Envelope, MessageInfo, Recipient

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.unicode cimport PyUnicode_DecodeASCII
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdio cimport snprintf
from libc.string cimport memchr, memcpy, memmove

from smtpraft.cluster.commands._lane cimport COMMAND_BYTES, Lane, LaneProposal, observe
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

cdef extern from "<sys/socket.h>" nogil:
    Py_ssize_t send(int, const void *, size_t, int)
    int MSG_DONTWAIT
    int MSG_NOSIGNAL

cdef extern from "<strings.h>" nogil:
    int strncasecmp(const char *, const char *, size_t)

cdef enum Stage:
    IDLE
    MAIL  # was answered; then RCPT, then DATA or BDAT
    RCPT
    BETWEEN_CHUNKS
    CONTENT  # from here on octets are content: after DATA
    CHUNK  # after BDAT

cdef enum:
    PREFIX_BYTES = 6  # of a command: kind, version, length of its header
    ACCEPT = 1
    ACCEPT_VERSION = 1
    FLAG_8BITMIME = 2
    LINE_BYTES_MAX = 500
    LINES_MAX = 32  # of one read: short ASCII lines, far less than a turn. The rules take the rest, by the clock.
    REPLIES_BYTES = 1024
    RECIPIENTS_MAX = 100
    CONTENT_BYTES_MAX = 900000  # a longer one hardly fits one entry
    HEADER_BYTES_SCANNED = 131072  # as in `trace`
    REMEMBERED = 1024

cdef double OVERDUE_COMMIT = OVERDUE_COMMIT_S
cdef double CONTENT_S = 1.0  # content that takes longer is for the rules, which know how long it may take
cdef const char *DIGITS = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ"
cdef const char *QUEUED = b"250 2.0.0 Ok: queued as "
cdef object encode = msgspec.msgpack.encode
cdef object reception_log = logging.getLogger("smtpraft.smtp.handler")
cdef object log = logging.getLogger("smtpraft.smtp.fast")


include "_content.pxi"
include "_payload.pxi"


cdef class FrontSession(CommandSession):
    """A session that answers usual mail by itself."""
    cdef Front _front
    cdef Stage _stage
    # The transaction under way.
    cdef bytes _mail_argument, _sender
    cdef list _recipients
    cdef int _flags
    cdef Py_ssize_t _declared_bytes
    cdef Content _text
    cdef Py_ssize_t _chunk_left  # octets of the chunk that have not come
    cdef bint _is_last  # chunk
    # What holds until the rules hear something: then it is looked up again.
    cdef bint _knows_client
    cdef Origin _origin
    cdef bint _relay
    cdef bint _has_errors  # the rules have heard something since the last message, and may have counted errors

    def __cinit__(self):
        self._text = Content.__new__(Content)
        self._stage = IDLE

    def __init__(self, host, loop, Front front):
        CommandSession.__init__(self, host, loop)
        self._front = front

    # What the transport and the server call.

    cdef _take_input(self, Py_ssize_t nbytes):
        """See `FastConnection`."""
        cdef const uint8_t *at = self._front._buffer
        cdef Py_ssize_t done
        if self._content is not None or self._closing or self._lost or self._busy:
            self._knows_client = False
            self._has_errors = True
            CommandSession._take_input(self, nbytes)
            return
        self._turns.begin()
        try:
            done = 0
            if not (
                self._writing_paused
                or self._reading_paused
                or self._eof
                or self._hears is not None
                or self._replies
                or self._lines.waiting_bytes
                or self._lines.is_in_faulty_line
                or self._host.draining
            ):
                if self._stage == IDLE and nbytes <= LINE_BYTES_MAX and self._greeting(at, nbytes):
                    done = nbytes
                else:
                    done = self._usual(at, nbytes)
                if self._stage == BETWEEN_CHUNKS and 0 < done < nbytes and not self._replies:
                    done += self._usual(at + done, nbytes - done)  # once more; many small chunks are for the rules
            self._turns.end()
            if done < nbytes:
                self._leave_to_rules((<const char *>at)[done:nbytes])
        except Exception:
            log.exception("session failed client=%s", self.session.client_host)
            self._finish("" if self._handed_over else f"421 4.3.0 {self.hostname} Error: internal error", False)

    def eof_received(self):
        """See `FastConnection`."""
        self._take_unread()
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
        if self._stage >= BETWEEN_CHUNKS and now - self._content_since > CONTENT_S and not self._unread:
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
            self._run(-1, self._go_on_with_content, self._text.give_stuffed() + data)
            return 0
        if stage == CHUNK:
            self._run(-1, self._go_on_with_chunk, data)
            return 0
        if stage == BETWEEN_CHUNKS:
            text = self._text.give_text()
            self._give_chunks(len(text), False).feed(text)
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
        self._has_errors = True
        envelope = self.envelope
        self._begin_transaction(parse_mail(self._mail_argument.decode("ascii"), self.session.rights))
        for each in self._recipients:
            address = each.decode("ascii")
            local_part, _, domain = address.rpartition("@")
            envelope.rcpt_tos.append(address)
            envelope.recipients_seen.add((local_part, canonical_domain(domain)))
            envelope.recipients_refused = True
        self._stage = IDLE

    cdef object _give_chunks(self, Py_ssize_t length, bint is_last):
        """Return the rules' reader of chunks, told of a single one: all that came here, and what is left of the last."""
        return self._chunks(f"{length} LAST" if is_last else f"{length}")

    def _go_on_with_chunk(self, bytes data):
        cdef bytes text = self._text.give_text()
        self._content = chunks = self._give_chunks(len(text) + self._chunk_left, self._is_last)
        self._took_content(chunks, self._scanned(chunks.feed, text + data))

    def _go_on_with_content(self, bytes data):
        self._content = content = ContentReader(self._settings.max_message_bytes, self.session.rights.loose_syntax)
        self._took_content(content, self._scanned(content.feed, data))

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
        while done < count and self._stage < CONTENT:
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
                taken = self._stage == RCPT and self._expect_content(CONTENT)
                if taken:
                    memcpy(replies + filled, b"354 End data with <CR><LF>.<CR><LF>\r\n", 37)
                    filled += 37
            elif at[done] | 32 == c"b":
                taken = self._bdat(<const char *>at + done, size)
            else:
                taken = self._stage != BETWEEN_CHUNKS and self._rcpt(<const char *>at + done, size)
                if taken:
                    memcpy(replies + filled, b"250 2.1.5 Ok\r\n", 14)
                    filled += 14
            if not taken:
                break
            done += size + 2
            lines += 1
        if lines and self._stage < CONTENT:
            self._wait_for_command()
        if filled and (self._stage >= CONTENT or done == count):
            self._say(replies, filled)
        elif filled:
            self._replies.append(replies[:filled])  # they leave with the next, which is the rules'
        if self._stage >= CONTENT and (done < count or (self._stage == CHUNK and not self._chunk_left)):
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
        other = address[: path - 2]
        if not front.takes(other, line[8 + at_sign + 1 : 8 + path - 1], self._relay):
            return False
        self._recipients.append(other)
        self._stage = RCPT
        return True

    cdef bint _expect_content(self, Stage stage) except -1:
        """Let the content begin; False: there is no memory for it."""
        self._loan.expected_bytes = self._declared_bytes
        if not self._memory.try_take(self._loan, RESERVE_BYTES):
            return False
        self._content_since = self.loop.time()
        self._start_wait(self._settings.data_timeout_s)
        self._text.begin()
        self._stage = stage
        return True

    cdef bint _bdat(self, const char *line, Py_ssize_t size) except -1:
        """Expect a chunk (RFC 3030); False: it is for the rules."""
        cdef Py_ssize_t length = read_chunk_line(line, size, &self._is_last)
        if length < 0 or (length == 0 and not self._is_last) or not self._has_room(length):
            return False
        self._chunk_left = length
        if self._stage != BETWEEN_CHUNKS:
            return self._stage == RCPT and self._expect_content(CHUNK)
        self._stage = CHUNK
        return True

    # The content.

    cdef inline bint _has_room(self, Py_ssize_t count) noexcept:
        return self._text.size() + count <= min(CONTENT_BYTES_MAX, self._front._size_max)

    cdef Py_ssize_t _take(self, const uint8_t *at, Py_ssize_t count) except -1:
        """Take what came of the content; return how much of it is done with. The rest is for the rules."""
        cdef Content text = self._text
        cdef bint is_chunk = self._stage == CHUNK, is_whole
        cdef Py_ssize_t done, missing, step, wanted = min(count, self._chunk_left) if is_chunk else count
        if not self._has_room(wanted):
            return 0
        if text.block == NULL:
            step = self._chunk_left if is_chunk else min(self._declared_bytes, <Py_ssize_t>CONTENT_BYTES_MAX) + 8
            text.open(self._head_bytes(self._front._trace_bytes), max(wanted, step))
        text.make_room(wanted)
        if is_chunk:
            done = text.take_verbatim(at, wanted)
            self._chunk_left -= done
            is_whole = self._chunk_left == 0
        else:
            done = text.take_stuffed(at, wanted)
            is_whole = text.dots == 3
        if done < wanted and not is_whole:
            return done
        missing = text.size() - self._loan.size_bytes
        step = max(missing, min(RESERVE_BYTES, self._front._size_max - self._loan.size_bytes)) if missing > 0 else 0
        lacks_line_end = is_chunk and is_whole and self._is_last and not (text.size() and text.line)
        if lacks_line_end or (step and not self._memory.try_take(self._loan, step)):
            self._leave_to_rules((<const char *>at)[done:count])  # they end the line, or wait for memory
            return count
        if not is_whole:
            self._start_wait(self._settings.data_timeout_s)
            return done
        if is_chunk and not self._is_last:
            self._stage = BETWEEN_CHUNKS
            self._say(b"250 2.0.0 Ok: chunk taken\r\n", 27)
            self._wait_for_command()
            return done
        if done < count:
            self._knows_client = False
            self._lines.feed((<const char *>at)[done:count])
        self._hand_over()
        return count

    cdef Py_ssize_t _head_bytes(self, Py_ssize_t trace_bytes) except -1:
        return self._origin.head_bytes(self._sender, self._recipients, trace_bytes, self._front._date)

    # The message.

    cdef int _hand_over(self) except -1:
        """Have the message committed: in the lane, or as the rules do it."""
        cdef Front front = self._front
        cdef bint joins_later = front._lane is None or (front._signs and self._relay)  # at `Node.propose`
        front.look_at_date()
        self._stage = IDLE
        if not joins_later and (front.holds(self.loop.time()) or not front._is_full()) and self._to_lane():
            return 0
        content = self._text.give_text()
        self._give_transaction()
        envelope = self.envelope
        envelope.content_blocks = [content] if content else []
        envelope.content_ascii, envelope.in_lane = not self._text.high, joins_later
        envelope.size_bytes = PyBytes_GET_SIZE(content)
        self._run(-1, self._commit, envelope)
        return 0

    cdef bint _to_lane(self) except -1:
        """Propose the message in the lane; False: it is not for the lane, or the lane does not take it."""
        cdef Front front = self._front
        cdef Content text = self._text
        cdef Py_ssize_t size = text.size()
        cdef uint8_t *content = text.at(text.start)
        cdef bytes trace
        cdef Letter letter
        if size and (content[0] == 32 or content[0] == 9):
            return False  # the first line would be read as the continuation of ours
        if count_received(content, size) > front._hops_max:
            return False
        if self._head_bytes(front._trace_bytes) + size > front._entry_bytes_max:
            return False  # it may have to travel in parts
        letter = Letter.__new__(Letter)
        letter._trace = front._handler.next_trace()
        trace = letter._trace.encode()
        front._trace_bytes = PyBytes_GET_SIZE(trace)
        letter.payload = text.with_head(self._head_bytes(front._trace_bytes))  # the id may be longer than the last
        letter._flags = self._flags | (FLAG_8BITMIME if text.high else 0)
        self._origin.put_head(text.at(0), self._sender, self._recipients, letter._flags, trace, front._date)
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
        text.drop()
        self._dot_at = monotonic()
        self._start_wait(front._deadline_s + OVERDUE_COMMIT)
        return True

    cdef int answer_letter(self, Letter letter, const char *reply, double waited_s) except -1:
        """Answer the final dot of a message that the lane has brought into the log. As `answer_message`."""
        if not self._handed_over:
            return 0  # the session was abandoned meanwhile
        self._busy = self._handed_over = False
        self._release()
        rules_go_on = self._lines.waiting_bytes or self._reading_paused or self._eof or self._host.draining or self._lost
        if rules_go_on:
            self._replies.append(reply[:38])
            self._busy = True
            self.loop.call_soon(self._after_others)
        else:
            self._say(reply, 38)
            self._wait_for_command()
        self._count(letter, waited_s)
        self._has_errors = rules_go_on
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
        reception.began = monotonic() - (front._lane.now() - letter.began)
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
