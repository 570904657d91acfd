# cython: language_level=3, binding=False
"""The steps of each attempt of a write at a client, and its usual first attempt. See the stub _attempts.pyi."""
from libc.stdint cimport int64_t
from paxos.group.calls._caller cimport Numbers, Ticket
from paxos.remote.client._collector cimport CallList

import os
import struct
from time import time

from paxos.errors import OutcomeUnknown, error_repr
from paxos.group.calls.deadlines import batch_length
from paxos.group.system import caller_table
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client._lone_calls import seconds_of
from paxos.remote.client._session import Call
from paxos.remote.client.failures import LEADER_WRITE_SECONDS, Kind, Way
from paxos.remote.client.handles import LeaseClasses, ReportedLimits, class_argument
from paxos.remote.rpc import rpcs
from paxos.remote.rpc._packing import size_if_bytes
from paxos.remote.rpc.replies import LIMITS, NAME, Limits

FIRST_ATTEMPT_SECONDS = 2.0

cdef int64_t MARGIN_NS = caller_table.MARGIN_NS, MAX_EXPIRY_NS = caller_table.MAX_EXPIRY_NS
cdef Py_ssize_t KEY_BYTES = 36      # what a key adds to a batch in the log
cdef object pack_name = NAME.pack, unpack_limits = LIMITS.unpack
cdef object MIXED_BATCH = Kind.MIXED_BATCH, FIRST_ATTEMPT = Kind.FIRST_ATTEMPT, ATTEMPT = Kind.ATTEMPT
cdef object OWN = Way.OWN, LEADER = Way.LEADER


def bad_reply(why):
    return judged(OutcomeUnknown(f"{rpcs.BAD_REPLY}: {why}"), Verdict.FINAL)


cpdef usable_limits(link, group, bint has_keys, moves, double now):
    reported = group.reported
    # Without a connection, ask for new limits: the next node may be in a restored cluster, where an unsent write can run.
    if reported is None or link.router.own(group.name) is None:
        return None
    if reported.moves != link.cluster_identity.moves or moves not in (None, reported.moves):
        return None
    if has_keys and 2e9 * (now - <double>reported.at) >= reported.limits.key_expiry - reported.limits.now:
        return None
    return reported


cpdef note_limits(link, group, reply, double begun, moves):
    try:
        limits = Limits(*unpack_limits(reply[0] if type(reply) is list else None))
    except (struct.error, TypeError, LookupError) as error:
        raise bad_reply(error_repr(error)) from None
    if not limits.values or not limits.advised_values:
        raise bad_reply("its limits allow no value")
    reported = ReportedLimits(limits, begun, link.cluster_identity.moves if moves is None else moves)
    group.reported = reported
    return reported


cpdef expiry_for(reported, bint has_keys, double until, double now):
    cdef double left = max(until - now, 0), gone = now - <double>reported.at
    limits = reported.limits
    expiry = limits.now + (<int64_t>(gone * 1e9) + min(<int64_t>(left * 1e9) + MARGIN_NS, MAX_EXPIRY_NS))
    return min(expiry, limits.key_expiry) if has_keys else expiry       # so a later abandon() expires later


cpdef tuple batch_limits(limits, bint has_keys, Py_ssize_t waiting):
    cdef Py_ssize_t size = limits.size, count = min(limits.values, batch_length(limits.advised_values, waiting))
    if has_keys:                    # the keys may take up to half of the batch
        count = max(min(count, size // 2 // KEY_BYTES), 1)
        size -= count * KEY_BYTES
    return size, count


cpdef Ticket open_ticket(link, bint has_keys):
    if has_keys:
        return Ticket.__new__(Ticket)
    cdef Numbers numbers = <Numbers?>link.numbers
    simulated = getattr(link.loop, "random_bytes", None)     # a simulated loop has its own time, and seeded bytes
    random_bytes = simulated or os.urandom
    numbers.part_from_copies(link.loop.time() if simulated else time(), random_bytes)
    return numbers.next_ticket(None) or numbers.next_ticket(random_bytes(16))


cpdef batch_call(completion, group, tuple args, Ticket ticket, keys, list values, expiry, moves, double timeout, double left,
                 double least, bint is_mixed, bint has_begun):
    # If the leader dies, the retry of a call with a key loses a large result.
    way = OWN if keys or type(args[1]) is LeaseClasses or least < LEADER_WRITE_SECONDS else LEADER
    if keys:
        rpc, args = "KEYED", (expiry, *args, *keys, *values)
    else:
        name = pack_name((<Ticket?>ticket).series.id, ticket.number, ticket.series.watermark)
        rpc, args = "BATCH", (expiry, *args, name, *values)
    kind = MIXED_BATCH if is_mixed else ATTEMPT if timeout > FIRST_ATTEMPT_SECONDS else FIRST_ATTEMPT
    return Call(completion, group, rpc, timeout, args, kind, moves, left - timeout, way, has_begun)


cdef class FirstWrite:
    """See the stub _attempts.pyi."""

    cdef readonly object link, owner, moves, expiry
    cdef readonly CallList calls
    cdef readonly tuple args
    cdef readonly Ticket ticket
    cdef readonly double begun

    def __init__(self, link, completion, group, value, key, form, owner, timeout, machine, moves=None):
        self.link, self.owner, self.moves, self.args = link, owner, moves, (machine, class_argument(owner))
        self.begun = link.loop.time()
        self.calls = CallList(group, "" if group.id else group.name)
        self.calls.add(completion, group, value, key, form, timeout, self.begun + seconds_of(timeout))

    cpdef call(self, completion):
        cdef CallList calls = self.calls
        cdef Numbers numbers = <Numbers?>self.link.numbers
        cdef bint has_keys = len(calls.keys) > 0
        group = calls.group
        cdef str scope = group.name
        if calls.name or len(calls.untils) > 1 or numbers.has_cancelled(scope):
            return None
        if (reported := usable_limits(self.link, group, has_keys, self.moves, self.begun)) is None:
            return None
        if len(calls.values) > 1:
            size, count = batch_limits(reported.limits, has_keys, len(calls.values))
            if not calls.fits(size, count):
                return None
        cdef double until = calls.deadlines[0], left = max(until - self.begun, 0)
        self.expiry, self.moves = expiry_for(reported, has_keys, until, self.begun), reported.moves
        self.ticket = open_ticket(self.link, has_keys)
        if numbers.hold(self.ticket, calls.completions, scope):
            self.close()
            return None
        return batch_call(completion, group, self.args, self.ticket, calls.keys, calls.values, self.expiry, self.moves,
                          min(left, <double>FIRST_ATTEMPT_SECONDS), left, left, False, False)

    cpdef send(self):
        try:
            if (call := FirstWrite.call(self, self)) is not None:
                self.link.begin(call)
        except BaseException:
            self.close()
            raise
        if call is None:
            self.start()

    def send_collected(self):
        self.begun = self.link.loop.time()
        FirstWrite.send(self)

    cpdef close(self):
        if self.ticket is not None:
            (<Numbers?>self.link.numbers).close(self.ticket)

    cpdef bint ends_with(self, reply) except -1:
        if type(reply) is not list or len(reply) != len(self.calls.values) + 1:
            return False
        cdef list results = reply[1:]
        if size_if_bytes(results) < 0 and any([isinstance(each, Exception) for each in results]):
            return False
        try:
            if note_limits(self.link, self.calls.group, reply, self.begun, self.moves).limits.refused:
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
