# cython: language_level=3, binding=False
"""The calls of a client that share their request with no other call. See the stub _lone_calls.pyi.

This is a fast path without a coroutine. If the first attempt of a write does not end with a result, ``resume`` hands the write to
the general code, which retries. A *form* decodes a result, and ``owner`` is the typed class of a call.
"""
cimport cython
from paxos.group.calls._caller cimport deliver
from paxos.remote.client._attempts cimport AttemptState

from paxos.errors import OutcomeUnknown
from paxos.group.tasks.completion import complete_raised, complete_with, nanoseconds
from paxos.remote.client.link import Call, class_argument
from paxos.remote.client.write_attempts import Attempts
from paxos.typed.codec.classes import type_name

cdef double MOST_SECONDS = nanoseconds(float("inf")) / 1e9


cdef double _seconds(timeout) except? -1:
    """Raises the errors of `nanoseconds`, and keeps its bounds."""
    if type(timeout) is float and 0 <= <double>timeout <= MOST_SECONDS:
        return timeout
    return nanoseconds(timeout) / 1e9


cdef class FirstWrite:
    """See the stub _lone_calls.pyi."""

    cdef readonly AttemptState attempts
    cdef readonly object completion, value, key, form
    cdef readonly tuple args
    cdef double begun
    cdef object collector, number       # None: the link has not collected the call

    def __init__(self, link, completion, group, value, key, form, owner, timeout, machine, moves=None):
        self.completion, self.value, self.key, self.form = completion, value, key, form
        self.args, self.begun = (machine, class_argument(owner)), link.loop.time()
        self.attempts = <AttemptState?>Attempts(link, group, self.begun + _seconds(timeout), key is not None, moves)

    cpdef call(self, completion):
        cdef AttemptState attempts = self.attempts
        reported = attempts.group.reported
        if reported is None or not AttemptState._is_current(attempts, reported, self.begun):
            return None
        AttemptState._set_expiry(attempts, reported, self.begun)
        name, identity = ("BATCH", attempts.name()) if self.key is None else ("KEYED", self.key)
        args = attempts.expiry, self.args[0], self.args[1], identity, self.value
        return AttemptState.call(attempts, completion, name, args, True, self.begun)

    def send(self, collector, number):
        self.collector, self.number = collector, number
        try:
            if (call := FirstWrite.call(self, self)) is not None:
                self.attempts.link.begin(call)
        except BaseException:
            self.attempts.close()
            raise
        return call is not None

    cpdef bint ends_with(self, reply) except -1:
        try:
            has_result = type(reply) is list and len(reply) == 2 and not isinstance(reply[1], Exception)
            if not has_result or AttemptState._note_limits(self.attempts, reply).limits.refused:
                return False
        except OutcomeUnknown:
            return False        # the coroutine will raise this error again
        AttemptState.close(self.attempts)
        if self.collector is not None:
            self.collector.note_lone_answer(self.number)
        deliver([self.completion], [self.form], [reply[1]], None)
        return True

    def done(self):
        return False            # even a cancelled call needs its answer, because the leader may not have run it

    def set_result(self, reply, /):
        if not FirstWrite.ends_with(self, reply):
            self.resume(reply, None)

    def set_exception(self, error, /):
        self.resume(None, error)


@cython.final
cdef class LoneRead:
    """See the stub _lone_calls.pyi."""

    cdef object completion, form, collector, number, link, group, timeout
    cdef tuple args

    def __init__(self, link, completion, group, query, form, owner, consistency, staleness, timeout, machine):
        self.link, self.completion, self.group, self.form, self.timeout = link, completion, group, form, timeout
        self.args = machine, type_name(owner), consistency, staleness, 1, query

    cpdef call(self):
        call = Call(self, self.group, "READ", self.timeout, self.args, False)
        call.forms = (self.form,)
        return call

    def send(self, collector, number):
        self.collector, self.number, self.timeout = collector, number, max(_seconds(self.timeout), 0)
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
