"""The consequences of groups that are all alike."""

import asyncio
import gc
import threading
import weakref
from pathlib import Path

import pytest

import paxos
from handles import leads
from nodes import DEADLINE, Journal, book
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


def test_the_first_group_may_have_its_own_thread(tmp_path: Path) -> None:
    """Its slow ``apply`` delays neither the event loop nor a named group."""
    entered, gate = threading.Event(), threading.Event()

    class Slow(paxos.StateMachine):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> bool:
            entered.set()
            return threading.current_thread() is not threading.main_thread() and gate.wait(DEADLINE)

    async def main() -> None:
        async with paxos.Node.open(
            tmp_path, node_id=1, cluster=book(1), state_machine=Slow, kinds={"journal": Journal}
        ) as node:
            named = await node.create_group("named", kind="journal", timeout=DEADLINE)
            slow = node.propose(b"slow", timeout=DEADLINE)
            assert await asyncio.to_thread(entered.wait, DEADLINE)
            await named.propose(b"quick", timeout=DEADLINE)
            assert not slow.done()
            gate.set()
            assert await slow

    asyncio.run(main())


def test_a_closed_node_is_freed_although_its_callback_refers_to_it(tmp_path: Path) -> None:
    def used() -> weakref.ref[paxos.SyncNode]:
        with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Journal) as node:
            node.on_leader_change(lambda leader: leads(node))
        return weakref.ref(node)

    gone = used()
    gc.collect()
    assert gone() is None


def test_the_reason_of_a_refused_group_is_not_hidden_by_the_deadline() -> None:
    """A last attempt at the deadline would only tell the caller that no leader could be reached."""

    async def story(cluster: SimCluster) -> None:
        await cluster.deploy(3, kinds={"other": Journal})
        await cluster.settle()
        cluster.cluster.world.network(delay=(40_000_000, 40_000_000))
        for node in (1, 2):
            with pytest.raises(paxos.ChangeRefused, match=r"the nodes \[3\] do not know the kind"):
                await cluster.node(node).create_group("shop", kind="journal", timeout=2)

    with SimCluster(kinds={"journal": Journal}) as cluster:
        cluster.run(story(cluster))
