"""The public interface: its size, the classes for threads, and the event loop of a node."""

from __future__ import annotations

import asyncio
import inspect
from pathlib import Path

import pytest

import paxos
from nodes import DEADLINE
from paxos.recipes import Counter
from paxos.testing import SimCluster
from ports import free_port

PAIRS = [
    (paxos.Group, paxos.SyncGroup),
    (paxos.Node, paxos.SyncNode),
    (paxos.Client, paxos.SyncClient),
    (paxos.Admin, paxos.SyncAdmin),
]


def public(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


def test_the_interface_is_small() -> None:
    things = {name: getattr(paxos, name) for name in paxos.__all__}
    no_errors = [name for name, each in things.items() if not (isinstance(each, type) and issubclass(each, Exception))]
    assert len(no_errors) <= 35
    assert len([name for name, each in things.items() if hasattr(each, "execute")]) == 6
    assert len(public(paxos.Node) - {"admin"}) <= 20


def test_a_node_and_a_client_have_the_very_same_methods() -> None:
    for node, client in [(paxos.Node, paxos.Client), (paxos.SyncNode, paxos.SyncClient)]:
        assert public(node) - {"open"} == public(client)
        assert [name for name in public(client) if getattr(node, name) is not getattr(client, name)] == ["close"]


@pytest.mark.parametrize(("for_asyncio", "for_threads"), PAIRS)
def test_a_class_for_threads_is_derived_from_the_one_for_asyncio(for_asyncio: type, for_threads: type) -> None:
    assert public(for_asyncio) == public(for_threads)
    for name in public(for_asyncio) - {"open", "close", "admin", "in_process"}:
        assert inspect.unwrap(getattr(for_threads, name)) is getattr(for_asyncio, name), name
        assert not inspect.iscoroutinefunction(getattr(for_threads, name)), name


def test_a_node_refuses_a_call_from_another_event_loop_before_it_proposes(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = {1: f"127.0.0.1:{free_port()}"}
        async with paxos.Node.open(tmp_path, node_id=1, cluster=cluster, state_machine=Counter) as node:
            await node.wait_ready(DEADLINE)
            for write in (node.execute, node.propose):

                async def elsewhere(write=write) -> None:  # type: ignore[no-untyped-def]
                    await write(Counter.add("a", 1))

                with pytest.raises(RuntimeError, match="belongs to another event loop"):
                    await asyncio.to_thread(asyncio.run, elsewhere())
            loop = asyncio.get_running_loop()
            sent = await asyncio.to_thread(
                lambda: asyncio.run_coroutine_threadsafe(node.execute(Counter.add("a", 10)), loop)
            )
            assert await asyncio.wrap_future(sent) == 10
            assert await asyncio.to_thread(lambda: node.status().result().node_id) == 1

    asyncio.run(main())


def test_the_admin_of_a_named_group_refuses_calls_for_all_groups() -> None:
    async def main(sim: SimCluster) -> None:
        node = sim.node(1)
        admin = (await node.create_group("shop", kind="counter")).admin
        for call in (admin.remove(3), admin.upgrade(), admin.transfer_all(), admin.set_voters("shop", [1])):
            with pytest.raises(paxos.ConfigError, match="concerns all groups"):
                await call
        await sim.sleep(1)
        assert (await node.members()).voters == (1, 2, 3)

    with SimCluster(kinds={"counter": Counter}) as sim:
        sim.run(main(sim))
