import cython

from smtpraft.smtp.connection cimport ClientConnection


cdef class SmtpSession(ClientConnection):
    cdef public object _chain
    cdef public object _pending
    cdef public object _conversation
    cdef public object _early_reply
    cdef public double _dot_at
    cdef public int _errors
    cdef public int _blank_lines
    cdef public int _junk_commands
    cdef public int _recipients_refused
    cdef public int _failed_logins

    cdef _greet(self)
    @cython.locals(count=Py_ssize_t)
    cdef _run_commands(self)
    cdef _run_command(self, bytes verb, object argument, Py_ssize_t line_bytes)
    cpdef _execute(self, bytes verb, object method, object argument)
    cdef _cancel_pending(self)
    cpdef _mail_checked(self, object arguments, str refusal)
    cdef _begin_transaction(self, object arguments)
    cpdef _rcpt_routed(self, tuple recipient, str refusal)
    cpdef _rcpt_permitted(self, tuple recipient, object mains)
    cpdef _rcpt_resolved(self, tuple recipient, object found)
    cpdef _rcpt_checked(self, tuple recipient, object found, str refusal)
    cpdef _begin_content(self, bint has_room)
    cpdef _begin_chunk(self, bint has_room)
    cpdef _take_content(self, bytes data)
    cdef _receive(self, object content, bytes data)
    cdef _reserve_content(self, object content, bint complete)
    cdef _continue_content(self, object content, bint complete)
    cdef _end_message(self, object content)
    cdef _commit(self, object envelope)
    @cython.locals(mebibytes=Py_ssize_t, commit_s=double)
    cdef double _commit_limit_s(self, object envelope) except -1
    cdef _submit(self, object envelope, str refusal)
    cdef _answer_dot(self, object envelope, str reply)
