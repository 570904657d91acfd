# cython: language_level=3
"""Records which calls of the user's code are running, to find a call that hangs or that kills the process.

A node has one `CallSlots`: an array of `Slot` in a mapped file. Each group has one `RunningCall`, which writes the group's
present call into a slot. That needs no system call, and it survives a crash. _running.pxd describes the fields, and
_running.pyi the methods.

These threads use the module:

    the applying thread, or a worker   `RunningCall`, around each call of the user's code. It holds the GIL
    the native thread                  `watch_calls`, without the GIL. It reports a blocking call, and may end the process
    a background thread (hangs.py)     `CallSlots.note_free_gil`, while the applying thread is late
    any thread, at SIGBUS              `_leave_files`, because a store into a mapped file may need space on a full volume
    the next process (deaths.py)       `CallSlots.calls`, to learn in which call the last process has died

The states of a slot:

    free  -- enter -->  taken, phase 0  -- begin -->  running, with a phase
          <-- leave --                  <-- end --

`run` is `enter` and `leave` around a function. `track` is `begin` for a batch of values.

deaths.py makes the instance of a death the `suspect` of its group. When that instance runs again, its `inquiry` gets control,
and may refuse the call (rule 17).

Invariants:

- Only one thread at a time uses a `RunningCall`.
- Only the GIL keeps two groups from taking the same slot. So `enter` must run no Python code.
- `slot_index` is always valid. Before `enter`, or if all slots are taken, it leads to a spare slot that nobody reads.
- Each call gets a new serial. The native thread measures how long a serial stays, so a call reads no clock.
- The native thread reads the slots without a lock, and may see half of an update. So a slot has no pointers, and the last byte of
  each text stays 0.
"""
from mmap import mmap as FileMap

cimport cython
from cpython.buffer cimport PyBUF_WRITABLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.math cimport INFINITY
from libc.signal cimport SIGBUS
from libc.stdint cimport int64_t, uint32_t
from libc.stdio cimport snprintf
from libc.string cimport memcpy, memset, strcspn
from posix.mman cimport MAP_ANON, MAP_FIXED, MAP_PRIVATE, PROT_READ, PROT_WRITE, mmap
from posix.signal cimport SA_ONSTACK, SA_SIGINFO, kill, sigaction, sigaction_t, siginfo_t
from posix.unistd cimport STDERR_FILENO, _exit, getpid, write
from paxos.machine._calls cimport EncodedCall

cdef extern from "<signal.h>":
    enum: SI_USER

cdef extern from "<poll.h>" nogil:
    struct pollfd:
        int fd
        short events, revents
    enum: POLLOUT
    int poll(pollfd *fds, int count, int timeout)

cdef enum:
    CHECK_EVERY_NS = 250_000_000
    LONGEST_GAP_SECONDS = 1         # between two checks. After a longer gap, the process was paused, which is no fault of a call
    SLACK_SECONDS = 2               # Python shows within this time that the GIL is free, or interrupts a call at its limit
    EXIT_BLOCKED = 75
    MOST_FILES = 1024               # more nodes than one process can run

SIZE = (CALL_SLOTS + 1) * sizeof(Slot)      # the last slot is the spare one
UNLOGGED_INSTANCE = -2
cdef double exit_after_seconds = INFINITY
cdef Slot *in_files[MOST_FILES]             # the slots that are mapped files, and NULLs
cdef Slot[CALL_SLOTS + 1] rescued
cdef sigaction_t earlier_handler
cdef bint handles_sigbus = False
# A group writes here until `attach`, so that no method has to test whether there are slots.
cdef CallSlots UNWATCHED = CallSlots(bytearray(SIZE))


def end_process_after(double seconds):
    global exit_after_seconds
    exit_after_seconds = seconds or INFINITY


cdef void _leave_files(int number, siginfo_t *info, void *context) noexcept nogil:
    """Moves all slots from their files into memory, and restores the earlier handler. The failed store then runs again.

    So a SIGBUS with another cause comes again, and reaches that handler. The address of the fault is no help, because a later
    handler, such as faulthandler, passes the signal on without it.
    """
    global handles_sigbus
    for index in range(MOST_FILES):
        if in_files[index] != NULL:
            memcpy(rescued, in_files[index], sizeof(rescued))
            mmap(in_files[index], sizeof(rescued), PROT_READ | PROT_WRITE, MAP_FIXED | MAP_PRIVATE | MAP_ANON, -1, 0)
            memcpy(in_files[index], rescued, sizeof(rescued))
    sigaction(SIGBUS, &earlier_handler, NULL)
    handles_sigbus = False
    if info.si_code == SI_USER:     # no store would repeat a signal from kill()
        kill(getpid(), SIGBUS)


cdef void _replace_file(Slot *old, Slot *new) noexcept:
    """Replaces one entry of `in_files`."""
    global handles_sigbus
    cdef sigaction_t handler = earlier_handler
    for index in range(MOST_FILES):
        if in_files[index] == old:
            in_files[index] = new
            break
    if new != NULL and not handles_sigbus:
        handler.sa_sigaction, handler.sa_flags = _leave_files, SA_SIGINFO | SA_ONSTACK
        handles_sigbus = sigaction(SIGBUS, &handler, &earlier_handler) == 0


@cython.final
cdef class CallSlots:
    def __init__(self, memory):
        self.use_memory(memory)
        if isinstance(memory, FileMap):
            _replace_file(NULL, self.watch.slots)

    def __dealloc__(self):
        _replace_file(self.watch.slots, NULL)

    cdef int use_memory(self, object memory) except -1:
        cdef Py_buffer view
        if len(memory) != SIZE:
            raise ValueError(f"the slots need {SIZE} bytes")
        PyObject_GetBuffer(memory, &view, PyBUF_WRITABLE)
        self.watch.slots = <Slot *>view.buf
        self.memory = memoryview(memory)    # while a view exists, nobody can resize or unmap the memory
        PyBuffer_Release(&view)
        return 0

    def calls(self):
        found = []
        for slot in self.watch.slots[:CALL_SLOTS]:
            if slot.phase in (VALUE, TIMER, NEXT_WAKE):
                found.append((slot.serial, slot.group, (slot.instance, slot.phase, slot.part, slot.index)))
        return sorted(found)

    def note_free_gil(self):
        self.watch.python_ran = True

    def close(self):
        # A call that hangs may still return. It must then neither write to an unmapped file, nor erase its record there.
        _replace_file(self.watch.slots, NULL)
        self.use_memory(bytearray(SIZE))


# -- on the thread that runs the user's code


cdef inline Slot *_slot_of(RunningCall running) noexcept:
    """Do not keep the result while Python code runs, because `CallSlots.close` replaces the memory."""
    return &running.slots.watch.slots[running.slot_index]


cdef inline void _set_name(Slot *slot, const char *text, Py_ssize_t size) noexcept:
    """Copies `text` with its final 0. A long text is cut before the last byte of the field, which is always 0."""
    memcpy(slot.name, text, min(<size_t>size + 1, sizeof(slot.name) - 1))


cdef inline void _record_call(RunningCall running, int64_t index, object call) noexcept:
    """Notes that another call begins. `index` is its place in the batch, or -1. `call` is its value or query, or None."""
    # This runs for each value. With `_slot_of`, the compiler would no longer inline it.
    cdef Slot *slot = &running.slots.watch.slots[running.slot_index]
    running.slots.last_serial += 1
    slot.serial = running.slots.last_serial
    slot.index = index
    slot.name[0] = 0
    # Only a typed call begins with the name of a method. The instances of a typed group have write sets, and no calls.
    if call is not None and running.typed and slot.instance < 0 and isinstance(call, bytes):
        _set_name(slot, PyBytes_AS_STRING(call), PyBytes_GET_SIZE(call))


@cython.final
cdef class RunningCall:
    def __cinit__(self):
        self.slots = UNWATCHED
        self.slot_index = CALL_SLOTS
        self.suspect = -1
        self.prototype.instance = -1
        self.prototype.is_taken = True      # so `enter` takes a slot by copying the prototype

    def attach(self, CallSlots slots not None, int64_t group, bytes title not None, bint typed, double limit):
        self.slots = slots
        self.typed = typed
        self.time_limit = limit
        self.prototype.group = group
        snprintf(self.prototype.title, sizeof(self.prototype.title), "%s", <const char *>title)

    @property
    def phase(self):
        return self.prototype.phase     # not that of the slot, because several groups may share the spare slot

    @property
    def timer(self):
        return self.timer_class if self.prototype.phase in (TIMER, NEXT_WAKE) else None

    def prove(self, int64_t end):
        self.proven_end = max(self.proven_end, end)

    cdef int enter(self, int64_t instance, bint on_worker) noexcept:
        cdef int outer_index = self.slot_index
        self.prototype.instance = instance
        self.prototype.on_worker = on_worker
        self.prototype.phase = 0
        self.slot_index = 0
        while self.slot_index < CALL_SLOTS and _slot_of(self).is_taken:
            self.slot_index += 1
        _slot_of(self)[0] = self.prototype
        return outer_index

    cdef void leave(self, int outer_index) noexcept:
        self.end()
        memset(_slot_of(self).name, 0, sizeof(self.prototype.name))     # it may have arguments, and no purge comes here
        _slot_of(self).is_taken = False
        self.slot_index = outer_index
        self.prototype.instance = -1

    cpdef object run(self, int64_t instance, object work, tuple arguments=(), bint on_worker=False):
        cdef int outer_index = self.enter(instance, on_worker)
        try:
            if instance == self.suspect:
                return self.inquiry.run_alone(work, *arguments)
            return work(*arguments)
        finally:
            self.leave(outer_index)

    cpdef int begin(self, int phase, int64_t part=0, int64_t calls=1) except -1:
        if self.prototype.instance == self.suspect and self.suspect != -1:
            self.inquiry.check(phase, part)
        cdef Slot *slot = _slot_of(self)
        _record_call(self, -1, None)
        if 0 <= slot.instance < self.proven_end:
            slot.time_limit = INFINITY
        else:
            slot.time_limit = <double>calls * self.time_limit
        slot.part = part
        slot.phase = phase
        self.prototype.phase = phase
        return 0

    def begin_timer(self, int phase, int64_t part, str class_name not None):
        cdef Py_ssize_t size
        cdef const char *text = PyUnicode_AsUTF8AndSize(class_name, &size)
        self.begin(phase, part)
        self.timer_class = class_name
        _set_name(_slot_of(self), text, size)

    cdef int begin_queries(self, object queries) except -1:
        cdef Py_ssize_t count = len(queries)
        self.begin(QUERY, 0, count)
        if self.typed and count == 1:       # of several queries, it is not known which one runs
            query = queries[0]
            _record_call(self, 0, (<EncodedCall>query).data if isinstance(query, EncodedCall) else query)
        return 0

    cpdef void end(self) noexcept:
        _slot_of(self).phase = 0
        self.prototype.phase = 0

    cpdef object track(self, int64_t machine, list values):
        self.begin(VALUE, machine)
        if len(values) == 1:                # the index is known, and a plain list is cheaper
            _record_call(self, 0, values[0])
            return [values[0]]
        cdef TrackedValues batch = TrackedValues(values)
        batch.running = self
        batch.instance = self.prototype.instance
        batch.current_index = -1
        return batch


@cython.final
cdef class TrackedValues(list):
    cdef RunningCall running
    cdef int64_t instance
    cdef int64_t current_index      # of the value that an iterator has returned last; -1: none, or the iterator has ended

    def __iter__(self):
        # A state machine may copy the list, or keep it for later. A loop over it then says nothing about the running call.
        if self.running is None or self.instance != self.running.prototype.instance:
            return list.__iter__(self)
        cdef _Tracker tracker = _Tracker.__new__(_Tracker)
        tracker.batch = self
        return tracker

    def __reduce__(self):
        return list, (self[:],)     # a state machine may pickle the list as a part of its state

    def last_taken(self):
        return None if self.current_index < 0 else self.current_index


@cython.final
@cython.internal
cdef class _Tracker:
    """The iterator of `TrackedValues`. It records each value as a call of its own."""

    cdef TrackedValues batch
    cdef Py_ssize_t next_index

    def __iter__(self):
        return self

    def __next__(self):
        cdef RunningCall running = self.batch.running
        if self.next_index >= len(<list>self.batch):
            # The last value must not get the blame for the code after the loop.
            self.batch.current_index = -1
            _record_call(running, -1, None)
            raise StopIteration
        value = (<list>self.batch)[self.next_index]
        self.batch.current_index = self.next_index
        _record_call(running, self.next_index, value)
        self.next_index += 1
        return value


# -- on the native thread


cdef void watch_calls(Watch *watch, uint32_t node, int64_t now, bint stuck) noexcept nogil:
    """Ends the process if some calls block the node, and all of them are overdue."""
    if watch == NULL or now - watch.checked_at < CHECK_EVERY_NS:
        return
    cdef double elapsed = _begin_check(watch, now, stuck)
    cdef int64_t reported_before = watch.last_reported      # a copy, because the slots are not in the order of their serials
    cdef int overdue_index = -1
    cdef bint must_wait = False
    cdef int index
    for index in range(CALL_SLOTS):
        _check_progress(watch, index)
        _update_age(watch, index, elapsed)
        if not (stuck and _may_block_node(watch, index)):
            continue
        if _may_hold_gil(watch, index) and watch.slots[index].serial > reported_before:
            watch.last_reported = max(watch.last_reported, watch.slots[index].serial)
            _report_call(watch, index, node, "It may hold the GIL, because Python does not respond")
        if _is_overdue(watch, index):
            overdue_index = index
        else:
            must_wait = True        # this call may be the one that blocks the node, and it still has time
    if overdue_index >= 0 and not must_wait:
        _end_process(watch, overdue_index, node)


cdef double _begin_check(Watch *watch, int64_t now, bint stuck) noexcept nogil:
    """Updates the fields that concern the whole node. Returns the seconds that count since the last check."""
    cdef double elapsed = min(<double>(now - watch.checked_at) / 1e9, <double>LONGEST_GAP_SECONDS)
    watch.checked_at = now
    if stuck and not watch.python_ran:
        watch.gil_held_seconds += elapsed
    else:
        watch.gil_held_seconds = 0
    watch.python_ran = False
    watch.is_late = False
    return elapsed


cdef void _check_progress(Watch *watch, int index) noexcept nogil:
    """Sets `has_progress` and `is_late`, by which _host.pyx decides on a hand-over. Call this before `_update_age`."""
    cdef const Slot *slot = &watch.slots[index]
    if not slot.phase or slot.on_worker:
        return
    if slot.serial != watch.serials[index]:
        watch.has_progress = True
    elif watch.ages[index] > slot.time_limit + <double>SLACK_SECONDS:
        # A command ends with its timeout. A timer has none, and each next leader would run it first (rule 78).
        if slot.phase not in (TIMER, NEXT_WAKE):
            watch.is_late = True


cdef void _update_age(Watch *watch, int index, double elapsed) noexcept nogil:
    cdef int64_t serial = watch.slots[index].serial
    if serial == watch.serials[index]:
        watch.ages[index] += elapsed
    else:
        watch.ages[index] = 0
        watch.serials[index] = serial


cdef bint _is_gil_held(const Watch *watch) noexcept nogil:
    """Whether some thread keeps the GIL to itself. Which one is not known."""
    return watch.gil_held_seconds > SLACK_SECONDS


cdef bint _may_hold_gil(const Watch *watch, int index) noexcept nogil:
    return _is_gil_held(watch) and watch.ages[index] > SLACK_SECONDS


cdef bint _may_block_node(const Watch *watch, int index) noexcept nogil:
    """A call on the applying thread always blocks the node. A call on a worker blocks it only by holding the GIL."""
    cdef const Slot *slot = &watch.slots[index]
    return slot.phase != 0 and (not slot.on_worker or _is_gil_held(watch))


cdef bint _is_overdue(const Watch *watch, int index) noexcept nogil:
    """Whether the call has blocked the node for longer than both `exit_after_stuck` and its own time limit allow."""
    cdef const Slot *slot = &watch.slots[index]
    cdef double blocked_seconds = watch.ages[index]
    if slot.on_worker:
        blocked_seconds = min(blocked_seconds, watch.gil_held_seconds)
    return blocked_seconds > max(exit_after_seconds, slot.time_limit + <double>SLACK_SECONDS)


cdef void _end_process(Watch *watch, int overdue_index, uint32_t node) noexcept nogil:
    """The next process counts a death against each call that stays in the slots."""
    cdef int index
    # If Python still responds, only the overdue call is to blame. Otherwise any running call may hold the GIL.
    if not _is_gil_held(watch):
        for index in range(CALL_SLOTS):
            if index != overdue_index:
                watch.slots[index].phase = 0
    _report_call(watch, overdue_index, node, "The process ends with status 75 (exit_after_stuck). Start it again")
    _exit(EXIT_BLOCKED)


cdef void _report_call(const Watch *watch, int index, uint32_t node, const char *effect) noexcept nogil:
    cdef const Slot *slot = &watch.slots[index]
    cdef const char **subject_by_phase = ["a call", "a call", "a timer", "a timer", "a query"]
    cdef const char *before_name = <const char *>" of " if slot.name[0] else <const char *>""
    cdef int name_size = <int>strcspn(slot.name, "(\n")     # the arguments follow the name of a method
    cdef char place[48]
    cdef char text[512]
    place[0] = 0
    if slot.instance >= 0:
        snprintf(place, sizeof(place), " at instance %lld", <long long>slot.instance)
    cdef int size = snprintf(
        text, sizeof(text), "paxos: node %u: %s%s%.*s in %s%s has not returned for %.0f s. %s\n",
        node, subject_by_phase[slot.phase], before_name, name_size, slot.name, slot.title, place, watch.ages[index], effect)
    _write_to_stderr(text, size)


cdef void _write_to_stderr(const char *text, int size) noexcept nogil:
    """The logger would need the GIL. If stderr is a full pipe, the text is dropped, because the native thread must not block."""
    cdef pollfd output = pollfd(STDERR_FILENO, POLLOUT, 0)
    if poll(&output, 1, 0) == 1 and output.revents == POLLOUT:
        size = <int>write(STDERR_FILENO, text, <size_t>size)    # compilers warn if the result is not taken
