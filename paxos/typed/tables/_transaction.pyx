# cython: language_level=3, overflowcheck=False
"""Makes each command all or nothing (rule 77). See the stub _transaction.pyi.

A transaction holds each row that its command uses, as an object and with its earlier bytes. Inserts and deletes take effect
immediately, so that ranges and lengths are right. A mutable row is encoded at the commit. The other attributes are immutable, so
a list of their values is enough to restore them. Sums wrap around on purpose.

From time to time, a long transaction *releases* the rows that its code can no longer reach: it stores them, and forgets their
objects. Reference counts decide this, so the code cannot tell.

Rows change in place, so the indexes lag behind them. Each read of an index, each release and the commit first bring the entries
of the held rows up to date (rule 79). Of many held rows, a read looks only at the *lagging* ones, which code may have changed
since the last read: those that it has fetched or assigned, and those that have reported a change; see `_can_watch`.

At a leader, each transaction ends by writing its changes to a journal (rule 86).

    TableTransaction   one for each state machine object: begin, commit and undo, and the attributes
    RowStore           one for each table: its encoded rows, its indexes, and the rows that the open transaction holds
    HeldRow            one such row
    LoopCursor         the position of a loop over a table or an index
    CallWatch          notices whether a command or a query that another command calls has changed anything

Other releases may have written the rows (rule 85). A *hidden* value is that of a field which this class lacks, and a write must
preserve it. It comes from the row's *origin*: the bytes that its object was read from, or else those that it replaces. A row
with a *mark* may have a type that this class does not allow, so it is checked when it is read; see narrowing.py. If that fails,
`misread` keeps the reason, and the call is refused even if its code catches the error. A *keeper* maintains an index that only
another release declares. `lacked` has the fields in which the caller's class differs; see lacked_fields.py.
"""
cimport cython
from cpython.dict cimport PyDict_Next
from cpython.list cimport PyList_SetSlice
from cpython.object cimport Py_TYPE, PyObject
from cpython.tuple cimport PyTuple_GET_ITEM
from libc.stdint cimport uint64_t
from paxos.typed.codec._objects cimport ContentAccess, access_of, int_bytes
from paxos.typed.codec._shapes cimport violation_in_row
from paxos.typed.codec._values cimport Codec, is_scalar
from paxos.machine._checksums cimport checksum_of_bytes, joined_checksum
from paxos.machine._command_timer cimport CommandTimer, command_timer_used
from paxos.typed.tables._entries cimport Entries, TrackedRows, row_key
from paxos.typed.tables._journal cimport EVENT, Journal
from paxos.typed.tables._keys cimport RangeEnd, decode_key, encode_key
from paxos.typed.tables._rows cimport Rows

import zlib
from functools import lru_cache, partial
from inspect import getattr_static
from weakref import getweakrefcount

from paxos.errors import VersionRefused
from paxos.typed.codec.classes import describe, is_value
from paxos.typed.codec.errors import Malformed, MissingResource, TooDeep, Unstorable
from paxos.typed.tables.key_order import order_of
from paxos.typed.tables.lacked_fields import parts_in, refuse_attribute_reset, refuse_reset
from paxos.typed.tables.row_codec import comes_back_alike
from paxos.typed.codec.texts import brief, path_text, path_to, with_class
from paxos.typed.tables._keys import check_zones, encode_bound, has_datetimes

cdef extern from "Python.h":
    object PyObject_GenericGetDict(object value, void *context)
    PyObject **_PyObject_GetDictPtr(object value)
    Py_ssize_t references "Py_REFCNT"(PyObject *value)
    Py_ssize_t PyDict_GET_SIZE(object value)
    PyObject *item_at "PyList_GET_ITEM"(PyObject *items, Py_ssize_t at)
    unsigned long PyThread_get_thread_ident()
    ctypedef enum PyDict_WatchEvent:
        pass
    int PyDict_AddWatcher(int (*callback)(PyDict_WatchEvent, PyObject *, PyObject *, PyObject *) except -1) except -1
    int PyDict_Watch(int watcher, object watched) except -1
    int PyDict_Unwatch(int watcher, PyObject *watched) except -1
    PyObject *PyErr_GetRaisedException()
    void PyErr_SetRaisedException(PyObject *error)

cdef extern from "<string.h>":
    void *memmem(const void *data, size_t size, const void *part, size_t part_size)

cdef enum:
    HELD_BYTES = 0x80000  # the weight of the rows between two releases
    ROW_OVERHEAD_BYTES = 512  # of a held row, in addition to its bytes
    CONSTANT_REFERENCES = 64  # an immutable object with more references is a constant, such as a default, and holds no row
    MOST_SCALARS = 16  # a commit takes a slower path if more attributes have changed
    FEW_ROWS = 16  # each read of an index looks at so many held rows, because watching them would cost more
    LARGE_ROW_BYTES = 100_000  # a slow-call warning names the table of a row this large
    LONGEST_KEY_BYTES = 0x10000  # of a key that a command adds

cdef struct Addresses:
    # Of a watched row, which may get another `__class__` or `__dict__`. Python reports neither, so each lookup compares them.
    PyObject *row
    void *cls
    PyObject **place
    PyObject *own

cdef object MISSING = object()
#: The placeholder for a new mutable row until the commit. No real row is encoded as empty bytes.
cdef bytes PENDING = b""

TRANSACTIONS = {}
#: The HeldRow of each watched dict, by its address.
cdef dict WATCHED = {}
cdef int WATCHER = PyDict_AddWatcher(_note_change)


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(16)
cdef class HeldRow:
    """A row that the open transaction uses. In `before` and `stored`, None means that the row is absent."""

    cdef RowStore store
    cdef bytes key
    cdef object row             # or MISSING
    cdef bytes before, stored   # the row's bytes in the table before it was held, and now
    cdef bint is_mutable, is_polled     # no watcher can see the fields of a polled row, so it always lags
    cdef tuple indexed          # the values of the fields, as the indexes have them; None: as in `before`
    cdef PyObject *watched      # the dict that has the fields, while its next change makes the row lag; or NULL
    cdef type watched_class     # None unless the row is in `store.compared`
    cdef Py_ssize_t position    # there

    cdef str location(self, part):
        return self.store.location(self.key) + path_to(part, self.row)

    cdef note_size(self):
        cdef Py_ssize_t size = len(self.stored or self.before or b"")
        cdef CommandTimer timer = command_timer_used() if size >= LARGE_ROW_BYTES else None
        if timer is not None:
            timer.present_row = max(timer.present_row or (), (size, self.store.name))

    cdef bytes encoded(self, list shared):
        try:
            return self.store.codec.write_row(<PyObject *>self.row, shared)
        except Unstorable as error:
            if isinstance(error, TooDeep) and _is_too_deep(self.store.codec, self.first()):
                return error.data
            raise TypeError(f"{self.location(error.value)} {error}") from None

    cdef bytes checked(self, list shared):
        """Returns the bytes to store. Raises TypeError if the transaction has changed the row, and it does not fit."""
        if shared is None and self.store.transaction.origins:
            shared = []
        cdef bytes data = self.encoded(shared) if self.is_mutable else self.stored
        if self.is_mutable and (self.store.codec.hiding or self.store.check is not None):
            data = self.with_hidden(data, shared)
        if self.is_mutable and self.store.transaction.lacked is not None and (first := self.first()):
            refuse_reset(self.store.codec, self.store.transaction.lacked, self.store.location(self.key), first, data)
        if data is not None and data != self.before and (why := self.store.violation(self.key, self.row)):
            if self.store.original is None or data != self.store.original.get(self.key):
                raise TypeError(why)
        return data

    cdef bytes first(self):
        """Returns the row as it was when the transaction began. So a release in between changes nothing."""
        return self.before if self.store.original is None else self.store.original.get(self.key)

    cdef bytes replaced(self):
        """Like :meth:`first`, but returns None if the transaction has deleted that row."""
        cdef RowStore store = self.store
        return None if store.is_cleared or (store.deleted is not None and self.key in store.deleted) else self.first()

    cdef bytes origin(self):
        """Returns the bytes that have the hidden values of this row, or None."""
        return self.store.moved[self.key] if self.key in self.store.moved else self.replaced()

    cdef bytes with_hidden(self, bytes data, list shared):
        """Adds the hidden values of the origin. Raises VersionRefused if data of another release would be lost."""
        cdef RowStore store = self.store
        cdef bytes first = self.replaced()
        if why := _lost_in_parts(store.transaction, self.row, shared or []):
            raise VersionRefused(store.location(self.key) + why)
        if store.check is not None and first and first != data and _has_mark(first, store.check.marks_of_unknown):
            if why := store.check.violation(first):
                raise VersionRefused(f"{store.location(self.key)}{why}. Delete the row first, or use the release that wrote it")
        try:
            return store.codec.replacing(self.origin(), data)
        except Unstorable as error:
            raise VersionRefused(f"{store.location(self.key)} {error}") from None

    cdef int write(self, bytes data) except -1:
        if data != self.stored:
            self.store.rows.swap(self.key, data)
            self.stored = data
            self.store.transaction.unchecked += len(self.key) + len(data or b"")
        return 0

    cdef list moves(self):
        """Returns what :meth:`reindex` must do, or None. Raises TypeError or ValueError if a field cannot be a part of a key."""
        if not self.store.indexes:
            return None
        if self.indexed is None:
            try:
                self.indexed = self.store.values_of(self.store.codec.read_row(self.before) if self.before else MISSING)
                return self.moves()
            except (TypeError, ValueError, VersionRefused):
                # A class may replace or delete a row that it cannot read. If the new row is at fault, it raises again below.
                self.indexed = None
                for index, (values, head) in zip(self.store.indexes, self.store.source.places_of(self.store.indexes, self.before)):
                    (<Entries>index).move(self.key, values, head, (), None)
                self.indexed = ()
        if self.store.has_values(self.row, self.indexed):
            return None
        return self.store.moves(self.key, self.indexed, self.store.values_of(self.row))

    cdef int reindex(self, list moves) except -1:
        if moves is not None:
            self.indexed = _move(self.key, moves)
        return 0

    cdef inline int lag(self) except -1:
        if self.store.lagging is not None:
            self.store.lagging[self.key] = self
        return self.unwatch()

    cdef inline int unwatch(self) except -1:
        if self.watched != NULL:
            PyDict_Unwatch(WATCHER, self.watched)
            del WATCHED[<size_t>self.watched]
            self.watched = NULL
        if self.watched_class is not None:
            self.store.stop_comparing(self)
        return 0

    cdef bint watch(self) except -1:
        """Returns whether :meth:`lag` will precede the next lookup after a change of an indexed field."""
        cdef bint is_free = references(<PyObject *>self.row) == 1 and not getweakrefcount(self.row)
        cdef bint has_dict = Py_TYPE(self.row).tp_dictoffset != 0
        cdef Addresses now
        own = PyObject_GenericGetDict(self.row, NULL) if has_dict else self.row
        if not self.is_mutable or (is_free and references(<PyObject *>own) == 2):       # nobody has kept vars(row)
            return True
        self.is_polled = self.is_polled or not _can_watch(type(self.row), self.store.fields)
        if self.is_polled or type(own) is not dict:
            return not (self.is_polled or has_dict)
        if not self.store.has_values(own, self.indexed) or WATCHED.setdefault(<size_t><PyObject *>own, self) is not self:
            return False        # it may be under two keys for now
        self.watched = <PyObject *>own
        if has_dict and not access_of(self.row).is_value:
            now = Addresses(<PyObject *>self.row, Py_TYPE(self.row), _PyObject_GetDictPtr(self.row), self.watched)
            self.store.addresses.extend((<char *>&now)[:sizeof(now)])
            self.watched_class, self.position = type(self.row), len(self.store.compared)
            self.store.compared.append(self)
        return PyDict_Watch(WATCHER, own) == 0

    cdef bint release(self) except -1:
        """Stores and forgets the row, if no code can tell. Returns whether it did."""
        try:
            if self.is_mutable and _is_in_reach(self):
                return False
            data, moves = self.checked(None), self.moves()
        except Exception:       # the code may still correct the row, or else the commit raises this again
            return False
        if data != self.before:
            self.store.keep_original()
        self.write(data)
        self.reindex(moves)
        for watch in self.store.transaction.watches:
            (<CallWatch>watch).remove(self, data)
        del self.store.held[self.key]
        self.unwatch()
        if self.store.lagging is not None:
            self.store.lagging.pop(self.key, None)
        self.note_size()
        return True


@lru_cache(maxsize=1024)
def _can_watch(cls, tuple names):
    """Whether the objects of a class keep these attributes in a dict, or are frozen. Python reports no change of a slot."""
    if issubclass(cls, dict):
        return cls is dict
    if not cls.__dictoffset__:      # a frozen dataclass lets a plain subclass assign its own slots
        return is_value(cls) and {*names} <= {*getattr(cls, "__dataclass_fields__", names)}
    return not any([hasattr(type(getattr_static(cls, name, None)), "__get__") for name in names])


cdef int _note_change(PyDict_WatchEvent event, PyObject *watched, PyObject *key, PyObject *value) except -1:
    cdef PyObject *error = PyErr_GetRaisedException()       # a dict may be freed while an exception passes
    (<HeldRow>WATCHED[<size_t>watched]).lag()
    PyErr_SetRaisedException(error)
    return 0


cdef str _lost_in_parts(TableTransaction transaction, value, list mutable):
    """Names a former row within `value` whose unknown values nothing keeps. A frozen one may also have stayed in its place."""
    for at, part in enumerate(mutable + parts_in(value) if transaction.unknown else mutable):
        _, origin, store, key = transaction.origins.get(id(part), (None,) * 4)
        if origin and part is not value and (lost := (<object>transaction.codec).unknown_in(origin)):
            if at < len(mutable) or (store is not None and not (<RowStore>store).keeps(key, origin)):
                return (f"{path_to(part, value)} was a row, and would lose its value of {'.'.join(min(lost))}, which only another "
                        "release knows. Deploy a release that has this field, or retires it")
    return ""


cdef bint _is_too_deep(Codec codec, bytes data) except -1:
    """Whether an earlier release has stored a row beyond the limit. Commands may still use it."""
    row = codec.read_row(data) if data else None
    try:
        codec.write_row(<PyObject *>row, None)
    except TooDeep:
        return True
    return False


cdef tuple _move(bytes key, list moves):
    """Moves the entries of a row, and returns its new values."""
    cdef tuple values = ()
    for index, old, old_head, new, new_head in moves:
        (<Entries>index).move(key, old, old_head, new, new_head)
        values += new
    return values


cdef inline object _field(row, name):
    is_item = isinstance(row, dict) and (type(row) is dict or name not in describe(type(row)).fields)       # of a TypedDict
    return dict.get(<dict>row, name) if is_item else getattr(row, name, None)


cdef bint _has_identity(value) except -1:
    """Whether code can have this object only from the place where it was read. All share a member and the empty tuple."""
    return not (value is MISSING or is_scalar(value) or access_of(value).is_enum or (type(value) is tuple and not value))


cdef bint _has_mark(bytes data, tuple marks) except -1:
    cdef bytes mark
    for mark in marks:
        if memmem(<const char *>data, len(data), <const char *>mark, len(mark)) != NULL or not mark:
            return True
    return False


cdef object _surely_fitting(Codec codec, check, bytes data):
    """Returns a decoded row, or MISSING if the slower code of its RowCheck must decide."""
    cdef list objects = []
    cdef dict shapes = check.class_shapes
    try:
        row = codec.decode_row(data, objects)
    except Malformed:
        return MISSING
    for each in objects:
        shape = shapes.get(type(each), MISSING)
        if shape is MISSING or (shape is not None and violation_in_row(shape, each) is not None):
            return MISSING
    return row if violation_in_row(check.shape, row) is None else MISSING


cdef bint _is_in_reach(HeldRow held) except -1:
    """Whether something outside a row refers to a part of it, or whether a decoded copy would differ from it."""
    cdef ContentAccess access
    cdef list waiting = [held.row, *(held.indexed or ())]
    cdef dict parts = {}        # by address
    cdef Py_ssize_t outside = 0
    while waiting:
        part = waiting.pop()
        if is_scalar(part) or isinstance(part, type):
            continue
        access = access_of(part)
        if access.leaf >= 0 or access.is_enum:
            continue
        if <size_t><PyObject *>part not in parts:
            if access.is_value and references(<PyObject *>part) > CONSTANT_REFERENCES and not held.store.codec.mutable_parts(part):
                continue
            own = PyObject_GenericGetDict(part, NULL) if access.has_dict else ()
            if getweakrefcount(part) or not comes_back_alike(type(part), tuple(own)):
                return True
            if access.has_dict and references(<PyObject *>own) > 2:     # somebody has kept vars(part)
                return True
            parts[<size_t><PyObject *>part] = part
            access.gather(part, waiting)
            if access.container is not None:
                waiting.extend(access.container.items(part))
        outside -= 1
    for part in parts.values():
        outside += references(<PyObject *>part) - 2     # 2 = the dict and the variable
        outside -= bool(held.store.transaction.origins) and id(part) in held.store.transaction.origins
    return outside != 0


@cython.final
@cython.internal
cdef class CallWatch:
    """Finds out whether a nested call changes the attributes, or the rows that it fetches or assigns.

    It sums up how the checksums of the rows change. The sum is the same, no matter how often a row is released in between.
    """

    cdef TableTransaction transaction
    cdef Py_ssize_t changes
    cdef dict attributes
    cdef set rows
    cdef uint64_t total
    cdef bint is_unsure

    def __cinit__(self, TableTransaction transaction, machine):
        self.transaction, self.changes, self.rows = transaction, transaction.changes, set()
        self.attributes = transaction.attributes_of(machine)

    cdef uint64_t checksum(self, HeldRow held, bytes data) except? 0:
        try:
            data = held.key + (held.encoded(None) if not data or self.transaction.has_changed else data)
        except TypeError:       # the code may still correct the row
            self.is_unsure = True
            return 0
        return joined_checksum(checksum_of_bytes(<char *>data, len(data)), held.store.weight)

    cdef add(self, HeldRow held, bytes data):
        if held.is_mutable and held not in self.rows:
            self.total -= self.checksum(held, data)
            self.rows.add(held)

    cdef remove(self, HeldRow held, bytes data):
        if held in self.rows:
            self.total += self.checksum(held, data) if held.is_mutable else 0
            self.rows.remove(held)

    cdef bint sees_change(self, machine) except -1:
        if self.transaction.changes != self.changes or self.transaction.differs(machine, self.attributes):
            return True
        for held in [*self.rows]:
            self.remove(held, None)
        return self.total != 0 or self.is_unsure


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
    cdef object shape
    cdef readonly object check  # a RowCheck, if another class can store rows that this one cannot hold; or None
    cdef Py_ssize_t additions, loops
    cdef readonly dict specs, orders
    cdef readonly list indexes
    cdef tuple fields           # of all indexes, one index after the other
    cdef object source          # the ClassIndexes
    cdef list keepers           # an IndexKeeper for each index that the class lacks

    # Of the open transaction:
    cdef bint used, is_cleared
    cdef list followed          # the TrackedRows of the keepers, once they have been told of changes; or None
    cdef dict held              # by the encoded key
    cdef dict lagging           # a part of `held`; None: any of them may lag
    cdef list compared          # the watched rows that are neither frozen nor plain dicts
    cdef bytearray addresses    # their Addresses, side by side for a fast loop
    cdef Rows original          # the rows as they were at the beginning; None until a changed row is released
    cdef Rows added             # for each key that was added during a loop: the value of `additions` then; or None
    cdef set deleted            # the keys whose rows were deleted, if rows may have hidden values; or None
    cdef dict moved             # for each key that has got the object of another row: the origin of that row

    def __init__(self, TableTransaction transaction not None, name, str stored_name, key_type, str key_text, shape, specs):
        self.transaction, self.name, self.key_type, self.key_text = transaction, name, key_type, key_text
        self.codec, self.moved, self.compared, self.addresses = transaction.codec, {}, [], bytearray()
        self.rows, self.held, self.has_datetimes, self.shape = Rows(), {}, has_datetimes(key_type), shape
        self.weight = zlib.crc32(stored_name.encode()) | 1
        self.specs, self.indexes, self.fields = {each.name: each for each in specs}, [], ()
        self.orders = {each.name: order_of(each.key_type, *[key_type] * (not each.unique)) for each in specs}
        self.orders[""] = order_of(key_type)

    def load(self, Rows rows not None, source, list keepers not None):
        self.rows, self.source, self.keepers, self.indexes, self.fields = rows, source, keepers, [], ()

    cdef str violation(self, bytes key, row):
        if (found := violation_in_row(self.shape, row)) is None:
            return ""
        where = self.location(key) + path_text(found.path)
        if found.expected is None:
            return f"{where} is not a field of {type(found.value).__name__}. Correct the name, or annotate it in that class"
        return f"{where} is {with_class(found.value)}, but must be {found.expected}. Store such a value, or widen the annotation"

    cpdef str location(self, bytes encoded):
        try:
            key = decode_key(self.key_type, encoded)
        except Malformed:       # only another release has a member of the key
            key = encoded
        return f"{self.name}[{key if isinstance(key, tuple) else brief(key)!s:.100}]"

    cpdef object decoded_key(self, key_type, bytes encoded):
        try:
            return decode_key(key_type, encoded)
        except Malformed as error:
            raise self.transaction.refuse(f"{self.name} has a key that this code cannot read: {error}") from None

    cdef object checked_row(self, bytes key, bytes data):
        """Decodes a row that another class may have written. Raises VersionRefused."""
        if _has_mark(data, self.check.marks):
            if (row := _surely_fitting(self.codec, self.check, data)) is not MISSING:
                return row
            if why := self.check.violation(data):
                raise self.transaction.refuse(self.location(key) + why)
        return self.codec.read_row(data)

    cdef bint keeps(self, bytes key, bytes origin) except -1:
        """Whether a key that has had a row with this origin still has its hidden values."""
        return self.moved[key] == origin if key in self.moved else not (self.is_cleared or key in (self.deleted or ()))

    cdef inline int note_unknown(self, bytes data) except -1:
        if self.codec.hiding and data and _has_mark(data, self.codec.hiding):
            self.transaction.unknown.update((<object>self.codec).unknown_in(data, self.transaction.unknown))
        return 0

    def why_unreadable(self, key):
        data = None if self.check is None else self.rows.get((<object>self).encoded(key))
        return self.check.violation(data) if data else ""

    def has_only_unknown_classes(self, key):
        data = None if self.check is None else self.rows.get((<object>self).encoded(key))
        if not data or _has_mark(data, self.codec.hiding):
            return False
        return bool(_has_mark(data, self.check.marks_of_unknown) and self.check.violation(data))

    def scan(self, bytes low, bytes high, bint reverse, bint keys, bint rows, RangeEnd stop, order):
        cdef Py_ssize_t additions = self.additions
        cdef bytes key, data
        cdef LoopCursor cursor = _cursor(self.visible(), low, high, reverse, stop, order)
        self.loops += 1
        try:
            while (found := cursor.step(self.visible())) is not None:
                key, data = found
                # Skip the keys that were added during the loop, or the loop might never end.
                if self.transaction.is_open():
                    is_new = self.added is not None and int.from_bytes(self.added.get(key) or b"", "little") > additions
                elif self.additions != additions:
                    raise RuntimeError(f"{self.name} got a new key during a loop outside of a command. Loop over a list")
                else:
                    is_new = data == PENDING
                if not is_new:
                    if keys and rows:
                        yield self.decoded_key(self.key_type, key), self.fetch(key, data)
                    else:
                        yield self.fetch(key, data) if rows else self.decoded_key(self.key_type, key) if keys else None
        finally:
            self.loops -= 1

    cdef inline Rows visible(self):
        """Other threads do not see the released rows, which may still be undone."""
        return self.rows if self.original is None or self.transaction.is_open() else self.original

    cpdef bytes encoded(self, key, bint is_bound=False, bint is_prefix=False):
        try:
            data = encode_bound(self.key_type, key, is_prefix) if is_bound else encode_key(self.key_type, key)
            if self.has_datetimes:
                check_zones(self.key_type, key, data, self.rows)
        except (TypeError, ValueError) as error:
            raise type(error)(f"the keys of {self.name} are `{self.key_text}`, but {error}") from None
        return data

    cdef inline bytes key_to_assign(self, key):
        cdef bytes data = self.encoded(key)
        if len(data) > LONGEST_KEY_BYTES and self.rows.get(data) is None:
            raise ValueError(f"the key of {self.location(data)} has {len(data):,} bytes, but a key may have "
                             f"{LONGEST_KEY_BYTES:,}. Put it into the row, and use its hash as the key")
        return data

    def put(self, key, row):
        self.assign(self.encoded(key), row)

    cpdef object fetch(self, bytes key, bytes data):
        """Returns a row, or MISSING. `data` is the encoded row if the caller already has it, or None."""
        cdef bint is_open = self.transaction.is_open()
        cdef HeldRow held = self.held.get(key) if is_open else None
        if held is None:
            if data is None:
                data = self.visible().get(key)
            if not data:
                return MISSING
            row = self.codec.read_row(data) if self.check is None else self.checked_row(key, data)
            self.note_unknown(data)
            if not is_open:
                return row
            held = self.hold(key, data)
            held.row, held.is_mutable = row, not is_scalar(row)
            if self.indexes:
                held.indexed = self.values_of(row)
        else:
            row, data = held.row, None
        held.lag()
        if self.codec.hiding and _has_identity(row):
            self.transaction.origins[id(row)] = row, held.origin(), self, key
        for watch in self.transaction.watches:
            (<CallWatch>watch).add(held, data)
        if self.transaction.allowance < 0:
            self.transaction.release()
        return row

    cdef int assign(self, bytes key, row) except -1:
        cdef bint is_mutable = row is not MISSING and not is_scalar(row)
        cdef bytes old, data = None
        if not self.transaction.is_open():
            return self.assign_alone(key, row)
        if row is not MISSING:
            self.transaction.check_size()
        if is_mutable:
            old = data = self.rows.get(key)
            self.note_unknown(old)
            if old is None:
                data = PENDING
                self.rows.swap(key, data)
        else:
            if row is not MISSING:
                data = self.codec.write_row(<PyObject *>row, None)
                self.transaction.unchecked += len(data)
            elif self.codec.hiding or self.check is not None:
                self.deleted = self.deleted or set()
                self.deleted.add(key)
                self.moved.pop(key, None)
            old = self.rows.swap(key, data)
        cdef HeldRow held = self.held.get(key)
        if held is None:
            held = self.hold(key, old)
        if self.transaction.origins and held.row is not row and id(row) in self.transaction.origins:
            self.moved[key] = self.transaction.origins[id(row)][1]
            self.transaction.origins[id(row)] = row, self.moved[key], self, key
        held.lag()
        held.row, held.stored, held.is_mutable = row, data, is_mutable
        if old is None:
            self.additions += 1
            self.transaction.unchecked += len(key)
            if self.loops:
                self.added = self.added or Rows()
                self.added.swap(key, int_bytes(self.additions))
        self.transaction.changes += 1
        return self.transaction.release() if self.transaction.allowance < 0 else 0

    cdef int assign_alone(self, bytes key, row) except -1:
        """Stores or deletes a row outside a transaction, as a unit test does."""
        self.check_alone()
        cdef HeldRow held = HeldRow.__new__(HeldRow)
        held.store, held.key, held.row, held.is_mutable = self, key, row, row is not MISSING
        held.before = self.rows.get(key)
        data = held.checked(None)
        try:
            held.reindex(held.moves())
            self.check_indexes()
            self.tell_keepers([(key, held.before, data)])
        except BaseException:
            self.undo()
            raise
        finally:
            self.end()
        if self.rows.swap(key, data) is None:
            self.additions += 1
        return 0

    cdef check_alone(self):
        if self.transaction.has_node or self.transaction.queries or self.transaction.thread:
            raise TypeError(f"{self.name} must be equal on all nodes, so only a command or wake() may change it")

    def clear(self):
        cdef HeldRow held
        if not self.transaction.is_open():
            self.check_alone()
            self.clear_rows()
            self.tell_keepers([])
            self.end()
        elif self.rows.count:
            self.note_use()
            self.keep_original()
            self.transaction.changes += 1
            self.clear_rows()
            for held in self.held.values():
                held.lag()
                held.row, held.stored, held.is_mutable, held.indexed = MISSING, None, False, ()

    cdef int clear_rows(self) except -1:
        self.is_cleared, self.moved = True, {}
        self.rows.become(Rows())
        for index in self.indexes:
            (<Entries>index).clear()
        return 0

    cdef inline int note_use(self) except -1:
        if not self.used:
            self.transaction.used.append(self)
            self.used = True
        return 0

    cdef HeldRow hold(self, bytes key, bytes data):
        cdef HeldRow held = HeldRow.__new__(HeldRow)
        held.store, held.key = self, key
        held.before = held.stored = data
        self.note_use()
        self.held[key] = held
        self.transaction.allowance -= ROW_OVERHEAD_BYTES + len(data or b"")
        return held

    cdef Rows undone(self, Rows rows):
        cdef HeldRow held
        for held in self.held.values():
            if held.stored is not held.before:
                rows.swap(held.key, held.before)
        return rows

    cdef keep_original(self):
        if self.original is None:
            self.original = self.undone(self.rows.copy())

    cdef int write_to(self, Journal journal) except -1:
        cdef HeldRow held
        if self.original is None:
            for held in self.held.values():
                if held.stored != held.before:
                    journal.put(self.rows, held.key, held.stored)
        else:
            journal.add_rows(self.rows, None if self.is_cleared else self.original)
        for each in self.tracked():
            (<TrackedRows>each).write_to(journal, self.is_cleared)
        return 0

    cdef int undo(self) except -1:
        if self.original is None:
            self.undone(self.rows)
        else:
            self.rows.become(self.original)
        for each in self.tracked():
            (<TrackedRows>each).undo()
        return 0

    cdef int end(self) except -1:
        self.used = self.is_cleared = False
        self.original, self.added, self.deleted, self.lagging = None, None, None, None
        for held in self.held.values():
            (<HeldRow>held).note_size()
            (<HeldRow>held).unwatch()
        self.held.clear()
        if self.moved:
            self.moved = {}
        for each in self.tracked():
            (<TrackedRows>each).end()
        self.followed = None
        return 0

    # -- indexes

    cpdef Entries entries(self, spec):
        cdef Entries index
        if self.transaction.is_open():
            self.reindex()
        for index in self.indexes:
            if index.spec is spec or (index.fields == spec.fields and index.is_unique == spec.unique):
                break
        else:
            index = self.source.entries(spec)  # a view gets an index at its first use, once that is complete
            self.indexes, self.fields = [*self.indexes, index], self.fields + index.fields
        if self.rows.tracker is not None and index.moments:
            self.rows.counted()     # each row counts for the zones, and the rules of this machine may sort it elsewhere
        return index

    cdef int reindex(self) except -1:
        cdef HeldRow held
        if self.lagging is None and (len(self.held) > FEW_ROWS or self.transaction.least_allowance < 0):
            self.lagging = self.held.copy()
        self.compare_addresses()
        for held in [*(self.held if self.lagging is None else self.lagging).values()]:
            held.reindex(held.moves())
            if self.lagging is not None and held.watch():
                del self.lagging[held.key]
        if self.lagging is not None:
            self.lagging = self.lagging.copy()      # a loop over a dict also passes its deleted items
        return 0

    cdef int compare_addresses(self) except -1:
        cdef Addresses *first = <Addresses *><char *>self.addresses
        cdef Py_ssize_t at
        cdef list escaped = []
        for at in range(len(self.compared)):
            if first[at].row.ob_type != first[at].cls or first[at].place[0] != first[at].own:
                escaped.append(self.compared[at])
        for held in escaped:
            (<HeldRow>held).lag()
        return 0

    cdef int stop_comparing(self, HeldRow held) except -1:
        cdef Addresses *first = <Addresses *><char *>self.addresses
        cdef HeldRow last = self.compared.pop()
        if last is not held:
            self.compared[held.position], first[held.position], last.position = last, first[last.position], held.position
        del self.addresses[len(self.compared) * sizeof(Addresses):]
        held.watched_class = None
        return 0

    cdef inline list tracked(self):
        return self.indexes if self.followed is None else self.indexes + self.followed

    cdef list changed_rows(self):
        """Returns the key, the old and the new bytes of each row that the transaction has stored."""
        cdef HeldRow held
        if self.original is None:
            return [(held.key, held.before, held.stored) for held in self.held.values() if held.stored != held.before]
        cdef Rows before = Rows() if self.is_cleared else self.original
        return [(key, before.get(key), data) for key, data in self.rows.changes_since(before)]

    cdef int tell_keepers(self, list changes) except -1:
        """No code reads the indexes that the class lacks, so they change only at the end of a transaction."""
        self.followed = [each for keeper in self.keepers for each in keeper.tracked]
        for each in self.followed:
            (<TrackedRows>each).end()       # a backfill may have changed the zones since the last transaction
        for keeper in self.keepers:
            keeper.follow(changes, self.is_cleared, (<object>self).location)
        return 0

    def scan_index(self, spec, bytes low, bytes high, bint reverse, bint keys, bint rows, RangeEnd stop, order):
        cdef Entries index = self.entries(spec)
        cdef Rows pinned = index.rows.copy()    # so the loop meets no row twice, no matter when an entry moves
        cdef HeldRow held
        cdef bytes entry, key
        cdef LoopCursor cursor = _cursor(pinned, low, high, reverse, stop, order)
        if self.check is not None and not index.is_unique and index.rows.counted() < self.rows.counted():
            if (self.transaction.is_open() or not self.transaction.thread) and not self.source.is_lookup(spec, low, high):
                raise self.transaction.refuse(f"{spec.title} cannot sort a row of {self.name} that this code cannot hold")
        while (found := cursor.step(pinned)) is not None:
            entry, key = found[0], row_key(found[0], found[1])
            if self.transaction.is_open() and (held := self.held.get(key)) is not None:
                held.reindex(held.moves())
            if index.rows.root is pinned.root or index.rows.get(entry) is not None:
                row = self.fetch(key, None) if rows else None
                # A command on another thread may have moved an entry, and not yet stored its row.
                is_raced = self.transaction.thread and not self.transaction.is_open()
                if row is not MISSING and not (is_raced and self.lacks(index, entry, key)):
                    if keys:
                        values = self.decoded_key(index.key_type, entry)
                        shown = spec.key_of(values) if index.is_unique else (*values, self.decoded_key(self.key_type, key))
                    yield (shown, row) if keys and rows else shown if keys else row

    cdef bint lacks(self, Entries index, bytes entry, bytes key) except -1:
        row = self.fetch(key, None)
        return row is MISSING or index.head(tuple([_field(row, name) for name in index.fields])) != entry.removesuffix(key)

    cdef tuple values_of(self, row):
        return () if row is MISSING else tuple([_field(row, name) for name in self.fields])

    cdef bint has_values(self, row, tuple values) except -1:
        """Whether a row still has these very objects in its fields. The parts of keys cannot change in place."""
        cdef Py_ssize_t at
        if row is MISSING or not values:
            return row is MISSING and not values
        for at in range(len(values)):
            if _field(row, self.fields[at]) is not values[at]:
                return False
        return True

    cdef list moves(self, bytes key, tuple old, tuple new):
        cdef Entries index
        cdef list moves = []
        cdef Py_ssize_t start, end = 0
        for index in self.indexes:
            start, end = end, end + len(index.fields)
            before, after = old[start:end], new[start:end]
            try:
                moves.append((index, before, index.head(before), after, index.head(after)))
            except (TypeError, ValueError) as error:
                why = f"{index.spec.title} cannot sort {self.location(key)} by {', '.join(index.fields)}: {error}"
                raise type(error)(why) from None
        return moves

    cdef int check_indexes(self) except -1:
        for index in self.indexes:
            (<Entries>index).check((<object>self).location)
        return 0


@cython.final
@cython.internal
@cython.no_gc
@cython.freelist(8)
cdef class LoopCursor:
    """The position of a loop. `low` and `high` enclose what is left of its span. A KeyOrder yields further `spans`."""

    cdef bytes low, high
    cdef bint reverse, has_low
    cdef RangeEnd stop
    cdef object spans

    cdef tuple step(self, Rows rows):
        """Returns the next key and its row, or None. One search passes all rows that `stop` leaves out for the same None."""
        cdef tuple found
        while True:
            found = rows.before(self.high) if self.reverse else rows.after(self.low, self.has_low)
            while self.stop is not None and found is not None and (gap := self.stop.gap_at(found[0])) is not None:
                found = rows.before(gap) if self.reverse else rows.after(self.stop.data[:len(gap)], True)
            if found is not None and self.reverse and found[0] >= self.low:
                self.high = found[0]
                return found
            if found is not None and not self.reverse and (self.high is None or found[0] < self.high):
                self.low, self.has_low = found[0], False
                return found
            if self.spans is None or (span := next(self.spans, None)) is None:
                return None
            (self.low, self.high), self.has_low = span, True


cdef LoopCursor _cursor(Rows rows, bytes low, bytes high, bint reverse, RangeEnd stop, order):
    cdef LoopCursor cursor = LoopCursor.__new__(LoopCursor)
    cursor.low, cursor.high, cursor.reverse, cursor.has_low, cursor.stop = low, high, reverse, True, stop
    if order is not None:       # it begins with an empty span
        cursor.low = cursor.high = b""
        cursor.spans = order.spans(partial(_first_key, rows, reverse, stop), low, high, reverse)
    return cursor


def _first_key(Rows rows, bint reverse, RangeEnd stop, bytes low, bytes high):
    found = _cursor(rows, low, high, reverse, stop, None).step(rows)
    return found and found[0]


def page_of(list rows not None, bytes low not None, bytes high, bint reverse, RangeEnd stop, order,
            Py_ssize_t most_rows, Py_ssize_t most_bytes):
    cdef Rows table = <Rows?>rows[0], source = <Rows?>rows[len(rows) - 1]
    cdef LoopCursor cursor = _cursor(source, low, high, reverse, stop, order)
    cdef bytes key, data
    cdef list page = []
    while (found := cursor.step(source)) is not None and most_rows > 0 and most_bytes > 0:
        key, data = found
        if source is not table:
            page.append(key)
            key = row_key(key, data)
            data = table.get(key)
        page += key, data
        most_rows, most_bytes = most_rows - 1, most_bytes - len(key) - len(data)
    return page, found is not None


cdef class BaseTable:
    """See the stub _transaction.pyi."""

    cdef RowStore store

    def __cinit__(self, store=None, *more, **named):
        if type(store) is not RowStore:
            raise TypeError("a table needs no value: write only `name: paxos.Table[KEY, ROW]` in the body of your class")
        self.store = store

    @property
    def _order(self):
        return self.store.orders[""]

    def __len__(self):
        return self.store.visible().counted()

    def __contains__(self, key):
        data = self.store.visible().get(self.store.encoded(key))
        return data is not None and (data != PENDING or self.store.transaction.is_open())

    def __getitem__(self, key):
        row = self.store.fetch(self.store.encoded(key), None)
        if row is MISSING:
            raise KeyError(key)
        return row

    def __setitem__(self, key, row):
        self.store.assign(self.store.key_to_assign(key), row)

    def __delitem__(self, key):
        encoded = self.store.encoded(key)
        if self.store.rows.get(encoded) is None:
            raise KeyError(key)
        self.store.assign(encoded, MISSING)

    def get(self, key, default=None):
        row = self.store.fetch(self.store.encoded(key), None)
        return default if row is MISSING else row

    def setdefault(self, key, default=None):
        encoded = self.store.key_to_assign(key)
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
        held.store.transaction.check_size()
        shared = []
        data = held.checked(shared)
        for part in shared:
            holders = holders or {}
            _, other = holders.setdefault(<size_t><PyObject *>part, (part, held))
            if other is not held:
                raise TypeError(f"{other.location(part)} and {held.location(part)} are one {type(part).__name__} object, but "
                                "rows are stored apart. Store the key of the other row, or a copy from copy.deepcopy()")
        held.write(data)
        held.reindex(held.moves())
    return 0


cdef list _held_in(list stores):
    return [held for store in stores for held in (<RowStore>store).held.values()]


@cython.final
cdef class TableTransaction:
    """See the stub _transaction.pyi."""

    def __init__(self, Codec codec not None, frozenset annotated not None, refusal):
        self.codec, self.annotated, self.refusal, self.tables, self.names, self.values = codec, annotated, refusal, {}, [], []
        self.used, self.watches, self.least_allowance, self.limit = [], [], HELD_BYTES, CallLimit()
        self.contexts = CallContexts()
        self.kept, self.unreadable, self.fallbacks, self.deferred = {}, {}, {}, []
        self.unknown, self.unknown_in_attributes, self.origins = set(), {}, {}

    def use(self, Codec codec not None, bint has_changed, dict checks not None):
        self.codec, self.has_changed = codec, has_changed
        for name, table in self.tables.items():
            (<BaseTable>table).store.codec = codec
            (<BaseTable>table).store.check = checks.get(name)

    def refuse(self, str why not None):
        why += ". Use a node with the release that wrote the value, or replace it with a command or in `paxos shell`"
        if self.is_open() or self.queries:
            self.misread = why
        return VersionRefused(why)

    def close(self):
        self.tables, self.names, self.values, self.hidden, self.journal = {}, [], [], None, None

    cpdef bint is_open(self) noexcept:
        """Whether this thread has the transaction open. Other threads, such as one in `validate`, are not part of it."""
        return self.thread != 0 and self.thread == PyThread_get_thread_ident()

    cpdef uint64_t checksum(self) except? 0:
        cdef uint64_t total = 0
        cdef RowStore store
        for table in self.tables.values():
            store = (<BaseTable>table).store
            total += store.rows.checksum * store.weight
            for index in store.indexes:
                total += (<Entries>index).rows.checksum
        return total

    cpdef int begin(self, machine) except -1:
        if self.thread:
            raise RuntimeError(f"two commands of one {type(machine).__name__} object run at once. Use it on one thread")
        _start_from_attributes(self, machine)
        self.allowance, self.unchecked, self.misread = self.least_allowance, 0, None
        if self.unknown:
            self.unknown.clear()
        if self.codec.hiding:
            self.origins = {id(value): (value, self.kept.get(name), None, None) for name, value in zip(self.names, self.values)
                            if name not in self.tables and _has_identity(value)}
        self.checksum_before, self.thread = self.checksum() if self.tables else 0, PyThread_get_thread_ident()
        return 0

    cpdef int commit(self, machine) except -1:
        if self.misread is not None:
            raise VersionRefused(self.misread)
        if self.half_done is not None:
            name, error = self.half_done
            raise RuntimeError(
                f"{name} has raised {type(error).__name__} after a change, and its caller went on. A nested command is not "
                "undone by itself: check before any change, or let the exception pass. A change of an argument counts, too, "
                "and so does an argument or a row that cannot be stored"
            ) from error
        if self.used:
            _store_rows(_held_in(self.used))
            for store in self.used:
                (<RowStore>store).check_indexes()
                if (<RowStore>store).keepers:
                    (<RowStore>store).tell_keepers((<RowStore>store).changed_rows())
                if self.journal is not None:
                    (<RowStore>store).write_to(self.journal)
        if self.journal is None:
            _save_attributes(self, machine)
        elif not _matches(self, machine, False):
            _write_attributes(self, machine)
        cdef list actions = self.deferred
        self.end()
        for action in actions:
            action()
        return 0

    def rehearse(self, machine):
        cdef RowStore store
        _store_rows(_held_in(self.used))
        for store in self.used:
            store.check_indexes()
            if store.keepers:
                store.tell_keepers(store.changed_rows())
        self.undo(machine)
        self.begin(machine)

    cpdef int undo(self, machine) except -1:
        cdef RowStore store
        if not self.is_open():
            return 0
        if self.journal is not None:
            self.journal.undo()
        for store in self.used:
            store.undo()
        self.reset_attributes(machine)
        return self.end()

    cdef int end(self) except -1:
        cdef RowStore store
        self.thread, self.half_done, self.lacked = 0, None, None
        if self.deferred:       # the next transaction reuses an empty list
            self.deferred = []
        if self.origins:
            self.origins = {}
        for store in self.used:
            store.end()
        if self.used:
            PyList_SetSlice(self.used, 0, len(self.used), ())   # `del` would make a slice object
        return 0

    cdef int release(self) except -1:
        """Releases what it can. The more rows stay, the later it tries again, so that the time stays linear."""
        cdef HeldRow held
        self.allowance = self.least_allowance
        for held in _held_in(self.used):
            self.check_size()
            if not held.release() and self.least_allowance >= 0:
                self.allowance += ROW_OVERHEAD_BYTES + len(held.stored)
        # The code cannot store an object again that only its entry refers to.
        self.origins = {at: each for at, each in self.origins.items() if references(PyTuple_GET_ITEM(each, 0)) > 1}
        if self.least_allowance >= 0:
            self.allowance += ROW_OVERHEAD_BYTES * len(self.origins)
        return 0

    cdef inline int check_size(self) except -1:
        """Raises OverflowError long before the commit if the rows cannot fit into the journal. They would fill the memory."""
        return self.count_changes() if self.journal is not None and self.unchecked > self.journal.most_call_bytes else 0

    cdef int count_changes(self) except -1:
        """Only the last version of a row counts. A call may pass its limit by half, and delete some rows before it ends."""
        cdef RowStore store
        cdef Py_ssize_t size = 0
        for store in self.used:
            store.keep_original()
            for key, row in store.rows.changes_since(Rows() if store.is_cleared else store.original):
                size += len(key) + len(row or b"")
        if 2 * size > 3 * self.journal.most_call_bytes:
            self.journal.count(size)
        self.unchecked = 0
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

    def emit(self, bytes topic not None, bytes data not None):
        (<Journal?>self.journal).add(EVENT, topic, data)
        self.changes += 1

    def defer(self, action):
        if self.is_open():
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
        if self.is_open():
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
        _start_from_attributes(self, machine)
        self.queries += 1
        self.misread = None
        if self.unknown:
            self.unknown.clear()
        return 0

    cdef int end_query(self, machine) except -1:
        self.queries -= 1
        return self.reset_attributes(machine)

    cdef int check_query(self, machine, name) except -1:
        if self.misread is not None:
            raise VersionRefused(self.misread)
        if not self.has_attributes(machine):
            raise TypeError(f"the query {name} assigns an attribute. A query runs on one node only, so make it a command")
        return 0

    cdef object nested(self, function, machine, tuple args, dict kwargs):
        """Runs a nested command, and notes if it raises after a change. No savepoint: the caller may hold the same rows."""
        cdef CallWatch watch = CallWatch(self, machine)
        cdef bytes arguments = self.encoded_arguments(args, kwargs)
        self.watches.append(watch)
        try:
            return function(machine, *args, **kwargs)
        except BaseException as error:
            if arguments is None or arguments != self.encoded_arguments(args, kwargs) or watch.sees_change(machine):
                self.half_done = self.half_done or (function.__qualname__, error)
            raise
        finally:
            self.watches.pop()

    cdef bytes encoded_arguments(self, tuple args, dict kwargs):
        try:
            return (<object>self.codec).classes.encode_result([each for each in (*args, *kwargs.values()) if not is_scalar(each)])
        except Unstorable:
            return None

    cdef object nested_query(self, function, machine, tuple args, dict kwargs):
        """Runs a query inside a command, and rejects any change. Outside a command, rows are copies, so changes are harmless."""
        cdef CallWatch watch = CallWatch(self, machine)
        self.watches.append(watch)
        try:
            return function(machine, *args, **kwargs)
        finally:
            self.watches.pop()
            if watch.sees_change(machine):
                error = TypeError(f"the query {function.__qualname__} changes the state within a command. Let it change a copy"
                                  + watch.is_unsure * ". A row that cannot be stored counts as changed")
                self.half_done = function.__qualname__, error
                raise error

    # -- the other attributes

    cdef dict attributes_of(self, machine):
        return dict(PyObject_GenericGetDict(machine, NULL))

    cdef dict saved(self):
        return dict(zip(self.names, self.values))

    cdef bint has_attributes(self, machine) except -1:
        if _matches(self, machine, False):
            return True
        cdef dict now = self.attributes_of(machine), saved = self.saved()
        return len(now) == len(saved) and all([now.get(name, MISSING) is value for name, value in saved.items()])

    cdef bint differs(self, machine, dict attributes) except -1:
        """Whether the attributes have changed. Compares encoded values, because an equal value is no change."""
        cdef dict now = self.attributes_of(machine)
        if now.keys() != attributes.keys():
            return True
        encode = self.codec.encode_row
        try:
            return any([value is not now[name] and encode(value) != encode(now[name]) for name, value in attributes.items()])
        except Unstorable:
            return True

    cpdef int accept_attributes(self, machine) except -1:
        cdef dict attributes = PyObject_GenericGetDict(machine, NULL)
        for name, table in self.tables.items():
            if attributes.get(name) is not table:
                raise TypeError(f"{(<BaseTable>table).store.name} is a table, so it cannot be replaced. It begins empty by itself. "
                                f"Use self.{name}.clear() and self.{name}.update(...)")
        for name, data in self.fallbacks.items():
            if name not in attributes and name in self.names:       # other nodes would show the recorded default
                attributes[name] = self.codec.read_row(data)
        cdef Py_ssize_t at
        cdef list names = [*attributes], values = [*attributes.values()]
        for at, value in enumerate(values):
            name = names[at]
            old = self.values[at] if at < len(self.names) and self.names[at] is name else MISSING
            if value is old or name in self.tables or name == "__orig_class__":     # typing sets it in `Shop[int]()`
                continue
            if name not in self.annotated:
                raise TypeError(self.refusal(name, value))
            if not is_scalar(value):
                _check_immutable(self, type(machine).__name__, name, value, old)
                if why := _lost_in_parts(self, value, []):
                    raise VersionRefused(f"{type(machine).__name__}.{name}{why}")
            if self.lacked is not None:
                before = self.kept.get(name) or self.codec.encode_row(self.saved().get(name, getattr(type(machine), name, None)))
                refuse_attribute_reset(self.codec, self.lacked, type(machine), name, before, self.codec.encode_row(value))
        if self.kept or self.origins:
            self.kept = _with_hidden(self, type(machine).__name__, attributes)
        self.names, self.values = names, values
        return 0

    cdef int reset_attributes(self, machine) except -1:
        cdef dict own = PyObject_GenericGetDict(machine, NULL)
        if not self.has_attributes(machine):
            for name in self.attributes_of(machine):
                del own[name]
            own.update(self.saved())
        return 0


cdef inline bint _matches(TableTransaction saved, machine, bint saves_scalars) except -1:
    """Whether an object has the saved attributes in their order. Saves changed scalars only if all the rest matches."""
    cdef PyObject *name
    cdef PyObject *value
    cdef PyObject *changed[MOST_SCALARS]
    cdef Py_ssize_t[MOST_SCALARS] places
    cdef Py_ssize_t at, count = 0, position = 0
    own = PyObject_GenericGetDict(machine, NULL)
    if PyDict_GET_SIZE(own) != len(saved.names):
        return False
    for at in range(PyDict_GET_SIZE(own)):
        PyDict_Next(own, &position, &name, &value)
        old = item_at(<PyObject *>saved.values, at)
        if name != item_at(<PyObject *>saved.names, at):
            return False
        if value != old:
            if not (saves_scalars and count < MOST_SCALARS and value.ob_type == old.ob_type and is_scalar(<object>value)):
                return False
            changed[count], places[count], count = value, at, count + 1
    for at in range(count):
        saved.values[places[at]] = <object>changed[at]
    return True


cdef inline int _save_attributes(TableTransaction transaction, machine) except -1:
    # The call of an old caller must not reset a scalar, so it takes the long way.
    return 0 if _matches(transaction, machine, transaction.lacked is None) else transaction.accept_attributes(machine)


cdef inline int _start_from_attributes(TableTransaction transaction, machine) except -1:
    """A unit test may assign attributes between two calls. A journal would miss that, so it is taken back there."""
    if transaction.journal is None:
        return _save_attributes(transaction, machine)
    return transaction.reset_attributes(machine)


cdef int _write_attributes(TableTransaction transaction, machine) except -1:
    """Saves the attributes, and writes the changed ones to the journal. After an exception, the earlier ones stay saved."""
    cdef list names = transaction.names, values = transaction.values[:]
    cdef dict kept = transaction.kept, before = None
    cdef Py_ssize_t at
    try:
        _save_attributes(transaction, machine)
        if transaction.names is not names:
            before = dict(zip(names, values))
        for at in range(len(transaction.names)):
            name, value = transaction.names[at], transaction.values[at]
            if value is not (values[at] if before is None else before.pop(name, MISSING)):
                transaction.journal.assign(name, _attribute_bytes(transaction, machine, name, value))
        for name in before or ():
            transaction.journal.assign(name, None)
    except BaseException:
        transaction.names, transaction.values, transaction.kept = names, values, kept
        raise
    return 0


cdef bytes _attribute_bytes(TableTransaction transaction, machine, name, value):
    if is_scalar(value):
        return transaction.codec.write_row(<PyObject *>value, None)
    try:
        data = transaction.kept.get(name) or transaction.codec.encode_row(value)
        transaction.codec.read_row(data)        # each later leader must read it, before it can run any command
    except (Unstorable, Malformed, MissingResource) as error:
        raise TypeError(f"{type(machine).__name__}.{name} could not be read back: {error}. Store another value") from None
    return data


cdef dict _with_hidden(TableTransaction transaction, owner, dict attributes):
    """Returns the new bytes of the attributes that may have hidden values."""
    cdef dict kept = {}, saved = transaction.saved()
    cdef dict moved = {name: transaction.origins[id(value)][1] for name, value in attributes.items()
                       if id(value) in transaction.origins and value is not saved.get(name)}
    for name, before in (transaction.kept | moved).items():
        value = attributes.get(name, MISSING)
        is_same = value is saved.get(name, MISSING)     # an unreadable attribute is missing in both
        if not is_same and (value is MISSING or is_scalar(value)):
            continue
        try:
            kept[name] = before if is_same else transaction.codec.replacing(before, transaction.codec.encode_row(value))
        except Unstorable as error:
            raise VersionRefused(f"{owner}.{name} {error}") from None
    return kept


cdef tuple _new_items(tuple items, tuple old):
    """Leaves out the items that were checked in `old`, if they have moved by at most one place. Encoding them would be slow."""
    cdef Py_ssize_t at, last = len(old) - 1
    return tuple([
        item for at, item in enumerate(items)
        if not (item is old[min(at, last)] or item is old[min(at + 1, last)] or item is old[min(at - 1, last)])
    ])


cdef int _check_immutable(TableTransaction transaction, owner, name, value, old) except -1:
    try:
        mutable = transaction.codec.mutable_parts(_new_items(value, old) if type(value) is type(old) is tuple and old else value)
    except Unstorable as error:
        raise TypeError(f"{owner}.{name}{path_to(error.value, value)} {error}") from None
    for part in mutable:
        raise TypeError(f"{owner}.{name}{path_to(part, value)} is a {type(part).__name__}. {transaction.refusal(name, value)}")
    return 0
