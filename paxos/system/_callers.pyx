# cython: language_level=3
"""Decides whether a batch is applied, and keeps its results (rule 39). See the stub _callers.pyi."""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint64_t
from libc.string cimport memcpy
from paxos.engine._call_head cimport CallHead

from paxos.system import answers

# These limits are part of the format, because all nodes must use the same ones.
cdef enum:
    NUMBERS = 4096
    SWEEP = 1_000_000_000           # the table looks for expired callers once in this many ns
    EACH = 48                       # the bytes that a result takes besides its content

WINDOW = NUMBERS

cdef object Answer = answers.Answer
cdef object DONE = answers.Verdict.DONE
cdef object FENCED = answers.Verdict.FENCED
cdef Py_ssize_t MAX_RESULT = answers.MAX_RESULT


cdef object _stored(result):
    """Returns a copy of a result, or NOT_KEPT if a later attempt would not get the same result."""
    if result is None or (type(result) is bytes and len(<bytes>result) <= MAX_RESULT):
        return result
    if result is FENCED:
        return int(FENCED)
    data = answers.packed(result)
    return int(answers.Verdict.NOT_KEPT) if data is None else [data]


@cython.final
cdef class Batch:
    """See the stub _callers.pyi."""

    cdef bytes caller
    cdef object number
    cdef Py_ssize_t size
    cdef readonly list stored
    cdef public object given


@cython.final
cdef class Caller:
    """See the stub _callers.pyi."""

    cdef readonly uint64_t until, watermark
    cdef readonly dict batches
    cdef Py_ssize_t size


@cython.final
cdef class _Entered:
    """A batch whose values the fast path applies next."""

    cdef Batch batch
    cdef Py_ssize_t start, end
    cdef object answer


cdef class CallerStore:
    """See the stub _callers.pyi."""

    cdef readonly dict callers
    cdef readonly Py_ssize_t size
    cdef public uint64_t swept
    cdef Py_ssize_t budget
    cdef list entered

    def __cinit__(self):
        self.callers, self.entered = {}, []

    def __init__(self, Py_ssize_t budget):
        self.budget = budget

    cpdef admit(self, bytes id, uint64_t number, uint64_t watermark, uint64_t expiry, Py_ssize_t count, uint64_t time):
        cdef Batch batch
        if number < watermark or number - watermark >= NUMBERS:
            return answers.MALFORMED
        if time // SWEEP != self.swept:
            self.forget(time)
        cdef Caller caller = self.callers.get(id)
        if caller is not None:
            self.acknowledge(caller, watermark)
            if number < caller.watermark:
                return answers.ACKNOWLEDGED
            batch = caller.batches.get(number)
            if batch is not None:
                return self.repeat(batch.stored, count) if batch.given is None else batch.given
        if time > expiry:
            return answers.EXPIRED
        if caller is None:
            caller = self.add_caller(id, 0, watermark)
        caller.until = max(caller.until, expiry)
        return self.add_batch(id, number)

    cpdef Caller add_caller(self, bytes id, uint64_t until, uint64_t watermark):
        cdef Caller caller = Caller.__new__(Caller)
        caller.until, caller.watermark, caller.batches = until, watermark, {}
        self.callers[id] = caller
        return caller

    cpdef Batch add_batch(self, bytes id, number):
        cdef Batch batch = Batch.__new__(Batch)
        batch.caller, batch.number = id, number
        (<Caller>self.callers[id]).batches[number] = batch
        return batch

    cpdef keep(self, Batch batch, list results):
        self.store(batch, [_stored(result) for result in results])

    cpdef store(self, Batch batch, list stored):
        (<Batch?>batch).given = None
        cdef Caller caller = self.callers.get(batch.caller)
        if caller is None or caller.batches.get(batch.number) is not batch:
            return                  # a later record has acknowledged the batch
        batch.stored, batch.size = stored, EACH * len(stored)
        for each in stored:
            content = each[0] if type(each) is list else each
            if type(content) is bytes:
                batch.size += len(<bytes>content)
        caller.size += batch.size
        self.size += batch.size
        while self.size > self.budget:
            self.drop_results()

    cdef int drop_results(self) except -1:
        """Drops the results of the caller with the most bytes."""
        cdef Caller caller, largest = None
        cdef Batch batch
        for caller in self.callers.values():
            if largest is None or caller.size > largest.size:
                largest = caller
        for batch in largest.batches.values():
            batch.stored, batch.size = None, 0
        self.size -= largest.size
        largest.size = 0
        return 0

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
        cdef Batch batch = caller.batches.pop(number, None)
        if batch is not None:
            caller.size -= batch.size
            self.size -= batch.size
        return 0

    cdef int forget(self, uint64_t time) except -1:
        """Forgets the callers whose time is over. Only a batch causes this, so other values need not look at the table."""
        cdef Caller caller
        self.swept = time // SWEEP
        for id, caller in list(self.callers.items()):
            if caller.until < time:
                self.size -= caller.size
                del self.callers[id]
        return 0

    # -- the fast path

    def enter(self, bytes record not None, Py_ssize_t start, uint64_t time):
        cdef CallHead head
        cdef _Entered entered
        if <size_t>len(record) < sizeof(CallHead):
            raise ValueError(f"the record of a batch has {sizeof(CallHead)} bytes or more, but this one has {len(record)}")
        memcpy(&head, <const char *>record, sizeof(CallHead))
        cdef Py_ssize_t count = head.count or 1
        id = PyBytes_FromStringAndSize(<const char *>head.caller, sizeof(head.caller))
        found = self.admit(id, head.number, head.watermark, head.expiry, count, time)
        if type(found) is not Batch:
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
                if entered.answer is None:          # else this is a second copy
                    own = results[entered.start:entered.end]
                    self.keep(entered.batch, own)
                    entered.answer = Answer(DONE, own)
                found[i] = entered.answer
        return found
