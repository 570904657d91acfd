# cython: language_level=3
"""The in-memory storage for the table of keys. See the stub _keystore.pyi. The rules are in key_table.py.

Four arrays have one item for each key: entries, their users, the buckets of a hash table, and a heap. The arrays are split into
small pages, and grow and shrink by one item at a time (linear hashing). So no step copies or rehashes the whole table.
"""
cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_RawFree, PyMem_RawMalloc, PyMem_RawRealloc
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, memset
from paxos.native.engine._prefetch cimport prefetch

import os

cdef enum:
    PAGE_KEYS = 64          # keys per page
    SINGLE_PAGES = 320      # the first SINGLE_PAGES pages are allocated one by one
    SLAB_PAGES = 32         # later pages are allocated this many at once. Small blocks would lose a fifth to fragmentation
    DIGEST_BYTES = 16       # bytes of a key, and of a fingerprint
    PAIR_BYTES = 32         # bytes of a key plus its fingerprint
    INLINE_BYTES = 14       # the maximum size of a result that is stored inline in its entry, in bytes
    EXTERNAL_CODE = 255     # the `size` of an entry whose result is allocated separately
    LONGEST_RESULT_BYTES = 4096  # the maximum size of a result, in bytes
    OVERHEAD_BYTES = 48     # extra bytes that a separately allocated result takes
    SAVED_BYTES = 56        # bytes at the beginning of an entry that a checkpoint stores
    ROW_BYTES = 60          # bytes per key in a checkpoint: SAVED_BYTES, plus the user
    SHARE_DIVISOR = 16      # a user must leave 1/SHARE_DIVISOR of the capacity available to it to other users
    RESERVE_DIVISOR = 64    # 1/RESERVE_DIVISOR of the limit is reserved for the user 0
    PIECE_ENTRIES = 4096    # entries that are written or read at once
    PREFETCH_KEYS = 4       # the distance between two prefetch stages, in keys
    MOST_KEYS = 0x7FFF0000  # the maximum number of keys

cdef uint32_t NO_INDEX = 0xFFFFFFFFU

cdef struct Entry:
    uint8_t key[DIGEST_BYTES]
    uint8_t fingerprint[DIGEST_BYTES]
    uint64_t until
    uint8_t state
    uint8_t size
    uint8_t data[INLINE_BYTES]  # the result, or the address of its Result
    uint32_t next           # in the same bucket
    uint32_t position       # in the heap

cdef struct Page:
    Entry entries[PAGE_KEYS]
    uint32_t users[PAGE_KEYS]  # kept outside Entry, where padding would double their size
    uint32_t buckets[PAGE_KEYS]
    uint32_t heap[PAGE_KEYS]

# The header of a separately allocated result. The bytes of the result follow it in memory.
cdef struct Result:
    Result *older
    Result *newer
    uint32_t entry
    uint32_t size

# Callers choose the keys. Secret hash factors keep them from forcing collisions. The factors affect only the speed.
cdef uint64_t FACTORS[5]
cdef bytes SECRET = os.urandom(sizeof(FACTORS))
memcpy(FACTORS, <const char *>SECRET, sizeof(FACTORS))


@cython.overflowcheck(False)
cdef inline uint32_t _hash(const uint8_t *key) noexcept:
    cdef uint32_t words[4]
    memcpy(words, key, DIGEST_BYTES)
    cdef uint64_t total = FACTORS[4] + FACTORS[0] * words[0] + FACTORS[1] * words[1]
    return <uint32_t>((total + FACTORS[2] * words[2] + FACTORS[3] * words[3]) >> 32)


cdef inline const uint8_t *_digest(bytes data) except NULL:
    if data is None or len(data) != DIGEST_BYTES:
        raise ValueError(f"a key and a fingerprint have {DIGEST_BYTES} bytes")
    return <const uint8_t *><const char *>data


cdef inline Result *_external_result(Entry *entry) noexcept:
    cdef Result *result = NULL
    if entry.size == EXTERNAL_CODE:
        memcpy(&result, entry.data, sizeof(result))
    return result


cdef inline bint _begins_block(size_t page) noexcept:
    return page < SINGLE_PAGES or page % SLAB_PAGES == 0


cdef bytes _exactly(object take, Py_ssize_t size):
    cdef bytes data = take(size)
    if data is None or len(data) != size:
        raise ValueError("the keys in the checkpoint end early")
    return data


@cython.final
@cython.nonecheck(False)
cdef class KeyStore:
    """See the stub _keystore.pyi."""

    cdef Page **pages
    cdef size_t page_count, page_capacity
    cdef uint32_t count
    cdef uint32_t mask          # the lowest number of the form 2**n - 1 that is at least count - 1
    cdef Result *oldest
    cdef Result *newest
    cdef size_t budget
    cdef readonly size_t result_bytes
    cdef uint32_t user, own     # the selected user, and the number of its keys
    cdef dict shares            # the key count of every other user that has keys

    def __cinit__(self, size_t budget):
        self.budget, self.shares = budget, {}

    def __dealloc__(self):
        cdef size_t index
        while self.oldest != NULL:
            self.drop_result(self.entry(self.oldest.entry))
        for index in range(self.page_count):
            if _begins_block(index):
                PyMem_RawFree(self.pages[index])
        PyMem_RawFree(self.pages)

    def __len__(self):
        return self.count

    cdef inline Entry *entry(self, uint32_t index) noexcept:
        return &self.pages[index // PAGE_KEYS].entries[index % PAGE_KEYS]

    cdef inline uint32_t *bucket(self, uint32_t index) noexcept:
        return &self.pages[index // PAGE_KEYS].buckets[index % PAGE_KEYS]

    cdef inline uint32_t *heap(self, uint32_t position) noexcept:
        return &self.pages[position // PAGE_KEYS].heap[position % PAGE_KEYS]

    cdef inline uint32_t *user_of(self, uint32_t index) noexcept:
        return &self.pages[index // PAGE_KEYS].users[index % PAGE_KEYS]

    # -- the shares

    cdef inline int select(self, uint32_t user) except -1:
        """Caches the key count of `user`. The keys of a batch are added and removed together, so most keys need no look-up."""
        if user != self.user:
            if self.own:
                self.shares[self.user] = self.own
            self.user, self.own = user, self.shares.pop(user, 0)
        return 0

    cpdef size_t keys_left(self, size_t limit, uint32_t user) except? 0:
        self.select(user)
        if user:
            limit -= limit // RESERVE_DIVISOR
        cdef size_t free = limit - self.count if limit > self.count else 0
        cdef size_t for_others = (free + self.own) // SHARE_DIVISOR if user else 0
        return free - min(free, for_others)

    # -- the hash table

    cdef inline uint32_t *bucket_of(self, const uint8_t *key) noexcept:
        cdef uint32_t index = _hash(key) & self.mask
        return self.bucket(index if index < self.count else index & (self.mask >> 1))

    cdef uint32_t *link(self, const uint8_t *key) noexcept:
        """Returns the link to the entry of a key, or the empty link at the end of its bucket. The table must have a bucket."""
        cdef uint32_t *link = self.bucket_of(key)
        while link[0] != NO_INDEX and memcmp(self.entry(link[0]).key, key, DIGEST_BYTES) != 0:
            link = &self.entry(link[0]).next
        return link

    cdef inline uint32_t index_of(self, const uint8_t *key) noexcept:
        return self.link(key)[0] if self.count else NO_INDEX

    cdef inline void load_entry(self, uint32_t index, int steps) noexcept:
        """Prefetches the entry that is `steps` links after `index` in its bucket."""
        while steps and index != NO_INDEX:
            index = self.entry(index).next
            steps -= 1
        if index != NO_INDEX:
            prefetch(self.entry(index), 2 * sizeof(Entry))      # an entry may span two cache lines

    cdef void look_ahead(self, const uint8_t *pairs, size_t left) noexcept:
        """Prefetches the buckets of the next new keys, and the buckets that adding them will split. `left` keys are at `pairs`.

        A large table does not fit into the caches of a processor, and each key reads about five locations in it.
        """
        cdef int steps
        cdef uint32_t ahead
        if self.count < PAGE_KEYS or left <= 4 * PREFETCH_KEYS:
            return
        prefetch(self.bucket_of(pairs + PAIR_BYTES * 4 * PREFETCH_KEYS), 1)
        for steps in range(3):
            ahead = <uint32_t>(PREFETCH_KEYS * (3 - steps))
            self.load_entry(self.bucket_of(pairs + PAIR_BYTES * ahead)[0], steps)
            self.load_entry(self.bucket((self.count + ahead) & (self.mask >> 1))[0], steps)

    cdef uint32_t existing(self, bytes key) except? 0xFFFFFFFFU:
        cdef uint32_t index = self.index_of(_digest(key))
        if index == NO_INDEX:
            raise KeyError(key)
        return index

    cdef void spread(self, uint32_t index) noexcept:
        """Puts each entry of a chain into the bucket to which it now hashes."""
        cdef Entry *entry
        cdef uint32_t following
        while index != NO_INDEX:
            entry = self.entry(index)
            following, entry.next = entry.next, NO_INDEX
            self.link(entry.key)[0] = index
            index = following

    cdef int add_page(self) except -1:
        cdef size_t capacity = 2 * self.page_capacity + 1
        cdef Page **pages
        if self.page_count == self.page_capacity:
            pages = <Page **>PyMem_RawRealloc(self.pages, capacity * sizeof(Page *))
            if pages == NULL:
                raise MemoryError()
            self.pages, self.page_capacity = pages, capacity
        if _begins_block(self.page_count):
            self.pages[self.page_count] = <Page *>PyMem_RawMalloc(sizeof(Page) * (1 if self.page_count < SINGLE_PAGES else SLAB_PAGES))
        else:
            self.pages[self.page_count] = self.pages[self.page_count - 1] + 1
        if self.pages[self.page_count] == NULL:
            raise MemoryError()
        self.page_count += 1
        return 0

    cdef int append(self, const Entry *new) except -1:
        """Adds an entry whose key the table does not have, for the selected user."""
        cdef uint32_t index = self.count, chain
        if index == MOST_KEYS:
            raise MemoryError()
        if index == self.page_count * PAGE_KEYS:
            self.add_page()
        self.count += 1
        self.own += 1
        self.user_of(index)[0] = self.user
        if index > self.mask:
            self.mask = 2 * self.mask + 1
        self.bucket(index)[0] = NO_INDEX
        chain = self.bucket(index & (self.mask >> 1))[0]
        self.bucket(index & (self.mask >> 1))[0] = NO_INDEX
        self.spread(chain)
        memcpy(self.entry(index), new, SAVED_BYTES)
        self.entry(index).next = NO_INDEX
        self.link(new.key)[0] = index
        self.settle(index, index)
        return 0

    cdef int remove(self, uint32_t index) except -1:
        """Removes an entry. The last entry takes its place."""
        cdef Entry *entry = self.entry(index)
        cdef uint32_t last = self.count - 1, position = entry.position, chain
        self.select(self.user_of(index)[0])
        self.own -= 1
        self.drop_result(entry)
        self.link(entry.key)[0] = entry.next
        if index != last:
            self.link(self.entry(last).key)[0] = index
            entry[0] = self.entry(last)[0]
            self.user_of(index)[0] = self.user_of(last)[0]
            self.heap(entry.position)[0] = index
            if entry.size == EXTERNAL_CODE:
                _external_result(entry).entry = index
        chain = self.bucket(last)[0]
        self.count = last
        if last <= (self.mask >> 1) + 1:
            self.mask >>= 1
        self.spread(chain)
        if position != last:
            self.settle(self.heap(last)[0], position)
        if last == (self.page_count - 1) * PAGE_KEYS:
            self.page_count -= 1
            if _begins_block(self.page_count):
                PyMem_RawFree(self.pages[self.page_count])
        return 0

    # -- the heap

    cdef inline bint before(self, uint32_t one, uint32_t other) noexcept:
        """Compares two entries by content only, so that all nodes expire the same keys, whatever their history."""
        cdef Entry *a = self.entry(one)
        cdef Entry *b = self.entry(other)
        return a.until < b.until or (a.until == b.until and memcmp(a.key, b.key, DIGEST_BYTES) < 0)

    cdef inline void put(self, uint32_t index, uint32_t position) noexcept:
        self.heap(position)[0] = index
        self.entry(index).position = position

    cdef void settle(self, uint32_t index, uint32_t position) noexcept:
        """Puts an entry into the heap, which has a gap at `position`."""
        cdef uint32_t child
        while position and self.before(index, self.heap((position - 1) // 2)[0]):
            self.put(self.heap((position - 1) // 2)[0], position)
            position = (position - 1) // 2
        while position < self.count // 2:
            child = 2 * position + 1
            if child + 1 < self.count and self.before(self.heap(child + 1)[0], self.heap(child)[0]):
                child += 1
            if not self.before(self.heap(child)[0], index):
                break
            self.put(self.heap(child)[0], position)
            position = child
        self.put(index, position)

    # -- results

    cdef void drop_result(self, Entry *entry) noexcept:
        cdef Result *result = _external_result(entry)
        if result != NULL:
            if result.older == NULL:
                self.oldest = result.newer
            else:
                result.older.newer = result.newer
            if result.newer == NULL:
                self.newest = result.older
            else:
                result.newer.older = result.older
            self.result_bytes -= result.size + OVERHEAD_BYTES
            PyMem_RawFree(result)
        entry.size = 0
        memset(entry.data, 0, INLINE_BYTES)

    cdef int set_result(self, uint32_t index, bytes data) except -1:
        cdef Entry *entry = self.entry(index)
        cdef size_t size = <size_t>len(data)
        if size > LONGEST_RESULT_BYTES:
            raise ValueError(f"a result of {size} bytes is above the limit of {LONGEST_RESULT_BYTES}")
        self.drop_result(entry)
        if size <= INLINE_BYTES:
            entry.size = <uint8_t>size
            memcpy(entry.data, <const char *>data, size)
            return 0
        cdef Result *result = <Result *>PyMem_RawMalloc(sizeof(Result) + size)
        if result == NULL:
            raise MemoryError()
        result.older, result.newer, result.entry, result.size = self.newest, NULL, index, <uint32_t>size
        memcpy(result + 1, <const char *>data, size)
        if self.newest == NULL:
            self.oldest = result
        else:
            self.newest.newer = result
        self.newest = result
        self.result_bytes += size + OVERHEAD_BYTES
        entry.size = EXTERNAL_CODE
        memcpy(entry.data, &result, sizeof(result))
        while self.result_bytes > self.budget:
            entry = self.entry(self.oldest.entry)
            self.drop_result(entry)
            entry.state = 0
        return 0

    # -- for Python

    def get(self, bytes key):
        cdef uint32_t index = self.index_of(_digest(key))
        if index == NO_INDEX:
            return None
        cdef Entry *entry = self.entry(index)
        cdef Result *result = _external_result(entry)
        if result == NULL:
            data = PyBytes_FromStringAndSize(<char *>entry.data, entry.size)
        else:
            data = PyBytes_FromStringAndSize(<char *>(result + 1), result.size)
        return PyBytes_FromStringAndSize(<char *>entry.fingerprint, DIGEST_BYTES), entry.until, entry.state, data

    def kept_until(self, bytes key):
        cdef uint32_t index = self.index_of(_digest(key))
        if index == NO_INDEX:
            return -1
        return self.entry(index).until

    def add(self, bytes key, bytes fingerprint, uint64_t until, uint8_t state, uint32_t user):
        cdef Entry new
        memset(&new, 0, sizeof(new))
        memcpy(new.key, _digest(key), DIGEST_BYTES)
        memcpy(new.fingerprint, _digest(fingerprint), DIGEST_BYTES)
        new.until, new.state = until, state
        cdef uint32_t index = self.index_of(new.key)
        if index != NO_INDEX:
            self.remove(index)
        self.select(user)
        self.append(&new)

    def add_new(self, bytes digests not None, size_t start, uint64_t until, size_t limit, uint32_t user):
        cdef const uint8_t *pairs = <const uint8_t *><const char *>digests
        cdef size_t at = start, count = <size_t>len(digests) // PAIR_BYTES
        cdef Entry new
        memset(&new, 0, sizeof(new))
        new.until = until
        limit = self.count + self.keys_left(limit, user)  # this selects the user
        while at < count and self.count < limit and self.index_of(pairs + PAIR_BYTES * at) == NO_INDEX:
            self.look_ahead(pairs + PAIR_BYTES * at, count - at)
            memcpy(new.key, pairs + PAIR_BYTES * at, DIGEST_BYTES)
            memcpy(new.fingerprint, pairs + PAIR_BYTES * at + DIGEST_BYTES, DIGEST_BYTES)
            self.append(&new)
            at += 1
        return at

    def extend(self, bytes key, uint64_t until):
        cdef uint32_t index = self.existing(key)
        cdef Entry *entry = self.entry(index)
        if until > entry.until:
            entry.until = until
            self.settle(index, entry.position)

    def keep(self, bytes key, uint8_t state, bytes result not None):
        cdef uint32_t index = self.existing(key)
        self.entry(index).state = state
        self.set_result(index, result)

    def keep_bytes(self, bytes digests not None, uint8_t state, list results not None):
        cdef const uint8_t *pairs = <const uint8_t *><const char *>digests
        cdef list others = []
        cdef Py_ssize_t at
        cdef uint32_t index = self.count
        if len(digests) != PAIR_BYTES * len(results):
            raise ValueError(f"{len(results)} results need {PAIR_BYTES * len(results)} bytes of keys and fingerprints")
        for at in range(len(results)):
            result = results[at]
            if type(result) is not bytes:
                others.append(at)
            elif len(<bytes>result) <= LONGEST_RESULT_BYTES:
                # New keys usually have consecutive entries, so try the next index before a hash lookup.
                if index >= self.count or memcmp(self.entry(index).key, pairs + PAIR_BYTES * at, DIGEST_BYTES) != 0:
                    index = self.index_of(pairs + PAIR_BYTES * at)
                if index == NO_INDEX:
                    raise KeyError(digests[PAIR_BYTES * at:PAIR_BYTES * at + DIGEST_BYTES])
                self.entry(index).state = state
                self.set_result(index, <bytes>result)
                index += 1
        return others

    def forget(self, uint64_t time, size_t most):
        while most and self.count and self.entry(self.heap(0)[0]).until < time:
            self.remove(self.heap(0)[0])
            most -= 1

    def drop_results(self, states):
        cdef uint32_t index
        for index in range(self.count):
            if self.entry(index).state in states:
                self.drop_result(self.entry(index))
                self.entry(index).state = 0

    def save(self, write):
        cdef uint32_t head[2]
        cdef uint32_t start = 0, index, count
        cdef Entry saved
        cdef bytes piece
        cdef Result *result = self.oldest
        cdef list parts = []
        head[0], head[1] = self.count, 0
        while result != NULL:
            head[1] += 1
            result = result.newer
        write(PyBytes_FromStringAndSize(<char *>head, sizeof(head)))
        while start < self.count:
            count = min(self.count - start, <uint32_t>PIECE_ENTRIES)
            piece = PyBytes_FromStringAndSize(NULL, count * ROW_BYTES)
            for index in range(count):
                saved = self.entry(start + index)[0]
                if saved.size == EXTERNAL_CODE:
                    saved.size = 0
                    memset(saved.data, 0, INLINE_BYTES)
                memcpy(<char *>piece + index * ROW_BYTES, &saved, SAVED_BYTES)
                memcpy(<char *>piece + index * ROW_BYTES + <int>SAVED_BYTES, self.user_of(start + index), ROW_BYTES - SAVED_BYTES)
            write(piece)
            start += count
        result = self.oldest
        while result != NULL:
            parts.append(PyBytes_FromStringAndSize(<char *>&result.entry, sizeof(head) + result.size))
            result = result.newer
            if result == NULL or len(parts) == 256:
                write(b"".join(parts))
                parts = []

    def load(self, take, uint8_t states):
        cdef uint32_t head[2]
        cdef uint32_t keys, results, index, count, user, _
        cdef Entry new
        cdef bytes piece = _exactly(take, sizeof(head))
        memcpy(head, <const char *>piece, sizeof(head))
        keys, results = head[0], head[1]
        while keys:
            count = min(keys, <uint32_t>PIECE_ENTRIES)
            piece = _exactly(take, count * ROW_BYTES)
            for index in range(count):
                memcpy(&new, <const char *>piece + index * ROW_BYTES, SAVED_BYTES)
                memcpy(&user, <const char *>piece + index * ROW_BYTES + <int>SAVED_BYTES, ROW_BYTES - SAVED_BYTES)
                self.select(user)
                if new.size > INLINE_BYTES or new.state >= states or self.index_of(new.key) != NO_INDEX:
                    raise ValueError("a key in the checkpoint is not valid, or is there twice")
                self.append(&new)
            keys -= count
        for _ in range(results):
            piece = _exactly(take, sizeof(head))
            memcpy(head, <const char *>piece, sizeof(head))
            if head[0] >= self.count or head[1] > LONGEST_RESULT_BYTES:
                raise ValueError(f"the keys in the checkpoint have a result of {head[1]} bytes for entry {head[0]}")
            self.set_result(head[0], _exactly(take, head[1]))
