# cython: language_level=3
"""Reads the attributes of any object. It runs no code of the object's class."""
import enum

from cpython.dict cimport PyDict_GetItem
from cpython.object cimport PyObject

from paxos.machine.codec.classes import describe, is_value, name_in_checksums
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.leaves import leaf_of

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)

cdef dict _known = {}


cdef class ContentAccess:
    """Where the objects of one class keep their content."""

    def __init__(self, kind):
        code = leaf_of(kind)
        self.leaf = -1 if code is None else code
        self.name = name_in_checksums(kind).encode()
        self.is_enum = issubclass(kind, enum.Enum)
        self.is_flag = issubclass(kind, enum.Flag)
        if code is not None or self.is_enum:
            return
        description = describe(kind)
        self.container = description.container
        self.skipped = description.skipped
        self.slots = tuple([slot for slot in description.slots.items() if slot[0] not in self.skipped])
        self.has_dict = kind.__dictoffset__ != 0
        self.is_set = issubclass(kind, (set, frozenset))
        self.is_value = is_value(kind)

    cdef tuple gather(self, object value, list values):
        """Appends the stored attributes of an object to `values`, and returns their names."""
        cdef list names = []
        for name, descriptor in self.slots:
            try:
                values.append(descriptor.__get__(value))
            except AttributeError:
                continue                    # the slot has no value
            names.append(name)
        if self.has_dict:
            for name, each in (<dict>PyObject_GenericGetDict(value, NULL)).items():
                if name not in self.skipped:
                    names.append(name)
                    values.append(each)
        return tuple(names)


cdef ContentAccess access_of(object value):
    """Raises Unstorable if no object of the value's class can be stored."""
    kind = type(value)
    cdef PyObject *found = PyDict_GetItem(_known, kind)
    if found != NULL:
        return <ContentAccess>found
    try:
        access = _known[kind] = ContentAccess(kind)
    except Unstorable as error:
        raise Unstorable(value, str(error)) from None
    except TypeError as error:
        raise Unstorable(value, f"cannot be stored: {error}") from None
    return access


cdef bytes int_bytes(object number):
    return number.to_bytes(number.bit_length() // 8 + 1, "little", signed=True)


def attributes(value):
    cdef ContentAccess access = access_of(value)
    cdef list values = []
    return {} if access.slots is None else dict(zip(access.gather(value, values), values))
