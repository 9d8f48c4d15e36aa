from smtpraft.runtime.turns cimport LoopBudget
from smtpraft.smtp.memory cimport Loan, MemoryBudget
from smtpraft.smtp.scanner cimport CommandLines


cdef class ClientConnection:
    cdef dict __dict__
    cdef public object loop
    cdef public str hostname
    cdef public str listener
    cdef public object proxied
    cdef public object transport
    cdef public object session
    cdef public object envelope
    cdef public object _host
    cdef public object _handler
    cdef public object _settings
    cdef public object _statistics
    cdef public MemoryBudget _memory
    cdef public object _buffer
    cdef public LoopBudget _turns
    cdef public bytes _unread
    cdef public CommandLines _lines
    cdef public list _replies
    cdef public object _content
    cdef public double _content_since
    cdef public object _state
    cdef public object _state_before_wait
    cdef public bint _reading_paused
    cdef public bint _writing_paused
    cdef public bint _eof
    cdef public bint _lost
    cdef public Loan _loan
    cdef public object _request
    cdef public object _request_timer
    cdef public bint _queues_read
    cdef public double _command_s
    cdef public double _command_stressed_s
    cdef public double _waiting_since
    cdef public double _wait_max_s
    cdef public double _wait_max_stressed_s

    cdef _greet(self)
    cdef _run_commands(self)
    cpdef _take_content(self, bytes data)
    cpdef _execute(self, bytes verb, object method, object argument)
    cdef _cancel_pending(self)
    cdef _enter(self, object state)
    cdef bint _is_busy(self) except -1
    cdef _suspend(self)
    cdef _fail(self, object error)
    cdef _run(self, object step=*, object argument=*)
    cpdef data_received(self, bytes data)
    cdef _quit(self, str reply)
    cdef bint _yields_turn(self, Py_ssize_t commands_done) except -1
    cdef _idle(self)
    cdef _pause_reading(self)
    cdef _resume_reading(self)
    cdef _start_wait(self, double wait_max_s)
    cdef _wait_for_command(self)
    cdef _flush(self)
    cdef _reply(self, str reply)
    cpdef _release(self)
    cdef _finish(self, str last_reply, bint polite)
