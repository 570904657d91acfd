# cython: language_level=3
"""Measures the peak of the heap. AddressSanitizer sees the memory of all threads, of Python and of C."""

cdef extern from * nogil:
    """
    size_t __sanitizer_get_current_allocated_bytes(void);
    int __sanitizer_install_malloc_and_free_hooks(void (*)(void *, size_t), void (*)(void *));
    """
    size_t allocated "__sanitizer_get_current_allocated_bytes"()
    int install "__sanitizer_install_malloc_and_free_hooks"(void (*)(void *, size_t) noexcept, void (*)(void *) noexcept)

cdef enum:
    STEP_BYTES = 0x100000       # between two samples, because a sample is slow

# Threads may race for these numbers. That loses only a sample.
cdef size_t unsampled = 0, start = 0, peak = 0


cdef void _on_malloc(void *block, size_t size) noexcept nogil:
    global unsampled, peak
    unsampled += size
    if unsampled >= STEP_BYTES:
        unsampled = 0
        peak = max(peak, allocated())


cdef void _on_free(void *block) noexcept nogil:
    pass


def begin():
    global start, peak
    start = peak = allocated()


def growth():
    """Returns by how many bytes the heap was larger than at `begin`, at most."""
    return max(peak, start) - start


if not install(_on_malloc, _on_free):
    raise ImportError("AddressSanitizer has no room for another hook")
