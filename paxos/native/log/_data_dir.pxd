# cython: language_level=3
"""The data directory of a node. A simulated node uses a subclass that overrides every method."""
from paxos.native.log._disk cimport Disk
from paxos.native.log._python_files cimport Files

cdef class DataDir:
    cdef Disk disk                  # disk functions for the files in `log`
    cdef readonly str path
    cdef readonly str log           # path of the directory with the segments
    cdef readonly bint threads      # true if the log may start threads; false in simulations
    cdef int lock                   # descriptor of the file LOCK; -1: not locked
    cdef bint reserving             # true while this directory is a user of the descriptor reserve; see _reserve
    cdef Files checkpoints          # None until files() is called
    cdef int open_files(self, str path) except -1
    cdef int close_files(self) except -1
