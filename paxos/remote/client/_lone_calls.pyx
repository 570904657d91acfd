# cython: language_level=3, binding=False
"""A read of a client that shares its request with no other call. See the stub _lone_calls.pyi."""
cimport cython
from paxos.group.calls._caller cimport deliver

from paxos.group.tasks.completion import complete_raised, complete_with, nanoseconds
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind, Way, read_way
from paxos.typed.codec.classes import type_name

cdef double MOST_SECONDS = nanoseconds(float("inf")) / 1e9
cdef object QUERY = Kind.QUERY, LEADER = Way.LEADER


cpdef double seconds_of(timeout) except? -1:
    if type(timeout) is float and 0 <= <double>timeout <= MOST_SECONDS:
        return timeout
    return nanoseconds(timeout) / 1e9


@cython.final
cdef class LoneRead:
    """See the stub _lone_calls.pyi."""

    cdef object completion, form, collector, number, link, group, timeout
    cdef tuple args

    def __init__(self, link, completion, group, query, form, owner, consistency, staleness, timeout, machine):
        self.link, self.completion, self.group, self.form, self.timeout = link, completion, group, form, timeout
        self.args = machine, type_name(owner), consistency, staleness, 1, query

    cpdef call(self):
        way = read_way(self.args[2]) if self.args[2] == "stale" else LEADER
        return Call(self, self.group, "READ", self.timeout, self.args, QUERY, None, 0, way, False, (self.form,))

    def send(self, collector, number):
        self.collector, self.number, self.timeout = collector, number, max(seconds_of(self.timeout), 0)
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
