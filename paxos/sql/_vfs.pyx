"""The file system layer (VFS) below SQLite: the part that runs without the GIL. ``file.py`` talks to the node.

A connection sees one state of the node's store, overlaid with the connection's own changes.

The *store* is the file in which the node keeps the pages; see ``_tree.pyx``. A reader *pins* a state of it with a file lock. A
state's *base* identifies it, and its *position* counts its commits. SQLite drives ``Pages`` like this:

    lock(SHARED)     pins the newest state; calls `start_reading` if the node must be asked first
    lock(RESERVED)   calls `start_writing`, which takes the replicated write lock
    write_page       keeps the page in a spool; the store is never written here
    control          calls `commit`, which proposes the changed pages
    unlock           calls `stop_writing`, drops uncommitted pages, and unpins at LOCK_NONE

The other parts are ``Summary``, which lists the tables that a transaction writes, and ``ConnectionGate``, a mutex around the
calls of one connection. ``usual`` is SQLite's default VFS, and ``hooks`` is the class ``DatabaseFile`` of ``file.py``.
"""

import functools
import gc
import re
import sqlite3
import threading
import weakref

from paxos.sql import protocol

cimport cython
from cpython.exc cimport PyErr_Fetch, PyErr_Restore
from cpython.object cimport PyObject, PyTypeObject
from cpython.pylifecycle cimport Py_IsInitialized
from cpython.pythread cimport PyThread_get_thread_ident
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.stdint cimport int64_t, uint32_t, uintptr_t
from libc.stdio cimport snprintf
from libc.stdlib cimport calloc, free, realloc
from libc.string cimport memcmp, memcpy, memset, strcmp, strlen, strncmp, strstr
from posix.dlfcn cimport RTLD_LAZY, dlopen, dlsym
from posix.fcntl cimport F_GETLK, F_RDLCK, F_UNLCK, fcntl, flock
from posix.strings cimport strcasecmp
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec
from posix.unistd cimport pread, usleep

from paxos.native._syscalls cimport boottime
from paxos.native.protocol._codec cimport crc32c
from paxos.sql._sqlite cimport (
    BUSY, CANTOPEN, CORRUPT, FCNTL_COMMIT_PHASETWO, FCNTL_MMAP_SIZE, FCNTL_PDB, FCNTL_PRAGMA, FCNTL_SYNC, FULL,
    IOCAP_POWERSAFE_OVERWRITE, IOERR, IOERR_SHORT_READ, LOCK_NONE, LOCK_RESERVED, LOCK_SHARED, MUTEX_STATIC_MAIN,
    MUTEX_STATIC_VFS1, MISMATCH, NOMEM, NOTFOUND, OK, OPEN_CREATE, OPEN_DELETEONCLOSE, OPEN_EXCLUSIVE, OPEN_MAIN_DB,
    OPEN_MAIN_JOURNAL, OPEN_READWRITE, OPEN_SUPER_JOURNAL, OPEN_TEMP_JOURNAL, OPEN_WAL, DBCONFIG_ENABLE_FKEY,
    Api, Methods, Vfs,
)
from paxos.sql._tree cimport BASE_BYTES, PAGE_BYTES, STORE_CORRUPT, Head, Root, Trees

cdef extern from *:
    """
    #include <pthread.h>
    static void **paxos_routines;
    static __thread int paxos_depth, paxos_joint;
    #define paxos_acquire(address) __atomic_load_n(address, __ATOMIC_ACQUIRE)
    #define paxos_release(address, value) __atomic_store_n(address, value, __ATOMIC_RELEASE)

    /* SQLite calls this when it loads this module as an extension, or opens a connection while it is an automatic one. */
    __attribute__((visibility("default"))) int sqlite3_extension_init(void *db, char **error, void **routines) {
        paxos_routines = routines;
        return 0;
    }
    """
    void **routines "paxos_routines"
    int depth "paxos_depth"     # the nesting depth of the calls from SQLite into Python on this thread
    bint joint "paxos_joint"    # this thread has created a super-journal since its last call of `lock`
    void *acquire "paxos_acquire"(void **address) nogil
    void release "paxos_release"(void **address, void *value) nogil
    int sqlite3_extension_init(void *db, char **error, void **routines)
    int pthread_atfork(void (*before)() noexcept nogil, void (*parent)() noexcept nogil, void (*child)() noexcept nogil)
    int Py_AddPendingCall(int (*function)(void *) except -1, void *argument)

cdef extern from "<dlfcn.h>":
    enum: RTLD_NOLOAD
    ctypedef struct Dl_info:
        const char *dli_fname
    int dladdr(const void *address, Dl_info *found)

cdef enum:
    EPOCH_BYTES = 8         # the length of the epoch at the start of a base, in bytes
    IN_MEMORY_BYTES = 4194304  # bytes of changes, or of journal, kept in memory before spilling to a temporary file
    BLOCK_ENTRIES = 256     # entries in a block of the table of changed pages
    REMEMBERED_STATEMENTS = 1024  # statements whose writes a connection remembers; sqlite3 caches 128 by default

#: The indexes of the members of ``Api`` in ``sqlite3_api_routines``.
ROUTINES = {
    "mprintf": 69, "mutex_alloc": 130, "mutex_leave": 133, "mutex_try": 134, "vfs_find": 141, "vfs_register": 142,
    "db_filename": 180, "errstr": 183, "uri_parameter": 189, "last_insert_rowid": 65, "set_last_insert_rowid": 216,
    "db_config": 163, "set_authorizer": 91, "update_hook": 100,
}

cdef Api api
cdef Vfs layer
cdef Vfs *usual = NULL
cdef int forks = 0          # rises in each forked child
cdef object hooks = None    # see `register`
# The name of a replicated database is "paxos:GROUP". Its full path names no real file. But if a transaction also covers an
# attached file, SQLite makes a real "super-journal" of a similar name, which must be found when the attached file is recovered.
cdef const char *FOLDER = b"/var/tmp/"
cdef const char *SCHEME = b"paxos:"
#: Ends the name in a URI, and is too long for any file system. So a library that takes the URI for a path fails.
NO_FILE = "-is-no-file-so-use-paxos.sql.redirect".ljust(256, "~")
cdef bytes no_file_bytes = NO_FILE.encode()
cdef const char *no_file = no_file_bytes
cdef const char *JOURNAL_MODES[6]
JOURNAL_MODES[:] = [b"wal", b"delete", b"persist", b"off", b"truncate", b"memory"]


# -- methods with nothing to do

cdef int ignore(void *file, int flags) noexcept nogil:
    return OK


cdef int not_reserved(void *file, int *answer) noexcept nogil:
    answer[0] = 0
    return OK


cdef int no_control(void *file, int operation, void *argument) noexcept nogil:
    return NOTFOUND


cdef int sector(void *file) noexcept nogil:
    return PAGE_BYTES


cdef int device(void *file) noexcept nogil:
    return IOCAP_POWERSAFE_OVERWRITE


cdef Methods idle_methods() noexcept:
    cdef Methods methods
    memset(&methods, 0, sizeof(methods))
    methods.version = 1
    methods.sync = methods.lock = methods.unlock = ignore
    methods.reserved, methods.control, methods.sector, methods.device = not_reserved, no_control, sector, device
    return methods


cdef int short_read(char *into, int64_t got, int amount) noexcept nogil:
    if got == amount:
        return OK
    memset(into + got, 0, amount - got)
    return IOERR_SHORT_READ


# -- A spool keeps bytes in memory up to a limit, and the rest in a temporary file. Journals and temporary files are spools.

cdef struct UsualFile:
    const Methods *methods


cdef struct Spool:
    const Methods *methods
    char *memory
    int64_t capacity, size
    UsualFile *file
    int forks               # detects a forked child, which must not use the file that it shares with its parent


cdef int spool_write(void *file, const char *data, int amount, int64_t offset) noexcept nogil:
    cdef Spool *spool = <Spool *>file
    cdef int64_t end = offset + amount, first = max(0, min(end, IN_MEMORY_BYTES) - offset), capacity
    cdef char *memory
    cdef int code
    if spool.forks != forks:
        with gil:
            return call(hooks, b"refuse_inherited", ())
    if spool.capacity < min(end, IN_MEMORY_BYTES):
        capacity = min(2 * end, IN_MEMORY_BYTES)
        memory = <char *>realloc(spool.memory, capacity)
        if memory == NULL:
            return NOMEM
        spool.memory, spool.capacity = memory, capacity
    if spool.size < min(offset, IN_MEMORY_BYTES):
        memset(spool.memory + spool.size, 0, min(offset, IN_MEMORY_BYTES) - spool.size)
    if first:
        memcpy(spool.memory + offset, data, first)
    if first < amount:
        if spool.file == NULL:
            spool.file = <UsualFile *>calloc(1, usual.file_size)
            if spool.file == NULL:
                return NOMEM
            code = OPEN_TEMP_JOURNAL | OPEN_READWRITE | OPEN_CREATE | OPEN_EXCLUSIVE | OPEN_DELETEONCLOSE
            code = usual.open(usual, NULL, spool.file, code, NULL)
            if code != OK:
                free(spool.file)
                spool.file = NULL
                return code
        code = spool.file.methods.write(spool.file, data + first, <int>(amount - first), offset + first - IN_MEMORY_BYTES)
        if code != OK:
            return code
    spool.size = max(spool.size, end)
    return OK


cdef int spool_read(void *file, char *into, int amount, int64_t offset) noexcept nogil:
    cdef Spool *spool = <Spool *>file
    cdef int64_t there = max(0, min(amount, spool.size - offset)), first = max(0, min(there, IN_MEMORY_BYTES - offset))
    cdef int code
    if spool.forks != forks:
        return IOERR
    if first:
        memcpy(into, spool.memory + offset, first)
    if first < there:
        code = spool.file.methods.read(spool.file, into + first, <int>(there - first), offset + first - IN_MEMORY_BYTES)
        if code != OK:
            return code
    return short_read(into, there, amount)


cdef int spool_truncate(void *file, int64_t size) noexcept nogil:
    cdef Spool *spool = <Spool *>file
    if spool.forks != forks:
        return IOERR
    spool.size = min(spool.size, size)
    return spool.file.methods.truncate(spool.file, max(0, size - IN_MEMORY_BYTES)) if spool.file != NULL else OK


cdef int spool_size(void *file, int64_t *size) noexcept nogil:
    size[0] = (<Spool *>file).size
    return OK


cdef int spool_close(void *file) noexcept nogil:
    """Frees the spool's memory and file. The spool is then empty and can be reused."""
    cdef Spool *spool = <Spool *>file
    if spool.file != NULL:
        spool.file.methods.close(spool.file)
    free(spool.file)
    free(spool.memory)
    spool.file, spool.memory, spool.capacity, spool.size, spool.forks = NULL, NULL, 0, 0, forks
    return OK


cdef Methods spool_methods = idle_methods()
spool_methods.read, spool_methods.write, spool_methods.truncate = spool_read, spool_write, spool_truncate
spool_methods.size, spool_methods.close = spool_size, spool_close


# -- the summary of a transaction, for the history

#: Maps an authorizer action to the kind of statement and the argument indexes of the table and the database.
cdef dict ACTIONS = {
    1: ("CREATE INDEX ON", 1, 2), 2: ("CREATE", 0, 2), 7: ("CREATE TRIGGER ON", 1, 2), 8: ("CREATE", 0, 2), 9: ("DELETE", 0, 2),
    10: ("DROP INDEX ON", 1, 2), 11: ("DROP", 0, 2), 16: ("DROP TRIGGER ON", 1, 2), 17: ("DROP", 0, 2), 18: ("INSERT", 0, 2),
    23: ("UPDATE", 0, 2), 26: ("ALTER", 1, 0), 28: ("ANALYZE", 0, 2), 29: ("CREATE", 0, 2), 30: ("DROP", 0, 2),
}
cdef int64_t ACTION_BITS = sum([2 ** action for action in ACTIONS])
cdef object EXECUTE = sqlite3.Cursor.execute, MANY = sqlite3.Cursor.executemany, SCRIPT = sqlite3.Cursor.executescript
# A virtual table may compile its own writes during these statements. Later runs of the statement must not report those writes.
cdef object names_no_write = re.compile(r"\s*(s|begin|commit|end|release|rollback|explain)", re.IGNORECASE).match


cdef class Summary:
    cdef readonly dict noted    # an ordered set, like `running`
    cdef dict running           # the writes of the running statement, or None
    cdef dict remembered        # the writes of earlier statements, keyed by the hash of their SQL, oldest first
    cdef bint compiled          # the authorizer has reported a write for the running statement
    cdef bint expected          # a row may change now without making the summary incomplete
    cdef bint incomplete        # this connection has made writes that are missing from `noted`

    def __cinit__(self):
        self.noted, self.remembered = {}, {}

    def names(self):
        names = {*self.noted, *(self.running or ())}
        return names if names and not self.incomplete else names | {protocol.UNKNOWN}

    def authorize(self, callback, action, *arguments):
        if action in ACTIONS:
            self.note(action, arguments)
        return callback(action, *arguments)

    cdef note(self, action, arguments):
        kind, table, database = ACTIONS[action]
        if arguments[database] != "main" or arguments[table] == "sqlite_master":
            return
        if self.running is None:
            self.incomplete |= not self.expected
            return
        name = f"{kind} {arguments[table]}"
        if not self.compiled and name == next(iter(self.running), None):
            self.running.clear()    # SQLite compiles the statement again, perhaps with other triggers
        self.running[name], self.compiled, self.expected = None, True, True

    cdef object run(self, Pages file, method, tuple arguments, dict keywords):
        """Calls a method of sqlite3. SQLite skips the authorizer for a cached statement, so the remembered writes are used."""
        cdef bint compiled = self.compiled, expected = self.expected
        outer, key, writes = self.running, None, self.noted if method is SCRIPT else None
        sql = arguments[1] if (method is EXECUTE or method is MANY) and len(arguments) > 1 else None
        if isinstance(sql, str) and not (<str>sql).startswith(("s", "S")) and not names_no_write(sql):
            key = hash(sql)
            writes = self.remembered.pop(key, {})
        self.running, self.compiled, self.expected = writes, key is None, writes is None or bool(writes)
        try:
            return method(*arguments, **keywords)
        finally:
            self.running, self.compiled, self.expected = outer, compiled, expected
            if key is not None and writes:
                self.noted.update(writes)   # also after an error, because OR FAIL keeps the rows that were already changed
                self.remembered[key] = writes
                if len(self.remembered) > REMEMBERED_STATEMENTS:
                    del self.remembered[next(iter(self.remembered))]
            if file.level < LOCK_RESERVED:
                self.noted.clear()


cdef object text_of(const char *text):
    return None if text == NULL else text.decode("utf-8", "replace")


cdef int on_action(void *summary, int action, char *first, char *second, char *database, char *trigger) noexcept nogil:
    if ACTION_BITS >> action & 1:
        with gil:
            (<Summary>summary).note(action, (text_of(first), text_of(second), text_of(database)))
    return OK


cdef void on_row(void *summary, int action, char *database, char *table, int64_t rowid) noexcept nogil:
    """This hook cannot replace the authorizer: it misses a DELETE without WHERE, a DROP, and tables without rowid."""
    if not (<Summary>summary).expected and strcmp(database, b"main") == 0:
        (<Summary>summary).incomplete = True


# -- a replicated database, as one connection sees it

cdef struct Entry:
    # Slot numbers in the spool, starting at 1. While a SELECT is open, SQLite keeps its read lock across a commit. Others may
    # have committed since, so the connection keeps reading its old state of the store, overlaid with `committed`.
    uint32_t committed, written
    bint changed            # the open transaction has written the page


cdef uint32_t number_at(const char *at) noexcept nogil:
    cdef const unsigned char *digits = <const unsigned char *>at
    return <uint32_t>digits[0] << 24 | digits[1] << 16 | digits[2] << 8 | digits[3]


cdef int code_of(int result) noexcept nogil:
    return OK if not result else CORRUPT if result == STORE_CORRUPT else IOERR


cdef class Pages:
    """See the stub. SQLite lets only one thread at a time use a connection, so nothing here needs a lock."""

    cdef Trees store
    cdef Root root          # of the pinned state
    cdef int forks
    cdef readonly int level
    cdef void **connection
    cdef PyObject *borrowed     # see `plain`; a reference would keep the connection open for ever
    cdef char state[BASE_BYTES]
    cdef readonly int64_t position, size, old_size
    cdef public double trusted_until
    cdef public bint linearizable, stale, ahead, invited
    cdef bint in_gate, gave_up  # keep SQLite's schema check after a failed CREATE from waiting for the node again
    cdef public object reached
    cdef public int lease_file
    cdef public int64_t watermark
    # The changes.
    cdef readonly Summary summary
    cdef Spool spool
    cdef Entry **blocks
    cdef int64_t block_count
    cdef readonly int64_t changed   # the number of pages that the open transaction has written
    cdef int early          # the result code if the commit was made in phase one, else NOTFOUND
    # Python code runs during a commit. If that code resets a statement of this connection, SQLite commits again (rule 60).
    cdef bint committing, repeated, broken
    # The state of SQLite's page cache.
    cdef bint cache_is_old, has_read
    cdef char version[16]   # the header bytes that SQLite compares to validate its cache
    cdef int journal_mode   # the mode that the program asked for. Starts as WAL, which is how each database behaves

    @property
    def base(self):
        return self.state[:BASE_BYTES]

    @property
    def owner(self):
        return <uintptr_t>self.connection[0] if self.connection != NULL else 0

    @property
    def last_rowid(self):
        return api.last_insert_rowid(self.connection[0])

    @last_rowid.setter
    def last_rowid(self, int64_t rowid):
        api.set_last_insert_rowid(self.connection[0], rowid)

    @property
    def plain(self):
        return <object>self.borrowed if self.borrowed != NULL else None

    @plain.setter
    def plain(self, db):
        self.borrowed = <PyObject *>db

    def __cinit__(self):
        self.summary = Summary()

    def watch_statements(self):
        api.set_authorizer(self.connection[0], <void *>on_action, <void *>self.summary)
        api.update_hook(self.connection[0], <void *>on_row, <void *>self.summary)

    def enforce_foreign_keys(self, bint enforced):
        api.db_config(self.connection[0], DBCONFIG_ENABLE_FKEY, <int>enforced, NULL)

    # -- the store

    def attach(self, Trees store not None):
        self.store = store
        self.forks = self.spool.forks = forks

    def detach(self):
        self.unpin()
        self.store, self.trusted_until = None, 0

    cdef void unpin(self) noexcept nogil:
        if self.store is not None and self.forks == forks:  # the pin of an inherited descriptor belongs to the parent
            self.store.unpin()

    def begin(self, int64_t position):
        return self.look(position)

    # Pins the newest state. Returns BUSY if it is not served or is below the position `least`, and MISMATCH in a new epoch.
    cdef int look(self, int64_t least) noexcept nogil:
        cdef Head head
        cdef int code = IOERR if self.store is None else code_of(self.store.pin_head(&head))
        if code != OK:
            return code
        if not head.serving:
            code = BUSY
        elif self.position and memcmp(head.base, self.state, EPOCH_BYTES) != 0:
            code = MISMATCH     # SQLite would keep its parsed schema if the new history has the same "schema cookie"
        elif head.position < least:
            code = BUSY
        else:
            if memcmp(head.base, self.state, BASE_BYTES) != 0:
                self.cache_is_old = self.has_read   # else SQLite's second read would increment data_version
                memcpy(self.state, head.base, BASE_BYTES)
            self.has_read = True
            self.position, self.root, self.size, self.old_size = head.position, head.root, head.root.size, head.root.size
            return OK
        self.unpin()
        return code

    cdef int load(self, uint32_t number, char *into, bint changed) noexcept nogil:
        """Reads a page. If `changed` is false, ignores the writes of the open transaction."""
        cdef Entry *entry = self.entry(number)
        cdef uint32_t slot = 0 if entry == NULL else entry.written if changed and entry.changed else entry.committed
        if self.forks != forks or self.store is None:
            return IOERR
        if number >= self.old_size and (entry == NULL or not (changed and entry.changed)):
            memset(into, 0, PAGE_BYTES)
            return OK
        if slot:
            return spool_read(&self.spool, into, PAGE_BYTES, <int64_t>(slot - 1) * PAGE_BYTES)
        return code_of(self.store.page(self.root, number, into))

    # -- the changes

    cdef Entry *entry(self, int64_t number) noexcept nogil:
        if number // BLOCK_ENTRIES >= self.block_count or self.blocks[number // BLOCK_ENTRIES] == NULL:
            return NULL
        return self.blocks[number // BLOCK_ENTRIES] + number % BLOCK_ENTRIES

    cdef int spool_page(self, int64_t number, const char *data) noexcept nogil:
        cdef int64_t block = number // BLOCK_ENTRIES, count = 2 * block + 1
        cdef Entry **blocks
        if block >= self.block_count:
            blocks = <Entry **>realloc(self.blocks, count * sizeof(Entry *))
            if blocks == NULL:
                return NOMEM
            memset(blocks + self.block_count, 0, (count - self.block_count) * sizeof(Entry *))
            self.blocks, self.block_count = blocks, count
        if self.blocks[block] == NULL:
            self.blocks[block] = <Entry *>calloc(BLOCK_ENTRIES, sizeof(Entry))
            if self.blocks[block] == NULL:
                return NOMEM
        cdef Entry *entry = self.entry(number)
        cdef int64_t slot = entry.written if entry.written else self.spool.size // PAGE_BYTES + 1
        cdef int code = spool_write(&self.spool, data, PAGE_BYTES, (slot - 1) * PAGE_BYTES)
        if code == OK:
            self.changed, self.size = self.changed + (not entry.changed), max(self.size, number + 1)
            entry.written, entry.changed = <uint32_t>slot, True
        return code

    cdef void settle(self, bint committed) noexcept nogil:
        """Ends the open transaction."""
        cdef int64_t block, number
        cdef Entry *entry
        for block in range(self.block_count if self.changed else 0):
            for number in range(BLOCK_ENTRIES if self.blocks[block] != NULL else 0):
                entry = self.blocks[block] + number
                if entry.changed and committed:
                    entry.committed, entry.written = entry.written, entry.committed
                entry.changed = False
        self.changed = 0
        self.size = self.old_size = self.size if committed else self.old_size

    def changes(self, int64_t number):
        cdef char old[PAGE_BYTES]
        cdef char new[PAGE_BYTES]
        cdef Entry *entry
        cdef int code
        found = []
        while number < self.size and len(found) < BLOCK_ENTRIES:
            entry = self.entry(number)
            if entry != NULL and entry.changed:
                with nogil:
                    code = self.load(<uint32_t>number, old, False) or self.load(<uint32_t>number, new, True)
                if code != OK:
                    return found, number, code
                if number >= self.old_size or memcmp(old, new, PAGE_BYTES) != 0:
                    found.append((number, old[:PAGE_BYTES], new[:PAGE_BYTES]))
            number = number + 1 if entry != NULL else (number // BLOCK_ENTRIES + 1) * BLOCK_ENTRIES
        return found, number, OK

    def end_invitation(self):
        self.invited = False

    def drop_cache(self):
        self.cache_is_old = True

    def overlay(self, changes):
        for number, _, page in changes:
            if self.spool_page(number, <bytes?>page) != OK:
                raise MemoryError
        self.settle(True)
        self.cache_is_old, self.linearizable = True, False

    def committed(self, bytes base):
        if len(base) != BASE_BYTES:
            raise ValueError(f"a base has {BASE_BYTES} bytes, not {len(base)}")
        self.position += base != self.base
        memcpy(self.state, <const char *>base, BASE_BYTES)
        self.settle(True)

    # -- callbacks from SQLite

    cdef int call(self, const char *method) noexcept with gil:
        return call(self, method, ())

    cdef int report_read_error(self, int64_t number, int code) noexcept with gil:
        try:
            return call(self, b"read_failed", (number, code))
        except MemoryError:
            return IOERR

    cdef int read_bytes(self, char *into, int amount, int64_t offset) noexcept nogil:
        cdef char page[PAGE_BYTES]
        cdef int64_t number = offset // PAGE_BYTES
        cdef int start = offset % PAGE_BYTES, code
        if self.level == LOCK_NONE:     # SQLite reads the header without a lock at open, but only as a hint
            return short_read(into, 0, amount)
        if offset == 24 and amount == 16:
            # SQLite reads these bytes to validate its cache. If the base has changed, answer with bytes that no header has.
            memcpy(into, self.version, 16)
            if self.cache_is_old:
                memset(into, 0xFE, 16)
            self.cache_is_old = False
            return OK
        if number >= self.size:
            return short_read(into, 0, amount)
        if start + amount > PAGE_BYTES:
            return self.call(b"refuse_page_size")
        code = self.load(<uint32_t>number, page, True)
        if code != OK:
            return self.report_read_error(number, code)
        if number == 0:
            memcpy(self.version, page + 24, 16)
        memcpy(into, page + start, amount)
        return OK

    cdef int write_page(self, const char *data, int amount, int64_t offset) noexcept nogil:
        cdef char page[PAGE_BYTES]
        if self.committing or self.broken:
            return self.call(b"refuse_entered")
        if amount != PAGE_BYTES or offset % PAGE_BYTES or (offset == 0 and number_at(data + 16) >> 16 != PAGE_BYTES):
            return self.call(b"refuse_page_size")
        if offset:
            return self.spool_page(offset // PAGE_BYTES, data)
        # SQLite increments the change counter and its copy at each commit. `base` does their job, so zero both: most commits then
        # need not send this page. Modify `data` in place, because it is SQLite's cached page and must match the store.
        memset(<char *>data + 24, 0, 4)
        memset(<char *>data + 92, 0, 4)
        memcpy(self.version, data + 24, 16)
        memcpy(page, data, PAGE_BYTES)
        if page[18] == 2 or page[19] == 2:  # a backup has copied the header of a file in WAL mode
            page[18] = page[19] = 1
            self.cache_is_old = True
        return self.spool_page(0, page)

    def leased(self):
        return self.read_lease()

    cdef int64_t read_lease(self) noexcept nogil:
        cdef int64_t words[3]   # the chosen watermark, the end of the lease, and their checksum
        cdef flock lock
        memset(&lock, 0, sizeof(lock))
        lock.l_type = F_RDLCK
        if fcntl(self.lease_file, F_GETLK, &lock) != 0 or lock.l_type == F_UNLCK:
            return 0            # the file is unlocked, so no node is keeping it up to date
        if pread(self.lease_file, words, 24, 0) != 24 or crc32c(0, words, 16) != words[2]:
            return 0
        return words[0] if boottime() < words[1] else 0

    cdef int check_age(self) noexcept nogil:
        """Returns OK if the last state is still new enough, and BUSY if the node must be asked (rules 67 to 69)."""
        if self.stale or self.ahead:
            return OK
        if self.watermark:
            return OK if self.read_lease() == self.watermark else BUSY
        return BUSY if self.reached is None else self.call(b"is_in_same_block")

    cdef int lock(self, int level) noexcept nogil:
        global joint
        cdef timespec now
        cdef int code = OK
        joint = False
        if self.broken:
            return self.call(b"refuse_entered")
        if level == LOCK_SHARED and self.level == LOCK_NONE:
            clock_gettime(CLOCK_MONOTONIC, &now)
            self.linearizable = False
            code = self.check_age() if now.tv_sec + now.tv_nsec * 1e-9 < self.trusted_until and self.forks == forks else BUSY
            if code == BUSY or (code == OK and self.look(self.position)):
                # Refuse a plain main file: a pragma without a schema affects all files, but only the main file sees it.
                if self.connection == NULL or not is_replicated(api.db_filename(self.connection[0], b"main")):
                    return self.call(b"refuse_plain_main")
                code = IOERR if self.gave_up else self.call(b"start_reading")
                self.gave_up = self.in_gate and code == IOERR
            if code == OK and self.invited:
                self.invited = False
                code = self.call(b"read_pending")
                if code != OK:
                    self.unlock(LOCK_NONE)
        elif level >= LOCK_RESERVED and self.level < LOCK_RESERVED:
            code, self.early = self.call(b"start_writing"), NOTFOUND
            if code == IOERR:   # a signal handler may have raised after the write lock was acquired
                self.call(b"stop_writing")
        if code == OK:
            self.level = max(self.level, level)
        return code

    cdef int unlock(self, int level) noexcept nogil:
        cdef int64_t block
        if self.committing:     # SQLite unlocks again after the outer commit
            return OK
        if self.level >= LOCK_RESERVED:
            self.linearizable = False   # an open SELECT carries this state into the next transaction
            self.settle(False)
            if self.call(b"stop_writing") != OK:    # retry: a pending signal raises in the first line of Python
                self.call(b"stop_writing")
        if level == LOCK_NONE:
            for block in range(self.block_count):
                free(self.blocks[block])
            free(self.blocks)
            self.blocks, self.block_count = NULL, 0
            spool_close(&self.spool)
            self.unpin()
        self.level = min(self.level, level)
        return OK

    cdef int store_changes(self, bint early) noexcept nogil:
        cdef char zeros[PAGE_BYTES]
        cdef int64_t number
        cdef int code
        memset(zeros, 0, PAGE_BYTES)
        for number in range(self.old_size, self.size):  # fill the holes: SQLite does not write unused pages
            if self.entry(number) == NULL or not self.entry(number).changed:
                if self.spool_page(number, zeros) != OK:
                    return IOERR    # after any other code, SQLite would keep the changes in its cache
        self.committing, self.repeated = True, False
        code = self.call(b"commit")
        # SQLite believes that a re-entrant commit succeeded. It can then neither restore its schema nor continue phase one.
        self.committing, self.broken = False, self.repeated and (code != OK or early)
        if code != OK and not self.ahead:
            self.call(b"commit_failed")
        return code

    cdef int control(self, int operation, void *argument) noexcept nogil:
        cdef bint done
        if self.committing and (operation == FCNTL_SYNC or operation == FCNTL_COMMIT_PHASETWO):
            self.repeated = True
            return OK
        if operation == FCNTL_COMMIT_PHASETWO:      # unlike FCNTL_SYNC, this is never a part of a rollback (rule 60)
            done, self.early = self.early == OK or self.level < LOCK_RESERVED, NOTFOUND
            # Without changes, the commit still checks its base (rule 54), unless SQLite would ignore the error.
            return self.store_changes(False) if self.changed or not (done or joint or self.linearizable) else OK
        if operation == FCNTL_SYNC and argument != NULL and self.changed:
            # With a super-journal, SQLite would ignore an error in phase two. So commit now, before SQLite has truncated.
            self.size = min(self.size, number_at(self.version + 4))
            self.early = self.store_changes(True)
            return self.early
        if operation == FCNTL_SYNC and self.early == OK:
            # A rollback after an early commit leaves SQLite's cache wrong. Return an error, so that SQLite drops the cache.
            return self.call(b"rolled_back_late")
        if operation == FCNTL_PRAGMA:
            return self.pragma(<char **>argument)
        if operation == FCNTL_MMAP_SIZE:
            (<int64_t *>argument)[0] = 0
            return OK
        if operation == FCNTL_PDB:
            self.connection = <void **>argument
        return NOTFOUND

    cdef int pragma(self, char **words) noexcept nogil:
        """Answers pragmas that have no effect. Echoes the journal mode, since programs check it. All modes are equally safe."""
        cdef const char *answer
        cdef int mode
        if strcasecmp(words[1], b"journal_mode") == 0:
            for mode in range(6 if words[2] != NULL else 0):
                if strcasecmp(words[2], JOURNAL_MODES[mode]) == 0:
                    self.journal_mode = mode
            answer = JOURNAL_MODES[self.journal_mode]
        elif words[2] != NULL and strcasecmp(words[1], b"locking_mode") == 0:
            answer = b"normal"
        elif words[2] != NULL and strcasecmp(words[1], b"page_size") == 0:
            answer = b"4096"
        else:
            return NOTFOUND
        words[0] = api.mprintf(b"%s", answer)
        return OK if words[0] != NULL else NOMEM


# -- the layer "paxos"

cdef struct Handle:
    const Methods *methods
    PyObject *pages


cdef int file_read(void *file, char *into, int amount, int64_t offset) noexcept nogil:
    return (<Pages>(<Handle *>file).pages).read_bytes(into, amount, offset)


cdef int file_write(void *file, const char *data, int amount, int64_t offset) noexcept nogil:
    return (<Pages>(<Handle *>file).pages).write_page(data, amount, offset)


cdef int file_truncate(void *file, int64_t size) noexcept nogil:
    (<Pages>(<Handle *>file).pages).size = size // PAGE_BYTES
    return OK


cdef int file_size(void *file, int64_t *size) noexcept nogil:
    size[0] = (<Pages>(<Handle *>file).pages).size * PAGE_BYTES
    return OK


cdef int file_lock(void *file, int level) noexcept nogil:
    return (<Pages>(<Handle *>file).pages).lock(level)


cdef int file_unlock(void *file, int level) noexcept nogil:
    return (<Pages>(<Handle *>file).pages).unlock(level)


cdef int file_control(void *file, int operation, void *argument) noexcept nogil:
    return (<Pages>(<Handle *>file).pages).control(operation, argument)


cdef int file_close(void *file) noexcept nogil:
    file_unlock(file, LOCK_NONE)
    if (<Pages>(<Handle *>file).pages).call(b"close") != OK:
        (<Pages>(<Handle *>file).pages).call(b"close")
    (<Pages>(<Handle *>file).pages).connection = NULL   # the object may outlive the connection
    (<Pages>(<Handle *>file).pages).borrowed = NULL
    with gil:
        Py_DECREF(<object>(<Handle *>file).pages)
    return OK


cdef Methods file_methods = idle_methods()
file_methods.read, file_methods.write, file_methods.truncate = file_read, file_write, file_truncate
file_methods.size, file_methods.lock, file_methods.unlock = file_size, file_lock, file_unlock
file_methods.control, file_methods.close = file_control, file_close


# A redirected database has the name of its placeholder, so that a program finds its own path in PRAGMA database_list.
cdef struct Redirected:
    Redirected *next
    char *name


cdef void *redirected = NULL    # the list only grows, so readers need no lock
cdef cython.pymutex adding


cdef int add_redirected(const char *name) except -1:
    cdef Redirected *new
    with adding:
        if not is_redirected(name, b""):
            new = <Redirected *>calloc(1, sizeof(Redirected) + strlen(name) + 1)
            if new == NULL:
                raise MemoryError
            new.next, new.name = <Redirected *>redirected, <char *>memcpy(new + 1, name, strlen(name))
            release(&redirected, new)
    return 0


cdef bint is_redirected(const char *name, const char *end) noexcept nogil:
    cdef Redirected *each = <Redirected *>acquire(&redirected)
    while each != NULL:
        if strncmp(name, each.name, strlen(each.name)) == 0 and strcmp(name + strlen(each.name), end) == 0:
            return True
        each = each.next
    return False


cdef bint has_scheme(const char *name) noexcept nogil:
    return strncmp(name, FOLDER, strlen(FOLDER)) == 0 and strncmp(name + strlen(FOLDER), SCHEME, strlen(SCHEME)) == 0


cdef bint is_replicated(const char *name, const char *end=b"") noexcept nogil:
    """Whether `name` consists of a replicated database's name and the suffix `end`."""
    if name == NULL or strlen(name) < strlen(end) or strcmp(name + strlen(name) - strlen(end), end) != 0:
        return False
    return has_scheme(name) or is_redirected(name, end)


cdef bint is_journal(const char *name) noexcept nogil:
    return is_replicated(name, b"-journal") or is_replicated(name, b"-wal")


cdef int open_pages(const char *name, Handle *handle) noexcept with gil:
    cdef const char *value
    try:
        parameters, opened = {}, []
        for key in hooks.parameters:
            value = api.uri_parameter(name, key.encode())
            if value != NULL:
                parameters[key] = <bytes>value
        if has_scheme(name):
            value = name + strlen(FOLDER) + strlen(SCHEME)
        else:
            value = api.uri_parameter(name, b"group")
            add_redirected(name)
        if call(hooks, b"open", (<bytes>value, parameters, opened)) != OK:
            return CANTOPEN
    except MemoryError:
        return NOMEM
    cdef Pages pages = opened[0]
    Py_INCREF(pages)
    handle.methods, handle.pages = &file_methods, <PyObject *>pages
    return OK


cdef int layer_open(Vfs *vfs, const char *name, void *file, int flags, int *opened) noexcept nogil:
    global joint
    if flags & OPEN_SUPER_JOURNAL:
        joint = True
    cdef bint ours = flags & (OPEN_MAIN_JOURNAL | OPEN_WAL) and is_journal(name)
    if flags & OPEN_MAIN_DB and name != NULL:
        ours = has_scheme(name) or api.uri_parameter(name, b"group") != NULL
    if name != NULL and not ours:
        return usual.open(usual, name, file, flags, opened)     # attached files, VACUUM INTO
    memset(file, 0, sizeof(Spool))
    if opened != NULL:
        opened[0] = flags
    if name == NULL or flags & OPEN_MAIN_JOURNAL:   # a forked child must not write to a temporary file of its parent
        (<Spool *>file).methods, (<Spool *>file).forks = &spool_methods, forks
        return OK
    return open_pages(name, <Handle *>file) if flags & OPEN_MAIN_DB else CANTOPEN


cdef int layer_delete(Vfs *vfs, const char *name, int sync) noexcept nogil:
    return OK if is_journal(name) else usual.delete(usual, name, sync)


cdef int layer_access(Vfs *vfs, const char *name, int flags, int *answer) noexcept nogil:
    answer[0] = 0
    return OK if is_journal(name) else usual.access(usual, name, flags, answer)


cdef int layer_path(Vfs *vfs, const char *name, int size, char *path) noexcept nogil:
    if strncmp(name, SCHEME, strlen(SCHEME)) != 0:
        return usual.full_path(usual, name, size, path)
    cdef const char *end = strstr(name, no_file)
    cdef int length = <int>strlen(name) if end == NULL else <int>(end - name)
    return OK if snprintf(path, size, b"%s%.*s", FOLDER, length, name) < size else CANTOPEN


cdef int layer_sleep(Vfs *vfs, int microseconds) noexcept nogil:
    cdef int code
    with gil:
        code = call(hooks, b"wait_for_write_lock", (microseconds / 1e6,))
    return usual.sleep(usual, microseconds) if code == BUSY else microseconds


# -- Calls into Python. SQLite can only pass on an error code, so an exception is stored and raised after SQLite returns.

cdef int64_t failures = 0   # counted over all threads. If the count is unchanged after a call, the layer has not failed
cdef object interruption = None     # KeyboardInterrupt or SystemExit on the main thread
cdef long interrupted_thread = 0


cdef int call(object target, const char *method, tuple arguments) noexcept:
    global depth, failures, interrupted_thread, interruption
    cdef PyObject *error_type
    cdef PyObject *value
    cdef PyObject *trace
    cdef int code = IOERR
    if not Py_IsInitialized():          # the process ends: modules are gone, and other threads have stopped
        return IOERR
    PyErr_Fetch(&error_type, &value, &trace)  # sqlite3 may reset statements while an exception is pending
    depth += 1
    try:
        code = BUSY if getattr(target, method.decode())(*arguments) is False else OK
    except BaseException as error:
        failures += 1
        try:
            if strcmp(method, b"commit") == 0 and getattr(error, "sqlite_errorcode", 0) == FULL:
                code = FULL     # as after IOERR, SQLite drops its cache
            if hooks.failed(target, error, failures):
                interruption, interrupted_thread = error, PyThread_get_thread_ident()
        except Exception:   # such as RecursionError. If it escaped, SQLite would get 0, which means success.
            pass
        except BaseException as second:
            interruption, interrupted_thread = second, PyThread_get_thread_ident()
    finally:
        depth -= 1
    if interruption is not None:
        Py_AddPendingCall(interrupt, NULL)
    PyErr_Restore(error_type, value, trace)
    return code


cdef int interrupt(void *unused) except -1:
    """Raises the stored interruption as a signal handler would, so Ctrl-C also works with a plain ``sqlite3.Connection``."""
    global interruption
    if interruption is not None and not depth:
        error, interruption = interruption, None
        raise error
    return 0


cdef object reason_since(int64_t before):
    global interruption
    if failures == before:
        return None
    if interruption is not None and PyThread_get_thread_ident() == interrupted_thread:
        error, interruption = interruption, None
        return error
    return hooks.reason(before)


cdef class ConnectionGate:
    cdef object lock
    cdef int calls, forks
    cdef int64_t failures   # the global failure count at the last `recover`
    cdef list orphans
    cdef object outdated    # the cursors that had rows left at a failed commit, or None
    cdef object missed      # the error of a commit in a finalizer
    cdef public Pages main

    def __cinit__(self):
        self.lock, self.orphans, self.forks, self.failures = threading.RLock(), [], forks, failures

    def release(self, blob):
        if self.calls:
            self.orphans.append(blob)

    cdef bint adopt(self) except -1:
        """Resets the gate in a forked child. Returns False if the fork happened mid-call: SQLite's mutex then stays locked."""
        lock = threading.RLock()
        if self.forks != forks and not self.calls:
            self.lock, self.forks = lock, forks
        return self.forks == forks

    cdef object through(self, method, tuple arguments, dict keywords):
        cdef Pages file
        if self.forks != forks and not self.adopt():
            if method.__name__ == "close":
                return None
            raise sqlite3.ProgrammingError("this connection was in use during a fork, so the child must make a new one")
        with self.lock:
            if self.main is not None and self.main.committing and method is not sqlite3.Cursor.close:
                raise sqlite3.ProgrammingError("a signal handler or a finalizer cannot use a connection during its commit")
            self.calls += 1
            try:
                if self.failures != failures and self.calls == 1:   # a subclass can commit without the gate
                    recover(self, arguments[0])
                if self.outdated is not None and arguments[0] in self.outdated:
                    refuse_outdated(self, arguments[0], method.__name__)
                if self.main is None:
                    return method(*arguments, **keywords)
                file = self.main    # keep a reference: a second __init__ replaces self.main during the call
                file.in_gate = True
                return file.summary.run(file, method, arguments, keywords)
            finally:
                if self.main is not None:
                    self.main.in_gate = self.main.gave_up = False
                try:
                    while self.orphans and self.calls == 1:
                        self.orphans.pop()
                    if self.failures != failures:
                        recover(self, arguments[0])
                finally:
                    self.calls -= 1


def finalize(cursor):
    cdef ConnectionGate gate = getattr(cursor.connection, "_paxos_gate", None)
    cdef int64_t before = failures
    if gate is None or not (gate.calls or (hooks is not None and hooks.writing)):
        return
    if gate.calls or not gate.lock.acquire(False):
        gate.orphans.append(cursor)
        return
    try:
        if not cursor.connection.in_transaction:
            gate.through(sqlite3.Cursor.close, (cursor,), {})
    except sqlite3.Error:   # the connection is closed, or belongs to another thread
        pass
    finally:
        if failures != before:
            gate.missed = hooks.reason(before) or gate.missed
        gate.lock.release()


cdef recover(ConnectionGate gate, user):
    """Cleans up after a VFS error, before another thread can use the connection."""
    if gate.main is None or gate.main.committing:
        return
    gate.failures = failures
    db = user if isinstance(user, sqlite3.Connection) else user.connection
    cdef Pages file = hooks.failed_commits.pop(gate.main.owner, None)
    try:
        # With autocommit=False, sqlite3 assumes an open transaction. Without one, each later statement would autocommit.
        if getattr(db, "autocommit", None) is False and not db.in_transaction:
            sqlite3.Cursor(db).execute("BEGIN")
    except sqlite3.ProgrammingError:    # the connection is not open
        return
    if file is not None and file.level:
        end_readers(db, gate)


cdef end_readers(db, ConnectionGate gate):
    """Ends all open cursors and blobs, because SQLite keeps the pages of a failed commit until the last one has ended."""
    for blob in list(db._paxos_blobs):
        blob._blob.close()
    sqlite3.Connection.interrupt(db)    # stops all open statements, including those of plain cursors
    gate.outdated = gate.outdated or weakref.WeakSet()
    for cursor in gc.get_referrers(db):     # tracking the cursors in a list would slow down every query
        if isinstance(cursor, sqlite3.Cursor) and hasattr(type(cursor), "_paxos_guarded") and cursor.connection is db:
            try:
                sqlite3.Cursor.fetchone(cursor)
            except sqlite3.ProgrammingError:    # the cursor is closed, or we are in a callback of its statement
                pass
            except Exception:
                gate.outdated.add(cursor)


cdef refuse_outdated(ConnectionGate gate, cursor, str method):
    if method.startswith(("fetch", "__next__")):
        raise sqlite3.OperationalError("a commit has failed while this cursor had rows left. Run its query again")
    gate.outdated.discard(cursor)


def guarded(method, gate_of):
    def wrapper(*arguments, **keywords):
        cdef int64_t before = failures
        if not arguments:
            raise TypeError(f"unbound method {method.__qualname__}() needs an argument")
        cdef ConnectionGate gate = gate_of(arguments[0])
        if gate.missed is not None:
            reason, gate.missed = gate.missed, None
            if method.__name__ == "close":
                gate.through(method, arguments, keywords)
            # Do not raise NotCommitted: the program would retry only this call, and lose the earlier write.
            raise sqlite3.ProgrammingError(
                f"an earlier statement has failed when its cursor died: {reason}. Fetch all rows of a statement with RETURNING"
            ) from reason
        try:
            result = gate.through(method, arguments, keywords)
        except sqlite3.Error as error:
            reason = reason_since(before)
            if reason is None:
                if hooks is not None and getattr(error, "sqlite_errorcode", OK) == BUSY:
                    hooks.name_holder(error)
                raise
        else:   # sqlite3 drops some errors, such as that of a commit at the close of a cursor
            reason = reason_since(before)
            if reason is None:
                return result
        raise reason

    return functools.wraps(method)(wrapper)


def by_statement(query, other):
    @functools.wraps(query)
    def execute(cursor, sql, parameters=(), /):
        if type(sql) is not str or (<str>sql).startswith(("s", "S")):
            return query(cursor, sql, parameters)
        return other(cursor, sql, parameters)

    return execute


def describe(int code):
    return api.errstr(code).decode()


# -- forks

cdef void before_fork() noexcept nogil:
    """Takes the global mutexes of SQLite. If another thread held one at the fork, the child would wait for ever."""
    cdef int kind = MUTEX_STATIC_MAIN
    while kind <= MUTEX_STATIC_VFS1:
        if api.mutex_try(api.mutex_alloc(kind)) == OK:
            kind = MUTEX_STATIC_VFS1 if kind == 7 else kind + 1     # 8 to 10 belong to the application
        else:   # back off to avoid a deadlock: the holder of this mutex may need one of ours
            leave_mutexes(kind)
            kind = MUTEX_STATIC_MAIN
            usleep(50)


cdef void leave_mutexes(int end) noexcept nogil:
    cdef int kind
    for kind in range(MUTEX_STATIC_MAIN, end):
        if not 8 <= kind <= 10:
            api.mutex_leave(api.mutex_alloc(kind))


cdef void in_parent() noexcept nogil:
    leave_mutexes(MUTEX_STATIC_VFS1 + 1)


cdef void in_child() noexcept nogil:
    global forks
    forks += 1
    in_parent()


# -- registration

cdef void find_by_symbols():
    """Looks for the symbols of SQLite in the shared library of the module sqlite3, and in its dependencies."""
    cdef Dl_info found
    if not dladdr(<void *>(<PyTypeObject *>sqlite3.Row).tp_dealloc, &found):
        return
    cdef void *library = dlopen(found.dli_fname, RTLD_LAZY | RTLD_NOLOAD)
    if library == NULL:     # the module is a part of the interpreter
        library = dlopen(NULL, RTLD_LAZY)
    cdef void *add = dlsym(library, b"sqlite3_auto_extension")
    cdef void *cancel = dlsym(library, b"sqlite3_cancel_auto_extension")
    if add != NULL and cancel != NULL:
        (<int (*)(void *) noexcept>add)(<void *>sqlite3_extension_init)
        try:
            sqlite3.connect(":memory:").close()     # runs the extension only if sqlite3 really uses this SQLite
        finally:
            (<int (*)(void *) noexcept>cancel)(<void *>sqlite3_extension_init)


cdef void find_as_extension():
    db = sqlite3.connect(":memory:")
    try:
        if hasattr(db, "enable_load_extension"):
            db.enable_load_extension(True)
            db.load_extension(__file__)
    finally:
        db.close()


def register(file_class):
    global hooks, layer, usual
    cdef int index
    if hooks is not None:
        return True
    find_by_symbols()
    if routines == NULL:
        find_as_extension()
    if routines == NULL or hooks is not None:   # the search releases the GIL, so another thread may have been faster
        return hooks is not None
    for index, routine in enumerate(ROUTINES.values()):
        (<void **>&api)[index] = routines[<int>routine]
    hooks, usual = file_class, api.vfs_find(NULL)
    layer = usual[0]
    layer.version, layer.file_size = 2, max(usual.file_size, <int>sizeof(Spool))
    layer.name, layer.open, layer.delete, layer.access = b"paxos", layer_open, layer_delete, layer_access
    layer.full_path, layer.sleep = layer_path, layer_sleep
    pthread_atfork(before_fork, in_parent, in_child)
    api.vfs_register(&layer, 0)
    return True
