# cython: language_level=3, binding=False
"""Applies the write sets of a typed group, each only on the state from which it was computed (rule 86).

Nodes, replays and tools share this code. It runs no code of the user.
:mod:`paxos.typed.write_sets.write_set_maker` makes the write sets.
"""
cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t
from paxos.machine._checksums cimport Tally
from paxos.native.engine._call_head cimport CallHead, call_head_read
from paxos.native.engine._receiver cimport CallAccounting, Callers
from paxos.typed.tables._journal cimport Sections

from functools import partial
from itertools import repeat

from paxos.errors import ConfigError
from paxos.group.system import records as r
from paxos.group.system.answers import DONE, FULL, LOST, TAKEN, AnswerCode
from paxos.native.engine.engine_events import NOT_AVAILABLE_CODE, UNKNOWN_CODE, RequestEnd
from paxos.typed.bookkeeping import join_node
from paxos.typed.releases.schema_view import SchemaView

# The answer to the requests of a void write set. Another attempt of their calls may be in a valid one.
VOID = RequestEnd(UNKNOWN_CODE)
# The answer to requests that the leader has given back.
NOT_RUN = RequestEnd(NOT_AVAILABLE_CODE)
cdef bytes RECEIPT = r.RECEIPT
cdef object decode = r.decode, WriteSet = r.WriteSet, KeyedCalls = r.KeyedCalls, NO_ANSWERS = iter(())


cdef class WriteSetApplier(CallAccounting):
    """See the stub _write_set_applier.pyi."""

    cdef object _system
    cdef dict _emit
    cdef readonly object view
    cdef readonly dict states
    cdef readonly list watchers
    cdef readonly Py_ssize_t calls
    cdef public bint reads_wait

    def __init__(self, machines, system, checksum):
        self._system = system
        for machine in machines.values():
            join_node(machine)
        self.view = SchemaView(machines, checksum)
        self.states = self.view.states
        self.reads_wait, self.watchers = True, []
        self._emit = {id_: partial(system.events.add, id_) for id_ in machines}

    def take_description(self, description):
        self.reads_wait = self.view.hide_if_unfilled(description) or self.reads_wait

    def begin_restore(self):
        self.reads_wait = True

    def end_restore(self):
        self.reads_wait = not self.view.show()

    # -- CallAccounting. Only the leader runs calls, so it reports their cost in its write sets

    cdef double timeout_share(self) noexcept:
        return 0.2

    cdef Py_ssize_t calls_in(self, Py_ssize_t values) noexcept:
        return self.calls

    cdef void note_work(self, Callers callers, int64_t calls, int64_t ns) noexcept:
        pass

    cdef int tally_results(self, Tally tally, uint64_t instance, uint32_t machine, list results) except -1:
        return 0    # `_apply_write_set` has added the checksums of the rows

    # -- applying

    def apply_batch(self, instance, values):
        """Applies records, each followed by its receipts. The result of a receipt is the answer to its request."""
        cdef list results = []
        cdef bytes value
        answers, self.calls = NO_ANSWERS, 0
        for value in values:
            if value.startswith(RECEIPT):
                results.append(next(answers, VOID))     # also the receipts of a skipped write set end here
            else:
                result, found = self._apply(instance, decode(value))
                results.append(result)
                answers = iter(found)
        return results

    @cython.final
    cdef tuple _apply(self, instance, record):
        """Returns the result of a record, and the answers for its receipts."""
        if type(record) is WriteSet:
            is_valid = record.base == self._system.write_set_base
            answers = self._apply_write_set(instance, record) if is_valid else []
            for watcher in self.watchers:
                watcher(instance, record, is_valid)
            return DONE, answers
        if type(record) is r.ValuePart:
            return TAKEN if self._system.parts.add(instance, record) else LOST, ()
        if type(record) is r.JoinParts:
            whole = self._system.parts.join(record)
            return (LOST, ()) if whole is None else self._apply(instance, decode(whole))
        if type(record) is r.GiveBack:
            return DONE, repeat(NOT_RUN, record.not_run)
        raise ValueError(f"instance {instance} has a write set that cannot be read")

    @cython.final
    cdef list _apply_write_set(self, instance, write_set):
        cdef dict changed = write_set.changes
        system = self._system
        for id_, changes in changed.items():
            if id_ not in self.states:
                raise ConfigError(f"instance {instance} changes state machine {id_}, which this node does not have")
            self.states[id_].apply_changes(changes, self._emit[id_])
        system.write_set_base = write_set.id
        system.agreed.take_write_set(write_set)
        system.parts.clear()  # they are from earlier leaders, which can no longer remove them
        if changed:
            for id_, state in self.states.items():
                # Nodes compare results sooner than digests (rule 19). 63-bit numbers are the fastest to checksum.
                (<Tally?>system.results.tally).add(instance, id_, [(<Sections?>state).checksum() >> 1])
                if not state.is_shown:
                    self.reads_wait = not self.view.show()
        return [self._answer(request, write_set.steady) for request in write_set.requests]

    @cython.final
    cdef _answer(self, request, time):
        cdef CallHead head
        cdef list outcomes = request.outcomes
        cdef bytes data = request.record
        self.calls += len(outcomes)
        if outcomes and type(outcomes[len(outcomes) - 1]) is int:
            not_run = outcomes.count(AnswerCode.NOT_RUN)
            self.calls -= not_run
            if not data:
                prefix = outcomes[:len(outcomes) - not_run]
                return RequestEnd(results=[*prefix, *[AnswerCode.NOT_RUN] * not_run]) if prefix else NOT_RUN
        if not data:
            return outcomes[0] if len(outcomes) == 1 else RequestEnd(results=outcomes) if outcomes else DONE
        # The leader does not foresee what its write set lets the tables forget. If that has freed capacity, the caller retries.
        if call_head_read(request.record, &head):
            callers = self._system.callers
            answer = callers.take_outcomes(data, time, outcomes)
            return NOT_RUN if answer is FULL and callers.refusal(data, time, 0) is None else answer
        record, keys = decode(data), self._system.agreed.keys
        if not (type(record) is KeyedCalls or type(record) is r.AbandonKey) or not outcomes:
            raise ValueError(f"a write set answers the record {data[:20]!r}, which is no request")
        if type(outcomes[0]) is int and outcomes.count(AnswerCode.FULL) == len(outcomes) and keys.keys_left(record.user):
            return NOT_RUN
        if type(record) is KeyedCalls:
            return keys.take_outcomes(record, time, outcomes)
        return keys.take_abandoned(record, time, outcomes[0])


def write_sets_of(system):
    return <WriteSetApplier?>system.replication
