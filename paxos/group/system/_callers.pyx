# cython: language_level=3
"""Decides whether a batch is applied, and keeps its results (rule 39). See the stub _callers.pyi.

This is Raft's table of client sessions. caller_table.py explains it, and its terms: caller, batch, watermark and expiry. Each
user has a *share* of the table. If the results exceed their budget, the largest user loses those of a large caller. To find that
caller without sorting, the callers are grouped by *rank*: the bit length of the size of their results.
"""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint64_t
from paxos.native.engine._call_head cimport CallHead, call_head_read

from collections import OrderedDict, defaultdict
from hashlib import blake2b
from heapq import heappop, heappush

from paxos.group.system import answers

# These limits are part of the format, because all nodes must use the same ones.
cdef enum:
    WINDOW_NUMBERS = 4096
    CALLERS_AT_ONCE = 16            # a batch checks at most this many callers for expiry
    SHARE_DIVISOR = 8               # a user must leave 1/SHARE_DIVISOR of the capacity to others. Operators get as much extra
    PREFIX_BYTES = 5                # bytes before the id in a caller's name: the role, and a checksum of the user
    RESULT_OVERHEAD_BYTES = 48      # the overhead of a stored result, in bytes

cdef enum:
    NODE, USER, OPERATOR            # the roles

WINDOW_BATCHES = WINDOW_NUMBERS
NODES = bytes(PREFIX_BYTES)

cdef object Answer = answers.Answer
cdef object DONE = answers.AnswerCode.DONE
cdef object FENCED = answers.AnswerCode.FENCED
cdef object NOT_RUN = answers.AnswerCode.NOT_RUN


cdef object _stored(result, Py_ssize_t most_bytes):
    """Returns the stored form of a result, or NOT_KEPT if the result cannot be reproduced exactly for a retry."""
    if result is None or (type(result) is bytes and len(<bytes>result) <= most_bytes):
        return result
    if result is FENCED:
        return int(FENCED)
    data = answers.packed(result, most_bytes)
    return int(answers.AnswerCode.NOT_KEPT) if data is None else [data]


def client_name(bytes user not None, bint operator, bytes secret not None):
    role = bytes([OPERATOR if operator else USER])
    return role + blake2b(user).digest()[:PREFIX_BYTES - 1] + blake2b(secret).digest()[:16 - PREFIX_BYTES]


cdef inline bytes _id_in(bytes name):
    if len(name) != 16:
        raise ValueError(f"the name of a caller must have 16 bytes, but it is {name!r}")
    return PyBytes_FromStringAndSize(<const char *>name + <int>PREFIX_BYTES, 16 - PREFIX_BYTES)  # a slice takes much longer


cdef bytes _read(bytes data, CallHead *record):
    """Reads the record of a batch, and returns the name of its caller."""
    if not call_head_read(data, record):
        raise ValueError(f"{data[:20]!r} is not the record of a batch")
    return PyBytes_FromStringAndSize(<const char *>record.caller, sizeof(record.caller))


cdef inline bint _has_capacity(Py_ssize_t own, Py_ssize_t total, Py_ssize_t limit, int role) except -1:
    """Returns whether a user may take another slot. The user holds `own` of the `total` occupied slots."""
    if role == OPERATOR:
        limit += limit // SHARE_DIVISOR
    return role == NODE or own < (SHARE_DIVISOR - 1) * (limit - total)


@cython.final
cdef class _Share:
    """The slots and bytes of one user in the table. The nodes count as one user."""

    cdef Py_ssize_t callers, batches, size
    cdef object ranks               # the ids of the callers by their `rank`, the oldest first


@cython.final
cdef class CallerBatch:
    """See the stub _callers.pyi."""

    cdef bytes caller
    cdef object number
    cdef Py_ssize_t size
    cdef readonly list stored
    cdef public object given
    cdef public Py_ssize_t ran, not_run


@cython.final
cdef class Caller:
    """See the stub _callers.pyi."""

    cdef readonly bytes name
    cdef readonly uint64_t until, due, watermark
    cdef readonly dict batches
    cdef bytes id
    cdef _Share share
    cdef Py_ssize_t size
    cdef int rank                   # `size` has at most this many bits. Lowered lazily, so most batches leave `ranks` alone


@cython.final
cdef class _Entered:
    """A batch that the fast path is about to apply."""

    cdef CallerBatch batch
    cdef Py_ssize_t start, end
    cdef object answer


cdef class CallerStore:
    """See the stub _callers.pyi."""

    cdef readonly dict callers
    cdef readonly Py_ssize_t size, batches, most_callers, most_batches
    cdef Py_ssize_t budget
    cdef dict shares
    cdef list queue                 # a heap with (due, id) of each caller
    cdef list entered
    # With many groups, each object that a batch visits causes a cache miss. These two fields save seven misses.
    cdef uint64_t first_due         # no caller needs an expiry check before this time
    cdef Caller last                # the caller of the last batch, or None

    def __cinit__(self):
        self.callers, self.shares, self.queue, self.entered = {}, {}, [], []

    def __init__(self, Py_ssize_t budget, Py_ssize_t most_callers, Py_ssize_t most_batches):
        self.budget, self.most_callers, self.most_batches = budget, most_callers, most_batches

    cpdef admit(self, bytes name, uint64_t number, uint64_t watermark, uint64_t expiry, Py_ssize_t count, uint64_t time):
        if number < watermark or number - watermark >= WINDOW_NUMBERS:
            return answers.MALFORMED
        earlier = self.earlier(name, number, watermark, count, time)
        if earlier is not None:
            return earlier
        if time > expiry:
            return answers.EXPIRED
        if not self.has_capacity(name, self.last, 0):
            return answers.FULL
        return self.add(name, number, watermark, expiry)

    @cython.final
    cdef inline object earlier(self, bytes name, uint64_t number, uint64_t watermark, Py_ssize_t count, uint64_t time):
        """Takes a watermark, and sets `last`. Returns the answer if the batch is not new."""
        cdef CallerBatch batch
        if self.first_due < time:
            self.forget(time)
        if self.last is None or self.last.name != name:
            self.last = self.callers.get(_id_in(name))
        cdef Caller caller = self.last
        if caller is not None:
            self.acknowledge(caller, watermark)
            if number < caller.watermark:
                return answers.ACKNOWLEDGED
            batch = caller.batches.get(number)
            if batch is not None:
                return self.repeat(batch, count) if batch.given is None else batch.given
        return None

    @cython.final
    cdef inline CallerBatch add(self, bytes name, uint64_t number, uint64_t watermark, uint64_t expiry):
        """Adds a batch for which `earlier` has just returned None."""
        cdef Caller caller = self.last
        if caller is None:
            caller = self.add_caller(name, expiry, expiry, watermark)
        caller.until = max(caller.until, expiry)
        return self.add_batch(caller, number)

    cdef bint has_capacity(self, bytes name, Caller caller, Py_ssize_t pending) except -1:
        """Returns whether the table has capacity for a new batch. The slot of a caller includes one batch."""
        if caller is not None:
            return not caller.batches or _has_capacity(caller.share.batches, self.batches + pending, self.most_batches, name[0])
        cdef _Share share = self.shares.get(name[:PREFIX_BYTES])
        return _has_capacity(0 if share is None else share.callers, len(self.callers) + pending, self.most_callers, name[0])

    def refusal(self, bytes data not None, uint64_t time, Py_ssize_t pending):
        cdef CallHead record
        cdef bytes name = _read(data, &record)
        cdef Caller caller = self.callers.get(_id_in(name))
        if record.number < record.watermark or record.number - record.watermark >= WINDOW_NUMBERS:
            return answers.AnswerCode.MALFORMED
        if caller is not None and (record.number < caller.watermark or record.number in caller.batches):
            return answers.AnswerCode.REPEATED
        if time > record.expiry:
            return answers.AnswerCode.EXPIRED
        if caller is not None and record.watermark > caller.watermark and caller.watermark in caller.batches:
            return None             # it frees a slot
        return None if self.has_capacity(name, caller, pending) else answers.AnswerCode.FULL

    def take_outcomes(self, bytes data not None, uint64_t time, list outcomes not None):
        cdef CallHead record
        cdef bytes name = _read(data, &record)
        if not outcomes or (type(outcomes[0]) is int and outcomes[0] == answers.AnswerCode.MALFORMED):
            return answers.MALFORMED
        earlier = self.earlier(name, record.number, record.watermark, len(outcomes), time)
        if type(outcomes[0]) is int and outcomes[0] != NOT_RUN:
            # The table may have forgotten a repeated batch, which has then expired.
            return earlier or (answers.FULL if outcomes[0] == answers.AnswerCode.FULL else answers.EXPIRED)
        if earlier is not None:
            raise ValueError(f"a write set runs batch {record.number} of a caller for the second time")
        cdef CallerBatch batch = self.add(name, record.number, record.watermark, record.expiry)
        if type(outcomes[len(outcomes) - 1]) is not int:
            self.keep(batch, outcomes)
            return Answer(DONE, outcomes)
        batch.ran = [type(each) for each in outcomes].index(int)
        batch.not_run = len(outcomes) - batch.ran
        self.keep(batch, outcomes[:batch.ran])
        return answers.answer_of(outcomes[:batch.ran] + [NOT_RUN] * batch.not_run)

    cpdef Caller add_caller(self, bytes name, uint64_t until, uint64_t due, uint64_t watermark):
        cdef Caller caller = Caller.__new__(Caller)
        caller.until, caller.due, caller.watermark, caller.batches = until, due, watermark, {}
        caller.name, caller.id, caller.share = name, _id_in(name), self.shares.get(name[:PREFIX_BYTES])
        if caller.share is None:
            caller.share = self.shares[name[:PREFIX_BYTES]] = _Share()
            caller.share.ranks = defaultdict(OrderedDict)
        caller.share.callers += 1
        self.callers[caller.id] = caller
        heappush(self.queue, (due, caller.id))
        self.first_due = min(self.first_due, due)
        return caller

    cpdef CallerBatch add_batch(self, Caller caller, number):
        cdef CallerBatch batch = CallerBatch.__new__(CallerBatch)
        batch.caller, batch.number = (<Caller?>caller).id, number
        caller.batches[number] = batch
        self.count(caller, 1, 0)
        return batch

    @cython.final
    cdef inline int count(self, Caller caller, Py_ssize_t batches, Py_ssize_t size) except -1:
        """Adds `batches` and `size` (bytes of results) to the counters of a caller, of its user, and of the table."""
        caller.size += size
        caller.share.size += size
        self.size += size
        caller.share.batches += batches
        self.batches += batches
        return 0

    cpdef keep(self, CallerBatch batch, list results):
        self.store(batch, [_stored(result, self.budget) for result in results])

    cpdef store(self, CallerBatch batch, list stored):
        (<CallerBatch?>batch).given = None
        cdef Caller caller = self.last
        if caller is None or caller.id is not batch.caller:
            caller = self.callers.get(batch.caller)
        if caller is None or caller.batches.get(batch.number) is not batch:
            return                  # a later record has acknowledged the batch
        batch.stored, batch.size = stored, RESULT_OVERHEAD_BYTES * len(stored)
        for each in stored:
            content = each[0] if type(each) is list else each
            if type(content) is bytes:
                batch.size += len(<bytes>content)
        self.count(caller, 0, batch.size)
        if caller.size >> caller.rank:
            self.set_rank(caller)
        while self.size > self.budget:
            self.drop_results()

    cdef int set_rank(self, Caller caller) except -1:
        ranks = caller.share.ranks
        if caller.rank:
            del ranks[caller.rank][caller.id]
            if not ranks[caller.rank]:
                del ranks[caller.rank]
        caller.rank = (<object>caller.size).bit_length()
        if caller.rank:
            ranks[caller.rank][caller.id] = None
        return 0

    cdef int drop_results(self) except -1:
        """Evicts the results of the largest user's highest-ranked caller. If that caller's rank is stale, only corrects it."""
        cdef _Share share, largest = None
        for share in self.shares.values():
            if largest is None or share.size > largest.size:
                largest = share
        id = next(iter(largest.ranks[max(largest.ranks)]))
        cdef Caller caller = self.callers[id]
        if caller.size >> (caller.rank - 1):
            self.drop_results_of(caller)
        return self.set_rank(caller)

    cdef int drop_results_of(self, Caller caller) except -1:
        cdef CallerBatch batch
        for batch in caller.batches.values():
            batch.stored, batch.size = None, 0
        return self.count(caller, 0, -caller.size)

    def drop_all_results(self):
        for caller in self.callers.values():
            self.drop_results_of(caller)

    cdef int acknowledge(self, Caller caller, uint64_t watermark) except -1:
        if watermark <= caller.watermark:
            return 0
        if watermark - caller.watermark <= <uint64_t>len(caller.batches):
            while caller.watermark < watermark:
                self.drop_batch(caller, caller.watermark)
                caller.watermark += 1
        else:
            for number in [each for each in caller.batches if each < watermark]:
                self.drop_batch(caller, number)
            caller.watermark = watermark
        return 0

    cdef int drop_batch(self, Caller caller, number) except -1:
        cdef CallerBatch batch = caller.batches.pop(number, None)
        if batch is not None:
            self.count(caller, -1, -batch.size)
        return 0

    cdef int forget(self, uint64_t time) except -1:
        """Forgets some expired callers. Only batches trigger this cleanup, so other values need not look at the table."""
        cdef Caller caller
        for _ in range(CALLERS_AT_ONCE):
            if not self.queue or <uint64_t>(<tuple>self.queue[0])[0] >= time:
                break
            id = heappop(self.queue)[1]
            caller = self.callers[id]
            if caller.until >= time:
                caller.due = caller.until
                heappush(self.queue, (caller.due, id))
                continue
            del self.callers[id]
            self.count(caller, -len(caller.batches), -caller.size)
            self.set_rank(caller)
            caller.share.callers -= 1
            if not caller.share.callers:
                del self.shares[caller.name[:PREFIX_BYTES]]
        self.first_due, self.last = self.queue[0][0] if self.queue else 0, None
        return 0

    # -- the fast path

    def enter(self, bytes record not None, Py_ssize_t start, uint64_t time):
        cdef CallHead head
        cdef _Entered entered
        name = _read(record, &head)
        cdef Py_ssize_t count = head.count or 1
        found = self.admit(name, head.number, head.watermark, head.expiry, count, time)
        if type(found) is not CallerBatch:
            self.entered.append(found)
            return False
        entered = _Entered.__new__(_Entered)
        entered.batch, entered.start, entered.end = found, start, start + count
        entered.batch.given = entered
        self.entered.append(entered)
        return True

    def leave(self, list results not None):
        cdef list found = self.entered
        cdef _Entered entered
        cdef Py_ssize_t i
        self.entered = []
        for i in range(len(found)):
            if type(found[i]) is _Entered:
                entered = found[i]
                if entered.answer is None:          # otherwise this is a duplicate of the same batch
                    own = results[entered.start:entered.end]
                    self.keep(entered.batch, own)
                    entered.answer = Answer(DONE, own)
                found[i] = entered.answer
        return found
