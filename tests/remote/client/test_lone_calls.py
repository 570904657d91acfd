"""A call that is alone goes out at once, and its first attempt needs no coroutine at either end (rule 39)."""

import asyncio
import re
from typing import Any
from unittest.mock import Mock, patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

import paxos
from paxos.machine.calls import WITHHELD_MARK
from paxos.remote.client import writes
from paxos.remote.client._session import Call, ClientSession
from paxos.remote.client.connection import NodeConnection
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc._packing import RequestHeader, header_text, packed
from paxos.remote.rpc.replies import NAME
from paxos.remote.server import repeated_writes
from paxos.testing import SimCluster, simulate
from paxos.typed._calls import first_without_head
from tests.support.two_releases import modules
from tills import Till

QUIET: Any = {"seeds": 1, "faults": "none", "nodes": 1, "tuning": paxos.Tuning(batch_bytes=1 << 16)}
KEYS = pytest.mark.parametrize("key", [None, "k"])
GROUPS = pytest.mark.parametrize("name", ["", "g"], ids=["first group", "named group"])
TILLS: Any = {**QUIET, "kinds": {"till": Till}}


async def warm_group(world: SimCluster, name: str) -> tuple[Any, Any]:
    """Returns a client whose next call goes alone, and its handle of a group. The empty name stands for the first group."""
    await world.settle()
    if name:
        await world.node(1).create_group(name, kind="till")
    client: Any = await world.connect(1)
    group = client.group(name) if name else client
    for amount in 1, 0, 0, 0:
        assert not client._link.collector.expects_lone_call()
        assert await group.execute(Till.add(amount)) == 1
    assert client._link.collector.expects_lone_call()
    return client, group


async def warm_client(world: SimCluster) -> Any:
    """Returns a client whose next call goes alone."""
    client, _ = await warm_group(world, "")
    return client


async def raw_batch(client: Any, expiry: int, value: bytes, machine: object = "") -> Any:
    reply = asyncio.get_running_loop().create_future()
    args: Any = expiry, machine, "", NAME.pack(bytes(16), 0, 0), value
    client._link.begin(Call(reply, TargetGroup(), "BATCH", 5, args, Kind.ONCE))
    return await reply


def soon(world: SimCluster) -> int:
    """Returns an expiry that a node accepts."""
    return int(world.node(1).status().result().steady_time * 1e9) + 10**10


@KEYS
@GROUPS
@simulate(Till, **TILLS)
async def test_calls_in_a_row_need_no_coroutine(world: SimCluster, name: str, key: str | None) -> None:
    _, group = await warm_group(world, name)
    with patch.object(writes, "run_call", Mock()) as here, patch.object(repeated_writes, "run_call", Mock()) as there:
        assert await group.execute(Till.add(2), key=key) == 3
        assert await group.read(Till.share(3)) == 1
        with pytest.raises(ValueError, match="-1"):
            await group.execute(Till.add(-1))
        assert await group.execute(Till.add(1)) == 4
        with pytest.raises(ZeroDivisionError):
            await group.read(Till.share(0))
    assert not here.called
    assert not there.called
    assert await world.node(1).read(Till.share(1)) == (0 if name else 4)


@simulate(Till, **QUIET)
async def test_calls_in_a_row_raise_the_watermark(world: SimCluster) -> None:
    client = await warm_client(world)
    for _ in range(3):
        await client.execute(Till.add(1))
    assert len(world.node(1)._runtime.first.applier.machines.system.callers.decided()[0][3]) == 1


@pytest.mark.parametrize("reads", [False, True], ids=["write", "read"])
@simulate(Till, **TILLS)
async def test_a_lone_call_binds_a_new_handle_and_reaches_no_later_group(world: SimCluster, reads: bool) -> None:
    client, _ = await warm_group(world, "g")
    handle = client.group("g")

    def call(group: Any) -> Any:
        return group.read(Till.share(1)) if reads else group.execute(Till.add(0))

    assert await call(handle) == 1
    assert handle._calls._target.id
    await world.node(1).drop_group("g")
    await world.node(1).create_group("g", kind="till")
    assert client._link.collector.expects_lone_call()
    with pytest.raises(paxos.UnknownGroup):
        await call(handle)
    assert await call(client.group("g")) == 0


@GROUPS
def test_a_lone_read_leaves_a_node_whose_class_hides_a_value(name: str) -> None:
    old, new = modules("@dataclass\nclass Order: text: str«→; net: int = 0»\nclass M(Dict[Order]): ...")
    orders = {"hidden": new["Order"]("", 4), "marked": new["Order"](WITHHELD_MARK.decode())}

    async def read_alone(key: str, *nodes: int) -> tuple[object, list[int]]:
        """Returns the answer or the refusal of a lone read, and the nodes that were asked."""
        client: Any = await world.connect(*nodes)
        group = client.group(name) if name else client
        while not client._link.collector.expects_lone_call():
            await group.read(new["M"].get("absent"))
        sent: list[Any] = []
        with (
            patch.object(writes, "run_call", side_effect=AssertionError("the read is not alone")),
            patch.object(
                NodeConnection, "send", lambda own, call: (sent.append((own, call)), ClientSession.send(own, call))
            ),
        ):
            (outcome,) = await asyncio.gather(group.read(new["M"].get(key)), return_exceptions=True)
        return outcome, [own.node_id for own, call in sent if call.name == "READ"]

    async def main() -> None:
        await world.settle()
        if name:
            await world.node(1).create_group(name, kind="m")
        newer: Any = await world.deploy(2, new["M"], kinds={"m": new["M"]})
        await newer.wait_ready(60)
        group = newer.group(name) if name else newer
        await group.execute_many([new["M"].set(*each) for each in orders.items()], timeout=60)
        assert await read_alone("marked", 1, 2) == (orders["marked"], [1])
        assert await read_alone("hidden", 1, 2) == (orders["hidden"], [1, 2])
        refusal, asked = await read_alone("hidden", 1)
        assert (type(refusal), asked) == (paxos.VersionRefused, [1])
        assert "Order.net" in str(refusal)

    with SimCluster(old["M"], kinds={"m": old["M"]}, nodes=2, seed=0) as world:
        world.run(main())


@pytest.mark.parametrize(
    ("bursts", "expected"),
    [([10] * 3, [1, 9, 10, 10]), ([2] * 6, [1, 1, 2, 2, 2, 2, 2]), ([5, 1] * 3, [1, 4, 1, 5, 1, 5, 1])],
)
@simulate(Till, **QUIET)
async def test_only_the_first_burst_is_split(world: SimCluster, bursts: list[int], expected: list[int]) -> None:
    client, sizes = await warm_client(world), []
    send = (own := client._link.router.own("")).send
    with patch.object(own, "send", lambda call: (sizes.append(len(call.arguments) - 4), send(call))):
        for calls in bursts:
            await asyncio.gather(*[client.execute(Till.add(1)) for _ in range(calls)])
    assert sizes == expected


@simulate(Till, **QUIET)
async def test_an_earlier_answer_lets_no_call_go_alone(world: SimCluster) -> None:
    client = await warm_client(world)
    first, *others = [asyncio.ensure_future(client.execute(Till.add(1))) for _ in range(3)]
    await first
    assert not client._link.collector.expects_lone_call()
    await asyncio.gather(*others)


@KEYS
@GROUPS
@simulate(Till, **TILLS)
async def test_a_lost_answer_is_fetched_again(world: SimCluster, name: str, key: str | None) -> None:
    client, group = await warm_group(world, name)
    own = client._link.router.own("")
    with patch.object(own, "buffer_updated", lambda _: own.transport.abort()):
        assert await group.execute(Till.add(2), key=key) == 3
    assert not own.open
    assert await group.read(Till.share(1)) == 3


@simulate(Till, **QUIET)
async def test_a_cancelled_call_frees_its_number(world: SimCluster) -> None:
    client = await warm_client(world)
    call = asyncio.ensure_future(client.execute(Till.add(1)))
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.sleep(1)
    assert await client.execute(Till.add(1)) == 3
    ((_, _, watermark, batches),) = world.node(1)._runtime.first.applier.machines.system.callers.decided()
    assert batches == [watermark]


@GROUPS
@simulate(Till, **TILLS)
async def test_a_call_in_flight_is_in_doubt_when_its_client_closes(world: SimCluster, name: str) -> None:
    client, group = await warm_group(world, name)
    call = asyncio.ensure_future(group.execute(Till.add(1)))
    await asyncio.sleep(0)
    await client.close()
    with pytest.raises(paxos.OutcomeUnknown):
        await call


@simulate(Till, **QUIET)
async def test_a_bad_value_is_refused_after_a_good_one(world: SimCluster) -> None:
    client = await warm_client(world)
    _, refusal = await raw_batch(client, soon(world), b"no command")
    assert isinstance(refusal, paxos.InvalidValue)
    with pytest.raises(paxos.ConfigError, match="no state machine 7"):
        await raw_batch(client, soon(world), Till.add(1).data, machine=7)
    assert world.node(1)._runtime.first.applier.machines.system.callers.decided()[1:] == []


@pytest.mark.parametrize("expiry", [-1, 3 * 3600 * 10**9, 1 << 70])
@simulate(Till, **QUIET)
async def test_a_far_expiry_is_refused_after_a_near_one(world: SimCluster, expiry: int) -> None:
    client = await warm_client(world)
    with pytest.raises(paxos.NotAvailable, match="must expire within"):
        await raw_batch(client, expiry, Till.add(1).data)
    assert await client.read(Till.share(1)) == 1


@pytest.mark.parametrize(
    "args",
    [("BATCH", b"short", b"f()"), ("BATCH", bytes(NAME.size)), ("KEYED",), ("KEYED", b"key", b"f()", b"f()")],
)
@simulate(Till, **QUIET)
async def test_a_malformed_batch_is_refused(world: SimCluster, args: tuple[Any, ...]) -> None:
    client, reply = await warm_client(world), asyncio.get_running_loop().create_future()
    client._link.begin(Call(reply, TargetGroup(), args[0], 5, (soon(world), "", "", *args[1:]), Kind.ONCE))
    with pytest.raises(paxos.PaxosError, match="a batch needs"):
        await reply


@simulate(Till, **QUIET)
async def test_a_reply_advises_as_many_calls_as_fit_into_a_slice(world: SimCluster) -> None:
    client = await warm_client(world)
    group = client._calls._target
    assert group.reported.advised_values == group.reported.values
    proposals = world.node(1)._runtime.first.proposals
    proposals.max_wait = 10**9
    for _ in range(3):
        proposals.note_work(10, 10**8)
    await client.execute(Till.add(0))
    assert 1 < group.reported.advised_values < 10


@given(
    st.lists(st.sampled_from([*(bytes([each]) for each in b"azAZ09_,() @[`{/:\x00\x7f\x80\xff"), b"f("])).map(b"".join)
)
def test_the_head_of_a_call_is_a_name_and_parameters(value: bytes) -> None:
    has_head = re.match(rb"[\w\x80-\xff]+\([\w\x80-\xff,]*\)", value)
    assert first_without_head([b"f()", value]) == (None if has_head else value)
    assert first_without_head([memoryview(value)]) == (None if has_head else value)  # type: ignore[list-item]


@given(st.integers() | st.sampled_from([0, 9, 10, (1 << 63) - 1, 1 << 63]))
def test_a_number_is_sent_in_decimal(number: int) -> None:
    assert packed([number]) == b"*1\r\n$%d\r\n%d\r\n" % (len(str(number)), number)


@given(st.floats(0, 1e8) | st.just(float("inf")), st.floats(-1, 1e8))
def test_time_limits_are_sent_in_milliseconds(timeout: float, more: float) -> None:
    sent = RequestHeader(header_text(timeout, more))
    assert [sent.timeout, sent.extension] == pytest.approx([timeout, more], abs=0.000501, rel=0)
