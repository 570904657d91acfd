# cython: language_level=3
"""Reads the attributes of any object. It runs no code of the object's class."""
import enum

cimport cython
from cpython.long cimport PyLong_AsLongAndOverflow
from cpython.object cimport Py_TYPE
from paxos.typed.codec._cache cimport Cache

from paxos.typed.codec.classes import describe, is_value, name_in_checksums
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.leaves import leaf_of
from paxos.typed.codec.sentinels import is_sentinel_class
from paxos.typed.codec.stored_names import renames_of

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)

cdef dict _known = {}
cdef Cache _recent = Cache()


cdef class ContentAccess:
    """Where the objects of one class keep their content."""

    def __init__(self, cls):
        code = leaf_of(cls)
        self.leaf = -1 if code is None else code
        self.name = name_in_checksums(cls).encode()
        self.renames = dict(renames_of(cls))
        self.is_enum = issubclass(cls, enum.Enum) or is_sentinel_class(cls)
        self.is_flag = issubclass(cls, enum.Flag)
        if code is not None or self.is_enum:
            return
        description = describe(cls)
        self.container = description.container
        self.skipped, self.usual = description.skipped, ()
        self.slots = tuple([slot for slot in description.slots.items() if slot[0] not in self.skipped])
        self.has_dict = cls.__dictoffset__ != 0
        self.is_set = issubclass(cls, (set, frozenset))
        self.is_value = is_value(cls)

    @cython.boundscheck(False)
    cdef tuple gather(self, object value, list values):
        """Appends the stored attributes of an object to `values`, and returns their names."""
        cdef tuple usual = self.usual
        cdef Py_ssize_t count = 0
        cdef list names = None      # as long as they are the usual ones, which most objects of a class have
        for name, descriptor in self.slots:
            try:
                values.append(Py_TYPE(descriptor).tp_descr_get(descriptor, value, type(value)))
            except AttributeError:
                continue                    # the slot has no value
            names = _with_name(names, usual, count, name)
            count += 1
        if self.has_dict:
            for name, each in (<dict>PyObject_GenericGetDict(value, NULL)).items():
                if (count < len(usual) and name is usual[count]) or name not in self.skipped:
                    values.append(each)
                    names = _with_name(names, usual, count, name)
                    count += 1
        if names is not None or count < len(usual):
            self.usual = usual = usual[:count] if names is None else tuple(names)
        return usual


@cython.boundscheck(False)
cdef inline list _with_name(list names, tuple usual, Py_ssize_t count, object name):
    """Adds a name to `count` others. None stands for the beginning of `usual`."""
    if names is None:
        if count < len(usual) and name is usual[count]:
            return None
        names = list(usual[:count])
    names.append(name)
    return names


cdef ContentAccess access_of(object value):
    """Raises Unstorable if no object of the value's class can be stored."""
    cls = type(value)
    if (access := _recent.get(cls)) is not None:
        return <ContentAccess>access
    try:
        access = _known[cls] = _known.get(cls) or ContentAccess(cls)
    except Unstorable as error:
        raise Unstorable(value, str(error)) from None
    except TypeError as error:
        raise Unstorable(value, f"cannot be stored: {error}") from None
    return _recent.add(cls, access)


cdef bytes int_bytes(object number):
    cdef int overflow
    cdef long small = PyLong_AsLongAndOverflow(number, &overflow)       # -1 after an overflow
    cdef char byte = <char>small
    if 0 <= small < 0x80:       # such as the length of a key, for each entry of an index
        return (&byte)[:1]
    return number.to_bytes(number.bit_length() // 8 + 1, "little", signed=True)


def attributes(value):
    cdef ContentAccess access = access_of(value)
    cdef list values = []
    return {} if access.slots is None else dict(zip(access.gather(value, values), values))
