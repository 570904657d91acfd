"""Judges a change of the code by the schemas alone, and finds the releases through which a state must pass (rule 38)."""

from __future__ import annotations

from typing import Final

from paxos.machine.codec.classes import type_name
from paxos.machine.declarations import rules_of
from paxos.machine.deploy.schema import CODE, IN_ATTRIBUTES, STORAGE, Schema, conversions_in
from paxos.machine.deploy.schema_changes import Changes, Obstacle
from paxos.machine.deploy.steps import RECIPES, Conversions, Steps, full_name, names_of, next_name, written_names
from paxos.machine.state import StateSpec

_NEW_NAME: Final = "NEW_NAME"


def route(schema: Schema, live: type, kind: type, steps: Steps) -> list[tuple[type, Steps]]:
    """Returns the classes that get a state in turn, each with at most one method. The last is ``kind``. Raises TypeError.

    A conversion is written for the classes of its own release. So a skipped one runs in a frozen copy of the ``live`` class.
    """
    from paxos.machine.deploy.frozen import copies_of  # a client need not load the analysis of code
    from paxos.machine.deploy.source import source_of

    if schema[STORAGE] != IN_ATTRIBUTES or not (steps.up or steps.down):
        return [(kind, steps)]
    had, has = conversions_in(schema), Conversions(source_of(kind).conversion)
    later, checksum = (has, source_of(kind).checksum) if steps.up else (had, schema[CODE])
    copies = {}
    for copy in copies_of(live):
        if copy.checksum == checksum:  # a build with further copies must find the same route
            break
        if (own := Conversions(copy.conversion)).ends_within(later):
            copies[own.count] = copy
    legs: list[tuple[type, Steps]] = []
    for at, step in enumerate(methods := steps.up or steps.down, 1):
        count = had.count + (at if steps.up else -at)
        if at < len(methods) and count not in copies:
            raise TypeError(
                f"{' and '.join(methods)} cannot run in one change, because no frozen copy ends with conversion {count} as it "
                "is now. Add the copy of that release with `paxos freeze --from`, or deploy that release first. If there was "
                "no such release, join the conversions: a release has only one"
            )
        one = steps._replace(up=(step,)) if steps.up else steps._replace(down=(step,))
        legs.append((copies[count].load() if at < len(methods) else kind, one))
    if steps.up and had.count in copies and copies[had.count].checksum != schema[CODE]:
        # A skipped release may have added a field that the conversion names. The field needs the default of that release.
        names = names_of(legs[0][0], steps.up[0])
        lacking = [each for each in (*names.renames, *names.changes, *names.drops) if not _is_stored(each, schema)]
        if any(_is_declared(each, copies[had.count].load()) for each in lacking):
            legs.insert(0, (copies[had.count].load(), Steps()))
    return legs


def _is_stored(name: str, schema: Schema) -> bool:
    kind, _, field = name.rpartition(".")
    return any(
        each in schema
        for each in (f"attribute {name}", f"class {kind}/field {field}", f"subclass {kind}/field {field}")
    )


def _is_declared(name: str, owner: type) -> bool:
    rules = rules_of(owner)
    fields = {full_name(type_name(kind), each) for kind, own in rules.stored.fields.items() for each in own}
    return name in fields or name in rules.attributes


def check_conversion(
    schema: Schema, after: StateSpec, steps: Steps, live: type | None = None, *, may_drop: bool = False
) -> tuple[str, ...]:
    """Raises TypeError if a state of the old ``schema`` would lose a value, or lack one. Returns the names to drop.

    In a rollback, ``live`` is the class that holds the state. Only the trial judges a route through several releases.
    """
    owner = after.rules.owner
    if schema[STORAGE] != IN_ATTRIBUTES:
        if named := [each for each in steps.up if written_names(owner, each).renames]:
            raise TypeError(
                f"{named[0]} cannot use renames=, because the state is {schema[STORAGE]}. Move the values in the method"
            )
        return ()
    if len(route(schema, live := live or owner, owner, steps)) > 1:
        return ()
    step = "".join(steps.up + steps.down)
    names = names_of(live, step) if step else None
    drop = (*sorted(Changes(schema, after, (), names).gone),) if may_drop else steps.drop
    changes = Changes(schema, after, drop, names, by_rows=live is not owner)
    refuse(changes.obstacles, changes, live, step)
    return drop


def refuse(obstacles: list[Obstacle], changes: Changes, owner: type, step: str) -> None:
    """Raises TypeError if there are obstacles, and shows which conversion to write. ``owner`` has the method ``step``."""
    if not obstacles:
        return
    names, lines, gone = written_names(owner, step), list[str](), list[str]()
    for kind, field, _, is_filled in obstacles:
        name, old, new = full_name(kind, field), changes.old[kind], changes.new_fields(kind)
        if name == RECIPES and name not in new:
            lines.append("self.upgrade_items(lambda item: ...)  # return the new form of an item")
            continue
        if name in changes.gone or field not in new:
            gone.append(name)
            continue
        if kind and field not in old.moved(old.fields):
            lines.append(f"...  # set {name} in each row, unless a rename fills it")
            continue
        if not is_filled:
            lines.append(f"...  # set each {name}; `old` has the stored values")
        names = names.allowing([name])
    why = f"the stored state does not convert to this code of {owner.__name__}: {'; '.join(each.why for each in obstacles)}"
    if step and names_of(owner, step).is_reverse:
        drop = f". To give up values, add `--drop {' --drop '.join(gone)}`" if gone else ""
        raise TypeError(
            f"{why}{drop}" if len(gone) == len(obstacles) else f"{why}. Give {step} {names}, and set these values"
        )
    names = names._replace(renames={**names.renames, **{each: _guess(each, gone, changes) for each in gone}})
    advice = f"Give {owner.__name__}.{step} these names" if step else f"Give {owner.__name__} this method"
    raise TypeError(
        f"{why}. {advice}:\n\n    {names}\n    def {step or next_name(owner)}(self, old) -> None:"
        + "".join(f"\n        {line}" for line in lines or ["..."])
        + f"\n\nIf {' or '.join(gone)} has no new name, list it in drops= instead. Only `old` then has its values"
        * bool(gone)
    )


def _guess(name: str, gone: list[str], changes: Changes) -> str:
    """Returns the only new field that could replace a field, or else a placeholder."""
    kind, _, field = name.rpartition(".")
    old, is_alone = changes.old[kind], sum(each.rpartition(".")[0] == kind for each in gone) == 1
    new = {each: text for each, text in changes.new_fields(kind).items() if each not in old.moved(old.fields)}
    found = [each for each, text in new.items() if text == old.fields.get(field)]
    return found[0] if is_alone and len(found) == 1 else _NEW_NAME
