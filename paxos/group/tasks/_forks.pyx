# cython: language_level=3, auto_pickle=False
"""Tells an object that a fork has copied it. See the stub _forks.pyi."""

cdef extern from "<pthread.h>":
    int pthread_atfork(void (*before)() noexcept nogil, void (*parent)() noexcept nogil, void (*child)() noexcept nogil)

# Rises in each forked child. It stands for the process id, but needs no system call, and no descendant gets it again.
cdef size_t generation = 0


cdef void in_child() noexcept nogil:
    global generation
    generation += 1


if pthread_atfork(NULL, NULL, in_child) != 0:
    raise MemoryError("no handler for forks can be registered")


cdef class ProcessBound:
    def __cinit__(self):
        self.generation = generation

    cdef bint is_forked(self) noexcept:
        return self.generation != generation

    @property
    def forked(self):
        return self.generation != generation
