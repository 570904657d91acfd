"""The built-in calls of each typed class, which read and change its rows for :class:`paxos.Tables`.

They take the paths of ordinary queries and commands, but belong to no schema. Their names begin with ``@``, as no method's can.
A call has the stored name of its table, because the node may run another release. An attribute counts as a table with one row.

The *stored name* is the name in the data, which stays when the code renames a table. ``change`` is a compare-and-swap: a read
returns a checksum with each row, and a change names the checksum that it expects.
"""

from collections.abc import Callable, Iterator
from datetime import datetime
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import Any, Final

from paxos.errors import InvalidValue, PaxosError, RowChanged, VersionRefused
from paxos.machine._calls import Query
from paxos.machine.calls import BUILT_IN_MARK, Command
from paxos.machine.inspection import annotated_names
from paxos.typed.codec._shapes import row_violation
from paxos.typed.codec.annotations import Annotations
from paxos.typed.codec.caching import cached
from paxos.typed.codec.call_codec import MOST_ROW_LEVELS, CallCodec
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.codec.texts import path_text, with_class
from paxos.typed.commands import CommandMethod, QueryMethod
from paxos.typed.declarations import rules_of
from paxos.typed.methods import Method, Signature
from paxos.typed.tables._keys import decode_key, has_datetimes
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS, store_of
from paxos.typed.tables.attributes import is_absent
from paxos.typed.tables.index import IndexSpec, IndexView
from paxos.typed.tables.pins import pins_of
from paxos.typed.tables.table import stored_page
from paxos.typed.tables.view import view_of

#: An answer ends with the row that reaches one of these limits. A longer query would hold up the node.
PAGE_BYTES: Final = 1 << 18
MOST_PAGE_ROWS: Final = 1000
#: An import has checked the depth of its rows. The page around them adds levels, and so does pydantic's set of fields.
_MOST_PAGE_LEVELS: Final = MOST_ROW_LEVELS + 4
#: The end of the one problem of an import that ``overwrite`` resolves.
HAS_OTHER_VALUE: Final = "exists with another value"
#: A transaction raises these for a bad key or row. That is a mistake of the operator, so it raises no alarm.
_MISTAKES: Final = TypeError, ValueError, OverflowError

#: A key, its row, the checksum of the stored row, its key in the index that has found it, and why the row is left out.
Found = tuple[Any, Any, bytes, Any, str]
#: Bytes name a pin. None asks for the present rows, but only if one answer has them all. Otherwise the answer has the number of
#: an instance, which asks a node to pin that state or a later one.
Moment = bytes | int | None


def recipe_of(owner: type, name: str) -> type | None:
    """Returns the recipe to which a table or an attribute belongs, if any."""
    recipes = [base for base in owner.__mro__ if base.__module__.startswith("paxos.recipes.")]
    return next((base for base in recipes if name in annotated_names(base)), None)


def row_checksum(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


def keys_text(key_type: object, spec: IndexSpec | None) -> str:
    """Describes the bytes and the order of the keys of a table, or of its index."""
    return repr((key_type, spec and (spec.key_type, spec.unique)))


def _encoding_of(owner: type, recorded: bytes, keys: str) -> bytes:
    """Classes with one *encoding* read the same from stored bytes. It is empty unless the class has the whole schema."""
    try:
        view = view_of(owner, recorded)
    except TypeError:  # a caller's class has given a name another type
        return b""
    return b"" if view.has_changed or view.recorded != recorded else row_checksum(keys.encode() + recorded)


encoding_of: Callable[[type, bytes, str], bytes] = lru_cache(maxsize=1024)(_encoding_of)


def split_page(
    stored: list[bytes], key_type: object, spec: IndexSpec | None, decode: Callable[[Any, bytes], Any] = decode_key
) -> Iterator[tuple[Any, Any, bytes, bytes]]:
    """Yields the key of each row, its key in the index, and the bytes of its key and of itself."""
    parts = iter(stored)
    for first in parts:
        if spec is None:
            yield decode(key_type, first), None, first, next(parts)
        else:
            values, key = decode(spec.key_type, first), decode(key_type, encoded := next(parts))
            yield key, spec.key_of(values) if spec.unique else (*values, key), encoded, next(parts)


class _Table:
    def __init__(self, machine: object, name: str) -> None:
        self.rows = getattr(machine, name)
        self.store = store_of(self.rows)
        self.encoded = self.store.encoded
        self.get, self.delete = self.rows.get, self.rows.__delitem__

    def why_unreadable(self, key: object) -> str:
        why = self.store.why_unreadable(key)
        return why and self.location(key) + why

    def put(self, key: object, value: object) -> None:
        if self.store.has_only_unknown_classes(key):
            del self.rows[key]  # a plain assignment would be refused. This row has no hidden field that it should keep
        self.store.put(key, value)

    def location(self, key: object) -> str:
        return self.store.location(self.encoded(key))

    def stored(self, key: object) -> bytes | None:
        return self.store.rows.get(self.encoded(key))

    def sorted_by(self, index: str) -> Any:
        """Returns an index of the table, or for "" the table itself."""
        if index and index not in self.store.specs:
            raise VersionRefused(f"{self.store.name} has no index {index:.80} at this node. Deploy your release first")
        return IndexView(self.store, index) if index else self.rows

    def present(self, index: str) -> list[Rows]:
        """Returns the rows, and the entries of an index."""
        return [self.store.rows, self.store.entries(self.store.specs[index]).rows] if index else [self.store.rows]

    def decoded(self, index: str, stored: list[bytes], lenient: bool) -> list[Found]:
        store, spec, found = self.store, self.store.specs.get(index), list[Found]()
        for key, index_key, encoded, data in split_page(stored, store.key_type, spec, store.decoded_key):
            why = store.check.violation(data) if lenient and store.check is not None else ""
            row = None if why else store.fetch(encoded, data)
            found.append((key, row, row_checksum(data), index_key, why and store.location(encoded) + why))
        return found

    def key_for(self, index: str, key: Any) -> Any:
        """Returns the key in the table for a key that :meth:`sorted_by` has."""
        if not index:
            return key
        if not (spec := self.store.specs[index]).unique:
            return key[-1]
        return decode_key(self.store.key_type, self._holders(index, (key,) if spec.has_bare_keys else key)[0])

    @cached_property
    def _colliding(self) -> list[IndexSpec]:
        return [each for each in self.store.specs.values() if each.unique or any(map(has_datetimes, each.key_type))]

    def collision(self, key: object, row: object) -> str:
        """Says why an index cannot have this row beside the others, or returns ""."""
        for spec in self._colliding:
            values = spec.values_in(row)
            if spec.unique and None in values:
                continue
            zones = self.store.entries(spec).rows.zones
            for at, value in enumerate(values):
                if isinstance(value, datetime) and zones[2 * at + (value.tzinfo is None)]:
                    return f"{spec.title} sorts by {spec.fields[at]}. Give it a time zone exactly if the stored rows have one"
            for other in self._holders(spec.name, values) if spec.unique else ():
                if other != self.encoded(key):
                    return f"{spec.title} is unique, and {self.store.location(other)} has {spec.key_of(values)!r:.100}"
        return ""

    def _holders(self, index: str, values: tuple[object, ...]) -> list[bytes]:
        entries = self.store.entries(self.store.specs[index])
        head = entries.head(values)
        return [] if head is None else entries.keys_at(head)


class _Attribute:
    def __init__(self, machine: object, name: str) -> None:
        self._machine, self._name, self._owner = machine, name, type(machine)
        self._transaction = TRANSACTIONS[id(machine)]

    def location(self, key: object) -> str:
        return f"{self._owner.__name__}.{self._name}"

    def encoded(self, key: object) -> bytes:
        if key is not None:
            raise TypeError(f"{self.location(key)} is an attribute, so it takes no key")
        return b""

    def stored(self, key: object) -> bytes | None:
        """Returns the same bytes in each release. They are empty while the attribute has its recorded default."""
        self.encoded(key)
        if not (self.why_unreadable(key) or hasattr(self._machine, self._name)):
            return None
        return _assigned(self._machine).get(stored_name(self._owner, self._name), b"")

    def why_unreadable(self, key: object) -> str:
        return "" if self._name in vars(self._machine) else self._transaction.unreadable.get(self._name, "")

    def is_vacant(self) -> bool:
        return is_absent(stored_name(self._owner, self._name), _assigned(self._machine))

    def get(self, key: object) -> object:
        return getattr(self._machine, self._name)

    def put(self, key: object, value: object) -> None:
        if (violation := row_violation(rules_of(self._owner).attributes[self._name], value)) is not None:
            where = self.location(key) + path_text(violation.path)
            raise TypeError(f"{where} is {with_class(violation.value)}, but must be {violation.expected or 'a field'}")
        setattr(self._machine, self._name, value)

    def assign(self, value: object) -> None:
        """Like :meth:`put`, but even the present object counts. A transaction by itself notices only another one."""
        own, journal = vars(self._machine), self._transaction.journal
        if journal is not None and self._name in own and own[self._name] is value:
            journal.assign(self._name, self._transaction.codec.encode_row(value))
        self.put(None, value)

    def delete(self, key: object) -> None:
        raise TypeError(f"{self.location(key)} is an attribute, so it cannot be deleted. Put another value")

    def collision(self, key: object, row: object) -> str:
        return ""


def _assigned(machine: object) -> dict[str, bytes]:
    transaction = TRANSACTIONS[id(machine)]
    return transaction.hidden.assigned if transaction.journal is None else transaction.journal.assigned_attributes()


def _are_equal(machine: object, one: object, other: object) -> bool:
    encode = TRANSACTIONS[id(machine)].codec.encode_row  # a row may lack __eq__, or have a NaN
    return encode(one) == encode(other)


@cached
def _names_in_code(owner: type) -> dict[str, str]:
    return {stored_name(owner, each): each for each in rules_of(owner).hints}


def _part(machine: object, stored: str, *, to_change: bool = False) -> _Table | _Attribute:
    owner = type(machine)
    if (name := _names_in_code(owner).get(stored)) is None:
        raise VersionRefused(f"{owner.__name__} has no {stored:.80} at this node. Deploy your release first")
    if to_change and (recipe := recipe_of(owner, name)):
        raise TypeError(
            f"{owner.__name__}.{name} belongs to the recipe {recipe.__name__}. Use the calls of that recipe"
        )
    return _Table(machine, name) if name in TRANSACTIONS[id(machine)].tables else _Attribute(machine, name)


def _table(machine: object, stored: str) -> _Table:
    if isinstance(part := _part(machine, stored), _Attribute):
        raise TypeError(f"{part.location(None)} is an attribute, and no table. Read it with get()")
    return part


# -- the calls. A ``lenient`` read also finds the rows that this class cannot read, but leaves out their values


def get(machine: object, table: str, index: str, key: Any, lenient: bool) -> Found | None:
    index_key = None
    if index:
        indexed = _table(machine, table)
        if key not in indexed.sorted_by(index):
            return None
        key, index_key = indexed.key_for(index, key), key
    part = _part(machine, table)
    if (data := part.stored(key)) is None:
        return None
    why = part.why_unreadable(key) if lenient else ""
    return key, None if why else part.get(key), row_checksum(data), index_key, why


def page_at(
    machine: Any, table: str, index: str, bounds: dict[str, Any], limit: int | None, moment: Moment, encoding: bytes,
    last: list[Any], lenient: bool,
) -> tuple[list[bytes], list[Found], bytes, Moment] | None:  # fmt: skip
    """Returns the next of ``limit`` rows at a moment, or None if this node cannot show that moment.

    The rows come as stored bytes if the caller's ``encoding`` is that of this node, and otherwise decoded. Then come the recorded
    schema, if it may help the caller to the encoding, and the moment for the next call. That is None after the last row.
    If the range of an index follows a row, ``last`` has the key of that row in its table.
    """
    part, pins, state = _table(machine, table), pins_of(machine), TRANSACTIONS[id(machine)].hidden
    mapping, present = part.sorted_by(index), part.present(index)
    keys = keys_text(part.store.key_type, part.store.specs.get(index))
    checksum = row_checksum(repr((table, index, keys, [each.checksum for each in present])).encode())
    rows = pins.rows_at(pin := moment if isinstance(moment, bytes) else b"")
    lacks_pin = pin and not rows and not pin.startswith(checksum)
    if lacks_pin and lenient:  # only after a refusal does a client go on to its next node
        raise VersionRefused(f"{table} has changed during this read, and this node lacks its earlier rows. Begin again")
    if lacks_pin or (isinstance(moment, int) and machine.paxos.instance < moment):
        return None
    after_row = part.encoded(last[0]) if last and part.store.specs[index].unique else None
    most_rows = min(limit or MOST_PAGE_ROWS, MOST_PAGE_ROWS)
    stored, has_more = stored_page(mapping, bounds, rows or present, most_rows, PAGE_BYTES, after_row=after_row)
    own_encoding = encoding_of(type(machine), state.recorded, keys)
    is_known = bool(own_encoding) and encoding == own_encoding
    recorded = state.recorded if moment is None and own_encoding and not is_known else b""
    has_more = has_more and len(stored) // (3 if index else 2) != limit
    if moment is None and has_more:
        return [], [], recorded, machine.paxos.instance
    found = [] if is_known else part.decoded(index, stored, lenient)
    if not has_more:
        pins.end(pin)
    return stored if is_known else [], found, recorded, pins.keep(pin, checksum, present) if has_more else None


def count(machine: object, table: str, index: str) -> int:
    return len(_table(machine, table).sorted_by(index))


def change(machine: object, changes: list[tuple[str, Any, bytes | None, bool, Any]]) -> None:
    """A change has a table, a key, the checksum of the expected row or None, whether it deletes, and the new row."""
    parts: dict[str, _Table | _Attribute] = {}
    seen = set()
    for table, key, expected, deletes, value in changes:
        part = parts[table] = parts.get(table) or _part(machine, table, to_change=True)
        if (place := (table, part.encoded(key))) in seen:
            raise ValueError(f"{part.location(key)} has two changes. Combine them into one")
        seen.add(place)
        data = part.stored(key)
        if expected != (None if data is None else row_checksum(data)):
            what = "exists already" if expected is None else "was deleted" if data is None else "has another value now"
            raise RowChanged(f"{part.location(key)} {what}. Nothing was changed. Read it again, and make a new change")
        if deletes:
            part.delete(key)
        else:
            part.put(key, value)


def load(
    machine: object, table: str, rows: list[tuple[Any, Any]], overwrite: bool, dry: bool, assign: bool
) -> tuple[int, int, int, tuple[int, str] | None]:
    """Stores a page of an import. :class:`paxos.api.tables.Loaded` describes the result."""
    part, new, replaced = _part(machine, table, to_change=True), list[Any](), list[Any]()
    for position, (key, value) in enumerate(rows):
        try:
            data = part.stored(key)
            if data is not None and not part.why_unreadable(key) and _are_equal(machine, part.get(key), value):
                continue
            is_new = data is None if isinstance(part, _Table) else part.is_vacant()
            problem = part.collision(key, value)
        except _MISTAKES as error:
            return 0, 0, 0, (position, str(error))
        if problem or not (is_new or overwrite):
            return 0, 0, 0, (position, problem or f"{part.location(key)} {HAS_OTHER_VALUE}")
        (new if is_new else replaced).append((key, value))
    if assign and isinstance(part, _Attribute):
        [(_, value)] = rows
        part.assign(value)
    else:
        for key, value in new + replaced:
            part.put(key, value)
    if dry:  # only a stored row meets the fields and the indexes of other releases
        TRANSACTIONS[id(machine)].rehearse(machine)
    return len(new), len(replaced), len(rows) - len(new) - len(replaced), None


@cached
def add_table_calls(owner: type) -> dict[str, Callable[..., Any]]:
    """Lets a class accept the calls above. Returns the function that makes each of them, by its name."""
    rules, makers = rules_of(owner), {}
    # Unlike the arguments of commands, a row may have subclasses.
    for_rows, for_import = CallCodec(rules.results, MOST_ROW_LEVELS), CallCodec(rules.results, _MOST_PAGE_LEVELS)
    raises = RowChanged, *_MISTAKES
    queries = QueryMethod(get), QueryMethod(page_at), QueryMethod(count)
    for each in (*queries, CommandMethod(change, raises), CommandMethod(load, raises)):
        name = BUILT_IN_MARK.decode() + each.function.__name__
        method_class, calls, makes = (
            (Method, rules.queries, Query) if each.is_query else (_Changing, rules.commands, Command)
        )
        codec = for_import if each.function is load else for_rows
        method = method_class(owner, name, each, Signature(owner, name, each, Annotations()), codec, rules.readers)
        calls.built_in[name], makers[each.function.__name__] = method, method.maker(makes)
    return makers


class _Changing(Method):
    """A built-in command. Its caller gets InvalidValue for each bad key or row."""

    def _decode_outcome(self, data: object) -> Any:
        try:
            return super()._decode_outcome(data)
        except PaxosError:
            raise
        except _MISTAKES as error:
            raise InvalidValue(f"{error}. Nothing was changed") from None
