"""The processes that call a simulated cluster: its nodes, and clients that are killed or closed from time to time.

The workloads ``clients``, ``events`` and ``rows`` use them.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from paxos import Tuning
from paxos.alarm import Alarm
from paxos.api.client import Client
from paxos.api.group import Group
from paxos.api.node import Node
from paxos.config import NodeOptions
from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError, Refused
from paxos.testing.cluster import SimReplica, Violation
from paxos.testing.simcluster import SimCluster
from simulation.all_faults import AllFaults
from simulation.many_groups import Majorities
from simulation.upset_leaders import upset_leaders

__all__ = ["FIRST", "MAX_VALUE_BYTES", "PART_BYTES", "SERVED_WITHIN_SECONDS", "Caller", "Callers", "CallersCluster"]


#: The name by which these workloads know the first group.
FIRST: Final = ""
#: Each call must succeed within this many simulated seconds after the last fault.
SERVED_WITHIN_SECONDS: Final = 90
#: Values of more than twice this many bytes travel in parts of this size.
PART_BYTES: Final = 300
MAX_VALUE_BYTES: Final = 1 << 15


class CallersCluster(SimCluster):
    """A cluster with a small log. The ``first`` nodes bootstrap it. Its first group is of the kind ``first_kind``."""

    _faults_class = AllFaults

    def __init__(self, kinds: Mapping[str, Any], first_kind: str, first: int, **options: Any) -> None:
        self._first = first
        self.first_kind = first_kind
        self._dropped: dict[str, int] = {}
        super().__init__(
            kinds[first_kind],
            kinds=kinds,
            on_alarm=self._reopen_if_asked,
            log_budget=1 << 20,
            tuning=Tuning(segment_bytes=1 << 17) | options.pop("tuning", Tuning()),
            max_value=MAX_VALUE_BYTES,
            **options,
        )

    def adapted(self, handle: Group) -> Group:
        """Returns a handle that takes the calls of the workload."""
        return handle

    def replaying_code(self) -> dict[str, Any]:
        """Returns state machines that work outside of the cluster, by kind."""
        return {"": self._factories[1], **self._kinds[1]}

    def dropped_events(self, group: str) -> int:
        """Returns the most events that any process has ever dropped from the log of events of a group."""
        for replica in self.cluster.replicas:
            self._note_dropped(replica)
        return self._dropped.get(group, 0)

    def _note_dropped(self, replica: SimReplica) -> None:
        for side in replica.groups.running.values() if replica.up else ():
            begin = side.applier.machines.system.events.begin
            self._dropped[side.name] = max(self._dropped.get(side.name, 0), begin)

    def _cut_off(self, replica: SimReplica) -> None:
        self._note_dropped(replica)
        super()._cut_off(replica)

    def _reopen_if_asked(self, alarm: Alarm) -> None:
        """Opens a node again if its alarm asks for it, as ``paxos run`` does."""
        has_no_write_set = alarm.kind == "command-failed" and alarm.instance is None
        if alarm.kind == "bug" or has_no_write_set:
            raise Violation(f"node {alarm.node_id} has an alarm: {alarm.text}") from alarm.error
        if alarm.cause == "place-taken":
            self.faults.reopen(self.cluster.replicas[alarm.node_id - 1])

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        direct, drifts, below = super()._below(nodes, options)
        return direct, drifts, below | {"parts": (2 * PART_BYTES, PART_BYTES), "first": self._first}


@dataclass(slots=True, eq=False)
class Caller:
    """A process that makes calls. A caller that is no client makes each call at a random node."""

    name: str
    is_client: bool
    client: Client | None = None
    """None: the process is down."""
    nodes: Sequence[int] = ()
    """The nodes that the client knows."""
    handles: dict[str, Group] = field(default_factory=dict)
    tasks: dict[asyncio.Task[None], None] = field(default_factory=dict)

    @property
    def up(self) -> bool:
        return self.client is not None or not self.is_client


class Callers:
    """The callers of one run: the nodes, and so many ``clients``. ``hits`` counts what happened.

    For ``breaks``, see :meth:`SimCluster.connect`. ``changing`` says whether the members change during the run.
    """

    def __init__(self, sim: CallersCluster, *, clients: int, breaks: float, changing: bool) -> None:
        self.sim = sim
        self.hits: Counter[str] = Counter()
        self.changing = changing
        self.at_nodes = Caller("a node", False)
        self.clients = [Caller(f"client {number}", True) for number in range(clients)]
        self.all = [self.at_nodes, *self.clients]
        #: The groups that certainly exist.
        self.groups = [FIRST]
        self._dice = sim.random
        self._breaks = breaks
        self._majorities = Majorities(sim.cluster, sim.faults, changing=changing)
        sim.connections.watch_requests(self._count_calls)

    def _count_calls(self, data: bytes) -> None:
        links = [caller.client._link for caller in self.clients if caller.client is not None]
        in_flight = [call for link in links for each in link.dialer.connections for call in each.calls.values()]
        self.hits["requests to the leader"] += any(call.at_leader for call in in_flight)

    async def end_faults(self) -> None:
        """Ends the faults when their time is over."""
        await asyncio.sleep(self.sim.seconds)
        self.sim.faults.stop()

    async def upset_leaders(self) -> None:
        await upset_leaders(self.sim, self.groups, self.hits)

    async def repeat[T](self, what: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeats a call until it succeeds."""
        pause = 0.02
        while True:
            try:
                return await attempt()
            except (Refused, OutcomeUnknown) as error:
                if self.sim.now > self.sim.seconds + SERVED_WITHIN_SECONDS:
                    raise Violation(
                        f"{what} still fails {SERVED_WITHIN_SECONDS} s after the last fault: {error!r}"
                    ) from error
            await asyncio.sleep(pause)
            pause = min(2 * pause, 0.5)

    def any_node(self) -> Node:
        """Returns a random running node. Raises NotAvailable.

        After the faults it is a member. Otherwise a caller could draw only spare nodes until its time is over.
        """
        nodes = self.sim.nodes
        if self.changing and self.sim.faults.over and (newest := self.sim.cluster.newest()) is not None:
            members = newest.groups.first.members.now.ids
            nodes = [self.sim.node(each.id) for each in self.sim._up() if each.id in members]
        if not nodes:
            raise NotAvailable("all nodes are down")
        return self._dice.choice(nodes)

    def can_be_served(self, caller: Caller) -> bool:
        """Whether a caller knows a node whose log is not corrupt for good."""
        return not caller.is_client or any(
            self.sim.cluster.replicas[node - 1].log_corruption is None for node in caller.nodes
        )

    async def make_group(self, name: str, kind: str) -> None:
        """Tries once to make a group on all nodes."""
        self._majorities.note_new_group(None)
        await self.any_node().create_group(name, kind=kind, timeout=1)
        self.groups.append(name)

    def handle(self, caller: Caller, group: str) -> Group:
        """Returns the handle for the next call, often a new one. Raises NotAvailable."""
        if not caller.is_client:
            return self.sim.adapted(self.any_node() if group == FIRST else self.any_node().group(group))
        if caller.client is None:
            raise NotAvailable("the client is down")
        if group != FIRST and (group not in caller.handles or self._dice.random() < 0.5):
            caller.handles[group] = caller.client.group(group)
        return self.sim.adapted(caller.handles[group])

    async def live(self, caller: Caller, connected: Callable[[Caller], object], life: float) -> None:
        """Connects a client, and calls ``connected``. After about ``life`` seconds, goes on with a new client."""
        sim, dice = self.sim, self._dice
        ids = [replica.id for replica in sim.cluster.replicas]
        while True:
            count = len(ids) if self.changing else dice.choice([1, len(ids), len(ids), len(ids)])
            caller.nodes = dice.sample(ids, count)
            caller.client = await self.repeat("connect()", lambda: sim.connect(*caller.nodes, breaks=self._breaks))
            caller.handles = {FIRST: caller.client}
            connected(caller)
            if sim.now + (left := dice.expovariate(1 / life)) >= sim.seconds:
                return
            await asyncio.sleep(left)
            client, caller.client = caller.client, None
            killed = dice.random() < 0.6
            self.hits["clients killed" if killed else "clients closed during calls"] += 1
            for task in list(caller.tasks) if killed else ():
                task.cancel()
            await client.close()

    def start(self, caller: Caller, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs ``work`` in the process of a caller. Any error ends the run."""

        def ended(task: asyncio.Task[None]) -> None:
            del caller.tasks[task]
            if not task.cancelled() and (error := task.exception()) is not None:
                # The simulated loop ends the run at any other error than those of the library.
                raise Violation(f"a call has raised {error!r}") if isinstance(error, PaxosError) else error

        task = asyncio.create_task(work)
        caller.tasks[task] = None
        task.add_done_callback(ended)
        return task

    async def finish(self) -> None:
        """Waits until all tasks of the callers have ended."""
        while tasks := [task for caller in self.all for task in caller.tasks]:
            if late := (await asyncio.wait(tasks, timeout=SERVED_WITHIN_SECONDS))[1]:
                names = sorted({getattr(task.get_coro(), "__qualname__", "") for task in late})
                raise Violation(f"calls still wait {SERVED_WITHIN_SECONDS} s after the last fault: {', '.join(names)}")
