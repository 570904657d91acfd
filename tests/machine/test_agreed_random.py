"""``self.paxos.random`` and ``self.paxos.uuid4()`` (rule 37)."""

import asyncio
import hashlib
import io
import itertools
import random
import struct
import uuid
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from disk_machines import OnDisk
from nodes import DEADLINE
from paxos.group.system.agreed import Agreed
from paxos.group.system.records import SYSTEM_ID
from paxos.machine.calls import validated
from paxos.offline import Recovery, make_cluster
from paxos.testing import SimCluster
from ports import free_port


class Ids(paxos.Replicated):
    ids: tuple[uuid.UUID, ...] = ()

    @paxos.command
    def new(self) -> uuid.UUID:
        self.ids += (self.paxos.uuid4(),)
        return self.ids[-1]

    @paxos.query
    def all(self) -> list[uuid.UUID]:
        self.paxos.random.random()  # on one node only
        return list(self.ids)


class Restless(OnDisk):
    """Draws in each instance, but not in a replay."""

    def apply_batch(self, instance: int, values: Any) -> list[object]:
        self.paxos.uuid4()
        return [self.paxos.uuid4() for _ in values]


def test_the_algorithms_never_change() -> None:
    dice, cards = paxos.Context().random, list("abcde")
    assert dice.randbytes(5) == hashlib.shake_128(b"0 -1 1").digest(5)
    dice.shuffle(cards)
    drawn = [
        "".join(cards),
        dice.random(),
        dice.uniform(2, 4),
        dice.getrandbits(11),
        dice.randint(1, 10**20),
        dice.randrange(90, 0, -3),
        dice.choice("abcde"),
        dice.choices("abc", k=2),
        dice.choices("abc", [1, 0, 2.5], k=3),
        dice.sample(range(10**9), 2),
    ]
    assert drawn == [
        "ecbad",
        0.9260755877472036,
        3.5117623958615374,
        1172,
        90840242438945207322,
        60,
        "e",
        ["a", "b"],
        ["a", "c", "c"],
        [798326284, 731055334],
    ]


def test_the_seed_never_changes() -> None:
    machines = {0: Ids(), 7: Ids()}
    agreed = Agreed(machines, {})
    agreed.raise_epoch(3)
    agreed.begin(5, [(SYSTEM_ID, [struct.pack("<IIqQqQq", 0x1001, 0, 1, 22, 33, 0, 0)])])
    for machine, seed in zip(machines.values(), (b"3 5 22 33 1", b"3 5 22 33 7 1"), strict=True):
        assert machine.new() == uuid.UUID(bytes=hashlib.shake_128(seed).digest(16), version=4)


def test_all_outcomes_are_about_equally_likely() -> None:
    dice = Ids().paxos.random
    for draw, outcomes in [
        (lambda: dice.randint(1, 6), range(1, 7)),
        (lambda: int(dice.uniform(0, 6)), range(6)),
        (lambda: dice.choices(range(7), [1, 1, 1, 0, 1, 1, 1])[0], (0, 1, 2, 4, 5, 6)),
        (lambda: tuple(dice.sample("abc", 3)), itertools.permutations("abc")),
    ]:
        counts = Counter(draw() for _ in range(1200))
        assert sorted(counts) == list(outcomes)
        assert all(150 < count < 250 for count in counts.values())


@pytest.mark.parametrize(
    "call", ["choice([])", "randint(2, 1)", "sample([1], 2)", "sample({1}, 1)", "choices([1], [0])", "getrandbits(-1)"]
)
def test_errors_are_those_of_python(call: str) -> None:
    with pytest.raises((IndexError, TypeError, ValueError)) as usual:
        eval(f"dice.{call}", {"dice": random.Random(1)})
    with pytest.raises(usual.type):
        eval(f"dice.{call}", {"dice": Ids().paxos.random})


def test_validate_gets_no_numbers() -> None:
    class Stamping(paxos.StateMachine):
        def validate(self, value: bytes) -> bytes:
            return self.paxos.uuid4().bytes

    with pytest.raises(paxos.InvalidValue, match="on one node only"):
        validated(Stamping(), [b""])
    assert Ids().new().version == 4


def test_an_instance_that_comes_again_gets_the_same_numbers() -> None:
    machine, saved = Ids(), io.BytesIO()
    agreed = Agreed({0: machine}, {})
    agreed.snapshot(saved.write)
    for _ in range(2):
        agreed.restore(io.BytesIO(saved.getvalue()).read)
        agreed.begin(0, [])
        machine.new()
    assert machine.ids[0] == machine.ids[1]


def test_ids_are_equal_on_all_nodes_and_never_repeat() -> None:
    given: list[uuid.UUID] = []

    async def story(sim: SimCluster) -> None:
        for name in "ab":
            await sim.node(1).create_group(name, kind="ids")
        ids: dict[str, list[uuid.UUID]] = {"": [], "a": [], "b": []}
        for turn in (1, 2, 3):
            for name, made in ids.items():
                group = sim.node(1).group(name) if name else sim.node(1)
                made += [*await group.execute_many([Ids.new()] * 2), await group.execute(Ids.new(), key=str(turn))]
                await group.read(Ids.all())
            if turn == 2:
                await sim.node(turn).admin.checkpoint()
            await sim.crash(turn)
            await sim.start(turn)
        for name, made in ids.items():
            given.extend(made)
            for node in sim.nodes:
                assert await (node.group(name) if name else node).read(Ids.all()) == made

    for seed in (1, 2):
        with SimCluster(Ids, kinds={"ids": Ids}, seed=seed) as sim:
            sim.run(story(sim))
    assert len(set(given)) == len(given) == 54


class Drawing(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        self.last = self.paxos.random.randbytes(16)
        return self.last


def test_a_replay_that_skips_a_state_on_disk_shifts_no_numbers() -> None:
    async def story(sim: SimCluster) -> None:
        drawn = await sim.node(1).execute(b"draw", machine=1)
        await sim.crash(1)
        await sim.start(1)
        await sim.settle()
        assert sim.machine(1, machine=1).last == drawn

    with SimCluster({0: Restless, 1: Drawing}, nodes=1) as sim:
        sim.run(story(sim))


def test_groups_with_the_same_times_get_other_ids() -> None:
    async def story(sim: SimCluster) -> None:
        groups = await asyncio.gather(*(sim.node(1).create_group(name, kind="ids") for name in "abcd"))
        await sim.sleep(5)
        assert len(set(await asyncio.gather(*(group.propose(Ids.new()) for group in groups)))) == 4

    with SimCluster(kinds={"ids": Ids}, nodes=1) as sim:
        sim.run(story(sim))


def test_a_new_cluster_replays_the_old_ids_and_gives_new_ones(tmp_path: Path) -> None:
    def use(path: Path) -> list[list[uuid.UUID]]:
        cluster = {1: f"127.0.0.1:{free_port()}"}
        with paxos.SyncNode.open(
            path, node_id=1, cluster=cluster, state_machine=Ids, kinds={"ids": Ids}, **SMALL
        ) as node:
            groups = node, node.create_group("a", kind="ids", timeout=DEADLINE)
            for group in groups:
                group.execute(Ids.new(), timeout=DEADLINE)
            return [group.read(Ids.all(), timeout=DEADLINE) for group in groups]

    old = use(tmp_path / "old")
    with Recovery([tmp_path / "old"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [1])
    for before, after in zip(old, use(tmp_path / "new" / "1"), strict=True):
        assert after[:1] == before != after[1:]
