"""Tries the schema of a release on the copy of a state that a tool holds. It takes the steps of the nodes, but without pauses.

As in eligibility.py, the steps are: add the schema to the *layout* of the state, backfill its indexes, and check that it allows
all rows. A *drop* is an operator's order to delete the values of a name.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from paxos.errors import SchemaDiffers
from paxos.group.system.recorded_schemas import RecordedSchema, RecordedSchemas
from paxos.group.system.records import Drop, SchemasSeen
from paxos.typed.releases.data_drops import used_names
from paxos.typed.releases.schema import Schema
from paxos.typed.releases.verdict import Candidate
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.backfills import finish_backfills
from paxos.typed.tables.dropping import due_drops, layout_after, state_names, with_swept_attributes
from paxos.typed.tables.index import expiries_of
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.names import ROOT, decode_names
from paxos.typed.tables.recorded_backfills import backfilled_tables, roles_in, why_unfilled
from paxos.typed.tables.state_check import check_rows
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded


def recorded_with(state: StoredState, owner: type, checksum: str) -> StoredState:
    """Returns a state whose layout has a schema. Its new indexes are unfilled. Raises SchemaDiffers."""
    try:
        layout = extended_layout(state, owner, checksum)
    except TypeError as error:
        raise SchemaDiffers(f"{owner.__name__} does not fit the stored data: {error}") from None
    return state if layout is None else state.laid_out(layout)


def after_drops(states: Mapping[int, StoredState], drops: Sequence[Drop], group: int) -> dict[int, StoredState]:
    """Returns the states of a group when it has begun the drops that it still owes."""
    found = dict(states)
    for id_, state in states.items():
        if due := due_drops(state, drops, id_, group):
            found[id_] = with_swept_attributes(state.laid_out(layout_after(state, due)))
    return found


def check_fit(states: Mapping[int, StoredState], own: Schema, known: RecordedSchemas, seen: SchemasSeen) -> list[str]:
    """Returns the warnings that a node would give in a group with these states, or raises its refusal as SchemaDiffers."""
    known = replace(known, schemas={own.checksum: RecordedSchema(0, own.description_in(known))} | known.schemas)
    candidate, layout_error, row_error = Candidate(own.checksum, known, seen), "", ""
    try:
        indexed = {id_: _with_indexes(state, own.owners[id_], own.checksum) for id_, state in states.items()}
    except TypeError as error:
        indexed, layout_error = {}, str(error)
    try:
        for id_, state in indexed.items():
            for _ in check_rows(AppliedState(state), own.owners[id_]):
                pass
    except TypeError as error:
        row_error = str(error)
    if any(own.checksum not in state.classes for state in states.values()):
        layout_error = candidate.refused_default(states, own.owners) or layout_error
    roles = roles_in(known.schemas[own.checksum].description)
    for id_, state in states.items():
        layout_error = layout_error or why_unfilled(state, roles.get(id_, {}))
    verdict = candidate.verdict(layout_error, row_error)
    if verdict.refusal:
        raise SchemaDiffers(verdict.refusal)
    unfinished = [
        f"the backfill {name} will run over {state.tables[table].rows.count - state.position(name)[0]:,} rows"
        for id_, state in indexed.items()
        for name, table in backfilled_tables(own.owners[id_]).items()
        if not state.is_filled(name) or state.records[name] not in ("", table)
    ]
    return [
        each for each in (*candidate.history_warnings(states, own.description), verdict.warning, *unfinished) if each
    ]


def _with_indexes(stored: StoredState, owner: type, checksum: str) -> StoredState:
    """Returns a copy of a state that has a schema and its complete indexes. Raises TypeError."""
    state = stored.copy()
    finish_backfills(state)  # a schema is recorded only when all dropped values are gone
    state = state.laid_out(extended_layout(state, owner, checksum) or state.layout())
    finish_backfills(state)
    if not (indexes := state.index_state(checksum, expiries_of(owner))).is_complete:
        raise TypeError(indexes.text)
    return state


def revived_names(states: Mapping[int, StoredState], known: RecordedSchemas, group: int) -> list[str]:
    """Returns the names that an old state of this group has, that were dropped since, and that a member's schema has again."""
    used, found = used_names(known), set()
    for id_, state in states.items():
        stored = state_names(Recorded.decode(state.recorded).names)
        dropped = {each.name for each in due_drops(state, known.drops, id_, group)}
        found |= {name for name in stored & dropped if (id_, name) in used}
    return sorted(found)


def is_unrelated(states: Mapping[int, StoredState], union: str) -> bool:
    """Whether no schema of a kind has had any attribute or table of a state. The state would then look empty."""
    for id_, state in states.items():
        stored, known = Recorded.decode(state.recorded).names[ROOT], decode_names(union)[id_][ROOT]
        if stored.parts and stored.parts.keys().isdisjoint([*known.parts, *known.retired]):
            return True
    return False
