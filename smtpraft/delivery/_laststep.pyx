# cython: language_level=3, autotestdict=False, auto_pickle=False
"""The compiled calls of `laststep`: only a comparison separates reading the clock from the system call."""

import os

from libc.errno cimport errno
from libc.stdio cimport rename
from posix.unistd cimport write

cdef extern from "../cluster/base/_clock.h" nogil:
    double passed_s()


def write_before(int fd, bytes data not None, double deadline):
    """Write once and return the number of bytes written; 0 if the write failed or the deadline has passed."""
    cdef const char *start = data
    cdef size_t size = len(data)
    cdef ssize_t count = 0
    with nogil:
        if passed_s() < deadline:
            count = write(fd, start, size)
    return max(count, 0)


def rename_before(str old not None, str new not None, double deadline):
    """Rename as `os.rename` does and return True; False if the deadline has passed."""
    cdef bytes old_bytes = os.fsencode(old), new_bytes = os.fsencode(new)
    if b"\0" in old_bytes or b"\0" in new_bytes:
        raise ValueError("embedded null byte")
    cdef const char *old_path = old_bytes
    cdef const char *new_path = new_bytes
    cdef bint in_time
    cdef int error = 0
    with nogil:
        in_time = passed_s() < deadline
        if in_time and rename(old_path, new_path) != 0:
            error = errno
    if error:
        raise OSError(error, os.strerror(error), old, None, new)
    return in_time
