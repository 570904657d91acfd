"""Bootstrap: only nodes that are all empty make a cluster, and exactly one. Messages are lost, repeated and reordered,
and nodes crash."""

import random
import struct

import pytest

from frames import resealed
from model_checking._bare_core import BootstrapCore

EMPTY, BOOTSTRAPPING, BOOTSTRAPPED = 0, 1, 2
NONE, NOT_FOR_ME, OTHER_CLUSTER, NOT_MEMBER, OTHER_INCARNATION, OTHER_CONFIG, NO_VERSION = range(7)
MS = 1_000_000


class Node:
    """A node: its bootstrap, its disk, and the messages that wait for the disk."""

    def __init__(self, world: World, node: int, incarnation: int) -> None:
        self.world, self.node, self.incarnation = world, node, incarnation
        self.disk: list[tuple[int, bytes]] = []
        self.lost = False  # its log was set aside
        self.restart_count = 0
        self.start()

    def start(self) -> None:
        self.restart_count += 1
        fresh = (self.world.random.getrandbits(63), self.world.random.getrandbits(63))
        self.core = BootstrapCore(
            self.node, self.world.nodes, (self.incarnation, 1), fresh, restart_count=self.restart_count, lost=self.lost
        )
        for kind, body in self.disk:
            assert self.core.restore(kind, body)
        self.unsynced: list[tuple[int, int, bytes]] = []
        self.held: list[tuple[int, int, bytes]] = []
        self.durable = 0
        self.take(self.core.start(self.world.now))

    def take(self, effects: list[tuple[object, ...]]) -> None:
        for effect in effects:
            if effect[0] == "send":
                self.held.append(effect[1:])  # type: ignore[arg-type]
            elif effect[0] == "log":
                self.unsynced.append(effect[1:])  # type: ignore[arg-type]
        for held in list(self.held):
            if held[1] <= self.durable:
                self.held.remove(held)
                self.world.send(self.node, held[0], held[2])

    def sync(self) -> None:
        if self.unsynced:
            done, self.unsynced = self.unsynced, []
            self.disk += [(kind, body) for _, kind, body in done]
            self.durable = done[-1][0]
            self.take(self.core.durable(self.world.now, self.durable))

    def crash(self) -> None:
        """Any part of the unsynced records may be lost."""
        keep = self.world.random.randint(0, len(self.unsynced))
        self.disk += [(kind, body) for _, kind, body in self.unsynced[:keep]]
        self.start()


class World:
    def __init__(self, seed: int, count: int = 3) -> None:
        self.random = random.Random(seed)
        self.nodes = list(range(1, count + 1))
        self.now = 0
        self.wire: list[tuple[int, bytes]] = []
        self.lossy = True
        self.members = {i: Node(self, i, self.random.getrandbits(60)) for i in self.nodes}

    def send(self, _: int, peers: int, frame: bytes) -> None:
        for index, node in enumerate(self.nodes):
            if peers & (1 << index):
                self.wire.append((node, frame))

    def step(self) -> None:
        """One random event: a delivery, a loss, a copy, a sync, a tick, a new connection or a crash."""
        r = self.random
        self.now += 20 * MS
        choice = r.random()
        if choice < 0.45 and self.wire:
            node, frame = self.wire.pop(r.randrange(len(self.wire)))
            if self.lossy and r.random() < 0.2:
                return
            if self.lossy and r.random() < 0.1:
                self.wire.append((node, frame))
            member = self.members[node]
            member.take(member.core.receive(self.now, frame)[1])
        elif choice < 0.65:
            r.choice(list(self.members.values())).sync()
        elif choice < 0.85:
            member = r.choice(list(self.members.values()))
            member.take(member.core.tick(self.now))
            to = r.choice([i for i in range(len(self.nodes)) if self.nodes[i] != member.node] or [0])
            self.wire.append((self.nodes[to], member.core.hello(to)))
        elif self.lossy and choice < 0.88:
            r.choice(list(self.members.values())).crash()

    def check(self) -> None:
        bootstrapped = {m.core.state()[1:3] for m in self.members.values() if m.core.state()[0] == BOOTSTRAPPED}
        assert len(bootstrapped) <= 1, "two clusters"
        for cluster_token, members in bootstrapped:
            assert members == tuple((m.node, (m.incarnation, 1)) for m in self.members.values())
            for m in self.members.values():
                on_disk = [body for kind, body in m.disk if kind == 3]
                assert len(on_disk) == 1, "after the bootstrap every member holds exactly one durable bootstrap record"
                assert int.from_bytes(on_disk[0][:8], "little") == cluster_token[0]


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_empty_nodes_bootstrap_one_cluster(count: int) -> None:
    for seed in range(60):
        world = World(seed * 31 + count, count)
        for _ in range(300):
            world.step()
            world.check()
        world.lossy = False
        for _ in range(5000):
            world.step()
            world.check()
            if all(m.core.state()[0] == BOOTSTRAPPED for m in world.members.values()):
                break
        else:
            raise AssertionError(f"seed {seed}: not bootstrapped: {[m.core.state() for m in world.members.values()]}")


def bootstrapped(count: int = 3) -> World:
    world = World(1, count)
    world.lossy = False
    while not all(m.core.state()[0] == BOOTSTRAPPED for m in world.members.values()):
        world.step()
    return world


def test_an_empty_node_asks_a_bootstrapped_cluster_for_a_place() -> None:
    world = bootstrapped()
    wiped = Node(world, 1, 12345)  # node 1 with a new disk; node 1 is the coordinator of a bootstrap
    for other in (2, 3):
        refused, effects = wiped.core.receive(world.now, world.members[other].core.hello(0))
        assert (refused, effects) == (0, []), "it listens, and does nothing yet"
        assert world.members[other].core.receive(world.now, wiped.core.hello(other - 1)) == (0, [])
    assert wiped.core.state()[0] == EMPTY
    assert wiped.core.state()[3] == 0b110
    world.now += 1000 * MS
    (asking,) = wiped.core.tick(world.now)
    assert asking[:3] == ("send", 0b110, 0)
    (welcome,) = world.members[2].core.receive(world.now, asking[3])[1]
    assert welcome[:2] == ("send", 0b001)
    assert [effect[0] for effect in wiped.core.receive(world.now, welcome[3])[1]] == ["log", "log", "bootstrapped"]
    assert wiped.core.receive(world.now, welcome[3])[1] == [], "a second welcome changes nothing"
    assert wiped.core.state()[0] == BOOTSTRAPPED
    assert wiped.core.state()[1] == world.members[2].core.state()[1]
    assert (1, (12345, 1)) not in wiped.core.state()[2], "the membership still has the old incarnation of node 1"
    wiped.core.durable(world.now, 2)
    world.now += 1000 * MS
    (again,) = wiped.core.tick(world.now)
    assert world.members[2].core.receive(world.now, again[3])[1] == [], "only the group can choose its place"


def test_a_node_cannot_join_under_the_incarnation_of_a_member() -> None:
    """It has lost the promises of this incarnation, so it must not start again under it (rule 10)."""
    world = bootstrapped()
    amnesiac = Node(world, 1, world.members[1].incarnation)
    for other in (2, 3):
        amnesiac.core.receive(world.now, world.members[other].core.hello(0))
    world.now += 1000 * MS
    (asking,) = amnesiac.core.tick(world.now)
    assert world.members[2].core.receive(world.now, asking[3]) == (0, [])


def test_an_unrequested_welcome_is_ignored() -> None:
    world = bootstrapped()
    newcomer = Node(world, 1, 777)
    newcomer.core.receive(world.now, world.members[2].core.hello(0))
    world.now += 1000 * MS
    (asking,) = newcomer.core.tick(world.now)
    (welcome,) = world.members[2].core.receive(world.now, asking[3])[1]
    fresh = Node(world, 1, 778)  # has not met any node
    assert fresh.core.receive(world.now, welcome[3]) == (0, [])
    assert fresh.core.state()[0] == EMPTY


def test_a_bootstrap_finishes_without_its_coordinator() -> None:
    """All nodes hold the record, and the coordinator dies before it can say that the cluster is bootstrapped."""
    world = World(3)
    one, two, three = (world.members[i] for i in (1, 2, 3))
    for other in (2, 3):
        one.take(one.core.receive(world.now, world.members[other].core.hello(0))[1])
    one.sync()
    for node, frame in world.wire:
        world.members[node].take(world.members[node].core.receive(world.now, frame)[1])
    world.wire.clear()
    for member in (two, three):
        member.sync()
    for _ in range(3):
        world.now += 1000 * MS
        for member in (two, three):
            member.take(member.core.tick(world.now))
        wire, world.wire = world.wire, []
        for node, frame in wire:
            if node != 1:
                world.members[node].take(world.members[node].core.receive(world.now, frame)[1])
    assert [m.core.state()[0] for m in (two, three)] == [BOOTSTRAPPED, BOOTSTRAPPED]
    world.check()


def test_a_majority_of_empty_nodes_bootstraps_no_new_cluster() -> None:
    """Rule 9: all configured nodes must say that they are empty. A majority is not enough."""
    world = World(5)
    a, b = Node(world, 1, 71), Node(world, 2, 72)
    a.take(a.core.receive(world.now, b.core.hello(0))[1])
    assert a.core.state()[0] == EMPTY
    assert a.unsynced == []


def test_an_empty_copy_that_runs_elsewhere_does_not_count_for_its_node() -> None:
    """The node itself may belong to a cluster since the copy was made (rule 9)."""
    a = BootstrapCore(1, [1, 2], (1, 1), (1, 1))
    copy = BootstrapCore(2, [1, 2], (2, 2), (3, 1))
    node = BootstrapCore(2, [1, 2], (2, 2), (5, 1))
    assert a.receive(0, copy.hello(0), answers=False) == (0, [])
    assert a.state()[0] == EMPTY
    assert a.receive(0, node.hello(0))[1], "the node is empty, too, so now the bootstrap begins"


def test_a_node_that_has_lost_its_log_since_its_first_hello_does_not_count_as_empty() -> None:
    a = BootstrapCore(1, [1, 2, 3], (1, 1), (1, 1))
    a.receive(0, BootstrapCore(2, [1, 2, 3], (2, 2), (5, 1)).hello(0))
    a.receive(0, BootstrapCore(2, [1, 2, 3], (2, 3), (6, 1), lost=True).hello(0))
    assert a.receive(0, BootstrapCore(3, [1, 2, 3], (3, 3), (7, 1)).hello(0)) == (0, [])


@pytest.mark.parametrize("lost", [{1, 2, 3}, {2}, {1}, {3}, {1, 2}])
def test_no_cluster_is_bootstrapped_if_a_node_has_lost_its_log(lost: set[int]) -> None:
    """If nodes with a lost log counted as empty, they could bootstrap a new cluster without being asked to (rule 9)."""
    world = World(6)
    world.lossy = False
    for id_ in lost:
        world.members[id_].lost = True
        world.members[id_].start()
    for _ in range(3000):
        world.step()
    assert not any(m.disk or m.unsynced for m in world.members.values())
    assert [m.core.state()[0] for m in world.members.values()] == [EMPTY] * 3


@pytest.mark.parametrize(
    ("sender", "reason"),
    [
        (lambda w: BootstrapCore(9, [1, 9], (9, 9), (1, 1)).hello(0), NOT_MEMBER),
        (lambda w: w.members[2].core.hello(2), NOT_FOR_ME),
        (lambda w: bootstrapped_elsewhere().members[2].core.hello(0), OTHER_CLUSTER),
    ],
)
def test_a_bootstrapped_node_refuses_a_wrong_hello_with_a_reason(sender: object, reason: int) -> None:
    world = bootstrapped()
    assert world.members[1].core.receive(world.now, sender(world))[0] == reason  # type: ignore[operator]


@pytest.mark.parametrize(
    ("versions", "reason"), [((1, 14), NONE), ((0, 13), NONE), ((14, 15), NO_VERSION), ((12, 12), NO_VERSION)]
)
def test_a_hello_names_the_versions_that_its_sender_speaks(versions: tuple[int, int], reason: int) -> None:
    world = bootstrapped()
    hello = bytearray(world.members[2].core.hello(0) + b"of a later release")
    assert struct.unpack_from("<II", hello, 96) == (13, 13)
    hello[96:104] = struct.pack("<II", *versions)
    assert world.members[1].core.receive(world.now, resealed(hello)) == (reason, [])


def test_nodes_that_have_no_version_in_common_bootstrap_no_cluster() -> None:
    a = BootstrapCore(1, [1, 2], (1, 1), (1, 1))
    b = BootstrapCore(2, [1, 2], (2, 2), (1, 1))
    hello = bytearray(b.hello(0))
    hello[96:104] = struct.pack("<II", 14, 15)
    assert a.receive(0, resealed(hello)) == (NO_VERSION, [])
    assert a.receive(0, b.hello(0))[1], "else it is bootstrapped now"


def bootstrapped_elsewhere() -> World:
    world = World(2)
    world.lossy = False
    while not all(m.core.state()[0] == BOOTSTRAPPED for m in world.members.values()):
        world.step()
    return world


def test_different_cluster_lists_are_refused() -> None:
    a = BootstrapCore(1, [1, 2, 3], (1, 1), (1, 1))
    b = BootstrapCore(2, [1, 2], (2, 2), (1, 1))
    assert a.receive(0, b.hello(0))[0] == OTHER_CONFIG


def test_group_frames_are_admitted_from_nodes_of_the_cluster_only() -> None:
    world = bootstrapped()
    member = world.members[2].core.hello(0)
    core = world.members[1].core
    assert core.admits(member)
    for offset in (20, 24):  # sender, cluster token; the replica checks the incarnation
        other = bytearray(member)
        other[offset] ^= 0x40
        assert not core.admits(bytes(other)), f"byte {offset} must be checked"
    assert not BootstrapCore(1, [1, 2, 3], (1, 1), (1, 1)).admits(member), "an empty node admits no node"


def test_bootstrap_records_that_do_not_fit_the_node_are_corruption() -> None:
    world = bootstrapped()
    records = world.members[1].disk
    bootstrap = next(body for kind, body in records if kind == 3)

    def fresh() -> BootstrapCore:
        return BootstrapCore(1, [1, 2, 3], (world.members[1].incarnation, 1), (1, 1))

    assert fresh().restore(3, bootstrap)
    assert not fresh().restore(4, b""), "BOOTSTRAPPED without a bootstrap record"
    assert not fresh().restore(3, bootstrap[:-1])
    assert not fresh().restore(3, b"")
    assert not fresh().restore(9, bootstrap)
    assert BootstrapCore(1, [1, 2, 3], (4, 4), (1, 1)).restore(3, bootstrap), "of a node that joins later"
    assert not BootstrapCore(7, [7], (world.members[1].incarnation, 1), (1, 1)).restore(3, bootstrap), "of another node"


def test_after_the_bootstrap_the_membership_in_the_log_counts() -> None:
    world = bootstrapped()
    core = BootstrapCore(1, [1, 2, 3, 4], (world.members[1].incarnation, 1), (1, 1))
    for kind, body in world.members[1].disk:
        assert core.restore(kind, body)
    assert [node for node, _ in core.state()[2]] == [1, 2, 3]
