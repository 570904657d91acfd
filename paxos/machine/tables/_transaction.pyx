# cython: language_level=3, overflowcheck=False
"""Makes each command of a class with a table all or nothing (rule 77). See the stub _transaction.pyi.

A transaction holds each row that its command uses, as an object and with its earlier bytes. Inserts and deletes take effect
immediately, so that ranges and lengths are right. A mutable row is encoded at the commit. The other attributes are immutable, so
a copy of their dict is enough to restore them. Sums wrap around on purpose.
"""
cimport cython
from cpython.dict cimport PyDict_GetItemWithError
from cpython.list cimport PyList_SetSlice
from cpython.object cimport PyObject
from libc.stdint cimport uint64_t
from paxos.machine.codec._values cimport Codec, is_scalar
from paxos.machine._checksums cimport joined_checksum
from paxos.machine._command_timer cimport CommandTimer, command_timer_used
from paxos.machine.tables._keys cimport decode_key, encode_key
from paxos.machine.tables._rows cimport Rows

import zlib
from functools import partial

from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.texts import brief, path_to
from paxos.machine.tables._keys import check_zones, encode_bound, has_datetimes

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)
    unsigned long PyThread_get_thread_ident()

cdef enum:
    FEW = 256       # up to this many rows, a nested command first checks all rows for changes
    EDGE = 32       # above FEW rows, it checks only the first and last EDGE rows, and the recently used ones
    LARGE = 100_000 # bytes; a slow-call warning names the table of a row this large

cdef object MISSING = object()
#: The placeholder for a new mutable row until the commit. No real row is encoded as empty bytes.
cdef bytes PENDING = b""

TRANSACTIONS = {}


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(16)
cdef class HeldRow:
    """A row that the open transaction has used. In `before`, `stored` and `seen`, None means that the row is absent."""

    cdef RowStore store
    cdef bytes key
    cdef object row             # or MISSING
    cdef bytes before, stored   # the row's bytes in the table before the transaction, and now
    cdef bytes seen             # the row's bytes at the last call of note_changes
    cdef Py_ssize_t added       # for a new key: the value of `additions` when the key was added
    cdef bint is_mutable, is_recent

    cdef str location(self, part):
        key = decode_key(self.store.key_type, self.key)
        return f"{self.store.name}[{key if isinstance(key, tuple) else brief(key)!s:.100}]{path_to(part, self.row)}"

    cdef note_size(self):
        cdef Py_ssize_t size = len(self.stored or self.before or b"")
        cdef CommandTimer timer = command_timer_used() if size >= LARGE else None
        if timer is not None:
            timer.present_row = max(timer.present_row or (), (size, self.store.name))

    cdef bytes encoded(self, list shared):
        try:
            return self.store.codec.write_row(<PyObject *>self.row, shared)
        except Unstorable as error:
            raise TypeError(f"{self.location(error.value)} {error}") from None


@cython.final
cdef class RowStore:
    """See the stub _transaction.pyi."""

    cdef readonly Rows rows
    cdef readonly Codec codec
    cdef readonly object name, key_type
    cdef TableTransaction transaction
    cdef str key_text
    cdef uint64_t weight        # makes the checksums of two tables with the same rows differ
    cdef bint has_datetimes
    cdef dict held              # by the encoded key
    cdef Py_ssize_t additions

    def __init__(self, TableTransaction transaction not None, name, key_type, str key_text, Codec codec not None):
        self.transaction, self.name, self.key_type, self.key_text, self.codec = transaction, name, key_type, key_text, codec
        self.rows, self.held, self.has_datetimes = Rows(), {}, has_datetimes(key_type)
        self.weight = zlib.crc32(name.rpartition(".")[2].encode()) | 1

    def load(self, Rows rows not None):
        self.rows = rows

    def is_used(self):
        return bool(self.held)

    def bound(self, key, bint is_prefix):
        return self.encoded(key, True, is_prefix)

    def scan(self, bytes low, bytes high, bint reverse, bint keys, bint rows):
        cdef Py_ssize_t additions = self.additions
        cdef HeldRow held
        cdef bytes key, data
        cdef tuple found = self.rows.before(high) if reverse else self.rows.after(low, True)
        while found is not None:
            key, data = found
            if (key < low) if reverse else (high is not None and key >= high):
                return
            # Skip the keys that were added during the loop, or the loop might never end.
            if self.transaction.is_open():
                held = self.held.get(key)
                is_new = held is not None and held.added > additions
            elif self.additions != additions:
                raise RuntimeError(f"{self.name} got a new key during a loop outside of a command. Loop over a list")
            else:
                is_new = data == PENDING
            if not is_new:
                if keys and rows:
                    yield decode_key(self.key_type, key), self.fetch(key, data)
                else:
                    yield self.fetch(key, data) if rows else decode_key(self.key_type, key)
            found = self.rows.before(key) if reverse else self.rows.after(key, False)

    cdef bytes encoded(self, key, bint is_bound=False, bint is_prefix=False):
        try:
            data = encode_bound(self.key_type, key, is_prefix) if is_bound else encode_key(self.key_type, key)
            if self.has_datetimes and (first := self.rows.after(b"", True)) is not None:
                check_zones(key, decode_key(self.key_type, first[0]))
        except (TypeError, ValueError) as error:
            raise type(error)(f"the keys of {self.name} are `{self.key_text}`, but {error}") from None
        return data

    cdef object fetch(self, bytes key, bytes data):
        """Returns a row, or MISSING. `data` is the encoded row if the caller already has it, or None."""
        cdef bint is_open = self.transaction.is_open()
        cdef HeldRow held = self.held.get(key) if is_open else None
        if held is None:
            if data is None:
                data = self.rows.get(key)
            if not data:
                return MISSING
            row = self.codec.read_row(data)
            if not is_open:
                return row
            held = self.hold(key, data)
            held.row, held.is_mutable = row, not is_scalar(row)
        if self.transaction.asked is not None and held.is_mutable and held not in self.transaction.asked:
            self.transaction.asked[held] = held.encoded(None)
        self.note_use(held)
        return held.row

    cdef int assign(self, bytes key, row) except -1:
        cdef bint is_mutable = row is not MISSING and not is_scalar(row)
        cdef bytes old, data = None
        if not self.transaction.is_open():
            return self.assign_alone(key, row)
        if is_mutable:
            old = data = self.rows.get(key)
            if old is None:
                data = PENDING
                self.rows.swap(key, data)
        else:
            if row is not MISSING:
                data = self.codec.write_row(<PyObject *>row, None)
            old = self.rows.swap(key, data)
        cdef HeldRow held = self.held.get(key)
        if held is None:
            held = self.hold(key, old)
        if old is None:
            self.additions += 1
            held.added = self.additions
        held.row, held.stored, held.is_mutable = row, data, is_mutable
        self.transaction.changes += 1
        return self.note_use(held)

    cdef int assign_alone(self, bytes key, row) except -1:
        """Stores or deletes a row outside a transaction, as a unit test does."""
        if self.transaction.has_node or self.transaction.queries or self.transaction.thread:
            raise TypeError(f"{self.name} must be equal on all nodes, so only a command, wake() or a conversion may change it")
        cdef HeldRow held = HeldRow.__new__(HeldRow)
        held.store, held.key, held.row = self, key, row
        if self.rows.swap(key, None if row is MISSING else held.encoded([])) is None:
            self.additions += 1
        return 0

    cdef HeldRow hold(self, bytes key, bytes data):
        cdef HeldRow held = HeldRow.__new__(HeldRow)
        held.store, held.key = self, key
        held.before = held.stored = held.seen = data
        self.transaction.held.append(held)
        self.held[key] = held
        return held

    cdef int note_use(self, HeldRow held) except -1:
        if held.is_mutable and not held.is_recent:
            held.is_recent = True
            self.transaction.recent.append(held)
        return 0


cdef class BaseTable:
    """See the stub _transaction.pyi."""

    cdef RowStore store

    def __cinit__(self, store=None, *more, **named):
        if type(store) is not RowStore:
            raise TypeError("a table needs no value: write only `name: paxos.Table[KEY, ROW]` in the body of your class")
        self.store = store

    def __len__(self):
        return self.store.rows.count

    def __contains__(self, key):
        data = self.store.rows.get(self.store.encoded(key))
        return data is not None and (data != PENDING or self.store.transaction.is_open())

    def __getitem__(self, key):
        row = self.store.fetch(self.store.encoded(key), None)
        if row is MISSING:
            raise KeyError(key)
        return row

    def __setitem__(self, key, row):
        self.store.assign(self.store.encoded(key), row)

    def __delitem__(self, key):
        encoded = self.store.encoded(key)
        if self.store.rows.get(encoded) is None:
            raise KeyError(key)
        self.store.assign(encoded, MISSING)

    def get(self, key, default=None):
        row = self.store.fetch(self.store.encoded(key), None)
        return default if row is MISSING else row

    def setdefault(self, key, default=None):
        encoded = self.store.encoded(key)
        row = self.store.fetch(encoded, None)
        if row is not MISSING:
            return row
        self.store.assign(encoded, default)
        return default


def store_of(BaseTable table not None):
    return table.store


cdef int _store_rows(list rows) except -1:
    cdef HeldRow held, other
    cdef dict holders = None    # by address: a mutable object with several references, and its row
    for held in rows:
        if not held.is_mutable:
            continue
        shared = []
        data = held.encoded(shared)
        for part in shared:
            holders = holders or {}
            _, other = holders.setdefault(<size_t><PyObject *>part, (part, held))
            if other is not held:
                raise TypeError(f"{other.location(part)} and {held.location(part)} are one {type(part).__name__} object, but "
                                "rows are stored apart. Store the key of the other row, or a copy from copy.deepcopy()")
        if data != held.stored:
            held.store.rows.swap(held.key, data)
            held.stored = data
    return 0


@cython.final
cdef class TableTransaction:
    """See the stub _transaction.pyi."""

    def __init__(self, Codec codec not None, frozenset exempt not None):
        self.codec, self.exempt, self.tables, self.attributes = codec, exempt, {}, {}
        self.held, self.recent, self.reachable = [], [], {}

    def join_node(self):
        self.has_node, self.written = True, 0

    def take_written(self):
        written, self.written = self.written, 0
        return written

    def close(self):
        self.tables, self.attributes = {}, {}

    cdef bint is_open(self) noexcept:
        """Whether this thread has the transaction open. Other threads, such as one in `validate`, are not part of it."""
        return self.thread != 0 and self.thread == PyThread_get_thread_ident()

    cpdef uint64_t checksum(self) except? 0:
        cdef uint64_t total = 0
        for table in self.tables.values():
            total += (<BaseTable>table).store.rows.checksum * (<BaseTable>table).store.weight
        return total

    cpdef int begin(self, machine, bint defers=True) except -1:
        if self.thread:
            raise RuntimeError(f"two commands of one {type(machine).__name__} object run at once. Use it on one thread")
        self.accept_attributes(machine)
        self.deferred = [] if defers else None
        self.checksum_before, self.thread = self.checksum(), PyThread_get_thread_ident()
        return 0

    cpdef int commit(self, machine) except -1:
        if self.half_done is not None:
            name, error = self.half_done
            raise RuntimeError(
                f"{name} has raised {type(error).__name__} after a change, and its caller went on. A nested command is not "
                f"undone by itself: check before any change, or let the exception pass" + (len(self.held) > FEW) *
                ". The change may also be the caller's, to a row that it got long before. Take that row from its table again"
            ) from error
        _store_rows(self.held)
        self.accept_attributes(machine)
        cdef list actions = self.deferred
        cdef uint64_t change = self.checksum() - self.checksum_before
        self.end()
        if actions is not None:
            if change:
                self.written = joined_checksum(self.written, change)
            for action in actions:
                action()
        return 0

    cpdef int undo(self, machine) except -1:
        cdef HeldRow held
        if not self.is_open():
            return 0
        for held in self.held:
            if held.stored is not held.before:
                held.store.rows.swap(held.key, held.before)
        self.reset_attributes(machine)
        return self.end()

    cdef int end(self) except -1:
        self.thread, self.deferred, self.half_done = 0, None, None
        for held in self.held:
            (<HeldRow>held).store.held.clear()
            (<HeldRow>held).note_size()
        self.reachable.clear()
        PyList_SetSlice(self.recent, 0, len(self.recent), ())       # `del` would make a slice object
        PyList_SetSlice(self.held, 0, len(self.held), ())
        return 0

    def run(self, machine, call):
        self.begin(machine)
        try:
            result = call()
            self.commit(machine)
        except BaseException:
            self.undo(machine)
            raise
        return result

    def defer(self, action, effect=None):
        if self.is_open() and self.deferred is not None:
            try:
                self.codec.write_row(<PyObject *>effect, None)
            except Unstorable as error:
                raise TypeError(f"the effect {type(effect).__name__}{path_to(error.value, effect)} {error}") from None
            self.deferred.append(action)
            self.changes += 1
        else:
            action()

    # -- commands and queries that are called as methods

    def call(self, function, machine, tuple args, dict kwargs):
        if self.is_open():
            return self.nested(function, machine, args, kwargs)
        if self.has_node or self.queries:
            raise TypeError(f"{function.__qualname__} would change the state on one node only. Call it in a command, or give "
                            "it to execute()")
        return self.run(machine, partial(function, machine, *args, **kwargs))

    def ask(self, function, machine, tuple args, dict kwargs):
        if self.is_open() and self.asked is None and self.deferred is not None:
            return self.nested_query(function, machine, args, kwargs)
        if self.thread or self.has_node or self.queries:
            return function(machine, *args, **kwargs)
        self.begin_query(machine)
        try:
            result = function(machine, *args, **kwargs)
            self.check_query(machine, function.__qualname__)
        finally:
            self.end_query(machine)
        return result

    cdef int begin_query(self, machine) except -1:
        self.accept_attributes(machine)
        self.queries += 1
        return 0

    cdef int end_query(self, machine) except -1:
        self.queries -= 1
        return self.reset_attributes(machine)

    cdef int check_query(self, machine, name) except -1:
        if not self.has_attributes(machine, self.attributes):
            raise TypeError(f"the query {name} assigns an attribute. A query runs on one node only, so make it a command")
        return 0

    cdef object nested(self, function, machine, tuple args, dict kwargs):
        """Runs a nested command, and notes if it raises after a change. No savepoint: the caller may hold the same rows."""
        if len(self.held) <= FEW:
            self.note_changes([*self.reachable])
        else:       # check only both ends, to avoid quadratic time when the caller holds many rows
            edges = self.held[:EDGE] + self.held[len(self.held) - EDGE:]
            self.note_changes([each for each in edges if each in self.reachable])
        cdef Py_ssize_t changes = self.changes
        cdef dict attributes = self.attributes_of(machine)
        try:
            return function(machine, *args, **kwargs)
        except BaseException as error:
            self.note_changes([*self.reachable])
            if self.half_done is None and (self.changes != changes or self.differs(machine, attributes)):
                self.half_done = function.__qualname__, error
            raise

    cdef object nested_query(self, function, machine, tuple args, dict kwargs):
        """Runs a query inside a command, and rejects any change. Outside a command, rows are copies, so changes are harmless."""
        cdef Py_ssize_t changes = self.changes
        cdef dict attributes = self.attributes_of(machine), asked = {}
        self.asked = asked
        try:
            return function(machine, *args, **kwargs)
        finally:
            self.asked = None
            rows_differ = any([
                (<HeldRow>held).encoded(None) != data for held, data in asked.items() if (<HeldRow>held).is_mutable
            ])
            if rows_differ or self.changes != changes or self.differs(machine, attributes):
                error = TypeError(f"the query {function.__qualname__} changes the state within a command. Let it change a copy")
                self.half_done = function.__qualname__, error
                raise error

    cdef int note_changes(self, list rows) except -1:
        """Counts the in-place changes to these rows and to the recently used rows."""
        cdef HeldRow held
        rows, self.recent = rows + self.recent, []
        for held in rows:
            held.is_recent = False
            if not held.is_mutable:
                continue
            shared = []
            try:
                data = held.encoded(shared)
            except TypeError:       # unstorable now, but the command may fix the row before the commit
                data, shared = None, [held.row]
            if data is None or data != held.seen:
                held.seen = data
                self.changes += 1
            if shared:
                self.reachable[held] = None
            else:
                self.reachable.pop(held, None)
        return 0

    # -- the other attributes

    cdef dict attributes_of(self, machine):
        cdef dict own = PyObject_GenericGetDict(machine, NULL)
        return {name: value for name, value in own.items() if name not in self.exempt}

    cdef bint has_attributes(self, machine, dict attributes) except -1:
        cdef Py_ssize_t count = 0
        for name, value in (<dict>PyObject_GenericGetDict(machine, NULL)).items():
            if PyDict_GetItemWithError(attributes, name) == <PyObject *>value:
                count += 1
            elif name not in self.exempt:
                return False
        return count == len(attributes)

    cdef bint differs(self, machine, dict attributes) except -1:
        """Whether the attributes have changed. Compares encoded values, because object identity may differ between nodes."""
        cdef dict now = self.attributes_of(machine)
        if now.keys() != attributes.keys():
            return True
        encode = self.codec.encode_row
        try:
            return any([value is not now[name] and encode(value) != encode(now[name]) for name, value in attributes.items()])
        except Unstorable:
            return True

    cpdef int accept_attributes(self, machine) except -1:
        if self.has_attributes(machine, self.attributes):
            return 0
        cdef dict attributes = self.attributes_of(machine)
        for name, table in self.tables.items():
            if attributes.get(name) is not table:
                raise TypeError(f"{(<BaseTable>table).store.name} is a table, so it cannot be replaced. It begins empty by itself. "
                                f"Use self.{name}.clear() and self.{name}.update(...)")
        for name, value in attributes.items():
            if not (is_scalar(value) or name in self.tables or self.attributes.get(name) is value):
                _check_immutable(self.codec, type(machine).__name__, name, value)
        self.attributes = attributes
        return 0

    cdef int reset_attributes(self, machine) except -1:
        cdef dict own = PyObject_GenericGetDict(machine, NULL)
        if not self.has_attributes(machine, self.attributes):
            for name in self.attributes_of(machine):
                del own[name]
            own.update(self.attributes)
        return 0


cdef int _check_immutable(Codec codec, owner, name, value) except -1:
    try:
        mutable = codec.mutable_parts(value)
    except Unstorable as error:
        raise TypeError(f"{owner}.{name}{path_to(error.value, value)} {error}") from None
    for part in mutable:
        raise TypeError(
            f"{owner}.{name}{path_to(part, value)} is a {type(part).__name__}, whose changes could not be undone. Beside a "
            f"table, use a tuple or a frozen class, or write `{name}: paxos.Table[KEY, ROW]` in the body of {owner}"
        )
    return 0
