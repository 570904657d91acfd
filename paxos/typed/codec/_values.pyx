# cython: language_level=3
"""Writes values as bytes, and reads them. docs/internals/value-format.md describes the bytes; see also _values.pyi.

Neither direction recurses more than MOST_LEVELS. The content of a deeper container is queued, and written after the top-level
value. So the reader creates each container first, and fills it later. That also restores reference cycles.

Each value begins with a byte for its type. ``Writer`` and ``Reader`` work in one of four modes; see ``Mode``. The terms:

    layout      the plan for the objects of one class with one set of attributes. A subclass of ``Codec`` makes it
    leaf        an immutable value with a fixed encoding, such as a date; see leaves.py
    container   a built-in class whose content is a list of items, such as set; see containers.py
    shared      a mutable object that occurs twice. SHARED marks its first occurrence, and AGAIN refers to it by its number
    guide       the annotated types of the parts of a container, so that a new call is refused before a wrong part is built
    form        in a row, the recorded order of the fields of a class. A *hidden* field is one that this release lacks
    filler      in a row, the value for a field that the writer's class has lacked
"""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.dict cimport PyDict_Next
from cpython.list cimport PyList_GET_ITEM, PyList_SetItem
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.object cimport Py_TYPE, PyObject, PyObject_GenericGetAttr, PyObject_GenericSetAttr, PyTypeObject
from cpython.ref cimport Py_INCREF, Py_XDECREF
from cpython.tuple cimport PyTuple_GET_ITEM, PyTuple_GetItem, PyTuple_New, PyTuple_SET_ITEM
from cpython.unicode cimport PyUnicode_DATA, PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy, memmove
from paxos.typed.codec._cache cimport Cache
from paxos.typed.codec._leaves cimport decode_leaf, encode_leaf
from paxos.typed.codec._objects cimport ContentAccess, access_of, int_bytes

import json
from collections import defaultdict, deque
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from json.encoder import encode_basestring_ascii

import msgspec

from paxos.typed.codec import _shapes, classes, containers, leaves
from paxos.typed.codec.errors import Malformed, MissingResource, TooDeep, TooLarge, Unknown, Unstorable
from paxos.typed.codec.sentinels import as_member, from_member
from paxos.typed.codec.set_order import in_order
from paxos.typed.codec.urls import url_prefix

cdef extern from "Python.h":
    object PyType_GenericAlloc(PyTypeObject *cls, Py_ssize_t items)
    PyTypeObject PyBaseObject_Type
    bint PyUnicode_IS_ASCII(object text)
    Py_ssize_t references "Py_REFCNT"(PyObject *value)
    object PyObject_GenericGetDict(object value, void *context)
    int PyObject_GenericSetDict(object target, object value, void *context) except -1

cdef enum:
    # The bytes below NONE are the numbers from 0 to 127.
    NONE = 0x80
    FALSE, TRUE, INT, BIG_INT, FLOAT, STR, BYTES, TUPLE, LIST, DICT, OBJECT, LEAF, MEMBER, CLASS, SHARED, AGAIN, DEFAULT
    FIELD, END, NOTHING     # only in rows

# The values are literals, because Cython cannot compile an operator in an enum when overflow checks are on.
cdef enum:
    MOST_LEVELS = 100
    TAG_BYTES = 3               # bytes before a field of a row that differs from its default
    MOST_COPIES = 0x100000      # of repeated lists, dicts and objects in the arguments of a call
    MOST_DIGITS = 4300          # of a number in a new call. Python has the same limit for int(text), which takes quadratic time
    LONGEST_LEAF_BYTES = 0x4000  # bytes, in a new call. Making a Fraction or a URL takes quadratic time
    FEW_KEYS = 64               # so many texts or numbers are cheap to insert, whatever their hashes are
    MEAN_PROBES = 100           # the slots of a dict that a key in a new call may try, on average
    MOST_NEIGHBOURS = 9         # the slots that a set tries after each of those
    MOST_KEY_VALUES = 0x400000  # values
    CACHED_LAYOUTS = 1024       # layouts in a codec
    LONGEST_CACHED_BYTES = 0x4000  # bytes of a layout
    CACHED_SET_COUNT = 8        # sets of the given fields of a pydantic model, in a layout
    LONGEST_SET_BYTES = 0x800   # of each such set
    LONGEST_NAMES_BYTES = 0x200  # of each of the 1,024 texts in DIFFERENCES
    KEY_LEVELS = 1000           # of tuples in a key
    OBJECT_LEVELS = 5           # the nesting levels charged for one object in a key, because hashing it needs Python frames
    LARGEST_BYTES = 0x8000000   # of a call, a result or a row. No reply and no write set has room for more
    ROW_LEVELS = 100000         # of a row that a command changes. It is a multiple of MOST_LEVELS
    INNER_DEFAULTS_BYTES = 0x10000  # bytes of the defaults that the objects within one default leave out

cdef enum Mode:
    CALL            # the arguments of a new call, which have limits; see call_codec.py
    ARGUMENTS       # those of a call that a node has checked, and defaults
    RESULT, ROW

MOST_BYTES = <int>LARGEST_BYTES
FIELD_TAG = bytes([FIELD])
NO_VALUE = bytes([NOTHING])

#: A placeholder for an unread item. None would not do: the garbage collector stops tracking a tuple that holds only None.
cdef list UNREAD = []
#: Many commands return None, a bool or a small number. Such a result needs no Writer and no Reader.
cdef tuple OF_ONE_BYTE = (*range(<int>NONE), None, False, True)
cdef tuple ONE_BYTE = tuple([bytes([byte]) for byte in range(len(OF_ONE_BYTE))])
#: The canonical NaN. It is needed because the bits of a computed NaN depend on the processor.
cdef bytes ONE_NAN = bytes.fromhex("000000000000f87f")
cdef object ABSENT = _shapes.ABSENT
cdef tuple NO_ARGUMENTS = (), NO_NAMES = ()
cdef object BY_ADDRESS = object.__hash__
cdef object DICTS = containers.CONTAINERS[dict], DEFAULT_DICTS = containers.CONTAINERS[defaultdict]
cdef tuple FROZEN_DICTS = containers.FROZEN_DICTS
cdef object TOO_LARGE = pow(<object>10, <object>MOST_DIGITS)
cdef int LEAVES = len(leaves.LEAVES), URL = leaves.URLS[0], MULTI_HOST_URL = leaves.URLS[1]
cdef str FIELDS_SET = classes.FIELDS_SET
#: For the JSON in a row: the names in which pydantic's set of fields differs from the written fields.
cdef Cache DIFFERENCES = Cache()
cdef object HAS_CLASS = "has a class as a value, which a call cannot carry. Pass a name, or a member of an enum"


@cython.final
cdef class Layout:
    """See the stub _values.pyi."""

    def __init__(self, cls, container, bytes text not None, tuple names not None, tuple setters not None, tuple defaults,
                 tuple resets not None, adapt=None, tuple positions=None):
        if len(setters) != len(names) or (defaults is not None and len(defaults) != len(names)):
            raise ValueError("a layout needs an entry for each name")
        self.cls, self.container, self.text, self.names, self.setters = cls, container, text, names, setters
        self.defaults, self.resets, self.adapt = defaults, resets, adapt
        self.positions, self.renames, self.tuple_size = positions, {}, len(classes.tuple_fields(cls))
        self.fields_set, self.fields_sets = names.index(FIELDS_SET) if FIELDS_SET in names else -1, ()
        self.is_struct = issubclass(cls, msgspec.Struct)

    def renaming(self, dict renames not None):
        self.renames = renames
        return self

    def for_row(self, tuple tags not None, tuple fillers not None):
        if not len(self.defaults) == len(tags) == len(self.names):
            raise ValueError("a layout needs an entry for each name")
        self.tags, self.fillers = tags, fillers
        if not hasattr(self.cls, FIELDS_SET):
            self.fields_set = -1
        self.is_value = classes.is_value(self.cls)
        return self


cdef int _cache_fields_set(Layout model, object names, const uint8_t *start, const uint8_t *end) except -1:
    if end - start <= LONGEST_SET_BYTES:
        model.fields_sets = (frozenset(names), start[:end - start]), *model.fields_sets[:CACHED_SET_COUNT - 1]
    return 0


def set_attribute(target, name, setter, value):
    _set(target, None, name, setter, value)


cdef inline int _set(object target, dict own, object name, object setter, object value) except -1:
    if setter is None and own is not None:      # the __dict__ of the target
        own[name] = value
    elif setter is None:
        PyObject_GenericSetAttr(target, name, value)        # makes no dict, so the object stays small
    elif setter is True:
        PyObject_GenericGetDict(target, NULL)[name] = value
    elif Py_TYPE(setter).tp_descr_set == NULL:
        raise TypeError(f"the setter of {name} is no descriptor")
    else:
        Py_TYPE(setter).tp_descr_set(setter, target, value)
    return 0


cdef inline int _only_byte(object value) except -2:
    """Returns the encoding of a value if it is a single byte, and otherwise -1."""
    cdef int overflow
    if type(value) is not int:
        return NONE if value is None else TRUE if value is True else FALSE if value is False else -1
    cdef int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow)        # -1 after an overflow
    return <int>number if 0 <= number < NONE else -1


cdef class Codec:
    """See the stub _values.pyi."""

    def __cinit__(self):
        self._written, self._read, self._members, self.hiding = {}, Cache(), Cache(), ()

    cdef Layout written(self, object value, tuple names):
        cdef tuple last = self._written.get(type(value))
        if last is not None and last[0] is names:       # saves the time to hash the names
            return <Layout>last[1]
        key = type(value), names
        layout = self._written.get(key)
        if layout is None:
            if len(self._written) >= CACHED_LAYOUTS:
                self._written.clear()
            layout = self._written[key] = <Layout?>self.layout_to_write(value, names)
        self._written[type(value)] = names, layout
        return <Layout>layout

    def encode_arguments(self, bytes head not None, tuple values not None, tuple defaults):
        return new_writer(self, ARGUMENTS).arguments(head, values, defaults)

    def encode_call(self, bytes head not None, tuple values not None, tuple defaults):
        return new_writer(self, CALL).arguments(head, values, defaults)

    def decode_arguments(self, bytes data not None, Py_ssize_t start, tuple wanted not None):
        return new_reader(self, ARGUMENTS, data, start).arguments(wanted, None, None)

    def decode_call(self, bytes data not None, Py_ssize_t start, tuple wanted not None, tuple names not None,
                    tuple shapes not None):
        return new_reader(self, CALL, data, start).arguments(wanted, names, shapes)

    def encode_result(self, value):
        cdef int byte = _only_byte(value)
        if byte >= 0:
            return ONE_BYTE[byte]
        cdef Writer writer = new_writer(self, RESULT)
        writer.whole(value)
        if writer.repeated is not None:
            writer.again()
            writer.whole(value)
        return writer.taken()

    def decode_result(self, bytes data not None, Py_ssize_t start=0):
        if start == 0 and len(data) == 1 and <uint8_t>data[0] <= TRUE:
            return OF_ONE_BYTE[<uint8_t>data[0]]
        cdef Reader reader = new_reader(self, RESULT, data, start)
        return reader.whole()

    cdef bytes write_row(self, PyObject *row, list shared):
        """Adds to `shared` each mutable part that another object may refer to. The caller has one reference to the row."""
        cdef Writer writer = new_writer(self, ROW)
        writer.value(row, 1, 0)
        writer.finish()
        if writer.kept is not None and shared is not None:
            shared.extend(writer.kept)
        if writer.repeated is not None:
            writer.again()
            writer.whole(<object>row)
        if writer.levels_above >= ROW_LEVELS:
            raise TooDeep(f"is nested more than {ROW_LEVELS:,} levels deep. Store the links of a chain as rows", writer.taken())
        return writer.taken()

    cdef object read_row(self, bytes data):
        if len(data) == 1 and <uint8_t>data[0] <= TRUE:     # such as most defaults of fields
            return OF_ONE_BYTE[<uint8_t>data[0]]
        return new_reader(self, ROW, data, 0).whole()

    cdef bytes replacing(self, bytes before, bytes row):
        """Returns the bytes for a row that takes the place of another one. Either may be None."""
        if before is not None and row is not None and before != row:
            for mark in self.hiding:
                if mark in before:
                    return self.keep_hidden(before, row)
        return row

    cdef list mutable_parts(self, object value):
        """Returns mutable parts of a value, including at least the outermost ones."""
        cdef Writer writer = new_writer(self, ROW)
        writer.whole(value)
        return writer.kept or []

    def encode_row(self, row):
        try:
            return self.write_row(<PyObject *>row, None)
        except TooDeep as error:
            return error.data

    def decode_row(self, bytes data not None, list objects=None, frozenset wanted=None):
        cdef Reader reader = new_reader(self, ROW, data, 0)
        reader.objects, reader.wanted = objects, wanted
        return reader.whole()

    def check_default(self, bytes data not None):
        cdef Reader reader = new_reader(self, ROW, b"", 0)
        reader.is_trial = True
        reader.default(data, 0)


# -- limits of new calls


cdef inline bint _is_call(Mode mode) noexcept:
    return mode == CALL or mode == ARGUMENTS


cdef inline int _first_depth(Codec codec, Mode mode) noexcept:
    """Returns the depth at which an argument begins, so that it reaches MOST_LEVELS at its own limit."""
    return MOST_LEVELS - codec.call_levels if mode == CALL else 0


cdef str _too_deep(Codec codec, Mode mode):
    return f"is nested more than {MOST_LEVELS - _first_depth(codec, mode)} levels deep, or contains itself"


@cython.nonecheck(False)
cdef inline bint _is_factory(Layout layout, Py_ssize_t index) except -1:
    return layout.container is DEFAULT_DICTS and index >= 0 and layout.names[index] == "default_factory"


cdef object _small(object value, Py_ssize_t size=0):
    """Returns an int, a member of an enum or a leaf of `size` bytes. Raises Unstorable if a number in it makes arithmetic slow."""
    cls = type(value)
    if cls is Decimal:
        if abs(value.adjusted()) >= MOST_DIGITS or (size > MOST_DIGITS and len(value.as_tuple().digits) > MOST_DIGITS):
            raise Unstorable(value, f"has a Decimal with more than {MOST_DIGITS} digits, or an exponent beyond {MOST_DIGITS - 1}. Round it")
    elif cls is Fraction or cls is range:
        for each in (value.start, value.stop, value.step) if cls is range else value.as_integer_ratio():
            _small(each)
    elif isinstance(value, int) and int.__abs__(value) >= TOO_LARGE:
        raise Unstorable(value, f"has a number of more than {MOST_DIGITS} digits. Pass it as bytes")
    return value


cdef inline int _check_leaf(Py_ssize_t size) except -1:
    if size > LONGEST_LEAF_BYTES:
        raise Unstorable(None, f"has a number, a path, a URL or the like of more than {LONGEST_LEAF_BYTES} bytes. Pass it as a str")
    return 0


cdef int _check_hashes(Codec codec, object keys, bint in_set) except -1:
    """Raises Unstorable if a dict or a set would take quadratic time for these keys. A client cannot choose the hash of a str."""
    cdef bint few = len(keys) <= FEW_KEYS
    for key in keys:
        if type(key) is not str and not (few and is_scalar(key)):
            codec.check_keys(keys, in_set)
            break
    return 0


@cython.overflowcheck(False)
def crowd_together(list hashes not None, bint in_set):
    cdef size_t size = 2 * FEW_KEYS, start, slot, last, rest
    cdef size_t neighbours = MOST_NEIGHBOURS if in_set else 0
    cdef Py_ssize_t left
    cdef bytearray taken
    while size <= 8 * <size_t>len(hashes):      # each size that the table may have while it grows
        taken, left = bytearray(size), MEAN_PROBES * len(hashes)
        for each in hashes[:2 * size // 3]:
            rest = <size_t><Py_ssize_t>each
            slot = start = rest & (size - 1)
            while taken[slot]:                  # the search of CPython's dictobject.c and setobject.c
                last = start + neighbours
                if slot < last < size:
                    slot += 1
                    continue
                rest >>= 5
                slot = start = (5 * start + rest + 1) & (size - 1)
                left -= 1
            if left < 0:
                return True
            taken[slot] = True
        size *= 2
    return False


# -- writing


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(4)
@cython.nonecheck(False)
cdef class Writer:
    """Writes one row, one result, or the arguments of one call.

    Rows and results must have the same bytes wherever they are made. For those, a first pass finds the mutable objects
    that are repeated, and only a second pass numbers them. Arguments are trees: a repeated part is written again.
    """

    cdef Codec codec
    cdef Mode mode
    cdef uint8_t *data
    cdef Py_ssize_t size, capacity
    cdef uint8_t first[256]
    cdef dict numbers           # by address
    cdef list kept              # the objects in `numbers`, so that no other object gets their address
    cdef set repeated           # addresses
    cdef bint second_pass
    cdef bint at_once           # true while writing the items of an immutable container
    cdef Py_ssize_t copies      # in arguments: the number of visits to values that were written before
    cdef tuple around           # in a row: the frozen objects that enclose the current value, as a linked list
    cdef dict layouts
    cdef object waiting
    cdef Py_ssize_t levels_above    # of the content that has last left the queue

    def __dealloc__(self):
        if self.data != self.first:
            PyMem_Free(self.data)

    cdef int again(self) except -1:
        self.size, self.levels_above, self.second_pass = 0, 0, True
        self.numbers = self.layouts = self.around = None
        return 0

    cdef bytes taken(self):
        return PyBytes_FromStringAndSize(<char *>self.data, self.size)

    cdef int grow(self, Py_ssize_t more) except -1:
        cdef Py_ssize_t capacity = min(max(self.size + more, 2 * self.capacity), <Py_ssize_t>LARGEST_BYTES)
        cdef bint moves = self.data == self.first
        if self.size + more > LARGEST_BYTES:
            raise TooLarge(None, f"is larger than {LARGEST_BYTES:,} bytes. Split it into parts, and work in pages")
        cdef uint8_t *data = <uint8_t *>PyMem_Realloc(NULL if moves else self.data, <size_t>capacity)
        if data == NULL:
            raise MemoryError()
        if moves:
            memcpy(data, self.first, <size_t>self.size)
        self.data, self.capacity = data, capacity
        return 0

    cdef inline int put_byte(self, int byte) except -1:
        if self.size == self.capacity:
            self.grow(1)
        self.data[self.size] = <uint8_t>byte
        self.size += 1
        return 0

    cdef inline int put_number(self, uint64_t number) except -1:
        while number >= 0x80:
            self.put_byte(<int>(number & 0x7F) | 0x80)
            number >>= 7
        return self.put_byte(<int>number)

    cdef int put(self, const void *data, Py_ssize_t size) except -1:
        if self.capacity - self.size < size:
            self.grow(size)
        memcpy(self.data + self.size, data, <size_t>size)
        self.size += size
        return 0

    cdef inline int put_all(self, bytes data) except -1:
        return self.put(<const char *>data, len(data))

    cdef inline int put_sized(self, bytes data) except -1:
        self.put_number(<uint64_t>len(data))
        return self.put_all(data)

    cdef inline bytes arguments(self, bytes head, tuple values, tuple defaults):
        cdef Py_ssize_t index, start
        if defaults is not None and len(defaults) != len(values):
            raise ValueError("each value needs an entry in `defaults`")
        self.put_all(head)
        for index in range(len(values)):
            start = self.size
            self.value(PyTuple_GET_ITEM(values, index), 0, _first_depth(self.codec, self.mode))
            if defaults is not None:
                self.mark_default(start, defaults[index])
        return self.taken()

    cdef int mark_default(self, Py_ssize_t start, bytes default) except -1:
        """Tags the value written at `start` if it equals the default. A reader that lacks this name may then skip the value."""
        cdef Py_ssize_t size = self.size - start
        if default is not None and size == len(default) < 0x80 and memcmp(self.data + start, <char *>default, size) == 0:
            self.put_byte(0)
            self.put_byte(0)
            memmove(self.data + start + 2, self.data + start, <size_t>size)
            self.data[start], self.data[start + 1] = DEFAULT, <uint8_t>size
        return 0

    cdef int whole(self, object value) except -1:
        self.value(<PyObject *>value, 0, 0)
        return self.finish()

    cdef int finish(self) except -1:
        while self.waiting:
            content, count, layout, self.around, self.levels_above = self.waiting.popleft()
            self.content(content, count, layout, 0)
        return 0

    cdef bint refers(self, object value) except -1:
        """Writes a reference if the value was written before, and returns True. Otherwise it may number the value."""
        address = <size_t><PyObject *>value
        if self.numbers is None:
            self.numbers = {}
        if self.kept is None:
            self.kept = []
        number = self.numbers.get(address)
        if number is not None and _is_call(self.mode):
            self.copies += 1
            if self.copies > MOST_COPIES:       # a few lists that hold each other twice would fill the caller's memory
                raise Unstorable(None, "repeats its parts too often. Pass each part once, and refer to it by a key")
            return False
        if number is not None:
            if self.at_once and self.mode == ROW:       # the reader would have to hash an object that may be incomplete
                raise Unstorable(value, "is mutable, and is both in a frozenset and elsewhere in its row, or both in a key of a "
                                        "frozendict and elsewhere. Use a set or a dict, or a copy")
            if not self.second_pass:
                if self.repeated is None:
                    self.repeated = set()
                self.repeated.add(address)
            self.put_byte(AGAIN)
            self.put_number(number)
            return True
        if self.second_pass and (self.repeated is None or address not in self.repeated):
            return False
        self.numbers[address] = len(self.numbers)
        self.kept.append(value)
        if self.second_pass:
            self.put_byte(SHARED)
        return False

    cdef int value(self, PyObject *pointer, Py_ssize_t owners, int depth) except -1:
        """Writes a value. `owners` counts the references known to the caller; with no others, the value is not shared."""
        cdef bint shared = references(pointer) > owners
        cdef int overflow = 0
        cdef int64_t number
        cdef double real
        value = <object>pointer
        cls = type(value)
        if cls is int:
            number = PyLong_AsLongLongAndOverflow(value, &overflow)
            if not overflow and 0 <= number < NONE:
                return self.put_byte(<int>number)
            if overflow:
                self.put_byte(BIG_INT)
                return self.put_sized(int_bytes(_small(value) if self.mode == CALL else value))
            self.put_byte(INT)
            return self.put_number(_zigzag(number))
        if value is None or cls is bool:
            return self.put_byte(NONE if value is None else TRUE if value is True else FALSE)
        if cls is str:
            self.put_byte(STR)
            if not PyUnicode_IS_ASCII(value):
                return self.put_sized((<str>value).encode("utf-8", "surrogatepass"))
            self.put_number(<uint64_t>len(<str>value))
            return self.put(PyUnicode_DATA(value), len(<str>value))
        if cls is bytes:
            self.put_byte(BYTES)
            return self.put_sized(<bytes>value)
        if cls is float:
            real = value
            self.put_byte(FLOAT)
            return self.put_all(ONE_NAN) if real != real and self.mode == ROW else self.put(&real, 8)
        if cls is tuple or cls is list or cls is dict:
            if shared and cls is not tuple and self.refers(value):
                return 0
            self.put_byte(TUPLE if cls is tuple else LIST if cls is list else DICT)
            self.put_number(<uint64_t>len(value))
            return self.content(value, len(value), None, depth)
        if isinstance(value, type):
            if self.mode == CALL:
                raise Unstorable(value, HAS_CLASS)
            return self.put_class(value)
        return self.other(value, shared, depth)

    cdef int put_class(self, object cls) except -1:
        self.put_byte(CLASS)
        return self.put_sized(self.codec.name_of(cls, cls))

    cdef int other(self, object value, bint may_repeat, int depth) except -1:
        cdef ContentAccess access = access_of(value)
        if self.mode == CALL and access.is_enum:
            _small(value)
        if access.leaf >= 0:
            self.put_byte(LEAF)
            self.put_byte(access.leaf)
            data = encode_leaf(access.leaf, value)
            if access.leaf == URL or access.leaf == MULTI_HOST_URL:
                data = url_prefix(value) + data
            if self.mode == CALL:
                _small(value, len(data))
                _check_leaf(len(data))
            return self.put_sized(data)
        if access.is_enum:
            names = self.codec._members.get(value)
            if names is None:
                member = as_member(value)
                names = self.codec._members.add(value, (self.codec.name_of(type(member), member), self.codec.member_name(member)))
            self.put_byte(MEMBER)
            self.put_sized((<tuple>names)[0])
            return self.put_sized((<tuple>names)[1])
        if may_repeat and access.is_value and self.mode == ROW:
            return self.repeated_value(value, access, depth)
        if may_repeat and self.refers(value):
            return 0
        return self.instance(value, access, depth)

    cdef int repeated_value(self, object value, ContentAccess access, int depth) except -1:
        """Writes a frozen object at each occurrence in a row, since equal constants may be shared only until a restart."""
        cdef tuple outer = self.around, link = outer
        while link is not None:
            each, link = link
            if each is value:
                raise Unstorable(value, "is frozen and contains itself. Store a key instead, or use a class that is not frozen")
        self.around = value, outer
        self.instance(value, access, depth)
        self.around = outer
        return 0

    cdef int instance(self, object value, ContentAccess access, int depth) except -1:
        cdef list parts = []
        cdef Py_ssize_t count, index
        container = access.container
        if container is not None:
            parts.extend(container.items(value))
            if access.is_set:
                parts = in_order(parts)
            if container.keys:
                for index in range(0, len(parts), container.keys):
                    _check_key(container.cls, value, parts[index])
                if self.mode == CALL:
                    _check_hashes(self.codec, parts[::container.keys], access.is_set)
        count = len(parts)
        cdef Layout layout = self.codec.written(value, access.gather(value, parts))
        self.put_byte(OBJECT)
        self.put_layout(layout)
        if layout.container is None:        # in a row, the items of a named tuple are fields
            if count != layout.tuple_size:
                raise Unstorable(value, "is a named tuple with more or fewer items than fields. Make it with its constructor")
            container, count = None, 0
        if layout.fillers:
            parts.extend(layout.fillers)
        if container is not None:
            self.put_number(<uint64_t>count)
            if container.fill is None and container.keys == 2:
                self.frozen_dict(parts, count, depth)
                del parts[:count]
            elif container.fill is None and container.make is not None:     # the reader needs these items at once
                if depth > 2 * MOST_LEVELS:
                    raise Unstorable(value, _too_deep(self.codec, self.mode))
                was, self.at_once = self.at_once, True
                for index in range(count):
                    self.value(PyList_GET_ITEM(parts, index), 0, depth + 1 if was or _is_call(self.mode) else 0)
                self.at_once = was
                del parts[:count]
        return self.content(parts, len(parts), layout, depth)

    cdef int frozen_dict(self, list parts, Py_ssize_t count, int depth) except -1:
        """Writes the items with the bytes that a subclass of dict would get. They cannot wait in the queue, as those may."""
        cdef Py_ssize_t index
        cdef bint was = self.at_once
        if depth >= MOST_LEVELS:
            raise Unstorable(None, _too_deep(self.codec, self.mode))
        for index in range(count):
            self.at_once = was or index % 2 == 0        # only the keys must be complete
            self.value(PyList_GET_ITEM(parts, index), 0, depth + 1)
        self.at_once = was
        return 0

    cdef int put_layout(self, Layout layout) except -1:
        if self.mode == ROW:
            return self.put_sized(layout.text)
        if self.layouts is None:
            self.layouts = {}
        number = self.layouts.get(layout.text)
        if number is not None:
            return self.put_number(number)
        self.put_number(<uint64_t>len(self.layouts))
        self.layouts[layout.text] = len(self.layouts)
        return self.put_sized(layout.text)

    cdef int parts_in_row(self, list parts, Layout layout, int depth) except -1:
        """Writes the parts of an object in a row. Pydantic's set of fields is stored as a difference from the written fields."""
        cdef Py_ssize_t first = len(parts) - len(layout.names), index, start
        cdef Py_ssize_t owners = 0 if layout.is_value else 2    # if a frozen object is shared, so are its singly referenced parts
        cdef Py_ssize_t unmet = 0       # the names in `given` that no field has had so far
        cdef PyObject *part
        cdef bytes default
        cdef bint is_given
        cdef tuple differing = ()
        given = parts[first + _position(layout, layout.fields_set)] if layout.fields_set >= 0 else ABSENT
        if given is not ABSENT:
            given = given if type(given) is set else set() ^ given
            unmet = len(<set?>given)
        for index in range(first):
            self.value(PyList_GET_ITEM(parts, index), owners, depth)
        for index in range(len(layout.names)):
            start, default, part = self.size, layout.defaults[index], PyList_GET_ITEM(parts, first + _position(layout, index))
            if default is not None:
                self.put_all(layout.tags[index])
            if part == <PyObject *>ABSENT:
                self.put_byte(NOTHING)
            elif index == layout.fields_set:
                if unmet:
                    differing += tuple(given.difference(layout.names[:index]))
                self.put_byte(BYTES)
                # These are the bytes of json.dumps(), which would take longer than the whole model.
                quoted = differing and ", ".join([encode_basestring_ascii(each) for each in _stored_names(layout, differing)])
                self.put_sized(f"[{quoted}]".encode() if quoted else b"")
            else:
                self.value(part, owners, depth)
            if (default is not None and self.size - start - TAG_BYTES == len(default)
                    and memcmp(self.data + start + TAG_BYTES, <char *>default, len(default)) == 0):
                self.size = start
            if given is not ABSENT and index < layout.fields_set:
                name = layout.names[index]
                is_given = unmet > 0 and name in <set>given
                unmet -= is_given
                if is_given != (self.size > start and part != <PyObject *>ABSENT and _is_field(name)):
                    differing += (name,)
        return self.put_byte(END)

    cdef int fields_set(self, set names, Layout model, int depth) except -1:
        """Writes pydantic's set of given fields like any other set, but with the stored names."""
        cdef tuple known
        self.put_byte(OBJECT)
        self.put_layout(self.codec.written(names, NO_NAMES))
        for known in model.fields_sets:
            if depth < MOST_LEVELS and names == known[0]:
                return self.put_all(known[1])
        cdef Py_ssize_t start = self.size
        stored = sorted({*_stored_names(model, names)})
        self.put_number(<uint64_t>len(stored))
        self.content(stored, len(stored), None, depth)
        if depth < MOST_LEVELS:     # else the items wait in the queue
            _cache_fields_set(model, names, self.data + start, self.data + self.size)
        return 0

    cdef int content(self, object content, Py_ssize_t count, Layout layout, int depth) except -1:
        """Writes the items of a built-in container, or the parts of an object with a layout. `count` was written before."""
        cdef Py_ssize_t index, at = 0, start, first
        cdef PyObject *key
        cdef PyObject *item
        if depth >= MOST_LEVELS:
            if _is_call(self.mode) or (self.at_once and self.mode == ROW):
                raise Unstorable(None, _too_deep(self.codec, self.mode))
            if self.waiting is None:
                self.waiting = deque()
            self.waiting.append((content, count, layout, self.around, self.levels_above + MOST_LEVELS))
        elif layout is not None and self.mode == ROW:
            self.parts_in_row(content, layout, depth + 1)
        elif layout is not None:
            first = count - len(layout.names)       # the items of a container come before the attributes
            for index in range(count):
                start = self.size
                item = PyList_GET_ITEM(content, index)
                if index >= first and index - first == layout.fields_set and type(<object>item) is set:
                    self.fields_set(<set>item, layout, depth + 1)
                    continue
                if self.mode == CALL and _is_factory(layout, index - first) and <object>item is not None:
                    self.put_class(self.codec.factory(<object>item))
                    continue
                self.value(item, 2, depth + 1)
                if layout.defaults is not None and index >= first:
                    self.mark_default(start, layout.defaults[index - first])
        elif type(content) is tuple:
            # A shared tuple is written again, so any of its items may repeat.
            for index in range(count):
                self.value(PyTuple_GET_ITEM(content, index), 0, depth + 1)
        else:
            for index in range(count):
                if len(content) != count or (type(content) is dict and not PyDict_Next(content, &at, &key, &item)):
                    raise Unstorable(content, "was changed by another thread while it was written")
                if type(content) is list:
                    self.value(PyList_GET_ITEM(content, index), 1, depth + 1)
                    continue
                held = <object>item
                self.value(key, 1, depth + 1)
                self.value(<PyObject *>held, 2, depth + 1)
            if type(content) is dict:
                for each in <dict>content:
                    _check_key(dict, content, each)
                if self.mode == CALL:
                    _check_hashes(self.codec, content, False)
        return 0


cdef inline Py_ssize_t _position(Layout layout, Py_ssize_t index) except -1:
    return index if layout.positions is None else layout.positions[index]


cdef inline bint _is_field(str name) except -1:
    return not (name and name[0] == "_" and name.startswith("__pydantic_"))     # the first letter spares most names a call


cdef list _stored_names(Layout layout, object names):
    try:
        return sorted([str.__str__(layout.renames.get(each, each)) for each in names])
    except TypeError:
        raise Unstorable(None, "has a pydantic model with a field whose name is not a string") from None


cdef Writer new_writer(Codec codec, Mode mode):
    cdef Writer writer = Writer.__new__(Writer)
    writer.codec, writer.mode = codec, mode
    writer.data, writer.capacity = writer.first, sizeof(writer.first)
    return writer


@cython.overflowcheck(False)
cdef inline uint64_t _zigzag(int64_t number) noexcept:
    return (<uint64_t>number << 1) ^ <uint64_t>(number >> 63)


cdef inline int _check_key(object cls, object container, object key) except -1:
    """Checks a key of a mapping or a set, whose built-in class is `cls`."""
    if is_scalar(key):
        return 0
    if not _can_be_hashed(key):
        raise Unstorable(container, "has a key that is nested too deeply, or contains itself. Use a simpler key, such as an id")
    if not cls.__contains__(container, key):
        raise Unstorable(container, f"has a key of the class {type(key).__name__} that was changed after it was added. "
                                    "Use keys that cannot change")
    return 0


# -- reading


cdef int _raise_malformed(object error, Mode mode, str what="an argument") except -1:
    """Turns any error from invalid bytes into Malformed. Errors from local limits propagate: other nodes may not hit them."""
    is_local = (_is_call(mode) or mode == ROW) and type(error) is RecursionError
    if is_local or isinstance(error, (Malformed, MissingResource, MemoryError)):
        raise error
    if mode == CALL and isinstance(error, Unstorable):
        raise Malformed(f"{what} {error}") from None
    raise Malformed(f"{type(error).__name__}: {error}") from error


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(4)
cdef class Reader:
    """Reads one row, one result, or the arguments of one call. The bytes may come from an attacker."""

    cdef Codec codec
    cdef Mode mode
    cdef bytes buffer
    cdef const uint8_t *at
    cdef const uint8_t *end
    cdef list objects           # see decode_row() in the stub; or None
    cdef frozenset wanted       # the same
    cdef Py_ssize_t promised    # the values whose memory is allocated, but that were not read yet
    cdef Py_ssize_t copyable    # the bytes received, minus those that objects have copied
    cdef list shared, layouts
    cdef object expected        # in a new call: the shape of the next value, or None if any value may follow
    cdef bint at_once           # true while reading the items of an immutable container
    cdef object waiting
    cdef list hashed            # containers whose keys must be complete before they are hashed, with their items
    cdef int in_default         # 0, or the level at which this reader begins within the outermost default
    cdef Py_ssize_t inner       # the bytes of the defaults that were read within the outermost one
    cdef bint is_trial          # whether defaults are only checked, so that no code of the user runs

    cdef int need(self, uint64_t size) except -1:
        if <uint64_t>(self.end - self.at) < size:
            raise Malformed("the bytes end early")
        return 0

    @cython.nonecheck(False)
    cdef inline int byte(self) except -1:
        if self.at == self.end:
            self.need(1)
        self.at += 1
        return (self.at - 1)[0]

    cdef uint64_t number(self) except? 0xFFFFFFFFFFFFFFFFULL:
        cdef uint64_t number = 0
        cdef int shift, byte
        for shift in range(0, 64, 7):
            byte = self.byte()
            number |= _shifted(byte & 0x7F, shift)
            if byte < 0x80:
                return number
        raise Malformed("a number is too long")

    @cython.nonecheck(False)
    cdef inline Py_ssize_t length(self) except -1:
        if self.at < self.end and self.at[0] < min(0x80, self.end - self.at):       # the usual case
            return self.byte()
        cdef uint64_t size = self.number()
        self.need(size)
        return <Py_ssize_t>size

    cdef bytes sized(self):
        cdef Py_ssize_t size = self.length()
        self.at += size
        return PyBytes_FromStringAndSize(<const char *>self.at - size, size)

    cdef Py_ssize_t count(self) except -1:
        """Reads the length of a container. Reserves one input byte per item, so nested containers cannot claim the same bytes."""
        cdef Py_ssize_t count = self.length()
        self.promised += count
        self.need(<uint64_t>self.promised)
        return count

    cdef int skip_default(self, object what) except -1:
        if self.byte() != DEFAULT:
            raise Unknown(f"there is no {what}")
        cdef Py_ssize_t size = self.length()
        self.at += size
        return 0

    cdef inline list arguments(self, tuple wanted, tuple names, tuple shapes):
        cdef list values = []
        each = None
        try:
            for each in wanted:
                if each is not None:
                    self.skip_default(each)
                    continue
                if shapes is not None:
                    self.expected = shapes[len(values)]
                values.append(self.value(_first_depth(self.codec, self.mode)))
            self.finish()
        except Exception as error:
            named = each is None and len(values) < len(names or ())
            _raise_malformed(error, self.mode, f"the argument {names[len(values)]}" if named else "an argument")
        self.complete()
        return values

    cdef inline tuple admit(self, object cls):
        """Refuses a container or an object of a wrong class before it is built. Returns a guide: see `Shape.guide`."""
        if self.expected is None:
            return None
        shape, self.expected = self.expected, None
        guide = shape.guide(cls)
        if guide is None:
            raise Unstorable(None, f"has a {cls.__name__} in the place of {shape.text}")
        return guide

    cdef object whole(self):
        try:
            value = self.value(0)
            self.finish()
        except Exception as error:
            _raise_malformed(error, self.mode)
        self.complete()
        return value

    cdef int finish(self) except -1:
        while self.waiting:
            target, count, layout = self.waiting.popleft()
            if count is None:
                self.adapt(layout, target, 0)
            else:
                self.content(target, count, layout, 0, None)
        if self.at != self.end:
            raise Malformed("more bytes follow the value")
        return 0

    cdef int complete(self) except -1:
        """Does the work that runs code of the declared classes: it hashes keys."""
        if self.hashed is None:
            return 0
        try:
            self.hash_keys()
        except Exception as error:
            _raise_malformed(error, self.mode)
        return 0

    cdef int hash_keys(self) except -1:
        """Hashes the keys again until lookups find them all, because a key's hash may depend on another container in `hashed`."""
        wrong = self.hashed
        for _ in range(MOST_LEVELS):
            self.fill_all(wrong)
            before, wrong = wrong, [entry for entry in self.hashed if not _finds_keys(entry[0], entry[1], entry[2])]
            if not wrong:
                return 0
            if [*map(id, wrong)] == [*map(id, before)]:
                break
        raise Malformed("a mapping or a set has two equal keys, or keys whose hash changes")

    cdef int fill_all(self, list entries) except -1:
        for target, container, items in entries:
            _check_keys(items, container.keys)
            self.fill(target, container, items)
        return 0

    cdef int fill(self, object target, object container, list items) except -1:
        if self.mode == CALL and container.keys:
            _check_hashes(self.codec, items[::container.keys], container.keys == 1)
        container.fill(target, items)
        return 0

    cdef int fill_or_wait(self, object target, object container, list items) except -1:
        cdef Py_ssize_t index, step = container.keys
        if step:
            for index in range(0, len(items), step):
                if not is_scalar(items[index]):
                    if self.hashed is None:
                        self.hashed = []
                    self.hashed.append((target, container, items))
                    return 0
        return self.fill(target, container, items)

    cdef inline object made(self, Py_ssize_t index, object value):
        if index >= 0:
            self.shared[index] = value
        return value

    cdef object value(self, int depth):
        cdef int tag = self.byte()
        if tag == DEFAULT:
            self.byte()
            tag = self.byte()
        if tag < NONE:
            return tag
        if tag != SHARED:
            return self.tagged(tag, -1, depth)
        if self.mode == CALL:
            raise Unstorable(None, "has a reference to one of its parts. Write the part again")
        if self.shared is None:
            self.shared = []
        self.shared.append(UNREAD)
        tag = self.byte()
        if self.mode == ROW and tag not in (LIST, DICT, OBJECT):     # a writer would repeat it, perhaps without an end
            raise Malformed("a row shares an immutable value")
        return self.tagged(tag, len(self.shared) - 1, depth)

    cdef inline object listed(self, object value):
        if self.objects is not None:
            self.objects.append(value)
        return value

    cdef object again(self):
        cdef uint64_t number = self.number()
        if self.shared is None or number >= <uint64_t>len(self.shared) or self.shared[number] is UNREAD:
            raise Malformed("a reference names no value")
        self.listed(None)
        return self.shared[number]

    cdef object tagged(self, int tag, Py_ssize_t index, int depth):
        cdef Py_ssize_t size = 0
        cdef uint64_t number
        cdef double real
        if tag == STR:
            size = self.length()
            self.at += size
            return self.made(index, PyUnicode_DecodeUTF8(<const char *>self.at - size, size, "surrogatepass"))
        if tag == BYTES:
            return self.made(index, self.sized())
        if tag == INT:
            number = self.number()
            return self.made(index, ~<int64_t>(number >> 1) if number & 1 else <int64_t>(number >> 1))
        if tag == NONE or tag == TRUE or tag == FALSE:
            return None if tag == NONE else tag == TRUE
        if tag == FLOAT:
            self.need(8)
            memcpy(&real, self.at, 8)
            self.at += 8
            return self.made(index, real)
        if tag == AGAIN:
            return self.again()
        if tag == TUPLE or tag == LIST or tag == DICT:
            guide = self.admit(dict if tag == DICT else list if tag == LIST else tuple)
            size = self.count()
            target = self.made(index, {} if tag == DICT else [UNREAD] * size if tag == LIST else _unread_tuple(size))
            self.content(target, size, None, depth, guide)
            return target
        if tag == OBJECT:
            return self.instance(self.layout(), index, depth)
        if tag == LEAF:
            tag = self.byte()
            if tag >= LEAVES:
                raise Malformed(f"there is no leaf {tag}")
            size = self.length()
            self.at += size
            if self.mode == CALL:
                _check_leaf(size)
            value = decode_leaf(tag, self.at - size, size)
        elif tag == MEMBER:
            value = self.listed(self.member())
        elif tag == BIG_INT:
            value = int.from_bytes(self.sized(), "little", signed=True)
        elif tag != CLASS:
            raise Malformed(f"no value begins with the byte {tag:#x}")
        elif self.mode == CALL:
            raise Unstorable(None, HAS_CLASS)
        else:
            value = self.listed(self.codec.class_named(self.sized()))
        return self.made(index, _small(value, size) if self.mode == CALL else value)

    cdef object member(self):
        cdef Py_ssize_t size = 0, there = self.end - self.at
        for _ in range(2):      # the two names are the key in the cache, if they are short
            size += 1 + (self.at[size] if size < there and self.at[size] < 0x80 else there)
        if size <= there and (value := self.codec._members.get_bytes(self.at, size)) is not None:
            self.at += size
            return value
        name, data = self.sized(), self.sized()
        if self.mode == CALL:
            _check_leaf(len(data))
        member = self.codec.member_named(name, data)
        value = from_member(member)
        if size <= there and isinstance(member, Enum):      # a stand-in must be new each time
            self.codec._members.add((self.at - size)[:size], value)
        return value

    cdef Layout named_layout(self):
        cdef Py_ssize_t size = self.length()
        layout = self.codec._read.get_bytes(self.at, size)
        if layout is None:
            layout = <Layout?>self.codec.layout_to_read(text := <bytes>self.at[:size])
            if size <= LONGEST_CACHED_BYTES:
                self.codec._read.add(text, layout)
        self.at += size
        return <Layout>layout

    cdef Layout layout(self):
        if self.mode == ROW:
            return self.named_layout()
        cdef uint64_t number = self.number()
        if self.layouts is None:
            self.layouts = []
        if number == <uint64_t>len(self.layouts):
            self.layouts.append(self.named_layout())
        elif number > <uint64_t>len(self.layouts):
            raise Malformed("an object names no layout")
        return <Layout>self.layouts[number]

    cdef object instance(self, Layout layout, Py_ssize_t index, int depth):
        cdef Py_ssize_t count = 0, first = 0 if self.hashed is None else len(self.hashed)
        container, guide = layout.container, self.admit(layout.cls)
        if container is None and layout.tuple_size:
            target = tuple.__new__(layout.cls, _unread_tuple(layout.tuple_size))
        elif layout.is_struct:              # a Struct has no __new__ that skips defaults and __post_init__
            target = PyType_GenericAlloc(<PyTypeObject *>layout.cls, 0)
        elif container is None and (<PyTypeObject *>layout.cls).tp_new == PyBaseObject_Type.tp_new:
            target = PyBaseObject_Type.tp_new(<type>layout.cls, <PyObject *>NO_ARGUMENTS, NULL)        # the next case, but faster
        elif container is None:
            target = object.__new__(layout.cls)
        else:
            count = self.count()
            if layout.positions is not None and layout.tuple_size:
                target = tuple.__new__(layout.cls, _unread_tuple(layout.tuple_size))
                if count != len(layout.positions) or max(layout.positions, default=-1) >= tuple.__len__(target):
                    raise Malformed("an old named tuple has a wrong length")
            elif container.cls is tuple:
                target = tuple.__new__(layout.cls, _unread_tuple(count))
                if len(getattr(layout.cls, "_fields", target)) != count:
                    raise Malformed("a named tuple has a wrong length")
            elif container.fill is not None:
                target = container.make(layout.cls, []) if container.make else container.cls.__new__(layout.cls)
            elif container.keys == 2:
                target, count = self.frozen_dict(layout, count, depth, guide), 0
            else:
                if depth > 2 * MOST_LEVELS:
                    raise Malformed(f"a value {_too_deep(self.codec, self.mode)}")
                was, self.at_once = self.at_once, True
                # The depth restarts at 0, so that no item waits in the queue. A call has no queue.
                items = self.items(container, count, depth if was or _is_call(self.mode) else -1, guide)
                self.at_once = was
                target = self.frozen_set(layout, items, first) if container.keys else container.make(layout.cls, items)
                count = 0
        self.made(index, target)
        self.listed(target)
        self.content(target, count, layout, depth, guide)
        return target

    cdef object frozen_set(self, Layout layout, list items, Py_ssize_t first):
        """Makes a frozenset, which cannot be filled later. The containers within its items begin at `hashed[first]`."""
        if not self.is_trial:
            self.fill_all((self.hashed or [])[first:])
        return self.frozen(layout, items)

    cdef object frozen_dict(self, Layout layout, Py_ssize_t count, int depth, tuple guide):
        """Makes a frozendict. Its keys are complete by then, and its values may be filled later."""
        cdef Py_ssize_t index, first
        cdef bint was = self.at_once
        cdef list items = []
        if depth >= MOST_LEVELS:
            raise Malformed(f"a value {_too_deep(self.codec, self.mode)}")
        for index in range(count):
            self.promised -= 1
            if guide is not None:
                self.expected = guide[index % 2]
            first, self.at_once = len(self.hashed or ()), was or index % 2 == 0
            items.append(self.value(depth + 1))
            if index % 2 == 0 and self.hashed and not self.is_trial:
                self.fill_all(self.hashed[first:])
        self.at_once = was
        return self.frozen(layout, items)

    cdef object frozen(self, Layout layout, list items):
        container = layout.container
        if self.is_trial:
            return container.make(layout.cls, [])
        _check_keys(items, container.keys)
        if self.mode == CALL:
            _check_hashes(self.codec, items[::container.keys], container.keys == 1)
        target = container.make(layout.cls, items)
        if container.cls.__len__(target) * container.keys != len(items):
            raise Malformed("a mapping or a set has two equal keys")
        return target

    cdef list items(self, object container, Py_ssize_t count, int depth, tuple guide):
        cdef list items = []
        cdef bint copies = container.copies
        for _ in range(count):
            self.promised -= 1
            if guide is not None:
                self.expected = guide[len(items) % 2]
            items.append(self.copied() if copies else self.value(depth + 1))
        return items

    cdef object copied(self):
        """Reads an item that its container copies. Limits the copying, so that back-references cannot blow up a small input."""
        self.need(1)
        if self.at[0] == SHARED:
            self.need(2)
        cdef int tag = self.at[1] if self.at[0] == SHARED else self.at[0]
        item = self.value(0) if tag < TUPLE or tag == AGAIN else UNREAD
        if not is_scalar(item):
            raise Malformed("a text, a number or a buffer has other content")
        self.copyable -= item.bit_length() // 8 if type(item) is int else len(item) if type(item) in (str, bytes) else 0
        if self.copyable < 0:
            raise Malformed("a text, a number or a buffer repeats its content")
        return item

    cdef int content(self, object target, Py_ssize_t count, Layout layout, int depth, tuple guide) except -1:
        cdef Py_ssize_t index, position
        if depth >= MOST_LEVELS:
            if _is_call(self.mode):
                raise Malformed(f"an argument {_too_deep(self.codec, self.mode)}")
            if self.waiting is None:
                self.waiting = deque()
            self.waiting.append((target, count, layout))
            return 0
        if type(target) is dict:
            self.dict_items(<dict>target, count, depth, guide)
        elif type(target) is list:
            for index in range(count):
                self.promised -= 1
                if guide is not None:
                    self.expected = guide[1]
                item = self.value(depth + 1)
                Py_INCREF(item)
                PyList_SetItem(target, index, item)
        elif isinstance(target, tuple):
            for index in range(count):
                self.promised -= 1
                if guide is not None:
                    self.expected = (<dict>guide[2]).get(index, guide[1])
                item = self.value(depth + 1)
                position = index
                if layout is not None and layout.positions is not None and layout.tuple_size:
                    position = layout.positions[index]
                    if position < 0:
                        continue
                _set_item(target, position, item)
        elif layout.container is not None and layout.container.fill is not None:
            self.fill_or_wait(target, layout.container, self.items(layout.container, count, depth, guide))
        if layout is None:
            return 0
        cdef dict own = None
        if layout.fields_set >= 0 and Py_TYPE(target).tp_dictoffset:
            # Use a plain dict, as pydantic does. The instance dict that Python 3.13 creates reserves space for 30 attributes.
            own = {}
            PyObject_GenericSetDict(target, own, NULL)
        if self.mode == ROW:
            self.fields(target, own, layout, depth)
        else:
            self.attributes(target, own, layout, depth, guide)
        for name in layout.resets:
            PyObject_GenericSetAttr(target, name, None)
        return 0

    cdef int dict_items(self, dict target, Py_ssize_t count, int depth, tuple guide) except -1:
        cdef list items = None
        for _ in range(count):
            self.promised -= 1
            if guide is not None:
                self.expected = guide[0]
            key = self.value(depth + 1)
            if guide is not None:
                self.expected = (<dict>guide[2]).get(key, guide[1]) if type(key) is str else guide[1]
            item = self.value(depth + 1)
            if items is None and is_scalar(key) and (self.mode != CALL or count <= FEW_KEYS or type(key) is str):
                target[key] = item
                continue
            if items is None:
                items = list(DICTS.items(target))
            items.append(key)
            items.append(item)
        return 0 if items is None else self.fill_or_wait(target, DICTS, items)

    @cython.boundscheck(False)
    @cython.nonecheck(False)
    cdef inline object attribute(self, Layout layout, Py_ssize_t index, int depth, tuple guide):
        if guide is not None:
            self.expected = None if layout.setters[index] is False else (<dict>guide[2]).get(layout.names[index])
        if self.mode == CALL and _is_factory(layout, index):
            if self.at == self.end or self.at[0] != CLASS:
                return self.codec.factory(self.value(depth + 1))
            self.at += 1
            return self.codec.factory(self.codec.class_named(self.sized()))
        return self.given_fields(layout, depth + 1) if index == layout.fields_set else self.value(depth + 1)

    cdef object given_fields(self, Layout model, int depth):
        """Reads pydantic's set of given fields in a call or a result."""
        if self.at == self.end or self.at[0] != OBJECT:
            return self.checked_names(self.value(depth))
        self.at += 1
        cdef Layout layout = self.layout()
        cdef const uint8_t *start = self.at
        cdef tuple known
        cdef bint may_repeat = layout.cls is set and depth < MOST_LEVELS and self.expected is None
        for known in model.fields_sets:
            if may_repeat and self.passes(known[1]):
                return set(known[0])
        value = self.checked_names(self.instance(layout, -1, depth))
        # Other items than texts may still wait. Shared ones depend on the bytes before them.
        if may_repeat and self.hashed is None and self.shared is None and all([type(each) is str for each in value]):
            _cache_fields_set(model, value, start, self.at)
        return value

    cdef bint passes(self, bytes data) noexcept:
        """Passes the next bytes if they equal `data`."""
        if self.end - self.at < len(data) or memcmp(self.at, <const char *>data, <size_t>len(data)) != 0:
            return False
        self.at += len(data)
        return True

    cdef object checked_names(self, object value):
        if self.mode == CALL:
            if not isinstance(value, (set, frozenset)):
                raise Malformed("the given fields of a model are not a set")
            last = self.hashed[len(self.hashed) - 1] if self.hashed else None
            names = last[2] if last is not None and last[0] is value else value     # the set may wait for its items
            if not all([isinstance(each, str) for each in names]):
                raise Malformed("the name of a field is not a str")
        return value

    cdef int attributes(self, object target, dict own, Layout layout, int depth, tuple guide) except -1:
        cdef Py_ssize_t index
        if layout.adapt is None:
            for index in range(len(layout.names)):
                _set(target, own, layout.names[index], layout.setters[index], self.attribute(layout, index, depth, guide))
            return 0
        cdef dict values = {}
        for index in range(len(layout.names)):
            if type(layout.setters[index]) is str:
                self.skip_default(layout.setters[index])
            elif layout.setters[index] is not False:
                values[layout.names[index]] = self.attribute(layout, index, depth, guide)
            elif self.at < self.end and self.at[0] == DEFAULT:      # its enum may have gone with the field
                self.skip_default(None)
            else:
                self.attribute(layout, index, depth, guide)
        return self.adapt(layout, (target, values), depth)

    cdef int adapt(self, Layout layout, tuple arguments, int depth) except -1:
        """Completes an object. That reads its dicts and sets, so it waits behind them if they are in the queue."""
        if depth + 1 >= MOST_LEVELS and self.waiting:
            self.waiting.append((arguments, None, layout))
        else:
            layout.adapt(*arguments)
        return 0

    # -- rows

    cdef int fields(self, object target, dict own, Layout layout, int depth) except -1:
        """Reads the fields of an object in the order of its form, and sets them in the order of its class."""
        cdef Py_ssize_t index, left = len(self.wanted) if self.wanted is not None and depth == 0 and not self.at_once else 0
        cdef set written = set() if layout.fields_set >= 0 else None
        cdef list values
        if layout.positions is None:
            for index in range(len(layout.names)):
                if left and layout.defaults[index] is None and layout.names[index] not in self.wanted and self.skips_single():
                    continue
                value = self.field(layout, index, depth, written)
                if value is not ABSENT:
                    _set(target, own, layout.names[index], layout.setters[index], value)
                if left and layout.names[index] in self.wanted and (left := left - 1) == 0 and self.waiting is None:
                    self.at = self.end
                    return 0
        else:
            values = [
                self.pass_over(layout, index, depth) if layout.setters[index] is False else self.field(layout, index, depth, written)
                for index in range(len(layout.names))
            ]
            for index in layout.positions:
                if type(layout.setters[index]) is int:
                    if values[index] is ABSENT:
                        raise Unknown(f"{layout.cls.__name__}.{layout.names[index]} is missing")
                    _set_item(target, layout.setters[index], values[index])
                elif values[index] is not ABSENT:
                    _set(target, own, layout.names[index], layout.setters[index], values[index])
        if self.byte() != END:
            raise Malformed("an object has more fields than its class")
        if layout.adapt is not None:
            self.adapt(layout, (target,), depth)
        return 0

    cdef bint skips_single(self) except -1:
        """Skips the next value if it is a text, bytes or a leaf. No other part of a row can refer to those."""
        cdef int tag = self.at[0] if self.at < self.end else NONE
        if tag not in (STR, BYTES, LEAF):
            return False
        self.at += 1
        if tag == LEAF:
            self.byte()
        cdef Py_ssize_t size = self.length()
        self.at += size
        return True

    @cython.boundscheck(False)
    cdef inline bint is_omitted(self, Layout layout, Py_ssize_t index) except -1:
        """Reads the tag of a field, if it has one."""
        if layout.defaults[index] is None:
            return False
        if self.end - self.at < TAG_BYTES or memcmp(self.at, <char *>layout.tags[index], TAG_BYTES) != 0:
            return True
        self.at += TAG_BYTES
        return False

    cdef inline bint has_no_value(self) noexcept:
        if self.at == self.end or self.at[0] != NOTHING:
            return False
        self.at += 1
        return True

    cdef inline object field(self, Layout layout, Py_ssize_t index, int depth, set written):
        """Returns the value of a field. If the writer's class lacked it, returns its filler, or ABSENT."""
        if index == layout.fields_set:
            return self.fields_set(layout, index, written)
        if self.is_omitted(layout, index):
            if (<const uint8_t *><char *>layout.defaults[index])[0] != NOTHING:
                return self.default(layout.defaults[index], depth)
        elif not self.has_no_value():
            if index < layout.fields_set and _is_field(layout.names[index]):
                written.add(layout.names[index])
            return self.value(depth + 1)
        return ABSENT if layout.fillers[index] is None else self.default(layout.fillers[index], depth)

    cdef object fields_set(self, Layout layout, Py_ssize_t index, set written):
        if self.is_omitted(layout, index):
            return written
        if self.has_no_value():
            return ABSENT
        if self.byte() != BYTES:
            raise Malformed("a set of fields is not valid")
        cdef Py_ssize_t size = self.length()
        if (names := DIFFERENCES.get_bytes(self.at, size)) is None:
            names = tuple(json.loads(text := <bytes>self.at[:size]))
            if size <= LONGEST_NAMES_BYTES:
                DIFFERENCES.add(text, names)
        self.at += size
        written ^= {layout.renames.get(each, each) for each in <tuple>names}
        written.discard(None)
        return written

    cdef object pass_over(self, Layout layout, Py_ssize_t index, int depth):
        """Reads a hidden field. It makes the value, because another field may share a part of it."""
        if not self.is_omitted(layout, index) and not self.has_no_value():
            objects, self.objects = self.objects, None
            self.value(depth + 1)
            self.objects = objects

    cdef object default(self, bytes data, int depth):
        """Reads the default of a field in a row. It comes from a checkpoint, so it may contain itself, or multiply."""
        cdef int level = self.in_default + depth + 1 if self.in_default else 1
        self.inner = self.inner + len(data) if self.in_default else 0
        if level > MOST_LEVELS or self.inner > INNER_DEFAULTS_BYTES:
            raise Malformed("the default of a field contains itself, or too many other defaults")
        if len(data) == 1:
            return self.codec.read_row(data)
        cdef Reader reader = new_reader(self.codec, ROW, data, 0)
        reader.in_default, reader.inner, reader.is_trial, reader.objects = level, self.inner, self.is_trial, self.objects
        value = reader.value(0)
        reader.finish()
        if not self.is_trial:
            reader.complete()
        self.inner = reader.inner
        return value


cdef Reader new_reader(Codec codec, Mode mode, bytes data, Py_ssize_t start):
    cdef Reader reader = Reader.__new__(Reader)
    if not 0 <= start <= len(data):
        raise Malformed("the bytes end early")
    reader.codec, reader.mode, reader.buffer, reader.copyable = codec, mode, data, len(data)
    reader.at = <const uint8_t *><const char *>data + start
    reader.end = <const uint8_t *><const char *>data + len(data)
    return reader


@cython.overflowcheck(False)
cdef inline uint64_t _shifted(int bits, int shift) noexcept:
    return <uint64_t>bits << shift


cdef inline int _set_item(object target, Py_ssize_t position, object item) except -1:
    cdef PyObject *old = PyTuple_GetItem(target, position)      # checks the position, which a stored form decides
    Py_INCREF(item)
    PyTuple_SET_ITEM(target, position, item)
    Py_XDECREF(old)
    return 0


cdef tuple _unread_tuple(Py_ssize_t size):
    cdef tuple made = PyTuple_New(size)
    cdef Py_ssize_t index
    for index in range(size):
        Py_INCREF(UNREAD)
        PyTuple_SET_ITEM(made, index, UNREAD)
    return made


def hashable(list keys not None):
    _check_keys(keys, 1)
    return keys


cdef int _check_keys(list items, Py_ssize_t step) except -1:
    cdef Py_ssize_t index
    for index in range(0, len(items), step):
        if not _can_be_hashed(items[index]):
            raise Malformed("a key is nested too deeply")
    return 0


cdef bint _can_be_hashed(object key) except -1:
    """Python hashes tuples and structs without a recursion limit. So a key that contains itself would crash the process."""
    cdef Py_ssize_t left = MOST_KEY_VALUES
    return _hash_ends(key, 0, False, &left)


cdef bint _hash_ends(object key, int depth, bint in_mutable, Py_ssize_t *left) except -1:
    """Whether hashing a key terminates. Follows at most one mutable object per path: cyclic objects define their own hash."""
    cdef ContentAccess access
    left[0] -= 1
    if is_scalar(key):
        return True
    if depth >= KEY_LEVELS or left[0] < 0:
        return False
    if isinstance(key, tuple):
        for part in tuple.__iter__(key):
            if not _hash_ends(part, depth + 1, in_mutable, left):
                return False
        return True
    if isinstance(key, FROZEN_DICTS):
        for part in containers.pairs_of(key):
            if not _hash_ends(part, depth + OBJECT_LEVELS, in_mutable, left):
                return False
        return True
    hashing = type(key).__hash__
    if hashing is None or hashing is BY_ADDRESS or isinstance(key, type):
        return True
    access = access_of(key)
    if access.leaf >= 0 or access.is_enum:
        return True
    description = classes.describe(type(key))
    if in_mutable and not description.frozen:
        return True
    for name in description.fields:
        try:
            part = PyObject_GenericGetAttr(key, name)       # makes no dict, so the object stays small
        except AttributeError:
            continue                                        # the field has no value
        if not _hash_ends(part, depth + OBJECT_LEVELS, in_mutable or not description.frozen, left):
            return False
    return True


cdef bint _finds_keys(object target, object container, list items) except -1:
    keys = items[::container.keys]
    cls = container.cls
    return cls.__len__(target) == len(keys) and all([cls.__contains__(target, key) for key in keys])
