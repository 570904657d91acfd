"""A group with a scripted engine: the test determines the events of the engine, and sees the calls to it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from unittest.mock import Mock

from nodes import STATUS, Journal, table
from paxos.alarm import Alarms
from paxos.group.group import Group


class Script:
    """Replaces an engine. drain() returns the prepared events."""

    def __init__(self) -> None:
        self.events: list[list[Any]] = []
        self.submitted = 0
        self.resigned: list[bool] = []
        self.heard = 1 << 40

    def submit(self, machine: int, values: Sequence[bytes], deadline_ns: int) -> int:
        assert deadline_ns < 1 << 63
        self.submitted += 1
        return self.submitted

    def submit_one(self, *call: object) -> bool:
        return False

    def admit(self) -> None:
        """Accepts everything."""

    def now(self) -> int:
        return 1

    def drain(self, max_values: int) -> list[Any]:
        return self.events.pop(0) if self.events else []

    def drain_groups(self, max_values: int, parts: dict[int, list[Any]], receivers: object, applied: object) -> None:
        for event in self.drain(max_values):
            parts.setdefault(event[1], []).append(event)

    def alive(self) -> None:
        """The test does not look for a hanging Python side."""

    def files(self) -> None:
        """There is no data directory."""

    def resign(self, may_lead: bool) -> None:
        self.resigned.append(may_lead)

    def transfer(self, node: int) -> None:
        """The test decides which node becomes the master."""

    def set_lease(self, lease_ns: int) -> None:
        """The test decides whether the length is chosen."""

    def gather(self, begin: bool) -> None:
        """Takes each proposal at once."""

    def poke(self) -> None:
        """The test calls drain() itself."""

    def status(self) -> dict[str, Any]:
        return {**STATUS, "heard_chosen": self.heard}

    def membership(self) -> bytes:
        return table((1, 0), (2, 0), (3, 0))


def chosen(instance: int, *values: bytes, seq: int | None = None) -> tuple[Any, ...]:
    settled = [] if seq is None else [(seq, 0, 0, len(values))]
    return (0, 0, instance, instance * 7, [(0, list(values))], settled)


def group(script: Script, machine: Any = Journal, alarms: Alarms | None = None, **options: Any) -> Group:
    limits: dict[str, Any] = {"max_value": 100, "batch_bytes": 1000, "batch_values": 2} | options
    made = Group(script, machine, alarms or Alarms(1), **limits)  # type: ignore[arg-type]
    made.manager = made._scrub = made._divergence = made._background = Mock(results=None)  # instead of made.start()
    made.versions = Mock(starting=False)
    return made


class OutsiderEngine(Script):
    """An engine that may no longer be a member."""

    def __init__(self, members: bytes, replaced: bool, incarnation: int = 1) -> None:
        super().__init__()
        self.members, self.replaced = members, replaced
        self.incarnation = f"{incarnation:016x}" * 2
        self.at = 0
        self.distrusted = 0  # how often the log was marked, so that the next start sets it aside

    def distrust(self, first: int, why: str) -> None:
        self.distrusted += 1

    def now(self) -> int:
        return self.at

    def status(self) -> dict[str, Any]:
        own = {"incarnation": self.incarnation, "replaced": self.replaced}
        return {**super().status(), **own}

    def membership(self) -> bytes:
        return self.members


MEMBERS = [(1, 0), (2, 0), (3, 0)]


AGAIN = table(*MEMBERS)[:64] + bytes(16) + table(*MEMBERS)[80:]  # node 1 is to join anew
