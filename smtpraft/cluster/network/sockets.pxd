# The types of sockets.py for the compiled half; the plain one does not read this.

cpdef write(object transport, int fd, object data)
cpdef write_parts(object transport, int fd, object parts, Py_ssize_t size)
