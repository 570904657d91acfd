"""Converts a state from old code to new code by matching names and filling in defaults. The numbered conversions do the rest.

The old object is first written as bytes. So a node that has the old code gets the same state as a node that has only a
checkpoint, and the old object stays unchanged.
"""

from __future__ import annotations

import contextlib
import copy
import enum
import inspect
import io
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import msgspec

from paxos.machine.codec._objects import attributes
from paxos.machine.codec.annotations import AnnotationSite
from paxos.machine.codec.caching import cached
from paxos.machine.codec.class_codec import resets_of
from paxos.machine.codec.classes import describe, is_foreign, type_name
from paxos.machine.codec.errors import Malformed, Undeclared
from paxos.machine.codec.hints import annotations_of, signature_of
from paxos.machine.codec.ordered_set import FrozenOrderedSet, OrderedSet
from paxos.machine.codec.texts import path_to
from paxos.machine.declarations import rules_of
from paxos.machine.deploy.bytecode import is_own_function, named_by, uses_of
from paxos.machine.deploy.old_state import OldReader, OldWriter, can_hold, fill
from paxos.machine.deploy.old_tables import reversing, stays, take_rows
from paxos.machine.deploy.schema_changes import ANY, Changes, defaults_of, undeclared
from paxos.machine.deploy.steps import Steps, next_name
from paxos.machine.state import StateSpec, next_piece
from paxos.machine.statemachine import SnapshotReader
from paxos.machine.tables._transaction import TRANSACTIONS, store_of
from paxos.machine.tables.stored import Stored, pinned, read_tables, tables_in


class _Uses(NamedTuple):
    """The names used by a conversion or a reverse conversion, and by its helpers."""

    reads: set[str]
    """The attributes that the method reads from the source object."""
    others: set[str]
    assigns: set[str]
    """The attributes that the method assigns in the receiving object."""
    changes: set[str]
    """The attributes of the receiving object that the method may use without assigning them."""
    on_both_sides: set[str]
    """The attributes that the method itself uses in both objects, and does not assign."""


@cached
def _uses(owner: type, name: str, source: int) -> _Uses:
    """``source`` is the position of the parameter that holds the state to convert."""
    function = inspect.unwrap(getattr(owner, name))
    old, new = uses_of(function, source), uses_of(function, 1 - source)
    helpers = {used for each in named_by(function, owner)[1:] if is_own_function(each) for used in uses_of(each).others}
    others = old.others | helpers
    reads = old.reads | (others if old.passes_on else set())
    changes = new.reads | helpers | (new.others if new.passes_on else set())
    return _Uses(reads, others, new.writes, changes, (old.reads & new.reads) - new.writes)


def check_conversion(schema: Mapping[str, str], after: StateSpec, steps: Steps, before: type = object) -> None:
    """Raises TypeError if a state of the old ``schema`` would lose a value, or lack one. ``before`` defines the reverses."""
    if not after.rules.on_disk:
        _check(Changes(schema, after, steps.drop), after.rules.owner, steps, before)


def needed_drops(schema: Mapping[str, str], after: StateSpec, steps: Steps, before: type = object) -> tuple[str, ...]:
    """Returns the ``drop`` that makes :func:`check_conversion` pass. If there is none, raises that check's TypeError."""

    def passes(drop: set[str]) -> bool:
        with contextlib.suppress(TypeError):
            check_conversion(schema, after, steps._replace(drop=(*drop,)), before)
            return True
        return False

    if not passes(gone := {*Changes(schema, after).gone}):
        check_conversion(schema, after, steps, before)
    return tuple(name for name in sorted(gone) if not passes(gone - {name}))


def _check(changes: Changes, owner: type, steps: Steps, before: type, *, is_reversed: bool = False) -> None:
    """``is_reversed``: the reverse conversions have already run, so nothing else will fill an unconverted attribute."""
    uses = [_uses(owner, name, 1) for name in steps.up] + [_uses(before, name, 0) for name in steps.down]
    reads, others = {name for each in uses for name in each.reads}, {name for each in uses for name in each.others}
    if len(steps.up) > 1:
        _check_together(changes, steps, uses)

    def has(names: set[str], name: str) -> bool:
        return not names.isdisjoint((name, "vars", "__dict__"))

    lines: dict[str, str] = {}  # each line that the method lacks, with the reason to add it
    for name, why in changes.left.items():
        if name not in changes.attributes:
            if not has(reads, name):
                lines[f"self.NEW_NAME = old.{name}  # or give it up: _ = old.{name}"] = why
        elif not (has(reads, name) and has(others, name) and not is_reversed):
            lines[_line_for(name, changes, owner)] = why
    if changes.items and hasattr(owner, "upgrade_items") and "upgrade_items" not in reads | others:
        lines["self.upgrade_items(lambda item: ...)  # return the new form of an item"] = changes.items
    if (changes.items or changes.held) and not uses and not lines:
        lines["...  # replace these values in the attributes of self"] = (
            changes.items or changes.changed[changes.held[0]]
        )
    for name in changes.held:
        for field in changes.old[name].fields if name in changes.new else ():
            if field not in changes.fields(changes.new[name]) and not has(others, field):
                lines[f"# Use .{field} of each old {name}, or give it up: _ = each.{field}"] = f"{name}.{field} is gone"
    if lines:
        raise TypeError(_refusal(owner, steps, lines))
    for name in sorted((changes.old_tables & describe(owner).tables) - changes.left.keys()):
        for step, used in zip(steps.up, uses, strict=False):
            if name in used.on_both_sides:  # a loop over old.x would see the changes to self.x
                raise TypeError(
                    f"{step} uses both old.{name} and self.{name}, which are one table. Use only self.{name}, or assign all "
                    f"rows at once: `self.{name} = {{key: row for key, row in old.{name}.items()}}`"
                )
    for step, used in zip(steps.down, uses[len(steps.up) :], strict=True):
        for name in sorted(used.on_both_sides & changes.attributes.keys()):
            raise TypeError(f"{step} reads old.{name}, but `old` begins without data. Assign it: `old.{name} = ...`")
    # A command may have added an attribute that is in no schema. A method that also reads that attribute may assign it.
    known = {*changes.attributes, *describe(owner).skipped, *dir(owner), *(reads - changes.gone.keys())}
    for step, used in zip(steps.up + steps.down, uses, strict=True):
        _refuse_unknown(step, used.assigns - known - (set() if used is uses[-1] else reads))


def _line_for(name: str, changes: Changes, owner: type) -> str:
    if name not in describe(owner).tables:
        return f"self.{name} = ...  # make it from old.{name}"
    if name in changes.old_tables or not re.match(
        r"Any|[\w.]*([dD]ict|Mapping|Counter)\b", changes.old[""].fields[name]
    ):
        return f"self.{name}.update(...)  # make the keys and the rows from old.{name}"
    return f"self.{name}.update(old.{name})  # warning: a table has the order of its keys, not that of their insertion"


def _refuse_unknown(step: str, names: set[str]) -> None:
    """Refuses assignments to undeclared names: a typo would leave the intended attribute at its default."""
    if names:
        raise TypeError(
            f"{step} assigns {min(names)}, but the class that gets the state does not declare it. Correct the name, or the class"
        )


def _check_together(changes: Changes, steps: Steps, uses: list[_Uses]) -> None:
    """Checks that the conversions can run in one upgrade. Each one assumes the initial ``self`` of its own release."""
    carried = changes.old[""].fields.keys() - changes.left.keys()
    named = {*changes.attributes, *changes.left, *(name for each in uses for name in each.reads)}
    for name in sorted(named - carried):
        users = [each for each in uses if name in each.reads | each.assigns | each.changes]
        is_missing = (
            users and name in users[0].reads and name in changes.attributes.keys() - changes.old[""].fields.keys()
        )
        if (is_missing and users[0] is not uses[0]) or (len(users) > 1 and any(name in each.changes for each in users)):
            raise TypeError(
                f"{' and '.join(steps.up)} cannot run in one upgrade, because only the release between them has the right "
                f"value of {name}. First deploy the release that ends with {steps.up[0]}, and upgrade"
            )


def _refusal(owner: type, steps: Steps, lines: dict[str, str]) -> str:
    name, method = owner.__name__, steps.up[-1] if steps.up else next_name(owner)
    advice = f"{name}.{method} does not handle this. Add to it" if steps.up else f"Give {name} this method"
    if steps.down:
        return (
            f"{' and '.join(steps.down)} does not bring the state back to this code of {name}: "
            f"{'; '.join(dict.fromkeys(lines.values()))}. If that reverse is in force, deploy a further conversion instead"
        )
    return (
        f"the stored state does not convert to this code of {name}: {'; '.join(dict.fromkeys(lines.values()))}. {advice}:\n\n"
        f"    def {method}(self, old) -> None:" + "".join(f"\n        {line}" for line in lines)
    )


def convert(
    old: tuple[object, StateSpec] | SnapshotReader,
    schema: Mapping[str, str],
    machine: Any,
    after: StateSpec,
    steps: Steps,
) -> None:
    """Gives a new object the state from the old object, or from the output of :meth:`StateSpec.write`. ``schema`` is the old one.

    Raises TypeError if a value would be lost or cannot be stored, ValueError if the bytes do not fit, and whatever
    a conversion raises. ``machine`` is then unusable. Otherwise the caller must call its ``after_restore``.
    """
    owner, before = type(machine), object
    tables: dict[str, Stored | bytes] = {}
    if isinstance(old, tuple):
        before, writer = type(old[0]), OldWriter(old[1], after)
        for name, stored in pinned(old[0]).items():
            if name in vars(old[0]):  # a reverse may have removed or replaced the table
                value = vars(old[0])[name]
                tables[name] = stored if value is tables_in(old[0])[name] else b"".join(writer.pieces(value))
        pieces = writer.pieces(old[0])
        pieces.append(b"")
        more, schema = partial(pieces.popleft), {**dict(undeclared(writer.undeclared)), **schema}
    else:
        more = partial(next_piece, old, owner.__name__)
    changes, initial, data = Changes(schema, after, steps.drop), attributes(machine), dict[str, Any]()

    def take(target: object, stored: dict[str, Any]) -> None:
        values = reader.other_defaults(changes.old[""], owner) | stored
        reader.drop("", values)
        if target is not machine:  # another instance of the state machine's class, nested in the state
            fill(target, copy.deepcopy(initial, {id(machine): target}) | values)
            return
        take_attributes(reader.defaults(changes.old[""]) | stored, values)

    def take_attributes(found: dict[str, Any], stored: Container[str]) -> None:
        reader.drop("", found)
        data.update(found)
        for name, value in found.items():
            is_assigned = steps.down and name not in changes.old[""].fields
            if is_assigned and type(value) is dict and type(initial.get(name)) in (defaultdict, Counter, OrderedDict):
                # A reverse conversion may have built this plain dict from a table.
                data[name] = value = _refilled(copy.copy(initial[name]), value)
            if why := surprise(changes, owner, name, value, initial.get(name)):
                changes.left.setdefault(name, why)
        names = [each for each in found if each in initial or (each in stored and not each.startswith("__pydantic_"))]
        fill(machine, {name: data[name] for name in names if name not in changes.left})

    reader = OldReader(changes, after, take)
    with _transaction(machine, reader.stand_ins, steps):
        try:
            reader.read_state(machine, more)
            if changes.old_tables and not isinstance(old, tuple):
                tables |= read_tables(more)
            take_attributes(
                {name: _rows_of(name, each, machine, changes, reader) for name, each in tables.items()}, tables
            )
        except Malformed as error:
            raise ValueError(
                f"the stored state does not fit this code of {owner.__name__}: {error}"
            ) from error.__cause__
        if steps.only_defaults and reader.lost:
            check_conversion(schema, after, steps._replace(drop=(*({*steps.drop} - reader.lost),)), before)
        _check(changes, owner, steps, before, is_reversed=bool(steps.down and not steps.up))
        take_rows(machine)
        for name, table in tables_in(machine).items():
            if name in changes.left:
                table.clear()  # __init__ may have added a row that the old state had deleted
            elif name in data:
                data[name] = table
        _run(steps, machine, data, changes, reader)
        if steps.up or steps.down or reader.stand_ins or changes.changed:
            _settle(machine, after, reader.stand_ins, steps)


def _refilled(mapping: Any, rows: dict[Any, Any]) -> object:
    mapping.clear()
    mapping.update(rows)
    return mapping


def _rows_of(name: str, old: Stored | bytes, machine: object, changes: Changes, reader: OldReader) -> object:
    """Returns the new table if it can reuse the encoded rows. Otherwise returns a dict, or the value that a reverse assigned."""
    if isinstance(old, bytes):
        return reader.decode_result(old)
    if not stays(name, old, machine, changes):
        return old.decoded(reader)
    old.give_to(store_of(table := tables_in(machine)[name]))
    return table


@contextlib.contextmanager
def _transaction(machine: object, stand_ins: dict[type, str], steps: Steps) -> Iterator[None]:
    """Lets conversions change rows in place, as a command does."""
    if (transaction := TRANSACTIONS.get(id(machine))) is None:
        yield
        return
    transaction.begin(machine, defers=False)
    try:
        yield
        transaction.commit(machine)
    except TypeError as error:
        where, found, _ = str(error).partition(" needs the class ")
        if found and isinstance(cause := error.__context__, Undeclared) and cause.kind in stand_ins:
            raise _still_old(
                machine, where.removeprefix(type(machine).__name__), stand_ins[cause.kind], steps
            ) from None
        raise
    finally:
        transaction.undo(machine)  # does nothing after the commit


def _run(steps: Steps, machine: Any, data: dict[str, Any], changes: Changes, reader: OldReader) -> None:
    """Calls the conversions. The first gets the old ``data``, and each later one gets the previous result."""
    owner, assigned, passed_on = type(machine), set[str](), set[str]()
    known = {*changes.attributes, *attributes(machine), *dir(owner)}
    had_rows = [name for name in tables_in(machine) if name in changes.left and data.get(name)]
    for step in steps.up:
        record, uses = reader.record("", owner.__name__)(), _uses(owner, step, 1)
        for name, value in data.items():
            # Copy a list of old items: a loop that appends their new forms to the same list would never end.
            is_carried = reader.stand_ins and type(value) is list and name not in changes.left
            vars(record)[name] = [*value] if is_carried and reader.stand_ins.keys() & map(type, value) else value
        getattr(machine, "_paxos_before_upgrade", lambda: None)()  # recipes define this hook
        given = vars(record).copy()
        getattr(machine, step)(record)
        take_rows(machine)
        if wrong := [name for name, value in vars(record).items() if value is not given.get(name)]:
            raise TypeError(f"{step} assigns old.{wrong[0]}, which has no effect. Assign self.{wrong[0]}")
        passed_on |= assigned & uses.reads
        assigned |= uses.assigns | (uses.changes & tables_in(machine).keys())
        # The defaults of the newest class are already in their final form, so no conversion may get them as old values.
        real = (data.keys() - changes.left.keys()) | assigned
        data = data | {
            name: value for name, value in {**attributes(machine), **tables_in(machine)}.items() if name in real
        }
    for name in had_rows:
        if not vars(machine)[name] and not any(name in _uses(owner, step, 1).assigns for step in steps.up):
            raise TypeError(
                f"{' and '.join(steps.up)} would lose all rows of old.{name}: self.{name} begins empty there, and has stayed "
                f"empty. Fill it from old.{name}. If it may end empty, begin with `self.{name} = {{}}`"
            )
    for name in passed_on - changes.attributes.keys():  # only an intermediate release has this attribute
        vars(machine).pop(name, None)
    _refuse_unknown(" or ".join(steps.up), attributes(machine).keys() - known)  # catches assignments made by helpers


def reverse(machine: object, schema: Mapping[str, str], after: StateSpec, steps: Steps) -> Mapping[str, str]:
    """Runs the reverses on a copy of the state, and stores in that copy what they assign to ``old``. Returns the new schema.

    ``old`` begins with the earlier classes but no data, because the newer code would compare that data with its own classes.
    """
    classes = {kind.__name__: getattr(kind, "model_construct", kind) for kind in after.stored.classes}
    known, assigned = {*after.rules.attributes, *after.unannotated}, set[str]()
    with reversing(machine):
        for step in steps.down:
            getattr(machine, step)(old := type("old", (), classes)())
            fill(machine, vars(old))
            assigned |= vars(old).keys()
    _refuse_unknown(step, vars(old).keys() - known)
    for name in assigned - known:
        vars(machine).pop(name, None)
    replaced = {f"attribute {name}" for name in assigned}
    return {key: text for key, text in schema.items() if key not in replaced}


def surprise(changes: Changes, owner: type, name: str, value: object, initial: object) -> str:
    """Returns why an attribute does not convert, judging by its value. This covers attributes without a type in the schema."""
    where, new = f"{owner.__name__}.{name}", changes.attributes.get(name, ANY)
    if name.startswith("__pydantic_") or name in describe(owner).tables or changes.old[""].fields.get(name, ANY) != ANY:
        return ""
    if not can_hold(owner, name) or isinstance(inspect.getattr_static(owner, name, None), property):
        return f"{where} is no longer stored"
    if new == ANY and {type(initial), type(value)} <= {list, dict, OrderedSet}:
        new = type_name(type(initial))
    # An annotation also allows these classes under other names, such as that of a TypedDict.
    is_clear = type(value) in (int, float, str, bytes, list, dict, OrderedSet) and type(value) is not type(initial)
    return changes.why_not(where, type_name(type(value)), new) if is_clear and initial is not None else ""


def _settle(machine: object, after: StateSpec, stand_ins: dict[type, str], steps: Steps) -> None:
    """Writes the new state, and reads it back. This finds leftovers of the old state, and rebuilds transient fields."""
    written = io.BytesIO()
    try:
        after.write(machine, written)
    except TypeError as error:
        cause = error.__context__
        if isinstance(cause, Undeclared) and cause.kind in stand_ins:
            raise _still_old(machine, path_to(cause.value, machine), stand_ins[cause.kind], steps) from None
        raise TypeError(f"after the conversion, {error}") from None
    written.seek(0)
    after.read(machine, written)


def _still_old(machine: object, path: str, why: str, steps: Steps) -> TypeError:
    line = f"...  # replace self{path}, and all values like it"
    if hasattr(machine, "upgrade_items"):
        line += ". For the items of a recipe: self.upgrade_items(lambda item: ...)"
    return TypeError(
        _refusal(type(machine), steps, {line: f"{type(machine).__name__}{path} is still an old value, and {why}"})
    )


# -- new objects of a frozen class


def new_like(kind: type, live: type, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
    """Creates an object of a frozen class from a ``live`` object's arguments, leaving out unknown ones. Raises TypeError."""
    if kind is live:
        return kind(*args, **kwargs)
    init, known = inspect.getattr_static(kind, "__init__"), rules_of(kind).known.copy()
    signature, new = _parameters(kind), _parameters(live).parameters
    given = [name for name, each in new.items() if each.kind is each.POSITIONAL_OR_KEYWORD][: len(args)]
    # Match by name, as a new parameter may precede the old ones. But a renamed parameter can only be matched by position.
    renames = signature.parameters.keys() - new.keys() and {*given} - signature.parameters.keys()
    if given == [*new][: len(args)] and len(given) == len(args) and not renames:
        args, kwargs = (), dict(zip(given, args, strict=True)) | kwargs
    sorts = [each.kind for each in signature.parameters.values()]
    if inspect.Parameter.VAR_POSITIONAL not in sorts:
        args = args[: sum(each <= inspect.Parameter.POSITIONAL_OR_KEYWORD for each in sorts)]
    if inspect.Parameter.VAR_KEYWORD not in sorts:
        kwargs = {name: value for name, value in kwargs.items() if name in signature.parameters}
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"the old code of {kind.__name__} cannot start with the arguments of the new object: {error}. Keep this "
            "parameter until the new code is in force"
        ) from None
    with contextlib.suppress(TypeError):  # an annotation may exist only for type checkers
        for hint in annotations_of(init, kind).values() if args or kwargs else ():
            with contextlib.suppress(TypeError):  # for example, the annotation of a callback
                known.shape(hint, AnnotationSite(kind.__name__, False))
    found = [
        each for each in (*named_by(init, kind), *known.classes) if isinstance(each, type) and not is_foreign(each)
    ]
    args, kwargs = _translated((args, kwargs), {type_name(each): each for each in found}, {})
    return kind(*args, **kwargs)


def _parameters(kind: type) -> inspect.Signature:
    init = inspect.getattr_static(kind, "__init__")
    return signature_of(partial(init, None) if inspect.isfunction(init) else lambda: None)


def _translated(value: Any, classes: Mapping[str, Any], done: dict[int, Any]) -> Any:
    """Rebuilds a value with the same-named classes from ``classes``. Returns the value itself if no class needs replacing."""
    if id(value) in done or callable(value):
        return done.get(id(value), value)
    done[id(value)] = made = value
    kind, inner = classes.get(type_name(type(value)), type(value)), partial(_translated, classes=classes, done=done)
    if kind in (dict, list, tuple, set, frozenset, OrderedSet, FrozenOrderedSet):
        if any(inner(each) is not each for each in ([*value, *value.values()] if kind is dict else value)):
            made = {inner(key): inner(each) for key, each in value.items()} if kind is dict else kind(map(inner, value))
    elif kind is type(value):
        return value
    elif isinstance(value, enum.Enum):
        if not isinstance(value, enum.Flag) and value.name not in kind.__members__:
            raise TypeError(
                f"the old code has no {kind.__name__}.{value.name}. Use it only when the new code is in force"
            )
        made = kind(value.value) if isinstance(value, enum.Flag) else kind[value.name]
    elif issubclass(kind, msgspec.Struct) or hasattr(kind, "_fields"):
        names = getattr(kind, "_fields", describe(kind).fields)
        made = kind(**{name: inner(getattr(value, name)) for name in names if hasattr(value, name)})
    elif describe(kind).container is None:
        done[id(value)] = made = object.__new__(kind)
        new = describe(type(value)).fields.keys() - describe(kind).fields.keys()
        values = {
            name: inner(each) for name, each in attributes(value).items() if name not in new and can_hold(kind, name)
        }
        values |= {name: getattr(value, name) for name in describe(kind).transient if hasattr(value, name)}
        for name in [each for each in describe(kind).fields if each not in values]:
            if name not in defaults_of(kind):
                raise TypeError(
                    f"the old code needs {kind.__name__}.{name}. Keep this field until the new code is in force"
                )
            values[name] = defaults_of(kind)[name]()
        fill(made, values | dict.fromkeys(resets_of(describe(kind))))
    done[id(value)] = made
    return made
