"""A cancelled write comes before the later writes of its node or client, or never (rule 97)."""

import asyncio
import contextlib
import signal
import sys
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import long_cases
from nodes import DEADLINE, book
from paxos.recipes import Lock
from paxos.testing import SimCluster
from process_cluster import wait_until
from workshop import CALLERS, Scene, Workshop, kinds, play

pytestmark = pytest.mark.slow
everywhere = pytest.mark.parametrize("how", CALLERS)


class Diary(paxos.Replicated):
    lines: paxos.Table[int, str]

    @paxos.command
    def add(self, line: str) -> None:
        self.lines[len(self.lines)] = line

    @paxos.query
    def text(self) -> str:
        return " ".join(self.lines.values())


WRITES: dict[str, Callable[[Any, str], Awaitable[object]]] = {
    "execute": lambda group, line: group.execute(Diary.add(line)),
    "key": lambda group, line: group.execute(Diary.add(line), key=line),
    "many": lambda group, line: group.execute_many([Diary.add(line)]),
}


@pytest.mark.parametrize("seed", [0, 1, *long_cases(2, 3, 4, 5)])
@pytest.mark.parametrize(("first", "second"), [("execute", "key"), ("key", "many"), ("many", "execute")])
@pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])
def test_a_cancelled_write_never_follows_a_later_one(is_client: bool, first: str, second: str, seed: int) -> None:
    """The node is cut off with the first write, and comes back. Each write has a new handle of its group."""

    async def main() -> None:
        await sim.node(1).create_group("g", kind="diary")
        await sim.node(1).group("g").execute(Diary.add("first"))
        found = await sim.node(1).group("g").leader()
        assert found is not None
        own, *others = sorted((1, 2, 3), key=lambda each: (each == found.node_id) == bool(seed % 2))
        caller = await sim.connect(own, *others) if is_client else sim.node(own)
        for write in WRITES.values():
            await write(caller.group("g"), "warm")
        for turn, seconds in enumerate([0.001, 0.2, 2]):
            sim.partition([own], others)
            asyncio.get_running_loop().call_later(seconds + 3, sim.heal)
            given_up = asyncio.ensure_future(WRITES[first](caller.group("g"), f"old{turn}"))
            await asyncio.sleep(seconds)
            given_up.cancel()  # the next write begins even before the task has noticed
            await WRITES[second](caller.group("g"), f"new{turn}")
            await asyncio.sleep(45)
            assert (await sim.node(1).group("g").read(Diary.text())).endswith(f"new{turn}")

    with SimCluster(Diary, kinds={"diary": Diary}, seed=seed, tuning=paxos.Tuning(batch_bytes=1 << 16)) as sim:
        sim.run(main())


async def cancel_in_doubt(scene: Scene) -> None:
    """Leaves a cancelled write whose outcome takes five seconds."""
    given_up = asyncio.ensure_future(scene.call(5))
    await asyncio.sleep(0.01)
    given_up.cancel()


@everywhere
def test_a_later_write_is_refused_if_its_time_runs_out_first(how: str) -> None:
    async def story(scene: Scene) -> None:
        await cancel_in_doubt(scene)
        hasty, patient = await asyncio.gather(scene.call(0, timeout=0.5), scene.call(0))
        assert (type(hasty.error), patient.error) == (paxos.NotAvailable, None)
        assert "an earlier write was cancelled" in str(hasty.error)
        assert 0.5 <= hasty.took < 0.6

    play(story, how)


@everywhere
def test_a_write_whose_turn_comes_at_its_deadline_is_not_both_refused_and_applied(how):
    """The calls take too long for one batch, so they go on in new ones. ``play`` compares each outcome with the state."""

    async def story(scene):
        for timeout in range(250, 320, 5):
            given_up = asyncio.ensure_future(scene.call(0.3))
            await asyncio.sleep(0.005)
            given_up.cancel()
            await asyncio.gather(scene.together(20, 0.01, timeout / 1000), scene.together(20, 0.01))
            await asyncio.sleep(1)
        assert kinds(scene.ended)["NotAvailable"]

    play(story, how)


@everywhere
def test_a_write_that_is_cancelled_while_it_waits_is_never_sent(how: str) -> None:
    async def story(scene: Scene) -> None:
        before = len(scene.done())
        await cancel_in_doubt(scene)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(scene.together(30, 0), 1)
        assert (await scene.call(0)).error is None
        assert len(scene.done()) - before == 2

    play(story, how)


@pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])
def test_reads_other_groups_abandon_and_locks_do_not_wait(is_client: bool) -> None:
    """Only the answer to the cancelled write is late, so nothing but the rule could hold the other calls up."""

    async def main() -> None:
        await sim.node(1).create_group("g", kind="diary")
        caller: Any = await sim.connect(1) if is_client else sim.node(1)
        await caller.execute(Workshop.glance())
        await caller.group("g").execute(Diary.add("warm"))
        node: Any = sim.node(1)
        proposals = node._calls.group.proposals
        given_up = asyncio.ensure_future(caller.execute(Workshop.glance(), timeout=1000))
        while not proposals.waiting:
            await asyncio.sleep(1e-5)
        lost = proposals.pop_waiting(max(proposals.waiting))  # so the write gets no answer for now
        given_up.cancel()
        held = asyncio.ensure_future(caller.execute(Workshop.glance(), timeout=1000))
        async with asyncio.timeout(5), Lock.on(caller, "door", lease=1):
            await caller.group("g").execute(Diary.add("other"))
            await caller.group("g").read(Diary.text())
            await caller.abandon("key")
            await asyncio.sleep(1.5)
            assert not held.done()
            lost[0].set_exception(paxos.OutcomeUnknown("lost"))
        await held

    with SimCluster(Workshop, kinds={"diary": Diary}, seed=1, tuning=paxos.Tuning(batch_bytes=1 << 16)) as sim:
        sim.run(main())


@everywhere
def test_cancellations_do_not_stall_the_other_requests_of_a_busy_worker(how: str) -> None:
    """Twenty tasks write all the time. Beside them, a request is cancelled every 10 ms, just after it was sent."""

    async def story(scene: Scene) -> None:
        async def write(until: float) -> None:
            while scene.sim.now < until:
                await scene.call(0.0002)

        async def cancel(until: float) -> None:
            while scene.sim.now < until:
                given_up = asyncio.ensure_future(scene.call(0.0002))
                await asyncio.sleep(0.0005)
                given_up.cancel()
                await asyncio.sleep(0.01)

        runs = []
        for others in [], [cancel]:
            before, until = len(scene.ended), scene.sim.now + 0.5
            await asyncio.gather(*[each(until) for each in [write] * 20 + others])
            runs.append(scene.ended[before:])
        calm, disturbed = runs
        assert kinds(disturbed).keys() == {"result"}
        assert len(disturbed) > 0.75 * len(calm)
        assert max(call.took for call in disturbed) < 2.5 * max(call.took for call in calm)

    play(story, how)


@everywhere
def test_callers_that_cancel_and_retry_do_not_keep_a_group_overloaded(how: str) -> None:
    """The group can do 50 calls a second. 150 callers give up after a second, and call again at once."""

    async def story(scene: Scene) -> None:
        async def insist(delay: float) -> None:
            await asyncio.sleep(delay)
            while scene.sim.now < begun + 6:
                try:
                    await asyncio.wait_for(scene.call(0.02), 1)
                except TimeoutError:
                    continue

        begun = scene.sim.now
        await asyncio.gather(*[insist(number / 150) for number in range(150)])
        results = [
            call for call in scene.ended if call.error is None and begun + 3 < call.begun + call.took < begun + 6
        ]
        assert len(results) / 3 > 40

    play(story, how)


def test_one_cancelled_call_lets_only_a_few_others_pass_the_queue() -> None:
    async def story(scene: Scene) -> None:
        await scene.together(20, 0.02)  # the node learns the cost
        calls = []
        for _ in range(300):
            calls.append(asyncio.ensure_future(scene.call(0.02)))
            await asyncio.sleep(0.004)
            if len(calls) == 150:
                calls.pop().cancel()
                calls.append(calls[-1])
        ended = await asyncio.gather(*calls)
        order = scene.done()
        assert (kinds(ended).keys(), ended[148].number + 1 in order) == ({"result"}, False)
        assert 0 < sum(number > ended[148].number for number in order[: order.index(ended[148].number)]) <= 10

    play(story, "node")


def _waits(code):
    return code.co_qualname == "ThreadAnswer.wait" or code.co_filename.endswith("direct.py")


class Gated(paxos.StateMachine):
    """Interrupts the main thread at the value "slow", and then waits."""

    own_thread = True

    def __init__(self) -> None:
        self.go = threading.Event()
        self.values: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> None:
        if value == b"slow":
            main = threading.main_thread().ident or 0
            wait_until(lambda: _waits(sys._current_frames()[main].f_code), "the caller waits for its outcome")
            signal.pthread_kill(main, signal.SIGINT)
            assert self.go.wait(DEADLINE)
        self.values.append(value)


@pytest.mark.parametrize("calls_before", [None, 1, 200], ids=["node", "client", "client with a direct connection"])
def test_a_thread_waits_for_its_interrupted_write(calls_before: int | None, tmp_path: Path) -> None:
    machine, at = Gated(), f"unix:{tmp_path}/s"
    options: dict[str, Any] = {"cluster": book(1), "state_machine": lambda: machine, "serve": at, "mirror": False}
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, **options) as node, paxos.connect_sync(at) as client:
        caller: Any = node if calls_before is None else client
        for _ in range(calls_before or 1):
            caller.execute(b"warm", timeout=DEADLINE)
        try:
            with pytest.raises(KeyboardInterrupt):
                caller.execute(b"slow", timeout=DEADLINE)
            with pytest.raises(paxos.NotAvailable, match="an earlier write was cancelled"):
                caller.execute(b"hasty", timeout=0.05)
        finally:
            machine.go.set()
        caller.execute(b"last", timeout=DEADLINE)
        assert machine.values[-2:] == [b"slow", b"last"]


class Held(paxos.StateMachine):
    """Waits at the value "slow"."""

    own_thread = True

    def __init__(self) -> None:
        self.begun, self.go = threading.Event(), threading.Event()

    def apply(self, instance: int, value: bytes) -> None:
        if value == b"slow":
            self.begun.set()
            assert self.go.wait(DEADLINE)


@pytest.mark.parametrize("function", ["__await__", "wait"])
@pytest.mark.parametrize(("method", "value"), [("execute", b"slow"), ("execute_many", [b"slow"])])
@pytest.mark.parametrize("at_client", [False, True], ids=["node", "client"])
def test_a_write_that_is_interrupted_before_its_thread_waits_is_cancelled(at_client, method, value, function, tmp_path):
    def interrupt(frame, event, _):  # Python runs the handlers of signals where a function begins
        if event == "call" and frame.f_code.co_name == function:
            assert machine.begun.wait(DEADLINE)
            raise KeyboardInterrupt

    machine, at = Held(), f"unix:{tmp_path}/s"
    options = {"cluster": book(1), "state_machine": lambda: machine, "serve": at, "mirror": False}
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, **options) as node, paxos.connect_sync(at) as client:
        caller = client if at_client else node
        caller.execute(b"warm", timeout=DEADLINE)
        try:
            sys.setprofile(interrupt)
            with pytest.raises(KeyboardInterrupt):
                getattr(caller, method)(value, timeout=DEADLINE)
            with pytest.raises(paxos.NotAvailable, match="an earlier write was cancelled"):
                caller.execute(b"hasty", timeout=0.05)
        finally:
            sys.setprofile(None)
            machine.go.set()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_a_client_still_writes_after_ctrl_c_at_any_point(tmp_path):
    def interrupt(frame, event, _):
        nonlocal left
        if event == "call" and (left := left - 1) == 0:
            raise KeyboardInterrupt

    at, options = f"unix:{tmp_path}/s", {"cluster": book(1), "state_machine": Diary, "mirror": False}
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, serve=at, **options), paxos.connect_sync(at) as client:
        for point in range(1, 30):
            for _ in range(40):  # the client then has a direct connection
                client.execute(Diary.add(""), timeout=DEADLINE)
            left, command = point, Diary.add("interrupted")
            with contextlib.suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                client.execute(command, timeout=DEADLINE)
                sys.setprofile(None)
            client.execute(Diary.add("last"), timeout=DEADLINE)
            assert client.read(Diary.text()).endswith("last")
