# cython: language_level=3
cimport cython
from libc.stdint cimport int64_t, uint32_t

cpdef enum:                         # the phases. 0: no code of the user runs
    VALUE = 1, TIMER = 2, NEXT_WAKE = 3, QUERY = 4

cdef enum:
    CALL_SLOTS = 64                 # further calls at the same time share a spare slot, which nobody reads

cdef struct Slot:                   # what one thread runs
    int64_t serial, group, instance, phase, part, index     # `serial` rises with each call of the node
    double limit                    # the process must not be ended for this many seconds
    bint taken, apart
    char call[32]                   # the beginning of a typed call, which has the name of its method; or the class of a timer
    char title[80]                  # of the group

cdef struct Watch:                  # Python writes the first two fields, and the native thread writes the others
    Slot *slots
    bint python_ran
    int64_t looked_at
    double silence                  # seconds for which Python has been stuck, and no other thread has had the GIL
    double ages[CALL_SLOTS]         # seconds for which each call has run
    int64_t serials[CALL_SLOTS]
    bint has_progress               # true if the applying thread has begun another call. The host clears this
    bint is_late                    # true while its call has passed its time limit, unless that is a timer
    int64_t named                   # the highest serial that was named

@cython.final
cdef class CallSlots:
    cdef Watch watch
    cdef object memory
    cdef int64_t serial

@cython.final
cdef class RunningCall:
    cdef CallSlots slots
    cdef int at
    cdef Slot blank
    cdef public int64_t suspect
    cdef int64_t proven
    cdef double limit
    cdef public object inquiry
    cdef bint typed
    cdef str timer_class

    # Takes a slot for the present thread. Give the result to `leave`.
    cdef int enter(self, int64_t instance, bint apart) noexcept
    cdef void leave(self, int outer) noexcept
    cdef int begin_queries(self, object queries) except -1
    cpdef int begin(self, int phase, int64_t part=*, int64_t calls=*) except -1
    cpdef void end(self) noexcept
    cpdef object track(self, int64_t machine, list values)
    cpdef object run(self, int64_t instance, object work, tuple arguments=*, bint apart=*)

# Call this in each round of the native thread. `stuck`: the applying thread has taken nothing for `stuck_limit`.
cdef void watch_calls(Watch *w, uint32_t node, int64_t now, bint stuck) noexcept nogil
