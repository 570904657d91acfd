# cython: language_level=3
"""The work that the kernel does for each call. See the stub _calls.pyi."""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_AsEncodedString
from libc.string cimport memcpy

from hashlib import blake2b
from types import GenericAlias

cdef extern from *:
    "static _Thread_local void *paxos_running_call;"
    void *running "paxos_running_call"

cdef enum:
    DIGEST_BYTES = 16

# Each call with a key needs two hashes. A copy of an empty hash costs less than a call of the constructor.
cdef object new_hash = blake2b(digest_size=DIGEST_BYTES).copy


# A query lives as long as its read. Objects from the free list do not trigger the garbage collector, which would
# otherwise run during each burst of reads.
@cython.freelist(2048)
cdef class EncodedCall:
    """See the stub _calls.pyi."""

    def __init__(self, method, bytes data not None):
        self.method, self.data = method, data

    def __reduce__(self):
        return type(self), (self.method, self.data)

    def __repr__(self):
        return self.method.shown(self.data)


@cython.final
cdef class Query(EncodedCall):
    """A call of a query, ready for ``node.read(Bank.balance("alice"))``."""

    @classmethod
    def __class_getitem__(cls, item, /):
        return GenericAlias(cls, item)


def encoded_by_method(list values not None, encode):
    cdef list data = [], forms = [], distinct = []
    cdef EncodedCall last = None
    for value in values:
        if last is not None and type(value) is type(last) and (<EncodedCall>value).method is last.method:
            data.append((<EncodedCall>value).data)
        else:
            encoded, form = encode(value)
            last = <EncodedCall>value if isinstance(value, EncodedCall) else None
            data.append(encoded)
            distinct.append(value)
        forms.append(form)
    return data, forms, distinct


cdef void **running_call() noexcept:
    """Returns the place at which this thread notes the typed call that it runs. It holds NULL between calls."""
    return &running


def is_in_call():
    return running != NULL


cdef bytes _digest(bytes data):
    state = new_hash()
    state.update(data)
    return state.digest()


cdef int _put(char *target, bytes data) except -1:
    """Hashes `data`, and writes DIGEST_BYTES bytes to `target`."""
    cdef bytes digest = _digest(data)
    memcpy(target, <const char *>digest, DIGEST_BYTES)
    return 0


cpdef bytes key_bytes(key):
    if isinstance(key, bytes):
        return key if type(key) is bytes else bytes(memoryview(key))
    return PyUnicode_AsEncodedString(key, "utf-8", "surrogatepass")


def key_checksum(key):
    return _digest(key_bytes(key))


def digests(list calls not None, Py_ssize_t machine, list forms):
    cdef Py_ssize_t at, count = len(calls)
    if forms is not None and len(forms) != count:
        raise ValueError(f"{count} calls have {len(forms)} forms")
    cdef bytes found = PyBytes_FromStringAndSize(NULL, 2 * DIGEST_BYTES * count)
    cdef bytes request, beginning = b"b%d " % machine if forms is None else None
    for at in range(count):
        key, request = calls[at]
        _put(<char *>found + 2 * DIGEST_BYTES * at, key_bytes(key))
        _put(<char *>found + 2 * DIGEST_BYTES * at + DIGEST_BYTES, beginning + request if forms is None else forms[at])
    return found
