# cython: language_level=3
"""Encodes calls canonically. See the stub _canonical.pyi, and "Fingerprints" in docs/internals/value-format.md.

Two calls with equal arguments get the same *form*, whatever the order of their keywords, dict keys or set items. A retry with an
idempotency key is compared by the hash of this form. fingerprints.py supplies the *labels*, the encoded names of the parameters
and fields.
"""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp

from hashlib import sha256

from paxos.typed.codec.errors import Malformed

cdef enum:
    # The same bytes as in _values.pyx
    NONE = 0x80
    FALSE, TRUE, INT, BIG_INT, FLOAT, STR, BYTES, TUPLE, LIST, DICT, OBJECT, LEAF, MEMBER, CLASS, SHARED, AGAIN, DEFAULT

cdef enum:
    MOST_LEVELS = 400   # deeper than any valid call
    LONGEST_CONTAINER_BYTES = 64  # a longer container is replaced by its hash, so outer levels do not copy it again


def canonical_forms(head_of, layout_of, Py_ssize_t machine, list calls not None):
    cdef bytes call, head = None
    cdef list forms = []
    name = labels = None
    for _, call in calls:
        if not head or len(call) < len(head) or memcmp(<const char *>call, <const char *>head, len(head)) != 0:
            head = call[:call.find(b")") + 1]
            name, labels = head_of(head)
            name = b"c%d " % machine + name
        try:
            forms.append(_canonical(call, len(head), name, labels, layout_of))
        except Malformed:
            forms.append(b"m%d " % machine + call)        # no leader runs a malformed call
    return forms


cdef bytes _canonical(bytes call, Py_ssize_t start, bytes name, tuple labels, layout_of):
    cdef CanonicalWalk walk = CanonicalWalk.__new__(CanonicalWalk)
    if not 0 <= start <= len(call):
        raise Malformed("the bytes end early")
    walk.at = <const uint8_t *><const char *>call + start
    walk.end = <const uint8_t *><const char *>call + len(call)
    walk.layout_of = layout_of
    cdef list parts = walk.named(labels, 0)
    if walk.at != walk.end:
        raise Malformed("more bytes follow the value")
    parts.insert(0, name)
    return b"".join(parts)


@cython.final
@cython.internal
cdef class CanonicalWalk:
    """Reads the values of one call without building objects. Each form that it returns is self-delimiting."""

    cdef const uint8_t *at
    cdef const uint8_t *end
    cdef object layout_of
    cdef list layouts

    cdef inline int skip(self, uint64_t size) except -1:
        if size > <uint64_t>(self.end - self.at):
            raise Malformed("the bytes end early")
        self.at += size
        return 0

    cdef inline int byte(self) except -1:
        self.skip(1)
        return (self.at - 1)[0]

    @cython.overflowcheck(False)
    cdef uint64_t number(self) except? 0xFFFFFFFFFFFFFFFFULL:
        cdef uint64_t number = 0
        cdef int shift, byte
        for shift in range(0, 64, 7):
            byte = self.byte()
            number |= <uint64_t>(byte & 0x7F) << shift
            if byte < 0x80:
                return number
        raise Malformed("a number is too long")

    cdef inline bytes since(self, const uint8_t *start):
        return PyBytes_FromStringAndSize(<const char *>start, self.at - start)

    cdef list named(self, tuple labels, int depth):
        """Reads arguments or attributes. Leaves out those at their default, and those whose label is None."""
        cdef list parts = []
        for label in labels:
            if self.at != self.end and self.at[0] == DEFAULT:
                self.at += 1
                self.skip(self.number())
                continue
            form = self.value(depth)
            if label is not None:
                parts.append(<bytes?>label + form)
        parts.sort()
        return parts

    cdef list items(self, uint64_t count, int together, int depth):
        """Reads `count` items. Sorts them if `together` is 1, and sorts them as pairs if it is 2."""
        cdef list parts = []
        while count:                # each value takes at least a byte, so the input bounds this loop even if `count` is wrong
            parts.append(self.value(depth))
            count -= 1
        if together == 2:
            parts = [key + item for key, item in zip(parts[::2], parts[1::2])]
        if together:
            parts.sort()
        return parts

    cdef bytes value(self, int depth):
        cdef const uint8_t *start = self.at
        cdef int tag = self.byte()
        if tag == STR or tag == BYTES or tag == BIG_INT or tag == CLASS:
            self.skip(self.number())
        elif tag == INT:
            self.number()
        elif tag == FLOAT:
            self.skip(8)
        elif tag == LEAF:
            self.byte()
            self.skip(self.number())
        elif tag == MEMBER:
            self.skip(self.number())
            self.skip(self.number())
        elif tag > TRUE:
            if depth > MOST_LEVELS:
                raise Malformed("a value is nested too deeply")
            return _short(self.container(tag, depth + 1))
        return self.since(start)

    cdef bytes container(self, int tag, int depth):
        cdef const uint8_t *start = self.at - 1
        cdef uint64_t number = self.number()
        if tag == OBJECT:
            return self.instance(number, depth)
        if (tag != TUPLE and tag != LIST and tag != DICT) or number > <uint64_t>(self.end - self.at):
            raise Malformed("a value is not valid")
        head = self.since(start)
        return head + b"".join(self.items(2 * number, 2, depth) if tag == DICT else self.items(number, 0, depth))

    cdef bytes instance(self, uint64_t number, int depth):
        cdef const uint8_t *start
        cdef uint64_t size
        if self.layouts is None:
            self.layouts = []
        if number == <uint64_t>len(self.layouts):
            size = self.number()
            start = self.at
            self.skip(size)
            self.layouts.append(self.layout_of(self.since(start)))
        elif number > <uint64_t>len(self.layouts):
            raise Malformed("an object names no layout")
        name, together, labels = self.layouts[number]
        cdef list parts = [b"\x8b", name]
        if together is not None:
            start = self.at
            size = self.number()
            if together == 2 and size % 2:
                raise Malformed("a key has no value")
            parts.append(self.since(start))
            parts += self.items(size, together, depth)
        parts += self.named(<tuple?>labels, depth)
        parts.append(b"\xfe")       # no label begins with this byte
        return b"".join(parts)


cdef bytes _short(bytes form):
    return form if len(form) <= LONGEST_CONTAINER_BYTES else b"\xff" + sha256(form).digest()
