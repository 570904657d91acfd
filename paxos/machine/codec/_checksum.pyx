# cython: language_level=3
"""A checksum of a value that all correct nodes agree on. See the stub _checksum.pyi."""
cimport cython
from cpython.dict cimport PyDict_Next, PyDict_Size
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject
from cpython.unicode cimport PyUnicode_DATA, PyUnicode_KIND
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy
from paxos.machine.codec._leaves cimport encode_leaf
from paxos.machine.codec._objects cimport ContentAccess, access_of, int_bytes

import array
import sys
from collections import defaultdict
from decimal import Decimal
from fractions import Fraction
from functools import partial

from paxos.machine.codec.classes import OLD_MEMBER_NAMES, is_foreign, is_immutable, name_of_member, type_name
from paxos.machine.codec.errors import Unstorable

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)

cdef dict RENAMED = OLD_MEMBER_NAMES

cdef enum:
    MOST_LEVELS = 128       # levels; this limits the stack
    STEP_BYTES = 128        # hashing this many bytes costs about as much as visiting a value
    OBJECT_STEPS = 8        # an object or a leaf needs allocations and calls of Python code
    LEAF_STEPS = 32         # in a ChecksumWalk: a date, for example
    FRAME_STEPS = 12        # in a ChecksumWalk: a container; an object takes twice as many
    TABLE_BYTES = 1024      # skipping this many bytes of deleted dict entries costs one step
    ENTRIES_PER_STEP = 24   # skipping this many dict entries costs one step
    UNLIMITED_STEPS = 0x40000000


cdef class Checksum:
    """See the stub _checksum.pyi."""

    cdef readonly uint64_t value
    cdef readonly Py_ssize_t left
    cdef list waiting                   # only for `whole_checksum`: the values that lay too deep for the stack
    cdef PyObject *path[MOST_LEVELS]    # the containers and objects that lead to the present value

    def __init__(self, Py_ssize_t steps):
        self.left = steps

    def add(self, value):
        self.visit(value, 0)

    @cython.overflowcheck(False)
    cdef inline void mix(self, uint64_t word) noexcept:
        cdef uint64_t mixed = (self.value ^ word) + 0x9E3779B97F4A7C15ULL
        mixed = (mixed ^ (mixed >> 32)) * 0xD6E8FEB86659FD93ULL
        self.value = mixed ^ (mixed >> 29)

    cdef void mix_bytes(self, uint64_t tag, const void *data, Py_ssize_t size) noexcept:
        cdef uint64_t word
        cdef Py_ssize_t at
        self.mix(tag)
        self.mix(<uint64_t>size)
        if size // STEP_BYTES > self.left:
            size = max(self.left, 0) * STEP_BYTES
        self.left -= size // STEP_BYTES
        for at in range(0, size, 8):
            word = 0
            memcpy(&word, <const uint8_t *>data + at, <size_t>min(8, size - at))
            self.mix(word)

    cdef inline void mix_blob(self, uint64_t tag, bytes data) noexcept:
        self.mix_bytes(tag, <const char *>data, len(data))

    cdef int visit(self, object value, int depth) except -1:
        cdef int overflow = 0
        cdef long long number
        cdef double real
        cdef uint64_t word = 0
        cdef Py_ssize_t at = 0
        cdef PyObject *key
        cdef PyObject *item
        if self.left <= 0:
            return 0
        self.left -= 1
        kind = type(value)
        if kind is str:
            word = <uint64_t>PyUnicode_KIND(value)      # bytes of a character
            self.mix_bytes(word << 8 | 1, PyUnicode_DATA(value), len(<str>value) * <Py_ssize_t>word)
        elif kind is int:
            number = PyLong_AsLongLongAndOverflow(value, &overflow)
            if overflow:
                self.mix_blob(2, int_bytes(value))
            else:
                self.mix(3)
                self.mix(<uint64_t>number)
        elif kind is bytes:
            self.mix_blob(4, <bytes>value)
        elif kind is float:
            real = value
            memcpy(&word, &real, 8)
            self.mix(5)
            self.mix(word if real == real else 1)       # the sign of a computed NaN depends on the processor
        elif value is None or kind is bool:
            self.mix(6 if value is None else 7 if value else 8)
        elif not self.enters(value, depth):
            self.mix(9)
            if depth >= MOST_LEVELS and self.waiting is not None:
                self.waiting.append(value)
        elif kind is list or kind is tuple:
            self.mix(10 if kind is list else 11)
            self.mix(<uint64_t>len(value))
            self.visit_all(value, depth)
        elif kind is dict:
            self.mix(12)
            self.mix(<uint64_t>len(<dict>value))
            while self.left > 0 and PyDict_Next(value, &at, &key, &item):
                held = <object>item
                self.visit(<object>key, depth + 1)
                self.visit(held, depth + 1)
        elif isinstance(value, type):
            self.mix_blob(13, type_name(value).encode())
        else:
            self.left -= OBJECT_STEPS
            try:
                self.visit_object(value, depth)
            except Unstorable:
                self.mix(14)                            # its codec reports this value
        return 0

    cdef bint enters(self, object value, int depth) noexcept:
        """Adds a value to the path. Returns False instead if the value closes a cycle, or lies too deep."""
        cdef int level
        if depth >= MOST_LEVELS:
            return False
        for level in range(depth):
            if self.path[level] == <PyObject *>value:
                self.mix(<uint64_t>level)
                return False
        self.path[depth] = <PyObject *>value
        return True

    cdef int visit_all(self, object items, int depth) except -1:
        for each in items:
            if self.left <= 0:
                break
            self.visit(each, depth + 1)
        return 0

    cdef int visit_object(self, object value, int depth) except -1:
        cdef ContentAccess access = access_of(value)
        cdef list values = []
        self.mix_blob(15, access.name)
        if access.leaf >= 0:
            if type(value) is complex:
                return self.visit_all((value.real, value.imag), depth)
            self.mix_blob(16, encode_leaf(access.leaf, value))
            return 0
        if access.is_enum:
            if access.is_flag:
                return self.visit(value._value_, depth + 1)
            name = value._name_
            return self.visit(name_of_member(value) if name in RENAMED else name, depth + 1)
        if access.container is not None:
            if hasattr(access.container.kind, "__len__"):
                self.mix(<uint64_t>access.container.kind.__len__(value))
            if access.is_set:
                self.visit_set(value, access, depth)
            else:
                self.visit_all(access.container.items(value), depth)
        pairs = zip(access.gather(value, values), values)
        for name, each in pairs if self.waiting is None else sorted(pairs):
            self.visit(name, depth + 1)
            self.visit(each, depth + 1)
        self.mix(17)                                    # marks the end of the attributes
        return 0

    cdef int visit_set(self, object value, ContentAccess access, int depth) except -1:
        """Hashes a set. Each item gets the same step budget, so the order of the items has no effect."""
        cdef Py_ssize_t size = access.container.kind.__len__(value), left = self.left, share
        cdef uint64_t before = self.value, total = 0
        if size == 0 or left < size:
            return 0
        share = left // size
        for each in access.container.items(value):
            self.value, self.left = 0, share
            self.visit(each, depth + 1)
            total ^= self.value
            left -= share - self.left
        self.value, self.left = before, left
        self.mix(total)
        return 0


def whole_checksum(value):
    cdef Checksum checksum = Checksum(sys.maxsize)
    checksum.waiting = [value]
    while checksum.waiting:
        checksum.visit(checksum.waiting.pop(), 0)
    return checksum.value


# -- states


class TooLarge(Exception):
    """See the stub _checksum.pyi."""


NO_DEFAULT, UNKNOWN_DEFAULT = object(), object()
cdef object FACTORY = defaultdict.default_factory
cdef object TABLE_SIZE = dict.__sizeof__


cdef bint _may_call(object factory, int depth) except -1:
    """Whether a factory cannot reach the state, and so is safe to call."""
    if type(factory) is not partial or depth == 0:
        return isinstance(factory, type)
    if not isinstance(factory.func, type):
        return False
    for each in (*factory.args, *factory.keywords.values()):
        if not (_may_call(each, depth - 1) if callable(each) else is_foreign(factory.func) or is_immutable(each)):
            return False
    return True


@cython.final
cdef class ChecksumWalk:
    """See the stub _checksum.pyi."""

    cdef public Py_ssize_t left
    cdef object root
    cdef bint exact
    cdef Checksum scratch
    cdef dict open          # by address: the depth of each object on the path to the current one
    cdef dict done          # by address: the checksum
    cdef list kept          # the objects in `done`, so that no other object gets their address
    cdef dict defaults      # by the address of a factory: the default value that it returns, and the factory

    def __init__(self, root, Py_ssize_t steps, *, bint exact):
        self.root, self.left, self.exact = root, steps, exact
        self.scratch = Checksum(0)
        self.open, self.done, self.kept, self.defaults = {}, {}, [], {}

    cpdef int spend(self, Py_ssize_t steps) except -1:
        if steps > self.left:
            raise TooLarge
        self.left -= steps
        return 0

    def enter(self, value):
        if id(value) in self.open:
            return False
        self.open[id(value)] = len(self.open)
        return True

    def leave(self):
        self.open.popitem()

    def cost(self, value, Py_ssize_t most):
        cdef Py_ssize_t left = self.left, levels = len(self.open)
        self.left = most = max(0, min(most, left))
        try:
            self.whole(value)
            return most - self.left
        except TooLarge:
            return None
        finally:
            self.left = left - (most - self.left)
            self.done.clear()       # if the caller skips this value, the cost of other values must include the shared parts
            self.kept.clear()
            while len(self.open) > levels:
                self.open.popitem()

    cpdef object whole(self, object value):
        cdef list frames
        answer = self.at_once(value)
        if answer is not None:
            return answer
        frames = []         # no recursion, because a state has no limit of depth
        while True:
            if answer is None:
                self.spend(FRAME_STEPS)
                self.open[<size_t><PyObject *>value] = len(self.open)
                frames.append((value, self.parts(value)))
            owner, parts = <tuple>frames[len(frames) - 1]
            value = parts.send(answer)
            if type(value) is not Sum:
                answer = None
                continue
            answer = (<Sum>value).value
            self.open.popitem()
            self.done[<size_t><PyObject *>owner] = answer
            self.kept.append(owner)
            frames.pop()
            next(parts, None)       # exhausting a generator is faster than closing it
            if not frames:
                return answer

    cpdef uint64_t joined(self, uint64_t first, uint64_t second) noexcept:
        self.scratch.value = first
        self.scratch.mix(16)
        self.scratch.mix(second)
        return self.scratch.value

    cdef object plain(self, object value):
        self.scratch.value, self.scratch.left = 0, UNLIMITED_STEPS
        self.scratch.visit(value, 0)
        return self.scratch.value

    cdef object at_once(self, object value):
        """Returns the checksum of a value, or None if its parts must be visited."""
        cdef ContentAccess access
        kind = type(value)
        if kind is str or kind is bytes:
            self.spend(1 + len(value) // (STEP_BYTES if kind is bytes else STEP_BYTES // PyUnicode_KIND(value)))
            return self.plain(value)
        if kind is int or kind is float or kind is bool or value is None:
            self.spend(1 + (<Py_ssize_t>value.bit_length() // STEP_BYTES if kind is int else 0))
            return self.plain(value)
        self.spend(2)
        address = <size_t><PyObject *>value
        found = self.open.get(address)
        if found is not None:
            return self.joined(17, len(self.open) - <Py_ssize_t>found)
        found = self.done.get(address)
        if found is not None:
            return found
        if kind is list or kind is tuple or kind is dict or kind is Fraction:
            return None
        if not isinstance(value, type):
            try:
                access = access_of(value)
            except Unstorable:
                self.spend(8 * LEAF_STEPS)
                return 14
            if access.leaf < 0 and not access.is_enum:
                return None
        self.spend(LEAF_STEPS + (<Py_ssize_t>value.__sizeof__() // 8 if kind is Decimal else 0))
        found = self.plain(value)
        self.left -= UNLIMITED_STEPS - self.scratch.left  # charge for long leaves, such as file paths
        return found

    def parts(self, value):
        """Yields each composite part of a value, and is sent that part's checksum. Finally yields the Sum."""
        cdef ContentAccess access = None
        cdef uint64_t total, unordered = 0
        cdef list values = []
        kind = type(value)
        if kind is list or kind is tuple:
            self.afford(len(value))
            total, items = 10 if kind is list else 11, value
        elif kind is dict:
            total, items = 12, self.entries(value)
        elif kind is Fraction:
            total, items = 18, (value.numerator, value.denominator)
        else:
            self.spend(FRAME_STEPS)
            access = access_of(value)
            total, items = 0 if value is self.root else self.plain(access.name), ()
            if access.container is not None:
                self.afford_items(value, access.container.kind)
                if access.is_set:
                    items = self.in_order([(each, None) for each in access.container.items(value)])
                    for each, _ in items:
                        found = self.at_once(each)
                        if found is None:
                            found = yield each
                        unordered ^= self.joined(19, found)
                    items = ()
                elif self.exact or access.container.kind is not defaultdict:
                    items = access.container.items(value)
                elif PyDict_Size(value) and (default := self.default(value)) is not UNKNOWN_DEFAULT:
                    blank = None
                    if default is not NO_DEFAULT:
                        blank = self.at_once(default)
                        if blank is None:
                            blank = yield default
                    for key, each in self.in_order(list(dict.items(value))):
                        found = self.at_once(each)
                        if found is None:
                            found = yield each
                        if found != blank:
                            name = self.at_once(key)
                            if name is None:
                                name = yield key
                            unordered ^= self.joined(name, found)
        for each in items:
            found = self.at_once(each)
            if found is None:
                found = yield each
            total = self.joined(total, found)
        if access is not None:
            if access.has_dict:
                self.afford(4 * len(PyObject_GenericGetDict(value, NULL)))
            pairs = list(zip(access.gather(value, values), values))
            if not self.exact:
                pairs.sort(key=_name)       # code with the same schema may set the attributes in another order
            for name, each in pairs:
                self.spend(3)
                found = self.at_once(each)
                if found is None:
                    found = yield each
                total = self.joined(self.joined(total, self.plain(name)), found)
        yield Sum(self.joined(total, unordered))

    cdef int afford(self, Py_ssize_t steps) except -1:
        """Raises TooLarge early if fewer than `steps` are left."""
        if steps > self.left:
            raise TooLarge
        return 0

    cdef int afford_items(self, object value, object base) except -1:
        cdef Py_ssize_t size = base.__len__(value) if hasattr(base, "__len__") else 0
        if issubclass(base, dict):
            self.afford(4 * size)
            return self.spend(2 * size + <Py_ssize_t>TABLE_SIZE(value) // TABLE_BYTES if size else 0)
        if base is int:
            return self.afford(<Py_ssize_t>int.bit_length(value) // STEP_BYTES)
        return self.afford(size // STEP_BYTES if base in (str, bytes, bytearray, array.array) else size)

    cdef list entries(self, dict mapping):
        cdef list items = []
        if mapping:
            self.afford(2 * len(mapping))
            self.spend(<Py_ssize_t>TABLE_SIZE(mapping) // TABLE_BYTES)
            for key, each in mapping.items():
                items.append(key)
                items.append(each)
        return items

    cdef list in_order(self, list pairs):
        """Sorts pairs by their first items. In a graph with cycles, the checksums depend on the order of the visits."""
        cdef list ranks = []
        for pair in pairs:
            self.scratch.value, self.scratch.left = 0, 128
            self.scratch.visit((<tuple>pair)[0], 0)
            ranks.append(self.scratch.value)
            self.spend(4 + 2 * (128 - self.scratch.left))
        return [pairs[index] for index in sorted(range(len(pairs)), key=ranks.__getitem__)]

    cpdef object default(self, object mapping):
        factory = FACTORY.__get__(mapping)
        if factory is None:
            return NO_DEFAULT
        found = self.defaults.get(id(factory))
        if found is None:
            self.spend(2 * LEAF_STEPS)
            try:
                made = factory() if _may_call(factory, 8) else UNKNOWN_DEFAULT
            except Exception:
                made = NO_DEFAULT       # a query's lookup would fail the same way, and insert no key
            found = self.defaults[id(factory)] = made, factory
        return (<tuple>found)[0]

    def entries_from(self, mapping, Py_ssize_t position, Py_ssize_t skipped, Py_ssize_t count):
        cdef Py_ssize_t at = position
        cdef PyObject *key
        cdef PyObject *item
        cdef list items = []
        if not isinstance(mapping, dict):
            raise TypeError("a dict is expected")
        count = min(count, PyDict_Size(mapping) - skipped)      # so the deleted entries at the end are not read
        if skipped:
            self.afford(skipped // ENTRIES_PER_STEP)
        while len(items) < 2 * count and PyDict_Next(mapping, &at, &key, &item):
            if skipped > 0:
                skipped -= 1
            else:
                items.append(<object>key)
                items.append(<object>item)
        self.left -= (at - position) // ENTRIES_PER_STEP + len(items) // 8
        return items


def _name(tuple pair):
    return pair[0] if type(pair[0]) is str else ""


@cython.final
@cython.freelist(4)
cdef class Sum:
    cdef object value

    def __cinit__(self, value):
        self.value = value


def base_of(value):
    cdef ContentAccess access
    if isinstance(value, type):
        return None
    try:
        access = access_of(value)
    except Unstorable:
        return None
    return None if access.slots is None else object if access.container is None else access.container.kind


def attribute_tables(value):
    cdef ContentAccess access = access_of(value)
    cdef dict slots = {}
    for name, descriptor in access.slots:
        try:
            slots[name] = descriptor.__get__(value)
        except AttributeError:
            continue
    return slots, PyObject_GenericGetDict(value, NULL) if access.has_dict else {}, access.skipped
