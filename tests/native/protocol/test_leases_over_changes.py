"""The leader, the members or the length of leases change while a lease lasts, or shortly before it begins.

After each change the leader is cut off, so that the others elect another one as early as they may. The simulated world
checks after every event that at most one node holds a lease, and that this node knows all chosen values (rule 21).
"""

import contextlib
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from calls import leader_of
from paxos.errors import PaxosError
from paxos.group.leader_calls import hand_over, set_lease
from paxos.group.members.member_table import LEARNER, LEAVING, OBSERVER, VOTER, MemberRow, MembershipTable
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica
from simulation.callback import Callback
from simulation.leases import DRIFT_PPM
from simulation.workload import Registers

pytestmark = pytest.mark.slow

LEASE = 2.0
HEARTBEAT = 24  # the leader asks for a lease with this frame


class Reign:
    """A cluster of three nodes and a spare one. ``first`` leads it. ``other`` and ``third`` grant its lease."""

    def __init__(self) -> None:
        self.cluster = cluster = Cluster(
            lambda node, before: before or Registers(), nodes=4, first=3, seed=5,
            heartbeat_ns=50 * MS, election_min_ns=150 * MS, election_max_ns=300 * MS,
        )  # fmt: skip
        self.first = leader_of(cluster)
        # If two ballots have the same round, the one of the node with the higher id wins. So ``other`` has it.
        self.third, self.other = (r for r in cluster.replicas[:3] if r is not self.first)
        assert self.first.id < self.other.id
        self.spare = cluster.replicas[3]
        for replica in cluster.replicas:
            cluster.world.clock(replica.index, ppm=-DRIFT_PPM if replica is self.first else DRIFT_PPM)
        self.granted = True
        self._write()

    def _write(self) -> None:
        """Proposes from time to time. So the leader hears the others even while heartbeats are lost."""
        leader = self.cluster.leader()
        if leader is not None:
            with contextlib.suppress(PaxosError):
                leader.submit(Callback(), b"set:k:1:", 1.0)
        self.cluster.world.call_at(self.cluster.now + 80 * MS, self._write)

    def until(self, condition: Callable[[], bool]) -> None:
        assert self.cluster.run_until(condition, 20)

    def lasts(self, seconds: float) -> None:
        """Sets the length of leases."""
        leader = leader_of(self.cluster)
        assert leader.group is not None
        set_lease(leader.group, seconds, Callback())
        self.until(lambda: leader.up and leader.status().lease_ns == int(seconds * SECOND))

    def held(self) -> bool:
        return any(r.handle is not None and r.handle.group(0).lease() >= 0 for r in self.cluster.replicas)

    def grants(self, on: bool) -> None:
        """Lets the nodes grant leases, or loses the questions for them."""
        self.granted = on
        self.cluster.world.picky({} if on else {HEARTBEAT: 1.0})

    # -- changes

    def hands(self, to: SimReplica) -> None:
        granted = self.granted
        for _ in range(20):
            # A leader hands over only to a node that has answered a heartbeat.
            self.grants(True)
            self.cluster.run(0.11)
            leader = leader_of(self.cluster)
            assert leader.group is not None
            hand_over(leader.group, to.id, Callback())
            self.grants(granted)
            if self.cluster.run_until(lambda: self.cluster.leader() is to, 0.2):
                return
        raise AssertionError("no hand-over")

    def changes(self, alter: Callable[[list[MemberRow]], None]) -> None:
        """Asks for another table of members, and waits until the change is complete."""
        handle = leader_of(self.cluster).handle
        assert handle is not None
        table = MembershipTable.decode(handle.group(0).membership())
        rows = list(table.rows)
        alter(rows)
        wanted = replace(table, rows=tuple(rows)).change()
        while MembershipTable.decode(handle.group(0).membership()).version == table.version:
            handle.group(0).change_members(wanted)  # a leader that has just been elected ignores this
            self.cluster.run(0.02)
        self.until(self.complete)

    def complete(self) -> bool:
        """Whether the leader and another node know that the last change is in force."""
        handles = [replica.handle for replica in self.cluster.replicas if replica.handle is not None]
        in_force = max(MembershipTable.decode(handle.group(0).membership()).in_force for handle in handles)
        return sum(handle.group(0).status().chosen > in_force for handle in handles) > 1

    def role(self, replica: SimReplica, role: int) -> None:
        def alter(rows: list[MemberRow]) -> None:
            rows[replica.index] = replace(rows[replica.index], role=role)

        self.changes(alter)

    def votes(self, replica: SimReplica) -> None:
        """Waits until a node has a vote."""
        self.until(lambda: self.cluster.world.votes(replica.index))
        self.until(self.complete)

    def joins(self, instead: int = 0) -> None:
        self.changes(lambda rows: rows.append(MemberRow(self.spare.id, LEARNER, instead=instead, address="node4:7101")))
        self.votes(self.spare)


def handed_over_and_back(r: Reign) -> None:
    r.hands(r.other)
    r.hands(r.first)


def handed_over_too_late(r: Reign) -> None:
    """The other node is stopped until shortly after this change, and only then reads that it should take over."""
    r.cluster.run(0.1)
    r.cluster.world.pause(r.other.index, 400 * MS)
    assert r.first.group is not None
    hand_over(r.first.group, r.other.id, Callback())
    r.cluster.run(0.01)
    r.cluster.cut([r.first], [r.other])  # so this is the last that it hears of the leader
    r.cluster.run(0.38)


def taken_over_and_back(r: Reign) -> None:
    r.cluster.world.pause(r.first.index, 3 * SECOND)
    r.until(lambda: r.cluster.leader() not in (None, r.first))
    r.hands(r.first)


def member_added(r: Reign) -> None:
    r.joins()


def member_removed(r: Reign) -> None:
    r.joins()  # otherwise the two that are left could elect nobody after the leader is cut off
    r.role(r.third, LEAVING)


def member_replaced(r: Reign) -> None:
    r.joins(instead=r.third.id)


def member_lost_its_disk(r: Reign) -> None:
    r.cluster.crash(r.third)
    r.cluster.world.wipe(r.third.index)
    r.third.start()
    r.votes(r.third)


def member_without_a_vote_and_back(r: Reign) -> None:
    r.role(r.third, OBSERVER)
    r.role(r.third, VOTER)
    r.votes(r.third)


def longer(r: Reign) -> None:
    r.lasts(1.5 * LEASE)


def shorter(r: Reign) -> None:
    r.lasts(LEASE / 10)


def off_and_on(r: Reign) -> None:
    r.lasts(0.0)
    r.lasts(LEASE)


CHANGES = [
    handed_over_and_back, handed_over_too_late, taken_over_and_back, member_added, member_removed, member_replaced,
    member_lost_its_disk, member_without_a_vote_and_back, longer, shorter, off_and_on,
]  # fmt: skip


def before(r: Reign, change: Callable[[Reign], None]) -> None:
    """The lease of the present leader has ended. The next one begins after the change."""
    r.lasts(LEASE)
    r.grants(False)
    r.cluster.run(LEASE)
    change(r)
    r.grants(True)
    r.cluster.run(0.06)


def during(r: Reign, change: Callable[[Reign], None]) -> None:
    """The nodes grant leases all the time."""
    r.lasts(LEASE)
    r.until(r.held)
    change(r)


def after(r: Reign, change: Callable[[Reign], None]) -> None:
    """The lease still lasts, but is not renewed. It depends on the grant of the third node alone."""
    r.lasts(LEASE)
    r.cluster.cut([r.other], r.cluster.replicas)
    r.cluster.run(0.9 * LEASE)
    r.until(r.held)
    r.cluster.world.heal()
    r.grants(False)
    change(r)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("when", [before, during, after])
@pytest.mark.parametrize("change", CHANGES)
def test_nobody_reads_old_data_under_a_lease_after_a_change(
    change: Callable[[Reign], None], when: Callable[[Reign, Callable[[Reign], None]], None], restarts: bool
) -> None:
    r = Reign()
    with contextlib.closing(r.cluster) as cluster:
        when(r, change)
        first = leader_of(cluster)
        others = [each for each in cluster.replicas if each is not first]
        known = cluster.world.chosen
        first.submit(Callback(), b"set:k:2:")
        r.until(lambda: cluster.world.chosen > known)
        cluster.cut([first], others)  # they have accepted this value, but do not know that it is chosen
        r.grants(True)
        for each in others if restarts else ():
            if each.up:
                cluster.crash(each)
                each.start()
        r.until(
            lambda: any(o.group and o.group.leadership.settled and o.group.leadership.leader_id == o.id for o in others)
        )
        cluster.run(LEASE)
        cluster.world.heal()
        r.until(r.held)
