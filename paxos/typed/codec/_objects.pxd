cdef class ContentAccess:
    cdef object container           # a Container, or None
    cdef tuple slots                # pairs of a name and a descriptor
    cdef tuple usual                # the names that `gather` has last returned
    cdef frozenset skipped
    cdef bint has_dict
    cdef bint is_set
    cdef bint is_value
    cdef bint is_enum
    cdef bint is_flag
    cdef int leaf                   # the index in LEAVES, or -1
    cdef bytes name
    cdef dict renames

    cdef tuple gather(self, object value, list values)

cdef ContentAccess access_of(object value)
cdef bytes int_bytes(object number)
