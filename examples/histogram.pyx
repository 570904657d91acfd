"""A state machine of bytes in Cython. It releases the GIL, so several groups compute on several cores.

After `pip install cython setuptools`, `cythonize -i -3 histogram.pyx` compiles it.
A node then takes histogram.Histogram like any class.
"""

import struct

from libc.stdint cimport uint64_t

import paxos


cdef class Counts:
    cdef public uint64_t[256] of_byte

    cdef void add(self, const unsigned char* data, size_t size) noexcept nogil:
        cdef size_t at
        for at in range(size):
            self.of_byte[data[at]] += 1


class Histogram(paxos.StateMachine):
    """Counts how often each byte occurs in the values."""

    own_thread = True

    def __init__(self):
        self.counts = Counts()

    def apply_batch(self, instance, values):
        cdef Counts counts = self.counts
        cdef bytes joined = b"".join(values)
        cdef const unsigned char* data = joined
        cdef size_t size = len(joined)
        with nogil:
            counts.add(data, size)
        return [None] * len(values)

    def read(self, query):
        return self.counts.of_byte[query[0]]

    def snapshot(self, writer):
        writer.write(struct.pack("<256Q", *self.counts.of_byte))

    def restore(self, reader):
        self.counts.of_byte = struct.unpack("<256Q", reader.read(2048))
