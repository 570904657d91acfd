"""The workload ``events``: subscriptions and the recipes, at nodes and at clients whose connections break.

Each group has the state machines of some features. A :class:`Scene` has the users of one of them, and their checker. After the
faults, all users must recover. Then each change must reach them at once, so that no timer can cover for a lost wake-up.

These promises must hold:

    subscriptions  No event is lost, doubled or out of order. EventsLost comes only after a node has dropped the next event.
    Lock           No lock has two holders, unless one ignores its cancellation. Tokens rise. Waiters get a lock in order.
    Queue          Each job is done, or is a dead letter after its last attempt. None comes before its delay, or after its ack.
    Dict           No value comes twice or out of order. The copy of each watch ends equal to the dict.
    Outbox         Each effect is carried out. Its id is stable, and no other effect has it.

A steady clock that jumps ahead ends leases and delays early. A lock may then have two holders, but tokens must not repeat. Some
leases outlast the run, and none of these may be held at the end. A caller that waits at a node which is cut off must move to
another one, or get an error.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from paxos import Tuning
from paxos.api.group import Group
from paxos.errors import OutcomeUnknown, PaxosError, Refused
from paxos.machine.statemachine import StateMachine
from paxos.recipes import Lock, Queue
from paxos.testing.faults import Fault
from paxos.testing.simlinks import Links
from simulation.as_bytes import as_bytes
from simulation.callers import SERVED_WITHIN_SECONDS, Caller, Callers, CallersCluster
from simulation.dict_users import Board, Watchers
from simulation.job_users import Handlers, Shop, Workers
from simulation.lock_users import LockUsers
from simulation.member_changes import REQUEST_SECONDS
from simulation.scene import KIND, NOTICED_WITHIN_SECONDS, PASSING, Scene
from simulation.subscribers import BytesHerald, Herald, Subscribers

__all__ = ["Events", "EventsCluster", "scenes_of"]

#: So many simulated seconds after the last fault, the last delayed frames have arrived, and the nodes are connected again.
CALM_SECONDS: Final = 4.5
#: So many simulated seconds after the last fault, the last removals have ended. Each may take a grace period of 5.
REMOVED_WITHIN_SECONDS: Final = 45
#: The share of the runs in which a node is cut off for a long time, after the other faults.
CUT_OFF_SHARE: Final = 0.12
#: The share of the runs in which a node misses the values of a checkpoint.
LEFT_BEHIND_SHARE: Final = 0.3


class ThreadBytesHerald(BytesHerald):
    own_thread = True


#: The state machine of each scene. The herald has the id 0.
SCENES: Final[dict[type[Scene], type[StateMachine]]] = {
    Subscribers: Herald, LockUsers: Lock, Workers: Queue, Watchers: Board, Handlers: Shop,
}  # fmt: skip


def scenes_of(seed: int) -> list[type[Scene]]:
    """Returns the scenes of a seed. They share the operations. So most runs have few of them, and each gets many."""
    dice = random.Random(f"scenes {seed}")
    scenes = dice.sample(list(SCENES), dice.choices([1, 2, len(SCENES)], [16, 3, 1])[0])
    return [scene for scene in SCENES if scene in scenes or (scene is Subscribers and dice.random() < 0.1)]


class EventsCluster(CallersCluster):
    """The cluster of this workload. The ``first`` nodes bootstrap it."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        first: int,
        seconds: float,
        schedule: Sequence[Fault],
        links: Links | None,
        archive: str | None = None,
    ) -> None:
        dice = random.Random(f"events options {seed}")
        machines = {id_: machine for id_, (scene, machine) in enumerate(SCENES.items()) if scene in scenes_of(seed)}
        # The recipes are typed, so they cannot share a group with bytes.
        self._takes_bytes = [*machines] == [0] and seed % 3 == 1
        if self._takes_bytes:
            machines[0] = ThreadBytesHerald if dice.random() < 0.3 else BytesHerald
        super().__init__(
            {KIND: machines},
            KIND,
            first,
            nodes=nodes,
            seed=seed,
            seconds=seconds,
            schedule=schedule,
            links=links,
            archive=archive,
            tuning=Tuning(
                batch_bytes=dice.choice([1 << 10, 1 << 14]),
                log_hold=dice.choice([0, 0, 1000]),
                checkpoint_instances=dice.choice([0, 15, 40]),
            ),
        )

    def adapted(self, handle: Group) -> Group:
        return as_bytes(handle) if self._takes_bytes else handle


class Events:
    """Runs the workload with ``groups`` named groups, and about ``rate`` operations per second.

    ``changing`` says whether the members change during the run. ``hits`` counts what happened.
    """

    def __init__(self, sim: CallersCluster, *, groups: int, rate: float, changing: bool) -> None:
        self._sim = sim
        self._dice = dice = sim.random
        self._groups = groups
        self._rate = rate
        breaks = dice.choice([0, 0.02, 0.05, 0.1])
        self._callers = Callers(sim, clients=dice.choice([1, 2, 3]), breaks=breaks, changing=changing)
        self.hits = self._callers.hits
        self._scenes: list[Scene] = []

    async def run(self) -> None:
        """Runs the workload until the faults end, and checks all groups. Raises Violation."""
        sim, callers = self._sim, self._callers
        await asyncio.gather(
            callers.end_faults(), callers.upset_leaders(), self._make_scenes(), self._operate(), self._leave_a_node_behind(),
            *(callers.live(client, self._begin, 3) for client in callers.clients),
        )  # fmt: skip
        await self._calm_down()
        await self._all(lambda scene: scene.recover())
        await self._all(lambda scene: scene.probe(SERVED_WITHIN_SECONDS))
        for scene in self._scenes * (2 if len(self._scenes) == 1 else 1):
            await scene.probe(scene.prompt)
            await asyncio.sleep(self._dice.uniform(0, 0.1))
        if self._dice.random() < CUT_OFF_SHARE and not callers.changing and len(sim.nodes) >= 3:
            await self._cut_off()
        if self._dice.random() < 0.2:  # this may take 20 s
            await asyncio.sleep(max(sim.connections.quiet_at - sim.loop.time(), 0))
        await self._all(lambda scene: scene.check())
        for scene in self._scenes:
            scene.end()
        await callers.finish()

    async def _all(self, step: Callable[[Scene], Any]) -> None:
        await asyncio.gather(*map(step, self._scenes))

    async def _make_scenes(self) -> None:
        """Makes the groups. Each scene plays in one of them."""
        callers = self._callers
        for number in range(self._groups):
            try:
                await callers.make_group(f"g{number}", KIND)
            except Refused, OutcomeUnknown:
                self.hits["groups not prepared"] += 1
        group = self._dice.choice(callers.groups)
        for make in scenes_of(self._sim.seed):
            if self._dice.random() < 0.3:
                group = self._dice.choice(callers.groups)
            self._scenes.append(scene := make(callers, group))
            for caller in callers.all:
                if caller.up:
                    scene.begin(caller)

    def _begin(self, caller: Caller) -> None:
        for scene in self._scenes:
            scene.begin(caller)

    async def _operate(self) -> None:
        """Begins operations at random times, and waits for none of them."""
        sim, dice = self._sim, self._dice

        async def operate(scene: Scene, caller: Caller) -> None:
            try:
                await scene.operate(caller)
                self.hits["answered"] += 1
            except PASSING as error:
                self.hits[f"ended with {type(error).__name__}"] += 1

        while sim.now + (pause := dice.expovariate(self._rate)) < sim.seconds:
            await asyncio.sleep(pause)
            if not self._scenes:
                continue
            scene, caller = dice.choice(self._scenes), dice.choice(self._callers.all)
            if caller.up and dice.random() < scene.share:
                task = self._callers.start(caller, operate(scene, caller))
                if dice.random() < 0.15:
                    for _ in range(dice.choice([1, 1, 2])):
                        sim.loop.call_later(dice.choice([0, 0.0003, 0.002, 0.1]) * dice.random(), task.cancel)

    async def _leave_a_node_behind(self) -> None:
        """In some runs, cuts a node off until the others have made checkpoints. It may then need one, while its callers wait."""
        sim, dice = self._sim, self._dice
        if dice.random() >= LEFT_BEHIND_SHARE or len(sim.cluster.replicas) < 3 or sim.seconds < 1.5:
            return
        await asyncio.sleep(dice.uniform(0, sim.seconds - 1.2))
        node, *others = dice.sample([each.id for each in sim.cluster.replicas], len(sim.cluster.replicas))
        sim.partition([node], others)
        await asyncio.sleep(dice.uniform(0.3, 1))

        async def checkpoint(id_: int, group: str) -> None:
            with suppress(PaxosError, OSError):  # a checkpoint passes on the errors of its disk
                await self._at(id_, group).admin.checkpoint()

        for id_, group in itertools.product(others, self._callers.groups):
            sim.loop.call_later(0.1, self._callers.start(self._callers.at_nodes, checkpoint(id_, group)).cancel)
        await asyncio.sleep(0.1)
        sim.heal()
        self.hits["nodes left behind"] += 1

    def _at(self, node: int, group: str) -> Group:
        return self._sim.adapted(self._sim.node(node).group(group) if group else self._sim.node(node))

    async def _calm_down(self) -> None:
        """Waits until no fault has an effect any more."""
        sim, callers = self._sim, self._callers
        for scene in self._scenes:
            scene.calm_down()
        sim.cluster.free_bytes = 1 << 40  # a disk without room is a fault, too: it makes writes wait for checkpoints
        await asyncio.sleep(
            max(sim.seconds + (REQUEST_SECONDS + CALM_SECONDS if callers.changing else CALM_SECONDS) - sim.now, 0)
        )
        if callers.changing:
            await self._await_removals()
        else:
            await sim.settle()

        async def subscribe(caller: Caller, group: str) -> None:
            if group:
                caller.handles.pop(group, None)
            handle = callers.handle(caller, group)
            for _ in range(2):  # new handles share one channel, and those that know the id of their group share another
                async with handle.events("none"):
                    self.hits["subscriptions after the faults"] += 1

        # The subscriptions of a client may still use a connection that loses its bytes. Only a call shows this.
        for caller, scene in itertools.product(filter(callers.can_be_served, callers.clients), self._scenes):
            await callers.repeat("a subscription", partial(subscribe, caller, scene.group))

    async def _await_removals(self) -> None:
        """Accepted removals go on after the faults, one after the other. Each of them ends the subscriptions at its node.

        A removal may also wait for good, for example for a replacement. Then it disturbs nobody.
        """
        sim = self._sim
        while sim.now < sim.seconds + REMOVED_WITHIN_SECONDS and (newest := sim.cluster.newest()) is not None:
            if all(member.role != "leaving" for member in newest.groups.first.members.now.members):
                return
            await asyncio.sleep(CALM_SECONDS)

    async def _cut_off(self) -> None:
        """Cuts a node off until all who wait there have noticed it. Afterwards they must be served again."""
        sim = self._sim
        node, *others = self._dice.sample([each.id for each in sim.cluster.replicas], len(sim.cluster.replicas))
        cut = asyncio.Event()

        async def partition() -> None:
            await asyncio.sleep(self._dice.uniform(0.1, 0.6))
            sim.partition([node], others)
            cut.set()
            await asyncio.sleep(NOTICED_WITHIN_SECONDS)

        checks = [
            each.cut_off(self._at(node, each.group), self._at(others[0], each.group), cut) for each in self._scenes
        ]
        await asyncio.gather(partition(), *checks)
        sim.heal()
        await self._all(lambda scene: scene.probe(SERVED_WITHIN_SECONDS))
        self.hits["nodes cut off for long"] += 1
