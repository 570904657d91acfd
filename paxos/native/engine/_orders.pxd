# cython: language_level=3
from paxos.native.engine._state cimport Host

# Carries out the orders from Python.
cdef void handle_orders(Host *h) noexcept nogil
