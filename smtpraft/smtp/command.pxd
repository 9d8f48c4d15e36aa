# Cython types for command.py. The pure-Python implementation does not use this file.

import cython


@cython.locals(options=list, option=str, written=str, keyword=str, value=str, number=Py_ssize_t, seen=set)
cpdef parse_mail(str argument, object rights=*, object takes_dsn=*)
cpdef tuple parse_rcpt(str argument, bint smtputf8, object rights=*, object takes_dsn=*)
@cython.locals(text=str, rest=str)
cdef tuple _parse_path_and_options(str argument, str keyword, str syntax, str status, object rights)
cdef _check_utf8(object path, bint smtputf8, str code)
