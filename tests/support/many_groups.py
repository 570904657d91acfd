"""Simulated nodes with several groups on one log, random faults, and a checker for each group.

:class:`ManyGroups` plays the Python side of all nodes. It makes and drops groups, applies their values, makes
checkpoints, and fetches checkpoints from other nodes. The checker of the simulator knows only the first group.
"""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from paxos.errors import PaxosError, StorageError
from paxos.group.members.member_table import HEAD, ROW, VOTER, MembershipTable, true_from
from paxos.native.engine.engine_events import Chosen, ChunkFailed, FellBehind, ReadAnswer
from paxos.testing._sim import SimEngine, World

if TYPE_CHECKING:
    from paxos.native.engine._node_engine import GroupEngine

MS, SECOND = 10**6, 10**9
UNKNOWN = 3  # the outcome of a proposal that may have been executed
LEARNER = 1
SEGMENT_BYTES = 1 << 18


class Broken(AssertionError):
    """A group has lost or changed a value, or does not work any more."""


@dataclass
class Node:
    """One node. All numbers in the dicts are the next instance of a group."""

    index: int
    life: int = 0
    handle: SimEngine | None = None
    rests_until: int = 0
    applied: dict[int, int] = field(default_factory=dict)
    saved: dict[int, int] = field(default_factory=dict)  # checkpoints on the disk
    behind: dict[int, int] = field(default_factory=dict)  # the first instances that other nodes still have

    def view(self, group: int) -> GroupEngine | None:
        """Returns the group on this node, if it exists there."""
        if self.handle is None or group not in self.applied:
            return None
        return self.handle.group(group) if group == 0 or group in self.handle.group_ids() else None


class ManyGroups:
    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        count = self.dice.choice([3, 3, 4, 5])
        self.world = World(count, seed)
        self.world.on_python = self._on_python
        self.world.on_ended = self._on_ended
        self.world.network(loss=self.dice.choice([0, 0.01, 0.05]), duplicate=self.dice.choice([0, 0.03]))
        self.nodes = [Node(index) for index in range(count)]
        self.hold = self.dice.choice([0, 50, 1000])
        self.voters = {0: set(range(count))}  # of the living groups, by node index
        self.first: dict[int, bytes] = {}  # the first membership of every group
        self.count: Counter[str] = Counter()
        self.changed_at = 0
        self.copies: dict[int, tuple[Any, dict[int, int]]] = {}  # disks and checkpoints of before, by node index
        # What the checker knows.
        self.chosen: dict[tuple[int, int], tuple[list[bytes], int]] = {}
        self.places: dict[bytes, tuple[int, int]] = {}
        self.refused: set[bytes] = set()
        self.waiting: dict[tuple[int, int, int, int], bytes] = {}  # by node, life, group and number of the chunk
        self.acknowledged: Counter[int] = Counter()  # the next instance after the last acknowledged one, by group
        self.reads: dict[tuple[int, int, int, int], int] = {}
        for node in self.nodes:
            self._start(node)

    def later(self, milliseconds: int, call: Callable[[], None]) -> None:
        self.world.call_at(self.world.now + milliseconds * MS, call)

    # -- the Python side of a node

    def _start(self, node: Node) -> None:
        if node.handle is not None or self.world.now < node.rests_until:
            return
        try:
            handle = SimEngine(
                self.world, node.index, segment_size=SEGMENT_BYTES, log_budget=4 * SEGMENT_BYTES, log_hold=self.hold
            )
        except OSError, StorageError:  # the process has ended while it read its log
            self._on_ended(node.index)
            return
        node.life += 1
        node.handle = handle
        node.applied = {0: node.saved.get(0, 0)}
        node.needed = {}
        handle.start(node.applied[0] - 1)
        self._make_groups(node, node.life)

    def _on_ended(self, index: int) -> None:
        node = self.nodes[index]
        node.handle = None
        wait = self.dice.randrange(1, 600)
        node.rests_until = self.world.now + wait * MS
        self.later(wait, lambda: self._start(node))

    def _make_groups(self, node: Node, life: int) -> None:
        """Makes all groups, as after a restart from an old checkpoint. So it also tries to make dropped groups."""
        if node.handle is None or node.life != life:
            return
        if not node.handle.group(0).status().bootstrapped:
            self.later(20, lambda: self._make_groups(node, life))
            return
        for group, members in self.first.items():
            if group not in node.applied and f"{node.index + 1}" in self._names(members):
                node.handle.make_group(group, members)
                node.applied[group] = node.saved.get(group, 0)
                node.handle.group(group).start(node.applied[group] - 1)
                if group not in self.voters:
                    self.later(self.dice.randrange(1, 400), lambda group=group: self._drop(node, group, life))

    @staticmethod
    def _names(members: bytes) -> set[str]:
        return {str(row.node) for row in MembershipTable.decode(members).rows}

    def _drop(self, node: Node, group: int, life: int) -> None:
        if node.handle is not None and node.life == life and node.applied.pop(group, None) is not None:
            node.handle.drop_group(group)

    def _on_python(self, index: int) -> None:
        node = self.nodes[index]
        if node.handle is None:
            return
        for event in node.handle.drain(10000):
            if isinstance(event, Chosen):
                self._on_chosen(node, event)
            elif isinstance(event, ChunkFailed):
                value = self.waiting.pop((index, node.life, event.group, event.number), None)
                if value is not None and event.code != UNKNOWN:
                    self.refused.add(value)
            elif isinstance(event, FellBehind):
                node.needed[event.group] = event.first_instance
                self._fetch(node, event.group, node.life)
            elif isinstance(event, ReadAnswer):
                least = self.reads.pop((index, node.life, event.group, event.token), 0)
                self._check(event.index >= least, f"group {event.group}: a read misses acknowledged values")

    def _fetch(self, node: Node, group: int, life: int) -> None:
        """Installs the state of another node, if the log of that node no longer has what this node needs."""
        view = node.view(group)
        if view is None or node.life != life or group not in node.needed:
            return
        need = max(node.needed[group], node.applied[group])
        if view.status().chosen >= node.needed[group]:
            return
        for other in self.nodes:
            source = other.view(group) if other is not node else None
            if source is None:
                continue
            status, members = source.status(), source.membership()
            at = status.chosen
            if at == status.delivered == other.applied[group] >= need and true_from(members) <= at:
                node.applied[group] = node.saved[group] = at
                view.install(at, status.chain, members)
                self.count["fetched checkpoints"] += 1
                return
        self.later(50, lambda: self._fetch(node, group, life))

    def checkpoint(self, node: Node, group: int) -> None:
        view = node.view(group)
        if view is not None:
            node.saved[group] = max(node.applied[group], node.saved.get(group, 0))
            view.trim_log_below(node.saved[group])

    # -- the checker

    def _check(self, good: bool, what: str) -> None:
        if not good:
            raise Broken(what)

    def _on_chosen(self, node: Node, event: Chosen) -> None:
        group, instance, chain, runs, settled = event.group, event.instance, event.chain, event.runs, event.settled
        if group not in node.applied:
            return
        values = [value for _, run in runs for value in run]
        place = (group, instance)
        known = self.chosen.setdefault(place, (values, chain))
        self._check(known == (values, chain), f"two values are chosen at {place}")
        for value in values:
            self._check(value.startswith(b"%d:" % group), f"a value of another group is chosen at {place}")
            self._check(self.places.setdefault(value, place) == place, f"a value is chosen again at {place}")
            self._check(value not in self.refused, f"a refused value is chosen at {place}")
        self._check(instance <= node.applied[group], f"node {node.index + 1} misses a value before {place}")
        node.applied[group] = max(node.applied[group], instance + 1)
        for number, *_ in settled:
            del self.waiting[node.index, node.life, group, number]
            self.acknowledged[group] = max(self.acknowledged[group], instance + 1)
            self.count["acknowledged"] += 1
        self._look_at_leases()

    def _look_at_leases(self) -> None:
        for node in self.nodes:
            for group in node.applied:
                view = node.view(group)
                leased = view.lease() if view is not None else -1
                self.count["leases"] += leased >= 0
                self._check(leased < 0 or leased >= self.acknowledged[group], f"group {group}: a lease misses values")

    # -- what happens at random

    def submit(self, node: Node, group: int, size: int = 0) -> bytes | None:
        view = node.view(group)
        if view is None:
            return None
        self.count["submitted"] += 1
        value = b"%d:%d:" % (group, self.count["submitted"]) + b"x" * size
        try:
            number = view.submit(0, [value], view.now() + self.dice.choice([1, 5, 100]) * SECOND)
        except PaxosError:
            return None  # for example, the disk is full
        self.waiting[node.index, node.life, group, number] = value
        return value

    def _read(self, node: Node, group: int) -> None:
        view = node.view(group)
        if view is not None:
            self.count["reads"] += 1
            self.reads[node.index, node.life, group, self.count["reads"]] = self.acknowledged[group]
            view.ask_read(self.count["reads"])

    def _leader(self, group: int) -> GroupEngine | None:
        for node in self.nodes:
            view = node.view(group)
            if view is not None and view.status().role == "leader" and view.status().established:
                return view
        return None

    def _make(self) -> None:
        """Creates a group with at least three voters."""
        leader = self._leader(0)
        rows = (
            [row for row in MembershipTable.decode(leader.membership()).rows if row.node] if leader is not None else []
        )
        if len(self.voters) > 7 or not all(row.inc_hi for row in rows) or not rows:
            return
        chosen = self.dice.sample(rows, self.dice.randrange(3, len(rows) + 1))
        group = len(self.first) + 1
        self.voters[group] = {row.node - 1 for row in chosen}
        self.first[group] = HEAD.pack(1, len(chosen), 0, 0, 0, 0, 0, 0, 0, (1 << len(chosen)) - 1) + b"".join(
            ROW.pack(row.node, VOTER, row.inc_hi, row.inc_lo, 0, 0, 0) for row in chosen
        )
        for node in self.nodes:
            self.later(self.dice.choice([1, 10, 500]), lambda node=node, life=node.life: self._make_groups(node, life))

    def _drop_everywhere(self, group: int) -> None:
        if group != 0 and len(self.voters) > 3:
            self.count["dropped"] += 1
            del self.voters[group]
            for node in self.nodes:
                self.later(
                    self.dice.choice([1, 20, 700]), lambda node=node, life=node.life: self._drop(node, group, life)
                )

    def _healthy(self) -> bool:
        """Whether all nodes vote in all their groups, and each group has at least three voters."""
        for group, voters in self.voters.items():
            views = [view for index in voters if (view := self.nodes[index].view(group)) is not None]
            states = [view.status() for view in views]
            if len(views) < len(voters) or len({state.chosen for state in states}) != 1:
                return False
            if not all(state.votes for state in states):
                return False
            table = MembershipTable.decode(views[0].membership())
            if len(table.voters) < 3 or table.pending(states[0].chosen):
                return False
        return self.world.now - self.changed_at > 3 * SECOND

    def _demote(self, group: int) -> None:
        """Takes the vote of a member away. The member gets it back as soon as it has caught up."""
        leader = self._leader(group)
        if leader is None or not self._healthy():
            return
        self.changed_at = self.world.now
        self.count["changes of voters"] += 1
        table = MembershipTable.decode(leader.membership())
        node = self.dice.choice(sorted(table.voters))
        rows = tuple(replace(row, role=LEARNER) if row.node == node else row for row in table.rows)
        leader.change_members(replace(table, rows=rows).change())

    def _wipe(self, node: Node) -> None:
        if self._healthy():
            self.count["lost disks"] += 1
            self.world.crash(node.index)
            self.world.wipe(node.index)
            node.saved = {}

    def _restore_old_copy(self, node: Node) -> None:
        """Starts a node on an old copy of its disk (rule 31). The others must be able to tell it."""
        if node.index in self.copies and self._healthy() and not self.world.cuts():
            self.count["old copies"] += 1
            disk, node.saved = self.copies.pop(node.index)
            self.world.crash(node.index)
            self.world.restore(node.index, disk)
            node.rests_until = 0
            self._start(node)

    def _fault(self) -> None:
        dice, node = self.dice, self.dice.choice(self.nodes)
        group = dice.choice(list(self.voters))
        self._read(dice.choice(self.nodes), group)
        what = dice.choices(
            ["submit", "fill", "checkpoint", "crash", "make", "drop", "cut", "heal", "transfer", "pause", "wipe", "disk",
             "demote", "lease", "copy", "old copy"],
            [50, 10, 20, 4, 3, 2, 3, 3, 1, 1, 1, 1, 1, 1, 2, 2],
        )[0]  # fmt: skip
        if what == "submit":
            self.submit(node, group, dice.choice([0, 100, 30000]))
        elif what == "fill":
            for _ in range(4):
                self.submit(node, group, 60000)
        elif what == "checkpoint":
            self.checkpoint(node, group)
        elif what == "crash" and node.handle is not None:
            self.count["crashes"] += 1
            self.world.crash(node.index, power=dice.random() < 0.6, within=dice.choice([-1, 0, 1, 2, 3, 5]))
        elif what == "make":
            self._make()
        elif what == "drop":
            self._drop_everywhere(group)
        elif what == "cut":
            self.world.cut(node.index, dice.randrange(len(self.nodes)))
        elif what == "heal":
            self.world.heal()
        elif what == "transfer" and (view := node.view(group)) is not None:
            view.transfer(0)
        elif what == "pause":
            self.world.pause(node.index, dice.choice([100, 700, 2000]) * MS)
        elif what == "wipe":
            self._wipe(node)
        elif what == "copy" and node.handle is not None and self._healthy():
            self.copies[node.index] = self.world.snapshot(node.index), dict(node.saved)
        elif what == "old copy":
            self._restore_old_copy(node)
        elif what == "disk":
            self.world.disk(node.index, full=dice.random() < 0.5, free_bytes=dice.choice([0, 100_000]))
        elif what == "demote":
            self._demote(group)
        elif what == "lease" and (leader := self._leader(group)) is not None:
            leader.set_lease(dice.choice([0, 300, 1000]) * MS)

    # -- a run

    def _until(self, seconds: int, what: str, done: Callable[[], bool]) -> None:
        """Runs without faults until ``done`` returns true. Makes the checkpoints that the nodes ask for."""
        end = self.world.now + seconds * SECOND
        while not done():
            self._check(self.world.now < end, f"not within {seconds} s: {what}")
            self.world.run(self.world.now + 50 * MS)
            for node in self.nodes:
                if node.handle is not None and (oldest := node.handle.oldest_log_user()) is not None:
                    self.checkpoint(node, oldest)
                if node.handle is not None and node.handle.group(0).status().replaced:
                    # The node runs on a copy of an earlier incarnation. An operator gives it an empty disk.
                    self.world.crash(node.index)
                    self.world.wipe(node.index)
                    node.saved = {}

    def _works(self, group: int) -> bool:
        """Whether all members of a group have applied a new value."""
        ends = {self.nodes[index].applied.get(group, -1) for index in self.voters[group]}
        if self.last.get(group) in self.places and len(ends) == 1:
            return True
        if self.last.get(group) not in self.places and self.world.now >= self.again.get(group, 0):
            self.again[group] = self.world.now + 3 * SECOND
            value = self.submit(self.nodes[self.dice.choice(sorted(self.voters[group]))], group)
            self.last[group] = value
        return False

    def run(self, seconds: int) -> Counter[str]:
        """Lets random things happen for some time. Then checks that all groups work, and returns what has happened."""
        self.last: dict[int, bytes | None] = {}
        self.again: dict[int, int] = {}
        self.world.run(self.world.now + 2 * SECOND)
        for _ in range(3):
            self._make()
        end = self.world.now + seconds * SECOND
        while self.world.now < end:
            self.world.run(self.world.now + self.dice.choice([0, 1, 5, 20, 100, 400, 1000]) * MS)
            self._fault()
        self.world.heal()
        for node in self.nodes:
            self.world.disk(node.index, full=False)
        for group in self.voters:
            self._until(90, f"group {group} works", lambda group=group: self._works(group))
        return self.count

    def close(self) -> None:
        self.world.close()
