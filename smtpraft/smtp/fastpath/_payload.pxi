# What the front of a session makes of a message, and what waits for its commit. Included by `_front.pyx`.

cdef object session_log = logging.getLogger("smtpraft.smtp.protocol")


cdef inline void write_id(char *to, uint64_t index) noexcept nogil:
    """As `types.id_of_entry`."""
    cdef uint64_t number = index << 12
    cdef int place
    for place in range(12):
        to[place] = DIGITS[(number >> (55 - 5 * place)) & 31]


cdef inline Py_ssize_t text_bytes(Py_ssize_t size) noexcept nogil:
    """Return how long a string of `size` octets is in MessagePack."""
    return size + (1 if size < 32 else 2 if size < 256 else 3)


cdef inline uint8_t *put_text(uint8_t *to, bytes text) noexcept:
    cdef Py_ssize_t size = PyBytes_GET_SIZE(text)
    if size < 32:
        to[0] = <uint8_t>(0xA0 | size)
        to += 1
    elif size < 256:
        to[0] = 0xD9
        to[1] = <uint8_t>size
        to += 2
    else:
        to[0] = 0xDA
        to[1] = <uint8_t>(size >> 8)
        to[2] = <uint8_t>size
        to += 3
    return put(to, text)


cdef inline uint8_t *put(uint8_t *to, bytes text) noexcept:
    memcpy(to, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))
    return to + PyBytes_GET_SIZE(text)


@cython.final
cdef class Origin:
    """What the messages of one client have in common, who says the same name in EHLO."""
    cdef str client_host, helo
    cdef bytes envelope_end  # of the header of their commands
    cdef list with_recipient, without  # the `Received:` line around id, recipient and date

    def __init__(self, session, str hostname):
        self.client_host = session.client_host
        self.helo = session.host_name
        self.envelope_end = encode(self.client_host) + encode(self.helo) + encode("") + b"\0\0\0"
        protocol = protocol_of(
            is_extended=session.extended_smtp, is_utf8=False, is_secure=session.tls != "", has_login=False
        )
        self.with_recipient, self.without = (
            re.split(
                b"[\0\1\2]",
                received_line(
                    helo=self.helo,
                    client_host=self.client_host,
                    hostname=hostname,
                    protocol=protocol,
                    transaction_id="\0",
                    recipient=recipient,
                    date="\2",
                    tls=session.tls,
                ),
            )
            for recipient in ("\1", "")
        )
        assert (len(self.with_recipient), len(self.without)) == (4, 3)

    cdef Py_ssize_t head_bytes(self, bytes sender, list recipients, Py_ssize_t trace_bytes, bytes date) except -1:
        """Return how much stands before the content in the payload, for a transaction id of `trace_bytes`."""
        cdef Py_ssize_t size = COMMAND_BYTES + PREFIX_BYTES + 1 + text_bytes(PyBytes_GET_SIZE(sender))
        cdef Py_ssize_t count = len(recipients)
        cdef bytes each
        size += 1 if count < 16 else 3
        for each in recipients:
            size += text_bytes(PyBytes_GET_SIZE(each))
        size += 1 + PyBytes_GET_SIZE(self.envelope_end) + trace_bytes + PyBytes_GET_SIZE(date)
        if count == 1:
            size += PyBytes_GET_SIZE(<bytes>recipients[0])
        for each in self.with_recipient if count == 1 else self.without:
            size += PyBytes_GET_SIZE(each)
        return size

    cdef uint8_t *put_head(
        self, uint8_t *start, bytes sender, list recipients, int flags, bytes trace, bytes date
    ) except NULL:
        """Write what stands before the content; return its end."""
        cdef Py_ssize_t count = len(recipients)
        cdef uint8_t *header = start + COMMAND_BYTES + PREFIX_BYTES
        cdef uint8_t *to = header
        cdef bytes each
        cdef list line = self.with_recipient if count == 1 else self.without
        to[0] = 0x99  # an array of nine: `commands.AcceptHeader`
        to = put_text(to + 1, sender)
        if count < 16:
            to[0] = <uint8_t>(0x90 | count)
            to += 1
        else:
            to[0] = 0xDC
            to[1] = <uint8_t>(count >> 8)
            to[2] = <uint8_t>count
            to += 3
        for each in recipients:
            to = put_text(to, each)
        to[0] = <uint8_t>flags
        to = put(to + 1, self.envelope_end)
        start += COMMAND_BYTES
        start[0] = ACCEPT
        start[1] = ACCEPT_VERSION
        store_u32(start + 2, <uint32_t>(to - header))
        to = put(put(put(to, <bytes>line[0]), trace), <bytes>line[1])
        if count == 1:
            to = put(put(to, <bytes>recipients[0]), <bytes>line[2])
        return put(put(to, date), <bytes>line[len(line) - 1])


cdef class Front:
    """What the sessions of one server share: what is so for all of them in one pass of the event loop."""
    cdef object _handler, _policy, _recipients, _is_full
    cdef object _queue
    cdef Lane _lane
    cdef const uint8_t[::1] _view
    cdef const uint8_t *_buffer  # what the sessions receive commands into
    cdef str _hostname
    cdef Py_ssize_t _size_max, _entry_bytes_max
    cdef int _hops_max
    cdef double _deadline_s
    cdef bint _signs
    cdef Py_ssize_t _trace_bytes  # of the last transaction's id
    cdef dict _domains, _origins
    cdef double _asked_at
    cdef double _ready_cache_s
    cdef bint _ready
    cdef object _tell  # of receptions; None: nobody listens
    cdef object _clock
    cdef long long _second  # of `_date`
    cdef bytes _date

    def __init__(
        self, buffer, handler, settings, policy, recipients, is_full, *, clock, ready_cache_s, signs, Lane lane, queue
    ):
        """`lane` may be None; else `queue` is the `SpoolClient` that hears of what was committed in it.

        `buffer` and `ready_cache_s` are the server's. `signs`: mail of clients that may relay is signed. The others are
        what `MailHandler` was made of.
        """
        self._view = buffer
        self._buffer = &self._view[0]
        self._handler = handler
        self._policy = policy
        self._recipients = recipients
        self._is_full = is_full
        self._hostname = settings.hostname
        self._size_max = settings.max_message_bytes
        self._entry_bytes_max = commands.ONE_ENTRY_BYTES_MAX
        self._hops_max = settings.max_received_headers
        self._deadline_s = settings.commit_timeout_s
        self._signs = signs
        self._lane = lane
        self._queue = queue
        self._domains = {}
        self._origins = {}
        self._clock = clock
        self._ready_cache_s = ready_cache_s
        self._asked_at = self._second = -1
        self._trace_bytes = 10

    cdef int look(self, double now) except -1:
        """Ask whether mail can be taken; not again in the same pass of the loop, whose time is `now`."""
        if now != self._asked_at and not self.holds(now):
            self._asked_at = now
            self._ready = not self._handler.mail_refusal()
            self._tell = event_writer(reception_log)
            self.look_at_date()
        return 0

    cdef inline bint holds(self, double now) noexcept:
        """True if mail was found to be welcome a moment ago."""
        return self._ready and now - self._asked_at < self._ready_cache_s

    cdef bint takes(self, bytes address, bytes domain, bint relay) except -1:
        """True if mail for `address`, of `domain`, is taken from such a client, and goes to that very address."""
        is_local = self._domains.get(domain)
        if is_local is None:
            if len(self._domains) >= REMEMBERED:
                self._domains.clear()
            is_local = self._domains[domain] = self._policy.is_local(domain.decode("ascii"))
        if not is_local:
            return relay
        recipients = self._recipients
        return recipients is None or not recipients.is_needed or recipients.is_plain_mailbox(address.decode("ascii"))

    cdef Origin origin(self, session):
        key = (session.client_host, session.host_name, session.tls, session.extended_smtp)
        origin = self._origins.get(key)
        if origin is None:
            if len(self._origins) >= REMEMBERED:
                self._origins.clear()
            origin = self._origins[key] = Origin(session, self._hostname)
        return origin

    cdef int look_at_date(self) except -1:
        cdef long long second = <long long><double>self._clock()
        if second != self._second:
            self._second = second
            self._date = self._handler.date_now().encode()
        return 0


@cython.final
cdef class Letter(LaneProposal):
    """A message in the lane, between its final dot and the reply."""
    cdef FrontSession _session
    cdef Origin _origin
    cdef object _queue
    cdef bytes _sender
    cdef list _recipients
    cdef int _flags
    cdef Py_ssize_t _size_bytes, _body_offset, _body_bytes
    cdef uint64_t _index
    cdef str _trace

    cdef object commit(self, uint64_t index):
        """Answer the client, then tell delivery and the log; return the message's id."""
        cdef char reply[38]
        cdef double waited_s = self._session._front._lane.now() - self.began
        memcpy(reply, QUEUED, 24)
        write_id(reply + 24, index)
        reply[36] = 13
        reply[37] = 10
        message = PyUnicode_DecodeASCII(reply + 24, 12, NULL)
        self._index = index
        self._body_bytes = PyBytes_GET_SIZE(self.payload) - COMMAND_BYTES - self._body_offset
        self.payload = None
        try:
            self._session.answer_letter(self, reply, waited_s)
            announced = self._queue.announced
            if announced:
                (<list>announced).append(self)
            elif self._queue.tells_committed:
                self._queue.announce(self)
            if self._session._front._tell is not None:
                self._tell_reception(message, waited_s)
        except Exception:
            log.exception("not all was told of a committed message id=%s", message)
        self._session = None
        return message

    cdef int _tell_reception(self, str message, double waited_s) except -1:
        cdef Origin origin = self._origin
        left = "true" if self._session._lost else "false"
        sender, count = self._sender.decode("ascii"), len(self._recipients)
        waited_ms = <uint64_t>(waited_s * 10000 + 0.5) / 10.0
        values = (
            message, self._trace, origin.client_host, origin.helo, sender, count, self._size_bytes, waited_ms, left
        )
        self._session._front._tell(MessageEvent(RECEPTION, values))
        return 0

    def info(self):
        """Return the message as delivery sees it from its commit on; as `QueuedMessage.accepted(…).info()`."""
        cdef char id[12]
        cdef Origin origin = self._origin
        write_id(id, self._index)
        queue = self._queue
        node = queue.node_id
        recipients = [Recipient(place, address.decode("ascii")) for place, address in enumerate(self._recipients)]
        return MessageInfo(
            PyUnicode_DecodeASCII(id, 12, NULL),
            node,
            self._index,
            self._sender.decode("ascii"),
            tuple(recipients),
            self._body_bytes,
            queue.published_ms,
            False,
            False,
            False,
            self._flags & FLAG_8BITMIME != 0,
            node,
            origin.client_host,
            origin.helo,
            "",
            (BodyPart(self._index << 12, self._body_offset, self._body_bytes),),
        )

    def waiter(self):
        """Have a `Reception` wait from now on, as if the message had never been in the lane."""
        reception = self._session.reception_of(self)
        return reception.answered, reception.committed


cdef inline Py_ssize_t header_bytes(bytes payload) noexcept:
    return load_u32(<const uint8_t *>PyBytes_AS_STRING(payload) + COMMAND_BYTES + 2)


cdef int count_received(const uint8_t *content, Py_ssize_t size) noexcept nogil:
    """As `trace.count_received`."""
    cdef const uint8_t *at = content
    cdef const uint8_t *end = content + min(size, <Py_ssize_t>HEADER_BYTES_SCANNED)
    cdef int count = 0
    while end - at >= 9 and at[0] != 13:
        if at[0] | 32 == 114 and strncasecmp(<const char *>at, "received:", 9) == 0:
            count += 1
        at = <const uint8_t *>memchr(at, 10, end - at)
        if at == NULL:
            break
        at += 1
    return count


cdef bint read_options(const char *text, Py_ssize_t size, Py_ssize_t *declared_bytes, int *flags) noexcept nogil:
    """Read the usual parameters of MAIL, each at most once; False: there are others."""
    cdef Py_ssize_t at = 0, digits
    cdef bint has_size = False, has_body = False
    while at < size:
        if text[at] != 32:
            return False
        at += 1
        if size - at >= 6 and strncasecmp(text + at, "SIZE=", 5) == 0 and not has_size:
            at += 5
            digits = 0
            while at < size and 48 <= text[at] <= 57 and digits < 12:
                declared_bytes[0] = 10 * declared_bytes[0] + text[at] - 48
                at += 1
                digits += 1
            if digits == 0 or digits == 12:
                return False
            has_size = True
        elif size - at >= 13 and strncasecmp(text + at, "BODY=8BITMIME", 13) == 0 and not has_body:
            flags[0] = FLAG_8BITMIME
            at += 13
            has_body = True
        elif size - at >= 9 and strncasecmp(text + at, "BODY=7BIT", 9) == 0 and not has_body:
            at += 9
            has_body = True
        else:
            return False
    return True
