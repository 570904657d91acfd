"""Mistakes of new users: each works, or is one clear sentence at the place where it was made."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Journal, book, cluster


class Async(paxos.StateMachine):
    async def apply(self, instance: int, value: bytes) -> object: ...


class AsyncRead(Journal):
    async def read(self, query: object) -> object: ...


class Misspelt(paxos.StateMachine):
    def aply(self, instance: int, value: bytes) -> object: ...


class Short(paxos.StateMachine):
    def apply(self, value: bytes) -> object: ...


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"state_machine": Async}, "Async.apply must not be `async def`"),
        ({"state_machine": AsyncRead}, "AsyncRead.read must not be `async def`"),
        ({"state_machine": Misspelt}, r"Misspelt must define apply\(\) or apply_batch\(\). Is aply\(\) misspelt"),
        ({"state_machine": Short}, r"Short.apply must take \(instance, value\): too many positional arguments"),
        ({"state_machine": Journal()}, "state_machine= is a Journal; give the class itself"),
        ({"node_id": "1"}, "node id '1' is not an integer"),
        ({"cluster": ["127.0.0.1:7101"]}, r"cluster=\['127.0.0.1:7101'\] must map node ids to addresses"),
        ({"cluster": {"1": "127.0.0.1:7101"}}, "node id '1' is not an integer"),
    ],
)
def test_a_wrong_argument_is_refused_when_the_node_opens(
    arguments: Mapping[str, Any], words: str, tmp_path: Path
) -> None:
    usual: dict[str, Any] = {"node_id": 1, "cluster": book(1), "state_machine": Journal}
    with pytest.raises(paxos.ConfigError, match=words):
        asyncio.run(paxos.Node.open(tmp_path, **usual | arguments))
    with pytest.raises(paxos.ConfigError, match=words):
        paxos.SyncNode.open(tmp_path, **usual | arguments)


def test_async_with_works_with_and_without_await(tmp_path: Path) -> None:
    async def main() -> None:
        usual: dict[str, Any] = {"node_id": 1, "cluster": book(1), "state_machine": Journal}
        async with paxos.Node.open(tmp_path, **usual) as first:
            await first.wait_ready(DEADLINE)
        with pytest.raises(paxos.NodeClosed):
            first.propose(b"x")
        async with await paxos.Node.open(tmp_path, **usual) as second:
            await second.wait_ready(DEADLINE)
        third = await asyncio.create_task(paxos.Node.open(tmp_path, **usual))
        await third.close()

    asyncio.run(main())


def test_text_is_refused_with_the_way_out(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, 1) as nodes:
            with pytest.raises(TypeError, match=r"a value must be bytes, not the str 'text': encode it"):
                nodes[1].propose("text")  # type: ignore[call-overload]

    asyncio.run(main())


def test_a_check_that_has_passed_hides_no_later_mistake() -> None:
    class Good(paxos.StateMachine):
        def apply(self, instance: int, value: bytes) -> None: ...

    class Alias(Good):
        read = Good.apply

    Good()._paxos_check()
    changed = Good()
    changed.apply = lambda value: None
    for machine in (Alias(), changed, Short(), Short()):
        with pytest.raises(paxos.ConfigError, match="must take"):
            machine._paxos_check()
