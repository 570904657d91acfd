"""Keys in several groups: each command reaches the group of its key, and commands across slots are refused."""

from __future__ import annotations

import asyncio
import io
from collections import Counter
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock

import pytest
import redis
from redis.cluster import RedisCluster

import paxos
from kv_fakes import FakeNode, known
from kv_wire import Wire, with_server
from paxos.kv import KvServer, KvStateMachine, Map, command_table
from paxos.kv import values as v
from paxos.kv.client_state import Session
from paxos.kv.groups import SLOTS, group_of, key_groups, slot_of, slots_of
from paxos.kv.machine import ELSEWHERE, MALFORMED
from process_cluster import Load, MakeCluster, wait_until

Connect = Callable[[], Awaitable[Wire]]
CROSS_SLOT = ("error", "CROSSSLOT Keys in request don't hash to the same slot")
QUEUED = b"QUEUED"


@pytest.mark.parametrize(
    ("key", "slot"),
    [
        (b"123456789", 12739), (b"somekey", 11058), (b"foo{hash_tag}", 2515), (b"{user1000}.following", 3443),
        (b"foo{}{bar}", 8363), (b"foo{{bar}}zap", 4015), (b"foo{bar}{zap}", 5061), (b"", 0),
    ],
)  # fmt: skip
def test_the_slot_of_a_key_is_that_of_redis_cluster(key: bytes, slot: int) -> None:
    assert slot_of(key) == slot


def test_the_groups_share_all_slots_equally() -> None:
    for count in (1, 2, 3, 5, 1024):
        places = [group_of(slot, count) for slot in range(SLOTS)]
        assert places == [place for place in range(count) for _ in slots_of(place, count)]
        sizes = list(Counter(places).values())
        assert len(sizes) == count
        assert max(sizes) - min(sizes) <= 1


def test_each_command_reaches_the_group_of_its_key() -> None:
    groups = [FakeNode() for _ in range(4)]
    keys = [f"key{number}" for number in range(40)]

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        for key in keys:
            wire.send(f"SET {key} 1", f"APPEND {key} 2", f"INCRBY {key} 3", f"GET {key}", f"GETRANGE {key} 0 0",
                      f"STRLEN {key}", f"EXISTS {key}", f"MGET {key}", "DBSIZE", f"DEL {key}", f"RPUSH {key} a b",
                      f"LRANGE {key} 0 -1", f"LLEN {key}")  # fmt: skip
        found = await wire.replies(13 * len(keys))
        for at in range(len(keys)):
            size = found[13 * at + 8]
            assert found[13 * at : 13 * at + 13] == [
                b"OK", 2, 15, b"15", b"1", 2, 1, [b"15"], size, 1, 2, [b"a", b"b"], 2
            ]  # fmt: skip
        for place, group in enumerate(groups):
            here = [key.encode() for key in keys if group_of(slot_of(key.encode()), 4) == place]
            assert here
            assert sorted(group.machine._data) == sorted(here)
        assert not node.calls
        assert not node.reads
        wire.send("DBSIZE", "FLUSHALL", "DBSIZE")
        assert await wire.replies(3) == [40, b"OK", 0]

    with_server(body, groups=groups)


def test_a_cluster_client_finds_all_nodes_that_are_up() -> None:
    """Each node says that it has all slots. Node 3 of the fake is down."""

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        await node.propose(v.encode_groups(2))
        wire.send("CLUSTER SLOTS", "CLUSTER MYID")
        own = b"%040d" % 1
        assert await wire.replies(2) == [[[0, 16383, [b"", kv.address[1], own]]], own]
        for number in (1, 2, 3):
            await node.propose(v.encode_address(number, b"[::1]:700%d" % number))
        wire.send("CLUSTER SLOTS", "CLUSTER NODES", "CLUSTER SHARDS", "CLUSTER INFO", "READONLY", "CLUSTER SLOTS x")
        slots, nodes, shards, info, *rest = await wire.replies(6)
        assert slots == [[0, 16383, [b"::1", 7001, own], [b"::1", 7002, b"%040d" % 2]]]
        assert [line.split()[1:3] for line in cast("bytes", nodes).splitlines()] == [
            [b"::1:7001@7001", b"myself,master"], [b"::1:7002@7002", b"slave"]
        ]  # fmt: skip
        assert [member[3] for member in cast("list[list[list[object]]]", shards)[0][3]] == [7001, 7002]
        assert b"cluster_state:ok\r\n" in cast("bytes", info)
        assert rest == [b"OK", ("error", "ERR wrong number of arguments for 'cluster|slots' command")]

    with_server(body, groups=[FakeNode(), FakeNode()])


def test_a_service_with_one_group_is_no_redis_cluster() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("CLUSTER SLOTS", "INFO cluster")
        refused, info = await wire.replies(2)
        assert "cluster support disabled" in str(refused)
        assert info == b"# Cluster\r\ncluster_enabled:0\r\n"

    with_server(body)


def test_cluster_clients_learn_the_keys_of_each_command() -> None:
    """Without an entry, they refuse the command or send it without looking at its key."""
    session = Session(MagicMock(spread=False, batchers=[None]), 1, "")
    for name, command in command_table.COMMANDS.items():
        entry = command.handler(session, [name] + [b"1"] * (command.least - 1))
        has_keys = name == b"WATCH" or (isinstance(entry, bytes) and entry[1] not in v.ALL_KEYS | {v.OP_SCAN})
        described = cast("list[int]", command_table.describe(name))
        assert described[3:6] == [has_keys, described[4], 2 if name == b"MSET" else has_keys], name


@pytest.mark.parametrize("groups", [1, 3])
def test_keys_lists_the_keys_with_a_prefix(groups: int) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("SET a1 x", "SET a2 x", "RPUSH b1 x", "SET a*2 x", "KEYS *", "KEYS a*", r"KEYS a\**", "KEYS c*")
        found = [sorted(reply) if isinstance(reply, list) else reply for reply in await wire.replies(8)]
        assert found[4:] == [[b"a*2", b"a1", b"a2", b"b1"], [b"a*2", b"a1", b"a2"], [b"a*2"], []]
        for pattern in ("a", "*a*", "a?*", "[a]*", "a\\"):
            wire.send(f"KEYS {pattern}")
            assert "knows only patterns" in str(await wire.reply())

    with_server(body, groups=[FakeNode() for _ in range(groups)])


def test_a_pipeline_needs_one_call_for_each_group() -> None:
    groups = [FakeNode() for _ in range(4)]

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("PING")
        assert await wire.reply() == b"PONG"
        next(iter(kv.clients.connections)).data_received(b"".join(b"SET key%d 1\r\n" % number for number in range(100)))
        assert await wire.replies(100) == [b"OK"] * 100
        assert [len(group.calls) for group in groups] == [1] * 4

    with_server(body, groups=groups)


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        (["MGET a b"], [CROSS_SLOT]),
        (["DEL a b"], [CROSS_SLOT]),
        (["EXISTS a b"], [CROSS_SLOT]),
        (["WATCH a b"], [CROSS_SLOT]),
        (["WATCH a", "WATCH b"], [b"OK", CROSS_SLOT]),
        (["MULTI", "SET a 1", "SET b 1", "EXEC"], [b"OK", QUEUED, QUEUED, CROSS_SLOT]),
        (["WATCH a", "MULTI", "SET b 1", "EXEC"], [b"OK", b"OK", QUEUED, CROSS_SLOT]),
        (["MULTI", "SET a 1", "MGET a b", "EXEC"],
         [b"OK", QUEUED, CROSS_SLOT, ("error", "EXECABORT Transaction discarded because of previous errors.")]),
        (["MULTI", "FLUSHALL", "DISCARD"],
         [b"OK", ("error", "ERR FLUSHALL is not allowed inside a transaction, because the keys are in several groups"),
          b"OK"]),
        (["CLUSTER KEYSLOT a", "CLUSTER KEYSLOT b"], [15495, 3300]),
    ],
)  # fmt: skip
def test_keys_of_different_slots_are_refused_together(commands: list[str], replies: list[object]) -> None:
    groups = [FakeNode(), FakeNode()]

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send(*commands)
        assert await wire.replies(len(commands)) == replies
        assert not any(len(group.machine) for group in groups)
        wire.send("MULTI", "SET {a}1 1", "INCR {a}1", "PING", "EXEC", "MGET {a}1 a")
        assert await wire.replies(6) == [b"OK", QUEUED, QUEUED, QUEUED, [b"OK", 2, b"PONG"], [b"2", None]]

    with_server(body, groups=groups)


def test_a_watched_key_counts_in_its_own_group() -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        one, two = await connect(), await connect()
        for key in ("a", "b"):  # they are in different groups
            one.send(f"WATCH {key}")
            assert await one.reply() == b"OK"
            two.send(f"SET {key} 1")
            assert await two.reply() == b"OK"
            one.send("MULTI", f"SET {key} 2", "EXEC", "MULTI", f"GET {key}", "EXEC")
            assert await one.replies(6) == [b"OK", QUEUED, None, b"OK", QUEUED, [b"1"]]

    with_server(body, groups=[FakeNode(), FakeNode()])


def test_the_groups_share_the_memory_limit() -> None:
    groups = [FakeNode() for _ in range(3)]

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        wire.send("CONFIG SET maxmemory 3000", "CONFIG GET maxmemory", "SET a " + "v" * 2000, "SET a 1", "SET b 1")
        replies = await wire.replies(5)
        assert replies[:3] == [b"OK", [b"maxmemory", b"3000"], b"OK"]
        assert isinstance(replies[3], tuple)
        assert replies[3][1].startswith("OOM ")
        assert replies[4] == b"OK", "another group has room"
        wire.send("CONFIG SET maxmemory 0", "SET a 1")
        assert await wire.replies(2) == [b"OK", b"OK"]

    with_server(body, groups=groups)


@pytest.mark.parametrize(
    ("errors", "flushed", "counted"),
    [
        ([paxos.NotAvailable("gone")] * 2, "UNAVAILABLE gone", "UNAVAILABLE gone"),
        ([None, paxos.NotAvailable("gone")], "UNKNOWN perhaps only some groups", "UNAVAILABLE gone"),
        (
            [paxos.OutcomeUnknown("lost"), paxos.NotAvailable("gone")],
            "UNKNOWN perhaps only some groups",
            "UNKNOWN lost",
        ),
    ],
)
def test_a_half_done_flush_is_never_reported_as_not_executed(
    errors: list[Exception | None], flushed: str, counted: str
) -> None:
    groups = [FakeNode(), FakeNode()]

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        wire = await connect()
        for group, error in zip(groups, errors, strict=True):
            group.error = error
        for command, start in (("FLUSHALL", flushed), ("DBSIZE", counted)):
            wire.send(command)
            reply = await wire.reply()
            assert isinstance(reply, tuple)
            assert reply[1].startswith(start)

    with_server(body, groups=groups)


# -- the number of groups in the log


def test_only_the_first_command_decides_how_many_groups_have_keys() -> None:
    new = KvStateMachine()
    new.apply_batch(0, [])  # the instance has values of another state machine
    assert [new.apply(1, v.encode_groups(4)), new.apply(2, v.encode_groups(8))] == [4, 4]
    for first in (v.encode_set(b"k", b"v", 0), v.encode_maxmemory(1000, fixed=False)):
        used = KvStateMachine()
        assert used.apply_batch(0, [first, v.encode_groups(4), v.encode_set(b"k", b"w", 0)])[1] == 1


def test_no_key_gets_into_a_state_whose_keys_are_elsewhere() -> None:
    """A node that has just joined may not know of the groups. It must not write keys where no other node looks."""
    machine = KvStateMachine()
    key = v.encode_set(b"k", b"v", 0)
    assert machine.apply_batch(0, [v.encode_groups(4), key]) == [4, ELSEWHERE]
    restored = restore(snapshot(machine))
    for one in (machine, restored):
        assert one.apply_batch(1, [key, v.encode_exec(bytes(16), True, {}, [key])]) == [ELSEWHERE] * 2
        assert one.read_batch([v.encode_key(v.OP_GET, b"k"), v.encode_bare(v.OP_DBSIZE)]) == [ELSEWHERE] * 2
        assert len(one) == 0
        assert one.read(v.encode_bare(v.OP_GROUPS)) == 4


def snapshot(machine: KvStateMachine) -> bytes:
    out = io.BytesIO()
    machine.snapshot(out)
    return out.getvalue()


def restore(data: bytes) -> KvStateMachine:
    machine = KvStateMachine()
    machine.restore(io.BytesIO(data))
    return machine


def test_snapshots_keep_the_addresses_of_the_nodes() -> None:
    machine = KvStateMachine()
    machine.apply_batch(0, [v.encode_groups(4)])
    assert restore(snapshot(machine)).read(v.encode_bare(v.OP_GROUPS)) == 4
    machine.apply_batch(
        1, [v.encode_address(2, b"old:1"), v.encode_address(1, b"one:1"), v.encode_address(2, b"two:2")]
    )
    assert machine.apply(2, v.encode_address(3, b"")) == MALFORMED
    restored = restore(snapshot(machine))
    assert restored.read(v.encode_bare(v.OP_ADDRESS)) == Map([(1, b"one:1"), (2, b"two:2")])
    assert snapshot(restored) == snapshot(machine)


def test_the_number_of_groups_is_proposed_only_to_a_new_cluster() -> None:
    """A cluster with one group must not get this value at each start."""

    class Node(FakeNode):
        async def read(self, query: bytes, *, consistency: str = "linearizable", timeout: float = 5.0) -> object:
            return (await self.read_many([query], consistency=consistency))[0]

        async def propose(self, value: bytes, *, timeout: float = 5.0) -> object:
            return (await self.propose_many([value]))[0]

        def groups(self) -> asyncio.Future[list[SimpleNamespace]]:
            return known([SimpleNamespace(name=f"keys-{number}") for number in range(1, 5)])

        def group(self, name: str) -> str:
            return name

    async def main() -> None:
        new, used = Node(), Node()
        assert len(await key_groups(cast("paxos.Node", new), 4)) == 4
        assert new.calls == [[v.encode_groups(4)]]
        await used.propose(v.encode_maxmemory(1000, fixed=False))
        (only,) = await key_groups(cast("paxos.Node", used), 4)
        assert only is cast("paxos.Node", used)
        assert len(used.calls) == 1
        assert [consistency for consistency, _ in used.reads] == ["stale", "linearizable"]

    asyncio.run(main())


# -- real nodes


@pytest.mark.proof
@pytest.mark.processes
def test_keys_survive_a_dead_leader_and_a_start_with_another_number(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(arguments=["--groups", "4"])
    wait_until(lambda: all(cluster.writes(node) for node in cluster), "all nodes serve")

    def leaders() -> set[str]:
        with cluster.nodes[1].client() as client:
            groups = client.execute_command("INFO", "groups")
        assert list(groups) == ["keys-1", "keys-2", "keys-3", "keys-4"]
        return {line.split(",")[0] for line in groups.values()}

    wait_until(lambda: leaders() == {f"leader_id={node}" for node in (1, 2, 3)}, "each node leads a group")

    with cluster.nodes[1].client() as client, pytest.raises(redis.ResponseError, match="must stay on all nodes"):
        client.execute_command("PAXOS.MEMBER", "voters", "keys-1", "2,3")
    with cluster.nodes[1].client() as client, pytest.raises(redis.ResponseError, match="lost for good"):
        client.execute_command("PAXOS.DROP", "keys-1")

    def known() -> int:
        with cluster.nodes[3].client() as client:
            return len(client.execute_command("CLUSTER SLOTS")[0])

    wait_until(lambda: known() == 5, "node 3 knows where the others serve clients")
    smart = RedisCluster("127.0.0.1", cluster.nodes[3].resp)
    assert smart.set("smart", 1)
    load = Load(cluster)
    load.start()
    load.wait(50)
    cluster.nodes[3].kill()
    load.wait(50)
    assert smart.get("smart") == b"1", "a client for Redis Cluster goes on with another node"
    smart.close()
    cluster.nodes[3].start()
    wait_until(lambda: cluster.writes(cluster.nodes[3]), "node 3 serves again")
    load.stop()
    load.check()
    for node in cluster:
        node.stop()
    cluster.arguments = ["--groups", "7"]
    cluster.start()
    wait_until(lambda: all(cluster.writes(node) for node in cluster), "all nodes serve")
    for node in cluster:
        load.check(node)
        assert "--groups 7 has no effect: the keys of this cluster are in 4 groups" in node.output.read_text()
        with node.client() as client, pytest.raises(redis.ResponseError, match="same slot"):
            client.mget("a", "b")
