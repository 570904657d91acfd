# cython: language_level=3, auto_pickle=False
"""Resolves the name of a group for a new handle, and retries the handle's first call if that group was dropped.

A name can be dropped and created again, and the new group has a new id. The *first group* replicates the table of names and
ids, and this node's copy may be out of date. So a call first tries the group that the local table names:

    a local group has the name --yes--> attempt --answer--> the handle is bound to the id of that group for good
          | no                             | UnknownGroup, and the handle is not bound yet
          v                                v
    catch up with the first group (a linearizable read) --> one last attempt, or an error

This file has the fast path. The subclass `Lookups` in lookups.py has the slow path, and defines three methods that are called
here: `_group_for` and `find` search the local table, and `_ask_first_group` catches up and then attempts the call.
The stub _lookups.pyi documents the public attributes and methods.
"""
cimport cython
from paxos.native.engine._wakeups cimport complete

from paxos.errors import UnknownGroup
from paxos.group.tasks.completion import complete_raised, complete_with, nanoseconds


# Objects from a free list do not trigger the garbage collector, which would otherwise run during each burst of calls.
@cython.final
@cython.freelist(1024)
cdef class Reference:
    """See the stub _lookups.pyi."""

    # id:    the group to which the handle is bound. 0: none yet.
    # group: the local group that was found last. It is only a guess while `id` is 0.
    # seen:  the id that the name had when the handle was made, or 0 if unsure. If that group ends before the first call,
    #        node/calls/local_group.py binds the handle to it, so the handle does not move on to a successor.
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
    cdef object lookups, begun, timeout, group_id   # group_id: the group of the current attempt
    cdef tuple begin                    # a function and its first arguments; `partial` would make four objects
    cdef bint confirmed                 # the table has caught up for this call, so UnknownGroup is final

    @property
    def deadline(self):
        return self.begun + nanoseconds(self.timeout)

    @property
    def get_loop(self):
        # group/calls/_batches.pyx tests for this attribute to recognize the calls of an event loop, which it batches.
        # So the AttributeError of any other completion must pass through.
        return self.passes_to.get_loop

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
    # first_*: the status, the applier and the count of chosen instances of the first group.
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
        # A restored group begins with a checkpoint at the instance `row.start`. It takes no calls until a majority and
        # this node have that checkpoint (rule 73).
        if row.start and (row.restoring or group.applied < row.start):
            return None
        return group if row.everywhere or self.first_state.node_id in row.hosts else None

    def reference(self, name, id_):
        cdef Reference reference = Reference.__new__(Reference)
        group = None if id_ else self.working(name)
        if group is None:
            group = self._group_for(name, id_)
        reference.name, reference.id, reference.seen, reference.group = name, id_, 0, group
        # A chosen but unapplied instance may drop the group. The handle must then refer to the next group with this name.
        # `first_chosen()` is a count and `applied` is an index from 0, so the test means that all chosen ones are applied.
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
