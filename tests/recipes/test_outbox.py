"""The recipe ``Outbox``. It shares its state and its worker with ``Queue``, so ``test_queue.py`` has the model of the state."""

import asyncio
import contextlib
import math
import queue
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from cancelling import at_every_await
from nodes import book
from paxos.recipes import Counts, Dict, Effect, Job, Outbox, run_outbox
from paxos.recipes.outbox import effect_id
from paxos.testing import SimCluster, simulate
from process_cluster import wait_until
from releases import named

pytestmark = pytest.mark.slow


@named("Mail")
@dataclass
class MailV1:
    to: str


class SeatsV1(Outbox[MailV1]):
    hold: float | None

    def __init__(self) -> None:
        self.hold = None

    @paxos.command
    def book(self, to: str) -> None:
        self.add_effect(mail := MailV1(to))
        mail.to = "changed afterwards"

    @paxos.command
    def remind(self, seconds: float) -> None:
        self.hold = self.paxos.steady + seconds

    @paxos.command(raises=TypeError)
    def anything(self, item: Any) -> None:
        self.add_effect(item)

    def wake_at(self) -> float | None:
        return self.hold

    def wake(self) -> None:
        self.hold = None
        self.book("reminder")


@dataclass
class Mail:
    to: str
    language: str = "en"


class Seats(Outbox[Mail]):
    hold: float | None = None

    @paxos.command
    def book(self, to: str) -> None:
        self.add_effect(Mail(to, "de"))


class Orders(Outbox[str]):
    @paxos.command
    def order(self, what: str) -> None:
        self.add_effect(what)


KINDS: dict[str, Any] = {"seats": SeatsV1, "orders": Orders, "dict": Dict}
QUIET: dict[str, Any] = {"seeds": 1, "faults": "none", "check_results": False, "kinds": KINDS}


class Receiver:
    """A handler that fails for the address "fails", and hangs for "hangs"."""

    def __init__(self) -> None:
        self.got: list[Effect] = []
        self.times: list[float] = []

    async def __call__(self, effect: Effect) -> None:
        self.got.append(effect)
        self.times.append(asyncio.get_running_loop().time())
        if effect.item in (MailV1("fails"), Mail("fails")):
            raise ConnectionError("no mail server")
        if effect.item == MailV1("hangs"):
            await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def serving(*nodes: Any, outboxes: Any = (SeatsV1, Orders), **options: Any) -> AsyncIterator[Receiver]:
    receiver = Receiver()
    tasks = [asyncio.create_task(run_outbox(node, outboxes, receiver, **options)) for node in nodes]
    try:
        yield receiver
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert all(task.cancelled() or task.result() is None for task in tasks)


@pytest.mark.parametrize("at_clients", [False, True])
def test_one_handler_serves_groups_that_come_and_go(at_clients: bool, caplog: pytest.LogCaptureFixture) -> None:
    async def main(world: SimCluster) -> None:
        node = world.node(3)
        await (await node.create_group("early", kind="seats")).execute(SeatsV1.book("ada"))
        await node.create_group("no outbox", kind="dict")
        places = [await world.connect(1, 2, 3) for _ in range(3)] if at_clients else world.nodes
        async with serving(*places) as receiver:
            await node.execute(SeatsV1.book("ada"))
            await (await node.create_group("orders", kind="orders", voters=[3])).execute(Orders.order("tea"))
            for _ in range(2):
                await (await node.create_group("late", kind="seats")).execute(SeatsV1.book("ada"))
                await world.sleep(1)
                await node.drop_group("late")
            assert sorted(effect.group for effect in receiver.got) == ["", "early", "late", "late", "orders"]
            assert {repr(effect.item) for effect in receiver.got} == {repr(MailV1("ada")), "'tea'"}
            assert len({effect.id for effect in receiver.got}) == 5
            await world.sleep(5)
            before, tasks = await node.groups(), asyncio.all_tasks()
            await world.sleep(30)
            assert await node.groups() == before, "idle groups get no write"
            assert sum(task.get_name() == "paxos-outbox" for task in tasks) == 3, "and no task"

    with SimCluster(SeatsV1, kinds=KINDS, check_results=False) as world:
        world.run(main(world))
    assert "outbox" not in caplog.text.replace("test_outbox", "").replace("no outbox", "")


def test_ids_differ_in_all_their_parts() -> None:
    ids = {effect_id(group, Job(id_, 0, 1, added, "")) for group in "ab" for id_ in (1, 2) for added in (1.0, 1.001)}
    assert len(ids) == 8


@simulate(SeatsV1, **QUIET)
async def test_pauses_grow_and_the_id_stays_until_the_dead_letter(world: SimCluster) -> None:
    node = world.node(1)
    async with serving(node, attempts=4) as receiver:
        await node.execute(SeatsV1.book("fails"))
        await world.sleep(30)
        assert [round(time - receiver.times[0]) for time in receiver.times] == [0, 1, 3, 7], "despite an own timer"
        (letter,) = await SeatsV1.outbox(node).dead_letters()
        assert (letter.item, letter.error) == (MailV1("fails"), "ConnectionError: no mail server")
        assert await SeatsV1.outbox(node).retry(letter.id)
        await node.execute(SeatsV1.remind(0.5))
        await world.sleep(0.8)
        assert [effect.attempt for effect in receiver.got] == [1, 2, 3, 4, 1, 1]
        assert (len({effect.id for effect in receiver.got[:5]}), receiver.got[5].item) == (1, MailV1("reminder"))


@pytest.mark.long
@simulate(**QUIET)
async def test_hanging_effects_and_groups_hold_up_no_others(world: SimCluster) -> None:
    node = world.node(1)
    for number in range(40):
        await node.create_group(f"lost {number}", kind="seats", voters=[3])
    bad, good = [await node.create_group(name, kind="seats") for name in ("bad", "good")]
    await bad.execute_many([SeatsV1.book("hangs")] * 60)
    await good.execute_many([SeatsV1.book(to) for to in ("hangs", "fails", "ada")])
    await world.crash(3)
    await world.sleep(3)
    async with serving(await world.connect(1, 2, 3), time_limit=5, visibility=1, concurrency=40) as receiver:
        await world.sleep(1)
        assert MailV1("ada") in [effect.item for effect in receiver.got]
        await world.sleep(3)
        assert await SeatsV1.outbox(bad).counts() == Counts(ready=20, taken=40)
        assert sum(effect.group == "bad" for effect in receiver.got) == 40, "a living handler keeps its effects"
        await world.sleep(2)
        assert len({effect.id for effect in receiver.got if effect.group == "bad"}) == 60
    assert (await SeatsV1.outbox(bad).counts()).taken == 0


@simulate(SeatsV1, **QUIET)
async def test_a_handler_that_cleans_up_after_its_time_limit_keeps_its_slot(world: SimCluster) -> None:
    node, begun, cleaned = world.node(1), [], asyncio.Event()

    async def handle(effect: Effect) -> None:
        begun.append(effect)
        try:
            await asyncio.Event().wait()
        finally:
            await cleaned.wait()

    await node.execute_many([SeatsV1.book("ada"), SeatsV1.book("bob")])
    task = asyncio.create_task(run_outbox(node, SeatsV1, handle, time_limit=1, concurrency=1))
    await world.sleep(2)
    assert len(begun) == 1
    cleaned.set()
    await world.sleep(0.5)
    assert len(begun) == 2
    task.cancel()
    await asyncio.wait([task])


@simulate(SeatsV1, **QUIET)
async def test_a_cancelled_call_ends_after_its_handlers_have_given_back_their_effects(world: SimCluster) -> None:
    node, begun = world.node(1), asyncio.Event()

    async def handle(effect: Effect) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.5)

    await node.execute(SeatsV1.book("ada"))
    task = asyncio.create_task(run_outbox(node, SeatsV1, handle))
    await begun.wait()
    task.cancel()
    await asyncio.wait([task])
    await world.sleep(0.1)
    assert await SeatsV1.outbox(node).counts() == Counts(ready=1)


@simulate(SeatsV1, **QUIET)
async def test_a_cancelled_call_leaves_no_effect_hidden(world: SimCluster) -> None:
    node, done = world.node(2), []

    async def handle(effect: Effect) -> None:
        await asyncio.sleep(0.01)
        done.append(effect)

    async def serve() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await run_outbox(node, SeatsV1, handle)

    await node.execute(SeatsV1.book("ada"))
    async for _ in at_every_await(serve, twice=False):
        await world.sleep(0.1)
        assert await SeatsV1.outbox(node).counts() == Counts(ready=1 - len(done))
        assert not [task for task in asyncio.all_tasks() if task.get_name().startswith(("paxos-outbox", "paxos-queue"))]
        if done:
            await node.execute(SeatsV1.book(done.pop().item.to))


STEPS = st.tuples(st.sampled_from(["book", "book", "create", "drop", "restart", "crash", "wait"]), st.integers(1, 3))


@pytest.mark.long
@settings(max_examples=15, deadline=None, derandomize=True)
@given(st.lists(STEPS, min_size=10, max_size=25))
def test_the_effects_follow_a_model(steps: list[tuple[str, int]]) -> None:
    """The model: each effect of a living group arrives, and ids and effects match one to one."""

    async def main(world: SimCluster) -> None:
        client, receiver = await world.connect(breaks=0.05), Receiver()
        owed: dict[str, set[str]] = {"1": set()}
        await client.create_group("1", kind="orders", timeout=60)
        task = asyncio.create_task(run_outbox(client, Orders, receiver, visibility=1))
        for at, (kind, number) in enumerate(steps):
            if kind == "book" and (name := str(number)) in owed:
                await client.group(name).execute(Orders.order(str(at)))
                owed[name].add(str(at))
            elif kind == "create":
                await world.node(1).create_group(str(number), kind="orders")
                owed.setdefault(str(number), set())
            elif kind == "drop" and owed.pop(str(number), None) is not None:
                await world.node(1).drop_group(str(number))
            elif kind == "restart":
                task.cancel()
                task = asyncio.create_task(run_outbox(client, Orders, receiver, visibility=1))
            elif kind == "crash":
                await world.crash(number)
                await world.start(number)
                await world.sleep(3)
            else:
                await world.sleep(number / 1000)
        await world.sleep(20)
        pairs = {(effect.id, effect.item) for effect in receiver.got}
        assert len(pairs) == len(dict(pairs)) == len(set(dict(pairs).values()))
        for name, items in owed.items():
            assert items <= {effect.item for effect in receiver.got if effect.group == name}
            assert await Orders.outbox(client.group(name)).counts() == Counts()
        await client.close()
        await task

    with SimCluster(kinds=KINDS, tuning=paxos.Tuning(checkpoint_instances=10), limit=600) as world:
        world.run(main(world))


@simulate(SeatsV1, **QUIET | {"tuning": paxos.Tuning(checkpoint_instances=5)})
async def test_effects_outlive_a_deployment(world: SimCluster) -> None:
    client = await world.connect()
    await client.execute(SeatsV1.book("fails"))
    for node in 1, 2, 3:
        await world.deploy(node, Seats)
    async with serving(client, outboxes=Seats) as receiver:
        await world.sleep(5)
        before = len(receiver.got)
        await client.execute(Seats.book("ada"))
        await world.sleep(20)
    assert receiver.got[0].item == Mail("fails", "en")
    ids = {repr(effect.item): effect.id for effect in receiver.got[before:]}
    assert before
    assert ids.keys() == {repr(each) for each in (Mail("fails", "en"), Mail("ada", "de"))}
    assert len({effect.id for effect in receiver.got}) == 2


@simulate(SeatsV1, **QUIET)
async def test_bad_input_is_refused_with_its_value(world: SimCluster) -> None:
    node, receiver = world.node(1), Receiver()
    async with serving(node) as served:
        await world.sleep(1)
        with pytest.raises(TypeError, match="17"):
            await node.execute(SeatsV1.anything(17))
        await node.execute(SeatsV1.book("x" * 50_000))
        await world.sleep(1)
        assert len(served.got) == 1
    for option in "attempts", "pause", "time_limit", "visibility", "concurrency":
        for bad in -1, math.nan:
            with pytest.raises((paxos.ConfigError, paxos.InvalidValue), match=f"{option}.*{bad}"):
                await run_outbox(node, SeatsV1, receiver, **{option: bad})  # type: ignore[call-overload]
    wrong: Any = (node.group("a"), SeatsV1, receiver), (node, Dict, receiver), (node, SeatsV1, wait_until)
    for arguments in wrong:
        with pytest.raises(TypeError, match=r"run_outbox|handler"):
            await run_outbox(*arguments)


@pytest.mark.parametrize("at_client", [False, True])
def test_threads_serve_all_groups_until_the_end(tmp_path: Path, at_client: bool) -> None:
    serve, got, free = f"unix:{tmp_path}/socket", queue.Queue[Effect](), threading.Event()

    def handle(effect: Effect) -> None:
        if (effect.item, effect.attempt) == ("hangs", 1):
            free.wait()
        got.put(effect)

    def own_threads() -> int:
        return sum(thread.name == "paxos-recipes" for thread in threading.enumerate())

    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), kinds=KINDS, serve=serve) as node,
        paxos.connect_sync(serve) as client,
    ):
        options = {"time_limit": 0.1, "visibility": 0.3, "concurrency": 1}
        runner = threading.Thread(target=run_outbox, args=([node, client][at_client], Orders, handle), kwargs=options)
        runner.start()
        try:
            for name in "a", "b", "hangs":
                node.create_group(name, kind="orders").execute(Orders.order(name))
                while got.get(timeout=30).item != name:  # on a slow machine, an effect may come twice
                    pass
        finally:
            free.set()
        wait_until(lambda: own_threads() == 1, "idle groups have no threads")
    runner.join()
    wait_until(lambda: not own_threads(), "all threads end")


@simulate(Orders, **QUIET)
async def test_group_changes_yields_only_after_a_change(world: SimCluster) -> None:
    node = world.node(1)
    await node.execute(Orders.order("tea"))
    for place in world.node(2), await world.connect(3):
        for change in lambda: node.create_group("a", kind="dict"), lambda: node.drop_group("a"):
            await world.sleep(5)
            changes = place.admin.group_changes()
            await anext(changes)
            waiting = asyncio.ensure_future(anext(changes))
            await world.sleep(20)
            assert not waiting.done()
            await change()  # type: ignore[no-untyped-call]
            await asyncio.wait_for(waiting, 1)


def test_a_later_base_keeps_its_timer() -> None:
    class Both(Outbox[str], Dict):
        """Has two timers."""

    machine = Both()
    machine.set("a", 1, 5)
    machine.paxos.steady = 5
    assert machine.wake_at() == 5
    machine.wake()
    assert machine.wake_at() is None


@simulate(Orders, **QUIET)
async def test_when_ready_calls_once_and_misses_nothing(world: SimCluster) -> None:
    node, calls = world.node(1), []
    async with node.events() as events:
        events.when_ready(lambda: 1 / 0)
        events.when_ready(lambda: calls.append("later"))
        await world.sleep(5)
        assert not calls
        await node.execute(Orders.order("tea"))
        await world.sleep(1)
        events.when_ready(lambda: calls.append("at once"))
    assert calls == ["later", "at once"]


@pytest.mark.parametrize(("at_client", "seconds"), [(False, 0), (True, 0.005), (False, 0.1)])
def test_effects_share_their_writes(at_client: bool, seconds: float) -> None:
    done: list[str] = []
    running: set[str] = set()

    async def handle(effect: Effect[str]) -> None:
        running.add(effect.id)
        assert len(running) <= 64
        await asyncio.sleep(seconds * (int(effect.item) * 37 % 100) / 50)
        running.remove(effect.id)
        done.append(effect.item)

    async def story() -> None:
        node, items = world.node(1), [str(each) for each in range(400)]
        await node.execute_many([Orders.order(each) for each in items])
        before = (await node.status()).chosen
        task = asyncio.create_task(
            run_outbox(await world.connect() if at_client else node, Orders, handle, concurrency=64)
        )
        await world.sleep(2)
        assert (sorted(done, key=int), await Orders.outbox(node).counts()) == (items, Counts())
        assert (await node.status()).chosen - before <= 0.2 * len(items)
        task.cancel()
        await asyncio.wait([task])

    with SimCluster(Orders, tuning=paxos.Tuning(batch_bytes=1 << 16)) as world:
        world.run(story())


@simulate(SeatsV1, **QUIET)
async def test_a_finished_effect_is_deleted_soon_and_without_a_busy_wait(world: SimCluster) -> None:
    node = world.node(1)
    await node.execute_many([SeatsV1.book("hangs")] * 5 + [SeatsV1.book("ada")])
    with patch("asyncio.timeout", wraps=asyncio.timeout) as waits:
        async with serving(node, concurrency=8):
            await world.sleep(0.5)
            assert await SeatsV1.outbox(node).counts() == Counts(taken=5)
    assert waits.call_count < 100


@simulate(Orders, **QUIET | {"tuning": paxos.Tuning(batch_bytes=1 << 16)})
async def test_a_backlog_takes_one_write_for_each_batch(world: SimCluster) -> None:
    node = world.node(1)
    await node.execute_many([Orders.order("tea")] * 160)
    before = (await node.status()).chosen
    with patch.object(node, "read", wraps=node.read) as reads:
        async with serving(node, concurrency=8) as receiver:
            await world.sleep(2)
    assert len(receiver.got) == 160
    assert (await node.status()).chosen - before <= 160 / 8 + 3
    assert reads.call_count < 10


@simulate(Orders, **QUIET)
async def test_effects_run_once_while_requests_for_more_wait_and_fail(world: SimCluster) -> None:
    node = world.node(1)
    execute_many = node.execute_many

    async def overloaded(calls: Any, **options: Any) -> Any:
        if "delete_job" in repr(calls[0]) and "take_job" in repr(calls[-1]):
            await asyncio.sleep(3)
            raise paxos.Overloaded("only the calls of leases get through")
        return await execute_many(calls, **options)

    await node.execute_many([Orders.order(str(number)) for number in range(4)])
    with patch.object(node, "execute_many", overloaded):
        async with serving(node, concurrency=2, visibility=1) as receiver:
            await world.sleep(2.5)
            assert await Orders.outbox(node).counts() == Counts(ready=2, taken=2)
            await world.sleep(10)
            assert await Orders.outbox(node).counts() == Counts()
    assert [effect.item for effect in receiver.got] == ["0", "1", "2", "3"]


class NewOrders(Orders):
    emits = Mail
    drafts: paxos.Table[int, Mail]

    @paxos.command
    def mail(self) -> None:
        self.add_effect(Mail("ada", "en"))


@simulate(NewOrders, seeds=1, faults="none")
async def test_an_effect_that_cannot_be_read_costs_no_other_one_an_attempt(world: SimCluster) -> None:
    await world.node(1).execute_many([NewOrders.mail(), NewOrders.order("a"), NewOrders.order("b")])
    async with serving(await world.connect(), outboxes=Orders, attempts=2) as receiver:
        await world.sleep(2)
    assert [(each.item, each.attempt) for each in receiver.got] == [("a", 1), ("b", 1)]
    assert await NewOrders.outbox(world.node(1)).counts() == Counts(delayed=1)
