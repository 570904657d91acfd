"""A typed class with one table and one index, for tests of the order of keys."""

import dataclasses
from typing import Any

import paxos


def machine_with(key: Any, *fields: Any, unique: bool = False) -> tuple[Any, Any]:
    """Returns a state machine with an index over all fields, and the class of its rows."""
    hints = dict(zip("abc", fields or [int], strict=False))
    row = dataclasses.make_dataclass("Row", hints.items())

    class Machine(paxos.Replicated):
        rows: paxos.Table[key, row]
        index = paxos.Index("rows", *hints, unique=unique)

        @paxos.command
        def run(self, code: Any) -> None:
            code()

    return Machine(), row
