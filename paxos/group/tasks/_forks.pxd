cdef class ProcessBound:
    cdef size_t generation
    cdef bint is_forked(self) noexcept
