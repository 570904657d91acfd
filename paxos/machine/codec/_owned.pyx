# cython: language_level=3
"""Finds the objects that only one state refers to, and changes their classes; see _owned.pyi."""
cimport cython
from cpython.dict cimport PyDict_Next
from cpython.object cimport Py_TYPE, PyObject, PyObject_GenericSetAttr, PyTypeObject
from paxos.machine.codec._objects cimport ContentAccess, access_of

import enum
import gc
from collections import defaultdict
from datetime import datetime, time
from weakref import getweakrefcount
from zoneinfo import ZoneInfo

from paxos.machine.codec import classes

cdef extern from "Python.h":
    object PyType_GenericAlloc(PyTypeObject *kind, Py_ssize_t items)
    Py_ssize_t references "Py_REFCNT"(PyObject *value)
    object PyObject_GenericGetDict(object value, void *context)

cdef str FIELDS_SET = classes.FIELDS_SET
cdef dict NO_ATTRIBUTES = {}
cdef int MOST_LEVELS = 100      # levels of recursion
cdef object set_class = vars(object)["__class__"].__set__       # bypasses __setattr__ of frozen dataclasses


def can_become(kind, new, container):
    blank = PyType_GenericAlloc(<PyTypeObject *>kind, 0) if container is None else container.kind.__new__(kind)
    try:
        set_class(blank, new)
    except TypeError:
        return False
    return True


cdef bint _is_leaf(object value) except -1:
    """Whether a value cannot change, and holds no class of the user."""
    kind = type(value)
    if kind is str or kind is int or value is None or kind is float or kind is bool or kind is bytes:
        return True
    if isinstance(value, (type, list, dict)) or access_of(value).leaf < 0:
        return False
    if kind is datetime or kind is time:
        return _is_leaf(value.tzinfo)
    return kind is not ZoneInfo or value.key is not None


cdef bint _has_leaf_keys(object mapping) except -1:
    """Whether the keys are sure to stay distinct, whatever the new code defines as equal."""
    for key in dict.__iter__(mapping):
        for part in key if type(key) is tuple else (key,):
            if not _is_leaf(part) and not isinstance(part, enum.Enum):
                return False
    return True


cdef bint _has_names(dict attributes, tuple names) except -1:
    cdef Py_ssize_t at = 0
    cdef PyObject *key
    for name in names:
        if not PyDict_Next(attributes, &at, &key, NULL) or key != <PyObject *>name:
            return False
    return len(attributes) == len(names)


@cython.final
cdef class Owned:
    """See the stub _owned.pyi. An unshared value has two references: one from its holder, and one from a local variable."""

    cdef readonly dict rest
    cdef dict found             # by address: the number of the references that were found
    cdef list objects, classes  # each object is listed after all objects that refer to it
    cdef list holds             # for each object: whether one of its parts may be replaced
    cdef object class_for
    cdef dict last              # by class: the attribute names of the last object seen, and the result of `class_for`

    def __init__(self, list values not None, list transients not None, class_for):
        self.rest, self.found, self.objects, self.classes, self.holds = {}, {}, [], [], []
        self.class_for, self.last = class_for, {}
        self.count_transients(transients)
        self.visit_all(values, 0)

    cdef Py_ssize_t count(self, object value) except -1:
        address = <size_t><PyObject *>value
        found = self.found[address] = self.found.get(address, 0) + 1
        return found

    cdef int count_transients(self, list values) except -1:
        while values:
            value = values.pop()
            if type(value) in (dict, defaultdict, list, tuple) and references(<PyObject *>value) == 2:
                values.extend(gc.get_referents(value))
            else:
                self.count(value)
        return 0

    cdef bint visit_all(self, list parts, int depth) except -1:
        cdef bint holds = False
        while parts:
            part = parts.pop()
            holds |= self.visit(part, depth)
        return holds

    cdef bint visit(self, object part, int depth) except -1:
        """Notes a reference from an owned object. Returns whether the part may be replaced."""
        if _is_leaf(part):
            return False
        cdef bint is_owned = references(<PyObject *>part) == 2
        if not is_owned:                # the part stays in `rest` until all its references are found
            self.rest.pop(<size_t><PyObject *>part, None)
            is_owned = self.count(part) + 1 == references(<PyObject *>part)
        if is_owned and depth < MOST_LEVELS and self.enter(part, depth + 1):
            return isinstance(part, tuple)
        self.rest[<size_t><PyObject *>part] = part
        return True

    cdef object new_class(self, object kind, dict attributes):
        cdef tuple last = self.last.get(kind)
        if last is None or not _has_names(attributes, last[0]):
            last = self.last[kind] = tuple(attributes), self.class_for(kind, tuple(attributes))
        return last[1]

    cdef bint enter(self, object value, int depth) except -1:
        """Adds an owned object, and visits its parts. Returns False if it cannot stay in place."""
        cdef ContentAccess access = access_of(value)
        cdef Py_ssize_t index = len(self.objects)
        cdef dict attributes = PyObject_GenericGetDict(value, NULL) if access.has_dict else NO_ATTRIBUTES
        cdef list parts = []
        if access.slots is None or getweakrefcount(value) or (access.has_dict and references(<PyObject *>attributes) != 2):
            return False
        kind = list if type(value) is list else self.new_class(type(value), attributes)
        if kind is None or (isinstance(value, dict) and not _has_leaf_keys(value)):
            return False
        for name, slot in access.slots:
            try:
                part = Py_TYPE(slot).tp_descr_get(slot, value, type(value))
            except AttributeError:
                return False            # a conversion may give the empty slot a default
            if type(part) is set and name == FIELDS_SET and references(<PyObject *>part) == 2:
                continue
            if part is not None:
                parts.append(part)
        part = None
        if access.container is not None and kind is not list:
            parts.extend(access.container.items(value))
        self.objects.append(value)
        self.classes.append(kind)
        self.holds.append(False)
        cdef bint holds = self.visit_all(parts, depth)
        for part in value if kind is list else ():
            holds |= self.visit(part, depth)
        for part in attributes.values():
            holds |= self.visit(part, depth)
        self.holds[index] = holds
        return True

    def change(self, dict new not None):
        cdef Py_ssize_t index
        for index in reversed(range(len(self.objects))):
            value, kind = self.objects[index], self.classes[index]
            if type(value) is not kind:
                set_class(value, kind)
            if self.holds[index]:
                _replace_parts(value, new)


cdef int _replace_parts(object value, dict new) except -1:
    cdef ContentAccess access = access_of(value)
    cdef list values = []
    for name, part in zip(access.gather(value, values), values):
        replacement = new.get(<size_t><PyObject *>part)
        if replacement is not None:
            PyObject_GenericSetAttr(value, name, replacement)
    if access.container is not None:
        items = [new.get(<size_t><PyObject *>part, part) for part in access.container.items(value)]
        if isinstance(value, tuple):    # Python may have cached its hash
            new[<size_t><PyObject *>value] = tuple.__new__(type(value), items)
        else:
            access.container.fill(value, items)
    return 0
