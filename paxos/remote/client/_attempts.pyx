# cython: language_level=3, binding=False
"""The steps of each attempt of a write at a client, and its usual first attempt. See the stub _attempts.pyi."""
from libc.stdint cimport int64_t, uint64_t
from paxos.group.calls._caller cimport Numbers, Ticket
from paxos.remote.client._collector cimport CallList, seconds_of
from paxos.remote.rpc._packing cimport Limits, read_limits, size_if_bytes

import os
from time import time

from paxos.errors import OutcomeUnknown
from paxos.group.calls.deadlines import batch_length
from paxos.group.system import caller_table
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client._session import Call
from paxos.remote.client.failures import LEADER_WRITE_SECONDS, Kind, Way
from paxos.remote.client.handles import LeaseClasses, class_argument
from paxos.remote.rpc import rpcs

FIRST_ATTEMPT_SECONDS = 2.0

cdef int64_t MARGIN_NS = caller_table.MARGIN_NS, MAX_EXPIRY_NS = caller_table.MAX_EXPIRY_NS
cdef Py_ssize_t KEY_BYTES = 36      # what a key adds to a batch in the log
cdef object MIXED_BATCH = Kind.MIXED_BATCH, FIRST_ATTEMPT = Kind.FIRST_ATTEMPT, ATTEMPT = Kind.ATTEMPT
cdef object OWN = Way.OWN, LEADER = Way.LEADER


def bad_reply(why):
    return judged(OutcomeUnknown(f"{rpcs.BAD_REPLY}: {why}"), Verdict.FINAL)


cpdef Limits usable_limits(link, group, bint has_keys, moves, double now):
    cdef Limits limits = group.reported
    if limits is None or limits.moves != <Py_ssize_t>link.cluster_identity.moves:
        return None
    if moves is not None and limits.moves != <Py_ssize_t>moves:
        return None
    return None if has_keys and 2e9 * (now - limits.at) >= <double>limits.key_expiry - <double>limits.now else limits


cpdef Limits note_limits(link, group, reply, double begun, moves):
    head = reply[0] if type(reply) is list and reply else None
    cdef Limits limits = read_limits(head, begun, link.cluster_identity.moves if moves is None else moves)
    if limits is None:
        raise bad_reply("it does not begin with the limits")
    if not limits.values or not limits.advised_values:
        raise bad_reply("its limits allow no value")
    group.reported = limits
    return limits


cpdef expiry_for(Limits limits, bint has_keys, double until, double now):
    cdef double left = max(until - now, 0), gone = now - limits.at
    expiry = <object>limits.now + <object>(<int64_t>(gone * 1e9) + min(<int64_t>(left * 1e9) + MARGIN_NS, MAX_EXPIRY_NS))
    return min(expiry, <object>limits.key_expiry) if has_keys else expiry       # so a later abandon() expires later


cpdef tuple batch_limits(Limits limits, bint has_keys, Py_ssize_t waiting):
    cdef Py_ssize_t size = limits.size, count = min(limits.values, batch_length(limits.advised_values, waiting))
    if has_keys:                    # the keys may take up to half of the batch
        count = max(min(count, size // 2 // KEY_BYTES), 1)
        size -= count * KEY_BYTES
    return size, count


cpdef Ticket open_ticket(Numbers numbers, loop, bint has_keys, double now):
    if has_keys:
        return Ticket.__new__(Ticket)
    simulated = getattr(loop, "random_bytes", None)     # a simulated loop has its own time, and seeded bytes
    random_bytes = simulated or os.urandom
    numbers.part_from_copies(now if simulated else <double>time(), random_bytes)
    return numbers.next_ticket(None) or numbers.next_ticket(random_bytes(16))


cdef bytes _name_of(Ticket ticket):
    cdef uint64_t[2] numbers = [ticket.number, ticket.series.watermark]
    return ticket.series.id + (<char *>numbers)[:sizeof(numbers)]       # `NAME` of rpc/replies.py


cpdef batch_call(completion, group, tuple args, Ticket ticket, keys, list values, expiry, moves, double timeout, double left,
                 double least, bint is_mixed, bint has_begun):
    # If the leader dies, the retry of a call with a key loses a large result.
    way = OWN if keys or type(args[1]) is LeaseClasses or least < LEADER_WRITE_SECONDS else LEADER
    args = (expiry, *args, *keys) if keys else (expiry, args[0], args[1], _name_of(ticket))
    kind = MIXED_BATCH if is_mixed else ATTEMPT if timeout > FIRST_ATTEMPT_SECONDS else FIRST_ATTEMPT
    return Call(completion, group, "KEYED" if keys else "BATCH", timeout, args + tuple(values), kind, moves, left - timeout,
                way, has_begun)


cdef class FirstWrite:
    """See the stub _attempts.pyi."""

    cdef readonly object link, owner, moves, expiry
    cdef readonly CallList calls
    cdef readonly tuple args
    cdef readonly Ticket ticket
    cdef readonly double begun
    cdef Numbers numbers
    cdef object loop

    def __init__(self, link, completion, group, value, key, form, owner, timeout, machine):
        self.link, self.owner, self.args = link, owner, (machine, class_argument(owner))
        self.numbers, self.loop = link.numbers, link.loop
        self.begun = self.loop.time()
        self.calls = CallList(group, "" if group.id else group.name)
        self.calls.add(completion, group, value, key, form, timeout, self.begun + seconds_of(timeout))

    cpdef call(self):
        cdef CallList calls = self.calls
        cdef Numbers numbers = self.numbers
        cdef bint has_keys = len(calls.keys) > 0
        group = calls.group
        cdef str scope = group.name
        if calls.name or calls.untils or numbers.has_cancelled(scope):
            return None
        cdef Limits limits = usable_limits(self.link, group, has_keys, None, self.begun)
        if limits is None:
            return None
        if len(calls.values) > 1:
            size, count = batch_limits(limits, has_keys, len(calls.values))
            if not calls.fits(size, count):
                return None
        cdef double until = calls.deadlines[0], left = max(until - self.begun, 0)
        self.expiry, self.moves = expiry_for(limits, has_keys, until, self.begun), limits.moves
        self.ticket = open_ticket(numbers, self.loop, has_keys, self.begun)
        if numbers.hold(self.ticket, calls.completions, scope):
            self.close()
            return None
        return batch_call(self, group, self.args, self.ticket, calls.keys, calls.values, self.expiry, self.moves,
                          min(left, <double>FIRST_ATTEMPT_SECONDS), left, left, False, False)

    cpdef send(self):
        try:
            call = None if self.link.closed else FirstWrite.call(self)
            if call is not None and (connection := self.link.router.choose(call)) is not None:
                call.made_at = self.begun
                return connection.send(call)
        except BaseException:
            self.close()
            raise
        self.close()
        self.start()

    def send_collected(self):
        self.link.collector.check_loop()
        self.begun = self.loop.time()
        FirstWrite.send(self)

    cpdef close(self):
        if self.ticket is not None:
            self.numbers.close(self.ticket)

    cpdef bint ends_with(self, reply) except -1:
        if type(reply) is not list or len(<list>reply) != len(self.calls.values) + 1:
            return False
        cdef list results = (<list>reply)[1:]
        if size_if_bytes(results) < 0 and any([isinstance(each, Exception) for each in results]):
            return False
        try:
            if note_limits(self.link, self.calls.group, reply, self.begun, self.moves).refused:
                return False
        except OutcomeUnknown:
            return False            # the retry loop will raise this error again
        FirstWrite.close(self)
        self.calls.set_result(results)
        return True

    def done(self):
        return False                # even a cancelled call needs its answer, because later writes wait for it

    def is_cancelled(self):
        return self.calls.done()

    def set_result(self, reply, /):
        if not FirstWrite.ends_with(self, reply):
            self.resume().set_result(reply)

    def set_exception(self, error, /):
        self.resume().set_exception(error)
