# Cython types for sockets.py. The pure-Python implementation does not use this file.

cpdef write(object transport, int fd, object data)
cpdef write_parts(object transport, int fd, object parts, Py_ssize_t size)
