"""A cluster works in the same way whatever its counters are. Numbers are lost if they do not fit into their fields."""

from dataclasses import replace
from random import Random

import pytest

from first_numbers import Cores, First
from frames import FORWARD, OBSERVER, VOTER, ballot, chunk, frame, incarnation
from model_checking._bare_core import KnownStarts
from steps import MS, T, leader


def life(first: First) -> tuple[object, ...]:
    """The history of three nodes. All numbers are counted from the first one."""
    cluster = Cores(first)
    cluster.run(2000)
    seqs = dict.fromkeys((1, 2, 3), first.seq)

    def propose(count: int = 3) -> None:
        for node in sorted(cluster.cores):
            for _ in range(count):
                values = [b"%d" % (seqs[node] - first.seq)]
                cluster.take(node, cluster.cores[node].submit(cluster.now, seqs[node], values, cluster.now + 900 * MS))
                seqs[node] += 1
            cluster.settle()
        cluster.run(50)

    propose()
    for number in (0, 1, 2):
        for node, core in cluster.cores.items():
            cluster.take(node, core.read(cluster.now, first.token + number))
        cluster.run(100)
    leader = cluster.cores[cluster.leader()]
    assert leader.lease(cluster.now, 100 * MS)[0]
    cluster.run(50)
    # One node loses its vote, and gets it back. Each change is in force only after 64 instances.
    voter = next(node for node in (1, 2, 3) if node != cluster.leader())
    for role in (OBSERVER, VOTER):
        rows = [(node, *incarnation(node), role if node == voter else VOTER, 0, f"host:{node}") for node in (1, 2, 3)]
        assert leader.change(cluster.now, rows)[0]
        cluster.run(50)
        assert cluster.cores[voter].state()["votes"] == (role == VOTER)
    # One node misses some values. It restarts, and fetches them from the others.
    down = next(node for node in (1, 2, 3) if node != cluster.leader())
    del cluster.cores[down]
    propose(40)
    seqs[down] = first.seq
    cluster.start(down, first.restart + 1)
    cluster.run(500)
    begun, effects = cluster.cores[cluster.leader()].transfer(cluster.now, down)
    assert begun
    cluster.take(cluster.leader(), effects)
    propose()  # the old leader refuses these proposals, and the new one takes them
    cluster.run(200)
    assert cluster.leader() == down
    kept = cluster.cores[1].state()
    cluster.take(1, cluster.cores[1].base(cluster.now, kept["chosen"], kept["chain"]))
    del cluster.cores[1]
    cluster.start(1, first.restart + 1)
    cluster.run(500)
    states = [core.state() for core in cluster.cores.values()]
    reads = [
        (effect[1] - first.instance, effect[2] - first.token)  # type: ignore[operator]
        for told in cluster.told.values() for effect in told if effect[0] == "read_index"
    ]  # fmt: skip
    kinds = [[effect[0] for effect in told] for told in cluster.told.values()]
    assert not [kind for told in kinds for kind in told if kind in ("diverged", "behind")]
    assert len({(state["chosen"], state["chain"]) for state in states}) == 1
    assert all(state["refused"] == 0 for state in states)
    return (
        cluster.proposed(), reads, kinds,
        [(state["chosen"] - first.instance, state["version"] - first.version, state["votes"],
          state["promised"][0] - first.round, state["leadership"][1] - first.leadership, state["first_instance"] - first.instance)
         for state in states],
    )  # fmt: skip


NARROW = First(*[(1 << 16) - 2] * 7)
WIDE = replace(First(*[(1 << 32) - 2] * 7), restart=(1 << 32) - 50, version=(1 << 31) - 4)
LAST = First((1 << 56) - 400, (1 << 48) - 20, (1 << 64) - 100, leadership=(1 << 56) - 10, token=(1 << 64) - 10)


@pytest.mark.parametrize("first", [NARROW, WIDE, LAST], ids=["16 bits", "32 bits", "last"])
def test_a_cluster_does_not_depend_on_its_first_numbers(first: First) -> None:
    """LAST is just below the bounds of rule 32."""
    assert life(first) == life(First())


def storm(first: First, seed: int) -> tuple[object, ...]:
    """Frames are lost, and nodes are restarted at random. So the nodes must repeat and fetch many things."""
    draw = Random(seed)
    cluster = Cores(first)
    starts = dict.fromkeys((1, 2, 3), first.restart)
    seqs = dict.fromkeys(starts, first.seq)
    tokens = dict.fromkeys(starts, first.token)
    cluster.lost = lambda: draw.random() < 0.1
    for _ in range(150):
        node = draw.choice([1, 2, 3])
        core = cluster.cores.get(node)
        what = draw.choice(["propose"] * 6 + ["read", "transfer", "base", "stop"])
        if core is None:
            starts[node] += 1
            seqs[node] = first.seq
            cluster.start(node, starts[node])
        elif what == "propose":
            cluster.take(node, core.submit(cluster.now, seqs[node], [b"v"], cluster.now + 400 * MS))
            seqs[node] += 1
        elif what == "read":
            cluster.take(node, core.read(cluster.now, tokens[node]))
            tokens[node] += 1
        elif what == "transfer":
            cluster.take(node, core.transfer(cluster.now)[1])
        elif what == "base" and node == 1:  # the other nodes keep all values
            cluster.take(node, core.base(cluster.now, core.state()["chosen"], core.state()["chain"]))
        elif what == "stop" and len(cluster.cores) == 3:
            del cluster.cores[node]
        cluster.run(draw.randrange(60))
    cluster.lost = lambda: False
    for node in starts.keys() - cluster.cores.keys():
        cluster.start(node, starts[node] + 1)
    cluster.run(3000)
    states = [core.state() for core in cluster.cores.values()]
    assert len({(state["chosen"], state["chain"]) for state in states}) == 1
    firsts = {"settled": first.seq, "read_index": first.instance, "chosen": first.instance, "behind": first.instance}
    told = [(e[0], e[1] - firsts[e[0]]) for each in cluster.told.values() for e in each if e[0] in firsts]  # type: ignore
    return cluster.proposed(), told, [state["promised"][0] - first.round for state in states]


@pytest.mark.parametrize("seed", range(3))
def test_a_storm_does_not_depend_on_the_first_numbers(seed: int) -> None:
    expected = storm(First(), seed)
    for first in (WIDE, LAST):
        assert storm(first, seed) == expected


@pytest.mark.parametrize("blocks", [1 << 16, 1 << 32, 1 << 33, 1 << 51])
def test_a_log_position_is_known_although_frames_have_32_bits_of_it(blocks: int) -> None:
    """Rule 31: a node must not forget how far the log of another node reached."""
    starts = KnownStarts()
    starts.learn(1, 11, 4096, (blocks - 3) * 4096)
    highest = blocks - 3
    for heard in (blocks - 2, blocks - 1, blocks, blocks + 1, blocks - 1, blocks + 70_000, blocks + 2):
        starts.heard(heard & 0xFFFFFFFF)
        if heard & 0xFFFFFFFF:  # 0 means that the sender tells no position
            highest = max(highest, heard)
        assert starts.known() == (1, 11, 4096, highest * 4096)


@pytest.mark.parametrize("first", [1, (1 << 32) - 70_000, (1 << 64) - 70_000])
def test_a_leader_takes_more_than_65536_chunks_of_a_node(first: int) -> None:
    """Rule 6: a leader remembers the last 65,536 numbers in a ring. So each place of the ring is used again."""
    core = leader()
    taken = [0, 65_535, 65_536, 1, 65_537]
    for number, seq in enumerate(taken, 1):
        for each in (seq, *taken[:number]):  # late copies of all earlier chunks follow
            data = chunk(2, first + each, [b"v"])
            core.receive(T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=data))
            assert core.state()["queued"] == number, (seq, each)
