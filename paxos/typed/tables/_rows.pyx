# cython: language_level=3, overflowcheck=False
"""Encoded rows in the order of their encoded keys. See the stub _rows.pyi.

An *entry* holds the key length, the row length, the key and the row. A *block* is a bytes object with one or more entries.
The blocks are the leaves of a B+-tree, so no operation takes a time in proportion to the table. The garbage collector sees
neither rows nor blocks. Checksums wrap on purpose.

                     TreeNode                    level 1, the root
                    /        \\
            TreeNode          TreeNode           level 0
            /   |   \\          /    \\
        block block block   block  block

The tree is copy-on-write. A copy shares the root, and a change first copies each shared node on its path. Reference counts tell
what is shared. Nodes are never merged: a node is removed with its last child.
"""
cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.ref cimport Py_XDECREF, Py_XINCREF
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy, memmove
from paxos.machine._checksums cimport checksum_of_bytes

cdef extern from "Python.h":
    Py_ssize_t references "Py_REFCNT"(PyObject *value)
    void prefetch "__builtin_prefetch"(const void *address)
    uint64_t swapped "__builtin_bswap64"(uint64_t word)

cdef enum:
    BLOCK_BYTES = 2048  # a larger block is split
    CACHE_LINE_BYTES = 64
    PIECE_BYTES = 0x40000  # bytes that are verified at once, while this thread has the GIL

#: Stands for the block of a table without rows.
cdef bytes EMPTY = b""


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


cdef inline Py_ssize_t _compare(const Entry *entry, const uint8_t *key, const uint8_t *end) noexcept:
    cdef Py_ssize_t size = entry.row - entry.key, other = end - key
    cdef int order = memcmp(entry.key, key, <size_t>min(size, other))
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


cdef inline uint64_t _rank_of_block(bytes block) noexcept:
    cdef Entry first
    _parse(&first, _start(block), _end(block))
    return _rank(first.key, first.row, first.end)


# ---- the tree ----

@cython.final
@cython.no_gc
cdef class TreeNode:
    """See the declaration in _rows.pxd. As an iterable, it gives its children."""

    def __dealloc__(self):
        for at in range(self.count):
            Py_XDECREF(self.children[at])

    def __iter__(self):
        return iter([<object>self.children[at] for at in range(self.count)])

    cdef TreeNode part(self, int start, int end):
        """Returns a new node that shares these children."""
        cdef TreeNode part = _new_node(self.level)
        for at in range(start, end):
            part.insert(part.count, <object>self.children[at], self.ranks[at])
        return part

    cdef void move_tail(self, int start, int to) noexcept:
        memmove(&self.children[to], &self.children[start], <size_t>(self.count - start) * sizeof(PyObject *))
        memmove(&self.ranks[to], &self.ranks[start], <size_t>(self.count - start) * sizeof(uint64_t))
        self.count += to - start

    cdef void insert(self, int at, object child, uint64_t rank) noexcept:
        """The node must not be full."""
        self.move_tail(at, at + 1)
        Py_XINCREF(<PyObject *>child)
        self.children[at], self.ranks[at] = <PyObject *>child, rank

    cdef void replace(self, int at, object child) noexcept:
        Py_XINCREF(<PyObject *>child)
        Py_XDECREF(self.children[at])
        self.children[at] = <PyObject *>child

    cdef void remove(self, int at) noexcept:
        Py_XDECREF(self.children[at])
        self.move_tail(at + 1, at)


cdef TreeNode _new_node(int level):
    cdef TreeNode node = TreeNode.__new__(TreeNode)
    node.level = level
    return node


cdef bint _begins_after(PyObject *child, int level, bytes key) noexcept:
    """Whether the first key below a child of a node at `level` is greater than `key`."""
    cdef Entry first
    for _ in range(level):
        child = (<TreeNode>child).children[0]
    _parse(&first, _start(<bytes>child), _end(<bytes>child))
    return _compare(&first, _start(key), _end(key)) > 0


cdef inline int _child_for(PyObject *node, bytes key, uint64_t rank) noexcept:
    cdef const uint64_t *ranks = (<TreeNode>node).ranks
    cdef int low = 0, high = (<TreeNode>node).count, middle
    cdef bint is_after
    while high - low > 1:
        middle = (low + high) >> 1
        is_after = ranks[middle] > rank
        if ranks[middle] == rank:
            is_after = _begins_after((<TreeNode>node).children[middle], (<TreeNode>node).level, key)
        low, high = low if is_after else middle, middle if is_after else high
    return low


cdef inline PyObject *_child(const Path *path, int level) noexcept:
    return (<TreeNode>path.nodes[level]).children[path.at[level]]


cdef inline void _go_to_key(Path *path, TreeNode root, bytes key, uint64_t rank) noexcept:
    cdef PyObject *node = <PyObject *>root
    cdef int level
    path.levels = root.level + 1
    for level in range(root.level, -1, -1):
        path.nodes[level], path.at[level] = node, _child_for(node, key, rank)
        node = _child(path, level)


cdef void _descend(Path *path, PyObject *node, Direction direction) noexcept:
    """Leads the path from `node` down to the block at which a walk in this direction begins."""
    cdef int level
    for level in range((<TreeNode>node).level, -1, -1):
        path.nodes[level], path.at[level] = node, 0 if direction == FORWARD else (<TreeNode>node).count - 1
        node = _child(path, level)


cdef void _go_to_edge(Path *path, TreeNode root, Direction direction) noexcept:
    path.levels = root.level + 1
    _descend(path, <PyObject *>root, direction)


cdef bint _advance(Path *path, int lowest, Direction direction) noexcept:
    """Leaves the present child of the node at the level `lowest`. At the end of the tree, it returns False, and stays."""
    cdef int level
    for level in range(lowest, path.levels):
        if 0 <= path.at[level] + <int>direction < (<TreeNode>path.nodes[level]).count:
            path.at[level] += <int>direction
            if level > 0:
                _descend(path, _child(path, level), direction)
            return True
    return False


@cython.final
@cython.internal
cdef class Walk:
    """A position in the rows as they were when the walk began."""

    cdef TreeNode root      # this reference keeps all changes away from the path
    cdef Path path
    cdef PyObject *block    # NULL: the end. The walk passes many blocks, and counting a reference would load each of them
    cdef Py_ssize_t offset
    cdef Entry entry

    def __cinit__(self, TreeNode root):
        self.root = root
        if root is not None:
            _go_to_edge(&self.path, root, FORWARD)
            self.block = _child(&self.path, 0)

    cdef void leave_child(self, int level) noexcept:
        self.block = _child(&self.path, 0) if _advance(&self.path, level, FORWARD) else NULL
        self.offset = 0

    cdef void pass_shared(self, Walk other) noexcept:
        """Both walks are at the same block. Moves them past the largest subtree around it that they share."""
        cdef int level = 0
        while level < min(self.path.levels, other.path.levels) and self.path.nodes[level] == other.path.nodes[level]:
            level += 1
        self.leave_child(level)
        other.leave_child(level)

    cdef read(self):
        if self.block != NULL and not _parse(&self.entry, _start(<bytes>self.block) + self.offset, _end(<bytes>self.block)):
            raise SystemError("a block of rows is corrupt")

    cdef step(self):
        self.offset = self.entry.end - _start(<bytes>self.block)
        if self.offset == len(<bytes>self.block):
            self.leave_child(0)


@cython.final
cdef class Rows:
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
                if entry.row == entry.end or (last is not None and _compare(&entry, _start(last), _end(last)) <= 0):
                    raise ValueError(f"row {self.count} is empty, or its key is out of order")      # a loop might never end
                last = _between(entry.key, entry.row)
                self.count += 1
                self.size += entry.end - entry.start
                self.checksum += _checksum(entry.start, entry.end)
                if entry.end - at > BLOCK_BYTES and entry.start > at:
                    self.add_block(_between(at, entry.start))
                    at = entry.start
            if entry.end > at:
                self.add_block(_between(at, entry.end))
            del waiting[:entry.end - start]
        if waiting:
            raise ValueError("the last row ends early")

    def copy(self):
        cdef Rows other = Rows()
        other.become(self)
        other.zones = self.zones
        return other

    cpdef become(self, Rows other):
        self.count, self.size, self.checksum = other.count, other.size, other.checksum
        self.root, self.last_key = other.root, None

    def changes_since(self, Rows earlier not None):
        cdef Walk old = Walk(earlier.root), new = Walk(self.root)
        cdef Py_ssize_t order
        while old.block != NULL or new.block != NULL:
            if old.block == new.block:
                old.pass_shared(new)
                continue
            old.read()
            new.read()
            order = 1 if old.block == NULL else -1 if new.block == NULL else _compare(&old.entry, new.entry.key, new.entry.row)
            if order < 0:
                yield _between(old.entry.key, old.entry.row), None
            elif order > 0 or _between(old.entry.row, old.entry.end) != _between(new.entry.row, new.entry.end):
                yield _between(new.entry.key, new.entry.row), _between(new.entry.row, new.entry.end)
            if order <= 0:
                old.step()
            if order >= 0:
                new.step()

    def shares(self):
        cdef Walk walk = Walk(self.root)
        while walk.block != NULL:
            yield <TreeNode>walk.path.nodes[0]
            walk.leave_child(1)

    def pieces(self):
        cdef uint64_t total = 0, expected = self.checksum
        cdef Py_ssize_t size = 0
        cdef Entry entry
        cdef list waiting = []
        cdef Walk walk = Walk(self.root)
        while walk.block != NULL:
            block = <bytes>walk.block
            walk.leave_child(0)
            entry.end = _start(block)
            while _parse(&entry, entry.end, _end(block)):
                total += _checksum(entry.start, entry.end)
            waiting.append(block)
            size += len(block)
            if size >= PIECE_BYTES:
                yield b"".join(waiting)
                waiting, size = [], 0
        if total != expected:
            raise ValueError("the rows do not have their checksum")
        yield b"".join(waiting)

    cdef inline bytes present_block(self):
        return EMPTY if self.root is None else <bytes>_child(&self.path, 0)

    cdef bint find(self, bytes key, Entry *entry) except -1:
        """Returns whether a key exists, and caches its position. If it is missing, `entry` is empty, at the insertion point."""
        cdef Py_ssize_t order = -1, line
        cdef uint64_t rank = _rank(_start(key), _end(key), _end(key))
        cdef uint64_t next_rank = _rank(_start(key) + 8, _end(key), _end(key)) if len(key) > 8 else 0
        if key is not self.last_key:
            self.last_start = 0
            if self.root is not None:
                _go_to_key(&self.path, self.root, key, rank)
        cdef bytes block = self.present_block()
        if self.last_start == 0:
            for line in range(min(len(block), <Py_ssize_t>BLOCK_BYTES) // CACHE_LINE_BYTES):
                prefetch(_start(block) + line * CACHE_LINE_BYTES)
        entry.end = _start(block) + self.last_start
        while order < 0 and _parse(entry, _pass_lower(entry.end, _end(block), rank, next_rank), _end(block)):
            if _rank(entry.key, entry.row, _end(block)) >= rank:
                order = _compare(entry, _start(key), _end(key))
        if order > 0:
            entry.end = entry.start
        self.last_key, self.last_start = key, entry.start - _start(block)
        return order == 0

    cpdef bytes get(self, bytes key):
        cdef Entry entry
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
        if self.root is not None:
            self.unshare_path()
        cdef bytes block = self.present_block()
        if row is not None:
            head_end = write_length(write_length(head, len(key)), len(row))
            size = head_end - head + len(key) + len(row)
        cdef Py_ssize_t offset = entry.start - _start(block), growth = size - (entry.end - entry.start)
        cdef bytes changed = block
        cdef bint is_shared = references(<PyObject *>block) > 3     # 3 = its node and two variables
        if growth or is_shared:
            changed = PyBytes_FromStringAndSize(NULL, len(block) + growth)
            at = _write(<uint8_t *>_start(changed), _start(block), entry.start)
            _write(at + size, entry.end, _end(block))
        cdef uint64_t checksum = self.checksum - _checksum(entry.start, entry.end)
        if row is not None:
            at = <uint8_t *>_start(changed) + offset
            _write(_write(_write(at, head, head_end), _start(key), _end(key)), _start(row), _end(row))
            checksum += _checksum(at, at + size)
        if self.root is None:
            self.add_block(changed)
        elif not changed:
            self.remove_block()
        elif changed is not block:
            (<TreeNode>self.path.nodes[0]).replace(self.path.at[0], changed)
            try:
                self.split_block()
            except MemoryError:     # the row is stored, so the caller must not fail. The next change splits the block
                pass
        self.checksum = checksum
        self.count += <int>(old is None) - <int>(row is None)
        self.size += growth
        self.unshared += len(changed) if is_shared else growth
        return old

    # -- changes of the tree, at `path`. After a MemoryError, the tree is valid and has the same rows.

    cdef int unshare_path(self) except -1:
        """Copies each node of the path that another object has, too."""
        cdef TreeNode copy
        cdef int level
        for level in range(self.path.levels - 1, -1, -1):
            if references(self.path.nodes[level]) > 1:
                copy = (<TreeNode>self.path.nodes[level]).part(0, (<TreeNode>self.path.nodes[level]).count)
                if level == self.root.level:
                    self.root = copy
                else:
                    (<TreeNode>self.path.nodes[level + 1]).replace(self.path.at[level + 1], copy)
                self.path.nodes[level] = <PyObject *>copy
        return 0

    cdef int add_root(self, object child, int level) except -1:
        if level == MOST_LEVELS:
            raise MemoryError("a table has too many levels")
        cdef TreeNode root = _new_node(level)
        root.insert(0, child, 0)
        self.root = root
        self.path.levels, self.path.nodes[level], self.path.at[level] = level + 1, <PyObject *>root, 0
        return 0

    cdef int make_space(self, int level) except -1:
        """Halves the node at this level if it is full. The path keeps its block."""
        cdef TreeNode node = <TreeNode>self.path.nodes[level]
        cdef int half = MOST_CHILDREN // 2
        if node.count < MOST_CHILDREN:
            return 0
        if node is self.root:
            self.add_root(node, level + 1)
        self.make_space(level + 1)
        cdef TreeNode right = node.part(half, node.count)
        while node.count > half:
            node.remove(node.count - 1)
        (<TreeNode>self.path.nodes[level + 1]).insert(self.path.at[level + 1] + 1, right, right.ranks[0])
        if self.path.at[level] >= half:
            self.path.nodes[level] = <PyObject *>right
            self.path.at[level] -= half
            self.path.at[level + 1] += 1
        return 0

    cdef int add_block(self, bytes block) except -1:
        """Inserts a block after the present one, and moves the path to it."""
        self.last_key = None
        if self.root is None:
            return self.add_root(block, 0)
        self.make_space(0)
        self.path.at[0] += 1
        (<TreeNode>self.path.nodes[0]).insert(self.path.at[0], block, _rank_of_block(block))
        return 0

    cdef void remove_block(self) noexcept:
        cdef int level = 0
        self.last_key = None
        while level < self.path.levels and (<TreeNode>self.path.nodes[level]).count == 1:
            level += 1
        if level == self.path.levels:
            self.root = None
            return
        (<TreeNode>self.path.nodes[level]).remove(self.path.at[level])
        while self.root.level > 0 and self.root.count == 1:
            self.root = <TreeNode>self.root.children[0]

    cdef int split_block(self) except -1:
        """Halves a block that is too large, and moves the path to its last part.

        A large row ends up alone, so a change of its neighbour does not copy it.
        """
        cdef bytes block = self.present_block()
        cdef Entry entry
        if len(block) <= BLOCK_BYTES:
            return 0
        entry.end = _start(block)
        while _parse(&entry, entry.end, _end(block)):
            if entry.end - _start(block) > len(block) // 2:
                break
        cdef const uint8_t *cut = entry.start if entry.start > _start(block) else entry.end
        if not _start(block) < cut < _end(block):
            return 0
        left = _between(_start(block), cut)
        self.add_block(_between(cut, _end(block)))
        _advance(&self.path, 0, BACKWARD)
        (<TreeNode>self.path.nodes[0]).replace(self.path.at[0], left)
        self.split_block()
        _advance(&self.path, 0, FORWARD)
        return self.split_block()

    # -- neighbours

    cdef tuple visit(self, const Entry *entry):
        """Returns the key and the row of an entry of the present block, and caches its position."""
        key = _between(entry.key, entry.row)
        self.last_key, self.last_start = key, entry.start - _start(self.present_block())
        return key, _between(entry.row, entry.end)

    cpdef tuple after(self, bytes key, bint inclusive):
        cdef Entry entry
        if self.root is None:
            return None
        self.find(key, &entry)
        cdef bytes block = self.present_block()
        cdef const uint8_t *start = entry.start if inclusive else entry.end
        while not _parse(&entry, start, _end(block)):
            if not _advance(&self.path, 0, FORWARD):
                return None
            self.last_key, block = None, self.present_block()
            start = _start(block)
        return self.visit(&entry)

    cpdef tuple before(self, bytes key):
        cdef Entry entry
        cdef const uint8_t *end
        if self.root is None:
            return None
        if key is None:
            _go_to_edge(&self.path, self.root, BACKWARD)
            end = _end(self.present_block())
        else:
            self.find(key, &entry)
            end = entry.start
            if self.last_start == 0:
                if not _advance(&self.path, 0, BACKWARD):
                    return None
                end = _end(self.present_block())
        self.last_key = None
        entry.end = _start(self.present_block())
        while _parse(&entry, entry.end, end) and entry.end < end:
            pass
        return self.visit(&entry)
