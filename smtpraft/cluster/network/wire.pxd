# Cython types for wire.py. The pure-Python implementation does not use this file.

import cython

from smtpraft.consensus.messages cimport Message, new_message

cpdef encode_message(Message message)
cpdef _encode_app(Message message)
cpdef _encode_app_resp(Message message)
@cython.locals(message=Message)
cpdef _decode_app(bytes head, bytes tail)
cpdef _encode_prop(Message message)
@cython.locals(message=Message, offset=Py_ssize_t, size=Py_ssize_t)
cpdef _decode_prop(bytes head, bytes tail)
