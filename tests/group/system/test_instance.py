"""``self.paxos.instance``: the number of the present instance, wherever a state machine runs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import proofs
from nodes import DEADLINE, book
from paxos.group.checkpoints import maker
from paxos.testing import SimCluster, check_determinism
from user_machines import Numbered


class NumberedOnThread(Numbered):
    own_thread = True


class Diary(paxos.Replicated):
    seen: tuple[int, ...] = ()
    at: float | None = None

    @paxos.command
    def note(self) -> int:
        self.at = self.paxos.steady + 0.1
        return self.paxos.instance

    @paxos.query
    def wakes(self) -> list[int]:
        return [*self.seen]

    def wake_at(self) -> float | None:
        return self.at

    def wake(self) -> None:
        self.at = None
        self.seen += (self.paxos.instance,)


@pytest.mark.parametrize(
    ("machine", "mirror"), [(Numbered, False), *proofs((Numbered, True)), (NumberedOnThread, False)]
)
def test_apply_read_and_restore_see_the_instance(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: type[Numbered], mirror: bool
) -> None:
    monkeypatch.setattr(maker.Maker, "needs_mirror", lambda self, newest: mirror)

    async def story() -> None:
        cluster, last = book(1), -1
        for _ in range(2):
            async with paxos.Node.open(tmp_path, node_id=1, cluster=cluster, state_machine=machine) as node:
                assert await node.read(None, consistency="stale") >= last
                await node.wait_ready(DEADLINE)
                for _ in range(3):  # on the fast path
                    last = await node.propose(b"a", timeout=DEADLINE)
                assert await node.execute(b"b", timeout=DEADLINE) > last  # on the general path
                assert await node.read(None, timeout=DEADLINE) == (await node.status()).applied - 1
                await node.admin.checkpoint()

    asyncio.run(story())


def test_commands_and_wake_see_the_same_instance_on_all_nodes() -> None:
    async def story(world: SimCluster) -> None:
        await world.settle()
        instance = await world.node(1).execute(Diary.note())
        await world.sleep(1)
        await world.settle()
        assert world.history[instance] == [Diary.note().data]
        (woken,) = await world.node(2).read(Diary.wakes())
        assert instance < woken < len(world.history)
        assert await world.node(3).read(Diary.wakes()) == [woken]

    with SimCluster(Diary) as world:
        world.run(story(world))


@pytest.mark.proof
def test_check_determinism_sets_the_instance() -> None:
    history: Sequence[Sequence[bytes]] = [[b"a"], [], [b"b", b"c"]]
    check_determinism(Numbered, history, hash_seeds=(1,))


def test_without_a_node_there_is_no_instance_and_no_way_to_replace_the_context() -> None:
    machine = Numbered()
    assert machine.paxos.instance == -1
    with pytest.raises(paxos.ConfigError, match="the node sets `paxos`"):
        machine.paxos = 2  # type: ignore[assignment]


def test_an_annotation_of_the_name_is_refused() -> None:
    found: dict[str, Any] = {"Numbered": Numbered}
    # Without `from __future__ import annotations`, Python 3.14 keeps annotations in another place.
    exec(compile("class Wrong(Numbered):\n    paxos: int", "wrong", "exec", dont_inherit=True), found)
    with pytest.raises(paxos.ConfigError, match="the node sets `paxos`"):
        found["Wrong"]()._paxos_check()
