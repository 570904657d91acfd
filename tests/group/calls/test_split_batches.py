"""A write set runs a prefix of a batch, and the owner of the batch sends the rest again (rule 88)."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import paxos
from paxos.group.calls.proposals import Proposals
from paxos.group.system import records
from paxos.native.engine.engine_events import UNKNOWN_CODE
from paxos.remote.client import remote
from paxos.typed.write_sets._branch import Branch
from simulation.watched_branches import running_requests_with
from workshop import CALLERS, Scene, Workshop, kinds, play

everywhere = pytest.mark.parametrize("how", CALLERS)
without_keys = pytest.mark.parametrize("how", ["node", "client"])
lists = pytest.mark.parametrize("method", ["execute_many", "propose_many"])


@pytest.fixture
def requests() -> Iterator[list[list[bytes]]]:
    """The requests that leaders have taken."""
    seen = []

    def note(branch: Branch, into: int, values: list[bytes], until: int | None) -> None:
        seen.append(values)
        Branch.run(branch, into, values, until)

    with running_requests_with(note):
        yield seen


async def lose_answer(proposals: Proposals) -> None:
    """Ends the next attempt of a node in doubt. The attempt itself goes on."""
    while not proposals.in_flight:
        await asyncio.sleep(1e-5)
    proposals.settle(max(proposals.waiting), UNKNOWN_CODE)


@everywhere
def test_a_batch_holds_the_leader_for_one_slice_and_its_first_results_come_at_once(how: str) -> None:
    async def story(scene: Scene) -> None:
        batch = scene.together(60, 0.02)
        await asyncio.sleep(0.01)
        assert (await scene.call(0, at=scene.other)).took < 0.1
        calls = await batch
        assert kinds(calls) == {"result": 60}
        assert sum(call.took < 0.1 for call in calls) == 3
        assert max(call.took for call in calls) < 1.5

    play(story, how)


@pytest.mark.parametrize("how", [*CALLERS, "node, propose", "client, propose"])
@pytest.mark.parametrize("seconds", [0.01, 0.3])
def test_no_call_begins_after_its_deadline(how: str, seconds: float) -> None:
    async def story(scene: Scene) -> None:
        before = len(scene.done())
        await scene.together(40, seconds, timeout=2.5 * seconds)
        await asyncio.sleep(15)
        assert len(scene.done()) - before == 3

    play(story, how)


@everywhere
def test_each_call_of_a_rest_keeps_its_own_deadline(how: str) -> None:
    async def story(scene: Scene) -> None:
        patient, hasty, last = scene.together(5, 0.2), scene.together(5, 0.2, timeout=0.1), scene.together(2, 0.2, 20)
        assert kinds(await patient + await last) == {"result": 7}
        assert not any(call.took > 0.2 or call.number in scene.done() for call in await hasty)

    play(story, how)


@everywhere
@pytest.mark.parametrize("after", [0.01, 0.2])
def test_the_rest_of_cancelled_calls_is_not_run(how: str, after: float) -> None:
    async def story(scene: Scene) -> None:
        before, batch = len(scene.done()), scene.together(20, 0.04)
        await asyncio.sleep(after)
        batch.cancel()
        await asyncio.gather(batch, asyncio.sleep(3), return_exceptions=True)
        assert after / 0.04 <= len(scene.done()) - before <= after / 0.04 + 8

    play(story, how)


@everywhere
def test_a_repeated_attempt_learns_the_same_split(how: str) -> None:
    async def story(scene: Scene) -> None:
        batch = scene.together(10, 0.04)
        await lose_answer(scene.proposals)
        assert kinds(await batch) == {"result": 10}

    play(story, how)


@pytest.mark.parametrize("how", ["node, keys", "client, keys"])
def test_a_rest_with_keys_keeps_its_expiry_and_its_doubt(how: str, requests: list[list[bytes]]) -> None:
    async def story(scene: Scene) -> None:
        requests.clear()
        batch = scene.together(100, 0.1, timeout=2)
        await lose_answer(scene.proposals)
        assert kinds(await batch).keys() == {"result", "OutcomeUnknown"}
        batches = [records.decode(values[0]) for values in requests]
        assert len({each.expiry for each in batches if isinstance(each, records.KeyedCalls)}) == 1

    play(story, how)


def test_a_rest_with_keys_keeps_the_doubt_of_its_client() -> None:
    async def story(scene: Scene) -> None:
        scene.caller = await scene.sim.connect(6 - scene.leader - scene.at, scene.at)
        await scene.call(0)
        batch = scene.together(100, 0.1, timeout=3)
        await asyncio.sleep(0.05)
        await scene.sim.crash(6 - scene.leader - scene.at)
        assert kinds(await batch).keys() == {"result", "OutcomeUnknown"}

    play(story, "client, keys")


@everywhere
@pytest.mark.parametrize("after", [0.03, 0.0805, 0.5])
def test_the_next_leader_runs_the_rest(how: str, after: float) -> None:
    async def story(scene: Scene) -> None:
        batch = scene.together(30, 0.04)
        await asyncio.sleep(after)
        await scene.sim.crash(scene.leader)
        assert kinds(await batch) == {"result": 30}

    play(story, how)


@without_keys
@lists
def test_a_long_list_keeps_its_order_in_requests_of_limited_length(
    how: str, method: str, requests: list[list[bytes]]
) -> None:
    async def story(scene: Scene) -> None:
        numbers = list(range(1000, 3100))
        calls = [Workshop.work(number, 0.06 * (number % 500 == 0)) for number in numbers]
        assert await getattr(scene.caller, method)(calls) == numbers == scene.done()[-2100:]
        assert max(sum(value.startswith(b"work") for value in values) for values in requests) == 1024

    play(story, how, batch_values=4096)


@without_keys
@lists
def test_a_list_ends_at_its_deadline_with_true_outcomes(how: str, method: str) -> None:
    async def story(scene: Scene) -> None:
        with pytest.raises(paxos.PartialOutcome) as raised:
            await getattr(scene.caller, method)([Workshop.work(-at, 0.1) for at in range(1, 31)], timeout=0.55)
        outcomes = raised.value.outcomes
        assert outcomes[:5] == [-1, -2, -3, -4, -5]
        assert isinstance(outcomes[5], paxos.OutcomeUnknown)
        assert len(outcomes) == 30
        assert all(isinstance(each, paxos.Refused | paxos.OutcomeUnknown) for each in outcomes[6:])
        await asyncio.sleep(5)
        assert min(scene.done()) == -6

    play(story, how)


@without_keys
def test_a_cancelled_list_of_proposals_goes_on(how: str) -> None:
    async def story(scene: Scene) -> None:
        proposed = scene.caller.propose_many([Workshop.work(-at, 0.06 * (at < 4)) for at in range(1, 1101)])
        await asyncio.sleep(0.01)
        proposed.cancel()
        await asyncio.sleep(3)
        assert scene.done()[-1100:] == list(range(-1, -1101, -1))

    play(story, how)


def test_a_node_refuses_a_request_with_too_many_values(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(scene: Scene) -> None:
        monkeypatch.setattr(remote, "MOST_VALUES", 2000)
        with pytest.raises(paxos.InvalidValue, match="may have 1024 values, but this one has 1025"):
            await scene.caller.propose_many([Workshop.glance()] * 1025)

    play(story, "client")


@without_keys
def test_a_retry_gets_a_large_result(how: str) -> None:
    async def story(scene: Scene) -> None:
        call = asyncio.ensure_future(scene.caller.execute(Workshop.fetch(50_000)))
        await lose_answer(scene.proposals)
        assert await call == bytes(50_000)

    play(story, how)


@pytest.mark.parametrize(
    ("page_seconds", "seconds"), [(0.001, 0.04), (0.001, 0.01), (0.01, 0.04), (0.02, 0.01), (0.1, 0.01)]
)
def test_a_timer_with_a_backlog_gets_half_of_the_time(page_seconds: float, seconds: float) -> None:
    async def story(scene: Scene) -> None:
        async def write(client: Any) -> None:
            while scene.sim.machine(scene.at).pages_left:
                await scene.call(seconds, at=client)

        clients = [await scene.sim.connect(scene.at) for _ in range(30)]
        await scene.caller.execute(Workshop.purge(int(2 / page_seconds), page_seconds))
        begun, before = scene.sim.now, len(scene.done())
        writers = asyncio.gather(*map(write, clients))
        while scene.sim.machine(scene.at).pages_left:
            await asyncio.sleep(0.01)
        assert 0.4 < 2 / (scene.sim.now - begun) < 0.6
        assert 0.4 < seconds * (len(scene.done()) - before) / (scene.sim.now - begun) < 0.6
        await writers

    play(story, "client")
