# cython: language_level=3, binding=False
"""The fast path of ``execute``, for batches that are applied at the first attempt. See the stub _batches.pyi.

Threads share these objects. No method runs Python code, or makes an object that the garbage collector tracks, while it
changes their fields. So each change is atomic.

    a call --> CallCollector --> Together --> FastSender.attempt --> the engine --> _Attempt --> the callers
               collects calls    one batch    proposes it                           takes the answer

A batch is safe to retry, because it has a *ticket* (a caller id and a number; see group/system/caller_table.py) or idempotency
keys. Its *expiry* is the time after which no copy of it has an effect, in *steady time*, the group's replicated monotonic clock.
In a *mixed* batch, the calls have different timeouts. A *form* decodes the result of a call. All that is unusual, such as a
retry, goes to the *general path*, the loop in retry.py.
"""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.string cimport memcpy
from paxos.native.engine._call_head cimport CALLS, CALLS_KIND, SYSTEM, CallHead
from paxos.native.engine._receiver cimport Callers
from paxos.native.engine._timeline cimport Timeline
from paxos.native.engine._wakeups cimport TaskFuture, complete
from paxos.group.calls._caller cimport Numbers, Ticket, deliver
from paxos.machine._calls cimport EncodedCall

from threading import current_thread, main_thread
from time import sleep

from paxos.errors import PaxosError
from paxos.machine.calls import Command as _Command
from paxos.group.system import answers
from paxos.group.tasks.completion import nanoseconds

cdef object Command = _Command
cdef object DONE = answers.AnswerCode.DONE
cdef object UNCHECKED = object()        # a sentinel that never matches the owner of a command
cdef object MOST_SECONDS = nanoseconds(float("inf")) / 1e9
cdef object PAUSE_SECONDS = 0.0001      # a thread waits this many seconds for the next call of another thread

cdef enum:
    KEY_BYTES = 32                  # what a key adds to a record
    LONGEST_KEY_BYTES = 1024        # see group/system/key_table.py
    # A batch is limited to SHORT_BATCH_BYTES unless batches finish within SLOW_BATCH_NS. Nodes forward only whole batches, so
    # with large ones a slow link from the leader would be idle while the link to the leader is busy.
    SLOW_BATCH_NS = 50000000
    SHORT_BATCH_BYTES = 32768
    # If all callers were in one batch, Python would be idle during its round trip. So a batch holds only as many calls as Python
    # makes in about one round trip. A call from a thread costs ten times as much as a call from an asyncio task.
    MOST_CALLS = 384
    MOST_THREADS = 32
    CROWD_THREADS = 8               # a thread waits for other calls only if at least this many are expected
    GATHER_NS = 3000000             # a thread stops waiting for other calls after this many ns
    WARY_CALLS = 256                # once a wait reaches GATHER_NS, this many calls wait only if a full batch is expected


cdef struct Times:
    int64_t lifetime_start
    int64_t key_expiry


cdef list _chunk(list values, uint32_t machine, bytes caller, uint64_t number, uint64_t watermark, uint64_t expiry):
    """Returns what to propose for calls without keys: a record with the only value, or a record and then the values."""
    cdef CallHead head
    cdef bytes value = values[0] if len(values) == 1 else b""
    if len(caller) != sizeof(head.caller):
        raise ValueError(f"the id of a caller must have {sizeof(head.caller)} bytes, but it is {caller!r}")
    head.kind, head.padding, head.machine, head.count = CALLS_KIND, 0, machine, 0 if len(values) == 1 else <uint32_t>len(values)
    memcpy(head.caller, <const char *>caller, sizeof(head.caller))
    head.number, head.watermark, head.expiry = number, watermark, expiry
    cdef bytes record = PyBytes_FromStringAndSize(NULL, sizeof(CallHead) + len(value))
    memcpy(PyBytes_AS_STRING(record), &head, sizeof(CallHead))
    memcpy(PyBytes_AS_STRING(record) + sizeof(CallHead), <const char *>value, len(value))
    return [record] if len(values) == 1 else [record, *values]


cdef class FastSender:
    """See the stub _batches.pyi."""

    cdef Callers proposals
    cdef Numbers numbers
    cdef Timeline times
    cdef object now, submit, state, agreed, group_id, leadership
    cdef dict bounds, owners
    cdef Py_ssize_t most_bytes, best_bytes, most_values, largest, each
    cdef int64_t margin, longest

    def __init__(self, group, dict bounds not None, dict owners not None, tuple sizes not None, int64_t margin,
                 int64_t longest):
        self.proposals, self.numbers, self.times = group.proposals, group.proposals.numbers, group.agreed.times
        self.now = group.engine.node.now
        self.submit = group.proposals.submit_calls
        self.state, self.agreed, self.group_id = group.state, group.agreed, group.id
        self.bounds, self.owners, self.leadership = bounds, owners, group.leadership
        self.most_bytes, self.most_values, self.largest, self.each = sizes
        self.most_values = min(self.most_values, <Py_ssize_t>MOST_CALLS)
        self.best_bytes = min(self.most_bytes, <Py_ssize_t>SHORT_BATCH_BYTES)
        self.margin, self.longest = margin, longest

    cdef bint takes(self, Py_ssize_t size, double timeout_ns) except -1:
        """Whether a batch whose calls have `size` bytes can go to the engine now, and in one piece."""
        return (size + <Py_ssize_t>sizeof(CallHead) <= self.proposals.batch_limit
                and Callers.may_skip_queue(self.proposals, timeout_ns))

    cdef Times times_at(self, int64_t now) except *:
        """Returns the times of `Proposing.choose_expiry` for a call without a time limit, or zeros if that method would wait."""
        offset = self.bounds.get(self.group_id)
        if offset is None:
            return Times(0, 0)
        cdef int64_t seen = self.times.steady, steady = now + <int64_t>offset, lifetime = self.agreed.keys.lifetime
        return Times(0, 0) if steady - seen > lifetime // 2 else Times(max(steady, seen, 1), seen + lifetime)

    cdef int note_answer(self, int64_t proposed_at) except -1:
        self.bounds[self.group_id] = self.times.steady - proposed_at        # see `Timestamps.note_answer`
        return 0

    def attempt_list(self, completion, list values not None, double timeout, Py_ssize_t machine):
        cdef Together batch = Together.__new__(Together)
        batch.sender, batch.machine, batch.values, batch.is_list = self, machine, values, True
        batch.completions, batch.timeouts, batch.timeout, batch.shortest = [completion], [timeout], timeout, timeout
        for value in values:
            batch.size += 4 + len(<bytes?>value)
        return 0 < len(values) <= self.most_values and batch.size <= self.most_bytes and self.attempt(batch)

    cdef bint attempt(self, Together batch) except -1:
        """Submits the first attempt of a batch. Returns False, and does nothing, if the batch needs the general path."""
        if batch.timeout < 0 or not self.takes(batch.size, batch.shortest * 1e9):
            return False
        if (batch.shortest < batch.timeout and not self.leadership.leader_id) or self.numbers.has_cancelled(""):
            return False
        cdef int64_t now = self.now(), length = <int64_t>(batch.timeout * 1e9)
        cdef Times times = self.times_at(now)
        if not times.lifetime_start:
            return False
        cdef _Attempt attempt = _Attempt.__new__(_Attempt)
        attempt.batch, attempt.proposed_at, attempt.until = batch, now, now + length
        attempt.lifetime_start = times.lifetime_start
        if batch.keys is None:
            attempt.expiry = attempt.lifetime_start + min(length + self.margin, self.longest)
            attempt.ticket = self.numbers.next_ticket(None)
            if attempt.ticket is None:
                return False
        else:
            attempt.expiry = min(attempt.lifetime_start + length + self.margin, times.key_expiry)
            attempt.ticket = Ticket.__new__(Ticket)
        batch.sent_at = now / 1e9
        try:
            if self.numbers.hold(attempt.ticket, batch.completions, "") or not self.hand_over(attempt):
                self.numbers.close(attempt.ticket)
                return False
        except Exception as error:
            attempt.set_exception(self.proposals.counted(error) if isinstance(error, PaxosError) else error)
        except BaseException:       # Ctrl-C. No answer may come, and later writes must not wait for one
            self.numbers.close(attempt.ticket)
            raise
        if batch.shortest < batch.timeout:
            self.watcher.watch(batch, batch.sent_at + batch.shortest, batch.sent_at + batch.timeout)
        return True

    cdef bint hand_over(self, _Attempt attempt) except -1:
        cdef Together batch = attempt.batch
        cdef Ticket ticket = attempt.ticket
        if ticket.series is None:
            chunk = self.keyed_chunk(batch.machine, attempt.lifetime_start, attempt.expiry, 0, batch.keys, batch.values)
        else:
            chunk = _chunk(batch.values, <uint32_t>batch.machine, ticket.series.id, ticket.number, ticket.series.watermark,
                           <uint64_t>attempt.expiry)
        called = self.proposals.meter.call_begins(attempt.proposed_at)
        if batch.opened is not None:
            called, attempt.gathered = batch.opened, attempt.proposed_at - <int64_t>batch.opened
        return self.propose(attempt, chunk, len(batch.values), attempt.until, called)

    cdef bint propose(self, completion, chunk, Py_ssize_t calls, deadline, called) except -1:
        """Like `Proposals.hand_over`. Returns False if another thread has just closed the fast path."""
        cdef Callers proposals = self.proposals
        entry = completion, deadline, called, calls
        with proposals.lock:
            if proposals.batch_limit < 0:
                return False
            proposals.waiting[self.submit(SYSTEM if calls == 1 else CALLS, chunk, deadline)] = entry
            proposals.in_flight += calls
        return True


cdef class ClientBatch:
    """See the stub _batches.pyi."""

    cdef readonly FastSender sender
    cdef readonly object reply, machine, user, expiry
    cdef readonly list values, keys
    cdef readonly tuple name
    cdef readonly double timeout, more
    cdef readonly bint has_begun
    cdef readonly int64_t arrived_at, lifetime_start, key_expiry

    def __init__(self, FastSender sender not None, reply, list values not None, list keys, machine, tuple name, user, expiry,
                 double timeout, double more, bint has_begun):
        self.sender, self.reply, self.values, self.keys, self.machine, self.name = sender, reply, values, keys, machine, name
        self.user, self.expiry, self.timeout, self.more, self.has_begun = user, expiry, timeout, more, has_begun
        self.arrived_at = sender.now()

    def attempt(self, int64_t furthest_ns):
        cdef FastSender sender = self.sender
        cdef Times times = sender.times_at(self.arrived_at)
        cdef double seconds = self.timeout + (self.more if sender.leadership.leader_id else 0)
        cdef Py_ssize_t size = 0 if self.keys is None else KEY_BYTES * len(self.keys)
        for value in self.values:
            size += 4 + len(<bytes?>value)
        cdef bint has_usual_expiry = times.lifetime_start and 0 <= self.expiry <= times.lifetime_start + furthest_ns
        cdef bint has_usual_timeout = 0 <= self.timeout <= seconds <= <double>MOST_SECONDS
        if not (has_usual_expiry and has_usual_timeout):
            return False
        if self.machine not in sender.owners or not sender.takes(size, seconds * 1e9):
            return False            # the calls need `validate`, or must wait in the queue
        self.lifetime_start, self.key_expiry = times.lifetime_start, times.key_expiry
        called = sender.proposals.meter.call_begins(self.arrived_at)
        try:
            sender.proposals.check_commands(self.values, self.machine)
            if self.keys is None:
                caller, number, watermark = self.name
                chunk = _chunk(self.values, self.machine, caller, number, watermark, self.expiry)
            else:
                chunk = sender.keyed_chunk(self.machine, self.lifetime_start, self.expiry, self.user, self.keys, self.values)
            return sender.propose(self, chunk, len(self.values), self.arrived_at + <int64_t>(seconds * 1e9), called)
        except PaxosError:
            return False            # nothing was proposed. The general path finds the bad value, or the calls that must pass

    def done(self):
        return self.reply.done()

    def set_results(self, results, /):
        complete(self, results[0])

    def set_result(self, answer, /):
        if answer.code is DONE and answer.result is not None:
            self.sender.note_answer(self.arrived_at)
            self.finish(answer.result)
        else:
            self.resume().set_result(answer)

    def set_exception(self, error, /):
        self.resume().set_exception(error)


@cython.final
cdef class _Attempt:
    """The first attempt of a batch, and the completion of its proposal."""

    cdef Together batch
    cdef Ticket ticket
    cdef int64_t proposed_at, until, lifetime_start, expiry
    cdef readonly int64_t gathered  # ns that the first call has waited for other calls

    @property
    def values(self):
        return self.batch.values

    cdef object resumed(self):
        self.batch.has_left = True
        return self.batch.sender.resume(self.batch, self.ticket, self.lifetime_start, self.expiry, self.proposed_at)

    def done(self):
        return False                # never done, so that even a cancelled batch gets its answer and closes its ticket

    def set_results(self, results, /):
        self.set_result(results[0])

    def set_result(self, answer, /):
        cdef FastSender sender = self.batch.sender
        results = answer.result
        if answer.code is not DONE or results is None:
            self.resumed().set_result(answer)
            return
        sender.note_answer(self.proposed_at)
        if self.batch.size > SHORT_BATCH_BYTES // 2:
            slow = <int64_t>sender.now() - self.proposed_at > SLOW_BATCH_NS
            sender.best_bytes = min(sender.most_bytes, <Py_ssize_t>SHORT_BATCH_BYTES) if slow else sender.most_bytes
        sender.numbers.close(self.ticket)
        self.batch.set_result(results)

    def set_exception(self, error, /):
        self.resumed().set_exception(error)


@cython.final
cdef class Together:
    """See the stub _batches.pyi."""

    cdef CallCollector collector
    cdef FastSender sender
    cdef readonly list values, completions, keys
    cdef list forms, timeouts
    cdef double timeout             # the longest of `timeouts`
    cdef double shortest, sent_at   # in seconds
    cdef readonly Py_ssize_t machine
    cdef Py_ssize_t size            # bytes that the calls occupy in a chunk
    cdef object opened              # time of the first call; None: it has not waited for others
    cdef Py_ssize_t most_calls
    cdef readonly bint is_list
    cdef bint of_threads
    cdef bint has_left              # whether the general path has taken over from the first attempt

    @property
    def deadlines(self):
        return [self.sent_at + timeout for timeout in self.timeouts]

    cdef int send(self) except -1:
        if not self.sender.attempt(self):
            self.sent_at = self.sender.now() / 1e9
            self.sender.send(self)
        return 0

    def done(self):
        if self.has_left:
            return True
        for completion in self.completions:
            if not completion.done():
                return False
        return True

    cpdef set_result(self, list results):
        if self.is_list:
            complete(self.completions[0], results)
        else:
            self.answer(self.completions, self.forms, results)

    def set_results_at(self, indexes, list results not None, /):
        self.answer([self.completions[at] for at in indexes], [self.forms[at] for at in indexes], results)

    cdef answer(self, list completions, list forms, list results):
        self.collector.alone = len(results) == 1
        if self.of_threads:
            self.collector.expected += len(results)
        deliver(completions, forms, results, self.sender.proposals.gather)


@cython.final
cdef class CallCollector:
    """See the stub _batches.pyi."""

    cdef public FastSender sender
    cdef Together batch
    cdef public bint alone
    cdef bint shared
    cdef Py_ssize_t expected        # threads that got a result and should call again soon; reset if a wait gathers no call
    cdef Py_ssize_t wary            # counts down from WARY_CALLS

    def __init__(self, bint shared):
        self.alone, self.shared = True, shared

    def add(self, completion, value, timeout, machine):
        return self.add_usual(completion, value, None, timeout, machine)

    def add_keyed(self, completion, value, key, timeout, machine):
        if (type(key) is not str and type(key) is not bytes) or not 0 < len(key) <= LONGEST_KEY_BYTES:
            return False
        return self.add_usual(completion, value, key, timeout, machine)

    cdef bint add_usual(self, completion, value, key, timeout, machine) except -1:
        cdef FastSender sender = self.sender
        # Require exact types: comparing other types may run Python code, which would break atomicity.
        if sender is None or type(machine) is not int or (type(timeout) is not float and type(timeout) is not int):
            return False
        form = owner = None
        if type(value) is Command:
            method = (<EncodedCall>value).method
            form, owner, value = method.result, method.owner, (<EncodedCall>value).data
        if (type(value) is not bytes or len(<bytes>value) > sender.largest
                or sender.owners.get(machine, UNCHECKED) is not owner or not timeout >= 0):
            return False
        timeout = min(timeout, MOST_SECONDS)
        request = None if key is None else (key, value)
        if not self.join(completion, value, form, request, timeout, machine):
            if not sender.state.serves:
                return False
            self.begin(sender, completion, value, form, request, timeout, machine)
        return True

    def add_checked(self, FastSender sender not None, completion, bytes value not None, form, request, double timeout,
                    Py_ssize_t machine):
        self.sender = sender
        if not self.join(completion, value, form, request, timeout, machine):
            self.begin(sender, completion, value, form, request, timeout, machine)

    cdef bint join(self, completion, bytes value, form, request, double timeout, Py_ssize_t machine) except -1:
        """Adds a call to the open batch. Returns False if there is none, or if the call does not fit."""
        cdef Together batch = self.batch
        if batch is None:
            return False
        cdef Py_ssize_t size = 4 + len(value) + batch.sender.each
        if (machine != batch.machine or len(batch.values) >= batch.most_calls
                or batch.size + size > batch.sender.best_bytes):
            return False
        cdef Py_ssize_t count = len(batch.values)
        try:
            batch.completions.append(completion)
            batch.forms.append(form)
            batch.timeouts.append(timeout)
            if request is not None:
                batch.keys.append(request)
            batch.values.append(value)
        except MemoryError:         # or a later call would get the result of another one
            del batch.completions[count:], batch.forms[count:], batch.timeouts[count:]
            if request is not None:
                del batch.keys[count:]
            raise
        batch.shortest, batch.timeout = min(batch.shortest, timeout), max(batch.timeout, timeout)
        batch.size += size
        if batch.of_threads and len(batch.values) >= MOST_THREADS and current_thread() is not main_thread():
            self.send_if_open(batch)
        return True

    cdef int begin(self, FastSender sender, completion, bytes value, form, request, double timeout,
                   Py_ssize_t machine) except -1:
        """Begins a new batch with this call."""
        cdef Together earlier, batch = Together.__new__(Together)
        batch.collector, batch.sender, batch.timeout, batch.machine = self, sender, timeout, machine
        batch.values, batch.completions, batch.forms = [value], [completion], [form]
        batch.timeouts, batch.shortest = [timeout], timeout
        batch.keys, batch.size = None if request is None else [request], 4 + len(value) + sender.each
        queue = sender.proposals.queue
        batch.most_calls = min(sender.most_values, sender.proposals.batch_calls if queue is None else <Py_ssize_t>queue.batch_calls)
        if type(completion) is not TaskFuture and not hasattr(completion, "get_loop"):
            return self.begin_on_thread(batch)
        if self.alone:
            self.alone = False
            self.send()
            return batch.send()
        batch.opened = sender.proposals.meter.call_begins(sender.now())
        if self.batch is None:
            completion.get_loop().call_soon(self.send)      # first, or a MemoryError would leave a batch that nobody sends
        earlier, self.batch = self.batch, batch
        if earlier is not None:
            earlier.send()          # the callback that is already scheduled will send the new batch
        return 0

    cdef int begin_on_thread(self, Together batch) except -1:
        cdef Py_ssize_t crowd = MOST_THREADS if self.wary else CROWD_THREADS
        batch.of_threads, self.alone, self.wary = True, False, max(self.wary - 1, 0)
        # The main thread never collects a batch: Ctrl-C could interrupt it and strand the other calls. Check `self.batch` last,
        # because another thread may open a batch during `current_thread()`.
        if self.expected >= crowd and self.shared and current_thread() is not main_thread() and self.batch is None:
            return self.wait_for_threads(batch)
        self.expected = max(self.expected - 1, 0)
        return batch.send()

    cdef int wait_for_threads(self, Together batch) except -1:
        """Keeps a batch open while it grows. This thread then sends it, because the applying thread may be busy."""
        cdef FastSender sender = batch.sender
        cdef Py_ssize_t calls = 0
        self.batch = batch
        try:
            batch.opened = sender.proposals.meter.call_begins(sender.now())
            while self.batch is batch and calls < len(batch.values) < self.expected:
                calls = len(batch.values)
                sleep(PAUSE_SECONDS)
                if sender.now() - batch.opened >= GATHER_NS:
                    self.wary = WARY_CALLS      # if another thread is CPU-bound, each pause loses the GIL for 5 ms
                    break
        finally:
            self.send_if_open(batch)
        return 0

    cdef int send_if_open(self, Together batch) except -1:
        """Sends a batch of calls from threads, unless another thread has already sent it."""
        if self.batch is not batch:
            return 0
        self.batch = None
        self.expected = max(self.expected - len(batch.values), 0) if len(batch.values) > 1 else 0
        return batch.send()

    cpdef send(self):
        cdef Together batch = self.batch
        if batch is not None:
            self.batch = None
            batch.send()

    def close(self):
        self.sender = None
        self.send()
