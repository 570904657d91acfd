# cython: language_level=3
"""The work that is done for each call with a key, before it is proposed. See the stub _fingerprints.pyi."""
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.unicode cimport PyUnicode_AsEncodedString
from libc.string cimport memcmp, memcpy

from hashlib import blake2b

from paxos.typed.codec import _canonical
from paxos.typed.codec.errors import Malformed

cdef enum:
    DIGEST_BYTES = 16

cdef object canonical = _canonical.canonical
# Each call with a key needs two hashes. A copy of an empty hash costs less than a call of the constructor.
cdef object new_hash = blake2b(digest_size=DIGEST_BYTES).copy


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


def digests(list calls not None, Py_ssize_t machine, forms):
    cdef Py_ssize_t at, count = len(calls)
    cdef bytes found = PyBytes_FromStringAndSize(NULL, 2 * DIGEST_BYTES * count)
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
                form = b"m%d " % machine + request        # this node never applies a malformed call
        _put(<char *>found + 2 * DIGEST_BYTES * at, key_bytes(key))
        _put(<char *>found + 2 * DIGEST_BYTES * at + DIGEST_BYTES, form)
    return found
