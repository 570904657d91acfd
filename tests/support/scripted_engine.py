"""A node with a scripted engine: the test determines the events of the engine, and sees the calls to it."""

from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from nodes import Journal, merged, table
from paxos import Tuning
from paxos.alarm import Alarms
from paxos.config import Options
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.group_runtime import GroupRuntime
from paxos.native.engine.engine_events import Chosen
from paxos.native.engine.engine_status import Recovered
from paxos.node.assemble import assemble
from paxos.node.cluster.kinds import Kinds
from paxos.node.node_runtime import NodeRuntime
from paxos.node.platform import Platform
from stub_engine import StubEngine


class Script(StubEngine):
    """Replaces an engine. Each drain takes the next list of ``events``."""

    runtime: NodeRuntime
    segment_bytes = 1 << 20

    def __init__(self) -> None:
        self.events: list[list[Any]] = []
        self.submitted = 0
        self.may_lead: list[bool] = []
        self.heard = 1 << 40
        self.poked: set[int] = set()

    def submit(self, machine: int, values: Sequence[bytes], deadline_ns: int, is_admitted: bool = False) -> int:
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

    def drain_groups(self, max_values: int, parts: dict[int, list[Any]], *others: object) -> None:
        for event in self.drain(max_values):
            parts.setdefault(getattr(event, "group", 0), []).append(event)

    def drain_while_readable(self) -> None:
        """Does what the owner of a node does: it drains as long as there are events or pokes."""
        while self.events or self.poked:
            self.runtime.drain()

    def group(self, id_: int) -> Script:
        return self

    def group_ids(self) -> list[int]:
        return []

    def recovered(self) -> Recovered:
        return Recovered(bootstrapped=False, cluster_token="", first_instance=0, chosen=0)

    def knows_cluster(self) -> bool:
        return False

    def bootstrapped(self) -> bool:
        return False

    def dropped_up_to(self) -> int:
        return 0

    def note_turn(self) -> None:
        pass

    def report_alive(self) -> None:
        """The test does not look for a hanging Python side."""

    def files(self) -> Any:
        """The data directory is empty."""
        return Mock(names=list, part=lambda prefix: self.files())

    def promote_only(self, node: int) -> None:
        """This engine promotes nobody."""

    def allow_leading(self, may_lead: bool) -> None:
        self.may_lead.append(may_lead)

    def transfer(self, node: int, any_priority: bool = True) -> None:
        """The test decides which node becomes the leader."""

    def set_lease(self, lease_ns: int) -> None:
        """The test decides whether the length is chosen."""

    def gather(self, begin: bool) -> None:
        """Takes each proposal at once."""

    def send(self, node: int, data: bytes) -> None:
        """Loses each message."""

    def poke(self) -> None:
        self.poked.add(0)

    def backlog(self) -> tuple[int, int, int]:
        return self.heard, 0, 0

    def membership(self) -> bytes:
        return table((1, 0), (2, 0), (3, 0))


def chosen(instance: int, *values: bytes, seq: int | None = None) -> Chosen:
    settled = [] if seq is None else [(seq, 0, 0, len(values))]
    return Chosen(0, instance, instance * 7, [(0, list(values))], settled)


class NoThreads:
    """A background whose timers never end, and whose work never runs."""

    def __init__(self, engine: Any) -> None:
        self.engine = engine
        self.due: deque[Callable[[], object]] = deque()
        self.run = self.later = self.watch = Mock()

    def soon(self, call: Callable[[], object]) -> None:
        self.due.append(call)
        self.engine.group(0).poke()

    def deliver(self) -> None:
        while self.due:
            self.due.popleft()()

    def close(self) -> None:
        self.due.clear()


_NODES: list[NodeRuntime] = []


def end_tasks() -> None:
    """Ends the tasks of all scripted nodes. Python warns of a coroutine that never ran, and so would fail a later test."""
    while _NODES:
        made = _NODES.pop()
        for tasks in (
            made.tasks,
            *(t for each in made.groups.running.values() for t in (each.tasks, each.maintenance)),
        ):
            tasks.abandon()


def no_checkpoints(*parts: object) -> Mock:
    answers = {"open.return_value": 0, "retention.newest": None, "extra_budget.return_value": 0}
    answers["retention.is_archived"] = False
    return Mock(newest=0, running_or_postponed=False, has_timed_policy=False, unapplied=Mock(size=0), **answers)


def node(
    engine: Any, machine: Any = Journal, alarms: Alarms | None = None, kinds: Any = None, **options: Any
) -> NodeRuntime:
    """Returns a node that the real function has built. It is not started, and makes no checkpoints."""
    limits: dict[str, Any] = merged(
        {"max_value": 100, "tuning": Tuning(batch_bytes=1000, batch_values=2, scrub_rate=0)}, options
    )
    platform = Platform(
        engine=engine, background=NoThreads(engine), workers=Mock(), wall_clock=lambda: 0, new_maker=Mock(),
        policy=CheckpointPolicy(1 << 30), directory=Path(), addresses={}, simulated=True,
        manager=no_checkpoints,  # type: ignore[arg-type]
    )  # fmt: skip
    made = assemble(platform, Options(**limits), Kinds(machine, kinds), alarms or Alarms(1))
    _NODES.append(made)
    platform.background.deliver()  # each task takes its first step
    if engine.poked:
        engine.poked.clear()
    return made


def group(script: Script, machine: Any = Journal, alarms: Alarms | None = None, **options: Any) -> GroupRuntime:
    """Returns the first group of a new node. ``script.runtime`` is this node."""
    script.runtime = node(script, machine, alarms, **options)
    return script.runtime.first


def drain(group: GroupRuntime) -> None:
    """Lets the node of a group take the next events."""
    script: Any = group.engine
    script.runtime.drain()


class OutsiderEngine(Script):
    """An engine that may no longer be a member."""

    def __init__(self, members: bytes, replaced: bool, incarnation: int = 1) -> None:
        super().__init__()
        self.members, self.is_replaced = members, replaced
        self.incarnation = f"{incarnation:016x}" * 2
        self.at = 0
        self.distrusted = 0  # how often the log was marked, so that the next start sets it aside

    def distrust(self, first: int, why: str) -> None:
        self.distrusted += 1

    def now(self) -> int:
        return self.at

    def replaced(self) -> bool:
        return self.is_replaced

    def membership(self) -> bytes:
        return self.members


MEMBERS = [(1, 0), (2, 0), (3, 0)]


AGAIN = table(*MEMBERS)[:64] + bytes(16) + table(*MEMBERS)[80:]  # node 1 is to join anew
