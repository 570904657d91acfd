# cython: language_level=3
"""The targets `segments`, `resp` and `service`. Their decoders make Python objects, so these targets hold the GIL."""
import traceback

from cpython.buffer cimport PyBUF_READ
from cpython.memoryview cimport PyMemoryView_FromMemory
from libc.stdint cimport uint8_t, uint32_t, uint64_t, uintptr_t
from libc.stdlib cimport free

from fuzz._harness cimport Input, require, take, take_into
from paxos.native.log._log_format cimport RECORD_HEAD_BYTES, SEGMENT_MIN_BYTES, Segment, log_aligned, log_blocks, log_seed
from paxos.native.protocol._codec cimport crc32c
from paxos.native.protocol._types cimport BLOCK_BYTES, RECORD_WRITE, Record, RecordWrite, xzalloc

from paxos.native.log._recovery import recover
from paxos.remote.server._resp_parser import ProtocolError, RequestReader
from support.kv_paths import compare_commands, compare_machines


cdef uint32_t _seal_segment(uint8_t *data, size_t size, uint32_t chain, uint64_t shift) noexcept:
    """Repairs all crcs of a segment, and returns the last one. A crc field with an odd number stays wrong.

    `shift` is added to the number of the segment in all fields, because the fuzzer cannot change them all at once.
    """
    cdef Segment *h = <Segment *>data
    cdef uint32_t seed = log_seed(h.inc_hi, h.inc_lo, h.number + shift)
    cdef size_t at = BLOCK_BYTES
    cdef Record *r
    h.number += shift
    h.oldest += shift
    h.durable += shift * h.size
    h.previous = chain + h.previous % 2
    h.crc = crc32c(0, data + 8, BLOCK_BYTES - 8) + h.crc % 2
    while at + RECORD_HEAD_BYTES <= size:
        r = <Record *>(data + at)
        if r.type == 0 or r.size > size - at - RECORD_HEAD_BYTES:
            at = log_blocks(at + 1)
            continue
        if r.type == RECORD_WRITE and r.size == sizeof(RecordWrite):
            r.instance += shift * h.size
            (<RecordWrite *>(r + 1)).durable += shift * h.size
            (<RecordWrite *>(r + 1)).oldest += shift
        r.previous = chain + r.previous % 2
        chain = crc32c(seed, data + at + 4, RECORD_HEAD_BYTES - 4 + r.size)
        r.crc = chain + r.crc % 2
        at += RECORD_HEAD_BYTES + log_aligned(r.size)
    return chain


cdef _recover(Input *i):
    """The input has up to 3 segments. It gives only the first bytes of some blocks, because a log is mostly zeros."""
    cdef uint8_t *made[3]
    cdef size_t count = 0, size, at, k, _
    cdef uint32_t chain = 0
    cdef uint64_t shift = take(i, 8)
    cdef dict files = {}
    while i.size and count < 3:
        number = take(i, 1) + shift
        size = (SEGMENT_MIN_BYTES + take(i, 3)) % (2 * SEGMENT_MIN_BYTES)
        made[count] = <uint8_t *>xzalloc(size)
        for _ in range(take(i, 1)):
            at = min(take(i, 1) * BLOCK_BYTES, size)
            take_into(i, made[count] + at, min(take(i, 1), size - at))
        if size >= BLOCK_BYTES:
            chain = _seal_segment(made[count], size, chain, shift)
        files[number] = PyMemoryView_FromMemory(<char *>made[count], size, PyBUF_READ)
        count += 1
    found = recover(files)
    for k in range(found.legible):
        found.record(k)
    require(found.outcome in ("good", "torn") or not (found.records or found.erase or found.drop),
            b"a corrupt log gives no records, and nothing in it is erased")
    for number, offset, length in found.erase + found.rewrite:
        require(BLOCK_BYTES <= offset < offset + length <= len(files[number]), b"a repair stays within its segment")
    for number, offset, _length in found.erase:
        require((number, offset) >= found.cut, b"only bytes after the end of the log are erased")
    for k in range(count):
        free(made[k])


cdef list _commands(const char *data, size_t size, size_t step, size_t most):
    """Returns the commands of a connection whose bytes arrive `step` at a time. None stands for an error."""
    cdef list found = []
    cdef size_t at = 0
    reader = RequestReader(1024)
    try:
        while at < size:
            reader.feed(data[at:min(at + step, size)])
            at += step
            found += reader.commands(most)
            while reader.more:
                found += reader.commands(most)
            require(reader.held <= min(at, size), b"a connection holds no more bytes than it has sent")
    except ProtocolError:
        found.append(None)
    return found


cdef _parse(Input *i):
    """The first byte of the input says how the other bytes are split."""
    cdef size_t step = 1 + take(i, 1)
    cdef const char *data = <const char *>i.data
    require(_commands(data, i.size, i.size, 1024) == _commands(data, i.size, step, 1),
            b"the commands do not depend on how their bytes arrive")


cdef _serve(Input *i):
    """The input is what a client sends, or values of the log with "|" between them."""
    cdef bytes data = (<const char *>i.data)[:i.size]
    compare_commands(data)
    if not data.startswith(b"*"):
        compare_machines(data.split(b"|"))


cdef int _run(object (*target)(Input *), Input i) noexcept with gil:
    try:
        target(&i)
    except Exception:
        traceback.print_exc()
        require(False, b"a decoder raises only its own errors")
    return 0


cdef int segments(const uint8_t *data, size_t size) noexcept nogil:
    return _run(_recover, Input(data, size))


cdef int resp(const uint8_t *data, size_t size) noexcept nogil:
    return _run(_parse, Input(data, size))


cdef int service(const uint8_t *data, size_t size) noexcept nogil:
    return _run(_serve, Input(data, size))


TARGETS = {"segments": <uintptr_t>segments, "resp": <uintptr_t>resp, "service": <uintptr_t>service}
