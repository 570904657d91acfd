"""An exception that crosses processes brings its last frames, for a user who may read."""

import re
import traceback
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.node.cluster.versions import Versions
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


def wrap(error: Exception, size: int) -> None:
    """Raises ``error`` from a ValueError, which comes from an OSError, which comes from that ValueError again."""
    try:
        descend(0, ValueError("v" * size))
    except ValueError as cause:
        cause.__cause__ = OSError("o" * size)
        cause.__cause__.__cause__ = cause
        raise error from cause


class Shop(paxos.Replicated):
    orders: int = 0

    @paxos.command
    def fail(self, depth: int = 0, size: int = 1) -> int:
        return descend(depth, KeyError("k" * size))

    @paxos.command(raises=Refusal)
    def refuse(self, size: int = 1) -> int:
        return descend(0, Refusal("r" * size))

    @paxos.command(raises=Refusal)
    def explain(self, is_declared: bool, size: int = 1) -> None:
        wrap(Refusal() if is_declared else KeyError("k"), size)

    @paxos.query
    def why(self) -> None:
        wrap(KeyError("k"), 1)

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
    return [(each.name, each.lineno) for each in found if each.filename == f"<{__name__}>"]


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


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
@pytest.mark.parametrize("is_declared", [False, True])
def test_a_printed_error_shows_the_frames_and_the_causes(write: Callable[[Any, Any], Any], is_declared: bool) -> None:
    async def main() -> None:
        client = await cluster.connect(2)
        for call in (
            partial(write, cluster.node(1), Shop.explain(is_declared)),
            partial(write, client, Shop.explain(is_declared)),
            partial(client.read, Shop.why()),
        ):
            text = "".join(traceback.format_exception(await error_of(call())))
            assert re.search(rf"(?s)OSError: o\n.*line {RAISE_LINE}, in descend\n.*ValueError: v\n.*, in wrap\n", text)

    with SimCluster(Shop, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


@pytest.mark.parametrize("is_declared", [False, True])
def test_long_causes_cost_a_key_neither_its_exception_nor_its_frames(is_declared: bool) -> None:
    error = Refusal("r" * 1700)
    try:
        wrap(error, 10_000)
    except Refusal:
        outcome = (outcomes.raised if is_declared else outcomes.failed)(error, codec := ClassCodec((), {}))
    with pytest.raises((Refusal, paxos.CommandFailed), match="r" * 1700) as caught:
        outcomes.decoded(outcome, "the command", [codec], [Refusal])
    assert (len(outcome) <= 4096, frames(caught.value)[-1][0]) == (True, "wrap")


async def has_frames(group: Any) -> set[bool]:
    return {bool(frames(await error_of(group.execute(command)))) for command in (Shop.fail(), Shop.refuse())}


@pytest.mark.parametrize("old_nodes", [(1, 2, 3), (3,)], ids=["old cluster", "one old first member"])
def test_no_frames_reach_the_log_before_the_upgrade(old_nodes: tuple[int, ...]) -> None:
    """A node of format 6 would pass them to any user, also after it has gone back to its release."""

    async def main() -> None:
        groups = cluster.node(1), await cluster.node(1).create_group("shop", kind="shop")
        assert [await has_frames(group) for group in groups] == [{False}] * 2
        for node in old_nodes:
            await (await cluster.deploy(node)).wait_ready(30)
        await cluster.sleep(10)
        groups = cluster.node(1), cluster.node(1).group("shop")
        assert [await has_frames(group) for group in groups] == [{False}] * 2
        assert frames(await error_of((await cluster.connect(1)).read(Shop.price())))
        await cluster.node(1).admin.upgrade()
        await cluster.settle()
        assert [await has_frames(group) for group in groups] == [{True}] * 2

    with SimCluster(Shop, kinds={"shop": Shop}, seed=1, on_alarm=lambda alarm: None) as cluster:
        for node in old_nodes:
            cluster.node(node)._runtime.first.agreed.newest_format = 6
        cluster.run(main())


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("first", [Shop, Plain])
def test_the_first_command_of_a_new_cluster_has_frames(nodes: int, first: Any) -> None:
    async def main() -> None:
        node = cluster.node(1)
        assert await has_frames(node if first is Shop else await node.create_group("shop", kind="shop")) == {True}
        assert (await node.status()).format == 8

    with SimCluster(first, kinds={"shop": Shop}, nodes=nodes, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


def test_a_new_cluster_that_has_missed_its_format_gets_it_later(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        assert await has_frames(cluster.node(1)) == {False}
        monkeypatch.undo()
        await cluster.sleep(10)
        assert await has_frames(cluster.node(1)) == {True}

    monkeypatch.setattr(Versions, "_ask_for_format", Mock(side_effect=paxos.VersionRefused("a member is down")))
    with SimCluster(Shop, seed=1, on_alarm=lambda alarm: None) as cluster:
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
    "forged",
    [
        None,
        "text",
        [1],
        [("m", "f")],
        [("m", "f", -1)],
        [("m", "f", 1 << 40)],
        [("m\0", "", 0)] * 1000,
        [[], [1], ["a", 1]],
        [["a"]] * 1000,
    ],
)
def test_forged_frames_do_not_hide_the_exception(forged: object) -> None:
    codec, error = ClassCodec((), {}), KeyError("k")
    vars(error)["_paxos_frames"] = forged
    with pytest.raises(KeyError) as caught:
        outcomes.decoded(outcomes.raised_by_query(error, codec), "the query", [codec], None)
    assert len(traceback.format_exception(caught.value)) < 15 + TRACEBACK_DEPTH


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
        with pytest.raises(Refusal) as explained:
            client.group("shop").execute(Shop.explain(True))
        assert (explained.value.__cause__ is not None) == (user == "tenant")
        for write in WRITES.values():
            with pytest.raises((paxos.InvalidValue, paxos.PartialOutcome)) as refused:
                write(client, b"bad")
            assert frames(refused.value)[1:] == [("descend", RAISE_LINE)] * (user == "tenant")
        if user == "blind":
            for value in b"\xc1e", b"\xc1t\xff\xff", b"\xc1e\x01":
                assert client.execute(value) == value
