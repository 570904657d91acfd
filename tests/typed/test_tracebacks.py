"""An exception that crosses processes brings its last frames, for a user who may read."""

import traceback
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.testing import SimCluster
from paxos.typed import outcomes
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.frames import TRACEBACK_DEPTH


class Refusal(Exception):
    pass


def descend(depth: int, error: Exception) -> int:
    if depth:
        return descend(depth - 1, error)
    raise error


RAISE_LINE = descend.__code__.co_firstlineno + 3


class Shop(paxos.Replicated):
    orders: int = 0

    @paxos.command
    def fail(self, depth: int = 0, size: int = 1) -> int:
        return descend(depth, KeyError("k" * size))

    @paxos.command(raises=Refusal)
    def refuse(self, size: int = 1) -> int:
        return descend(0, Refusal("r" * size))

    @paxos.query
    def price(self, size: int = 1) -> int:
        return descend(0, KeyError("k" * size))


class Plain(paxos.StateMachine):
    def validate(self, value: bytes) -> None:
        if value == b"bad":
            descend(0, KeyError("k"))

    def apply(self, instance: int, value: bytes) -> bytes:
        return value

    def read(self, query: bytes) -> int:
        return descend(0, KeyError("k"))


def frames(error: BaseException) -> list[tuple[str, int | None]]:
    """The frames of the node in the exception that the user's code has raised."""
    if isinstance(error, paxos.PartialOutcome):
        (error,) = error.outcomes
    if isinstance(error, paxos.CommandFailed):
        assert error.__cause__ is not None
        error = error.__cause__
    if isinstance(error, paxos.InvalidValue):
        error = error.__cause__ or Exception()
    assert not vars(error)
    assert __name__ not in str(error)
    found = traceback.extract_tb(error.__traceback__)
    return [(each.name, each.lineno) for each in found if each.filename == f"<{__name__} at the node>"]


async def error_of(call: Awaitable[Any]) -> Exception:
    with pytest.raises((KeyError, Refusal, paxos.CommandFailed, paxos.PartialOutcome)) as caught:
        await call
    return caught.value


WRITES: dict[str, Callable[[Any, Any], Any]] = {
    "execute": lambda at, command: at.execute(command),
    "with a key": lambda at, command: at.execute(command, key=repr(command)[:50]),
    "execute_many": lambda at, command: at.execute_many([command]),
    "propose": lambda at, command: at.propose(command),
    "propose_many": lambda at, command: at.propose_many([command]),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_command_brings_its_frames_to_each_node_and_client(write: Callable[[Any, Any], Any]) -> None:
    async def main() -> None:
        await cluster.node(1).create_group("shop", kind="shop")
        for at in (*map(cluster.node, (1, 2, 3)), await cluster.connect(2)):
            for group in at, at.group("shop"):
                for name in "fail", "refuse":
                    outer, inner = frames(await error_of(write(group, getattr(Shop, name)())))
                    assert (outer[0], inner) == (name, ("descend", RAISE_LINE))

    with SimCluster(Shop, kinds={"shop": Shop}, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


@pytest.mark.parametrize(
    ("machine", "query"),
    [(Shop, Shop.price()), (Shop, Shop.price(2 << 20)), (Plain, b"")],
    ids=["typed", "large", "bytes"],
)
def test_a_query_brings_its_frames_to_a_client(machine: Any, query: Any) -> None:
    async def main() -> None:
        error = await error_of((await cluster.connect(1)).read(query))
        assert frames(error)[1:] == [("descend", RAISE_LINE)]
        assert f"line {RAISE_LINE}, in descend\nKeyError" in "".join(traceback.format_exception(error))

    with SimCluster(machine, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


def test_a_deep_stack_and_a_long_text_leave_an_outcome_that_a_key_keeps() -> None:
    async def main() -> None:
        for node in 1, 2:
            error = await error_of(cluster.node(node).execute(Shop.fail(200, 10_000), key="once"))
            assert frames(error) == [("descend", RAISE_LINE - 1)] * (TRACEBACK_DEPTH - 1) + [("descend", RAISE_LINE)]

    with SimCluster(Shop, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


def test_frames_never_cost_a_key_its_exception() -> None:
    async def main() -> None:
        kept = []
        for size in range(1800, 2100, 10):  # the text travels twice
            await error_of(cluster.node(1).execute(Shop.refuse(size), key=str(size)))
            with pytest.raises((Refusal, paxos.ResultNotKept)) as again:
                await cluster.node(2).execute(Shop.refuse(size), key=str(size))
            kept.append(again.type is Refusal)
            assert kept[-1] == (len(outcomes.raised(Refusal("r" * size), ClassCodec((), {}))) <= 4096)
        assert kept[0] > kept[-1]

    with SimCluster(Shop, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


@pytest.mark.parametrize(
    "forged", [None, "text", [1], [("m", "f")], [("m", "f", -1)], [("m", "f", 1 << 40)], [("m\0", "", 0)] * 1000]
)
def test_forged_frames_do_not_hide_the_exception(forged: object) -> None:
    codec, error = ClassCodec((), {}), KeyError("k")
    vars(error)["_paxos_frames"] = forged
    with pytest.raises(KeyError) as caught:
        outcomes.decoded(outcomes.raised_by_query(error, codec), "the query", [codec], None)
    assert len(traceback.format_exception(caught.value)) < 10 + TRACEBACK_DEPTH


def test_a_failure_says_if_only_the_caller_declares_its_exception() -> None:
    codec = ClassCodec((), {})
    for declared in (), (KeyError,), (Refusal,):
        with pytest.raises(paxos.CommandFailed) as caught:
            outcomes.decoded(outcomes.failed(Refusal(), codec), "the command", [codec], declared)
        assert ("defined again" in str(caught.value)) == (Refusal in declared)


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    (acl := tmp_path / "acl").write_text('user tenant on >pw ~shop ~"" +@read +@write\nuser blind on >pw ~* +@write')
    with paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=Plain, kinds={"shop": Shop}, mirror=False,
        serve=(at := book(1)[1]), access=paxos.Access(acl_file=acl),
    ) as node:  # fmt: skip
        node.create_group("shop", kind="shop", timeout=DEADLINE).wait_ready(DEADLINE)
        yield at


@pytest.mark.parametrize("user", ["tenant", "blind"])
def test_only_a_user_who_may_read_gets_frames(address: str, user: str) -> None:
    with paxos.connect_sync(address, user=user, password="pw", timeout=DEADLINE) as client:
        for write in [*WRITES.values()] * 3:  # later calls take the direct connection
            for command in Shop.fail(), Shop.refuse():
                with pytest.raises((Refusal, paxos.CommandFailed, paxos.PartialOutcome)) as caught:
                    write(client.group("shop"), command)
                assert len(frames(caught.value)) == (2 if user == "tenant" else 0)
        for write in WRITES.values():
            with pytest.raises((paxos.InvalidValue, paxos.PartialOutcome)) as refused:
                write(client, b"bad")
            assert frames(refused.value)[1:] == [("descend", RAISE_LINE)] * (user == "tenant")
        if user == "blind":
            for value in b"\xc1e", b"\xc1t\xff\xff", b"\xc1e\x01":
                assert client.execute(value) == value
