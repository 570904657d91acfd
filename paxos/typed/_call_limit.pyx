# cython: language_level=3
"""Interrupts a command or a query that exceeds its time limit (rule 64). _call_limit.pxd describes the fields of `CallLimit`.

A call reads no clock. A timer thread adds up its time, and gives its thread a trace function when the time is over. Unlike an
asynchronous exception, that function can choose its place, and cannot outlast the call. It interrupts only at a *safe point*:
where a loop or a recursion repeats that has itself run for a while. So it spares short code that must not break off: `finally`,
the exit of a `with`, logging, and the host's finalizers and signal handlers.

A node has one `CallClock`, a state machine has one `CallLimit`, and a late call has one `SafePointFinder`. Two threads use them:

    the thread of the call   `CallLimit.start` and `stop`, from _calls.pyx. In between, the interpreter may call `_trace`
    the timer thread         `CallClock._tick`, every TICK_SECONDS while calls run

The states of a `CallLimit`. `stop` leads back to the first one from each of the others:

    idle          `thread` is NULL                                 `start` leads on
    started       `spent` is negative                              the next tick leads on. Most calls end before it
    timed         `spent` is below `seconds`                       each tick adds to `spent`
    late          `_trace` is installed, and seeks a safe point    it raises `Interrupted` there
    interrupted   `error` is set                                   each safe point raises again, and `stop` raises `error`

A simulated node has no timer thread. It traces each call, and counts its lines. So a seed always gives the same run.

Invariants:

- Only the GIL guards the fields. Whenever the timer thread runs Python code, the call may end, and the next one may start.
- `thread` is not NULL only between `start` and `stop`. So the thread is alive while the field points to it.
- `stop` removes `_trace`, and puts back the trace function that it has replaced. Until then, that function gets all events, too.
- `start` and `stop` run for each call, so they must stay cheap. `make instructions` counts them.

The events of tracing differ between the versions of Python. After a change, run test_interruptions.py with each version.
"""
cimport cython
from cpython.object cimport PyObject
from paxos.machine._calls cimport running_call      # a thread-local pointer to the CallLimit of the thread's call, or to NULL

import os
import sys
from opcode import opname
from time import monotonic, process_time

cdef extern from "Python.h":
    ctypedef struct PyFrameObject
    ctypedef int (*Py_tracefunc)(PyObject *, PyFrameObject *, int, PyObject *) except -1
    ctypedef struct PyThreadState:
        Py_tracefunc c_tracefunc
    PyThreadState *PyThreadState_Get()
    void PyEval_SetTrace(Py_tracefunc function, PyObject *argument)
    int PyTrace_CALL, PyTrace_LINE, PyTrace_RETURN

cdef double TICK_SECONDS = 0.2
# A loop is *old* after so many ends of a period; see SafePointFinder. A short loop may meet one such end, but not two.
cdef int LEAST_PERIODS = 2


class Interrupted(BaseException):
    """Ends a call whose time is over."""


# -- measuring the time


@cython.final
cdef class CallClock:
    cdef public double line_seconds
    cdef object later           # None in a simulation
    cdef set watched            # the limits that have had a call since the last tick
    cdef bint is_ticking        # an idle node has no timer
    cdef double last_time, last_cpu_time

    def __init__(self, later=None):
        self.later = later
        self.watched = set()
        self.line_seconds = 1e-6

    cdef watch(self, CallLimit limit):
        """Begins to time the call that `limit` has just started. Runs on the thread of that call."""
        if self.later is None:
            limit.spent = 0
            limit.line_seconds = self.line_seconds
            _begin_tracing(limit)
            return
        self.watched.add(limit)
        limit.is_watched = True
        if not self.is_ticking:
            self.is_ticking = True
            self.later(TICK_SECONDS, self._tick)

    def _tick(self):
        cdef CallLimit limit
        cdef double elapsed = self.read_elapsed()
        self.is_ticking = bool(self.watched)
        if self.is_ticking:
            self.later(TICK_SECONDS, self._tick)
        for limit in list(self.watched):
            if limit.thread == NULL:
                limit.is_watched = False
                self.watched.remove(limit)
            else:
                _add_time(limit, elapsed)

    cdef double read_elapsed(self) except? -1:
        """Returns the seconds that count since the last tick, and begins the next interval."""
        cdef double time = monotonic()
        cdef double cpu_time = process_time()
        # A late tick counts in full if C code has held the GIL, but not if the process was paused.
        cdef double elapsed = min(time - self.last_time, cpu_time - self.last_cpu_time + TICK_SECONDS)
        self.last_time = time
        self.last_cpu_time = cpu_time
        return elapsed


cdef _add_time(CallLimit limit, double elapsed):
    """Charges a tick to a running call, and begins to trace the call if it is late."""
    if limit.spent < 0:
        limit.spent = 0         # the call has started at some time since the last tick, perhaps just now
    else:
        limit.spent += elapsed
    if limit.spent >= limit.seconds:
        _begin_tracing(limit)


@cython.final
cdef class CallLimit:
    def enforce(self, CallClock clock not None, double seconds):
        self.clock = clock
        self.seconds = seconds

    cdef int start(self) except -1:
        running_call()[0] = <void *>self
        self.error = None
        if self.clock is not None:
            self.thread = PyThreadState_Get()
            self.spent = -1
            if not self.is_watched:
                (<CallClock>self.clock).watch(self)
        return 0

    cdef int stop(self) except -1:
        """Raises TimeoutError if the call was interrupted, even if it has caught the interruption."""
        cdef PyThreadState *thread = PyThreadState_Get()
        running_call()[0] = NULL
        self.thread = NULL
        if self.spent < 0:      # no tick has seen the call, so nothing traces it
            return 0
        self.safe_points = None
        _end_tracing(self, thread)
        if self.error is not None:
            raise self.error
        return 0


# -- tracing a late call


cdef _begin_tracing(CallLimit limit):
    """Installs `_trace` in the thread of the call, unless it is there already. May run on another thread."""
    cdef PyThreadState *thread = <PyThreadState *>limit.thread
    if thread.c_tracefunc == NULL:
        # Python can start to trace only the calling thread. So this thread starts, and hands its function over.
        PyEval_SetTrace(_trace, NULL)
        if limit.thread != thread or limit.spent < 0:       # an audit hook has released the GIL, and the call has ended
            PyEval_SetTrace(NULL, NULL)
            return
        PyThreadState_Get().c_tracefunc = NULL
    if thread.c_tracefunc != _trace:
        limit.other_tracer = <void *>thread.c_tracefunc
        thread.c_tracefunc = _trace


cdef inline void _end_tracing(CallLimit limit, PyThreadState *thread) noexcept:
    """Undoes `_begin_tracing`. Must run on `thread`."""
    if thread.c_tracefunc != _trace:        # the call was not late, or a debugger has replaced `_trace`
        return
    if limit.other_tracer == NULL:
        PyEval_SetTrace(NULL, NULL)         # the counterpart of the start in `_begin_tracing`
    thread.c_tracefunc = <Py_tracefunc>limit.other_tracer


cdef int _trace(PyObject *tracer, PyFrameObject *c_frame, int event, PyObject *argument) except -1:
    """The trace function. An exception from here appears in the traced code."""
    cdef void *running = running_call()[0]
    if running == NULL:
        return 0
    cdef CallLimit limit = <CallLimit>running
    if limit.other_tracer != NULL:
        (<Py_tracefunc>limit.other_tracer)(tracer, c_frame, event, argument)
    frame = <object><PyObject *>c_frame
    if event == PyTrace_LINE:
        limit.spent += limit.line_seconds
    if limit.spent < limit.seconds:
        return 0
    if limit.safe_points is None:
        limit.safe_points = SafePointFinder()
    if (<SafePointFinder>limit.safe_points).may_interrupt(frame, event, limit.spent):
        raise _new_interruption(limit, frame)
    return 0


cdef object _new_interruption(CallLimit limit, frame):
    """Returns a new exception each time, because the traceback of an old one would grow with each `except`."""
    interruption = Interrupted()
    if limit.error is None:
        where = _place_in_user_code(frame)
        limit.error = TimeoutError(f"the call was interrupted in {where}, after its time_limit of {limit.seconds:g} s")
        limit.error.__cause__ = interruption        # has the traceback, even if the call catches it
    return interruption


cdef str _place_in_user_code(frame):
    while frame.f_back is not None and _is_library(frame):
        frame = frame.f_back
    return f"{os.path.basename(frame.f_code.co_filename)}, line {frame.f_lineno}"


# -- choosing a safe point


@cython.final
@cython.internal
cdef class FrameHistory:
    """The lines and the calls of one frame of a late call, each with the period in which it began."""

    cdef int first_period
    cdef list visits            # ((line, offset), period), ascending: where the frame has been in the present round of its loops
    cdef dict callees           # by (offset, name): the period of the first call from the present line
    cdef bint was_interrupted   # at its last call event

    cdef int visit(self, tuple place, int period) except -1:
        """Notes a `(line, offset)`, and returns the period since which the frame keeps coming back to it.

        A place erases all later ones, so only the head of a loop grows old, and each inner loop begins anew. Lines decide, not
        jumps. A jump may lead to a `try:`, which no enclosing `with` or `finally` covers.
        """
        cdef int since = period
        while self.visits:
            last_place, last_since = self.visits[len(self.visits) - 1]
            if last_place < place:
                break
            if last_place == place:
                since = last_since
            self.visits.pop()
        self.visits.append((place, since))
        return since


@cython.final
@cython.internal
cdef class SafePointFinder:
    """Follows the events of a late call. The safe points are the head of an old loop, and the call of a function by an old loop
    in C or by an old recursion.

    Age is counted in *periods*. A period ends at the first event after the call has spent another TICK_SECONDS. So one long
    operation ends only one period, and does not make the short loop around it old.
    """

    cdef int period
    cdef double period_ends_at      # in the seconds that the call has spent
    cdef dict histories             # the FrameHistory of each running frame
    cdef set recursive_lines        # each (code, line) that the stack has had twice

    def __cinit__(self):
        self.histories = {}
        self.recursive_lines = set()

    cdef bint may_interrupt(self, frame, int event, double spent) except -1:
        """Must get each event. If it returns True, the caller must raise the interruption."""
        if spent >= self.period_ends_at:
            self.period += 1
            self.period_ends_at = spent + TICK_SECONDS
            self.note_stack(frame)
        cdef FrameHistory history = self.history_of(frame)
        if event == PyTrace_LINE:
            return self.on_line(frame, history)
        if event == PyTrace_CALL:
            return self.on_call(frame, history)
        if event == PyTrace_RETURN:
            self.on_return(frame, history)
        return False

    cdef bint on_line(self, frame, FrameHistory history) except -1:
        cdef int line = frame.f_lineno or 0
        history.callees.clear()
        # In Python 3.14, no `with` or `finally` covers the branch of a comprehension.
        if _next_opcode(frame).startswith("POP_JUMP"):
            return False
        return self.is_old(history.visit((line, frame.f_lasti), self.period))

    cdef bint on_call(self, frame, FrameHistory history) except -1:
        """A generator also has this event each time that it resumes."""
        caller = frame.f_back
        if caller is None or _is_finalizer(frame):
            return False
        history.was_interrupted = self.is_old_loop_in_c(frame.f_code, caller) or self.is_old_recursion(frame.f_code, caller)
        return history.was_interrupted

    cdef on_return(self, frame, FrameHistory history):
        # A `yield` has this event, too. The generator then begins anew, because a clean-up may use it.
        # But one that swallows interruptions must grow old.
        if not history.was_interrupted:
            del self.histories[frame]

    cdef bint is_old(self, int since) noexcept:
        return self.period - since >= LEAST_PERIODS

    cdef bint is_old_loop_in_c(self, code, caller) except -1:
        """Whether one instruction has called this function again and again, as `sum(map(...))` does. Also notes this call."""
        cdef dict callees = self.history_of(caller).callees
        return self.is_old(callees.setdefault((caller.f_lasti, code.co_qualname), self.period))

    cdef bint is_old_recursion(self, code, caller) except -1:
        """Whether only recursive calls lead here from an old frame of this function. A clean-up may share a decorator with it."""
        while caller is not None and (caller.f_code, caller.f_lineno) in self.recursive_lines:
            if caller.f_code is code and self.is_old(self.history_of(caller).first_period):
                return True
            caller = caller.f_back
        return False

    cdef FrameHistory history_of(self, frame):
        cdef FrameHistory history = self.histories.get(frame)
        if history is None:
            history = FrameHistory.__new__(FrameHistory)
            history.first_period = self.period
            history.visits = []
            history.callees = {}
            self.histories[frame] = history
        return history

    cdef note_stack(self, frame):
        """Finds the recursive lines. A walk of the stack is too slow for each event, so this runs once in a period."""
        cdef set seen = set()
        while frame is not None:
            self.history_of(frame)      # a frame that waits for its callee has no events, but must grow old
            line = frame.f_code, frame.f_lineno
            if line in seen:
                self.recursive_lines.add(line)
            seen.add(line)
            frame = frame.f_back


# -- facts about a frame


cdef str _next_opcode(frame):
    return opname[frame.f_code.co_code[frame.f_lasti]]


cdef bint _is_finalizer(frame) except -1:
    """Whether a frame at its call event is `__del__`, a `weakref.finalize`, or a generator that is being closed."""
    code = frame.f_code
    if code.co_name == "__del__" or code.co_qualname == "finalize.__call__":
        return True
    # In a generator that is being closed, an interruption would skip `finally`, unless the frame stands at RESUME.
    return _next_opcode(frame) != "RESUME"


cdef bint _is_library(frame) except -1:
    name = frame.f_globals.get("__name__", "")
    return name.startswith(("paxos.machine.", "paxos.typed.")) or name.partition(".")[0] in sys.stdlib_module_names
