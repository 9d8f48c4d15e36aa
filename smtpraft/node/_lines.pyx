# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
# cython: autotestdict=False, auto_pickle=False
"""The compiled fast path for message events: formats their log lines into one buffer, without an object per line.

The pure-Python implementation is `event_line` of the two formatters in `logs.py`. The fast path handles only values
that need no escaping: printable ASCII without quotes or backslashes, non-negative integers, and floats with one
decimal. It declines all other events, so untrusted text is never escaped here.
"""

from __future__ import annotations

cimport cython
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.unicode cimport PyUnicode_DecodeASCII
from libc.stdint cimport uint64_t
from libc.string cimport memcpy, strchr, strlen, strncmp
from libc.time cimport strftime, time_t, tm
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

cimport smtpraft._formats as fmt

__all__ = ["EventLines"]

cdef extern from "<time.h>" nogil:
    tm *gmtime_r(const time_t *, tm *)

cdef extern from "Python.h":
    """
    #define ascii_of(text) ((const char *)PyUnicode_1BYTE_DATA(text))
    """
    bint PyUnicode_IS_ASCII(object)
    const char *ascii_of(object)
    Py_ssize_t PyUnicode_GET_LENGTH(object)

cdef enum:
    BUFFER_BYTES = 256 * 1024

cdef const char *ID_DIGITS = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ"


@cython.final
cdef class EventLines:
    """A `messagelog.Sink`. Thread-safe, because no Python code runs while a line is written."""

    cdef public bint as_json
    cdef public object node_and_term
    cdef object _thread, _wake, _decline
    cdef time_t _second
    cdef char _second_text[32]
    cdef bint _ok  # False once the current line needs escaping or does not fit
    cdef Py_ssize_t _filled
    cdef char _buffer[BUFFER_BYTES]

    def __init__(self, node_and_term, thread, wake, decline):
        """`thread.name` is the name of the calling thread.

        `wake` is called for the first line after a `take`. `decline` is the sink for events that are not handled here.
        """
        self.node_and_term = node_and_term
        self._thread = thread
        self._wake = wake
        self._decline = decline
        self._second = -1

    def __call__(self, name, event):
        cdef timespec now
        clock_gettime(CLOCK_REALTIME, &now)
        thread = self._thread.name if self.as_json else ""
        if not self.add(now.tv_sec + now.tv_nsec * 1e-9, name, event, self.node_and_term(), thread):
            self._decline(name, event)

    def take(self):
        """Return the buffered lines without the final newline, and empty the buffer."""
        text = PyUnicode_DecodeASCII(self._buffer, max(self._filled - 1, 0), NULL)
        self._filled = 0
        return text

    cpdef bint add(self, double created, name, event, node_and_term, thread) except -1:
        """Append the line that `event_line` would return. Return False if it needs escaping or does not fit."""
        cdef tuple values = event.values
        shape = event.shape
        cdef tuple keys = shape.keys
        template, kind, node, term = shape.template, shape.kind, node_and_term.node, node_and_term.term
        cdef uint64_t index = index_of(values[0]) if values else 0
        cdef Py_ssize_t place, before = self._filled
        if not index or len(keys) != len(values) or created < 0 or not (is_ascii(template) and is_ascii(name)):
            return False
        self._ok = True
        if self.as_json:
            self._put('{"time":"')
            self._put_stamp(created)
            self._put('","level":"INFO","area":"')
            self._put_area(name)
            self._put('","message":"')
            self._put_message(ascii_of(template), values)
            self._put('"')
            self._put_field("thread", thread)
            self._put_field("type", kind)
            for place in range(len(keys)):
                self._put_field(keys[place], values[place])
            self._put_field("node", node)
            self._put_field("term", term)
            self._put(',"index":')
            self._put_number(index)
            self._put("}\n")
        else:
            self._put_stamp(created)
            self._put(" INFO ")
            self._put_area(name)
            self._put(" ")
            self._put_message(ascii_of(template), values)
            self._put(" node=")
            self._put_value(node, "")
            self._put(" term=")
            self._put_value(term, "")
            self._put(" index=")
            self._put_number(index)
            self._put("\n")
        if not self._ok:
            self._filled = before
            return False
        if not before:
            self._wake()
        return True

    cdef void _put_bytes(self, const char *text, Py_ssize_t size) noexcept:
        if size > BUFFER_BYTES - self._filled:
            self._ok = False
        else:
            memcpy(self._buffer + self._filled, text, size)
            self._filled += size

    cdef inline void _put(self, const char *text) noexcept:
        self._put_bytes(text, strlen(text))

    cdef void _put_number(self, uint64_t number, int digits_min=1) noexcept:
        cdef char digits[20]
        cdef int count = 0
        while number or count < digits_min:
            count += 1
            digits[20 - count] = <char>(48 + number % 10)
            number //= 10
        self._put_bytes(digits + 20 - count, count)

    cdef void _put_stamp(self, double created) noexcept:
        cdef uint64_t ms = <uint64_t>(created * 1000)
        cdef time_t second = <time_t>(ms // 1000)
        cdef tm parts
        if second != self._second:
            self._second = second
            strftime(self._second_text, sizeof(self._second_text), "%Y-%m-%dT%H:%M:%S.", gmtime_r(&second, &parts))
        self._put(self._second_text)
        self._put_number(ms % 1000, 3)
        self._put("Z")

    cdef void _put_area(self, name) noexcept:
        cdef Py_ssize_t skipped = 9 if strncmp(ascii_of(name), "smtpraft.", 9) == 0 else 0
        self._put_text(ascii_of(name) + skipped, PyUnicode_GET_LENGTH(name) - skipped)

    cdef void _put_text(self, const char *text, Py_ssize_t size) noexcept:
        cdef Py_ssize_t place
        cdef char octet
        for place in range(size):
            octet = text[place]
            if octet < 32 or octet == 127 or octet == c'"' or octet == c"'" or octet == c"\\":
                self._ok = False
        self._put_bytes(text, size)

    cdef int _put_value(self, value, const char *quote) except -1:
        cdef long long number
        cdef double real
        cdef int overflow = 0
        if is_ascii(value):
            self._put(quote)
            self._put_text(ascii_of(value), PyUnicode_GET_LENGTH(value))
            self._put(quote)
        elif type(value) is int:
            number = PyLong_AsLongLongAndOverflow(value, &overflow)
            self._ok &= number >= 0  # an overflow returns -1
            self._put_number(<uint64_t>number)
        elif type(value) is float:
            real = value
            number = <long long>(real * 10 + 0.5) if 0 <= real < 1e12 else -1
            self._ok &= number >= 0 and number / 10.0 == real and 1 / real > 0  # the last rules -0.0 out
            self._put_number(<uint64_t>number // 10)
            self._put(".")
            self._put_number(<uint64_t>number % 10)
        else:
            self._ok = False
        return 0

    cdef int _put_message(self, const char *template, tuple values) except -1:
        """Like `template % values`, for a `Shape` template, which has one `%s` or `%r` for each value."""
        cdef const char *mark
        for value in values:
            mark = strchr(template, c"%")
            if mark == NULL or mark[1] not in b"rs":
                self._ok = False
                return 0
            self._put_bytes(template, mark - template)
            self._put_value(value, "'" if mark[1] == c"r" else "")
            template = mark + 2
        return 0

    cdef int _put_field(self, key, value) except -1:
        self._put(",")
        self._put_value(key, '"')
        self._put(":")
        return self._put_value(value, '"')


cdef inline bint is_ascii(value) noexcept:
    return type(value) is str and PyUnicode_IS_ASCII(value)


cdef uint64_t index_of(message) noexcept:
    """Like `MessageEvent.index`."""
    cdef uint64_t number = 0
    cdef const char *digit
    cdef Py_ssize_t place
    if not is_ascii(message) or PyUnicode_GET_LENGTH(message) != fmt.MESSAGE_ID_CHARS:
        return 0
    for place in range(fmt.MESSAGE_ID_CHARS):
        digit = strchr(ID_DIGITS, ascii_of(message)[place])
        if digit == NULL or not digit[0]:
            return 0
        number = number << 5 | <uint64_t>(digit - ID_DIGITS)
    return number >> fmt.ORDINAL_BITS
