"""A typed state after each order of commands, checkpoints, restarts and upgrades. There is no node."""

import io
from itertools import product

import pytest

import paxos
from lone_leader import LoneLeader

pytestmark = pytest.mark.slow


class OldTrail(paxos.Replicated):
    emits = str
    steps: paxos.Table[int, str]
    length: int = 0

    @paxos.command
    def add(self) -> None:
        self.note("a")

    @paxos.query
    def seen(self) -> tuple[str, int]:
        return "".join(self.steps.values()), self.length

    def note(self, step: str) -> None:
        self.steps[self.length] = step
        self.length += 1
        self.emit("", step)

    def wake_at(self) -> float | None:
        return None

    def wake(self) -> None:
        self.note("w")


class NextTrail(OldTrail):
    second: int = 0


class Trail(NextTrail):
    third: int = 0


RELEASES = OldTrail, NextTrail, Trail


class Replica:
    """A state machine, and the steps that it must have seen."""

    def __init__(self) -> None:
        self.steps = ""
        self.start()
        self.checkpoint()

    def start(self) -> None:
        self.machine = OldTrail()
        self.version = 0
        self.machine._paxos_check()
        self.leader = LoneLeader(self.machine)

    def add(self) -> None:
        self.leader.execute(Trail.add())
        self.steps += "a"

    def wake(self) -> None:
        self.leader.tentative.wake("", self.leader.tentative.machine.wake)
        self.leader.apply_write_set()
        self.steps += "w"

    def upgrade(self) -> None:
        if self.version < 2:
            self.version += 1
            self.leader.lead(RELEASES[self.version])

    def checkpoint(self) -> None:
        self.machine.snapshot(written := io.BytesIO())()
        self.saved = self.version, self.steps, written.getvalue()

    def go_back(self) -> None:
        self.version, self.steps, data = self.saved
        self.leader.events = [*self.steps]
        self.machine.restore(io.BytesIO(data))
        self.leader.lead(RELEASES[self.version])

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
        assert query.method.result(self.leader.view.read(query.data)) == (self.steps, len(self.steps)), story
        assert self.leader.events == [*self.steps], story


@pytest.mark.parametrize("count", [2, pytest.param(4, marks=pytest.mark.long)])
def test_the_state_and_its_events_are_right_after_any_steps(count: int) -> None:
    (neighbour := Replica()).add()  # another group with the same class, which stays in the first version
    for steps in product(["add", "wake", "upgrade", "go_back", "restart", "fetch"], repeat=count):
        replica = Replica()
        for step in (*steps, "upgrade", "add"):
            getattr(replica, step)()
            replica.verify(steps)
        neighbour.verify(steps)
