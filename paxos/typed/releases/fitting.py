"""Tries a class on the copy of a state that a tool holds. It takes the steps of the nodes, but without their pauses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from paxos.errors import SchemaDiffers, listed
from paxos.group.system.records import Drop
from paxos.typed.releases.schema import Schema
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.chores import finish_chores
from paxos.typed.tables.dropping import due_drops, full_name, layout_after, with_swept_attributes
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.names import ROOT, Names, decode_names
from paxos.typed.tables.state_check import check_rows
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded


def _misfit(owner: type, why: object) -> SchemaDiffers:
    return SchemaDiffers(f"{owner.__name__} does not fit the stored data: {why}")


def recorded_with(state: StoredState, owner: type, checksum: str) -> StoredState:
    """Returns a state whose layout has a class. Its new indexes are unfilled. Raises SchemaDiffers."""
    try:
        layout = extended_layout(state, owner, checksum)
    except TypeError as error:
        raise _misfit(owner, error) from None
    return state if layout is None else state.laid_out(layout)


def after_drops(states: Mapping[int, StoredState], drops: Sequence[Drop], group: int) -> dict[int, StoredState]:
    """Returns the states of a group when it has begun the drops that it still owes."""
    found = dict(states)
    for id_, state in states.items():
        if due := due_drops(state, drops, id_, group):
            found[id_] = with_swept_attributes(state.laid_out(layout_after(state, due)))
    return found


def check_fit(states: Mapping[int, StoredState], own: Schema, *, has_led: bool) -> None:
    """Raises SchemaDiffers if a group with these states would refuse a class.

    ``has_led``: the nodes would not check the rows; see :meth:`KindClasses.has_led`.
    """
    for id_, stored in states.items():
        owner, state = own.owners[id_], stored.copy()
        finish_chores(state)  # a class is recorded only when all dropped values are gone
        state = recorded_with(state, owner, own.checksum)
        finish_chores(state)
        if not (indexes := state.index_state(own.checksum)).is_complete:
            raise _misfit(owner, indexes.text)
        try:
            for _ in () if has_led else check_rows(AppliedState(state), owner):
                pass
        except TypeError as error:
            raise _misfit(owner, error) from None


def _stored_names(names: Names) -> set[str]:
    """Returns the attributes, tables and fields of a state, such as ``orders`` and ``Order.price``."""
    return {full_name(kind, name) for kind, each in names.items() if each.in_state for name in each.parts}


def is_unrelated(states: Mapping[int, StoredState], union: str) -> bool:
    """Whether no class of a kind has had any attribute or table of a state. The state would then look empty."""
    for id_, state in states.items():
        stored, known = Recorded.decode(state.recorded).names[ROOT], decode_names(union)[id_][ROOT]
        if stored.parts and stored.parts.keys().isdisjoint([*known.parts, *known.retired]):
            return True
    return False


def skipped_fill(states: Mapping[int, StoredState], description: str) -> str | None:
    """Returns a warning if a class hides stored names, and has others that the states have never had."""
    for id_, state in states.items():
        stored = _stored_names(Recorded.decode(state.recorded).names)
        wanted = _stored_names(decode_names(description)[id_])
        if (hidden := stored - wanted) and (unfilled := wanted - stored):
            return (
                f"the class does not show {listed(sorted(hidden))}, and no command has filled {listed(sorted(unfilled))} "
                "here. If a release in between has moved these data, run that release first, and repeat its loop"
            )
    return None
