# cython: language_level=3
"""The simulated world and its nodes as Python objects."""
from libc.stdint cimport uint64_t
from paxos.native.engine._node_engine cimport NodeEngine
from paxos.testing._world cimport SimNode, World as CWorld

cdef class World:
    cdef CWorld *w
    cdef list handles               # for each node index: the running SimEngine, or None
    cdef dict calls                 # scheduled callbacks by number
    cdef uint64_t next_call
    cdef public object on_python    # called with the index of a node when its Python side has work
    cdef public list configured     # list of node ids that each starting node gets as its configuration
    cdef public object on_ended     # called with the index of a node after its process has ended
    cdef object __weakref__

    cdef SimNode *node(self, index) except NULL
    cdef ended(self, index)

cdef class SimEngine(NodeEngine):
    cdef World world
    cdef SimNode *sim               # this node in the simulated world; NULL after the process has ended

    cdef void ask(self, SimNode *n) noexcept
