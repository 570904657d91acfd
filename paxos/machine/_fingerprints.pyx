# cython: language_level=3
"""The work that is done for each call with a key, before it is proposed. See the stub _fingerprints.pyi."""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_AsEncodedString
from libc.stdint cimport uint64_t
from libc.string cimport memcmp, memcpy, memset

from hashlib import blake2b

from paxos.machine.codec import _canonical
from paxos.machine.codec.errors import Malformed

cdef enum:
    DIGEST = 16
    BLOCK = 128
    SHORT = 2048            # bytes. hashlib gets longer data, because it lets other threads run meanwhile

cdef object canonical = _canonical.canonical

# -- BLAKE2b (RFC 7693). For short data, hashlib takes twice as long. Each call of `execute` with a key needs two hashes.

cdef uint64_t IV[8]
IV[:] = [0x6A09E667F3BCC908ULL, 0xBB67AE8584CAA73BULL, 0x3C6EF372FE94F82BULL, 0xA54FF53A5F1D36F1ULL,
         0x510E527FADE682D1ULL, 0x9B05688C2B3E6C1FULL, 0x1F83D9ABFB41BD6BULL, 0x5BE0CD19137E2179ULL]
# For each round: the order of the words, as hexadecimal digits.
cdef uint64_t SIGMA[10]
SIGMA[:] = [0x0123456789ABCDEFULL, 0xEA489FD61C02B753ULL, 0xB8C052FDAE367194ULL, 0x7931DCBE265A40F8ULL,
            0x905724AFE1BC683DULL, 0x2C6A0B834D75FE19ULL, 0xC51FED4A0763928BULL, 0xDB7EC13950F4862AULL,
            0x6FE9B308C2D714A5ULL, 0xA2847615FB9E3CD0ULL]


@cython.overflowcheck(False)
cdef inline uint64_t _rotated(uint64_t word, int bits) noexcept:
    return (word >> bits) | (word << (64 - bits))


@cython.overflowcheck(False)
cdef inline void _mix(uint64_t *v, int a, int b, int c, int d, const uint64_t *words, uint64_t digits) noexcept:
    v[a] += v[b] + words[digits >> 4 & 15]
    v[d] = _rotated(v[d] ^ v[a], 32)
    v[c] += v[d]
    v[b] = _rotated(v[b] ^ v[c], 24)
    v[a] += v[b] + words[digits & 15]
    v[d] = _rotated(v[d] ^ v[a], 16)
    v[c] += v[d]
    v[b] = _rotated(v[b] ^ v[c], 63)


cdef void _compress(uint64_t *state, const uint64_t *words, uint64_t hashed, bint last) noexcept:
    cdef uint64_t v[16]
    cdef uint64_t order
    cdef int i
    for i in range(8):
        v[i], v[i + 8] = state[i], IV[i]
    v[12] ^= hashed
    if last:
        v[14] = ~v[14]
    for i in range(12):
        order = SIGMA[i % 10]
        _mix(v, 0, 4, 8, 12, words, order >> 56)
        _mix(v, 1, 5, 9, 13, words, order >> 48)
        _mix(v, 2, 6, 10, 14, words, order >> 40)
        _mix(v, 3, 7, 11, 15, words, order >> 32)
        _mix(v, 0, 5, 10, 15, words, order >> 24)
        _mix(v, 1, 6, 11, 12, words, order >> 16)
        _mix(v, 2, 7, 8, 13, words, order >> 8)
        _mix(v, 3, 4, 9, 14, words, order)
    for i in range(8):
        state[i] ^= v[i] ^ v[i + 8]


cdef int _put(char *target, bytes data) except -1:
    """Writes the hash of `data`, which has DIGEST bytes."""
    cdef uint64_t state[8]
    cdef uint64_t words[16]
    cdef size_t size = <size_t>len(data), hashed = 0, part
    if size > SHORT:
        data = blake2b(data, digest_size=DIGEST).digest()
        memcpy(target, <const char *>data, DIGEST)
        return 0
    memcpy(state, IV, sizeof(state))
    state[0] ^= 0x01010000 | DIGEST
    while True:
        part = min(size - hashed, <size_t>BLOCK)
        memset(words, 0, BLOCK)
        memcpy(words, <const char *>data + hashed, part)
        hashed += part
        _compress(state, words, hashed, hashed == size)
        if hashed == size:
            memcpy(target, state, DIGEST)
            return 0


# -- keys and requests


cpdef bytes key_bytes(key):
    if isinstance(key, bytes):
        return key if type(key) is bytes else bytes(memoryview(key))
    return PyUnicode_AsEncodedString(key, "utf-8", "surrogatepass")


def key_checksum(key):
    cdef bytes found = PyBytes_FromStringAndSize(NULL, DIGEST)
    _put(<char *>found, key_bytes(key))
    return found


def digests(list calls not None, Py_ssize_t machine, forms):
    cdef Py_ssize_t at, count = len(calls)
    cdef bytes found = PyBytes_FromStringAndSize(NULL, 2 * DIGEST * count)
    cdef bytes request, form, head = None
    cdef bytes beginning = (b"b%d " if forms is None else b"c%d ") % machine
    layout_of = None if forms is None else forms.layout_of
    name = labels = None
    for at in range(count):
        key, request = calls[at]
        if forms is None:
            form = beginning + request
        else:
            if not head or len(request) < len(head) or memcmp(<const char *>request, <const char *>head, len(head)) != 0:
                head = request[:request.find(b")") + 1]
                name, labels = forms.head_of(head)
                name = beginning + name
            try:
                form = canonical(request, len(head), name, labels, layout_of)
            except Malformed:
                form = b"m%d " % machine + request        # this node applies no such call
        _put(<char *>found + 2 * DIGEST * at, key_bytes(key))
        _put(<char *>found + 2 * DIGEST * at + DIGEST, form)
    return found
