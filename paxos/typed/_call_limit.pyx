# cython: language_level=3
"""Interrupts a command or a query that exceeds its time limit. See the stub _call_limit.pyi.

A call reads no clock. A timer thread adds up its time, and gives its thread a trace function when the time is over. Unlike an
asynchronous exception, that function can choose its place, and cannot outlast the call. It interrupts only where a loop or a
recursion repeats that has itself run for a tick. So it spares short code that must not break off: `finally`, the exit of a
`with`, logging, and the host's finalizers and signal handlers.

    CallClock   one for a node. Each *tick* of its timer adds to the time of the running calls
    CallLimit   the limit and the spent time of the running call of one state machine
    Overtime    exists once a call is late. It counts the further time in *turns*, and a place is *old* after LEAST_TICKS of them
"""
cimport cython
from cpython.object cimport PyObject
from cpython.version cimport PY_MINOR_VERSION
from paxos.machine._calls cimport running_call

import os
import sys
from opcode import opmap, opname
from time import monotonic, process_time

cdef extern from "Python.h":
    ctypedef struct PyFrameObject
    ctypedef int (*Py_tracefunc)(PyObject *, PyFrameObject *, int, PyObject *) except -1
    ctypedef struct PyThreadState:
        Py_tracefunc c_tracefunc
        PyObject *c_traceobj
        unsigned long thread_id
    PyThreadState *PyThreadState_Get()
    void PyThreadState_EnterTracing(PyThreadState *thread)
    void PyThreadState_LeaveTracing(PyThreadState *thread)
    void PyEval_SetTrace(Py_tracefunc function, PyObject *argument)
    int PyTrace_CALL, PyTrace_LINE, PyTrace_OPCODE, PyTrace_RETURN

cdef double TICK_SECONDS = 0.2
# In Python 3.11, `while True: pass` jumps to itself. Only a trace of the opcodes shows that.
cdef bytes SPIN = bytes([opmap["JUMP_BACKWARD"], 1])
# A late call goes through turns. Each tick begins one, if the call has moved on. A short loop may meet one, but not two.
cdef int LEAST_TICKS = 2


class Interrupted(BaseException):
    """Ends a call whose time is over."""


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
    def enforce(self, CallClock clock not None, double seconds):
        self.clock, self.seconds = clock, seconds

    cdef int start(self) except -1:
        running_call()[0] = <void *>self
        self.error = None
        if self.clock is not None:
            self.thread, self.spent = PyThreadState_Get(), -1        # the time counts from the first tick
            if not self.is_watched:
                (<CallClock>self.clock).watch(self)
        return 0

    cdef int stop(self) except -1:
        """Raises TimeoutError if the call was interrupted, even if it has caught the interruption."""
        cdef PyThreadState *thread = PyThreadState_Get()
        running_call()[0] = NULL
        self.thread = NULL
        if self.spent >= 0:
            self.overtime = None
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
    if PY_MINOR_VERSION == 11 and frame is not None and SPIN in frame.f_code.co_code:
        frame.f_trace_opcodes = True


cdef int _trace(PyObject *tracer, PyFrameObject *place, int event, PyObject *argument) except -1:
    cdef void *running = running_call()[0]
    if running == NULL:
        return 0
    cdef CallLimit limit = <CallLimit>running
    if limit.other_tracer != NULL:
        (<Py_tracefunc>limit.other_tracer)(tracer, place, event, argument)
    frame = <object><PyObject *>place
    if PY_MINOR_VERSION == 11 and event == PyTrace_OPCODE and frame.f_code.co_code.startswith(SPIN, frame.f_lasti):
        event = PyTrace_LINE
    if event == PyTrace_CALL:
        _notice_spin(frame)
    elif event == PyTrace_LINE:
        limit.spent += limit.line_seconds
    if limit.spent < limit.seconds:
        return 0
    if limit.overtime is None:
        limit.overtime = Overtime()
    if not (<Overtime>limit.overtime).may_interrupt(frame, event, limit.spent):
        return 0
    if limit.error is None:
        while frame.f_back is not None and _is_library(frame):
            frame = frame.f_back
        where = f"{os.path.basename(frame.f_code.co_filename)}, line {frame.f_lineno}"
        limit.error = TimeoutError(f"the call was interrupted in {where}, after its time_limit of {limit.seconds:g} s")
        limit.error.__cause__ = Interrupted()       # has the traceback, even if the call catches it
        raise limit.error.__cause__
    raise Interrupted       # a new one, because the traceback of the first would grow with each `except`


@cython.final
@cython.internal
cdef class FrameProgress:
    """The activity of one frame of a late call, and the turn at which it began."""

    cdef int began, line
    cdef list places        # (line, offset, turn), ascending: where the frame has been in the present round of its loops
    cdef dict callees       # by (offset, name): the turn of the first call from the present line
    cdef bint is_interrupted
    cdef bint is_due        # whether the next opcode gets the interruption

    cdef int visit(self, int line, int offset, int turn) except -1:
        """Returns the turn since which the frame keeps coming back to this place.

        A place erases all later ones, so only the head of a loop grows old, and each inner loop begins anew. Lines decide, not
        jumps. A jump may lead to a `try:`, which no enclosing `with` or `finally` covers.
        """
        while self.places and self.places[len(self.places) - 1] > (line, offset):
            old_line, old_offset, since = self.places.pop()
            if old_line == line and old_offset == offset:
                turn = since
        self.places.append((line, offset, turn))
        return turn


@cython.final
@cython.internal
cdef class Overtime:
    """Finds the places at which a late call may be interrupted."""

    cdef int turn
    cdef double next_turn_at
    cdef dict frames        # the FrameProgress of each running frame
    cdef set recursions     # each (code, line) that the stack has had twice

    def __cinit__(self):
        self.frames, self.recursions = {}, set()

    cdef FrameProgress progress_of(self, frame):
        cdef FrameProgress progress = self.frames.get(frame)
        if progress is None:
            progress = self.frames[frame] = FrameProgress.__new__(FrameProgress)
            progress.began, progress.places, progress.callees = self.turn, [], {}
        return progress

    cdef bint is_old(self, int since) noexcept:
        return self.turn - since >= LEAST_TICKS

    cdef bint may_interrupt(self, frame, int event, double spent) except -1:
        if spent >= self.next_turn_at:
            self.turn, self.next_turn_at = self.turn + 1, spent + TICK_SECONDS
            self.note_stack(frame)
        cdef FrameProgress progress = self.progress_of(frame)
        if event == PyTrace_LINE:
            return self.is_loop(frame, progress)
        if event == PyTrace_OPCODE:
            is_due, progress.is_due = progress.is_due, False
            return is_due
        if event == PyTrace_CALL and frame.f_back is not None and not _is_finalizer(frame):
            code, caller = frame.f_code, frame.f_back
            progress.is_interrupted = self.is_loop_of_c(code, caller) or self.is_recursion(code, caller)
            return progress.is_interrupted
        # A generator begins anew after each `yield`, because a clean-up may use it.
        # But one that swallows interruptions must grow old.
        if event == PyTrace_RETURN and not progress.is_interrupted:
            del self.frames[frame]
        return False

    cdef note_stack(self, frame):
        cdef set seen = set()
        while frame is not None:
            self.progress_of(frame)
            place = frame.f_code, frame.f_lineno
            if place in seen:
                self.recursions.add(place)
            seen.add(place)
            frame = frame.f_back

    cdef bint is_loop(self, frame, FrameProgress progress) except -1:
        cdef int line = frame.f_lineno or 0, line_before = progress.line
        progress.line = line
        progress.callees.clear()
        # In Python 3.13 and 3.14, no `with` or `finally` covers the branch of a comprehension.
        if _next_opcode(frame).startswith("POP_JUMP"):
            return False
        if not self.is_old(progress.visit(line, frame.f_lasti, self.turn)):
            return False
        if PY_MINOR_VERSION in (12, 13) and line == line_before:
            # At a jump within one line, these versions let an exception skip all handlers of the frame. The next opcode is safe.
            progress.is_due = frame.f_trace_opcodes = True
            PyEval_SetTrace(_trace, PyThreadState_Get().c_traceobj)     # only this turns on the events of opcodes
            return False
        return True

    cdef bint is_loop_of_c(self, code, caller) except -1:
        """Whether one instruction has called this function again and again, as `sum(map(...))` does."""
        return self.is_old(self.progress_of(caller).callees.setdefault((caller.f_lasti, code.co_qualname), self.turn))

    cdef bint is_recursion(self, code, caller) except -1:
        """Whether only recursive calls lead here from an old frame of this function. A clean-up may share a decorator with it."""
        while caller is not None and (caller.f_code, caller.f_lineno) in self.recursions:
            if caller.f_code is code and self.is_old(self.progress_of(caller).began):
                return True
            caller = caller.f_back
        return False


cdef str _next_opcode(frame):
    return opname[frame.f_code.co_code[frame.f_lasti]]


cdef bint _is_finalizer(frame) except -1:
    """In a generator that is being closed, an interruption would skip `finally`, unless the frame stands at RESUME."""
    code = frame.f_code
    return code.co_name == "__del__" or code.co_qualname == "finalize.__call__" or _next_opcode(frame) != "RESUME"


cdef bint _is_library(frame) except -1:
    name = frame.f_globals.get("__name__", "")
    return name.startswith(("paxos.machine.", "paxos.typed.")) or name.partition(".")[0] in sys.stdlib_module_names
