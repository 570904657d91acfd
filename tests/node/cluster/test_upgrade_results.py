"""``upgrade()`` puts the newest rules in force, or raises an error."""

import asyncio

import pytest

import paxos
from paxos.node.cluster.versions import Versions
from support.failing import Failing, Sum, knowing

pytestmark = pytest.mark.slow


def test_an_upgrade_raises_what_has_become_possible_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 38. The last node gets the new code for the first group while the call raises the version of a kind."""
    waits: list[int] = []

    async def slowly(self: Versions, deadline: int) -> None:
        waits.append(deadline)
        await self._poll(lambda: not self.held_back([""]), deadline)

    async def story() -> None:
        await sim.make("g")
        for node in (1, 2, 3):
            await sim.install(node, knowing(1, 2), Sum if node == 3 else None)
        upgrade = asyncio.ensure_future(sim.node(1).admin.upgrade(timeout=60))
        await sim.until(lambda: waits)
        await sim.install(3, knowing(1, 2))
        assert await upgrade == 2

    monkeypatch.setattr(Versions, "_wait_for_leaders", slowly)
    with Failing(Sum) as sim:
        sim.run(story())


@pytest.mark.parametrize("kind", [None, "shop"])
@pytest.mark.parametrize("earlier_call", [False, True])
def test_a_node_with_old_code_refuses_an_upgrade_before_the_new_rows_are_chosen(
    kind: str | None, earlier_call: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answers to an earlier call describe the old code of the other nodes, so they must not count."""

    async def story() -> None:
        await sim.make("g" if kind else "")
        if earlier_call:
            assert await sim.node(1).admin.upgrade(kind=kind) == 1
        for node in (2, 3):
            await sim.install(node, knowing(1, 2))
        await sim.total(3, "g" if kind else "")
        with pytest.raises(paxos.VersionRefused, match=r"the nodes \[1, 2, 3\] hold the newest version back"):
            await sim.node(1).admin.upgrade(kind=kind)

    monkeypatch.setattr(Versions, "_must_report", lambda self: False)
    with Failing(Sum) as sim:
        sim.run(story())


def test_the_upgrade_of_a_kind_returns_the_version_of_this_kind() -> None:
    async def story() -> None:
        await sim.make("g")
        for node in (1, 2, 3):
            await sim.install(node, knowing(1, 2), Sum)
        assert await sim.node(1).admin.upgrade(kind="shop") == 2
        assert await sim.node(1).admin.upgrade() == 1

    with Failing(Sum) as sim:
        sim.run(story())
