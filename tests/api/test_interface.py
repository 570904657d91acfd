"""The public interface: its size, the classes for threads, and the event loop of a node."""

import asyncio
import inspect
import math
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.api.waiting import GRACE_SECONDS, ThreadWaiter
from paxos.recipes import Counter
from paxos.testing import SimCluster
from ports import free_port

pytestmark = pytest.mark.slow

PAIRS = [
    (paxos.Group, paxos.SyncGroup),
    (paxos.Node, paxos.SyncNode),
    (paxos.Client, paxos.SyncClient),
    (paxos.Admin, paxos.SyncAdmin),
    (paxos.Tables, paxos.SyncTables),
]


def public(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


def test_the_interface_is_small() -> None:
    things = {name: getattr(paxos, name) for name in paxos.__all__}
    no_errors = [name for name, each in things.items() if not (isinstance(each, type) and issubclass(each, Exception))]
    assert len(no_errors) <= 51
    assert len([name for name, each in things.items() if hasattr(each, "execute")]) == 6
    assert len([name for name in public(paxos.Node) if callable(getattr(paxos.Node, name))]) <= 22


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


def test_common_mistakes_get_the_same_advice_at_a_node_and_at_a_client() -> None:
    async def later(_: object) -> None: ...

    async def main(sim: SimCluster) -> None:
        await sim.node(1).create_group("shop", kind="counter")
        for first in (sim.node(1), await sim.connect(1)):
            shop, add = first.group("shop"), Counter.add("a", 1)
            for call, words in [
                (partial(shop.execute, Counter.add), "call the method on the class"),
                (partial(shop.propose, None), "call the method on the class"),
                (partial(shop.execute_many, [add, 5]), "call the method on the class"),
                (partial(shop.read, add), "give it to execute"),
                (partial(shop.propose, add, timeout=None), "must be a number of seconds"),
                (partial(first.execute, add), r"without state_machine=.*node.group\(name\)"),
                (partial(shop.on_leader_change, later), "must be a plain function"),
                (partial(first.admin.on_members_change, None), "must be a plain function"),
            ]:
                with pytest.raises(TypeError, match=words):
                    await call()
            await shop.execute(bytearray(add.data))
        assert await shop.execute(add) == 3

    with SimCluster(kinds={"counter": Counter}, nodes=1) as sim:
        sim.run(main(sim))


def test_a_new_group_makes_a_checkpoint_at_once() -> None:
    async def main(sim: SimCluster) -> None:
        for number in range(5):
            assert await (await sim.node(1).create_group(str(number), kind="counter")).admin.checkpoint() > 0

    with SimCluster(kinds={"counter": Counter}) as sim:
        sim.run(main(sim))


def test_ctrl_c_before_the_question_to_the_leader_holds_up_no_later_read(tmp_path: Path) -> None:
    def interrupted() -> Iterator[int]:
        raise KeyboardInterrupt
        yield

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Counter) as node:
        node.wait_ready(DEADLINE)
        reads = node._calls.group.reads
        tokens, reads._tokens = reads._tokens, interrupted()
        with pytest.raises(KeyboardInterrupt):
            node.read_many([], timeout=math.inf)
        reads._tokens = tokens
        assert node.read_many([], timeout=DEADLINE) == []


def test_a_thread_whose_time_is_over_still_waits_for_the_node() -> None:
    answer = ThreadWaiter(lambda: None, in_process=True).expect(-60.0)
    answer._outcomes = Mock(**{"get.return_value": (None, None)})
    answer.wait()
    answer._outcomes.get.assert_called_once_with(True, GRACE_SECONDS)


def test_help_shows_the_results_that_threads_get() -> None:
    methods = paxos.SyncNode.members, paxos.SyncNode.leaders, paxos.SyncNode.create_group
    shown = [inspect.signature(method).return_annotation for method in methods]
    assert shown == ["Members", "Iterator[Leader | None]", "SyncGroup"]
