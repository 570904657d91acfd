# cython: language_level=3
"""The work that is done for each call with a key, before it is proposed. See the stub _fingerprints.pyi."""
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.string cimport memcmp, memcpy

import hashlib

from paxos.codec import _canonical
from paxos.codec.errors import Malformed

cdef enum:
    DIGEST = 16

cdef object sha256 = hashlib.sha256
cdef object digest_of = type(sha256()).digest
cdef object canonical = _canonical.canonical


cdef inline int _put(char *place, bytes data) except -1:
    cdef bytes digest = digest_of(sha256(data))
    memcpy(place, <const char *>digest, DIGEST)
    return 0


cpdef bytes key_bytes(key):
    return key if isinstance(key, bytes) else str.encode(key, "utf-8", "surrogatepass")


def key_checksum(key):
    return digest_of(sha256(key_bytes(key)))[:DIGEST]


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
