# cython: overflowcheck=False
"""Keys sorted by a number: their deadline, or their position for SCAN. See the stub _order.pyi."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.mem cimport PyMem_Free, PyMem_Realloc
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF, Py_XDECREF
from libc.stdint cimport int64_t, uint8_t, uint32_t
from libc.string cimport memcpy, memmove

cdef enum:
    BLOCK_ENTRIES = 64  # entries in a block


cdef struct Entry:
    int64_t number
    PyObject *key       # bytes; the block owns the reference


@cython.final
@cython.internal
cdef class Block:
    """A contiguous range of the entries. Sorting is lazy, so that an insertion touches little memory."""

    cdef Py_ssize_t size
    cdef Py_ssize_t in_order        # this many entries at the start are sorted
    cdef Entry entries[BLOCK_ENTRIES]

    def __dealloc__(self):
        for i in range(self.size):
            Py_XDECREF(self.entries[i].key)

    cdef int sort(self) except -1:
        cdef Entry entry
        cdef Py_ssize_t at
        while self.in_order < self.size:
            entry = self.entries[self.in_order]
            at = self.in_order
            while at and self.entries[at - 1].number > entry.number:
                at -= 1
            while at and self.entries[at - 1].number == entry.number and <bytes>self.entries[at - 1].key > <bytes>entry.key:
                at -= 1
            memmove(self.entries + at + 1, self.entries + at, (self.in_order - at) * sizeof(Entry))
            self.entries[at] = entry
            self.in_order += 1
        return 0

    cdef void move_to(self, Block other, Py_ssize_t start) noexcept:
        """Appends the entries from `start` on to another block, which has space for them."""
        if other.in_order == other.size and self.in_order == self.size:
            other.in_order += self.size - start
        self.in_order = min(self.in_order, start)
        memcpy(other.entries + other.size, self.entries + start, (self.size - start) * sizeof(Entry))
        other.size += self.size - start
        self.size = start

    cdef Py_ssize_t find(self, int64_t number, bytes key) except -1:
        """Sorts the block. Returns the index of the first entry that is not less than (number, key)."""
        cdef Py_ssize_t low = 0, high = 0, middle, i
        self.sort()
        for i in range(self.size):      # without branches, the processor loads all entries at once
            low += self.entries[i].number < number
            high += self.entries[i].number <= number
        while low < high:
            middle = (low + high) >> 1
            if <bytes>self.entries[middle].key < key:
                low = middle + 1
            else:
                high = middle
        return low


cpdef uint32_t scan_position(bytes key) except? 0:
    cdef const uint8_t *p = <const uint8_t *>PyBytes_AS_STRING(key)
    cdef uint32_t position = 2166136261U
    cdef Py_ssize_t i
    for i in range(len(key)):
        position = (position ^ p[i]) * 16777619U
    return position


@cython.final
cdef class Order:
    """See the stub _order.pyi."""

    cdef list blocks        # in order; none is empty
    cdef int64_t *lasts     # the highest number of each block, so that a search reads few cache lines
    cdef Py_ssize_t capacity  # the capacity of `lasts`

    def __cinit__(self):
        self.blocks = []

    def __dealloc__(self):
        PyMem_Free(self.lasts)

    cdef Block insert_block(self, Py_ssize_t index):
        """Returns a new block. The caller must fill it, and set its entry in `lasts`."""
        cdef Block block = Block.__new__(Block)
        cdef Py_ssize_t count = len(self.blocks)
        cdef void *larger
        if count == self.capacity:
            larger = PyMem_Realloc(self.lasts, (2 * count + 1) * sizeof(int64_t))
            if larger == NULL:
                raise MemoryError
            self.lasts, self.capacity = <int64_t *>larger, 2 * count + 1
        self.blocks.insert(index, block)
        memmove(self.lasts + index + 1, self.lasts + index, (count - index) * sizeof(int64_t))
        return block

    cdef int note_last(self, Py_ssize_t index) except -1:
        """Call this after a block has changed. Drops the block if it is empty."""
        cdef Block block = <Block>self.blocks[index]
        if block.size:
            block.sort()
            self.lasts[index] = block.entries[block.size - 1].number
        else:
            del self.blocks[index]
            memmove(self.lasts + index, self.lasts + index + 1, (len(self.blocks) - index) * sizeof(int64_t))
        return 0

    cdef Py_ssize_t block_of(self, int64_t number, bytes key) except -1:
        """Returns the index of the first block whose last entry is not less than (number, key), or else of the last block."""
        cdef Py_ssize_t low = 0, count = len(self.blocks), half
        cdef Block block
        cdef bint before
        while count > 1:
            half = count >> 1
            before = self.lasts[low + half - 1] < number
            if self.lasts[low + half - 1] == number:
                block = <Block>self.blocks[low + half - 1]
                block.sort()
                before = <bytes>block.entries[block.size - 1].key < key
            low += half * before
            count -= half
        return low

    cpdef add(self, int64_t number, bytes key):
        cdef Py_ssize_t index = self.block_of(number, key)
        cdef Block block = <Block>self.blocks[index] if self.blocks else self.insert_block(0)
        if block.size == BLOCK_ENTRIES:
            block.sort()
            block.move_to(self.insert_block(index + 1), BLOCK_ENTRIES // 2)
            self.note_last(index)
            self.note_last(index + 1)
            return self.add(number, key)
        self.lasts[index] = max(self.lasts[index], number) if block.size else number
        Py_INCREF(key)
        block.entries[block.size] = Entry(number, <PyObject *>key)
        block.size += 1

    def add_key(self, bytes key not None):
        self.add(scan_position(key), key)

    def remove(self, int64_t number, bytes key not None):
        cdef Block block
        cdef Py_ssize_t index = self.block_of(number, key), at
        if not self.blocks:
            raise KeyError(key)
        block = <Block>self.blocks[index]
        at = block.find(number, key)
        if at == block.size or block.entries[at].number != number or <bytes>block.entries[at].key != key:
            raise KeyError(key)
        Py_XDECREF(block.entries[at].key)
        block.size -= 1
        block.in_order -= 1
        memmove(block.entries + at, block.entries + at + 1, (block.size - at) * sizeof(Entry))
        # Merge nearly empty blocks, which would otherwise use memory that is not charged to any key.
        if index and (<Block>self.blocks[index - 1]).size + block.size <= BLOCK_ENTRIES // 2:
            block.move_to(<Block>self.blocks[index - 1], 0)
            self.note_last(index - 1)
        elif index + 1 < len(self.blocks) and (<Block>self.blocks[index + 1]).size + block.size <= BLOCK_ENTRIES // 2:
            (<Block>self.blocks[index + 1]).move_to(block, 0)
            self.note_last(index + 1)
        self.note_last(index)

    def first(self):
        if not self.blocks:
            return None
        cdef Block block = <Block>self.blocks[0]
        block.sort()
        return block.entries[0].number, <bytes>block.entries[0].key

    def page(self, int64_t start, Py_ssize_t count):
        cdef list keys = []
        cdef Block block
        cdef Py_ssize_t index, at
        cdef int64_t last = start
        for index in range(self.block_of(start, b""), len(self.blocks)):
            block = <Block>self.blocks[index]
            for at in range(block.find(start, b""), block.size):
                if len(keys) >= count and block.entries[at].number != last:
                    return keys, block.entries[at].number
                last = block.entries[at].number
                keys.append(<bytes>block.entries[at].key)
        return keys, None
