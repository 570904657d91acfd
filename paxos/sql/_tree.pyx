"""Hash trees in a file of slots. See the .pyi stub for the API, and docs/internals/value-format.md for the file format.

The pages are the leaves, at level 0. A change copies the path to the root, so no slot of an earlier state is overwritten.

The file is a node's *store* of one database, and a *slot* is 4,096 bytes of it. Slot 0 has the *head*, which names the newest
root. Each new head has the next *generation*. A reader *pins* its generation with a file lock, as with MVCC. ``Trees`` reads,
and ``Slots`` also writes and allocates:

    free -- store --> held -- no tree links to it any more --> dropped -- collect --> free

``collect`` keeps a dropped slot while a pinned or durable generation uses it. It ignores the oldest pins of other processes if
they hold too much. Such a reader then fails a hash check, so it never gets a wrong page.
"""

import os
from time import thread_time

from paxos.native._syscalls import find_lock

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.errno cimport EINTR, ENOMEM, errno
from libc.stdint cimport INT64_MAX, UINT32_MAX, int64_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memchr, memcpy, memset
from posix.fcntl cimport F_RDLCK, F_UNLCK
from posix.unistd cimport pread, pwrite

from paxos.native._syscalls cimport lock_range
from paxos.native.protocol._codec cimport crc32c

cdef extern from *:
    """
    /* XXH64, as in https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md. C, because it must overflow. */
    static const uint64_t P1 = 0x9E3779B185EBCA87, P2 = 0xC2B2AE3D27D4EB4F, P3 = 0x165667B19E3779F9,
                          P4 = 0x85EBCA77C2B2AE63, P5 = 0x27D4EB2F165667C5;
    static inline uint64_t xx_left(uint64_t x, int by) { return x << by | x >> (64 - by); }
    static inline uint64_t xx_word(const uint8_t *at, int size) { uint64_t x = 0; memcpy(&x, at, size); return x; }
    static inline uint64_t xx_round(uint64_t sum, uint64_t x) { return xx_left(sum + x * P2, 31) * P1; }
    static inline uint64_t xx_merge(uint64_t sum, uint64_t x) { return (sum ^ xx_round(0, x)) * P1 + P4; }
    static uint64_t xxh64(const void *data, size_t size, uint64_t seed) {
        const uint8_t *at = data, *end = at + size;
        uint64_t a = seed + P1 + P2, b = seed + P2, c = seed, d = seed - P1, sum = seed + P5;
        for (; end - at >= 32; at += 32) {
            a = xx_round(a, xx_word(at, 8)), b = xx_round(b, xx_word(at + 8, 8));
            c = xx_round(c, xx_word(at + 16, 8)), d = xx_round(d, xx_word(at + 24, 8));
        }
        if (size >= 32) {
            sum = xx_left(a, 1) + xx_left(b, 7) + xx_left(c, 12) + xx_left(d, 18);
            sum = xx_merge(xx_merge(xx_merge(xx_merge(sum, a), b), c), d);
        }
        for (sum += size; end - at >= 8; at += 8) sum = xx_left(sum ^ xx_round(0, xx_word(at, 8)), 27) * P1 + P4;
        for (; end - at >= 4; at += 4) sum = xx_left(sum ^ xx_word(at, 4) * P1, 23) * P2 + P3;
        for (; at < end; at++) sum = xx_left(sum ^ *at * P5, 11) * P1;
        sum = (sum ^ sum >> 33) * P2;
        sum = (sum ^ sum >> 29) * P3;
        return sum ^ sum >> 32;
    }

    static void xor_page(char *restrict into, const char *restrict other) {
        for (int at = 0; at < 4096; at++) into[at] ^= other[at];
    }
    """
    uint64_t xxh64(const void *data, size_t size, uint64_t seed) nogil
    void xor_page(char *into, const char *other) nogil

cdef enum:
    HEAD_SLOTS = 3          # the number of slots at the start of the file that hold heads
    CACHED_BLOCKS = 61      # the number of inner blocks in the cache
    FEW_SLOTS = 32          # fewer dropped slots than this are not worth a search for pins
    INVALID = 3
    # Limits on the pins that readers in other processes may hold (rule 59).
    MOST_PINS = 1000
    RESERVE_SLOTS = 8192    # slots that pins may hold in addition to one copy of the store
    SEARCH_MICROSECONDS = 20_000  # microseconds for one search for pins

cdef struct Entry:          # describes one page in a write command
    uint32_t number, checksum

cdef struct Batch:
    Entry entries[FAN_ENTRIES]
    const char *pages
    int count, done
    int64_t size            # of the new tree

cdef struct Lifetime:
    int64_t born            # the first generation that may use the slot
    uint32_t holders        # reference count: the roots and blocks that link to the slot

cdef struct Dropped:
    int64_t slot, died      # `died` is the first generation without the slot


def hash64(bytes data not None, uint64_t seed):
    return xxh64(<const char *>data, len(data), seed)


cdef uint32_t checksum(uint32_t number, const char *page) noexcept nogil:
    return crc32c(crc32c(0, &number, 4), page, PAGE_BYTES)


def differences(changes):
    cdef uint32_t count = len(changes)
    cdef bytes old, new, entries = PyBytes_FromStringAndSize(NULL, 4 + count * sizeof(Entry))
    cdef bytes pages = PyBytes_FromStringAndSize(NULL, <int64_t>count * PAGE_BYTES)
    cdef Entry entry
    cdef int64_t at
    memcpy(<char *>entries, &count, 4)
    for at in range(count):
        entry.number, old, new = changes[at]
        if len(old) != PAGE_BYTES or len(new) != PAGE_BYTES:
            raise ValueError(f"a page has {PAGE_BYTES} bytes, but these have {len(old)} and {len(new)}")
        entry.checksum = checksum(entry.number, new)
        memcpy(<char *>entries + 4 + at * sizeof(Entry), &entry, sizeof(Entry))
        memcpy(<char *>pages + at * PAGE_BYTES, <const char *>old, PAGE_BYTES)
        xor_page(<char *>pages + at * PAGE_BYTES, new)
    return entries, pages


cdef inline int64_t span(int level) noexcept nogil:
    """Returns the number of pages under a full block at this level."""
    return <int64_t>1 << 8 * level


cdef int height(int64_t size) noexcept nogil:
    return 1 + (size > span(1)) + (size > span(2)) + (size > span(3))


cdef inline TreeLink child(const Block *block, int64_t at) noexcept nogil:
    cdef TreeLink link
    link.hash, link.location = block.hashes[at], block.locations[at]
    return link


cdef TreeLink link_to(const void *data, int level, int64_t first, uint32_t slot) noexcept nogil:
    cdef TreeLink link
    link.hash, link.location = xxh64(data, PAGE_BYTES // 2 if level else PAGE_BYTES, 8 * first + level), slot
    if level:
        link.location |= xxh64((<const Block *>data).locations, PAGE_BYTES // 2, 0) & ~<uint64_t>UINT32_MAX
    return link


cdef Root root_of(tuple fields) except *:
    cdef Root root
    root.link.hash, root.link.location, root.size = fields
    return root


cdef tuple fields_of(Root root):
    return root.link.hash, root.link.location, root.size


cdef int64_t end_after(const Batch *batch, int64_t end, int64_t last) noexcept nogil:
    """Returns the tree's size after the batch, or -1 unless the page numbers ascend from `last` and leave no hole."""
    cdef int at
    for at in range(batch.count):
        if not last < batch.entries[at].number <= end:
            return -1
        last = batch.entries[at].number
        end = max(end, last + 1)
    return end


cdef bint resize(void *pointer, size_t size) noexcept nogil:
    cdef void *memory = realloc((<void **>pointer)[0], size)
    if memory != NULL:
        (<void **>pointer)[0] = memory
    return memory != NULL


cdef class Trees:
    def __init__(self, file):
        self.use(file)

    def __dealloc__(self):
        free(self.cache)

    def use(self, file):
        free(self.cache)
        self.cache, self.descriptor, self.direct = NULL, -1, True
        if file is not None:
            self.file, self.descriptor, self.direct = file, file.descriptor, file.direct
            self.name = hash64(os.fsencode(file.path.stem), 0)

    cdef int check(self, int code) except -1:
        cdef int number = errno
        if code == STORE_CORRUPT:
            raise self.file.corruption_error(
                f"page {self.wrong} does not fit its hash" if self.wrong >= 0 else "its head is wrong")
        if code == FAILED:
            error, self.error = self.error, None
            raise error or OSError(number, os.strerror(number), str(self.file.path))
        return 0

    cdef int through_file(self, bint writes, uint32_t slot, char *data, int size) noexcept with gil:
        try:
            if writes:
                self.file.write(<int64_t>slot * PAGE_BYTES, data[:size])
                return 0
            found = self.file.read(<int64_t>slot * PAGE_BYTES, size)
            if len(found) != size:
                return STORE_CORRUPT
            memcpy(data, <const char *>found, size)
            return 0
        except BaseException as error:
            self.error = error
            return FAILED

    cdef int transfer(self, bint writes, uint32_t slot, void *data, int size) noexcept nogil:
        cdef int64_t done = 0, more
        if not self.direct:
            return self.through_file(writes, slot, <char *>data, size)
        while done < size:
            if writes:
                more = pwrite(self.descriptor, <char *>data + done, size - done, <int64_t>slot * PAGE_BYTES + done)
            else:
                more = pread(self.descriptor, <char *>data + done, size - done, <int64_t>slot * PAGE_BYTES + done)
            if more == 0 or (more < 0 and errno != EINTR):
                return FAILED if more else STORE_CORRUPT
            done += max(more, 0)
        return 0

    cdef int verified(self, TreeLink link, int level, int64_t first, void *into) noexcept nogil:
        """Reads a slot and checks its hash. All pages and inner blocks are read this way (rules 55 and 59)."""
        cdef int code = self.transfer(False, <uint32_t>link.location, into, PAGE_BYTES)
        self.wrong = first
        if code:
            return code
        cdef TreeLink found = link_to(into, level, first, <uint32_t>link.location)
        return STORE_CORRUPT if found.hash != link.hash or found.location != link.location else 0

    cdef int block(self, TreeLink link, int level, int64_t first, Block **found) noexcept nogil:
        """Points `found` to an inner block in the cache. The next call may overwrite that block."""
        cdef int code = 0
        if self.cache == NULL:
            self.cache = <Cached *>calloc(CACHED_BLOCKS, sizeof(Cached))
            if self.cache == NULL:
                return FAILED
        cdef Cached *cached = self.cache + <uint32_t>link.location % CACHED_BLOCKS
        if cached.link.hash != link.hash or cached.link.location != link.location:
            code = self.verified(link, level, first, &cached.block)
            cached.link.hash, cached.link.location = link.hash, 0 if code else link.location
        found[0] = &cached.block
        return code

    cdef int find(self, Root root, int64_t number, int level, TreeLink *link) noexcept nogil:
        cdef Block *block
        cdef int above, code
        link[0] = root.link
        for above in range(height(root.size), level, -1):
            code = self.block(link[0], above, number - number % span(above), &block)
            if code:
                return code
            link[0] = child(block, number // span(above - 1) % FAN_ENTRIES)
        return 0

    cdef int page(self, Root root, int64_t number, char *into) noexcept nogil:
        cdef TreeLink link
        return self.find(root, number, 0, &link) or self.verified(link, 0, number, into)

    def read(self, root, uint32_t first, int64_t count):
        cdef Root tree = root_of(root)
        count = max(0, min(count, tree.size - first))
        cdef bytes pages = PyBytes_FromStringAndSize(NULL, count * PAGE_BYTES)
        cdef char *into = pages
        cdef int64_t at
        cdef int code = 0
        with nogil:
            for at in range(count):
                code = code or self.page(tree, first + at, into + at * PAGE_BYTES)
        self.check(code)
        return pages

    def path(self, root, uint32_t number):
        cdef TreeLink link
        slots = []
        for level in range(height(root[2]), -1, -1):
            self.check(self.find(root_of(root), number, level, &link))
            slots.append(<uint32_t>link.location)
        return slots

    def beyond(self, root, first, limit):
        return [number for number in range(first, min(first + FAN_ENTRIES, root[2]))
                if max(self.path(root, number)[0 if number == first else height(root[2]):]) >= limit]

    # -- A pin is a shared lock on the byte whose offset is the generation. The node tests for these locks, but takes none.

    cdef int read_head(self, Head *head) noexcept nogil:
        cdef int code
        self.wrong = -1
        for _ in range(3):  # retry, because the node may be writing the head
            code = self.transfer(False, 0, head, sizeof(Head))
            if code or head.hash == xxh64(head, sizeof(Head) - 8, self.name):
                return code
        return STORE_CORRUPT

    cdef int pin_head(self, Head *head) noexcept nogil:
        cdef int64_t generation
        cdef int code = self.read_head(head)
        while not code:
            generation = head.generation
            if lock_range(self.descriptor, F_RDLCK, generation, 1) != 0:
                return FAILED
            # The node frees slots only after it publishes a later head. So if the head is unchanged, the node will see our pin.
            code = self.read_head(head)
            if not code and head.generation == generation:
                return 0
            self.unpin()
        return code

    cdef void unpin(self) noexcept nogil:
        lock_range(self.descriptor, F_UNLCK, 0, 0)

    def release(self):
        self.unpin()

    def look(self):
        cdef Head head
        self.unpin()
        self.check(self.pin_head(&head))
        return head.serving != 0, head.position, head.base[:BASE_BYTES], fields_of(head.root)

    def is_pinned_before(self, int64_t generation):
        return generation > 0 and find_lock(self.descriptor, 0, generation) is not None

    def pins(self, int64_t before=INT64_MAX):
        found, ranges = [], [(0, before, False)]
        self.searched = 0
        while ranges and len(found) < MOST_PINS and self.searched < SEARCH_MICROSECONDS:
            first, end, locked = ranges.pop()
            if locked:          # the kernel merges adjacent locks, and a long lock hides others: treat each byte as a pin
                found += range(end - 1, first - 1, -1)[:MOST_PINS - len(found)]
            elif first < end and (lock := self.any_lock(first, end)) is not None:
                start, stop = max(lock[0], first), min(sum(lock), end) if lock[1] else end
                ranges += [(first, start, False), (start, stop, True), (stop, end, False)]
        return found

    cdef any_lock(self, int64_t first, int64_t end):
        """Finds a lock, and times the search: the kernel walks all locks on the file, and a reader can create many."""
        begun = thread_time()
        lock = find_lock(self.descriptor, first, end - first)
        if self.direct:         # no timing in a simulation. Cap each sample, so that one stall cannot evict a reader
            self.searched += min(int((thread_time() - begun) * 1e6), SEARCH_MICROSECONDS // 4)
        return lock


cdef int holder(const int64_t *generations, int count, int64_t born, int64_t died) noexcept nogil:
    """Returns the index of the newest generation in the range [born, died), or -1. `generations` is sorted."""
    cdef int middle, below = 0
    while below < count:
        middle = (below + count) // 2
        if generations[middle] < died:
            below = middle + 1
        else:
            count = middle
    return below - 1 if below and generations[below - 1] >= born else -1


cdef class Slots(Trees):
    cdef readonly int64_t generation, used, end
    cdef readonly dict own_pins
    cdef int64_t largest    # an upper bound on the slots of any generation that a reader still pins
    # These three have `capacity` entries.
    cdef char *taken        # by slot: whether it is held or dropped
    cdef Lifetime *lifetimes
    cdef Dropped *dropped
    cdef int64_t capacity, dropped_count, collect_at
    cdef int64_t lowest     # all slots below this index are taken

    def __dealloc__(self):
        free(self.taken)
        free(self.lifetimes)
        free(self.dropped)

    cdef int extend(self, int64_t end) noexcept nogil:
        global errno
        cdef int64_t capacity = end + end // 4
        if end > self.capacity:
            if capacity > UINT32_MAX or not (resize(&self.taken, capacity)
                                             and resize(&self.lifetimes, capacity * sizeof(Lifetime))
                                             and resize(&self.dropped, capacity * sizeof(Dropped))):
                errno = ENOMEM  # no-cython-lint
                return FAILED
            self.capacity = capacity
        memset(self.taken + self.end, True, end - self.end)
        memset(self.lifetimes + self.end, 0, (end - self.end) * sizeof(Lifetime))
        self.end = end
        return 0

    def adopt(self, int64_t generation, int64_t end, roots):
        cdef Head head
        cdef int64_t slot
        cdef int code = self.read_head(&head)
        self.generation = generation
        if code != STORE_CORRUPT:     # a loss of power may have torn the head, but then no reader has survived
            self.check(code)
            self.generation = max(self.generation, head.generation)
        self.check(self.extend(max(end, HEAD_SLOTS)))
        self.used, self.largest, self.own_pins = HEAD_SLOTS, self.end, {}
        for root in roots:
            self.count_tree(root_of(root), 1)
        for slot in range(HEAD_SLOTS, self.end):
            if not self.lifetimes[slot].holders:
                self.lifetimes[slot].born = -1  # see `collect`
                self.drop(slot)

    cdef void drop(self, int64_t slot) noexcept nogil:
        self.dropped[self.dropped_count].slot, self.dropped[self.dropped_count].died = slot, self.generation + 1
        self.dropped_count = self.dropped_count + 1  # with overflow checks, Cython needs the GIL for += here

    cdef int count(self, TreeLink link, int level, int64_t first, int step) noexcept nogil:
        """Adds `step` (1 or -1) to a slot's reference count. A block references its children while its own count is above 0."""
        cdef uint32_t slot = <uint32_t>link.location
        if not slot:
            return 0
        if slot >= self.end:
            self.wrong = first
            return STORE_CORRUPT
        self.lifetimes[slot].holders = <uint32_t>(<int64_t>self.lifetimes[slot].holders + step)
        if self.lifetimes[slot].holders != (step > 0):
            return 0
        self.used = self.used + step
        if step < 0:
            self.drop(slot)
        return self.count_children(link, level, first, step) if level else 0

    cdef int count_children(self, TreeLink link, int level, int64_t first, int step) noexcept nogil:
        cdef Block *cached
        cdef int at, code = self.block(link, level, first, &cached)
        if code:
            return code
        cdef Block block = cached[0]
        for at in range(FAN_ENTRIES):
            if code or not block.locations[at]:
                break
            code = self.count(child(&block, at), level - 1, first + at * span(level - 1), step)
        return code

    cdef int count_tree(self, Root root, int step) except -1:
        cdef int code
        if height(root.size) <= 2:  # for a small tree, keep the GIL: reacquiring it may take longer than the work
            return self.check(self.count(root.link, height(root.size), 0, step))
        with nogil:
            code = self.count(root.link, height(root.size), 0, step)
        return self.check(code)

    cdef int64_t next_free(self) noexcept nogil:
        cdef char *found = <char *>memchr(self.taken + self.lowest, False, self.end - self.lowest)
        self.lowest = self.end if found == NULL else found - self.taken
        return self.lowest

    def first_free(self):
        return self.next_free()

    cdef int store(self, const void *data, int level, int64_t first, TreeLink *link) noexcept nogil:
        cdef int64_t slot = self.next_free()
        if slot == self.end and self.extend(slot + 1):
            return FAILED
        self.taken[slot], self.lifetimes[slot].born = True, self.generation + 1
        link[0] = link_to(data, level, first, <uint32_t>slot)
        if level and self.cache != NULL:
            self.cache[slot % CACHED_BLOCKS].link, self.cache[slot % CACHED_BLOCKS].block = link[0], (<const Block *>data)[0]
        return self.transfer(True, <uint32_t>slot, <void *>data, PAGE_BYTES)

    cdef int rewrite(self, Root old, Batch *batch, int level, int64_t first, TreeLink *link) noexcept nogil:
        """Copies the subtree at `link` on write, applying the batch's pages and size. Points `link` to the copy."""
        cdef Block block
        cdef Block *cached
        cdef TreeLink below
        cdef int64_t start, end
        cdef int at, code
        if not level:
            batch.done += 1
            return self.store(batch.pages + (batch.done - 1) * PAGE_BYTES, 0, first, link)
        memset(&block, 0, sizeof(block))
        if level > height(old.size):    # a batch is too small to add two levels
            block.hashes[0], block.locations[0] = link.hash, link.location
        elif link.location:
            code = self.block(link[0], level, first, &cached)
            if code:
                return code
            block = cached[0]
        for at in range(FAN_ENTRIES):
            start = first + at * span(level - 1)
            end = start + span(level - 1)
            if start >= batch.size:
                block.hashes[at] = block.locations[at] = 0
            elif (batch.done < batch.count and batch.entries[batch.done].number < end) or batch.size < min(end, old.size):
                below = child(&block, at)
                code = self.rewrite(old, batch, level - 1, start, &below)
                if code:
                    return code
                block.hashes[at], block.locations[at] = below.hash, below.location
        return self.store(&block, level, first, link)

    cdef int build(self, Root old, Batch *batch, Root *new) noexcept nogil:
        cdef int level = height(batch.size)
        new.link.hash, new.link.location, new.size, batch.done = 0, 0, batch.size, 0
        if not batch.size:
            return 0
        return (self.find(old, 0, level, &new.link) or self.rewrite(old, batch, level, 0, &new.link)
                or self.count(new.link, level, 0, 1))

    def put(self, root, numbers, bytes pages not None, int64_t size):
        cdef Root new, old = root_of(root)
        cdef Batch batch
        cdef int at, code
        batch.count, batch.pages, batch.size = min(len(numbers), FAN_ENTRIES), pages, size
        for at in range(batch.count):
            batch.entries[at].number = numbers[at]
        if len(pages) != batch.count * PAGE_BYTES or not max(numbers, default=-1) < size <= end_after(&batch, old.size, -1):
            raise ValueError(f"the pages {numbers} do not lead from {old.size} pages to {size}")
        with nogil:
            code = self.build(old, &batch, &new)
        self.check(code)
        return fields_of(new)

    cdef int add_old_pages(self, Root old, const Batch *batch, char *page) noexcept nogil:
        """Turns differences into new pages. It verifies the old pages, so a wrong checksum is the writer's fault (rule 55)."""
        cdef char before[PAGE_BYTES]
        cdef int at, code
        for at in range(batch.count):
            if batch.entries[at].number < old.size:
                code = self.page(old, batch.entries[at].number, before)
                if code:
                    return code
                xor_page(page, before)
            if checksum(batch.entries[at].number, page) != batch.entries[at].checksum:
                return INVALID
            page += PAGE_BYTES
        return 0

    def patch(self, root, bytes entries not None, bytes differences not None, int64_t last, size):
        cdef Root new, old = root_of(root)
        cdef Batch batch
        cdef int code
        batch.count = min(len(entries) // sizeof(Entry), FAN_ENTRIES)
        memcpy(batch.entries, <const char *>entries, batch.count * sizeof(Entry))
        cdef int64_t end = end_after(&batch, old.size, last)
        if batch.count:
            last = batch.entries[batch.count - 1].number
        if end < 0 or len(differences) != batch.count * PAGE_BYTES or not (size is None or last < size <= end):
            return None
        cdef bytearray pages = bytearray(differences)
        batch.pages, batch.size = pages, end if size is None else size
        with nogil:
            code = self.add_old_pages(old, &batch, <char *>batch.pages) or self.build(old, &batch, &new)
        self.check(code)
        return None if code == INVALID else fields_of(new)

    def publish(self, bint serving, int64_t position, bytes base not None, root, list dropped not None, durable):
        cdef Head head
        cdef int code
        if len(base) != BASE_BYTES:
            raise ValueError(f"a base has {BASE_BYTES} bytes, not {len(base)}")
        while dropped:
            self.count_tree(root_of(dropped.pop()), -1)
        head.generation, head.serving, head.position, head.root = self.generation + 1, serving, position, root_of(root)
        memcpy(head.base, <const char *>base, BASE_BYTES)
        head.hash = xxh64(&head, sizeof(Head) - 8, self.name)
        with nogil:
            code = self.transfer(True, 0, &head, sizeof(Head))
        self.check(code)
        self.generation += 1
        self.largest = max(self.largest, self.used)
        if self.dropped_count >= self.collect_at:
            self.collect(durable)
        return (<char *>&head)[:sizeof(Head)]

    cdef bint is_needed(self, Dropped each, list own, list durable) except -1:
        """Whether the node itself needs a dropped slot."""
        cdef int64_t generation, born = self.lifetimes[each.slot].born
        for generation in own:
            if born <= generation < each.died:
                return True
        for generation in durable:
            if 0 <= born <= generation < each.died:     # born is -1 if the durable head did not use the slot at startup
                return True
        return False

    def collect(self, list durable not None):
        cdef int64_t[MOST_PINS] pins, held
        cdef int64_t at, left = 0, allowed = self.largest + self.largest // 8 + RESERVE_SLOTS
        cdef Dropped each
        cdef list own = [self.generation, *self.own_pins.copy().values()], found = self.pins(self.generation + 1)[::-1]
        cdef int pin, count = len(found), oldest = count
        for pin in range(count):
            pins[pin], held[pin] = found[pin], 0
        # Charge each dropped slot to the newest pin that needs it. Then honour pins, newest first, within `allowed`.
        for at in range(self.dropped_count if count else 0):
            each = self.dropped[at]
            pin = holder(pins, count, self.lifetimes[each.slot].born, each.died)
            if pin >= 0 and not self.is_needed(each, own, durable):
                held[pin] += 1
        while oldest and held[oldest - 1] <= allowed:   # the pins before `oldest` are ignored
            oldest -= 1
            allowed -= held[oldest]
        for at in range(self.dropped_count):
            each = self.dropped[at]
            if holder(pins, count, self.lifetimes[each.slot].born, each.died) >= oldest or self.is_needed(each, own, durable):
                self.dropped[left] = each
                left += 1
            else:
                self.taken[each.slot], self.lowest = False, min(self.lowest, each.slot)
        self.dropped_count, self.largest = left, min(self.largest, self.used + left)
        # After a slow search for pins, delay the next search, so that its cost is spread over more commits.
        self.collect_at = left + left // 16 + FEW_SLOTS + self.searched // 1000 * FAN_ENTRIES

    def wipe(self, int64_t first, int64_t count):
        cdef bytes zeros = bytes(PAGE_BYTES)
        for slot in range(first, min(first + count, self.end)):
            if not self.taken[slot]:
                self.check(self.transfer(True, <uint32_t>slot, <char *>zeros, PAGE_BYTES))

    def cut(self, int64_t most):
        cdef int64_t before = self.end
        while before - self.end < most and not self.taken[self.end - 1]:
            self.end -= 1
        return before - self.end
