"""Converts a state from old code to new code by matching names and filling in defaults. The numbered conversions do the rest.

The old object is first written as bytes. So a node that has the old code gets the same state as a node that has only a
checkpoint, and the old object stays unchanged.
"""

from __future__ import annotations

import copy
import enum
import inspect
import re
import reprlib
import traceback
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from paxos.errors import error_repr
from paxos.machine.codec._checksum import ChecksumWalk
from paxos.machine.codec._objects import attributes
from paxos.machine.codec.classes import describe, is_immutable, type_name
from paxos.machine.codec.errors import Malformed, Undeclared, Unstorable
from paxos.machine.codec.hints import annotated_names
from paxos.machine.codec.ordered_set import OrderedSet
from paxos.machine.codec.texts import brief, parts_of, path_to
from paxos.machine.deploy.comparison import ABSENT, Comparison, Counts
from paxos.machine.deploy.old_state import OldReader, OldWriter, Unset, can_hold, fill
from paxos.machine.deploy.old_tables import Drafts, OldTable
from paxos.machine.deploy.route import refuse
from paxos.machine.deploy.schema_changes import ANY, Changes, Obstacle, item_shapes, undeclared
from paxos.machine.deploy.steps import Steps, names_of, written_names
from paxos.machine.inspection import of_library
from paxos.machine.state import StateSpec, next_piece
from paxos.machine.statemachine import SnapshotReader
from paxos.machine.tables._transaction import TRANSACTIONS
from paxos.machine.tables.stored import pinned, read_tables, tables_in
from paxos.machine.tables.table import Table


def convert(
    old: tuple[object, StateSpec] | SnapshotReader,
    schema: Mapping[str, str],
    machine: Any,
    after: StateSpec,
    steps: Steps,
    *,
    trial: bool = False,
) -> Counts:
    """Gives a new object the state from the old object, or from the output of :meth:`StateSpec.write`. ``schema`` is the old one.

    ``steps`` has at most one method. A reverse runs on the old object, which must be a copy. A ``trial`` compares the states,
    and so does each conversion from or to a class with tables. Returns the counts of that comparison.

    Raises TypeError if a value would be lost or cannot be stored, ValueError if the bytes do not fit, and whatever
    a conversion raises. ``machine`` is then unusable. Otherwise the caller must call its ``after_restore``.
    """
    conversion = _Conversion(old, schema, machine, after, steps, trial)
    try:
        return conversion.run()
    except Malformed as error:
        raise ValueError(
            f"the stored state does not fit this code of {type(machine).__name__}: {error}"
        ) from error.__cause__
    finally:
        vars(conversion).clear()  # its readers form cycles, and whole states must not wait for the garbage collector


class _Conversion:
    """One call of :func:`convert`. In a conversion, `old` is the *source* and `self` is the *target*. A reverse swaps them."""

    def __init__(
        self,
        old: tuple[object, StateSpec] | SnapshotReader,
        schema: Mapping[str, str],
        machine: Any,
        after: StateSpec,
        steps: Steps,
        trial: bool,
    ) -> None:
        self._machine, self._after, self._steps, self._initial = machine, after, steps, attributes(machine)
        self._newer = old if isinstance(old, tuple) and steps.down else None
        #: The class that has the method, the method's name, and its names for the two states.
        self._owner, self._step = type(self._newer[0] if self._newer else machine), "".join(steps.up + steps.down)
        self._source, self._target = ("self", "old") if steps.down else ("old", "self")
        self._names = names_of(self._owner, self._step) if self._step else None
        if isinstance(old, tuple):
            self._pieces, self._tables = (writer := OldWriter(old[1])).pieces(old[0]), pinned(old[0])
            schema = {**dict(undeclared(writer.undeclared)), **schema}
        self._schema, self._changes = schema, Changes(schema, after, steps.drop, self._names, by_rows=not steps.up)
        if not isinstance(old, tuple):
            more = partial(next_piece, old, type(machine).__name__)
            self._pieces, self._tables = [*iter(more, b"")], read_tables(more) if self._changes.old_tables else {}
        self._root, self._compares = self._changes.old[""], trial or bool(self._tables or tables_in(machine))
        self._stand_ins: dict[type, str] = {}
        #: The attributes of the inherited recipes, and a function that yields their values, jobs and effects.
        self._inherited = {name for base in filter(of_library, type(machine).__mro__) for name in annotated_names(base)}
        self._items: Callable[[], Iterable[object]] = getattr(machine, "_paxos_items", tuple)

    def run(self) -> Counts:
        machine, changes, root = self._machine, self._changes, self._root
        self._refuse(changes.obstacles)
        newer = self._newer[1] if self._newer else None
        reader = OldReader(changes, self._after, lambda *got: self._take(reader, *got), self._stand_ins, newer)
        self._read(reader)
        self._refuse(changes.obstacles)
        carried = {name: each for name, each in root.moved(self._tables).items() if name not in root.unset}
        for name in carried.keys() - tables_in(machine).keys():
            fill(machine, {name: self._as_dict(name, carried[name].decoded(name, reader))})
        drafts, method = Drafts(machine, carried, reader), getattr(self._owner, self._step, None)
        with drafts.in_use():
            if method is not None:
                self._call(method)
        final = reader.final()
        untouched = drafts.finish(changes, final, self._leftover)
        self._check_drops(reader)
        if self._step or self._stand_ins or changes.changed:
            self._settle(reader, final)
        if id(machine) in TRANSACTIONS:
            TRANSACTIONS[id(machine)].accept_attributes(machine)
        return self._compare(untouched) if method is not None and self._compares else {}

    def _refuse(self, obstacles: list[Obstacle]) -> None:
        refuse(obstacles, self._changes, self._owner, self._step)

    # -- reading the old state

    def _read(self, reader: OldReader) -> None:
        reader.read_state(self._machine, partial(next, iter(self._pieces), b""))

    def _take(self, reader: OldReader, target: object, stored: dict[str, Any]) -> None:
        """Fills in the attributes of the new object, or of another object of its class within the state."""
        machine, root, kind = self._machine, self._root, type(self._machine)
        if target is not machine:
            values = reader.moved("", reader.other_defaults(root, kind) | stored)
            fill(target, copy.deepcopy(self._initial, {id(machine): target}) | values)
            return
        own = {*root.moved(reader.other_defaults(root, kind) | stored), *root.unset}
        found = reader.moved("", reader.defaults(root) | stored)
        for name in [each for each in found if each not in root.unset]:
            if why := surprise(self._changes, kind, name, found[name], self._initial.get(name)):
                found[name] = Unset(name)
                if name not in root.named or name not in self._changes.attributes:
                    self._changes.obstacles.append(Obstacle("", name, why))
                    del found[name]
        kept = [each for each in found if each in self._initial or (each in own and not each.startswith("__pydantic_"))]
        fill(machine, {name: found[name] for name in kept})

    def _as_it_was(self) -> Any:
        """Returns a new copy of the old state, as a record. Its objects have the new classes if they need no conversion."""

        def take(target: object, stored: dict[str, Any]) -> None:
            fill(waiting.pop() if target is self._machine else target, reader.defaults(self._root) | stored)

        reader = OldReader(Changes(self._schema, self._after), self._after, take, self._stand_ins)
        record = reader.record("", self._owner.__name__)()
        waiting = [record]  # `take` must not keep the record alive
        self._read(reader)
        fill(record, {name: OldTable.of(f"old.{name}", each, reader) for name, each in self._tables.items()})
        return record

    def _as_dict(self, name: str, rows: Mapping[Any, Any]) -> object:
        """Returns the rows of a former table, in the sort of dict that the new object begins with."""
        initial = self._initial.get(name)
        made: Any = copy.copy(initial) if type(initial) in (defaultdict, Counter, OrderedDict) else {}
        made.clear()
        made.update(rows)
        return made

    # -- the user's method

    def _call(self, method: Callable[[Any, Any], object]) -> None:
        machine = self._machine
        items = self._items() if any(each.unset for each in self._changes.old.values()) else ()
        if self._changes.items or any(type(part) is Unset for each in items for part in _within([each])):
            # upgrade_items has no way to look up an item in `old`, so it gets the items as they were.
            for name, old in vars(self._as_it_was()).items():
                if name in self._inherited and name in self._tables:
                    getattr(machine, name).update(old)
        source = self._newer_state(*self._newer) if self._newer else self._as_it_was()
        before = self._values_of(machine)
        unset = [name for name, value in before.items() if type(value) is Unset]
        check_source = self._watch(source, {name: before[name] for name in before if name not in unset})
        if self._newer:
            classes = {name: each for name, each in self._earlier_classes(self._newer[1]) if not hasattr(machine, name)}
            vars(machine).update(classes)
            _run(method, source, machine)
            for name in classes:
                del vars(machine)[name]
        else:
            _run(method, machine, source)
        check_source()
        self._check_attributes(before, unset)

    @staticmethod
    def _values_of(state: object) -> dict[str, Any]:
        return attributes(state) | {name: vars(state).get(name) for name in tables_in(state)}

    def _newer_state(self, newer: object, state: StateSpec) -> object:
        reader = OldReader(Changes(self._schema, state), state, fill)
        vars(newer).update({name: OldTable.of(f"self.{name}", each, reader) for name, each in self._tables.items()})
        return newer

    def _earlier_classes(self, newer: StateSpec) -> Iterator[tuple[str, object]]:
        """Yields the names such as ``old.Order``. They prefer the newer classes, as :class:`OldReader` does."""
        own: dict[str, Any] = {type_name(kind): kind for kind in newer.stored.classes}
        for kind in self._after.stored.classes:
            same = own.get(type_name(kind))
            if issubclass(kind, enum.Enum) and (members := getattr(same, "__members__", None)):
                has_all = members.keys() >= kind.__members__.keys()
                yield kind.__name__, same if has_all else _Members(kind, members)
            else:  # validation would refuse the objects of the newer classes
                yield kind.__name__, getattr(kind, "model_construct", kind)

    def _watch(self, source: object, filled: Mapping[str, object]) -> Callable[[], None]:
        """Returns a function that raises TypeError if the method has mistaken the source for the target."""
        given, renamed = self._values_of(source), self._root.renamed

        def refusal(name: str) -> str:
            return (
                f"{self._step} changes {self._source}.{name}, which is read-only, so the change has no effect. Change "
                f"{self._target}.{renamed.get(name, name)}, or a copy from copy.deepcopy()"
            )

        tables = {name: each for name, each in given.items() if isinstance(each, OldTable)}
        carried = {
            old: filled[new] for new, old in self._root.moved({each: each for each in given}).items() if new in filled
        }
        for name, table in tables.items():
            table.guard(refusal(name), rows=name in carried)
        others = [each for each in carried if self._compares and each not in tables and not each.startswith("__pyd")]
        checksums = {name: self._checksum(given[name]) for name in others}
        twins = [*_twins([(given[name], carried[name]) for name in others])]

        def check() -> None:
            for table in tables.values():
                table.check()
            for name, value in self._values_of(source).items():
                if value is not given.get(name) or (name in checksums and self._checksum(value) != checksums[name]):
                    raise TypeError(refusal(name))
            held = {*map(id, _within([self._machine]))} if twins else ()
            for old, new in twins:
                if id(old) in held and id(new) in held and not is_immutable(old):
                    first, second = (f"{self._target}{path_to(each, self._machine)}" for each in (old, new))
                    raise TypeError(
                        f"{first} comes from `{self._source}`, so it is only a copy of {second}, and would miss its later "
                        f"changes. Take it from `{self._target}`. If you want a copy, use copy.deepcopy()"
                    )

        return check

    def _checksum(self, value: object) -> int:
        walk = ChecksumWalk(self._machine, 1 << 62, exact=False)
        walk.enter(self._machine)
        return walk.whole(value)

    # -- checks of the result

    def _check_attributes(self, before: Mapping[str, object], unset: list[str]) -> None:
        machine, kind = self._machine, type(self._machine)
        for name, value in (now := self._values_of(machine)).items():
            if name not in before and name not in self._changes.attributes and not hasattr(kind, name):
                raise TypeError(
                    f"{self._step} assigns {name}, but the class that gets the state does not declare it. Correct the "
                    "name, or the class"
                )
            was_table = name in self._root.moved(self._tables) and type(value) is dict and value is not before.get(name)
            if name not in tables_in(machine) and (isinstance(value, Table) or was_table):
                fill(machine, {name: self._as_dict(name, value)})
        for name in unset:
            if type(value := now.get(name, before[name])) is Unset:
                raise self._leftover(f"{kind.__name__}.{name}", Undeclared(value, Unset))

    def _leftover(self, where: str, error: Unstorable) -> TypeError:
        """Returns the error for a value that the new state cannot store."""
        kind = error.kind if isinstance(error, Undeclared) else object
        if kind is Unset:
            return TypeError(
                f"{self._step} leaves {where} unset. Assign it in `{self._target}`, in each row that has this field. "
                f"`{self._source}` has the stored values"
            )
        if self._newer and kind not in self._stand_ins and type_name(kind) in self._changes.new:
            return TypeError(f"{where} has a class of the newer code. In {self._step}, write old.{kind.__name__}")
        if kind not in self._stand_ins:
            return TypeError(f"after the conversion, {where} {error}")
        how = f"in {self._step}" if self._step else "with a command, or in a conversion"
        if self._step and not issubclass(kind, enum.Enum):
            how += (
                f". An object from `{self._source}` does not convert later, so call the new class with all its fields"
            )
        if hasattr(self._machine, "upgrade_items"):
            how += f". For the items of a recipe: {self._target}.upgrade_items(lambda item: ...)"
        return TypeError(
            f"{where} is still an old value, and {self._stand_ins[kind]}. Replace it, and all values like it, {how}"
        )

    def _check_drops(self, reader: OldReader) -> None:
        """With ``only_defaults``, refuses to drop a value that is not a default."""
        if self._steps.only_defaults:
            dropped = self._tables.keys() & self._steps.drop
            reader.moved("", {name: self._tables[name].decoded(name, reader) for name in dropped})
            harmless = {*self._steps.drop} - reader.lost
            changes = Changes(self._schema, self._after, harmless, self._names)
            lost = [
                Obstacle(*changes.gone[each], f"{each} is gone") for each in self._steps.drop if each in reader.lost
            ]
            refuse(lost, changes, self._owner, self._step)

    def _settle(self, reader: OldReader, final: OldReader) -> None:
        """Writes the new state, and reads it back. This finds leftovers of the old state, and rebuilds transient fields."""
        machine, after, title = self._machine, self._after, type(self._machine).__name__
        try:
            for writer, decoder in [(reader, final)] * bool(self._newer) + [(after.codec, after.codec)]:
                writer.write_state(machine, (pieces := list[bytes]()).append)
                after.clear(machine)
                decoder.read_state(machine, partial(next, iter(pieces), b""))
        except Unstorable as error:
            raise self._leftover(f"{title}{path_to(error.value, machine)}", error) from None
        for name, value in attributes(machine).items():
            # Look at the value, and at the items of a retyped one. Commands may have left other types further down.
            shape = after.rules.attributes.get(name) if name in self._root.named else None
            if shape and (misfit := shape.misfit(value)) and len(misfit.path) <= (name in self._root.unset):
                raise TypeError(f"{self._step} puts {brief(misfit.value)} into {title}.{name}, which is `{shape.text}`")
        if self._changes.items and (shapes := item_shapes(after)):
            for item in self._items():
                if all(each.misfit(item) for each in shapes):
                    raise TypeError(
                        f"{self._step} leaves the item {brief(item)}, but {self._changes.items}. Call "
                        f"{self._target}.upgrade_items(lambda item: ...)"
                    )

    def _compare(self, untouched: list[str]) -> Counts:
        machine, comparison = self._machine, Comparison(self._changes, self._inherited)
        for name, old in self._root.moved(before := vars(self._as_it_was())).items():
            if not name.startswith("__pydantic_"):
                comparison.attribute(name, old, old if name in untouched else getattr(machine, name, ABSENT))
        for name in sorted(self._root.dropped.intersection(before).difference(self._root.renamed.values())):
            comparison.attribute(name, before[name], getattr(machine, name, ABSENT), is_dropped=True)
        if unnamed := comparison.unnamed:
            lines = "".join(f"\n- {each}" for each in unnamed.values())
            raise TypeError(
                f"{self._step} changes data that it does not name:{lines}\nTo keep a value, change only single fields of the "
                f"rows in `{self._target}`, or use paxos.replace(row, field=value). If you must build a row again, pass all "
                f"its fields.\nIf you intend the change, write {written_names(self._owner, self._step).allowing(unnamed)} "
                f"above {self._step}"
            )
        return comparison.counts


class _Members:
    """An earlier enum that has further members. For the other members, it gives those of the newer enum."""

    def __init__(self, kind: type[enum.Enum], newer: Mapping[str, object]) -> None:
        self._kind = kind
        vars(self).update({name: newer.get(name, each) for name, each in kind.__members__.items()})

    def __getitem__(self, name: str) -> object:
        return vars(self)[name]

    def __call__(self, value: object) -> object:
        return vars(self).get((member := self._kind(value)).name, member)


def _run(method: Callable[[Any, Any], object], newer: object, older: object) -> None:
    """Calls a conversion or a reverse. An exception gets a note, from which the operator can find the row."""
    try:
        method(newer, older)
    except Exception as error:
        file = inspect.unwrap(method).__code__.co_filename
        frames = [each for each in traceback.walk_tb(error.__traceback__) if each[0].f_code.co_filename == file]
        found = {name: each for frame, _ in frames for name, each in frame.f_locals.items() if name.isidentifier()}
        (texts := reprlib.Repr()).maxother = 120
        shown = [
            f"{name}={texts.repr(each)}" for name, each in found.items() if each is not newer and each is not older
        ]
        for _, line in frames[-1:]:
            error.add_note(", ".join([f"in {method.__name__}", f"at line {line}", *shown[:6]]))
        if re.search("frozen|immutable|can't set", error_repr(error), re.IGNORECASE):
            error.add_note("To change a frozen row, write `table[key] = paxos.replace(row, field=value)`")
        raise


def _within(values: Iterable[object]) -> Iterator[object]:
    """Yields values and all their parts."""
    waiting, seen = [*values], set[int]()
    while waiting:
        if not isinstance(value := waiting.pop(), str | int | float) and id(value) not in seen:
            seen.add(id(value))
            yield value
            waiting += [each for _, each in parts_of(value)]


def _twins(waiting: list[tuple[Any, Any]]) -> Iterator[tuple[object, object]]:
    """Yields the corresponding parts of pairs of values that were read from the same bytes."""
    seen = set[int]()
    while waiting:
        old, new = waiting.pop()
        if old is not new and not isinstance(old, str | int | float) and id(old) not in seen:
            seen.add(id(old))
            yield old, new
            if isinstance(old, dict | list | tuple) or type(old) is type(new):
                waiting += [(a, b) for (_, a), (_, b) in zip(parts_of(old), parts_of(new), strict=False)]


def surprise(changes: Changes, owner: type, name: str, value: object, initial: object) -> str:
    """Returns why an attribute does not convert, judging by its value. This covers attributes without a type in the schema."""
    where, old, new = f"{owner.__name__}.{name}", changes.old[""], changes.attributes.get(name, ANY)
    if name.startswith("__pydantic_") or name in describe(owner).tables or old.moved(old.fields).get(name, ANY) != ANY:
        return ""
    if not can_hold(owner, name) or isinstance(inspect.getattr_static(owner, name, None), property):
        return f"{where} is no longer stored"
    if new == ANY and {type(initial), type(value)} <= {list, dict, OrderedSet}:
        new = type_name(type(initial))
    # An annotation also allows these classes under other names, such as that of a TypedDict.
    is_clear = type(value) in (int, float, str, bytes, list, dict, OrderedSet) and type(value) is not type(initial)
    return changes.why_not(where, type_name(type(value)), new) if is_clear and initial is not None else ""
