# cython: language_level=3, binding=False
"""The work that a client does for each call of ``execute``, and for each typed read. See the stub _collector.pyi.

The calls from one turn of the event loop are batched: those with the same group and options share a ``CallList``, which becomes
one request in the next turn. A *lone* call shares its request with no other. After several lone calls in a row, the next one
is sent at once. A *form* decodes a result, ``owner`` is the typed class of a call, and ``until`` is a deadline.
"""
cimport cython
from paxos.group.calls._caller cimport deliver
from paxos.group.tasks._forks cimport ProcessBound

import asyncio

from paxos.group.tasks._pending import SEEN, is_foreign
from paxos.group.tasks.completion import complete_raised, complete_with, copied, nanoseconds
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind, Way, read_way
from paxos.typed.codec.classes import type_name

cdef object running_loop = asyncio._get_running_loop       # None outside a loop, and in a forked child
# After so many lone calls in a row, the next one does not wait for others. A wrong guess splits a request, and costs a write set.
cdef Py_ssize_t LONE_CALLS = 4
cdef double MOST_SECONDS = nanoseconds(float("inf")) / 1e9
cdef object QUERY = Kind.QUERY, LEADER = Way.LEADER


cdef double seconds_of(timeout) except? -1:
    """Like `nanoseconds`, with its errors and its bounds, but in seconds."""
    if type(timeout) is float and 0 <= <double>timeout <= MOST_SECONDS:
        return timeout
    return nanoseconds(timeout) / 1e9


cdef class CallList:
    """See the stub _collector.pyi."""

    def __init__(self, group, name):
        self.group, self.name = group, name
        self.completions, self.deadlines, self.forms, self.handles, self.keys, self.values = [], [], [], [], [], []

    cdef int add(self, completion, handle, value, key, form, timeout, until) except -1:
        cdef Py_ssize_t count = len(self.values)
        try:
            if not count:
                self.timeout = timeout
            elif timeout != self.timeout:
                self.untils = self.untils or {}
                self.untils[timeout] = until
            self.deadlines.append(until)
            self.completions.append(completion)
            self.forms.append(form)
            if self.name:
                self.handles.append(handle)
            if key is not None:
                self.keys.append(key)
            self.values.append(value)
        except MemoryError:         # or a later call would get the result of another one
            del self.deadlines[count:], self.completions[count:], self.forms[count:], self.handles[count:], self.keys[count:]
            raise
        return 0

    cpdef CallList part(self, indexes):
        cdef CallList part = CallList(self.group, self.name)
        for at in indexes:
            handle, key = self.handles[at] if self.handles else None, self.keys[at] if self.keys else None
            part.add(self.completions[at], handle, self.values[at], key, self.forms[at], self.deadlines[at], self.deadlines[at])
        return part

    cpdef bint fits(self, Py_ssize_t size, Py_ssize_t count) except -1:
        for value in self.values:
            size -= len(value) + 4
        return size >= 0 and len(self.values) <= count

    def done(self):
        for completion in self.completions:
            if not completion.done():
                return False
        return True

    cpdef set_result(self, list results):
        if self.handles:
            self.group.pass_on(self.handles)
        if self.collector is not None and len(results) == 1:
            (<RequestCollector>self.collector).note_lone_answer(self.number)
        deliver(self.completions, self.forms, results, None)

    def set_results_at(self, indexes, results, /):
        if self.handles:
            self.group.pass_on([self.handles[at] for at in indexes])
        deliver([self.completions[at] for at in indexes], [self.forms[at] for at in indexes], results, None)

    def set_exception(self, error, /):
        for completion in self.completions:
            complete_with(completion, copied(error))

    def set_raised(self, error, /):
        (completion,) = self.completions    # only a query that was sent alone can end with its own exception
        self.group.pass_on(self.handles)
        complete_raised(completion, error)


@cython.final
cdef class RequestCollector(ProcessBound):
    """See the stub _collector.pyi."""

    cdef object link, loop
    cdef dict open                  # by the group and the options that their calls have in common
    cdef list senders               # for each open list: the list, and the function that sends it
    cdef Py_ssize_t requests        # how many were opened
    cdef Py_ssize_t last_shared     # the number of the last request that had several calls, or overlapped the next one
    cdef bint was_alone             # whether the newest request had one call, and has its answer

    def __init__(self, link, loop):
        self.link, self.loop, self.open, self.senders = link, loop, {}, []

    @property
    def is_empty(self):
        return not self.senders

    cpdef check_loop(self):
        if self.is_forked():
            self.link.refuse_fork()
        if running_loop() is not self.loop and is_foreign(self.loop):
            raise RuntimeError(
                "this client belongs to another event loop, so nothing was sent. Call paxos.connect() in each loop, or "
                "share a client of paxos.connect_sync()"
            )

    def post(self, begin, completion, /, *arguments):
        self.check_loop()
        try:
            begin(self.link, completion, *arguments)
        except Exception as error:
            complete_with(completion, error)

    cpdef collect(self, kind, calls, send):
        if not self.senders:
            self.loop.call_soon(self.send_all)
        self.senders.append((calls, send))
        self.open[kind] = calls

    cpdef bint expects_lone_call(self) noexcept:
        return self.was_alone and self.requests - self.last_shared >= LONE_CALLS

    cdef Py_ssize_t new_number(self) noexcept:
        if not self.was_alone:
            self.last_shared = self.requests
        self.was_alone = False
        self.requests += 1
        return self.requests

    cdef note_lone_answer(self, Py_ssize_t number):
        self.was_alone |= number == self.requests

    cdef int collect_calls(self, kind, CallList calls, send) except -1:
        calls.collector, calls.number = self, self.new_number()
        self.collect(kind, calls, send)
        return 0

    cpdef send_all(self):
        cdef list senders = self.senders
        self.senders, self.open = [], {}
        for calls, send in senders:
            try:
                send()
            except Exception as error:
                complete_with(calls, error)

    cdef until(self, CallList calls, timeout):
        if calls is not None and calls.deadlines and timeout == calls.timeout:
            return calls.deadlines[0]
        until = None if calls is None or calls.untils is None else calls.untils.get(timeout)
        return self.loop.time() + seconds_of(timeout) if until is None else until


@cython.final
cdef class LoneRead:
    """See the stub _collector.pyi."""

    cdef object completion, form, link, group, timeout
    cdef RequestCollector collector
    cdef Py_ssize_t number
    cdef tuple args

    def __init__(self, link, completion, group, query, form, owner, consistency, staleness, timeout, machine):
        self.link, self.completion, self.group, self.form, self.timeout = link, completion, group, form, timeout
        self.args = machine, type_name(owner), consistency, staleness, 1, query

    cpdef call(self):
        way = read_way(self.args[2]) if self.args[2] == "stale" else LEADER
        return Call(self, self.group, "READ", self.timeout, self.args, QUERY, None, 0, way, False, (self.form,))

    cdef send(self, RequestCollector collector):
        self.collector, self.number, self.timeout = collector, collector.new_number(), max(seconds_of(self.timeout), 0)
        self.link.begin(self.call())

    def done(self):
        return self.completion.done()

    def set_result(self, answer, /):
        if self.collector is not None:
            self.collector.note_lone_answer(self.number)
        deliver([self.completion], [self.form], [answer], None)

    def set_exception(self, error, /):
        complete_with(self.completion, error)

    def set_raised(self, error, /):
        complete_raised(self.completion, error)


cdef bint _goes_alone(RequestCollector collector, completion, group) except -1:
    """Only a request for many calls can bind a handle to its group, or leave out a call that was cancelled."""
    return collector.expects_lone_call() and (not group.name or group.id) and not completion.done()


def collecting_writes(new_write):
    def execute(link, completion, group, value, key, form, owner, timeout, machine):
        cdef RequestCollector collector = link.collector
        cdef CallList calls
        if _goes_alone(collector, completion, group):
            write = new_write(link, completion, group, value, key, form, owner, timeout, machine)
            calls = write.calls
            calls.collector, calls.number = collector, collector.new_number()
            write.send()
            return
        kind = group.name, group.id, group.moves, owner, machine, key is None
        if (calls := collector.open.get(kind)) is None:
            write = new_write(link, completion, group, value, key, form, owner, timeout, machine)
            collector.collect_calls(kind, write.calls, write.send_collected)
        else:
            calls.add(completion, group, value, key, form, timeout, collector.until(calls, timeout))

    return execute


def collecting_reads(new_request):
    def read(link, completion, group, query, form, owner, consistency, staleness, timeout, machine):
        cdef RequestCollector collector = link.collector
        if _goes_alone(collector, completion, group):
            LoneRead(link, completion, group, query, form, owner, consistency, staleness, timeout, machine).send(collector)
            return
        kind = group.name, group.id, group.moves, owner, machine, consistency is SEEN or consistency, staleness
        cdef CallList calls = collector.open.get(kind)
        until, send = collector.until(calls, timeout), None
        if calls is None:
            calls, send = new_request(link, group, owner, machine, consistency, staleness)
        calls.add(completion, group, query, None, form, timeout, until)
        if send is not None:
            collector.collect_calls(kind, calls, send)

    return read
