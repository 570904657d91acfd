"""Schedules of faults for simulated clusters. The same seed always gives the same schedule.

A schedule is a plain list, so it can be printed, shortened and played again. Each fault has a start time, a kind, a
target node and a duration. At the end of the duration, the fault is undone: for example, a node is started again, or a
partition is healed. The target may be the node that is leader when the fault begins.

A node is *rotten* from the time that a fault corrupts, removes or rolls back its log. A later fault that destroys a log first
clears this for the nodes that vote again as a new *incarnation*, that is, with a new log. By default, only a minority may be
rotten. In ``GROUPS``, a group is a family of faults. Elsewhere in :class:`Faults`, it is a consensus group.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from paxos.errors import ConfigError, CorruptCheckpoint, PaxosError
from paxos.group.leader_calls import hand_over
from paxos.group.system.folders import is_full_disk
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica, Violation
from paxos.testing.simfolders import Image, image_of

#: The maximum number of runs in the search for the faults that cause a failure.
MAX_RUNS: Final = 200


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault. It begins ``at`` ns after the start of the run and lasts ``length`` ns.

    ``target`` is a node id, or 0 for the node that is leader when the fault begins. ``number`` is a random number that
    selects the details of the fault.
    """

    at: int
    kind: str
    target: int
    length: int
    number: int = 0

    def __str__(self) -> str:
        who = f"node {self.target}" if self.target else "the leader"
        return f"{self.at / SECOND:8.3f} s  {self.kind:<14} {who}, {self.length / MS:.0f} ms, {self.number}"


#: The kinds of faults, by group. A run uses only some of the groups, so that each group is also tested without the
#: others.
GROUPS: Final[dict[str, tuple[str, ...]]] = {
    "network": ("loss", "duplicate", "late", "corrupt", "slow", "picky", "reset", "forged"),
    "partition": ("isolate", "split", "one-way", "quorum-loss", "constrained", "chained", "minority", "flap"),
    "crash": ("kill", "power", "kill-in-call", "power-in-call", "kill-all", "power-all", "stop"),
    "pause": ("pause", "pause-python", "sleepy", "resign"),
    "disk": ("disk-slow", "disk-hang", "sync-fails", "read-fails", "disk-full", "spare"),
    "rot": ("flip", "wipe", "contradict", "rollback"),
    "clock": ("drift", "jump"),
    "election": ("stand",),
    "leadership": ("transfer",),
    "checkpoint": ("checkpoint-slow", "checkpoint-hangs", "checkpoint-dies"),
    "configuration": ("clone", "addresses", "release"),
}
#: These fault groups have their own random generator, so enabling them does not change a seed's other faults.
LATER: Final = ("checkpoint", "configuration")
#: Kinds of faults that act on one group of a node. All others act on the whole node, or on its first group.
OF_GROUPS: Final = ("stand", "transfer")
KINDS: Final = tuple(kind for kinds in GROUPS.values() for kind in kinds)
#: These kinds test only the library itself. Their code is in tests/simulation/all_faults.py, and users' schedules lack them.
CAMPAIGN_ONLY: Final = ("forged", "contradict")
#: The settings of a network without faults.
NETWORK: Final[dict[str, Any]] = {
    "loss": 0.0, "duplicate": 0.0, "late": (0.0, 0), "corrupt": 0.0, "delay": (50_000, 300_000),
}  # fmt: skip
#: For some kinds of faults: the shortest and the longest duration in ms. Faults of all other kinds last 20 to 2500 ms.
LENGTHS: Final[dict[str, tuple[int, int]]] = {
    **dict.fromkeys(("stand", "forged", "flip", "wipe", "contradict", "spare", "jump"), (1, 1)),
    **dict.fromkeys(("checkpoint-hangs", "checkpoint-dies"), (1, 1)),
    "kill": (1, 3000),
    "kill-all": (1, 1500),
    "power-all": (1, 1500),
    "pause-python": (100, 6000),
    "disk-full": (500, 9000),
    "clone": (500, 15_000),
}

#: The reasons for which a node may end its own process or fail to start, and the faults that permit this. Any other
#: reason is a violation.
ENDS: Final[dict[str, tuple[str, ...]]] = {
    "writing the log failed": ("sync-fails", "kill"),
    "reading the log failed": ("read-fails", "flip"),
    "a record in the log is not the one that was written": ("flip",),
    "a chosen value is missing in the log": ("flip",),
    "the start failed": ("sync-fails", "read-fails", "disk-full", "kill"),
}
FAST_WRITE_NS: Final = 100_000, 400_000


def draw(dice: random.Random, nodes: int, length: int, kinds: Sequence[str], mean_gap: int) -> list[Fault]:
    """Makes a random schedule for a run of ``length`` ns, with a fault about every ``mean_gap`` ns.

    The schedule contains only faults of the given ``kinds``. It leaves out some groups of kinds (GROUPS) at random.
    """
    later = random.Random(str(dice.getstate()))
    wanted = {name: [kind for kind in group if kind in kinds] for name, group in GROUPS.items()}
    groups = [group for name, group in wanted.items() if group and name not in ("leadership", *LATER)]
    if groups:
        chosen = [group for group in groups if dice.random() < 0.6] or [dice.choice(groups)]
        schedule = _mixed(dice, nodes, length, chosen, mean_gap)
        if "transfer" in kinds and dice.random() < 0.4:
            schedule += _transfers(dice, length, mean_gap * 3)
    else:
        schedule = _transfers(dice, length, mean_gap) if "transfer" in kinds else []
    for name in LATER:
        if wanted[name] and (not groups or later.random() < 0.25):
            schedule += _mixed(later, nodes, length, [wanted[name]], mean_gap * 3 if groups else mean_gap)
    return sorted(schedule, key=lambda fault: fault.at)


def _mixed(dice: random.Random, nodes: int, length: int, groups: Sequence[Sequence[str]], mean_gap: int) -> list[Fault]:
    """Draws faults of all kinds in these groups."""
    schedule = []
    at = 0
    while True:
        at += 1 + int(dice.expovariate(1 / mean_gap))
        if at >= length:
            break
        kind = dice.choice(dice.choice(groups))
        low, high = LENGTHS.get(kind, (20, 2500))
        target = 0 if dice.random() < 0.3 else dice.randint(1, nodes)
        schedule.append(Fault(at, kind, target, dice.randint(low, high) * MS, dice.getrandbits(16)))
    return schedule


def _transfers(dice: random.Random, length: int, mean_gap: int) -> list[Fault]:
    """Draws faults that ask the leader to hand over the leadership.

    Some of these faults repeat the request so soon that the first request cannot have succeeded yet.
    """
    found = []
    at = 0
    while (at := at + 1 + int(dice.expovariate(1 / mean_gap))) < length:
        found.append(Fault(at, "transfer", 0, MS, dice.getrandbits(16)))
        if dice.random() < 0.2:
            found.append(Fault(at + dice.randint(1, 20) * MS // 10, "transfer", 0, MS, dice.getrandbits(16)))
    return [fault for fault in found if fault.at < length]


def fewest[T, R](faults: Sequence[T], fails: Callable[[list[T]], R | None]) -> R | None:
    """Looks for fewer faults that still cause a failure.

    ``fails`` runs the simulation with some of the faults, and returns the failure, or None. Returns the failure with the
    fewest faults, or None if every run with fewer faults has passed.
    """
    remaining, best = list(faults), None
    step = max(len(remaining) // 2, 1)
    tries = 0
    while remaining:
        at, shrunk = 0, False
        while at < len(remaining):
            if tries == MAX_RUNS:
                return best
            tries += 1
            fewer = remaining[:at] + remaining[at + step :]
            found = fails(fewer)
            if found is None:
                at += step
            else:
                best, remaining, shrunk = found, fewer, True
        if step == 1 and not shrunk:
            break
        step = max(step // 2, 1)
    return best


class _Unawaited:
    """The completion of a call whose outcome does not matter, unless it is an error other than ``allowed``."""

    def __init__(self, allowed: type[BaseException]) -> None:
        self._allowed = allowed
        self._done = False

    def done(self) -> bool:
        return self._done

    def set_result(self, result: object, /) -> None:
        self._done = True

    def set_exception(self, error: BaseException, /) -> None:
        if not isinstance(error, self._allowed):
            raise error
        self._done = True


class Faults:
    """Causes the faults of a schedule in a cluster.

    ``restart(replica)`` is called after a node was started again. ``hits`` counts the faults that had an effect, and
    ``log`` lists them with their times.
    """

    def __init__(self, cluster: Cluster, restart: Callable[[SimReplica], None] = lambda replica: None) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.restart = restart
        self.hits: Counter[str] = Counter()
        self.log: list[tuple[int, int, str, int]] = []  # begin, end, kind, node id
        self.over = False
        #: the number of faults that have hit a node before it knew that the cluster is bootstrapped
        self.during_bootstrap = 0
        #: for each node whose log a fault has corrupted or removed: the incarnation of the node at that time
        self.rotten: dict[int, tuple[int, int]] = {}
        self.contradicted: set[int] = set()  # nodes that must quarantine their log when they start again
        #: for each node whose disk will be rolled back: the old disk snapshot, whether it has been restored yet, and the members
        #: at the time of the snapshot
        self.older: dict[int, tuple[tuple[int, list[tuple[str, bytes]], tuple[int, ...]], bool, tuple[int, ...]]] = {}
        self._older_files: dict[int, Image] = {}  # the state machines' old files, if they are rolled back too
        self.down_until: dict[int, int] = {}  # by node id: the earliest time of its restart
        self.held: set[int] = set()  # nodes that a test has stopped, and will start itself
        self.cut_number = 0  # the number of the newest partition
        self.write_ns = (
            FAST_WRITE_NS  # the shortest and the longest log write of a disk without a fault, until ``stop``
        )
        self.jumped = 0  # total ns by which steady clocks have jumped
        self.lasting: list[Callable[[], None]] = []  # ends the faults that would otherwise outlive ``stop``
        self._rot_limits: list[Callable[[SimReplica], bool]] = [self._is_minority]

    def limit_rot(self, may_rot: Callable[[SimReplica], bool], *, changing_members: bool = False) -> None:
        """Lets a node lose its log only if ``may_rot`` agrees.

        By default, a minority of all nodes may lose their logs. ``changing_members`` removes this limit.
        """
        if changing_members:
            self._rot_limits.remove(self._is_minority)
        self._rot_limits.append(may_rot)

    def _may_rot(self, replica: SimReplica) -> bool:
        return all(may_rot(replica) for may_rot in self._rot_limits)

    def play(self, schedule: Sequence[Fault]) -> None:
        """Schedules the faults. Their start times are relative to the present simulated time."""
        start = self.world.now
        for fault in schedule:
            self.world.call_at(start + fault.at, lambda fault=fault: self._begin(fault))  # type: ignore[misc]

    def stop(self) -> None:
        """Undoes the faults that are in effect, prevents all later faults, and starts nodes that are down.

        Running nodes get no other help. They are not even woken up, because this could hide a node that is stuck. So clocks keep
        their drift. Processes that exit are still restarted, as by a service manager.
        """
        self.over, self.write_ns = True, FAST_WRITE_NS
        self.world.heal()
        self.world.picky({})
        self.world.sleepy(0.0, 0)
        self.world.network(**NETWORK)
        for replica in self.cluster.replicas:
            self.reset_disk_speed(replica.index)
            self.world.disk(replica.index, hang=0, full=False)
            self.world.disk(replica.index, fails=False, read_fails=False, directory_fails=False)
            self.cluster.crash(replica, within=1 << 60)  # postpones a pending crash for ever
        for undo in self.lasting:
            undo()
        self.lasting.clear()
        for replica in self.cluster.replicas:
            self.revive(replica)

    def reset_disk_speed(self, index: int) -> None:
        shortest, longest = self.write_ns
        self.world.disk(index, low=shortest, high=longest)

    def reopen(self, replica: SimReplica) -> None:
        """Ends a process and starts it again."""
        if replica.up:
            self.cluster.crash(replica)
        self.revive(replica)

    def revive(self, replica: SimReplica) -> None:
        """Starts a node that is down.

        If the start fails, tries again a little later. A node that cannot start because its log is corrupt stays down. So
        does a node in ``held``.
        """
        if replica.up or replica.log_corruption is not None or replica.id in self.held:
            return
        if not self.over and self.down_until.get(replica.id, 0) > self.world.now:
            return
        if not self._rolled_back(replica):
            self.world.call_at(self.world.now + 50 * MS, lambda: self.revive(replica))
            return
        if replica.start():
            if replica.id in self.older and self.older[replica.id][1]:
                del self.older[replica.id]
            corruption = replica.status().corruption
            # If the incarnation has changed, an earlier start has quarantined the log and then failed for another
            # reason.
            if replica.id in self.contradicted and self.world.incarnation(replica.index) == self.rotten[replica.id]:
                raise Violation(f"node {replica.id} starts with a log that contradicts itself")
            if corruption is not None and replica.id not in self.rotten:
                raise Violation(f"node {replica.id} reports a corrupt log, but no fault has corrupted it: {corruption}")
            if (
                replica.group is not None
                and replica.group.state.needs_checkpoint
                and not (replica.id in self.rotten or self.hits["read-fails"] > 1)  # nodes repeat a failed read once
            ):
                raise Violation(f"node {replica.id} has deleted log segments, but has no checkpoint to replace them")
            self.contradicted.discard(replica.id)
            self.restart(replica)
        elif replica.log_corruption is None:
            # A test may fill the disk of a state machine, too. The first group then cannot be restored.
            if not (is_full_disk(replica.error) and isinstance(replica.error, self.cluster.may_raise)):
                self._check_end(replica, "the start failed", replica.error)
            self.world.call_at(self.world.now + 50 * MS, lambda: self.revive(replica))
        elif replica.id not in self.rotten:
            raise Violation(
                f"node {replica.id} reports a corrupt log, but no fault has corrupted it: {replica.log_corruption}"
            )

    def _rolled_back(self, replica: SimReplica) -> bool:
        """Carries out a pending rollback of a node's disk, if there is one. Returns whether the node may start now.

        A node can detect the rollback only if it reaches a member from that time that has seen a later log position (rule 31).
        """
        if replica.id not in self.older:
            return True
        snapshot, done, members = self.older[replica.id]
        known = self.world.known_position(replica.index, members) > snapshot[0]
        if done:
            return known  # already rolled back, but the last start failed
        del self.older[replica.id]
        if not known or replica.id in self.rotten or not self._may_rot(replica):
            return True
        self.older[replica.id] = snapshot, True, members
        self.rotten[replica.id] = self.world.incarnation(replica.index)
        self.world.restore(replica.index, snapshot)
        if replica.id in self._older_files:
            replica.folder.replace(self._older_files.pop(replica.id))
        self.hits["rollback"] += 1
        return True

    # -- one fault

    def _group(self, fault: Fault) -> int:
        """The id of the group on which a fault acts. In about half of the cases, it is the first one."""
        if fault.kind not in OF_GROUPS or fault.number & 1 << 15:
            return 0
        groups = sorted(self.cluster.rows())
        return groups[(fault.number >> 7) % len(groups)] if groups else 0

    def _target(self, fault: Fault) -> SimReplica:
        if fault.target == 0:
            return (
                self.cluster.leader(self._group(fault))
                or self.cluster.replicas[fault.number % len(self.cluster.replicas)]
            )
        return self.cluster.replicas[fault.target - 1]

    def _begin(self, fault: Fault) -> None:
        if self.over:
            return
        replica = self._target(fault)
        kind = fault.kind
        bootstrapping = not self.world.chosen and replica.handle is not None and not replica.handle.bootstrapped()
        hit = True
        if kind == "forged":
            hit = self._falsify(replica, fault)
        elif kind in GROUPS["network"]:
            self._network(kind, fault)
            hit = not (self.cluster.links and kind in ("duplicate", "picky"))  # TCP does neither
        elif kind in GROUPS["partition"]:
            hit = self._partition(kind, replica, fault)
        elif kind in GROUPS["crash"]:
            hit = self._crash(kind, replica, fault)
        elif kind in GROUPS["checkpoint"]:
            hit = self._checkpoint(kind, replica, fault)
        elif kind in GROUPS["configuration"]:
            hit = self.world.chosen > 0 and self._configuration(kind, replica, fault)
        else:
            hit = self._other(kind, replica, fault)
        if hit:
            self.hits[kind] += 1
            self.during_bootstrap += bootstrapping
            self.log.append((self.world.now, self.world.now + fault.length, kind, replica.id))

    def _after(self, fault: Fault, undo: Callable[[], None]) -> None:
        def end() -> None:
            if not self.over:
                undo()

        self.world.call_at(self.world.now + fault.length, end)

    def _until(self, fault: Fault, undo: Callable[[], None]) -> None:
        """Like ``_after``, but ``stop`` also calls ``undo`` if the fault still lasts."""

        def end() -> None:
            if undo in self.lasting:
                self.lasting.remove(undo)
                undo()

        self.lasting.append(undo)
        self.world.call_at(self.world.now + fault.length, end)

    def _network(self, kind: str, fault: Fault) -> None:
        strength = (0.02, 0.1, 0.3)[fault.number % 3]
        if kind == "reset":
            # Break some connections. The nodes then connect again.
            for a in self.cluster.replicas:
                for b in self.cluster.replicas:
                    if a is not b and fault.number >> ((a.index * 5 + b.index) % 16) & 1:
                        self.world.reset(a.index, b.index)
        elif kind == "picky":
            # Lose most frames of some types. For example, a node may not learn that it is no longer leader.
            share = (0.5, 0.8, 0.95)[fault.number % 3]
            self.world.picky({16 + bit: share for bit in range(14) if fault.number >> (bit + 2) & 1})
            self._after(fault, lambda: self.world.picky({}))
        else:
            slow = (1, 10, 60)[fault.number % 3] * MS
            settings: dict[str, Any] = {
                "late": (strength, (5, 50, 500, 3000)[fault.number // 3 % 4] * MS),
                "corrupt": strength / 10,
                "delay": (slow // 4, slow),
            }
            name = "delay" if kind == "slow" else kind
            self.world.network(**{name: settings.get(name, strength)})
            self._after(fault, lambda: self.world.network(**{name: NETWORK[name]}))

    def _falsify(self, replica: SimReplica, fault: Fault) -> bool:
        """Hook for a subclass to cause a CAMPAIGN_ONLY fault. Returns whether the fault had an effect."""
        raise ConfigError(f"only the tests of the library have the fault {fault.kind!r}: remove it from the schedule")

    def _partition(self, kind: str, replica: SimReplica, fault: Fault) -> bool:
        cut, everyone = self.cluster.cut, self.cluster.replicas
        others = [other for other in everyone if other is not replica]
        turn = fault.number % len(others) if others else 0
        others = others[turn:] + others[:turn]
        if not others:
            return False
        half = len(everyone) // 2
        if kind == "isolate":
            cut([replica], others)
        elif kind == "minority":  # the node can reach only a minority
            cut([replica, *others[: half - 1]], others[half - 1 :])
        elif kind == "split":
            cut([replica, *others[:half]], others[half:])
        elif kind == "one-way":
            cut([replica], others[: 1 + fault.number // 7 % len(others)], both=False)
        elif kind == "quorum-loss":  # all other nodes reach only this node (OmniPaxos, EuroSys 2023, figure 1)
            cut(others, others)
        elif kind == "constrained":  # this node receives frames from the other nodes, but cannot send to them
            cut([replica], others, both=False)
        elif kind == "chained":  # each node reaches only its neighbours
            row = [replica, *others]
            for i, a in enumerate(row):
                cut([a], row[i + 2 :])
        else:  # flap: the same connections are cut several times
            cut([replica], others[:half])
        self.cut_number += 1
        number = self.cut_number

        def heal() -> None:
            # `heal` ends all partitions. Half of the older faults skip it, so that a newer partition lasts.
            if number == self.cut_number or fault.number % 2:
                self.world.heal()

        self._after(fault, heal)
        if kind == "flap" and fault.length > 200 * MS:
            again = Fault(fault.at, kind, fault.target, fault.length // 2, fault.number)
            self.world.call_at(self.world.now + fault.length + 100 * MS, lambda: self._begin(again))
        return True

    def _crash(self, kind: str, replica: SimReplica, fault: Fault) -> bool:
        power = kind.startswith("power")
        victims = self.cluster.replicas if kind.endswith("-all") else [replica]
        hit = False
        for victim in victims:
            if not victim.up:
                continue
            hit = True
            until = self.world.now + fault.length
            self.down_until[victim.id] = max(self.down_until.get(victim.id, 0), until)
            self.world.call_at(until, lambda victim=victim: self.revive(victim))  # type: ignore[misc]
            if kind == "stop":
                assert victim.handle is not None
                victim.handle.stop()
            elif kind.endswith("-in-call"):
                self.cluster.crash(victim, power=power, within=fault.number % 12)
            else:
                self.cluster.crash(victim, power=power)
        return hit

    def ended(self, replica: SimReplica) -> None:
        """Schedules the restart of a node after its process has ended."""
        self._check_end(replica, self.world.end(replica.index)[0])
        delay = max(self.down_until.get(replica.id, 0) - self.world.now, 1 * MS)
        self.world.call_at(self.world.now + delay, lambda: self.revive(replica))

    def _check_end(self, replica: SimReplica, why: str | None, error: BaseException | None = None) -> None:
        """Checks that an injected fault explains why a process has ended itself."""
        _, met = self.world.end(replica.index)
        if replica.id in self.rotten:
            met = *met, "flip"
        if why is not None and not set(met).intersection(ENDS.get(why, ())):
            raise Violation(f"the process of node {replica.id} ended, but no fault permits this: {error or why}")

    def _other(self, kind: str, replica: SimReplica, fault: Fault) -> bool:
        world, index = self.world, replica.index
        if not replica.up and kind not in ("disk-slow", "disk-full", "sleepy", "drift"):
            return False
        if kind == "disk-slow":
            slow = (2, 20, 100)[fault.number % 3] * MS
            world.disk(index, low=slow // 4, high=slow)
            self._after(fault, lambda: self.reset_disk_speed(index))
        elif kind == "disk-full":
            world.disk(index, full=True, free_bytes=(0, 0, 100_000, 1_000_000)[fault.number % 4])
            self._after(fault, lambda: world.disk(index, full=False))
        elif kind == "sleepy":
            world.sleepy((0.1, 0.5)[fault.number % 2], (1, 10)[fault.number // 2 % 2] * MS)
            self._after(fault, lambda: world.sleepy(0.0, 0))
        elif kind == "drift":
            world.clock(index, ppm=fault.number % 401 - 200)
        elif kind == "pause":
            world.pause(index, fault.length)
        elif kind == "pause-python":
            run_number = world.run_number(index)
            world.pause_python(index, True)

            def resume() -> None:
                if replica.up and world.run_number(index) == run_number:
                    world.pause_python(index, False)

            self._until(fault, resume)
        elif kind == "disk-hang":
            world.disk(index, hang=fault.length)
        elif kind == "sync-fails":
            # Nodes rarely sync their directory, so ``directory_fails`` stays set until the next directory sync.
            world.disk(index, fails=fault.number % 3 > 0, directory_fails=fault.number % 3 == 0)
        elif kind == "read-fails":
            world.disk(index, read_fails=True)
            self.cluster.tolerate(CorruptCheckpoint)  # the read may belong to a restore, which the node repeats
        elif kind == "spare":
            world.spare(index)
        elif kind == "jump":
            world.clock(index, jump=(jump := (1 + fault.number % 20) * SECOND // 4))
            self.jumped += jump
            replica.set_wall_clock((fault.number % 3 - 1) * 3600 * SECOND)
        elif kind == "stand":
            world.stand(index, self._group(fault))
        elif kind == "transfer":
            return self._transfer(replica, fault)
        elif kind == "resign":
            assert replica.handle is not None
            handle = replica.handle
            handle.group(0).allow_leading(False)

            def stand_again() -> None:
                # Do not allow leading if the node has meanwhile forbidden it for its own reason: it needs a checkpoint.
                group = replica.group
                if replica.handle is handle and group is not None and not group.state.needs_checkpoint:
                    handle.group(0).allow_leading(True)

            self._until(fault, stand_again)
        elif kind == "rollback":
            if replica.id in self.older or not world.chosen or replica.group is None:
                return False
            snapshot, members = world.snapshot(index), replica.group.members.present().ids
            files = image_of(replica.folder.path)
            # A node refuses a copy in which a group needs its vote, even if that group has grown or gone since.
            groups = [side.members.present().voters for side in replica.sides.values()]
            if any(replica.id in voters and len(voters) < 3 for voters in groups):
                members = ()  # without witnesses, the fault is only a crash

            def go_back() -> None:
                if replica.up and replica.id not in self.older:
                    self._older_files.pop(replica.id, None)
                    # In one case of three, the state machines are on another volume, and stay newer than the log.
                    if fault.number % 3:
                        self._older_files[replica.id] = files
                    self.older[replica.id] = snapshot, False, members
                    self.cluster.crash(replica)

            self._after(fault, go_back)
        else:  # flip, wipe, contradict: the node loses its log
            # The node must recover from the other nodes. So only a minority may lose their logs, and only after the
            # cluster has bootstrapped. As soon as a node votes as a new incarnation, this fault may hit the node again.
            for other, lost in list(self.rotten.items()):
                if self.cluster.votes(self.cluster.replicas[other - 1]) and world.incarnation(other - 1) != lost:
                    del self.rotten[other]
            if replica.id in self.rotten or not world.chosen or not self._may_rot(replica):
                return False
            incarnation = world.incarnation(index)
            if kind == "wipe":
                self.cluster.crash(replica)
                self.cluster.wipe(replica)
            elif kind == "contradict":
                if not self._falsify(replica, fault):
                    return False
            elif world.flip(index) is None:
                return False
            self.rotten[replica.id] = incarnation
        return True

    def _checkpoint(self, kind: str, replica: SimReplica, fault: Fault) -> bool:
        """Begins a checkpoint whose child process is slow, hangs or dies."""
        maker, group = replica.maker, replica.group
        if maker is None or group is None or group.applied < 0 or not group.checkpoints.supported:
            return False
        if kind == "checkpoint-slow":
            maker.slow_down(fault.length)
            self._until(fault, lambda: maker.slow_down(0))
        elif kind == "checkpoint-hangs":
            maker.hang()  # the node must kill this child process itself, even after all faults have ended
        else:
            maker.die()
        group.checkpoint(_Unawaited(BaseException))  # it may fail for any reason, such as a full disk
        return True

    def _configuration(self, kind: str, replica: SimReplica, fault: Fault) -> bool:
        """Simulates an operator who starts copies of nodes, or restarts a node with wrong addresses or another release."""
        count, number = len(self.cluster.replicas), fault.number
        others = [other.id for other in self.cluster.replicas if other is not replica]
        if kind == "clone":
            size = (1, count // 2 + 1, count)[number % 3]
            nodes = [replica.id, *others[number // 3 % count :], *others[: number // 3 % count]][:size]
            if not self.cluster.clone(nodes, together=number >> 8 & 1 == 1):
                return False
            self._after(fault, self.cluster.end_copies)  # copies that run at the end must not disturb the members
            return True
        if not replica.up or len(others) < 2:
            return False
        world, index = self.world, replica.index
        if kind == "release":
            # The newer release either still speaks the current wire version, or speaks only newer versions.
            only = number % 4 == 0
            world.release(index, newer=True, only=only)
            undo = partial(world.release, index, newer=number % 3 > 0, only=False)
        else:
            # One address leads to the wrong node, or two are swapped. Usually only cluster= is wrong, not the membership.
            only = number % 4 == 0
            a, b = others[number // 4 % len(others)], others[(number // 4 + 1) % len(others)]
            world.addresses(index, {a: b - 1, b: a - 1} if number % 3 else {a: b - 1}, members=not only)
            undo = partial(world.addresses, index)
        self.cluster.crash(replica)

        def correct() -> None:
            undo()
            if replica.up:
                self.cluster.crash(replica)

        # Without any right address, or with a release that speaks no common version, only an operator can help.
        (self._until if only else self._after)(fault, correct)
        return True

    def _is_minority(self, replica: SimReplica) -> bool:
        return len(self.rotten) < (len(self.cluster.replicas) - 1) // 2

    def _transfer(self, replica: SimReplica, fault: Fault) -> bool:
        """Asks a leader to hand over the leadership to a random node, or to the node that the leader selects."""
        side = replica.side(self._group(fault))
        if side is None:
            return False  # the node does not run the group
        count = len(self.cluster.replicas)
        node = 0 if fault.number % 3 == 0 else fault.number // 3 % count + 1
        try:
            hand_over(side, 0 if node == replica.id else node, _Unawaited(PaxosError))
        except PaxosError:
            return False  # the node is no longer leader
        return True
