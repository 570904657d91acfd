"""Clients of Redis Cluster: each node has all slots, and names the other nodes."""

import asyncio
import io
from contextlib import suppress
from typing import cast
from unittest.mock import MagicMock, patch

import pytest
import redis

import guide_redis
from kv_fakes import FakeNode
from kv_wire import Connect, Wire, served, with_server
from paxos.kv import KvServer, KvStateMachine, command_table
from paxos.kv import values as v
from paxos.kv.client_state import Session
from paxos.kv.cluster import slot_of
from paxos.kv.machine import MALFORMED
from paxos.kv.resp_replies import Map
from process_cluster import MakeCluster, wait_until


@pytest.mark.parametrize(
    ("key", "slot"),
    [
        (b"123456789", 12739), (b"somekey", 11058), (b"foo{hash_tag}", 2515), (b"{user1000}.following", 3443),
        (b"foo{}{bar}", 8363), (b"foo{{bar}}zap", 4015), (b"foo{bar}{zap}", 5061), (b"", 0),
    ],
)  # fmt: skip
def test_the_slot_of_a_key_is_that_of_redis_cluster(key: bytes, slot: int) -> None:
    assert slot_of(key) == slot


@served
async def test_a_cluster_client_finds_all_nodes_that_are_up(node: FakeNode, kv: KvServer, wire: Wire) -> None:
    """Each node says that it has all slots. Node 3 of the fake is down."""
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


@pytest.mark.parametrize(
    ("way", "stored"), [("default", 2), ("guide", 1), ("transaction", 1), ("pipeline", 1), ("watch", 1)]
)
def test_the_client_of_the_guide_repeats_no_write_whose_reply_is_lost(way: str, stored: int) -> None:
    def push(address: tuple[str, int]) -> None:
        with redis.RedisCluster(*address) if way == "default" else guide_redis.connect([address]) as client:
            if way in ("default", "guide"):
                client.rpush("l", "x")
            elif way == "watch":
                client.transaction(lambda pipe: (pipe.multi(), pipe.rpush("l", "x")), "l")
            else:
                client.pipeline(transaction=way == "transaction").rpush("l", "x").execute()

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        def apply(instance: int, values: list[bytes]) -> object:
            for connection in [*kv.clients.connections] if instance == int(way == "watch") else []:
                connection.transport.abort()
            return KvStateMachine.apply_batch(node.machine, instance, values)

        with patch.object(node.machine, "apply_batch", apply):
            (error,) = await asyncio.gather(asyncio.to_thread(push, kv.address), return_exceptions=True)
        assert (len(node.machine._data[b"l"]), "no answer" in str(error)) == (stored, stored == 1)

    with_server(body)


@served
async def test_other_clients_may_still_mix_slots(wire: Wire) -> None:
    wire.send("MGET a b", "INFO cluster", "INFO server")
    values, cluster, server = await wire.replies(3)
    assert (values, cluster) == ([None, None], b"# Cluster\r\ncluster_enabled:1\r\n")
    assert b"redis_mode:standalone" in cast("bytes", server)


def test_cluster_clients_learn_the_keys_of_each_command() -> None:
    """Without an entry, they refuse the command or send it without looking at its key."""
    session = Session(MagicMock(), 1, "")
    for name, command in command_table.COMMANDS.items():
        entry = command.handler(session, [name] + [b"1"] * (command.least - 1))
        has_keys = name == b"WATCH" or (
            isinstance(entry, bytes) and entry[1] not in {v.OP_DBSIZE, v.OP_KEYS, v.OP_FLUSHDB, v.OP_SCAN}
        )
        described = cast("list[int]", command_table.describe(name))
        assert described[3:6] == [has_keys, described[4], 2 if name == b"MSET" else has_keys], name


@served
async def test_keys_lists_the_keys_with_a_prefix(wire: Wire) -> None:
    wire.send("SET a1 x", "SET a2 x", "RPUSH b1 x", "SET a*2 x", "KEYS *", "KEYS a*", r"KEYS a\**", "KEYS c*")
    found = [sorted(reply) if isinstance(reply, list) else reply for reply in await wire.replies(8)]
    assert found[4:] == [[b"a*2", b"a1", b"a2", b"b1"], [b"a*2", b"a1", b"a2"], [b"a*2"], []]
    for pattern in ("a", "*a*", "a?*", "[a]*", "a\\"):
        wire.send(f"KEYS {pattern}")
        assert "knows only patterns" in str(await wire.reply())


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
    machine.apply_batch(
        1, [v.encode_address(2, b"old:1"), v.encode_address(1, b"one:1"), v.encode_address(2, b"two:2")]
    )
    assert machine.apply(2, v.encode_address(3, b"")) == MALFORMED
    restored = restore(snapshot(machine))
    assert restored.read(v.encode_bare(v.OP_ADDRESS)) == Map([(1, b"one:1"), (2, b"two:2")])
    assert snapshot(restored) == snapshot(machine)


# -- real nodes


@pytest.mark.long
@pytest.mark.processes
def test_a_cluster_client_goes_on_at_another_node(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.wait_ready()

    def known() -> int:
        with cluster.nodes[3].client() as client:
            return len(client.execute_command("CLUSTER SLOTS")[0])

    wait_until(lambda: known() == 5, "node 3 knows where the others serve clients")
    smart = guide_redis.connect([("127.0.0.1", cluster.nodes[number].resp) for number in (3, 2, 1)])
    assert smart.set("smart", 1)
    next(node for node in cluster.nodes.values() if node.resp == smart.get_node_from_key("smart").port).kill()
    cluster.wait_ready()

    def writes() -> bool:
        with suppress(redis.RedisError, redis.RedisClusterException):
            return bool(smart.pipeline(transaction=True).set("other", 1).execute())
        return False

    wait_until(writes, "a client that sends only transactions finds another node")
    assert smart.get("smart") == b"1"
    smart.close()
