cimport cython
from libc.stdint cimport uint64_t
from paxos.typed._call_context cimport CallContexts
from paxos.typed._call_limit cimport CallLimit
from paxos.typed.codec._values cimport Codec
from paxos.typed.tables._journal cimport Journal

# The stub _transaction.pyi explains the class.
@cython.final
cdef class TableTransaction:
    cdef readonly dict tables
    cdef public Py_ssize_t least_allowance
    cdef public CallLimit limit
    cdef public CallContexts contexts
    cdef public bint has_node
    cdef public Journal journal
    cdef readonly Codec codec
    cdef bint has_changed
    cdef public object hidden
    cdef public dict kept, unreadable, fallbacks, unknown_in_attributes
    cdef frozenset annotated
    cdef object refusal
    cdef list names, values     # the attributes at the last commit
    cdef int queries            # the number of running queries

    # Of the open transaction:
    cdef unsigned long thread   # 0: none is open
    cdef list used              # the stores whose rows the transaction has used
    cdef list watches           # one for each nested call that is running
    cdef Py_ssize_t allowance   # the weight of the rows that may still be held before the next release
    cdef Py_ssize_t unchecked   # the bytes that were put into tables since `check_size` has last counted
    cdef list deferred          # actions to run after the commit
    cdef Py_ssize_t changes     # counts the assigned rows and the events
    cdef uint64_t checksum_before
    cdef object half_done       # the name and the exception of a nested command that has raised after a change
    cdef str misread            # why the class could not hold a value that the command or the query has asked for
    cdef set unknown            # the unknown fields that have values in the rows of the command or the query
    cdef dict origins           # by id, if rows may have hidden values: the objects of rows and attributes, with their origins
    cdef frozenset lacked       # the fields of the arguments that the caller or this class lacks; or None

    cpdef bint is_open(self) noexcept
    cpdef uint64_t checksum(self) except? 0
    cpdef int begin(self, machine) except -1
    cpdef int commit(self, machine) except -1
    cpdef int undo(self, machine) except -1
    cdef int end(self) except -1
    cdef int release(self) except -1
    cdef inline int check_size(self) except -1
    cdef int count_changes(self) except -1
    cdef bytes encoded_arguments(self, tuple args, dict kwargs)
    cdef object nested(self, function, machine, tuple args, dict kwargs)
    cdef object nested_query(self, function, machine, tuple args, dict kwargs)
    cdef dict attributes_of(self, machine)
    cdef dict saved(self)
    cdef bint has_attributes(self, machine) except -1
    cdef bint differs(self, machine, dict attributes) except -1
    cpdef int accept_attributes(self, machine) except -1
    cdef int reset_attributes(self, machine) except -1
    cdef int begin_query(self, machine) except -1
    cdef int check_query(self, machine, name) except -1
    cdef int end_query(self, machine) except -1
