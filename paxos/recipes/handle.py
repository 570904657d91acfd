"""The base class of recipes that call their state machine, at a node or at a client."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec

from paxos import Command, Consistency, Group, NotAvailable, OutcomeUnknown, Overloaded, Query

__all__ = ["POLL_PERIOD", "TEMPORARY_ERRORS", "Handle", "Seconds"]

R = TypeVar("R")

Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0.1, le=365 * 86400)]
#: Seconds between two reads of the state, while a recipe waits for a change.
POLL_PERIOD: Final = 0.05
#: The errors after which a recipe that waits tries again.
TEMPORARY_ERRORS: Final = NotAvailable, OutcomeUnknown, Overloaded


class Handle:
    """Makes calls of the state machine ``machine`` at ``node``. Each call may take ``timeout`` seconds."""

    def __init__(self, node: Group, machine: int | None, timeout: float) -> None:
        if not isinstance(node, Group):
            raise TypeError(
                f"on() takes a paxos.Node, a client of paxos.connect() or a group of these, not {node!r:.80}. With threads, "
                "give the commands and queries of the class to execute() and read()"
            )
        self._node = node
        self._machine = machine
        self._timeout = timeout

    async def _execute(self, call: Command[R], key: str | None = None) -> R:
        return await self._node.execute(call, key=key, timeout=self._timeout, machine=self._machine)

    async def _read(self, call: Query[R], consistency: Consistency = "linearizable") -> R:
        return await self._node.read(call, consistency=consistency, timeout=self._timeout, machine=self._machine)
