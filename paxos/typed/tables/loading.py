"""Adds a class to a stored state, and gives the state to an object: for commands on a copy, or for queries (rule 85).

No stored value changes, and a node reads no row for this.
"""

from collections.abc import Mapping

from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.attributes import Attributes, attribute_names, defaults_of
from paxos.typed.tables.backfills import finish_backfills
from paxos.typed.tables.class_indexes import attach_tables, with_class
from paxos.typed.tables.own_entries import OwnEntries, own_entries
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import view_of


def extended_layout(state: StoredState, owner: type, checksum: str) -> bytes | None:
    """Returns the layout with a class in it, or None if the state has that layout. Raises TypeError for an incompatible type."""
    view = view_of(owner, state.recorded)
    extended = state._replace(recorded=view.recorded, defaults=defaults_of(owner, view.codec) | state.defaults)
    extended = with_class(extended, owner, checksum)
    if extended.layout() == state.layout():
        return None
    return extended._replace(dropped=frozenset()).layout()  # the class may use these names again


def load(machine: object, state: StoredState) -> StoredState:
    """Gives an object a copy of a state that has its class, and returns the copy. After TypeError, the object is unusable."""
    owner: type = type(machine)
    view, transaction, state = view_of(owner, state.recorded), TRANSACTIONS[id(machine)], state.copy()
    if view.recorded != state.recorded:  # no other node could read its rows
        raise TypeError(f"the group has not recorded this release of {owner.__name__} yet")
    transaction.use(view.codec, view.has_changed, view.checks)
    attach_tables(machine, state, writes=True)
    try:
        Attributes(machine, view, state.defaults).load(machine, state.assigned)
    except (Malformed, MissingResource) as error:
        raise TypeError(f"an attribute of {owner.__name__} cannot be read: {error}. Let another node lead") from None
    return state


def load_alone(machine: object, state: StoredState) -> None:
    """Like :func:`load`, for an object without a node. It records the class, and builds its indexes at once."""
    layout = extended_layout(state, type(machine), "") or state.layout()
    state = state.copy().laid_out(layout).with_schemas([""])
    finish_backfills(state)
    for each in own_entries(state, {}).values():
        each.source.entries.become(each.entries())
    load(machine, state)


def show(machine: object, state: StoredState, own: Mapping[bytes, OwnEntries] = {}) -> Attributes:
    """Makes an object a view of the very rows of a state. Raises TypeError."""
    owner: type = type(machine)
    view = view_of(owner, state.recorded)
    TRANSACTIONS[id(machine)].use(view.codec, view.has_changed, view.checks)
    state = state._replace(
        assigned=dict(state.assigned)
    )  # `Attributes.update` changes this dict, which states may share
    attach_tables(machine, state, writes=False, own=own)
    attributes = Attributes(machine, view, defaults_of(owner, view.codec) | state.defaults)
    for name in attribute_names(owner):
        attributes.update(name, state.assigned.get(name))
    return attributes
