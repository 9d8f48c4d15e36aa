# Cython types for connection.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.cluster.network.tls cimport TlsStream, encrypted_size


cdef class Connection:
    cdef dict __dict__
    cdef public object who
    cdef public str failure
    cdef public bint dialled
    cdef public unsigned long long sent_bytes
    cdef public unsigned long long sent_frames
    cdef public unsigned long long received_bytes
    cdef public unsigned long long received_frames
    cdef public Py_ssize_t _round_bytes
    cdef public object _owner
    cdef public object _handshake
    cdef public object _loop
    cdef public Py_ssize_t _frame_bytes_max
    cdef public Py_ssize_t _buffered_bytes_max
    cdef public object _transport
    cdef public int fd
    cdef public TlsStream _tls
    cdef public int _tls_fd
    cdef public object _decoder
    cdef public double _alive_at

    @cython.locals(size=Py_ssize_t, tail_bytes=Py_ssize_t)
    cpdef bint send(self, object type, object head, object spans) except -1
    cpdef bint send_frame(self, object frame) except -1
    cpdef bint is_free(self) except -1
    cpdef bytes seal(self, bytes frame)
    cdef bint _has_room(self, object transport, Py_ssize_t size) except -1
    cdef _write(self, bytes data)
    cdef _write_records(self, bytes records, Py_ssize_t text_bytes)
    cpdef write_rest(self, object parts, Py_ssize_t written)
    cdef list _decrypt(self, bytes records)
    cdef _receive(self, bytes data)
    cdef _take(self, list frames)
    cdef _pass_on(self, list frames)
