# cython: language_level=3
"""The work that is done for each call with a key, before it is proposed. See the stub _fingerprints.pyi."""
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.string cimport memcmp, memcpy

import hashlib

from paxos.codec import _canonical
from paxos.codec.errors import Malformed

cdef enum:
    DIGEST = 16

# A copy of an empty hash is made faster than a new hash.
cdef object new_hash = hashlib.sha256().copy
cdef object canonical = _canonical.canonical


cdef bytes _hashed(bytes head, bytes data):
    state = new_hash()
    if head is not None:
        state.update(head)
    state.update(data)
    return state.digest()


cpdef bytes key_bytes(key):
    return key if isinstance(key, bytes) else str.encode(key, "utf-8", "surrogatepass")


def key_checksum(key):
    return _hashed(None, key_bytes(key))[:DIGEST]


def digests(list calls not None, Py_ssize_t machine, forms):
    cdef Py_ssize_t at, count = len(calls)
    cdef bytes found = PyBytes_FromStringAndSize(NULL, 2 * DIGEST * count)
    cdef bytes request, digest, form, head = None
    cdef bytes usual = (b"b%d " if forms is None else b"c%d ") % machine
    layout_of = None if forms is None else forms.layout_of
    name = labels = None
    for at in range(count):
        key, request = calls[at]
        digest = _hashed(None, key_bytes(key))
        memcpy(<char *>found + 2 * DIGEST * at, <const char *>digest, DIGEST)
        if forms is None:
            digest = _hashed(usual, request)
        else:
            if not head or len(request) < len(head) or memcmp(<const char *>request, <const char *>head, len(head)) != 0:
                head = request[:request.find(b")") + 1]
                name, labels = forms.head_of(head)
            try:
                form = canonical(request, len(head), name, labels, layout_of)
            except Malformed:
                digest = _hashed(b"m%d " % machine, request)        # this node applies no such call
            else:
                digest = _hashed(usual, form)
        memcpy(<char *>found + 2 * DIGEST * at + DIGEST, <const char *>digest, DIGEST)
    return found
