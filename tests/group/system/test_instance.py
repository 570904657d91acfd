"""``self.paxos.instance``: the number of the present instance, wherever a state machine runs."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import long_cases
from nodes import DEADLINE, book
from paxos.group.checkpoints import maker
from paxos.testing import check_determinism
from user_machines import Numbered

pytestmark = pytest.mark.slow


class NumberedOnThread(Numbered):
    own_thread = True


class Diary(paxos.Replicated):
    @paxos.command
    def note(self) -> int:
        return self.paxos.instance


@pytest.mark.parametrize(
    ("machine", "mirror"), [(Numbered, False), *long_cases((Numbered, True)), (NumberedOnThread, False)]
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


def test_a_command_has_no_instance(tmp_path: Path) -> None:
    async def story() -> None:
        async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Diary) as node:
            with pytest.raises(paxos.CommandFailed, match="next_number"):
                await node.execute(Diary.note(), timeout=DEADLINE)

    asyncio.run(story())


@pytest.mark.long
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
