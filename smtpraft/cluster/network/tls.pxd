# Cython types for tls.py. The pure-Python implementation does not use this file.

import cython

cdef Py_ssize_t _RECORD_TEXT_BYTES_MAX, _RECORD_OVERHEAD_BYTES

cpdef Py_ssize_t encrypted_size(Py_ssize_t size_bytes) except -1


cdef class TlsStream:
    cdef readonly object _ssl
    cdef object _certificate
    cdef object _incoming
    cdef object _outgoing
    cdef object _read_text
    cdef object _write_text
    cdef object _read_records
    cdef object _write_records
    cdef bint _has_received
    cdef bint _has_keys

    cpdef bytes encrypt(self, object text)
    @cython.locals(pending=list, pending_bytes=Py_ssize_t, size=Py_ssize_t, begin=Py_ssize_t)
    cpdef bytes encrypt_parts(self, object parts)
    @cython.locals(written=Py_ssize_t)
    cdef _write(self, object text)
    @cython.locals(texts=list, text=bytes)
    cpdef list decrypt_parts(self, object records)
