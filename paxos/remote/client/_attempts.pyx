# cython: language_level=3, binding=False
"""The steps of each attempt of a write at a client. :mod:`paxos.remote.client.write_attempts` explains them, and retries.

``reported`` has the group's time and limits from the last reply. A write gets its *expiry* from them: the group's steady time
after which it must not run. A *ticket* numbers a write without a key, so that the group detects a repeat. ``moves`` counts the
client's moves to a restored cluster. A *mixed* batch has calls with different deadlines.
"""
from libc.stdint cimport int64_t
from paxos.group.calls._caller cimport Numbers

import os
import struct

from paxos.errors import OutcomeUnknown, error_repr
from paxos.group.system import caller_table
from paxos.group.tasks.retry import Retry
from paxos.remote.client.link import Call, ReportedLimits
from paxos.remote.rpc.replies import NAME, Limits
from paxos.remote.rpc import rpcs

# The first attempt times out after this many seconds without progress, so a hung node leaves time to try the others. After an
# attempt that has taken long, the next attempt gets twice as much time.
FIRST_ATTEMPT_SECONDS = 2.0

cdef int64_t MARGIN_NS = caller_table.MARGIN_NS, MAX_EXPIRY_NS = caller_table.MAX_EXPIRY_NS
cdef object pack_name = NAME.pack, read_limits = Limits.of


cdef class AttemptState:
    """See the stub _attempts.pyi."""

    def __init__(self, link, group, until, bint keyed, moves=None, bint is_rest=False):
        self.link, self.group, self._keyed, self.moves = link, group, keyed, moves
        self.retry, self._is_rest, self._length = Retry(until), is_rest, FIRST_ATTEMPT_SECONDS

    def span(self, deadlines):
        *self._earlier, last = sorted(set(deadlines))
        self.retry.end_at(last)
        self.mixed = bool(self._earlier)

    cpdef bint _is_current(self, reported, double now) except -1:
        # Without a connection, ask for new limits: the next node may be in a restored cluster, where an unsent write can run.
        moves = reported.moves
        if not self.link.reaches(self.group) or moves != self.link.cluster_identity.moves or self.moves not in (None, moves):
            return False
        return not self._keyed or 2e9 * (now - <double>reported.at) < reported.limits.key_expiry - reported.limits.now

    cpdef _set_expiry(self, reported, double now):
        cdef double left = max(<double>self.retry.until - now, 0), gone = now - <double>reported.at
        limits = reported.limits
        expiry = limits.now + (<int64_t>(gone * 1e9) + min(<int64_t>(left * 1e9) + MARGIN_NS, MAX_EXPIRY_NS))
        self.expiry = min(expiry, limits.key_expiry) if self._keyed else expiry     # so a later abandon() expires later
        self.moves = reported.moves
        return limits

    cpdef call(self, reply, str name, tuple args, bint changes, double now):
        cdef double last = self.retry.until, until = last, deadline
        if self._earlier and self.retry.doubt:      # the node must not repeat a call whose caller has given up (rule 64)
            for deadline in self._earlier:
                if deadline > now:
                    until = deadline
                    break
        cdef double left = max(until - now, 0), timeout = min(left, self._length)
        self._begun, self._cut_short = now, until < last
        # A first attempt soon ends by itself. Until then, its answer may bring a result that is too large for a retry.
        cdef bint is_long = timeout > FIRST_ATTEMPT_SECONDS
        return Call(reply, self.group, name, timeout, args, changes, self.moves, left - timeout, self.mixed and changes, is_long)

    cpdef _note_limits(self, reply):
        try:
            limits = read_limits(reply[0] if type(reply) is list else None)
        except (struct.error, TypeError, LookupError) as error:
            raise OutcomeUnknown(f"{rpcs.BAD_REPLY}: {error_repr(error)}") from None
        if not limits.values or not limits.advised_values:
            raise OutcomeUnknown(f"{rpcs.BAD_REPLY}: its limits allow no value")
        reported = ReportedLimits(limits, self._begun, self.link.cluster_identity.moves if self.moves is None else self.moves)
        self.group.reported = reported
        return reported

    cpdef bytes name(self):
        cdef Numbers numbers = <Numbers?>self.link.numbers
        if self._ticket is None:
            # A simulated loop derives its bytes from the seed.
            self._ticket = numbers.next_ticket(None) or numbers.next_ticket(getattr(self.link.loop, "random_bytes", os.urandom)(16))
        return pack_name(self._ticket.series.id, self._ticket.number, self._ticket.series.watermark)

    cpdef close(self):
        if self._ticket is not None:
            (<Numbers?>self.link.numbers).close(self._ticket)
            self._ticket = None
