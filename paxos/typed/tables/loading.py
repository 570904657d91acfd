"""Gives a stored state to an object: to run commands on a copy, or to answer queries from the very rows (rule 85).

No stored value changes. Rows are read only if the new class allows less than the old one, or has a new index.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any, Final

from paxos.errors import error_text
from paxos.typed.codec._shapes import ABSENT, row_misfit
from paxos.typed.codec.caching import cached
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import EXTRA, describe, type_name
from paxos.typed.codec.errors import Malformed, MissingResource, Unstorable
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.codec.texts import path_text, path_to, with_class
from paxos.typed.declarations import rules_of
from paxos.typed.tables import class_indexes
from paxos.typed.tables._keys import decode_key
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS, RowStore
from paxos.typed.tables.binding import row_shapes
from paxos.typed.tables.chores import finish_chores
from paxos.typed.tables.enum_keys import keeps_keys, with_enums
from paxos.typed.tables.names import shapes_of
from paxos.typed.tables.row_codec import class_id
from paxos.typed.tables.stored import Stored, StoredState, stores_in
from paxos.typed.tables.view import View, view_of

_SCALARS: Final = type(None), bool, int, float, str, bytes
_WAY_OUT: Final = "Correct or delete the data with a command first, or let the class allow them"


@cached
def attribute_names(owner: type) -> dict[str, str]:
    """Returns the name in the code for the stored name of each attribute that is not a table."""
    return {stored_name(owner, name): name for name in rules_of(owner).hints if name not in describe(owner).tables}


def load(machine: object, state: StoredState) -> None:
    """Replaces the state of an object. Raises TypeError if the stored data do not fit its class. The object is then unusable."""
    owner: type = type(machine)
    view, transaction = view_of(owner, state.recorded), TRANSACTIONS[id(machine)]
    check, state = _Check(owner, view), state.copy()
    transaction.use(view.codec, view.has_changed)
    for name, store in stores_in(machine).items():
        check.table(name, store, state.tables.get(stored_name(owner, name)) or Stored(store.key_type, Rows()))
    if view.recorded != state.recorded or "" in state.classes or not transaction.has_node:
        tables = {stored_name(owner, name): store.key_type for name, store in stores_in(machine).items()}
        own = {name: each._replace(key_type=tables.get(name, each.key_type)) for name, each in state.tables.items()}
        extended = class_indexes.with_class(state._replace(recorded=view.recorded, tables=own), owner, "")
        state = state.laid_out(extended.layout())
        finish_chores(state)
    class_indexes.attach_tables(machine, state, writes=True)
    names = attribute_names(owner)
    try:
        _load_attributes(machine, names, state, check)
    except (Malformed, MissingResource) as error:
        raise TypeError(f"an attribute of {owner.__name__} cannot be read: {error}. {_WAY_OUT}") from None
    for each, name in names.items():
        if each in view.added and not hasattr(machine, name):
            raise TypeError(
                f"this group has no value for {owner.__name__}.{name}. Deploy a release that gives it a default"
            )
    transaction.hidden = state._replace(
        assigned={name: data for name, data in state.assigned.items() if name not in names},
        defaults={name: data for name, data in state.defaults.items() if name not in names},
    )


def _load_attributes(machine: object, names: dict[str, str], state: StoredState, check: _Check) -> None:
    owner: type = type(machine)
    transaction, own = TRANSACTIONS[id(machine)], vars(machine)
    values, codec, kept = state.defaults | state.assigned, transaction.codec, {}
    for name in names.values():
        own.pop(name, None)
    for stored in [each for each in values if each in names]:
        check.attribute(name := names[stored], data := values[stored])
        if stored in state.assigned or not hasattr(owner, name) or codec.encode_row(getattr(owner, name)) != data:
            own[name] = codec.decode_row(data)
        if type(own.get(name)) not in _SCALARS and any(mark in data for mark in codec.hiding):
            kept[name] = data
    for stored, name in names.items():
        if stored not in values and not hasattr(owner, name) and name in describe(owner).defaults:
            own[name] = describe(owner).defaults[name]()  # of a factory, as in a dataclass
    transaction.kept.clear()
    transaction.accept_attributes(machine)
    transaction.kept.update(kept)


def show(machine: object, state: StoredState) -> ShownAttributes:
    """Makes an object a view of a state. It reads no row, because a leader has checked them. Raises TypeError."""
    owner: type = type(machine)
    view = view_of(owner, state.recorded)
    TRANSACTIONS[id(machine)].use(view.codec, view.has_changed)
    class_indexes.attach_tables(machine, state, writes=False)
    attributes = ShownAttributes(machine, state.defaults)
    for name in attribute_names(owner):
        attributes.update(name, state.assigned.get(name))
    return attributes


class ShownAttributes:
    """The attributes of a view. It has no reference to the view itself, which would keep it alive for ever."""

    __slots__ = ("_defaults", "_names", "_own", "_title", "_transaction")

    def __init__(self, machine: object, defaults: dict[str, bytes]) -> None:
        owner: type = type(machine)
        self._own, self._transaction = vars(machine), TRANSACTIONS[id(machine)]
        self._names, self._title, self._defaults = attribute_names(owner), owner.__name__, defaults

    def update(self, stored: str, assigned: bytes | None) -> None:
        """Gives an attribute its assigned value, or else its stored default."""
        if (name := self._names.get(stored)) is None:
            return
        self._transaction.unreadable.pop(name, None)
        if (data := assigned or self._defaults.get(stored)) is None:
            self._own.pop(name, None)
            return
        try:
            self._own[name] = self._transaction.codec.decode_row(data)
        except Exception as error:  # for example, this host lacks a time zone. The node must still apply commits
            self._own.pop(name, None)
            self._transaction.unreadable[name] = (
                f"this node cannot read {self._title}.{name}: {error_text(error)}. Ask another node, or assign another value"
            )


def scans_rows(machine: object, state: StoredState) -> bool:
    """Whether :func:`load` may read many rows. Raises TypeError."""
    view = view_of(type(machine), state.recorded)
    for name, store in stores_in(machine).items():
        stored = state.tables.get(name := stored_name(type(machine), name))
        if stored is not None and stored.rows.count:
            if view.narrowed_classes or name in view.narrowed_parts:
                return True
    return False


class _Check:
    """Finds the stored values that do not fit the class ``owner``. The methods raise TypeError."""

    def __init__(self, owner: type, view: View) -> None:
        self._owner, self._view, self._shapes = owner, view, shapes_of(owner)
        self._marks = view.codec.with_defaults(map(class_id, sorted(view.narrowed_classes)))

    def _may_misfit(self, name: str) -> Callable[[bytes], bool] | None:
        """Returns a quick test for the bytes that need a check, or None if none do."""
        if stored_name(self._owner, name) in self._view.narrowed_parts:
            return lambda data: True
        return (lambda data: any(map(data.__contains__, self._marks))) if self._marks else None

    def attribute(self, name: str, data: bytes) -> None:
        if (may_misfit := self._may_misfit(name)) and may_misfit(data):
            is_default = getattr(self._owner, name, ABSENT) is None and data == self._view.codec.encode_row(None)
            if not is_default and (why := self._misfit(self._shapes.shape(rules_of(self._owner).hints[name]), data)):
                raise self._refusal(f"{self._owner.__name__}.{name}{why}")

    def table(self, name: str, store: RowStore, stored: Stored) -> bool:
        """Returns whether it has read any row."""
        if stored.key_type != store.key_type:
            raise TypeError(f"{store.name} is stored with another type of keys")
        if not keeps_keys(stored.key_type, store.key_type):
            self._refuse_rows(store, stored, _unknown_keys(store, stored))
        may_misfit, shape = self._may_misfit(name), row_shapes(self._owner)[name]
        if may_misfit is None or not any(map(may_misfit, itertools.chain.from_iterable(stored.rows.shares()))):
            return False
        found = ((key, self._misfit(shape, data)) for key, data in stored.encoded() if may_misfit(data))
        self._refuse_rows(store, stored, ((decode_key(store.key_type, key), why) for key, why in found if why))
        return True

    def _refuse_rows(self, store: RowStore, stored: Stored, misfits: Iterator[tuple[object, str]]) -> None:
        if (first := next(misfits, None)) is not None:
            key, why = first
            count = 1 + sum(1 for _ in misfits)
            raise self._refusal(
                f"{count:,} of {stored.rows.count:,} rows of {store.name} would not fit. "
                f"For example, {store.name}[{key!r:.500}]{why}"
            )

    def _refusal(self, why: str) -> TypeError:
        return TypeError(". ".join([why, *self._view.advice, _WAY_OUT]))

    def _misfit(self, shape: Any, data: bytes) -> str:
        """Returns the path to a part that does not fit, and the reason. Returns an empty text if the value fits."""
        codec, objects = self._view.codec, list[object]()
        try:
            row = codec.decode_row(data, objects)
            codec.encode_row(row)  # finds the stand-ins
        except Malformed as error:
            return f" cannot be read: {error}"
        except Unstorable as error:
            name = stands_for(error.value)
            return path_to(error.value, row) + (f" needs {name}, which this code lacks" if name else f" {error}")
        if (found := row_misfit(shape, row)) is not None:
            return _reason(found)
        for each in objects:  # the shape does not look into Any
            if type_name(type(each)) in self._view.narrowed_classes and (why := self._object_misfit(each)):
                return path_to(each, row) + why
        return ""

    def _object_misfit(self, value: Any) -> str:
        kind: type = type(value)
        if (found := self._shapes.object_misfit(value)) is not None:
            return _reason(found)
        for name in self._view.validated_fields.get(type_name(kind), ()):
            if (found := row_misfit(self._shapes.annotated(kind, name), getattr(value, name, ABSENT))) is not None:
                return f".{name}{_reason(found)}"
        if hasattr(kind, EXTRA) and (both := describe(kind).fields.keys() & (getattr(value, EXTRA, None) or ())):
            return f" has the extra {min(both)}, which a field of that name would hide"
        return ""


def _reason(found: Any) -> str:
    if found.expected is None:
        return f"{path_text(found.path)} is not a field of {type(found.value).__name__}"
    if found.value is ABSENT:
        return f"{path_text(found.path)} is missing, and the field has no constant default"
    return f"{path_text(found.path)} is {with_class(found.value)}, but must be {found.expected}"


def _unknown_keys(store: RowStore, stored: Stored) -> Iterator[tuple[object, str]]:
    """Yields each key with a member that its enum no longer has. The key has texts in the place of members."""
    as_texts = with_enums(stored.key_type, lambda each: each.with_texts())
    for key, _ in stored.encoded():
        try:
            decode_key(store.key_type, key)
        except ValueError:
            yield decode_key(as_texts, key), " has a key with a member that this code lacks"
