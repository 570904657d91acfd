cimport cython
from cpython.object cimport PyObject
from paxos.typed.codec._cache cimport Cache

# The stub _values.pyi explains the classes.
@cython.final
cdef class Layout:
    cdef object cls, container, adapt
    cdef bytes text
    cdef tuple names, setters, defaults, resets, positions, tags, fillers
    cdef dict renames
    cdef Py_ssize_t fields_set, tuple_size
    # For a pydantic model in a call or a result: the last sets of given fields, each with the bytes of its items.
    cdef tuple fields_sets
    cdef bint is_struct, is_value

cdef class Codec:
    cdef public tuple hiding
    cdef public int call_levels
    cdef dict _written
    cdef Cache _read, _members

    cdef Layout written(self, object value, tuple names)
    cdef bytes write_row(self, PyObject *row, list shared)
    cdef object read_row(self, bytes data)
    cdef bytes replacing(self, bytes before, bytes row)
    cdef list mutable_parts(self, object value)

cdef inline bint is_scalar(object value) noexcept:
    cls = type(value)
    return cls is str or cls is int or cls is bytes or cls is float or cls is bool or value is None
