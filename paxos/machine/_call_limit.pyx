# cython: language_level=3
"""Interrupts a command or a query that exceeds its time limit. See the stub _call_limit.pyi.

A call reads no clock. A timer thread adds up its time, and gives its thread a trace function when the time is over. Unlike an
asynchronous exception, that function can choose its place, and cannot outlast the call. It prefers a loop that has run for a while.
So it spares short code that must not break off: `finally`, logging, and the host's finalizers and signal handlers.
"""
cimport cython
from cpython.object cimport PyObject

import os
import sys
from opcode import opmap
from time import monotonic, process_time

cdef extern from "Python.h":
    """
    static _Thread_local PyObject *paxos_running_call;
    #if PY_VERSION_HEX < 0x030C0000
    #define py_recursion_remaining recursion_remaining
    #endif
    """
    PyObject *running "paxos_running_call"
    ctypedef struct PyFrameObject
    ctypedef int (*Py_tracefunc)(PyObject *, PyFrameObject *, int, PyObject *) except -1
    ctypedef struct PyThreadState:
        Py_tracefunc c_tracefunc
        unsigned long thread_id
        int py_recursion_remaining
    PyThreadState *PyThreadState_Get()
    int Py_GetRecursionLimit()
    void PyThreadState_EnterTracing(PyThreadState *thread)
    void PyThreadState_LeaveTracing(PyThreadState *thread)
    void PyEval_SetTrace(Py_tracefunc function, PyObject *argument)
    int PyTrace_CALL, PyTrace_LINE, PyTrace_OPCODE

cdef double TICK_SECONDS = 0.2
# In Python 3.11, `while True: pass` jumps to itself. Only a trace of the opcodes shows that.
cdef bytes SPIN = bytes([opmap["JUMP_BACKWARD"], 1])
# A call that is late goes through turns. Each lasts a tick and at least one line, and allows more places for the interruption.
cdef enum:
    IN_LOOP = 1, AT_NOP = 2, AT_CALL = 3, ANYWHERE = 6
# Each call counts as beginning at this depth. Otherwise a replay with a deeper stack could fail where the call has succeeded.
cdef int FIRST_DEPTH = 10


class Interrupted(BaseException):
    """Ends a call whose time is over."""


def running_call():
    return None if running == NULL else <object>running


@cython.final
cdef class CallClock:
    cdef public double line_seconds
    cdef object later
    cdef set watched
    cdef bint ticks             # an idle node has no timer
    cdef double time, work      # at the last tick

    def __init__(self, later=None):
        self.later, self.watched, self.line_seconds = later, set(), 1e-6

    cdef watch(self, CallLimit limit):
        if self.later is None:
            limit.spent, limit.line_seconds = 0, self.line_seconds
            return _begin_tracing(limit)
        self.watched.add(limit)
        limit.is_watched = True
        if not self.ticks:
            self.ticks = True
            self.later(TICK_SECONDS, self._tick)

    def _tick(self):
        cdef CallLimit limit
        cdef double time = monotonic(), work = process_time()
        # A late tick counts in full if C code has held the GIL, but not if the process was paused.
        cdef double passed = min(time - self.time, work - self.work + TICK_SECONDS)
        self.time, self.work, self.ticks = time, work, bool(self.watched)
        if self.ticks:
            self.later(TICK_SECONDS, self._tick)
        for limit in list(self.watched):
            if limit.thread == NULL:
                limit.is_watched = False
                self.watched.remove(limit)
            else:
                limit.spent = 0 if limit.spent < 0 else limit.spent + passed
                if limit.spent >= limit.seconds:
                    thread = (<PyThreadState *>limit.thread).thread_id
                    _begin_tracing(limit)
                    _notice_spin(sys._current_frames().get(thread))


@cython.final
cdef class CallLimit:
    def enforce(self, CallClock clock not None, double seconds, bint for_commands):
        self.clock, self.seconds, self.for_commands = clock, seconds, for_commands

    cdef int start(self, bint is_limited) except -1:
        global running
        running, self.leaves_trace, self.error, self.draws = <PyObject *>self, False, None, None
        cdef PyThreadState *thread = PyThreadState_Get()
        self.levels = Py_GetRecursionLimit() - FIRST_DEPTH - thread.py_recursion_remaining
        thread.py_recursion_remaining += self.levels
        if is_limited and self.clock is not None:
            self.thread, self.spent = thread, -1        # the time counts from the first tick
            if not self.is_watched:
                (<CallClock>self.clock).watch(self)
        return 0

    cdef int stop(self) except -1:
        """Raises TimeoutError if the call was interrupted, even if it has caught the interruption."""
        global running
        cdef PyThreadState *thread = PyThreadState_Get()
        thread.py_recursion_remaining -= self.levels
        self.levels = 0
        running = self.thread = NULL
        if self.spent >= 0:
            self.old_frames = None
            if thread.c_tracefunc == _trace:
                if self.other_tracer == NULL:
                    PyEval_SetTrace(NULL, NULL)
                _set_tracer(thread, <Py_tracefunc>self.other_tracer)
            if self.error is not None:
                raise self.error
        return 0


cdef void _set_tracer(PyThreadState *thread, Py_tracefunc function) noexcept:
    PyThreadState_EnterTracing(thread)      # Python 3.11 notices the change when it leaves
    thread.c_tracefunc = function
    PyThreadState_LeaveTracing(thread)


cdef _begin_tracing(CallLimit limit):
    """Python can start to trace only the calling thread. So this thread starts, and hands its function over."""
    cdef PyThreadState *thread = <PyThreadState *>limit.thread
    if thread.c_tracefunc == NULL:
        PyEval_SetTrace(_trace, NULL)
        if limit.thread != thread or limit.spent < 0:       # an audit hook has released the GIL, and the call has ended
            PyEval_SetTrace(NULL, NULL)
            return
        _set_tracer(PyThreadState_Get(), NULL)
    if thread.c_tracefunc != _trace:
        limit.other_tracer = <void *>thread.c_tracefunc
        _set_tracer(thread, _trace)


cdef _notice_spin(frame):
    if frame is not None and SPIN in frame.f_code.co_code:
        frame.f_trace_opcodes = True


cdef int _trace(PyObject *tracer, PyFrameObject *place, int event, PyObject *argument) except -1:
    if running == NULL:
        return 0
    cdef CallLimit limit = <CallLimit>running
    if limit.other_tracer != NULL:
        (<Py_tracefunc>limit.other_tracer)(tracer, place, event, argument)
    frame = <object><PyObject *>place
    if event == PyTrace_CALL:
        _notice_spin(frame)
    elif event == PyTrace_LINE or (event == PyTrace_OPCODE and frame.f_code.co_code.startswith(SPIN, frame.f_lasti)):
        limit.spent += limit.line_seconds
    else:
        return 0
    if limit.spent < limit.seconds or not _may_interrupt(limit, frame, event):
        return 0
    if limit.error is None:
        while frame.f_back is not None and _is_library(frame):
            frame = frame.f_back
        where = f"{os.path.basename(frame.f_code.co_filename)}, line {frame.f_lineno}"
        limit.error = TimeoutError(f"the call was interrupted in {where}, after its time_limit of {limit.seconds:g} s")
        limit.error.__cause__ = Interrupted()       # has the traceback, even if the call catches it
        raise limit.error.__cause__
    raise Interrupted       # a new one, because the traceback of the first would grow with each `except`


cdef bint _may_interrupt(CallLimit limit, frame, int event) except -1:
    if limit.old_frames is None:
        limit.old_frames, limit.turn, limit.turn_at = {frame: frame.f_lasti}, 0, limit.spent
        while (frame := frame.f_back) is not None:
            limit.old_frames[frame] = frame.f_lasti
        return False
    if limit.spent - limit.turn_at > TICK_SECONDS / 2:
        limit.turn, limit.turn_at = limit.turn + 1, limit.spent
    if event == PyTrace_CALL:       # a recursion has no loop; only once, so that its cleanup can run
        return limit.turn >= AT_CALL and limit.error is None and _is_repeated(limit, frame)
    if frame in limit.old_frames and limit.turn < ANYWHERE:
        # The line `try:` is a NOP, which no enclosing `with` or `finally` covers.
        if limit.turn >= AT_NOP or frame.f_code.co_code[frame.f_lasti] != opmap["NOP"]:
            before, limit.old_frames[frame] = limit.old_frames[frame], frame.f_lasti
            return limit.turn >= IN_LOOP and frame.f_lasti <= before
    return limit.turn >= ANYWHERE


cdef bint _is_repeated(CallLimit limit, frame) except -1:
    """Whether a new frame belongs to the endless part. A deeper helper may be about to release a lock, as in logging."""
    code, caller = frame.f_code, frame.f_back
    if caller in limit.old_frames:
        return True
    while caller is not None and caller.f_code is not code:
        caller = caller.f_back
    return caller is not None


cdef bint _is_library(frame) except -1:
    name = frame.f_globals.get("__name__", "")
    return name.startswith("paxos.machine.") or name.partition(".")[0] in sys.stdlib_module_names
