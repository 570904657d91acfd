"""Clients that use a node from other processes."""

import asyncio
import queue
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import hiredis
import pytest

import paxos
from fake_node import Fake, done, hang_up
from marks import long_cases
from nodes import DEADLINE, Journal, book, story, until
from paxos.errors import ValueTooLarge
from paxos.group.tasks.completion import ThreadFuture
from paxos.remote.rpc.replies import encode

pytestmark = pytest.mark.slow


class Overdrawn(Exception):
    pass


class Bank(paxos.Replicated):
    accounts: paxos.Table[str, int]

    @paxos.command(raises=Overdrawn)
    def deposit(self, account: str, amount: int) -> int:
        if self.balance(account) + amount < 0:
            raise Overdrawn(account)
        self.accounts[account] = self.balance(account) + amount
        return self.accounts[account]

    @paxos.query
    def balance(self, account: str) -> int:
        return self.accounts.get(account, 0)


class Other(paxos.Replicated):
    state: int

    def __init__(self) -> None:
        self.state = 0

    @paxos.command
    def deposit(self, account: str, amount: int) -> int:
        return 0

    @paxos.query
    def balance(self, account: str) -> int:
        return 0


class Register(Journal):
    """Answers whether a value was applied. Some values and queries have results that cannot be sent."""

    def apply_batch(self, instance: int, values: Any) -> list[object]:
        super().apply_batch(instance, values)
        return [{} if value == b"dict" else value for value in values]

    def read(self, query: bytes) -> object:
        return {b"none": None, b"few": [1, True, b"x"]}[query] if query != b"count" else len(self.values)


def with_node(
    path: Path, body: Callable[[paxos.Client, paxos.Node], Awaitable[None]], machine: Any = Register, **options: Any
) -> None:
    """Runs ``body`` with a cluster of one node, and a client of it."""

    async def main() -> None:
        address = f"unix:{path}/node.sock"
        async with (
            paxos.Node.open(
                path / "data", node_id=1, cluster=book(1), state_machine=machine, serve=address, **options
            ) as node,
            paxos.connect(address) as client,
        ):
            await client.wait_ready(DEADLINE)
            await body(client, node)

    asyncio.run(main())


def test_a_client_has_the_results_and_facts_of_the_node(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        assert await client.propose(b"a") == b"a"
        assert await client.propose(bytearray(b"b")) == b"b"  # type: ignore[call-overload]
        assert await client.propose_many([b"c", b"d"]) == [b"c", b"d"]
        assert await client.propose_many([]) == []
        assert [await client.read(query) for query in (b"count", b"none", b"few")] == [4, None, [1, True, b"x"]]
        assert await client.read_many([b"count", b"none"], consistency="stale", max_staleness=60) == [4, None]
        assert await client.leader() == await node.leader()
        assert await client.members() == await node.members()
        assert (await client.status()).checksum == (await node.status()).checksum

    with_node(tmp_path, body)


def test_keys_of_a_client_apply_a_value_once(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        assert [await client.execute(b"a", key="first") for _ in range(2)] == [b"a", b"a"]
        assert await node.read(b"count") == 1
        assert await client.abandon("first") == paxos.Outcome(applied=True)
        assert await client.abandon("second") == paxos.Outcome(applied=False)
        with pytest.raises(paxos.Fenced):
            await client.execute(b"b", key="second")

    with_node(tmp_path, body)


def test_typed_commands_and_queries_work_from_other_processes(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        assert await client.propose(Bank.deposit("a", 3)) == 3
        assert await client.propose_many([Bank.deposit("a", 1), Bank.deposit("b", 1)]) == [4, 1]
        assert await client.read(Bank.balance("a")) == 4
        assert await client.read_many([Bank.balance("a"), Bank.balance("c")]) == [4, 0]
        with pytest.raises(Overdrawn, match=r"^a$"):
            await client.propose(Bank.deposit("a", -9))
        with pytest.raises(paxos.PartialOutcome) as partial:
            await client.propose_many([Bank.deposit("a", 1), Bank.deposit("a", -9)])
        assert partial.value.outcomes[0] == 5
        assert isinstance(partial.value.outcomes[1], Overdrawn)
        for call in (
            lambda: client.propose(Other.deposit("a", 1)),
            lambda: client.propose_many([Bank.deposit("a", 1), Other.deposit("a", 1)]),
            lambda: client.read(Other.balance("a")),
        ):
            with pytest.raises(
                TypeError, match="this call of Other has done nothing, because the state machine is a Bank"
            ):
                await call()
        assert await client.read(Bank.balance("a")) == 5

    with_node(tmp_path, body, Bank)


def test_a_client_uses_the_groups_of_a_node(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        bank = client.group("bank")
        with pytest.raises(paxos.UnknownGroup, match="bank"):
            await bank.propose(Bank.deposit("a", 1))
        await node.create_group("bank", kind="bank")
        await bank.wait_ready(DEADLINE)
        assert await bank.propose(Bank.deposit("a", 1)) == 1
        assert await bank.read(Bank.balance("a")) == 1
        assert await client.read(b"count") == 0
        assert (await bank.status()).applied == (await node.group("bank").status()).applied

        def threads() -> None:
            with paxos.connect_sync(f"unix:{tmp_path}/node.sock") as other:
                assert other.group("bank").propose(Bank.deposit("a", 1)) == 2
                assert other.read(b"count") == 0

        await asyncio.to_thread(threads)
        with pytest.raises(paxos.ConfigError, match="use a text of printable characters"):
            client.group("")

    with_node(tmp_path, body, kinds={"bank": Bank})


def test_objects_that_are_no_bytes_are_refused_with_the_way_out(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        anything: Any = {"a": 1}
        for call in (
            lambda: client.propose(anything),
            lambda: client.propose_many([anything]),
            lambda: client.read(anything),
        ):
            with pytest.raises(TypeError, match=r"bytes or a (command|query of a paxos\.Replicated), not {'a': 1}"):
                call()
        with pytest.raises(TypeError, match="is a query: give it to read"):
            client.propose(Bank.balance("a"))  # type: ignore[call-overload]
        with pytest.raises(TypeError, match="is a command: give it to execute"):
            client.read(Bank.deposit("a", 1))  # type: ignore[call-overload]
        with pytest.raises(TypeError, match="the state machine takes bytes"):
            await client.propose(Bank.deposit("a", 1))
        with pytest.raises(paxos.Applied, match="has the result, but dict objects are not sent"):
            await client.propose(b"dict")
        with pytest.raises(TypeError, match="timeout='1' must be a number"):
            await client.propose(b"a", timeout="1")  # type: ignore[call-overload]
        with pytest.raises(TypeError, match="must be the id of a state machine"):
            await client.propose(b"a", machine=[0])  # type: ignore[call-overload]
        assert await client.read(b"count") == 1

    with_node(tmp_path, body)


def test_errors_of_the_node_reach_the_client_unchanged(tmp_path: Path) -> None:
    class Picky(Register):
        def validate(self, value: bytes) -> None:
            if value == b"bad":
                raise ValueError("two\nlines")

    async def body(client: paxos.Client, node: paxos.Node) -> None:
        with pytest.raises(ValueTooLarge, match="value of 2000 bytes is above the limit of 1000"):
            await client.propose(bytes(2000))
        with pytest.raises(ValueTooLarge, match="too much for one call"):
            client.propose_many([bytes(1000)] * 70_000)
        with pytest.raises(paxos.InvalidValue, match="two lines"):
            await client.propose(b"bad")
        with pytest.raises(paxos.ConfigError, match="consistency='now'"):
            await client.read(b"count", consistency="now")  # type: ignore[call-overload]
        with pytest.raises(KeyError, match="unknown"):
            await client.read(b"unknown")

    with_node(tmp_path, body, Picky, max_value=1000)


@story
async def test_an_overloaded_node_tells_the_expected_wait(tmp_path: Path) -> None:
    reply = encode(paxos.Overloaded("a long queue", 1.5))
    async with (
        Fake(tmp_path / "1", lambda words: reply) as node,
        paxos.connect(node.address) as client,
    ):
        with pytest.raises(paxos.Overloaded, match=r"^a long queue$") as error:
            await client.propose(b"a")
        assert error.value.expected_wait == 1.5


def test_many_calls_share_writes_in_both_directions(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        writes: dict[str, int] = {}

        def counted(side: str, transport: Any) -> Any:
            def write(data: bytes) -> None:
                writes[side] = writes.get(side, 0) + 1
                transport.write(data)

            return SimpleNamespace(write=write)

        assert client._link.router.home.own is not None
        assert node._server is not None
        own = client._link.router.home.own
        own.writer = counted("client", own.transport)
        (connection,) = node._server.connections
        connection.outbox.writer = counted("node", connection.transport)
        await asyncio.gather(*[client.propose(b"%d" % i) for i in range(1000)])
        assert writes["client"] == 2
        assert writes["node"] < 100

    with_node(tmp_path, body)


@story
async def test_a_stale_read_does_not_wait_for_a_proposal(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/node.sock"
    async with (
        paxos.Node.open(tmp_path, node_id=1, cluster=book(3), state_machine=Register, serve=address),
        paxos.connect(address) as client,
    ):
        proposal = client.propose(b"a", timeout=DEADLINE)  # there is no majority
        assert await client.read(b"count", consistency="stale") == 0
        with pytest.raises(paxos.NotAvailable, match=r"no leader within 0\.1 s"):
            await client.wait_ready(0.1)
        assert not proposal.done()
    with pytest.raises(paxos.OutcomeUnknown):
        await proposal


@story
async def test_a_client_goes_on_at_another_node(tmp_path: Path) -> None:
    """Each proposal is applied once, or ends with OutcomeUnknown, while the node of the client closes."""
    cluster = book(3)
    addresses = [f"unix:{tmp_path}/{i}.sock" for i in cluster]
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(
                paxos.Node.open(
                    tmp_path / str(i), node_id=i, cluster=cluster, state_machine=Register, serve=addresses[i - 1]
                )
            )
            for i in cluster
        ]
        client = await stack.enter_async_context(paxos.connect(addresses))
        await client.wait_ready(DEADLINE)
        done: list[bytes] = []
        doubtful: list[bytes] = []
        closed: list[int] = []

        async def write(writer: int) -> None:
            number = 0
            while len(closed) < 10:  # some values after the end of the node
                number += 1
                value = b"%d/%d" % (writer, number)
                try:
                    done.append(await client.propose(value, timeout=DEADLINE))
                except paxos.OutcomeUnknown:
                    doubtful.append(value)
                else:
                    if nodes[0]._calls.group.closed:
                        closed.append(number)

        async def read() -> None:
            while len(closed) < 10:
                assert await client.read(b"count", timeout=DEADLINE) >= 0

        async def close() -> None:
            await until(lambda: len(done) > 50, "50 values")
            await nodes[0].close()

        await asyncio.gather(*[write(i) for i in range(8)], read(), close())
        assert (await client.status()).node_id in (2, 3)  # the client also leaves a node that has no leader yet
        await nodes[1].read(b"count", timeout=DEADLINE)
        machine = nodes[1]._calls.group.applier.by_id[0]
        assert isinstance(machine, Register)
        applied = machine.values
        assert len(applied) == len(set(applied))
        assert set(done) <= set(applied) <= set(done) | set(doubtful)


# -- nodes that misbehave


@story
async def test_a_broken_connection_leaves_the_outcome_of_a_proposal_unknown(tmp_path: Path) -> None:
    async with (
        Fake(tmp_path / "1", hang_up) as first,
        Fake(tmp_path / "2", done) as second,
        paxos.connect([first.address, second.address]) as client,
    ):
        with pytest.raises(paxos.OutcomeUnknown, match=r"the connection to the node at unix:.*/1 has ended"):
            await client.propose(b"a")
        assert b"PROPOSE" not in second.calls, "the proposal must not be repeated"
        assert await client.propose(b"b") == b"done"


@story
async def test_a_proposal_whose_outcome_the_node_does_not_know_is_not_repeated(tmp_path: Path) -> None:
    async with (
        Fake(tmp_path / "1", lambda words: b"-OutcomeUnknown the leader has changed\r\n") as first,
        Fake(tmp_path / "2", done) as second,
        paxos.connect([first.address, second.address]) as client,
    ):
        with pytest.raises(paxos.OutcomeUnknown, match="the leader has changed"):
            await client.propose(b"a", timeout=DEADLINE)
        assert b"PROPOSE" not in second.calls


@story
async def test_a_read_is_repeated_at_the_next_node(tmp_path: Path) -> None:
    async with (
        Fake(tmp_path / "1", hang_up) as first,
        Fake(tmp_path / "2", done) as second,
        paxos.connect([first.address, second.address]) as client,
    ):
        assert await client.read(b"a") == b"done"
    async with Fake(tmp_path / "3", hang_up) as third, paxos.connect(third.address) as client:
        reading = client.read(b"a", timeout=DEADLINE)
        await until(lambda: third.calls.count(b"READ") > 2, "the read is repeated")
        third.answer = done
        assert await reading == b"done"


@pytest.mark.parametrize("error", [b"NodeClosed", b"NotAvailable"])
def test_a_refused_proposal_is_tried_at_the_next_node(error: bytes, tmp_path: Path) -> None:
    def refuse(words: list[bytes]) -> bytes:
        return b"-%b not now\r\n" % error

    async def main() -> None:
        async with (
            Fake(tmp_path / "1", refuse) as first,
            Fake(tmp_path / "2", done) as second,
        ):
            async with paxos.connect([first.address, second.address]) as client:
                assert await client.propose(b"a") == b"done"
            assert first.calls.count(b"PROPOSE") == second.calls.count(b"PROPOSE") == 1
            async with paxos.connect(first.address) as client:
                with pytest.raises(paxos.Refused):
                    await client.propose(b"a", timeout=0.2)

    asyncio.run(main())


@pytest.mark.parametrize("write", ["propose", *long_cases("execute", "with a key", "execute_many")])
@story
async def test_a_client_leaves_a_node_whose_disk_is_full(write: str, tmp_path: Path) -> None:
    cluster = book(2)
    serve = {i: f"unix:{tmp_path}/{i}.sock" for i in cluster}
    same: dict[str, Any] = {"cluster": cluster, "state_machine": Register}
    async with (
        paxos.Node.open(tmp_path / "1", node_id=1, serve=serve[1], **same) as full,
        paxos.Node.open(tmp_path / "2", node_id=2, serve=serve[2], **same) as other,
    ):
        await full.wait_ready(DEADLINE)
        async with paxos.connect(list(serve.values())) as client:
            full._calls.group.proposals.refuse_values("the disk is full")
            if write == "propose":
                await client.propose(b"a", timeout=DEADLINE)
            elif write == "execute_many":
                await client.execute_many([b"a"])
            else:
                await client.execute(b"a", key="k" if write == "with a key" else None)

            other._calls.group.proposals.refuse_values("the disk is full")
            with pytest.raises(paxos.DiskFull):
                await client.propose(b"b", timeout=DEADLINE)
            assert await client.read(b"count", timeout=DEADLINE) == 1


@story
async def test_a_silent_node_is_left_after_the_time_limit(tmp_path: Path) -> None:
    async with (
        Fake(tmp_path / "1", lambda words: None) as first,
        Fake(tmp_path / "2", done) as second,
        paxos.connect([first.address, second.address]) as client,
    ):
        waiting = client.propose(b"a", timeout=0.05), client.read(b"a", timeout=0.05)
        with pytest.raises(paxos.OutcomeUnknown, match=r"has not answered within 0.05 s"):
            await waiting[0]
        with pytest.raises(paxos.NotAvailable, match=r"has not answered within 0.05 s"):
            await waiting[1]
        assert await client.propose(b"b") == b"done"
        assert len(client._link.dialer.connections) == 1


def test_a_thread_waits_until_its_client_has_left_a_silent_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.api.waiting.LINK_SECONDS", DEADLINE)

    def call(addresses: list[str]) -> None:
        with paxos.connect_sync(addresses) as client:
            with pytest.raises(paxos.NotAvailable, match=r"has not answered within 0.05 s"):
                client.read(b"a", timeout=0.05)
            assert client.propose(b"b") == b"done"

    async def main() -> None:
        async with Fake(tmp_path / "1", lambda words: None) as first, Fake(tmp_path / "2", done) as second:
            await asyncio.to_thread(call, [first.address, second.address])

    asyncio.run(main())


@story
async def test_a_cancelled_proposal_is_not_sent_later(tmp_path: Path) -> None:
    async with Fake(tmp_path / "1", done) as node:
        async with paxos.connect(node.address) as client:
            assert client._link.router.home.own is not None
            client._link.router.home.own.end()
            await until(lambda: not client._link.dialer.connections, "the end of the connection")
            cancelled, kept = client.propose(b"a"), client.propose(b"b")
            cancelled.cancel()
            assert await kept == b"done"
        assert node.calls.count(b"PROPOSE") == 1


@pytest.mark.parametrize(
    ("address", "error", "words"),
    [
        ("unix:", paxos.ConfigError, "has no path"),
        ("redis://host:6379", paxos.ConfigError, "is a URL: write HOST:PORT"),
        ("/run/node.sock", paxos.ConfigError, "write unix: before the path"),
        ("localhost", paxos.ConfigError, "is not HOST:PORT"),
        (7201, paxos.ConfigError, "is not a string"),
        ([], paxos.ConfigError, "name at least one node"),
        ("unix:nothing-here.sock", paxos.NotAvailable, r"unix:nothing-here.sock: No such file"),
        (["unix:nothing-here.sock", "127.0.0.1:1"], paxos.NotAvailable, r"127.0.0.1:1: .*[Rr]efused"),
    ],
)
def test_a_wrong_address_is_named_in_the_error(address: Any, error: type[Exception], words: str) -> None:
    async def main() -> None:
        with pytest.raises(error, match=words):
            await paxos.connect(address, timeout=0.1)

    asyncio.run(main())
    with pytest.raises(error, match=words):
        paxos.connect_sync(address, timeout=0.1)


def test_a_client_reaches_a_node_that_is_far_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """On the clock of the loop, each answer during authentication takes more than half of the time that one step may take."""
    monkeypatch.setattr("paxos.remote.client.connection._DIAL_SECONDS", 100)
    asked: list[bytes] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        parser = hiredis.Reader()
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(4096):
                parser.feed(data)
                if isinstance(words := parser.gets(), list):
                    asked.append(words[3])
                    await asyncio.sleep(0.001)  # the timers that are due by now run first
                    writer.write(encode([int(words[1]), b'{"cluster_token":"a"}']))

    async def main() -> None:
        loop = asyncio.get_running_loop()
        real = loop.time
        monkeypatch.setattr(loop, "time", lambda: real() + 60 * len(asked))
        async with await asyncio.start_server(answer, "127.0.0.1") as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with paxos.connect(address, password="secret", timeout=1000):
                assert asked == [b"PING", b"AUTH", b"HELLO"]

    asyncio.run(main())


@story
async def test_a_refused_greeting_is_not_kept_for_another_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.remote.client.connection._DIAL_SECONDS", 2 * DEADLINE)
    refusal = encode([1, paxos.NodeClosed("this node stops")])
    async with (
        Fake(tmp_path / "1", done, refusal) as closed,
        Fake(tmp_path / "2", done) as running,
        paxos.connect([closed.address, running.address], timeout=DEADLINE),
    ):
        assert closed.calls == running.calls == [b"HELLO"]


@story
async def test_a_server_that_is_no_node_is_named_in_the_error(tmp_path: Path) -> None:
    async with Fake(tmp_path / "redis", done, b"-ERR unknown command 'CALL'\r\n") as redis:
        with pytest.raises(paxos.NotAvailable, match=r"this is not a node .* unknown command 'CALL'"):
            await paxos.connect(redis.address, timeout=0.2)


# -- other processes and threads

WORKER = """
import sys, paxos
with paxos.connect_sync(sys.argv[1]) as client:
    client.wait_ready(30)
    print([client.propose(b"%d" % i) for i in range(100)] == [b"%d" % i for i in range(100)])
"""


@pytest.mark.processes
def test_two_worker_processes_use_the_same_node(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/node.sock"
    with paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=Register, serve=address
    ) as node:
        command = [sys.executable, "-c", WORKER, address]
        workers = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
        assert [worker.communicate(timeout=DEADLINE)[0] for worker in workers] == ["True\n", "True\n"]
        assert node.read(b"count") == 200


def test_threads_share_a_client(tmp_path: Path) -> None:
    address = f"unix:{tmp_path}/node.sock"
    with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), state_machine=Bank, serve=address) as node:
        client = paxos.connect_sync(address)
        client.wait_ready(DEADLINE)

        def work() -> None:
            for _ in range(50):
                client.propose(Bank.deposit("a", 1), timeout=DEADLINE)

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert client.read(Bank.balance("a")) == client.read_many([Bank.balance("a")])[0] == 200
        assert client.propose_many([Bank.deposit("a", 1)]) == [201]
        assert client.leader() == node.leader()
        assert client.members() == node.members()
        assert client.status().node_id == 1
        assert client.execute(Bank.deposit("a", 1), key="k") == 202
        assert client.abandon("k").applied
        refused: queue.SimpleQueue[BaseException] = queue.SimpleQueue()

        def inside(_: object) -> None:
            for call in (client.status, lambda: client.execute(Bank.deposit("a", 1))):
                with pytest.raises(RuntimeError, match="would wait for its own thread") as error:
                    call()
                refused.put(error.value)

        future: ThreadFuture[int] = ThreadFuture()
        future.add_done_callback(inside)
        client._calls.propose(future, Bank.deposit("a", 1), DEADLINE, None)
        assert refused.get(timeout=DEADLINE) is not refused.get(timeout=DEADLINE)
        assert client.read(Bank.balance("a")) == 203
        client.close()
        client.close()
        with pytest.raises(paxos.NodeClosed, match="this client was closed"):
            client.propose(b"a")


def test_calls_of_a_closed_client_end_at_once(tmp_path: Path) -> None:
    async def body(client: paxos.Client, node: paxos.Node) -> None:
        in_flight = client.propose(b"a")
        await client.close()
        with pytest.raises(paxos.OutcomeUnknown):
            await in_flight
        with pytest.raises(paxos.NodeClosed, match="this client was closed"):
            await client.propose(b"a")
        async with paxos.connect(f"unix:{tmp_path}/node.sock") as other:
            await node.close()
            waiting = other.propose(b"a", timeout=DEADLINE)
            await until(lambda: other._link.dialer.reasons, "an attempt to connect again")
        with pytest.raises(paxos.NodeClosed, match="this client was closed"):
            await waiting

    with_node(tmp_path, body)
