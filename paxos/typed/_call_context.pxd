cimport cython

cdef extern from "Python.h":
    int leave_context "PyContext_Exit"(object context) except -1

@cython.final
cdef class CallContexts:
    cdef object of_opener       # a decimal context that no call gets; None: there is no node
    cdef object node_id
    cdef object template        # `enter` copies this Context
    cdef object shared          # the decimal context in `template`
    cdef bytes unchanged        # the memory of `shared` before any call; None: `template` serves only one call

    cdef object enter(self)
