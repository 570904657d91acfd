# cython: language_level=3, auto_pickle=False
"""The work that is done for each new handle, and for its first call. See lookups.py, and the stub _lookups.pyi."""
cimport cython
from paxos.native.engine._wakeups cimport complete

from paxos.errors import UnknownGroup
from paxos.group.tasks.completion import complete_raised, complete_with, nanoseconds


# Objects from a free list do not trigger the garbage collector, which would otherwise run during each burst of calls.
@cython.final
@cython.freelist(1024)
cdef class Reference:
    """See the stub _lookups.pyi."""

    cdef readonly object name, id, seen, group

    def __init__(self, name, id_=0):
        self.name, self.id, self.seen = name, id_, 0

    cpdef bind(self, id_):
        self.id = self.id or id_


@cython.final
@cython.freelist(1024)
cdef class NamedCall:
    """See the stub _lookups.pyi."""

    cdef readonly Reference reference
    cdef readonly object passes_to      # native/engine/_wakeups.pyx reads this
    cdef object lookups, begun, timeout, group_id
    cdef tuple begin                    # a function and its first arguments; `partial` would make four objects
    cdef bint confirmed

    @property
    def deadline(self):
        return self.begun + nanoseconds(self.timeout)

    @property
    def get_loop(self):
        return self.passes_to.get_loop  # only the calls of an event loop wait for a batch

    def confirm(self):
        self.confirmed = True

    cpdef attempt(self, group, timeout):
        self.reference.group, self.group_id = group, group.id
        try:
            self.begin[0](*self.begin[1:], group, self, timeout)
        except UnknownGroup as error:
            self.set_exception(error)

    def done(self):
        return self.passes_to.done()

    def set_result(self, result, /):
        self.reference.bind(self.group_id)
        complete(self.passes_to, result)

    def set_raised(self, error, /):
        self.reference.bind(self.group_id)
        complete_raised(self.passes_to, error)

    def set_exception(self, error, /):
        if isinstance(error, UnknownGroup) and not self.confirmed and not self.reference.id:
            self.reference.seen = 0
            self.lookups._ask_first_group(self)     # the group was dropped, and a new one may have its name
        else:
            complete_with(self.passes_to, error)


cdef class FastLookups:
    """See the stub _lookups.pyi."""

    cdef readonly object _groups
    cdef readonly dict _waits
    cdef object now, table, first_state, first_applier, first_chosen
    cdef dict running, failed

    def __init__(self, groups, now):
        self._groups, self.now, self._waits = groups, now, {}
        self.table, self.running, self.failed = groups.table, groups.running, groups.failed
        first = groups.first
        self.first_state, self.first_applier, self.first_chosen = first.state, first.applier, first.engine.chosen

    cdef working(self, name):
        """Returns the group with this name if it is ready for calls on this node, else None."""
        id_ = self.table.names.get(name) if type(name) is str else None
        group, row = self.running.get(id_), self.table.rows.get(id_)
        if group is None or row is None or id_ in self.failed or id_ in self.table.dropping or not group.state.serves:
            return None
        if row.start and (row.restoring or group.applied < row.start):      # it lacks its first state (rule 73)
            return None
        return group if row.everywhere or self.first_state.node_id in row.hosts else None

    def reference(self, name, id_):
        cdef Reference reference = Reference.__new__(Reference)
        group = None if id_ else self.working(name)
        if group is None:
            group = self._group_for(name, id_)
        reference.name, reference.id, reference.seen, reference.group = name, id_, 0, group
        # A chosen but unapplied instance may drop the group. The handle must then refer to the next group with this name.
        if group is not None and not self.first_state.closed and self.first_chosen() <= self.first_applier.applied + 1:
            reference.seen = group.id
        return reference

    cdef NamedCall new_call(self, Reference reference, completion, timeout, tuple begin):
        cdef NamedCall call = NamedCall.__new__(NamedCall)
        call.reference, call.passes_to, call.timeout, call.begin = reference, completion, timeout, begin
        call.lookups, call.begun = self, self.now()
        return call

    def first_attempt(self, Reference reference not None, group, completion, timeout, tuple begin not None):
        if reference.id or self._waits or group is not reference.group or not group.state.serves:
            return None
        cdef NamedCall call = self.new_call(reference, completion, timeout, begin)
        call.group_id = group.id
        return call

    def call(self, Reference reference not None, completion, timeout, begin):
        nanoseconds(timeout)            # a wrong timeout must fail at once
        cdef NamedCall call = self.new_call(reference, completion, timeout, (begin,))
        if (group := self.find(reference.name, reference.id)) is None:
            self._ask_first_group(call)
        else:
            call.attempt(group, timeout)
