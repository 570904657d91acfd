cimport cython

# The stub _keys.pyi explains the class.
@cython.final
cdef class RangeEnd:
    cdef readonly bytes data
    cdef readonly object member
    cdef readonly Py_ssize_t member_end
    cdef list optionals     # the offset of each part that could be None, but is not

    cpdef bytes gap_at(self, bytes key)

cpdef bytes encode_key(object key_type, object key)
cpdef object decode_key(object key_type, bytes data)
