"""Checksums of the attributes that ``__init__`` sets, because its arguments are not recorded in the log (rule 38).

The checksums are part of the outcome of the instance at which a group begins. So they need a verdict, as a failed call does
(rule 64).
"""

from __future__ import annotations

from collections.abc import Iterator

from paxos.errors import listed
from paxos.group.system.records import Initial
from paxos.machine.codec.caching import cached
from paxos.machine.codec.hints import signature_of
from paxos.machine.codec.stored_names import stored_name
from paxos.machine.deploy.schema import Schema
from paxos.machine.replicated import serving
from paxos.machine.statemachine import StateMachine
from paxos.machine.tables.stored import checksums_in


@cached
def _takes_arguments(kind: type[object]) -> bool:
    return kind.__init__ is not object.__init__ and len(signature_of(kind.__init__).parameters) > 1


def initial_checksums(id_: int, root: StateMachine, schema: Schema) -> Iterator[tuple[str, int]]:
    """Yields (name, checksum) for each attribute of a new group."""
    keys = [key.partition(" ") for key in schema]
    names = sorted(name for noun, _, name in keys if noun == "attribute")
    # Check the signature, not the actual arguments: another node may pass an argument that this node leaves at its default.
    if names and _takes_arguments(type(machine := serving(root))):
        found = checksums_in(machine)
        for name in names:
            total = found.get(stored_name(type(machine), name), 0)
            yield f"self.{name}" + (f" of state machine {id_}" if id_ else ""), total & 0xFFFF_FFFF


def other_initial(ours: Initial, theirs: Initial) -> str:
    """Names the attributes that differ. Returns an empty text if none differs."""
    names = sorted({name for name, _ in {*ours} - {*theirs}} & dict(theirs).keys())
    return f"the values of {listed(names)} from the arguments of __init__" if names else ""
