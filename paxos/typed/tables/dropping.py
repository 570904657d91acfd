"""Counts and removes the values of stored names in the state of one group, without any class (rule 90).

A name is ``coupons`` for an attribute or a table, and ``Order.note`` for a field. A dropped field becomes a placeholder in its
form, which keeps its place and its tag. So no later field can read its values, and a sweep can remove them in pages.

A *drop* is an operator's order to delete these values. The *form* of a class is the recorded order of its fields, with their
first defaults; see row_codec.py. A *sweep* rewrites the rows of a table without the dropped values. The *layout* is the stored
schema, and a *union* has the names of all releases.
"""

import functools
import json
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from paxos.typed.codec._values import NO_VALUE
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import FIELDS_SET
from paxos.typed.tables.names import FIELD, ROOT, TYPED_DICT, Names
from paxos.typed.tables.row_codec import DROPPED_MARK, BareCodec, Form, class_id
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded

if TYPE_CHECKING:
    from paxos.group.system.records import Drop

#: A page of a count ends after so many bytes. It then takes a few milliseconds.
COUNT_PAGE_BYTES: Final = 16 << 10


def full_name(class_name: str, part: str) -> str:
    return part if class_name == ROOT else f"{class_name}.{part}"


def title_of(kind: str, machines: Collection[int], machine: int, name: str) -> str:
    """Returns a name as operators write it, such as ``shop:Order.note``. Among several state machines, it ends with ``@2``."""
    title = f"{kind}:{name}" if kind else name
    return f"{title}@{machine}" if len(machines) > 1 else title


def droppable(names: Names) -> set[str]:
    """Returns the attributes, tables and fields. The bytes of a dict do not show its class, so a TypedDict has none."""
    found = names[ROOT].parts.keys() - {ITEMS}
    for class_name, each in names.items():
        if each.sort != TYPED_DICT:
            found |= {full_name(class_name, name) for name, part in each.parts.items() if part.sort == FIELD}
    return found


def state_names(names: Names) -> set[str]:
    """Like :func:`droppable`, without the classes that only calls and events have."""
    return droppable({name: each for name, each in names.items() if each.in_state})


def holders_of(names: Names, class_name: str) -> set[str]:
    """Returns the attributes and tables whose annotations lead to a class."""
    found, classes = set(), [class_name]
    for inner in classes:  # the list grows
        with_bases = [inner, *(trait for trait in names[inner].traits if trait in names)]
        mention = re.compile(rf"(?<![\w.'])({'|'.join(map(re.escape, with_bases))})(?![\w.'])")
        for outer, each in names.items():
            parts = {name for name, part in each.parts.items() if mention.search(part.type)}
            if outer == ROOT:
                found |= parts - {ITEMS}
            elif parts and outer not in classes:
                classes.append(outer)
    return found


def names_without(names: Names, dropped: Collection[str]) -> Names:
    """Returns a union without some names, and without each TypedDict that only they have held."""
    left = {}
    for class_name, each in names.items():
        parts = {name: part for name, part in each.parts.items() if full_name(class_name, name) not in dropped}
        left[class_name] = replace(each, parts=parts)
    dicts = [name for name, each in names.items() if each.sort == TYPED_DICT and holders_of(names, name)]
    return {name: each for name, each in left.items() if name not in dicts or holders_of(left, name)}


class Sweeper:
    """Finds the values of some fields in rows, at any depth. A field at its first default has no stored value."""

    def __init__(self, forms: Mapping[str, Form], names: Collection[str]) -> None:
        self._names = names
        #: Only a row with one of these bytes can have such a value.
        self.marks = {class_id(name.rpartition(".")[0]) for name in names if "." in name}
        # Without defaults, an omitted field stays omitted, and so all other fields keep their bytes.
        bare = {}
        for class_name, form in forms.items():
            bare[class_name] = Form(form.base, {name: NO_VALUE if data else None for name, data in form.fields.items()})
        self._codec = BareCodec(bare)

    def swept(self, data: bytes, counts: Counter[str] | None = None) -> bytes:
        """Returns a row without these values, and adds them to ``counts``. Raises Malformed or MissingResource."""
        if not any(mark in data for mark in self.marks):
            return data
        objects: list[object] = []
        row, has_changed = self._codec.decode_row(data, objects), False
        for each in filter(stands_for, objects):
            class_name, fields = stands_for(each), vars(each)
            for field in [*fields]:
                if (name := full_name(class_name, field.partition(DROPPED_MARK)[0])) in self._names:
                    del fields[field]
                    has_changed = True
                    if counts is not None:
                        counts[name] += 1
            if fields.get(FIELDS_SET):
                has_changed |= self._sweep_fields_set(class_name, fields)
        return self._codec.encode_row(row) if has_changed else data

    def _sweep_fields_set(self, class_name: str, fields: dict[str, Any]) -> bool:
        """Pydantic's set of fields is stored by names, so it would also speak of a later field with this name."""
        before = json.loads(fields.pop(FIELDS_SET))
        if left := [name for name in before if full_name(class_name, name) not in self._names]:
            fields[FIELDS_SET] = json.dumps(left).encode()
        return len(left) < len(before)


@functools.lru_cache(maxsize=16)
def sweeper_for(recorded: bytes, names: frozenset[str]) -> Sweeper:
    return Sweeper(Recorded.decode(recorded).forms, names)


def count_values(state: StoredState, counts: Counter[str]) -> Iterator[None]:
    """Counts the values of the names in ``counts``. Yields after each page, so that the caller can pause."""
    sweeper, size = sweeper_for(state.recorded, frozenset(counts)), 0
    counts.update(counts.keys() & state.assigned.keys())
    for data in state.assigned.values():
        sweeper.swept(data, counts)
    for name, table in state.tables.items():
        if name in counts:
            counts[name] += table.rows.count
        for key, data in table.encoded() if sweeper.marks else ():
            sweeper.swept(data, counts)
            size += len(key) + len(data)
            if size >= COUNT_PAGE_BYTES:
                size = 0
                yield


def due_drops(state: StoredState, drops: Sequence[Drop], machine: int, group: int) -> list[Drop]:
    """Returns the drops that a state has not begun. Nobody has counted a newer group, which may come from a backup."""
    return [
        each for each in drops if each.machine == machine and group <= each.last_group and each.id not in state.drops
    ]


def tables_to_sweep(state: StoredState) -> int:
    return sum(state.cursor(table) is not None for table in state.tables)


def layout_after(state: StoredState, drops: Sequence[Drop]) -> bytes:
    """Returns the layout that begins these drops."""
    recorded, names = Recorded.decode(state.recorded), frozenset(each.name for each in drops)
    state = state._replace(drops=(*state.drops, *(each.id for each in drops)))
    if not (names := names & droppable(recorded.names)):
        return state.layout()
    for each in drops:
        state = state.with_schemas(each.kept)
    sweeper = sweeper_for(state.recorded, names)
    forms = {class_name: _form_without(class_name, form, names, sweeper) for class_name, form in recorded.forms.items()}
    tables = {name: table for name, table in state.tables.items() if name not in names}
    if sweeper.marks:
        tables = {name: table._replace(sweeps=table.sweeps + 1) for name, table in tables.items()}
    return state._replace(
        recorded=msgspec.msgpack.encode(replace(recorded, forms=forms, names=names_without(recorded.names, names))),
        defaults={name: sweeper.swept(data) for name, data in state.defaults.items() if name not in names},
        tables=tables,
        dropped=state.dropped | names,
    ).layout()


def _form_without(class_name: str, form: Form, names: Collection[str], sweeper: Sweeper) -> Form:
    fields: dict[str, bytes | None] = {}
    for position, (name, default) in enumerate(form.fields.items()):
        if full_name(class_name, name) in names:
            fields[f"{name}{DROPPED_MARK}{position}"] = None if default is None else NO_VALUE
        else:
            fields[name] = None if default is None else sweeper.swept(default)
    fillers = {
        name: sweeper.swept(data) for name, data in form.fillers.items() if full_name(class_name, name) not in names
    }
    return Form(form.base, fields, fillers)


def with_swept_attributes(state: StoredState) -> StoredState:
    """Returns a state whose attributes have no dropped value. They are small, so they need no backfill."""
    sweeper = sweeper_for(state.recorded, state.dropped)
    kept = {name: sweeper.swept(data) for name, data in state.assigned.items() if name not in state.dropped}
    return state._replace(assigned=kept)
