"""Keys with deadlines: only an applied instance expires a key, and for good (rule 50). Also the other commands for caches."""

import asyncio
import contextlib
import io
import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest

import paxos
from kv_fakes import FakeNode
from kv_wire import Connect, Wire, served, with_server
from marks import long_cases
from paxos.kv import KvServer, KvStateMachine
from paxos.kv import machine as machines
from paxos.kv import values as v
from paxos.kv.batcher import Batcher
from paxos.kv.client_state import Session
from paxos.kv.clock import Clock
from paxos.kv.command_table import dispatch
from paxos.kv.resp_replies import OK, ErrorReply, Local, NullArray, Status, Unsure
from paxos.kv.snapshot_format import DEADLINE_BYTES, KEY_BYTES
from paxos.kv.transactions import Transaction
from paxos.testing import SimCluster
from paxos.testing.cluster import EPOCH_NS

SESSION = Session(KvServer(FakeNode()), 1, "")
START = 1_000_000.0


def encoded(line: str) -> Any:
    return dispatch(SESSION, line.encode().split(b" "))


class Shell:
    """A state machine with clocks that only the test moves. Nothing calls ``wake``, so expired keys stay in its memory."""

    def __init__(self) -> None:
        self.now = START
        #: Seconds by which the wall clock of the node is wrong.
        self.ahead = 0.0
        self.machine = self._new()

    def _new(self) -> KvStateMachine:
        return KvStateMachine(Clock(lambda: self.now + self.ahead, lambda: self.now))

    def apply(self, *values: bytes) -> Any:
        self.machine.paxos.now = self.now
        return self.machine.apply_batch(self.machine.applied + 1, values)

    def __call__(self, line: str) -> Any:
        entry = encoded(line)
        if isinstance(entry, Local):
            return entry.reply
        return self.machine.read(entry) if entry[1] in v.READ_ONLY else self.apply(entry)[0]

    def wait(self, seconds: float) -> None:
        """Lets time pass, and applies an empty instance."""
        self.now += seconds
        self.apply()

    def restart(self) -> None:
        out, before = io.BytesIO(), self.machine
        before.snapshot(out)
        self.machine = self._new()
        self.machine.paxos.now = before.paxos.now
        self.machine.restore(io.BytesIO(out.getvalue()))
        assert (self.machine.digest(), self.machine.wake_at()) == (before.digest(), before.wake_at())


@pytest.fixture
def run() -> Shell:
    return Shell()


@pytest.mark.parametrize(
    "line",
    [
        "SET k v EX 10", "SET k v px 10000", "SET k v EXAT 1000010", "SET k v PXAT 1000010000", "SETEX k 10 v",
        "PSETEX k 10000 v", "GETEX k EX 10", "GETEX k PXAT 1000010000", "EXPIRE k 10", "PEXPIRE k 10000 LT",
        "EXPIREAT k 1000010 XX", "PEXPIREAT k 1000010000",
    ],
)  # fmt: skip
def test_a_key_lives_until_its_deadline(run: Shell, line: str) -> None:
    run("SET k v EX 99")
    run(line)
    run.wait(2.5)
    run.restart()
    assert [run(f"{name} k") for name in ("TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME")] == [8, 7500, 1000010, 1000010000]
    run.wait(7.4375)
    assert run("GET k") == b"v"
    run.wait(0.0625)
    assert (run("GET k"), run("TTL k")) == (None, -2)


@pytest.mark.parametrize(
    ("line", "left"),
    [
        ("SET k 2", -1), ("SET k 2 XX", -1), ("MSET k 2", -1), ("PERSIST k", -1), ("GETEX k PERSIST", -1),
        ("SET k 2 NX", 10), ("SETNX k 2", 10), ("INCR k", 10), ("APPEND k 2", 10), ("GETEX k", 10), ("EXPIRE k 20 NX", 10),
        ("EXPIRE k 20 LT", 10), ("EXPIRE k 5 GT", 10), ("EXPIRE k 20 GT", 20), ("EXPIRE k 0", -2), ("SET k 2 EXAT 1", -2),
        ("SET k 2 KEEPTTL", 10), ("GETDEL k", -2), ("UNLINK k", -2), ("FLUSHDB", -2),
    ],
)  # fmt: skip
def test_what_a_write_does_to_a_deadline(run: Shell, line: str, left: int) -> None:
    run("SET k 1 EX 10")
    assert run.machine.digest()[1] == KEY_BYTES + DEADLINE_BYTES + 3
    run(line)
    assert run("TTL k") == left
    run.restart()  # counts the memory again
    assert (run.machine.wake_at() is None) == (left < 0)


@pytest.mark.parametrize("first", ["SET k 1", "RPUSH k 1"])
@pytest.mark.parametrize(
    "line",
    [
        "GET k", "MGET k", "EXISTS k", "STRLEN k", "GETRANGE k 0 1", "LRANGE k 0 1", "LLEN k", "KEYS *", "SCAN 0",
        "SET k 2", "SET k 2 XX", "SET k 2 GET KEEPTTL", "SETNX k 2", "MSET k 2", "DEL k", "GETDEL k",
        "TYPE k", "TTL k", "GETEX k EX 5", "APPEND k 2", "INCR k", "RPUSH k 2", "EXPIRE k 5", "PERSIST k",
        "LPOP k", "RPOP k 2", "LTRIM k 0 0", "LREM k 0 1",
    ],
)  # fmt: skip
def test_no_command_sees_an_expired_key_that_is_not_freed_yet(run: Shell, first: str, line: str) -> None:
    run(first)
    run("EXPIRE k 1")
    run.now += 1
    reads = encoded(line)[1] in v.READ_ONLY
    assert not reads or type(run(line)) is Unsure
    run.wait(0)
    run.restart()
    empty = Shell()
    assert [run(each) for each in (line, "TTL k", "TYPE k")] == [empty(each) for each in (line, "TTL k", "TYPE k")]
    assert not reads or len(run.machine) == 1, "only one node runs a query, so it must change nothing"


def test_an_expired_key_does_not_come_back_when_the_time_is_reset(run: Shell) -> None:
    run("SET gone v EX 10")
    run("SET stays v EX 100")
    run.wait(50)
    run.restart()
    run.wait(-50)
    run("SET new v EX 5")
    assert [run(f"TTL {key}") for key in ("gone", "stays", "new")] == [-2, 100, 5]


def test_a_wrong_clock_of_a_node_changes_no_answer(run: Shell) -> None:
    run("SET k v EX 10")
    run("SET far v EX 9000")
    run.ahead = 3600
    assert (run("GET k"), run("GET far"), type(run("TTL far"))) == (Unsure(b"v"), b"v", Unsure)
    run.ahead = -3600
    run.now += 4
    assert run("TTL k") == 6
    run.now += 6
    assert (run("GET k"), run("DBSIZE")) == (Unsure(b"v"), Unsure(2))


def test_an_instance_frees_few_keys_but_as_many_as_it_adds(run: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "SWEEP_KEYS", 10)
    run.apply(*[encoded(f"SET old{number} v EX 1") for number in range(100)])
    assert run.machine.wake_at() == 1
    run.wait(1)
    run.machine.wake()
    assert (len(run.machine), run.machine.wake_at(), run("KEYS *")) == (90, 0, [])
    run.apply(*[encoded(f"SET new{number} v EX 9000") for number in range(90)])
    assert (len(run.machine), run.machine.wake_at()) == (90, machines.LONGEST_WAIT_SECONDS)


@pytest.mark.parametrize("key", ["k", "k" * 100])
@pytest.mark.parametrize(("before", "after", "runs"), [(0, 9, True), (0, 10, False), (10, 10, True)])
def test_a_watched_key_changes_when_it_expires(run: Shell, key: str, before: int, after: int, runs: bool) -> None:
    run(f"SET {key} v EX 10")
    run.wait(before)
    ((version,),) = run.apply(v.encode_many(v.OP_WATCH, [key.encode()]))
    run.restart()
    run.now += after
    watched = {v.watched_name(key.encode()): version}
    assert run.machine.read(Transaction([], 0, watched)) == (None if runs else Unsure(None))
    for _ in ("not freed", "freed"):
        transaction = Transaction([encoded("SET other v")], 0, watched)
        run.apply(transaction.encode())
        assert transaction.replies(None) == [[OK] if runs else NullArray()]
        run.machine.wake()


@pytest.mark.parametrize(
    ("form", "good", "bad", "error"),
    [
        ("SCAN {}", 0, -1, "cursor"), ("SCAN {}", 2**32 - 1, 2**32, "invalid cursor"), ("SCAN 0 COUNT {}", 1, 0, "syntax"),
        ("SCAN 0 MATCH {}", "a" * 1024, "a" * 1025, "1025 bytes"), ("GETEX k {}", "PERSIST", "NX", "syntax"),
        ("{} k a", "set", "hset", "'hset': Redis has it, but this service does not"), ("PSETEX k {} v", 1, 0, "invalid expire"),
        ("CONFIG {} a", "GET", "REWRITE", "CONFIG has only GET, SET"), ("CONFIG SET maxmemory {}", 1, "1 1", "wrong number"),
        ("CLIENT SETNAME {}", "a" * 1000, "a" * 1001, "1000 bytes"), ("HELLO 2 SETNAME {}", "~", "\x7f", "special characters"),
        ("CLIENT SETINFO {} a", "lib-ver", "x", "Unrecognized"), ("CLIENT NO-TOUCH {}", "on", "on on", "wrong number"),
    ],
    ids=lambda value: str(value)[:20],
)  # fmt: skip
def test_wrong_commands_are_refused_before_the_log(form: str, good: object, bad: object, error: str) -> None:
    assert not isinstance(getattr(encoded(form.format(good)), "reply", None), ErrorReply)
    assert error in encoded(form.format(bad)).reply.text


def test_malformed_values_are_errors_and_mset_respects_the_memory_limit(run: Shell) -> None:
    values = [encoded("SET k v EX 1")[:-3], encoded("EXPIRE k 1")[:5], v.encode_many(v.OP_MSET, [b"k"])]
    assert run.apply(*values) == [machines.MALFORMED] * 3
    run("CONFIG SET maxmemory 1")
    lines = ["MSET a 1 b 2", "MSET c 3", "EXPIRE a 5", "TYPE a"]
    assert [run(line) for line in lines] == [OK, machines.FULL, 1, Status(b"string")]


def test_a_scan_returns_each_lasting_key_once_although_keys_and_nodes_change(run: Shell) -> None:
    dice = random.Random(1)
    lasting = [b"lasting%d" % number for number in range(300)]
    run.apply(*[v.encode_set(key, b"", 0) for key in lasting])
    found, cursor = [], b"0"
    while True:
        cursor, keys = run(f"SCAN {cursor.decode()} COUNT 40")
        assert len(keys) <= 40
        found += keys
        if cursor == b"0":
            break
        run.apply(*[encoded(dice.choice(["SET %d v", "DEL %d"]) % dice.randrange(500)) for _ in range(200)])
        run.restart()
    assert sorted(key for key in found if key in lasting) == sorted(lasting)


# -- with a server


@served
async def test_a_server_sets_deadlines_and_scans(wire: Wire) -> None:
    keys = [f"k{number}" for number in range(20)]
    for key in keys:
        wire.send(f"MSET {key} 1", f"EXPIRE {key} 9", f"PERSIST {key}", f"GETDEL {key}", f"SETEX {key} 5 2",
                  f"GETEX {key} EXAT 4000000000", f"EXPIRETIME {key}", f"TYPE {key}")  # fmt: skip
        assert await wire.replies(8) == [b"OK", 1, 1, b"1", b"OK", b"2", 4000000000, b"string"]
    found, cursor = [], b"0"
    while not found or cursor != b"0":
        wire.send(f"SCAN {cursor.decode()} COUNT 3 MATCH k? TYPE string")
        cursor, page = await wire.reply()  # type: ignore[misc]
        found += page
    assert sorted(found) == [key.encode() for key in keys[:10]]
    wire.send("MSET a 1 b 2", "INFO keyspace")
    assert await wire.reply() == b"OK"
    assert await wire.reply() == b"# Keyspace\r\ndb0:keys=22,expires=20,avg_ttl=0\r\n"


@pytest.mark.parametrize("reads", ["linearizable", "lease", "stale"])
@pytest.mark.parametrize("whole", [False, True])
def test_only_a_stale_read_returns_a_key_that_is_due(reads: str, whole: bool) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("SET k v EX 1000", "SET l w EX 9000")
        await wire.replies(2)
        before = len(node.calls)
        node.ahead = 1000
        for _ in range(2):
            wire.send(*(["MULTI", "GET l", "GET k", "EXEC"] if whole else ["GET l", "GET k"]))
            found = (await wire.replies(4))[3] if whole else await wire.replies(2)
            assert (found, len(node.calls) - before) == (([b"w", b"v"], 0) if reads == "stale" else ([b"w", None], 1))
        wire.send("INFO stats")
        assert b"expired_keys:%d\r\n" % (reads != "stale") in await wire.reply()  # type: ignore[operator]

    with_server(body, reads=reads)


def test_a_read_of_a_due_key_fails_if_the_log_takes_nothing() -> None:
    async def refuse(value: bytes, *, timeout: float) -> object:
        raise paxos.OutcomeUnknown("no majority")

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire, other = await connect(), await connect()
        wire.send("SET k v EX 1000")
        await wire.reply()
        node.ahead = 1000
        node.propose = refuse  # type: ignore[method-assign,assignment]
        wire.send("GET k")
        other.send("GET l")
        assert "UNAVAILABLE this read needs a log write" in str(await wire.reply())
        assert await other.reply() is None

    with_server(body)


# -- in the simulator


class Service:
    """A simulated cluster of the service, without sockets."""

    def __init__(self, make: Callable[..., SimCluster], **options: Any) -> None:
        self.ahead = 0.0
        self.world: SimCluster | None = None
        self.world = make(lambda: KvStateMachine(Clock(lambda: self.now() + self.ahead, self.now)), **options)

    def now(self) -> float:
        return (EPOCH_NS + (self.world.cluster.now if self.world else 0)) / 1e9

    async def ask(self, node: paxos.Node, line: str, reads: Any = "linearizable") -> Any:
        done: asyncio.Future[Sequence[object]] = asyncio.get_running_loop().create_future()
        caller = type("Caller", (), {"complete": staticmethod(done.set_result)})
        Batcher(lambda: node, 1, reads).submit(caller, [encoded(line)], 0)
        return (await done)[0]


def test_an_idle_group_expires_keys_and_follows_the_date(sim_cluster: Any) -> None:
    service = Service(sim_cluster)
    world, ask = service.world, service.ask
    assert world is not None

    async def story() -> None:
        await world.node(1).wait_ready()
        for key, seconds in (("timer", 2), ("outage", 30), ("jump", 3000), ("stays", 9000)):
            assert await ask(world.node(1), f"SET {key} v EX {seconds}") == OK
        await world.sleep(2.1)
        assert [len(world.machine(node)) for node in (1, 2, 3)] == [3] * 3, "nobody has read the key"
        for node in (1, 2, 3):
            await world.crash(node)
        await world.sleep(30)
        for node in (1, 2, 3):
            await world.start(node)
        await world.node(2).wait_ready()
        assert await ask(world.node(2), "GET outage") is None
        await world.sleep(3)

        async def set_clocks(ahead: int) -> None:
            service.ahead = ahead
            for node in (1, 2, 3):
                world.set_clock(node, ahead)
            await world.sleep(3)

        await set_clocks(3600)
        assert await ask(world.node(3), "GET jump", "stale") == b"v"
        assert await ask(world.node(3), "GET jump") is None
        await set_clocks(0)
        await world.node(1).admin.reset_time()
        assert await ask(world.node(2), "MGET jump stays") == [None, b"v"]
        assert 8900 < await ask(world.node(2), "TTL stays") < 9000

    world.run(story())


@pytest.mark.parametrize("seed", [1, *long_cases(*range(2, 20))])
def test_keys_expire_in_time_and_for_good_while_leaders_change(sim_cluster: Any, seed: int) -> None:
    service = Service(sim_cluster, seed=seed, tuning=paxos.Tuning(checkpoint_instances=20))
    world, ask = service.world, service.ask
    assert world is not None
    dice, seen = world.random, []

    async def client(name: str) -> None:
        while world.now < 8:
            key, life, sent = f"{name}{world.now}", dice.choice([0.05, 0.3, 1]), world.now
            stored = await ask(dice.choice(world.nodes), f"SET {key} v PX {int(life * 1000)}") == OK
            answered, gone = world.now, 0
            await world.sleep(0.01)
            while stored and gone < 3:
                asked = world.now
                found = await ask(dice.choice(world.nodes), f"GET {key}")
                if found is None:
                    assert world.now > sent + life - 0.01, "the key has expired early"
                    gone += 1
                elif not isinstance(found, ErrorReply | paxos.PaxosError):
                    assert not gone, "the key has come back"
                    assert asked < answered + life + 0.01, "a read has returned a key after its deadline"
                seen.append(found)
                await world.sleep(dice.random() * life / 5)

    async def trouble() -> None:
        while world.now < 8:
            await world.sleep(dice.random())
            if (leader := world.leader()) is None:
                continue
            node = (await leader.status()).node_id
            if dice.random() < 0.3:
                with contextlib.suppress(paxos.PaxosError):
                    await leader.admin.transfer(node % 3 + 1)
            elif dice.random() < 0.5:
                world.partition([node], [other for other in (1, 2, 3) if other != node])
                await world.sleep(1.5)
                world.heal()
            else:
                await world.crash(node)
                await world.sleep(dice.random())
                await world.start(node)

    async def story() -> None:
        await asyncio.gather(trouble(), client("a"), client("b"), client("c"))
        await world.sleep(3)
        await world.settle()
        assert {None, b"v"} <= set(seen)
        assert [world.machine(node).digest()[:2] for node in (1, 2, 3)] == [(0, 0)] * 3

    world.run(story())
