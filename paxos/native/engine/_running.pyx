# cython: language_level=3
"""Records which calls of the user's code are running, to find a call that hangs or that kills the process.

A thread that runs such code takes a `Slot`, and writes the group, the instance and the phase (value, timer or query) into it.
The slots are in memory that the caller supplies, such as a mapped file, so this needs no system call. They have two readers:

- The engine's thread calls `watch_calls`, which needs no GIL. It reports a call that blocks the node, and may end the process.
- After a crash, the next process finds the instance that was running. That instance is the *suspect*: it is applied again under
  the control of an *inquiry*, which may refuse a call that must not run again.

A call is *apart* if it does not run on the applying thread. An instance is *proven* if it has succeeded before, so it has no
time limit. `RunningCall.blank` is the template for the slots of a group. _running.pyi describes the methods.
"""
cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint32_t
from libc.stdio cimport snprintf
from libc.string cimport memcpy, strcspn
from posix.unistd cimport _exit, write
from paxos.machine._calls cimport EncodedCall

cdef extern from "<poll.h>" nogil:
    struct pollfd:
        int fd
        short events, revents
    enum: POLLOUT
    int poll(pollfd *fds, int count, int timeout)

cdef enum:
    LOOK_EVERY_NS = 250_000_000
    SLACK_SECONDS = 2               # Python shows within this time that the GIL is free, or interrupts a call at its limit
    EXIT_BLOCKED = 75

SIZE = (CALL_SLOTS + 1) * sizeof(Slot)
UNLOGGED_INSTANCE = -2
cdef double exit_after = INFINITY
cdef CallSlots UNREAD = CallSlots(bytearray(SIZE))


def end_process_after(double seconds):
    global exit_after
    exit_after = seconds or INFINITY


@cython.final
cdef class CallSlots:
    def __init__(self, memory):
        cdef Py_buffer view
        if len(memory) != SIZE:
            raise ValueError(f"the slots need {SIZE} bytes")
        PyObject_GetBuffer(memory, &view, PyBUF_WRITABLE)
        self.watch.slots = <Slot *>view.buf
        self.memory = memoryview(memory)
        PyBuffer_Release(&view)

    def calls(self):
        return sorted([(s.serial, s.group, (s.instance, s.phase, s.part, s.index))
                       for s in self.watch.slots[:CALL_SLOTS] if 0 < s.phase < QUERY])

    def note_free_gil(self):
        self.watch.python_ran = True

    def close(self):
        self.__init__(bytearray(SIZE))


cdef inline void _record_call(RunningCall running, int64_t index, object call) noexcept:
    cdef Slot *s = &running.slots.watch.slots[running.at]
    running.slots.serial += 1
    s.serial, s.index, s.call[0] = running.slots.serial, index, 0
    if call is not None and running.typed and s.instance < 0 and isinstance(call, bytes):
        memcpy(s.call, PyBytes_AS_STRING(call), min(<size_t>PyBytes_GET_SIZE(call) + 1, sizeof(s.call) - 1))


@cython.final
cdef class RunningCall:
    def __cinit__(self):
        self.slots, self.at, self.suspect, self.blank.instance, self.blank.taken = UNREAD, CALL_SLOTS, -1, -1, True

    def attach(self, CallSlots slots not None, int64_t group, bytes title not None, bint typed, double limit):
        self.slots, self.blank.group, self.typed, self.limit = slots, group, typed, limit
        snprintf(self.blank.title, sizeof(self.blank.title), "%s", <const char *>title)

    @property
    def phase(self):
        return self.blank.phase     # not that of the slot, which several groups may share

    @property
    def timer(self):
        return self.timer_class if self.blank.phase in (TIMER, NEXT_WAKE) else None

    def prove(self, int64_t end):
        self.proven = max(self.proven, end)

    cdef int enter(self, int64_t instance, bint apart) noexcept:
        cdef int outer = self.at
        self.at, self.blank.instance, self.blank.apart, self.blank.phase = 0, instance, apart, 0
        while self.at < CALL_SLOTS and self.slots.watch.slots[self.at].taken:
            self.at += 1
        self.slots.watch.slots[self.at] = self.blank
        return outer

    cdef void leave(self, int outer) noexcept:
        self.end()
        self.slots.watch.slots[self.at].taken, self.at, self.blank.instance = False, outer, -1

    cpdef object run(self, int64_t instance, object work, tuple arguments=(), bint apart=False):
        cdef int outer = self.enter(instance, apart)
        try:
            return self.inquiry.run_alone(work, *arguments) if instance == self.suspect else work(*arguments)
        finally:
            self.leave(outer)

    cpdef int begin(self, int phase, int64_t part=0, int64_t calls=1) except -1:
        if self.blank.instance == self.suspect != -1:
            self.inquiry.check(phase, part)
        cdef Slot *s = &self.slots.watch.slots[self.at]
        _record_call(self, -1, None)
        s.limit = INFINITY if 0 <= s.instance < self.proven else <double>calls * self.limit
        s.part, s.phase, self.blank.phase = part, phase, phase
        return 0

    def begin_timer(self, int phase, int64_t part, str class_name not None):
        cdef Slot *s = &self.slots.watch.slots[self.at]
        cdef Py_ssize_t size
        cdef const char *text = PyUnicode_AsUTF8AndSize(class_name, &size)
        self.begin(phase, part)
        self.timer_class = class_name
        memcpy(s.call, text, min(<size_t>size + 1, sizeof(s.call) - 1))

    cdef int begin_queries(self, object queries) except -1:
        cdef Py_ssize_t count = len(queries)
        self.begin(QUERY, 0, count)
        if self.typed and count == 1:
            query = queries[0]
            _record_call(self, 0, (<EncodedCall>query).data if isinstance(query, EncodedCall) else query)
        return 0

    cpdef void end(self) noexcept:
        self.slots.watch.slots[self.at].phase = self.blank.phase = 0

    cpdef object track(self, int64_t machine, list values):
        self.begin(VALUE, machine)
        if len(values) == 1:
            _record_call(self, 0, values[0])
            return [values[0]]
        cdef TrackedValues batch = TrackedValues(values)
        batch.running, batch.instance, batch.taken = self, self.blank.instance, -1
        return batch


@cython.final
cdef class TrackedValues(list):
    cdef RunningCall running
    cdef int64_t instance, taken

    def __iter__(self):
        if self.running is None or self.instance != self.running.blank.instance:    # a state machine has kept the list
            return list.__iter__(self)
        cdef _Tracker tracker = _Tracker.__new__(_Tracker)
        tracker.batch = self
        return tracker

    def __reduce__(self):
        return list, (self[:],)

    def last_taken(self):
        return None if self.taken < 0 else self.taken


@cython.final
@cython.internal
cdef class _Tracker:
    cdef TrackedValues batch
    cdef Py_ssize_t count

    def __iter__(self):
        return self

    def __next__(self):
        cdef RunningCall running = self.batch.running
        if self.count >= len(<list>self.batch):
            self.batch.taken = -1
            _record_call(running, -1, None)
            raise StopIteration
        value = (<list>self.batch)[self.count]
        self.batch.taken = self.count
        _record_call(running, self.count, value)
        self.count += 1
        return value


cdef void _report_call(const Slot *s, uint32_t node, double seconds, const char *effect) noexcept nogil:
    """Writes to stderr, because the logger needs the GIL. A full pipe must not block the native thread."""
    cdef char text[512]
    cdef char place[48]
    cdef pollfd output = pollfd(2, POLLOUT, 0)
    cdef const char **kinds = ["a call", "a call", "a timer", "a timer", "a query"]
    place[0] = 0
    if s.instance >= 0:
        snprintf(place, sizeof(place), " at instance %lld", <long long>s.instance)
    cdef int size = snprintf(text, sizeof(text), "paxos: node %u: %s%s%.*s in %s%s has not returned for %.0f s. %s\n", node,
                             kinds[s.phase], <const char *>" of " if s.call[0] else <const char *>"",
                             <int>strcspn(s.call, "(\n"), s.call, s.title, place, seconds, effect)
    if poll(&output, 1, 0) == 1 and output.revents == POLLOUT:
        size = <int>write(2, text, <size_t>size)


cdef void watch_calls(Watch *w, uint32_t node, int64_t now, bint stuck) noexcept nogil:
    if w == NULL or now - w.looked_at < LOOK_EVERY_NS:
        return
    cdef double passed = min(<double>(now - w.looked_at) / 1e9, 1.0)    # after a longer gap, the process was paused
    cdef int64_t named = w.named    # calls up to this serial number were reported already
    cdef int at, overdue = -1       # the slot of a call that has blocked the node for too long; -1: none
    cdef bint waits = False         # true if another blocking call still has time, so the process must not end yet
    cdef const Slot *s
    # `silence`: the seconds for which no Python thread has run. `ages`: the seconds for which each slot has had the same call.
    w.looked_at, w.silence, w.python_ran = now, w.silence + passed if stuck and not w.python_ran else 0, False
    w.is_late = False
    for at in range(CALL_SLOTS):
        s = &w.slots[at]
        if s.phase and not s.apart:
            if s.serial != w.serials[at]:
                w.has_progress = True
            elif w.ages[at] > s.limit + <double>SLACK_SECONDS:
                # A command ends with its timeout. A timer has none, and each next leader would run it first (rule 78).
                w.is_late |= s.phase not in (TIMER, NEXT_WAKE)
        w.ages[at], w.serials[at] = w.ages[at] + passed if s.serial == w.serials[at] else 0, s.serial
        # A call on its own thread blocks the node only with the GIL. Which thread holds the GIL is not known.
        if not (stuck and s.phase) or (s.apart and w.silence <= SLACK_SECONDS):
            continue
        if min(w.silence, w.ages[at]) > SLACK_SECONDS and s.serial > named:
            w.named = max(w.named, s.serial)
            _report_call(s, node, w.ages[at], "It may hold the GIL, because Python does not respond")
        if (min(w.ages[at], w.silence) if s.apart else w.ages[at]) > max(exit_after, s.limit + <double>SLACK_SECONDS):
            overdue = at
        else:
            waits = True
    if overdue >= 0 and not waits:
        # If Python still responds, only the overdue call is to blame. Otherwise any running call may hold the GIL.
        for at in range(CALL_SLOTS if w.silence <= SLACK_SECONDS else 0):
            if at != overdue:
                w.slots[at].phase = 0       # this death must not count against a call that has blocked nothing
        _report_call(&w.slots[overdue], node, w.ages[overdue],
                     "The process ends with status 75 (exit_after_stuck). Start it again")
        _exit(EXIT_BLOCKED)
