"""A typed state after each order of commands, checkpoints, restarts and upgrades. There is no node."""

from __future__ import annotations

import io
from itertools import product

from typing_extensions import override

import paxos
from paxos.machine.events import event_value
from paxos.machine.replicated import emit_into, serving, wake


class TrailV1(paxos.Replicated):
    emits = str
    steps: str = ""
    length: paxos.Transient[int] = 0

    @paxos.command
    def add(self) -> None:
        self.note("a")

    @paxos.query
    def seen(self) -> tuple[str, int]:
        return self.steps, self.length

    def note(self, step: str) -> None:
        self.steps, self.length = self.steps + step, self.length + 1
        self.emit("", step)

    def wake_at(self) -> float | None:
        return None

    def wake(self) -> None:
        self.note("w")

    @override
    def after_restore(self) -> None:
        self.length = len(self.steps)


class TrailV2(TrailV1):
    versions = (1, 2)
    conversions: int = 0

    def upgrade_from(self, old: TrailV1) -> None:
        self.conversions += 1
        self.note(str(self.conversions))


class Trail(TrailV2):
    versions = (1, 2, 3)

    def upgrade_from(self, old: TrailV2) -> None:
        super().upgrade_from(old)


class Replica:
    """A state machine, and the steps that it must have seen."""

    def __init__(self) -> None:
        self.steps, self.events = "", []
        self.start()
        self.checkpoint()

    def start(self) -> None:
        self.machine = Trail()
        self.machine.paxos.version = 1
        self.machine._paxos_check()
        emit_into(self.machine, lambda _, data: self.events.append(event_value(Trail, data)))

    def add(self) -> None:
        self.machine.apply_batch(0, [Trail.add().data])
        self.steps += "a"

    def wake(self) -> None:
        wake(self.machine)
        self.steps += "w"

    def upgrade(self) -> None:
        if self.machine.paxos.version < 3:
            self.machine.paxos.version += 1
            serving(self.machine)
            if self.steps:  # a state that nothing has changed is not converted
                self.steps += str(1 + sum(map(str.isdigit, self.steps)))

    def checkpoint(self) -> None:
        self.machine.snapshot(written := io.BytesIO())
        self.saved = self.machine.paxos.version, self.steps, written.getvalue()

    def go_back(self) -> None:
        self.machine.paxos.version, self.steps, data = self.saved
        self.events = [*self.steps]
        self.machine.restore(io.BytesIO(data))

    def restart(self) -> None:
        self.checkpoint()
        self.start()
        self.go_back()

    def fetch(self) -> None:
        """Takes the checkpoint of a node that is an upgrade and a command ahead."""
        self.checkpoint()
        (other := Replica()).saved = self.saved
        for step in (other.go_back, other.upgrade, other.add, other.checkpoint):
            step()
        self.saved = other.saved
        self.go_back()

    def verify(self, story: object) -> None:
        query = Trail.seen()
        assert query.method.result(self.machine.read(query.data)) == (self.steps, len(self.steps)), story
        assert self.events == [*self.steps], story


def test_the_state_its_index_and_its_events_are_right_after_any_four_steps() -> None:
    (neighbour := Replica()).add()  # another group with the same class, which stays in the first version
    for steps in product(["add", "wake", "upgrade", "go_back", "restart", "fetch"], repeat=4):
        replica = Replica()
        for step in (*steps, "upgrade", "add"):
            getattr(replica, step)()
            replica.verify(steps)
        neighbour.verify(steps)
