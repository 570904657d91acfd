"""The calls of a client share requests, but not their fates. Each write is applied once (rule 39)."""

import asyncio
import gc
import math
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

import paxos
from fake_node import Fake, told
from nodes import DEADLINE, book, story, until
from paxos.errors import ValueTooLarge
from paxos.group.tasks.completion import ThreadFuture
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client import _attempts, failures
from paxos.remote.client._session import Call
from paxos.remote.client.connection import NodeConnection
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc._packing import packed_limits
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.replies import NAME, encode
from paxos.remote.server import _dispatch, handlers
from paxos.remote.server._dispatch import ServedCall
from paxos.testing import SimCluster
from replies import change_replies
from tills import Till

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_clients")]

HOUR = 3600 * 10**9
KEYS = pytest.mark.parametrize("keys", [False, True], ids=["no keys", "keys"])


class Picky(paxos.StateMachine):
    """Returns each value. It refuses those in ``bad``."""

    def __init__(self) -> None:
        self.bad = {b"bad"}
        self.values: list[bytes] = []

    def validate(self, value: bytes) -> None:
        if value in self.bad:
            raise ValueError(value)

    def apply(self, instance: int, value: bytes) -> object:
        self.values.append(value)
        return {b"dict": {}, b"error": paxos.NotAvailable("a result")}.get(value, value)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"nothing")

    def restore(self, reader: paxos.SnapshotReader) -> None:
        reader.read()


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Call]:
    """The calls that clients have sent, without HELLO."""
    calls: list[Call] = []
    send = NodeConnection.send

    def noted(wire: Any, call: Call) -> None:
        if call.name != "HELLO":
            calls.append(call)
        send(wire, call)

    monkeypatch.setattr(NodeConnection, "send", noted)
    monkeypatch.setattr(_attempts, "FIRST_ATTEMPT_SECONDS", DEADLINE)  # so a slow machine causes no further attempts
    return calls


def names(calls: list[Call]) -> list[str]:
    """Returns the names of the calls, and forgets the calls."""
    found = [call.name for call in calls]
    calls.clear()
    return found


def with_node(path: Path, machine: Any, body: Callable[[Any, Any], Awaitable[None]], **options: Any) -> None:
    """Runs ``body`` with a client, and a cluster of one node."""

    async def main() -> None:
        at = f"unix:{path}/s"
        given: Any = {"node_id": 1, "cluster": book(1), "state_machine": machine, "mirror": False, **options}
        async with paxos.Node.open(path / "1", serve=at, **given) as node, paxos.connect(at) as client:
            await node.wait_ready(DEADLINE)
            async with asyncio.timeout(DEADLINE):
                await body(client, node)

    asyncio.run(main())


@asynccontextmanager
async def faked(path: Path, answer: Callable[[list[bytes]], bytes | None]) -> AsyncIterator[tuple[Any, Fake]]:
    """Yields a client and its node, which answers LIMITS by itself."""
    node = Fake(path / "s", lambda args: told() if args[3] == b"LIMITS" else answer(args))
    async with node, paxos.connect(node.address) as client, asyncio.timeout(DEADLINE):
        yield client, node


def begun(client: Any, values: Iterable[Any], keys: bool) -> list[Any]:
    return [asyncio.ensure_future(client.execute(value, key=os.urandom(8) if keys else None)) for value in values]


def broken(call: Any) -> Any:
    """Returns a command or a query whose last argument is cut off."""
    return type(call)(call.method, call.data[:-1])


async def outcomes(calls: Iterable[Any]) -> list[object]:
    """Returns the result of each call, or the type of its error."""
    found = await asyncio.gather(*calls, return_exceptions=True)
    return [type(each) if isinstance(each, BaseException) else each for each in found]


@KEYS
def test_calls_share_a_request_and_only_the_first_asks_for_the_limits(
    keys: bool, tmp_path: Path, sent: list[Call]
) -> None:
    async def body(client: Any, node: Any) -> None:
        verb = "KEYED" if keys else "BATCH"
        assert await outcomes(begun(client, [Till.add(1)] * 500, keys)) == list(range(1, 501))
        assert names(sent) == ["LIMITS", verb]
        assert await outcomes(begun(client, [Till.add(2)], keys)) == [502]
        assert names(sent) == [verb]
        assert await outcomes(begun(client, [Till.add(0)] * 1500, keys)) == [502] * 1500
        assert names(sent) == [verb, verb]

    with_node(tmp_path, Till, body)


@KEYS
def test_the_calls_of_threads_share_a_request(keys: bool, tmp_path: Path, sent: list[Call]) -> None:
    at = f"unix:{tmp_path}/s"
    node = paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Till, serve=at, mirror=False)
    with node, paxos.connect_sync(at) as client, ThreadPoolExecutor(8) as pool:
        thread, busy, go = client._thread._own(), threading.Event(), threading.Event()
        thread.link.loop.call_soon_threadsafe(lambda: (busy.set(), go.wait(DEADLINE)))
        assert busy.wait(DEADLINE)
        results = pool.map(lambda key: client.execute(Till.add(1), key=key if keys else None), "abcdefgh")
        asyncio.run(until(lambda: len(thread._posted) == 8, "all calls"))
        go.set()
        assert sorted(results) == list(range(1, 9))
        assert len(sent) == 2


@KEYS
def test_a_bad_command_fails_alone(keys: bool, tmp_path: Path) -> None:
    async def body(client: Any, node: Any) -> None:
        values = [Till.add(1), broken(Till.add(1)), Till.add(-1), b"no command", b"add(amount", Till.add(2)]
        bad = paxos.InvalidValue
        assert await outcomes(begun(client, values, keys)) == [1, paxos.VersionRefused, ValueError, bad, bad, 3]

    with_node(tmp_path, Till, body)


@KEYS
def test_a_bad_value_or_result_fails_alone(keys: bool, tmp_path: Path) -> None:
    async def body(client: Any, node: Any) -> None:
        values = [b"a", b"bad", bytes(1001), b"dict", b"error", b"b"]
        expected = [b"a", paxos.InvalidValue, ValueTooLarge, paxos.Applied, paxos.Applied, b"b"]
        assert await outcomes(begun(client, values, keys)) == expected
        assert machine.values == [b"a", b"dict", b"error", b"b"]
        for many in (client.execute_many, client.propose_many):
            with pytest.raises(paxos.PartialOutcome) as raised:
                await many([b"c", b"dict", b"error", b"d"])
            assert list(map(type, raised.value.outcomes)) == [bytes, paxos.Applied, paxos.Applied, bytes]

    machine = Picky()
    with_node(tmp_path, lambda: machine, body, max_value=1000)


@KEYS
def test_a_batch_keeps_to_the_limits_of_its_node(keys: bool, tmp_path: Path) -> None:
    async def body(client: Any, node: Any) -> None:
        values = [b"%d" % number for number in range(300)] + [b"%900d" % number for number in range(11)]
        assert await outcomes(begun(client, values, keys)) == values

    with_node(tmp_path, Picky, body, max_value=1024, tuning=paxos.Tuning(batch_bytes=4096))


@KEYS
def test_a_cancelled_call_or_another_timeout_leaves_the_others_alone(
    keys: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with faked(tmp_path, lambda args: requests.append(args)) as (client, node):
            first, never, last = begun(client, [b"first", b"never", b"last"], keys)
            hasty = asyncio.ensure_future(client.execute(b"hasty", key="k" if keys else None, timeout=0.01))
            await asyncio.sleep(0)  # the calls have begun, but are not sent yet
            never.cancel()
            with pytest.raises(TypeError, match="timeout='1' must be a number"):
                await client.execute(b"x", timeout="1")
            with pytest.raises((paxos.OutcomeUnknown, paxos.NotAvailable)):
                await hasty
            await until(lambda: any(b"first" in args and b"last" in args for args in requests), "the batch")
            first.cancel()
            node.answer = lambda args: told(*[each for each in args if each in (b"first", b"last", b"hasty")])
            for transport in node.transports:
                transport.abort()
            assert await last == b"last"
            assert not any(b"never" in args for args in requests)

    requests: list[list[bytes]] = []
    monkeypatch.setattr(failures, "GRACE_SECONDS", 0.05)
    asyncio.run(body())


@KEYS
@story
async def test_a_call_that_is_not_sent_yet_ends_when_the_client_closes(keys: bool, tmp_path: Path) -> None:
    async with faked(tmp_path, lambda args: told(b"a")) as (client, node):
        assert await outcomes(begun(client, [b"a"], keys)) == [b"a"]
        calls = begun(client, [b"b", b"c"], keys)
        await asyncio.sleep(0)
        await client.close()
        assert await outcomes(calls) == [paxos.NodeClosed] * 2
        assert node.calls.count(b"KEYED" if keys else b"BATCH") == 1


@pytest.mark.parametrize("first_reply", [told(b"ok"), encode(paxos.Overloaded())], ids=["result", "error"])
def test_a_cancelled_batch_frees_the_watermark(first_reply: bytes, tmp_path: Path) -> None:
    async def body() -> None:
        async with faked(tmp_path, answer) as (client, _):
            calls.extend(begun(client, [b"a"], False))
            await asyncio.wait(calls)
            assert [await client.execute(b"b") for _ in range(2)] == [b"ok", b"ok"]
            assert calls[0].cancelled()
            number, watermark = seen[-1]
            assert number == watermark >= 2

    def answer(args: list[bytes]) -> bytes:
        calls[0].cancel()
        seen.append(NAME.unpack(args[8])[1:])
        return first_reply if len(seen) == 1 else told(b"ok")

    calls: list[Any] = []
    seen: list[tuple[int, ...]] = []
    asyncio.run(body())


@KEYS
def test_all_attempts_have_one_name_and_one_expiry(keys: bool, tmp_path: Path) -> None:
    """Other calls learn later times meanwhile."""

    async def body() -> None:
        async with faked(tmp_path, answer) as (client, node):
            calls = begun(client, [b"a", b"b"], keys)
            await until(lambda: attempts, "the first attempt")
            assert await client.execute(b"other") == b"other"
            for transport in node.transports:
                transport.abort()
            assert await outcomes(calls) == [b"a", b"b"]
            expiry, *others = attempts[0]
            assert attempts[1] == [expiry, *others]

    def answer(args: list[bytes]) -> bytes | None:
        if args[-1] == b"other":
            return told(b"other", now=10**14)
        attempts.append(args[5:])
        return told(b"a", b"b") if len(attempts) > 1 else None

    attempts: list[list[bytes]] = []
    asyncio.run(body())


@KEYS
@story
async def test_a_call_that_has_certainly_expired_begins_again(keys: bool, tmp_path: Path) -> None:
    expired = paxos.NotAvailable("the call has expired")
    replies = [told(expired) if keys else judged(expired, Verdict.RENEW), told(b"a")]
    async with faked(tmp_path, lambda args: replies.pop(0)) as (client, node):
        assert await outcomes(begun(client, [b"a"], keys)) == [b"a"]
        assert node.calls.count(b"LIMITS") == 2


@story
async def test_a_call_in_doubt_gets_no_new_expiry(tmp_path: Path) -> None:
    replies = [b"", judged(paxos.NotAvailable("the call has expired"), Verdict.RENEW), told(b"twice")]
    async with faked(tmp_path, lambda args: replies.pop(0)) as (client, _):
        with pytest.raises(paxos.OutcomeUnknown, match="the call has expired"):
            await client.execute(b"a")


@KEYS
def test_a_write_between_two_attempts_keeps_its_client_busy_and_its_doubt(
    keys: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        async with faked(tmp_path, lambda args: encode(paxos.OutcomeUnknown())) as (client, _):
            call = asyncio.ensure_future(client.execute(b"a", key="k" if keys else None, timeout=math.inf))
            await until(lambda: client._link._pausing, "the pause")
            with pytest.raises(paxos.OutcomeUnknown):  # a call without time for the pause does not end the other one
                await client.execute(b"b", timeout=DEADLINE)
            idle = asyncio.Event()
            client._link.when_idle(idle.set)
            assert not idle.is_set()
            await client.close()
            with pytest.raises(paxos.OutcomeUnknown, match="this client was closed"):
                await call

    monkeypatch.setattr("paxos.group.tasks.retry.FIRST_PAUSE_SECONDS", 10 * DEADLINE)
    asyncio.run(body())


@story
async def test_a_key_without_an_outcome_is_sent_again(tmp_path: Path) -> None:
    unknown, full = paxos.OutcomeUnknown(), paxos.Overloaded()
    replies = [told(b"a", unknown, full, unknown), told(b"b", full)]
    async with faked(tmp_path, lambda args: replies.pop(0)) as (client, _):
        found = await outcomes(begun(client, [b"a", b"b", b"c", b"d"], True))
        assert found == [b"a", b"b", paxos.Overloaded, paxos.OutcomeUnknown]


@story
async def test_a_call_with_a_key_expires_within_the_lifetime(tmp_path: Path, sent: list[Call]) -> None:
    async with faked(tmp_path, lambda args: told(b"a", key_expiry=10**12 + 1)) as (client, node):
        await client.execute(b"a")
        node.answer = lambda args: told(*[b"a"] * (args[3] != b"LIMITS"), key_expiry=10**12 + 5)
        await client.execute(b"a", key="k")
        assert sent[-1].arguments[0] == 10**12 + 5
        assert names(sent) == ["LIMITS", "BATCH", "LIMITS", "KEYED"], "the first limit has passed"


@pytest.mark.parametrize("bad", [[b"b"], [b"a", b"c"]])
def test_a_value_that_the_next_node_refuses_does_not_shift_the_results(bad: list[bytes], tmp_path: Path) -> None:
    async def body(client: Any, node: Any) -> None:
        await client.execute(b"first")
        (connection,) = node._server.connections

        def lose(reply: bytes) -> bytes:
            machine.bad.update(bad)
            connection.transport.abort()
            return reply

        change_replies(connection, lose)
        values = [b"a", b"b", b"c"]
        found = await outcomes(begun(client, values, False))
        assert found == [paxos.OutcomeUnknown if value in bad else value for value in values]
        assert machine.values == [b"first", *values]

    machine = Picky()
    with_node(tmp_path, lambda: machine, body)


@pytest.mark.parametrize(
    "args", [("BATCH", 0, "", NAME.pack(bytes(16), 0, 0), b"a"), ("KEYED", 0, "", b"k", b"a"), ("ABANDON", b"k")]
)
def test_a_node_refuses_an_expiry_that_is_far_away(args: tuple[Any, ...], tmp_path: Path) -> None:
    async def body(client: Any, node: Any) -> None:
        reply = asyncio.get_running_loop().create_future()
        client._link.begin(Call(reply, TargetGroup(), args[0], DEADLINE, (3 * HOUR, *args[1:]), Kind.ONCE))
        with pytest.raises(paxos.NotAvailable, match="must expire within 7200 s"):
            await reply
        assert not machine.values
        assert await client.execute(b"b", key="k", timeout=float("inf")) == b"b"
        assert await client.execute(b"c", timeout=float("inf")) == b"c"

    machine = Picky()
    with_node(tmp_path, lambda: machine, body)


@KEYS
@pytest.mark.parametrize("error", [-HOUR, 3 * HOUR])
def test_a_client_with_a_wrong_time_asks_again(keys: bool, error: int, tmp_path: Path, sent: list[Call]) -> None:
    async def body(client: Any, node: Any) -> None:
        await client.execute(b"first")
        group = sent[0].group
        known = group.reported
        assert known is not None
        head = packed_limits(known.now, known.key_expiry, known.size, known.values, known.advised_values, False)
        _attempts.note_limits(client._link, group, [head], known.at - error / 1e9, None)
        assert await outcomes(begun(client, [b"a", b"b"], keys)) == [b"a", b"b"]
        assert machine.values == [b"first", b"a", b"b"]
        assert names(sent).count("LIMITS") == 2

    machine = Picky()
    with_node(tmp_path, lambda: machine, body)


@story
async def test_the_limits_of_a_cluster_are_not_used_in_a_restored_one(tmp_path: Path) -> None:
    async with faked(tmp_path, lambda args: told(b"a")) as (client, node):
        for epoch, cluster_token, ancestor, first in ((1, "b", "a", client.execute), (2, "c", "b", client.read)):
            await client.execute(b"a")
            node.cluster = msgspec.json.encode(Identity(cluster_token, epoch, (ancestor,)))
            for transport in node.transports:
                transport.abort()
            await until(lambda: not bool(client._link.router.own("")), "the end of the connection")
            node.calls.clear()
            await first(b"a")
            assert await client.execute(b"a") == b"a"
            assert [name for name in node.calls if name != b"READ"][:3] == [b"HELLO", b"LIMITS", b"BATCH"]


def test_the_next_attempt_leaves_a_silent_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body() -> None:
        async with (
            Fake(tmp_path / "1", lambda args: told() if args[3] == b"LIMITS" else None) as silent,
            Fake(tmp_path / "2", lambda args: told() if args[3] == b"LIMITS" else told(b"a")) as other,
            paxos.connect([silent.address, other.address]) as client,
        ):
            assert await client.execute(b"a", timeout=DEADLINE) == b"a"
            assert b"BATCH BATCH" not in b" ".join(silent.calls)

    monkeypatch.setattr(_attempts, "FIRST_ATTEMPT_SECONDS", 0.05)
    monkeypatch.setattr(failures, "GRACE_SECONDS", 0.05)
    asyncio.run(body())


def test_an_unexpected_error_of_the_node_tells_the_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: list[Call], caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*arguments: object) -> None:
        raise MemoryError("none left")

    async def body(client: Any, node: Any) -> None:
        await client.execute(b"first")
        for name in (b"BATCH", b"KEYED", b"PROPOSE", b"READ"):
            monkeypatch.setitem(handlers.CALLS, name, handlers.CALLS[name]._replace(run=fail))
        sent.clear()
        calls = client.execute(b"a"), client.execute(b"a", key="k"), client.propose(b"a"), client.read(b"a")
        assert await outcomes(calls) == [paxos.OutcomeUnknown] * 3 + [paxos.NotAvailable]
        assert len(sent) == 4, "the next attempt would fail, too"
        assert "has failed with MemoryError('none left')" in caplog.text

    with_node(tmp_path, Picky, body)


def test_execute_many_tells_which_values_were_executed_before_a_bad_one(tmp_path: Path) -> None:
    async def body(client: Any, node: Any) -> None:
        with pytest.raises(paxos.InvalidValue):
            await client.execute_many([b"a", b"bad", *[b"b"] * 9])
        assert not machine.values
        with pytest.raises(paxos.PartialOutcome) as raised:
            await client.execute_many([b"a", b"b", b"c", b"d", b"bad", b"e", b"f"])
        unsent = paxos.NotAvailable
        assert list(map(type, raised.value.outcomes)) == [bytes] * 3 + [unsent, paxos.InvalidValue, unsent, unsent]
        assert machine.values == [b"a", b"b", b"c"]

    machine = Picky()
    with_node(tmp_path, lambda: machine, body, tuning=paxos.Tuning(batch_values=4))


@story
async def test_execute_many_stays_in_doubt_if_the_next_node_refuses_a_value(tmp_path: Path) -> None:
    replies = [b"", told(None, paxos.InvalidValue(), refused=True)]
    async with faked(tmp_path, lambda args: replies.pop(0)) as (client, _):
        with pytest.raises(paxos.OutcomeUnknown):
            await client.execute_many([b"a", b"b"])


def test_typed_reads_share_a_request_and_fail_alone(
    tmp_path: Path, sent: list[Call], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(client: Any, node: Any) -> None:
        await node.execute(Till.add(12))
        assert await outcomes(client.read(Till.share(parts)) for parts in range(4)) == [ZeroDivisionError, 12, 6, 4]
        assert names(sent) == ["READ"]
        await outcomes(client.read(Till.share(1), consistency=each) for each in ("stale", "linearizable", "stale"))
        assert sorted((call.arguments[2], len(call.arguments[5:])) for call in sent) == [
            ("linearizable", 1),
            ("stale", 2),
        ]
        for bad, error in ((broken(Till.share(1)), paxos.VersionRefused), (Till.filler(20_000), ValueTooLarge)):
            assert await outcomes(map(client.read, (Till.share(1), bad, Till.share(2)))) == [12, error, 6]
        sent.clear()
        assert await outcomes(map(client.read, [Till.filler(3000)] * 2)) == [bytes(3000)] * 2
        assert names(sent) == ["READ"] * 3, "large answers must wait for room, each by itself"

    monkeypatch.setattr(_dispatch, "REPLY_BYTES", 5000)
    monkeypatch.setattr(_dispatch, "RESULT_BYTES", 10_000)
    with_node(tmp_path, Till, body)


def test_a_write_goes_on_however_often_the_call_for_its_limits_is_cut_off(tmp_path: Path) -> None:
    broken = iter(range(5))

    def cut_off(args: list[bytes]) -> bytes | None:
        if args[3] != b"LIMITS":
            return told(b"a")
        return told() if next(broken, None) is None else b""

    async def body() -> None:
        async with Fake(tmp_path / "1", cut_off) as node, paxos.connect(node.address) as client:
            assert await client.execute(b"a", timeout=DEADLINE) == b"a"
            assert node.calls.count(b"LIMITS") == 6

    asyncio.run(body())


@pytest.mark.parametrize("name", ["BATCH", "KEYED", "READ", "READY"])
@pytest.mark.parametrize("group", ["", "g"])
def test_a_node_gives_up_the_calls_of_a_client_that_has_gone(name: str, group: str) -> None:
    """Otherwise each new connection could leave calls behind, as much as its budget allows."""

    def replies() -> int:
        gc.collect()
        return sum(isinstance(each, ServedCall) for each in gc.get_objects())

    async def body() -> None:
        await sim.node(1).create_group("g", kind="g")
        client: Any = await sim.connect(1)
        handle = client.group(group) if group else client
        await handle.execute(b"first")
        sim.partition([1], [2, 3])
        await sim.sleep(5)
        before, target = replies(), handle._calls._target
        head = target.reported.now + HOUR, "", ""
        for number in range(30):
            args: dict[str, Any] = {
                "BATCH": (*head, NAME.pack(bytes(16), number, 0), b"x"),
                "KEYED": (*head, number, b"x"),
            }
            args["READ"] = "", "", "linearizable", "", 1, b"x"
            call = Call(ThreadFuture(), target, name, math.inf, args.get(name, (b"{}",)), Kind.ONCE)
            client._calls._connection.begin(call)
        await sim.sleep(1)
        assert replies() == before + 30
        await client.close()
        await sim.sleep(12)
        assert replies() <= before + 4  # the engine still has these

    with SimCluster(Picky, kinds={"g": Picky}, tuning=paxos.Tuning(max_pending=4)) as sim:
        sim.run(body())
