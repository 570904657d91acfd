# cython: language_level=3, overflowcheck=False
"""Encoded rows in the order of their encoded keys. See the stub _rows.pyi.

An *entry* holds the key length, the row length, the key and the row. A *block* has one or more entries.
The blocks are the leaves of a B+-tree, so no operation takes a time in proportion to the table. The garbage collector sees
neither rows nor blocks. Checksums wrap on purpose.

                     TreeNode                    level 1, the root
                    /        \\
            TreeNode          TreeNode           level 0
            /   |   \\          /    \\
        block block block   block  block

The tree is copy-on-write. A copy shares the root, and a change first copies each shared node on its path. Reference counts tell
what is shared. Nodes are never merged: a node is removed with its last child.

A change makes its nodes and blocks in the heap. `move` takes them into an arena, where they never change, and where a node has
only children of the same arena. Other processes read them with this code, but count no references (rule 99).
"""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.mem cimport PyMem_Free, PyMem_Malloc
from libc.stdint cimport UINT32_MAX, uint8_t, uint64_t
from libc.string cimport memcmp, memcpy, memmove
from paxos.machine._checksums cimport checksum_of_bytes
from paxos.typed.tables._arena cimport give_back, is_in

cdef extern from *:
    void prefetch "__builtin_prefetch"(const void *address)
    uint64_t swapped "__builtin_bswap64"(uint64_t word)

cdef enum:
    BLOCK_BYTES = 2048  # a larger block is split
    CACHE_LINE_BYTES = 64
    PIECE_BYTES = 0x40000  # bytes that are verified at once, while this thread has the GIL

#: Stands for the block of a table without rows.
cdef Piece EMPTY


cdef inline const uint8_t *_start(bytes data) noexcept:
    return <const uint8_t *>PyBytes_AS_STRING(data)


cdef inline const uint8_t *_end(bytes data) noexcept:
    return _start(data) + PyBytes_GET_SIZE(data)


cdef inline bytes _between(const uint8_t *start, const uint8_t *end):
    return PyBytes_FromStringAndSize(<const char *>start, end - start)


cdef inline uint8_t *_write(uint8_t *at, const uint8_t *start, const uint8_t *end) noexcept:
    memcpy(at, start, <size_t>(end - start))
    return at + (end - start)


cdef inline bint _parse(Entry *entry, const uint8_t *start, const uint8_t *end) noexcept:
    """Reads the entry at `start`. If no whole entry is there, it returns False, and `entry` is empty."""
    cdef const uint8_t *at = start
    cdef Py_ssize_t key_size = read_length(&at, end)
    cdef Py_ssize_t row_size = read_length(&at, end)
    if key_size < 0 or row_size < 0 or key_size + row_size > end - at:
        entry[0] = Entry(start, start, start, start)
        return False
    entry[0] = Entry(start, at, at + key_size, at + key_size + row_size)
    return True


cdef inline Py_ssize_t _compare(const uint8_t *start, const uint8_t *end, const uint8_t *key, const uint8_t *key_end) noexcept:
    cdef Py_ssize_t size = end - start, other = key_end - key
    cdef int order = memcmp(start, key, <size_t>min(size, other))
    return order if order else size - other


cdef inline uint64_t _rank(const uint8_t *key, const uint8_t *key_end, const uint8_t *readable_end) noexcept:
    """Returns the first 8 bytes of a key as a number. Two keys with different ranks have the order of their ranks."""
    cdef uint64_t word = 0
    if readable_end - key >= 8:     # a fixed size needs no call
        memcpy(&word, key, 8)
    else:
        memcpy(&word, key, <size_t>(key_end - key))
    return swapped(word if key_end - key >= 8 else word & ~(~<uint64_t>0 << 8 * (key_end - key)))


cdef inline uint64_t _word_at(const uint8_t *at) noexcept:
    cdef uint64_t word
    memcpy(&word, at, 8)
    return swapped(word)


cdef inline const uint8_t *_pass_lower(const uint8_t *at, const uint8_t *end, uint64_t rank, uint64_t next_rank) noexcept:
    """Passes short entries whose keys are surely lower than one with these two ranks. A block of an index has a hundred.

    The words of a short key include bytes of its row. That only makes them higher, so the loop may stop early, but never late.
    """
    while end - at >= 2 + 16 and (at[0] | at[1]) < 0x80:
        if _word_at(at + 2) > rank or (_word_at(at + 2) == rank and _word_at(at + 10) >= next_rank):
            break
        at += 2 + at[0] + at[1]
    return min(at, end)


cdef inline uint64_t _checksum(const uint8_t *start, const uint8_t *end) noexcept:
    return checksum_of_bytes(start, <size_t>(end - start)) if start < end else 0


def entries_in(label, pieces):
    cdef bytearray waiting = bytearray()
    cdef const uint8_t *start
    cdef Entry entry
    for piece in pieces:
        waiting += piece
        entry.end = start = waiting
        while _parse(&entry, entry.end, start + len(waiting)):
            yield label, waiting[entry.key - start:entry.row - start], waiting[entry.row - start:entry.end - start]
        del waiting[:entry.end - start]
    if waiting:
        raise ValueError(f"the last row of {label} ends early")


# ---- blocks and nodes ----

cdef inline const uint8_t *_first(const Piece *block) noexcept:
    return <const uint8_t *>(block + 1)


cdef inline const uint8_t *_limit(const Piece *block) noexcept:
    return _first(block) + block.size


cdef inline Piece *_new_piece(size_t size) except NULL:
    cdef Piece *piece = <Piece *>PyMem_Malloc(sizeof(Piece) + size) if size < UINT32_MAX else NULL
    if piece == NULL:
        raise MemoryError
    piece.arena, piece.references, piece.size = NULL, 1, size
    return piece


cdef Piece *_piece_of(const uint8_t *start, const uint8_t *end) except NULL:
    cdef Piece *piece = _new_piece(end - start)
    _write(<uint8_t *>_first(piece), start, end)
    return piece


cdef TreeNode *_new_node(int level) except NULL:
    cdef TreeNode *node = <TreeNode *>_new_piece(sizeof(TreeNode) - sizeof(Piece))
    node.level, node.count = level, 0
    return node


cdef inline void _release(Piece *piece, bint is_node) noexcept:
    piece.references -= 1
    if piece.references == 0:
        _free(piece, is_node)


cdef void _free(Piece *piece, bint is_node) noexcept:
    cdef TreeNode *node = <TreeNode *>piece
    cdef int at
    for at in range(node.count if is_node else 0):
        _release(node.children[at], node.level > 0)
    if piece.arena == NULL:
        PyMem_Free(piece)
    else:
        give_back(piece)


cdef TreeNode *_part(const TreeNode *node, int start) except NULL:
    """Returns a new node that shares the children from `start` on."""
    cdef int at
    for at in range(start, node.count):     # the counts are scattered, so let their cache misses overlap
        prefetch(&node.children[at].references)
    cdef TreeNode *part = _new_node(node.level)
    part.count = node.count - start
    for at in range(part.count):
        part.children[at], part.ranks[at] = node.children[start + at], node.ranks[start + at]
        part.children[at].references += 1
    return part


cdef inline int _unshare(Piece **link) except -1:
    """Replaces a node by a copy, unless it may be changed."""
    cdef Piece *node = link[0]
    if node.references > 1:
        link[0] = <Piece *>_part(<TreeNode *>node, 0)
        node.references -= 1
    elif node.arena != NULL:
        link[0] = _piece_of(_first(node), _limit(node))
        _release(node, False)   # the copy has taken over the children
    return 0


cdef void _move_tail(TreeNode *node, int start, int to) noexcept:
    memmove(&node.children[to], &node.children[start], <size_t>(node.count - start) * sizeof(Piece *))
    memmove(&node.ranks[to], &node.ranks[start], <size_t>(node.count - start) * sizeof(uint64_t))
    node.count += to - start


cdef void _insert(TreeNode *node, int at, Piece *child, uint64_t rank) noexcept:
    """Takes over the caller's reference. The node must not be full."""
    _move_tail(node, at, at + 1)
    node.children[at], node.ranks[at] = child, rank


cdef void _remove(TreeNode *node, int at) noexcept:
    _release(node.children[at], node.level > 0)
    _move_tail(node, at + 1, at)


cdef bint _move(Piece **link, bint is_node, Arena arena) except -1:
    """Moves a subtree into an arena, the children first. Returns False if the arena's step has ended before."""
    cdef TreeNode *node = NULL
    cdef int at
    if is_in(arena, link[0]):
        return True
    if is_node:
        _unshare(link)
        node = <TreeNode *>link[0]
        for at in range(node.count):
            if not (is_in(arena, node.children[at]) or _move(&node.children[at], node.level > 0, arena)):
                return False
    if arena.step_bytes <= 0:
        return False
    cdef Piece *old = link[0]
    link[0] = arena.copy_of(old)
    _release(old, False)    # the copy has taken over the children
    return True


# ---- paths ----

cdef inline Piece *_child_at(const TreeNode *node, int at, size_t shift) noexcept:
    return <Piece *>(<size_t>node.children[at] + shift)


cdef inline Piece *_child(const Path *path, int level) noexcept:
    return _child_at(path.nodes[level], path.at[level], path.shift)


cdef inline void _replace_block(const Path *path, Piece *block) noexcept:
    _release(_child(path, 0), False)
    path.nodes[0].children[path.at[0]] = block


cdef bint _begins_after(const TreeNode *node, int at, size_t shift, bytes key) noexcept:
    """Whether the first key below a child of a node is greater than `key`."""
    cdef Entry first
    cdef Piece *child = _child_at(node, at, shift)
    for _ in range(node.level):
        child = _child_at(<TreeNode *>child, 0, shift)
    _parse(&first, _first(child), _limit(child))
    return _compare(first.key, first.row, _start(key), _end(key)) > 0


cdef inline int _child_for(const TreeNode *node, size_t shift, bytes key, uint64_t rank) noexcept:
    cdef int low = 0, high = node.count, middle
    cdef bint is_after
    while high - low > 1:
        middle = (low + high) >> 1
        is_after = node.ranks[middle] > rank
        if node.ranks[middle] == rank:
            is_after = _begins_after(node, middle, shift, key)
        low, high = low if is_after else middle, middle if is_after else high
    return low


cdef inline void _go_to_key(Path *path, TreeNode *node, bytes key, uint64_t rank) noexcept:
    cdef int level
    path.levels = node.level + 1
    for level in range(node.level, -1, -1):
        path.nodes[level], path.at[level] = node, _child_for(node, path.shift, key, rank)
        node = <TreeNode *>_child(path, level)


cdef void _descend(Path *path, TreeNode *node, Direction direction) noexcept:
    """Leads the path from `node` down to the block at which a walk in this direction begins."""
    cdef int level
    for level in range(node.level, -1, -1):
        path.nodes[level], path.at[level] = node, 0 if direction == FORWARD else node.count - 1
        node = <TreeNode *>_child(path, level)


cdef void _go_to_edge(Path *path, TreeNode *root, Direction direction) noexcept:
    path.levels = root.level + 1
    _descend(path, root, direction)


cdef bint _advance(Path *path, int lowest, Direction direction) noexcept:
    """Leaves the present child of the node at the level `lowest`. At the end of the tree, it returns False, and stays."""
    cdef int level
    for level in range(lowest, path.levels):
        if 0 <= path.at[level] + <int>direction < path.nodes[level].count:
            path.at[level] += <int>direction
            if level > 0:
                _descend(path, <TreeNode *>_child(path, level), direction)
            return True
    return False


# ---- references to trees ----

@cython.final
cdef class Pin(ProcessBound):
    """See the declaration in _rows.pxd."""


@cython.no_gc_clear     # only `pin` says whether the root may be touched
cdef class Tree:
    """See the declaration in _rows.pxd."""

    def __dealloc__(self):
        if self.root != NULL and _owns(self.pin):
            _release(&self.root.piece, True)


cdef inline bint _owns(Pin pin) noexcept:
    return pin is None or not (pin.is_foreign or pin.is_forked())


cdef int _check(Tree tree) except -1:
    """Raises an error unless a tree that has a pin may be read. No Python code may run between this call and the reading."""
    if tree.pin.is_forked():
        raise RuntimeError("a forked process cannot use the rows that its parent has in shared memory. Use paxos.connect()")
    if tree.pin.is_foreign and (tree.pin.serial == 0 or tree.serial not in (0, tree.pin.serial)):
        raise RuntimeError("the query that has read this table has ended. Let it return a list, and not an iterator")
    return 0


cdef int _refer(Tree tree, Tree other, TreeNode *root) except -1:
    """Lets `tree` refer to a node of `other`."""
    if other.pin is not None:
        _check(other)
    if root != NULL and _owns(other.pin):
        root.piece.references += 1
    if tree.root != NULL and _owns(tree.pin):
        _release(&tree.root.piece, True)
    tree.root, tree.pin, tree.path.shift = root, other.pin, other.path.shift
    tree.serial = 0 if other.pin is None else other.pin.serial
    return 0


@cython.final
cdef class Subtree(Tree):
    """See the stub _rows.pyi."""

    def __iter__(self):
        return iter([_between(_first(<Piece *><size_t>at), _limit(<Piece *><size_t>at)) for at in self.sizes()])

    def __hash__(self):
        return <size_t>self.root // sizeof(TreeNode)

    def __eq__(self, Subtree other):
        return self.root == other.root

    def sizes(self):
        cdef size_t shift = self.path.shift
        if self.pin is not None:
            _check(self)
        return {<size_t>_child_at(self.root, at, shift): _child_at(self.root, at, shift).size for at in range(self.root.count)}


@cython.final
@cython.internal
cdef class Walk(Tree):
    """A position in the rows as they were when the walk began. Its reference keeps all changes away from the path."""

    cdef Piece *block       # NULL: the end
    cdef Py_ssize_t offset
    cdef Entry entry

    def __cinit__(self, Rows rows not None):
        _refer(self, rows, rows.root)
        rows.counted()
        if self.root != NULL:
            _go_to_edge(&self.path, self.root, FORWARD)
            self.block = _child(&self.path, 0)

    cdef bint goes_on(self) except -1:
        """Call this after each `yield`."""
        if self.pin is not None:
            _check(self)
        return self.block != NULL

    cdef void leave_child(self, int level) noexcept:
        self.block = _child(&self.path, 0) if _advance(&self.path, level, FORWARD) else NULL
        self.offset = 0

    cdef bint begins_like(self, Walk other) noexcept:
        """Whether both walks begin a block with the same entries. After a move, equal blocks have different addresses."""
        if self.block == NULL or other.block == NULL or self.offset or other.offset or self.block.size != other.block.size:
            return False
        return memcmp(_first(self.block), _first(other.block), self.block.size) == 0

    cdef void pass_shared(self, Walk other) noexcept:
        """Both walks are at equal blocks. Moves them past the largest subtree around these that they share."""
        cdef int level = 0
        while level < min(self.path.levels, other.path.levels) and self.path.nodes[level] == other.path.nodes[level]:
            level += 1
        self.leave_child(level)
        other.leave_child(level)

    cdef inline read(self):
        if self.block != NULL and not _parse(&self.entry, _first(self.block) + self.offset, _limit(self.block)):
            raise SystemError("a block of rows is corrupt")

    cdef inline void step(self) noexcept:
        self.offset = self.entry.end - _first(self.block)
        if self.offset == self.block.size:
            self.leave_child(0)


@cython.final
cdef class Rows(Tree):
    """See the stub _rows.pyi."""

    def __init__(self, pieces=()):
        cdef bytearray waiting = bytearray()
        cdef const uint8_t *start
        cdef const uint8_t *at
        cdef Entry entry
        cdef bytes last = None
        self.zones = ()
        for piece in pieces:
            waiting += piece
            start = waiting
            at = entry.end = start
            while _parse(&entry, entry.end, start + len(waiting)):
                if entry.row == entry.end or (last is not None and _compare(entry.key, entry.row, _start(last), _end(last)) <= 0):
                    raise ValueError(f"row {self.count} is empty, or its key is out of order")      # a loop might never end
                last = _between(entry.key, entry.row)
                self.count += 1
                self.size += entry.end - entry.start
                self.checksum += _checksum(entry.start, entry.end)
                if entry.end - at > BLOCK_BYTES and entry.start > at:
                    self.add_block(at, entry.start)
                    at = entry.start
            if entry.end > at:
                self.add_block(at, entry.end)
            del waiting[:entry.end - start]
        if waiting:
            raise ValueError("the last row ends early")

    cpdef Rows copy(self):
        cdef Rows other = Rows.__new__(Rows)
        other.become(self)
        other.zones, other.tracker, other.section = self.zones, self.tracker, self.section
        return other

    cpdef become(self, Rows other):
        _refer(self, other, other.root)
        self.count, self.size, self.checksum, self.last_key = other.count, other.size, other.checksum, None

    cdef bint move(self, Arena arena) except -1:
        """Goes on moving the rows into an arena. Returns whether all are there. After a MemoryError, they are unchanged."""
        if self.pin is None:
            self.pin = Pin()
        _check(self)
        self.last_key = None
        return self.root == NULL or _move(<Piece **>&self.root, True, arena)

    cpdef Py_ssize_t counted(self) except -1:
        if self.pin is not None:
            _check(self)
        if self.tracker is not None:
            self.tracker.note_range(self.section, None, None)
        return self.count

    def changes_since(self, Rows earlier not None):
        cdef Walk old = Walk(earlier), new = Walk(self)
        cdef Py_ssize_t order
        while old.goes_on() | new.goes_on():
            if old.block == new.block or old.begins_like(new):
                old.pass_shared(new)
                continue
            old.read()
            new.read()
            order = (1 if old.block == NULL else -1 if new.block == NULL
                     else _compare(old.entry.key, old.entry.row, new.entry.key, new.entry.row))
            if order <= 0:
                old.step()
            if order >= 0:
                new.step()
            if order < 0:
                yield _between(old.entry.key, old.entry.row), None
            elif order > 0 or _compare(old.entry.row, old.entry.end, new.entry.row, new.entry.end):
                yield _between(new.entry.key, new.entry.row), _between(new.entry.row, new.entry.end)

    def shares(self):
        cdef Walk walk = Walk(self)
        while walk.goes_on():
            share = Subtree()
            _refer(share, walk, walk.path.nodes[0])
            walk.leave_child(1)
            yield share

    def pieces(self):
        cdef uint64_t total = 0, expected = self.checksum
        cdef Entry entry
        cdef bytearray waiting = bytearray()
        cdef Walk walk = Walk(self)
        while walk.goes_on():
            entry.end = _first(walk.block)
            while _parse(&entry, entry.end, _limit(walk.block)):
                total += _checksum(entry.start, entry.end)
            waiting += _between(_first(walk.block), _limit(walk.block))
            walk.leave_child(0)
            if len(waiting) >= PIECE_BYTES:
                yield bytes(waiting)
                waiting = bytearray()
        if total != expected:
            raise ValueError("the rows do not have their checksum")
        yield bytes(waiting)

    cdef bint find(self, bytes key, Entry *entry) except -1:
        """Returns whether a key exists, and caches its position. If it is missing, `entry` is empty, at the insertion point."""
        cdef Py_ssize_t order = -1, line
        cdef uint64_t rank = _rank(_start(key), _end(key), _end(key))
        cdef uint64_t next_rank = _rank(_start(key) + 8, _end(key), _end(key)) if len(key) > 8 else 0
        if self.pin is not None:
            _check(self)
        if key is not self.last_key:
            self.last_start = 0
            if self.root != NULL:
                _go_to_key(&self.path, self.root, key, rank)
        cdef const Piece *block = &EMPTY if self.root == NULL else _child(&self.path, 0)
        cdef const uint8_t *end = _limit(block)
        if self.last_start == 0:
            for line in range(min(<Py_ssize_t>block.size, <Py_ssize_t>BLOCK_BYTES) // CACHE_LINE_BYTES):
                prefetch(_first(block) + line * CACHE_LINE_BYTES)
        entry.end = _first(block) + self.last_start
        while order < 0 and _parse(entry, _pass_lower(entry.end, end, rank, next_rank), end):
            if _rank(entry.key, entry.row, end) >= rank:
                order = _compare(entry.key, entry.row, _start(key), _end(key))
        if order > 0:
            entry.end = entry.start
        self.last_key, self.last_start = key, entry.start - _first(block)
        return order == 0

    cpdef bytes get(self, bytes key):
        cdef Entry entry
        if self.tracker is not None:
            self.tracker.note_key(self.section, key)
        return _between(entry.row, entry.end) if self.find(key, &entry) else None

    cpdef bytes swap(self, bytes key, bytes row):
        cdef Entry entry
        cdef uint8_t head[20]
        cdef uint8_t *head_end = head
        cdef uint8_t *at
        cdef bytes old = _between(entry.row, entry.end) if self.find(key, &entry) else None
        cdef Py_ssize_t size = 0
        if old == row:
            return old
        if self.pin is not None and self.pin.is_foreign:
            raise TypeError("a query cannot change rows")
        if self.root != NULL:
            self.unshare_path()
        cdef Piece *block = &EMPTY if self.root == NULL else _child(&self.path, 0)
        if row is not None:
            head_end = write_length(write_length(head, len(key)), len(row))
            size = head_end - head + len(key) + len(row)
        cdef Py_ssize_t offset = entry.start - _first(block), growth = size - (entry.end - entry.start)
        cdef Py_ssize_t block_size = block.size + growth
        cdef Piece *changed = block
        cdef bint is_shared = block.references > 1 or block.arena != NULL
        if growth or is_shared:
            changed = _new_piece(block_size)
            at = _write(<uint8_t *>_first(changed), _first(block), entry.start)
            _write(at + size, entry.end, _limit(block))
        cdef uint64_t checksum = self.checksum - _checksum(entry.start, entry.end)
        if row is not None:
            at = <uint8_t *>_first(changed) + offset
            _write(_write(_write(at, head, head_end), _start(key), _end(key)), _start(row), _end(row))
            checksum += _checksum(at, at + size)
        if self.root == NULL:
            self.add_root(changed, 0)
        elif changed != block:
            _replace_block(&self.path, changed)
            if block_size == 0:
                self.remove_block()
            elif block_size > BLOCK_BYTES:
                try:
                    self.split_block()
                except MemoryError:     # the row is stored, so the caller must not fail. The next change splits the block
                    pass
        self.checksum = checksum
        self.count += <int>(old is None) - <int>(row is None)
        self.size += growth
        self.unshared += block_size if is_shared else growth
        return old

    # -- changes of the tree, at `path`. After a MemoryError, the tree is valid and has the same rows.

    cdef int unshare_path(self) except -1:
        """Copies each node of the path that another object has, too."""
        cdef Piece **link = <Piece **>&self.root
        cdef int level
        for level in range(self.path.levels - 1, -1, -1):
            _unshare(link)
            self.path.nodes[level] = <TreeNode *>link[0]
            link = &self.path.nodes[level].children[self.path.at[level]]
        return 0

    cdef int add_root(self, Piece *child, int level) except -1:
        """Puts a node above the root, or above the first block. After an error, it has freed that block."""
        try:
            if level == MOST_LEVELS:
                raise MemoryError("a table has too many levels")
            self.root = _new_node(level)
        except MemoryError:
            if level == 0:
                _release(child, False)
            raise
        _insert(self.root, 0, child, 0)
        self.path.levels, self.path.nodes[level], self.path.at[level], self.last_key = level + 1, self.root, 0, None
        return 0

    cdef int make_space(self, int level) except -1:
        """Halves the node at this level if it is full. The path keeps its block."""
        cdef TreeNode *node = self.path.nodes[level]
        cdef int half = MOST_CHILDREN // 2
        if node.count < MOST_CHILDREN:
            return 0
        if node == self.root:
            self.add_root(&node.piece, level + 1)
        self.make_space(level + 1)
        cdef TreeNode *right = _part(node, half)
        while node.count > half:
            _remove(node, node.count - 1)
        _insert(self.path.nodes[level + 1], self.path.at[level + 1] + 1, &right.piece, right.ranks[0])
        if self.path.at[level] >= half:
            self.path.nodes[level] = right
            self.path.at[level] -= half
            self.path.at[level + 1] += 1
        return 0

    cdef int add_block(self, const uint8_t *start, const uint8_t *end) except -1:
        """Inserts a block with these entries after the present one, and moves the path to it."""
        cdef Entry first
        self.last_key = None
        if self.root == NULL:
            return self.add_root(_piece_of(start, end), 0)
        self.make_space(0)
        _parse(&first, start, end)
        _insert(self.path.nodes[0], self.path.at[0] + 1, _piece_of(start, end), _rank(first.key, first.row, first.end))
        self.path.at[0] += 1
        return 0

    cdef void remove_block(self) noexcept:
        cdef TreeNode *root = self.root
        cdef int level = 0
        self.last_key = None
        while level < self.path.levels and self.path.nodes[level].count == 1:
            level += 1
        if level == self.path.levels:
            self.root = NULL
        else:
            _remove(self.path.nodes[level], self.path.at[level])
            while self.root.level > 0 and self.root.count == 1:
                self.root = <TreeNode *>self.root.children[0]
            self.root.piece.references += 1
        _release(&root.piece, True)

    cdef int split_block(self) except -1:
        """Halves a new block if it is too large, and moves the path to its last part.

        A large row ends up alone, so a change of its neighbour does not copy it.
        """
        cdef Piece *block = _child(&self.path, 0)
        cdef Entry entry
        if block.size <= BLOCK_BYTES:
            return 0
        entry.end = _first(block)
        while _parse(&entry, entry.end, _limit(block)):
            if entry.end - _first(block) > block.size // 2:
                break
        cdef const uint8_t *cut = entry.start if entry.start > _first(block) else entry.end
        if not _first(block) < cut < _limit(block):
            return 0
        self.add_block(cut, _limit(block))
        block.size = cut - _first(block)
        _advance(&self.path, 0, BACKWARD)
        _replace_block(&self.path, _piece_of(_first(block), cut))      # frees the unused part
        self.split_block()
        _advance(&self.path, 0, FORWARD)
        return self.split_block()

    # -- neighbours

    cdef tuple visit(self, const Entry *entry):
        """Returns the key and the row of an entry of the present block, and caches its position."""
        key = _between(entry.key, entry.row)
        self.last_key, self.last_start = key, entry.start - _first(_child(&self.path, 0))
        return key, _between(entry.row, entry.end)

    cpdef tuple after(self, bytes key, bint inclusive):
        cdef tuple found = self.following(key, inclusive)
        if self.tracker is not None:
            self.tracker.note_range(self.section, key, None if found is None else found[0])
        return found

    cpdef tuple before(self, bytes key):
        cdef tuple found = self.preceding(key)
        if self.tracker is not None:
            self.tracker.note_range(self.section, None if found is None else found[0], key)
        return found

    cdef inline tuple following(self, bytes key, bint inclusive):
        cdef Entry entry
        self.find(key, &entry)
        if self.root == NULL:
            return None
        cdef const uint8_t *start = entry.start if inclusive else entry.end
        while not _parse(&entry, start, _limit(_child(&self.path, 0))):
            if not _advance(&self.path, 0, FORWARD):
                return None
            self.last_key, start = None, _first(_child(&self.path, 0))
        return self.visit(&entry)

    cdef inline tuple preceding(self, bytes key):
        cdef Entry entry
        cdef const uint8_t *end
        if self.pin is not None:
            _check(self)
        if self.root == NULL:
            return None
        if key is None:
            _go_to_edge(&self.path, self.root, BACKWARD)
            end = _limit(_child(&self.path, 0))
        else:
            self.find(key, &entry)
            end = entry.start
            if self.last_start == 0:
                if not _advance(&self.path, 0, BACKWARD):
                    return None
                end = _limit(_child(&self.path, 0))
        self.last_key = None
        entry.end = _first(_child(&self.path, 0))
        while _parse(&entry, entry.end, end) and entry.end < end:
            pass
        return self.visit(&entry)
