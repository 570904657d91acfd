# cython: language_level=3
"""Checks values against annotations. See the stub _shapes.pyi.

A *shape* is a compiled annotation: a tree, or a graph for a recursive type. The meaning of its fields depends on its sort:

    sort         parts                       more
    INSTANCE                                 for each class, a KEYS shape of its attributes
    UNION        the shapes of the choices
    LITERAL      the allowed values
    ITEMS        the shape of each item
    POSITIONS    a shape for each position
    MAPPING      the shape of the keys       the shape of the values
    KEYS         a shape for each name       the required names
    LIMITED      the inner shape             a predicate, for limits such as ge=0
"""
cimport cython
from cpython.dict cimport PyDict_GetItemWithError, PyDict_Next
from cpython.object cimport Py_TYPE, PyObject
from cpython.tuple cimport PyTuple_GET_ITEM
from paxos.typed.codec._objects cimport ContentAccess, access_of

import sys
from enum import EnumType

from paxos.typed.codec.classes import is_foreign
from paxos.typed.codec.containers import DICTS
from paxos.typed.codec.leaves import leaf_of

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)

cdef enum Sort:
    ANY, INSTANCE, UNION, LITERAL, ITEMS, POSITIONS, MAPPING, KEYS, LIMITED

cdef struct Walk:
    Py_ssize_t left     # steps
    PyObject *seen      # NULL, or a dict of the parts that fit or are being checked

#: The step budget of a check. Unions of recursive types backtrack at each level, so checking a wrong value could take forever.
cdef Py_ssize_t MOST_STEPS = 1 << 27
#: A new call pays for its steps in bytes.
cdef Py_ssize_t FREE_STEPS = 2048, STEPS_PER_BYTE = 64
#: A row that needs more steps may have cycles. So its check begins again, and remembers the parts.
cdef Py_ssize_t QUICK_STEPS = 1 << 12
#: Ranges need their own limit, because a few bytes can encode a range of any length.
cdef Py_ssize_t MOST_RANGE_ITEMS = 1 << 22
#: Limits the recursion, because a shape can contain itself. Each of an argument's 100 levels may pass a few nested shapes.
cdef int MOST_LEVELS = 1000
#: The only item of "a" is "a", without end. So the check goes only this much deeper inside a string.
cdef int MOST_LEVELS_IN_STRING = 12

ABSENT = object()


@cython.final
cdef class SchemaViolation:
    """See the stub _shapes.pyi."""

    cdef readonly object value, expected
    cdef readonly list path

    def __init__(self, value, expected):
        self.value, self.expected, self.path = value, expected, []

    cdef SchemaViolation within(self, object step):
        self.path.insert(0, step)
        return self


@cython.final
cdef class Shape:
    """See the stub _shapes.pyi."""

    cdef Sort sort
    cdef readonly str text
    cdef object classes, parts, more, first_class
    cdef bint is_leaf       # whether `first_class` is a leaf or an enum, so that it has no fields
    cdef tuple further
    cdef tuple names, shapes    # of KEYS: the keys and the values of `parts`
    cdef Shape rest             # of KEYS: the shape of the values under other keys, or None
    cdef dict guides

    def __init__(self, str text not None):
        self.text, self.guides = text, {}

    cdef Shape become(self, Sort sort, classes, parts, more):
        self.sort, self.classes, self.parts, self.more = sort, classes, parts, more
        self.first_class = classes[0] if sort == INSTANCE and classes else None
        return self

    def instance(self, tuple classes not None, dict fields not None):
        self.is_leaf = bool(classes) and (isinstance(classes[0], EnumType) or leaf_of(classes[0]) is not None)
        return self.become(INSTANCE, classes, None, fields)

    def union(self, tuple choices not None):
        return self.become(UNION, None, choices, None)

    def literal(self, tuple values not None):
        return self.become(LITERAL, None, values, None)

    def items(self, tuple classes not None, Shape item not None):
        return self.become(ITEMS, classes, item, None)

    def positions(self, tuple classes not None, tuple items not None):
        return self.become(POSITIONS, classes, items, None)

    def mapping(self, tuple classes not None, Shape key not None, Shape item not None):
        return self.become(MAPPING, classes, key, item)

    def keys(self, dict items not None, tuple required not None, tuple further not None, Shape rest=None):
        self.further, self.rest = further, rest
        self.names = tuple([sys.intern(name) if type(name) is str else name for name in items])     # as attribute names are
        self.shapes = tuple([<Shape?>shape for shape in items.values()])
        return self.become(KEYS, (dict,), items, required)

    def limited(self, Shape inner not None, allows):
        return self.become(LIMITED, None, inner, allows)

    def violation(self, value):
        cdef Walk walk = Walk(MOST_STEPS, NULL)
        return self.check(value, 0, &walk)

    def guide(self, cls):
        if cls not in self.guides:
            found = self.guides_for(cls, set())
            self.guides[cls] = (None, None, {}) if len(found) > 1 else found[0] if found else None
        return self.guides[cls]

    cdef list guides_for(self, object cls, set seen):
        """Returns a guide for each choice that allows this class."""
        if self in seen:
            return []
        seen.add(self)
        if self.sort == UNION or self.sort == LIMITED:
            choices = self.parts if self.sort == UNION else (self.parts,)
            return [guide for each in choices for guide in (<Shape?>each).guides_for(cls, seen)]
        if self.sort != ANY and not issubclass(cls, tuple(map(type, self.parts)) if self.sort == LITERAL else self.classes):
            return []
        if self.sort == INSTANCE and cls in self.more:
            return [(None, None, (<Shape?>self.more[cls]).parts)]
        if self.sort == POSITIONS or (self.sort == KEYS and cls is dict):
            return [(None, self.rest, self.parts if self.sort == KEYS else dict(enumerate(self.parts)))]
        if self.sort in (ITEMS, MAPPING) and is_foreign(cls):      # a user's class may yield other items than it stores
            return [(self.parts, self.more if issubclass(cls, DICTS) else self.parts, {})]
        return [(None, None, {})]

    cdef inline bint is_plainly(self, object value) noexcept:
        """Whether a value is a scalar of just this class. That is the usual case."""
        cls = type(value)
        return cls is self.first_class and (cls is str or cls is int or cls is float or cls is bool or value is None)

    cdef inline SchemaViolation check(self, object value, int depth, Walk *walk):
        if self.is_plainly(value):
            walk.left -= 1
            return None
        if walk.seen == NULL:
            if type(value) is self.first_class and self.is_leaf and walk.left > 0 and depth < MOST_LEVELS:
                walk.left -= 1
                return None
            return self.check_anew(value, depth, walk)
        pair = self, <size_t><PyObject *>value
        if pair in <dict>walk.seen:
            return None
        (<dict>walk.seen)[pair] = value     # so that no other object gets its address
        cdef SchemaViolation found = self.check_anew(value, depth, walk)
        if found is not None:
            del (<dict>walk.seen)[pair]
        return found

    cdef SchemaViolation check_anew(self, object value, int depth, Walk *walk):
        cdef SchemaViolation found
        walk.left -= 1
        if walk.left < 0:
            return SchemaViolation(value, "a value that takes less time to check")
        depth += 1
        if depth > MOST_LEVELS:
            return SchemaViolation(value, self.text if isinstance(value, str) else "nested less deeply")
        if self.sort == ANY:
            return None
        if self.sort == UNION:
            return self.check_choices(value, depth, walk)
        if self.sort == LITERAL:
            for each in <tuple>self.parts:
                if type(each) is type(value) and each == value:
                    return None
            return SchemaViolation(value, self.text)
        if self.sort == LIMITED:
            found = (<Shape>self.parts).check(value, depth, walk)
            return found if found is not None or self.more(value) else SchemaViolation(value, self.text)
        if type(value) is not (<tuple>self.classes)[0] and not isinstance(value, self.classes):
            return SchemaViolation(value, self.text)
        if self.sort == INSTANCE:
            fields = (<dict>self.more).get(type(value))
            return None if fields is None else (<Shape?>fields).check_fields(value, depth, walk)
        if self.sort == ITEMS or self.sort == POSITIONS:
            return self.check_items(value, depth, walk)
        return self.check_entries(value, depth, walk)

    cdef SchemaViolation check_choices(self, object value, int depth, Walk *walk):
        cdef SchemaViolation found, deepest = None
        for choice in <tuple>self.parts:
            if (<Shape?>choice).is_plainly(value):
                return None
        for choice in <tuple>self.parts:
            found = (<Shape?>choice).check(value, depth, walk)
            if found is None:
                return None
            if walk.left < 0 or (depth == MOST_LEVELS and not isinstance(value, str)):
                deepest = found     # a limit is the cause, and not the type
            elif found.path and (deepest is None or len(found.path) > len(deepest.path)):
                deepest = found
        return deepest if deepest is not None else SchemaViolation(value, self.text)

    cdef SchemaViolation check_items(self, object value, int depth, Walk *walk):
        cdef SchemaViolation found
        cdef Py_ssize_t index = 0
        if self.sort == POSITIONS and tuple.__len__(value) != len(<tuple>self.parts):
            return SchemaViolation(value, self.text)
        if type(value) is range and value[MOST_RANGE_ITEMS:]:
            return SchemaViolation(value, f"{self.text} with at most {MOST_RANGE_ITEMS} items")
        if type(value) is range and value[walk.left:]:
            return SchemaViolation(value, "a list, or a shorter range")
        if isinstance(value, str):
            depth = max(depth, MOST_LEVELS - MOST_LEVELS_IN_STRING)
        for item in tuple.__iter__(value) if self.sort == POSITIONS else value:
            found = (<Shape?>(self.parts if self.sort == ITEMS else (<tuple>self.parts)[index])).check(item, depth, walk)
            if found is not None:
                return found if item is value else found.within([index])
            index += 1
        return None

    cdef SchemaViolation check_entries(self, object value, int depth, Walk *walk):
        cdef SchemaViolation found
        for key, item in type(value).items(value):      # the object may have an attribute `items`
            if self.sort == MAPPING:
                if (<Shape>self.parts).check(key, depth, walk) is not None:
                    return SchemaViolation(key, (<Shape>self.parts).text).within("keys()")
                found = (<Shape>self.more).check(item, depth, walk)
            elif key in <dict>self.parts:
                found = (<Shape?>(<dict>self.parts)[key]).check(item, depth, walk)
            elif isinstance(key, str) and self.rest is not None:
                found = self.rest.check(item, depth, walk)
            elif isinstance(key, str) and key.startswith(self.further):
                continue
            else:
                return SchemaViolation(key, f"one of the keys of {self.text}").within("keys()")
            if found is not None:
                return found.within([key])
        if self.sort == KEYS:
            for key in <tuple>self.more:
                if key not in value:
                    return SchemaViolation(ABSENT, self.parts[key].text).within([key])
        return None

    cdef inline PyObject *shape_of(self, PyObject *name, Py_ssize_t position) except? NULL:
        """Returns the shape of a field, or NULL. Most objects have their fields in order, which saves a lookup."""
        if position < len(self.names) and name == PyTuple_GET_ITEM(self.names, position):
            return PyTuple_GET_ITEM(self.shapes, position)
        return PyDict_GetItemWithError(self.parts, <object>name)

    cdef SchemaViolation check_fields(self, object value, int depth, Walk *walk):
        cdef ContentAccess access = access_of(value)
        cdef Py_ssize_t known = 0, position = 0
        cdef SchemaViolation found
        cdef PyObject *shape
        cdef PyObject *key
        cdef PyObject *item
        for name, slot in access.slots:
            try:
                each = Py_TYPE(slot).tp_descr_get(slot, value, type(value))
            except AttributeError:
                continue            # the slot has no value
            if (shape := self.shape_of(<PyObject *>name, known)) != NULL:
                known += 1
                if (found := (<Shape>shape).check(each, depth, walk)) is not None:
                    return found.within(name)
        attributes = PyObject_GenericGetDict(value, NULL) if access.has_dict else None
        while attributes is not None and PyDict_Next(attributes, &position, &key, &item):
            name, each = <object>key, <object>item
            if (shape := self.shape_of(key, known)) != NULL:
                known += 1
                if (found := (<Shape>shape).check(each, depth, walk)) is not None:
                    return found.within(name)
            elif name not in access.skipped and not str(name).startswith(self.further):
                return SchemaViolation(value, None).within(name)
        if self.more and known < len(<dict>self.parts):
            names = access.gather(value, [])
            for name in <tuple>self.more:
                if name not in names:
                    return SchemaViolation(ABSENT, self.parts[name].text).within(name)
        return None


cdef violation_in_row(shape, row):
    """Like Shape.violation, but the value may contain itself."""
    cdef Walk walk = Walk(QUICK_STEPS, NULL)
    if (<Shape?>shape).check(row, 0, &walk) is None:
        return None
    seen = {}
    walk = Walk(MOST_STEPS, <PyObject *>seen)
    return (<Shape>shape).check(row, 0, &walk)


def row_violation(shape, row):
    return violation_in_row(shape, row)


cpdef first_violation(tuple shapes, values, Py_ssize_t size):
    cdef Py_ssize_t index = 0
    cdef Walk walk = Walk(MOST_STEPS if size < 0 else min(MOST_STEPS, FREE_STEPS + STEPS_PER_BYTE * size), NULL)
    cdef SchemaViolation found
    cdef Shape shape
    for value in values:
        shape = <Shape?>shapes[index]
        index += 1
        if type(value) is shape.first_class and not <dict>shape.more:       # the usual case: a class without fields
            continue
        try:
            found = shape.check(value, 0, &walk)
        except (MemoryError, RecursionError):
            raise                       # a limit of this host, and no fault of the value
        except Exception as error:      # a check runs methods such as __iter__, which may fail on an incomplete object
            found = SchemaViolation(value, f"{shape.text} whose check raises no {type(error).__name__}")
        if found is not None:
            return found.within(index - 1)
    return None
