"""``multiprocessing`` pickles the arguments of a child. A call gets there, and a client refuses with advice."""

import asyncio
import multiprocessing
import pickle
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import book
from paxos.recipes import Counter, Dict, Lock, Queue
from typed_commands import Bank


class Branch(Bank):
    pass


@pytest.mark.parametrize("call", [Bank.transfer("ada", target="bob"), Branch.deposit("ada", 1), Bank.balance("ada")])
def test_a_call_survives_a_pickle(call: Any) -> None:
    copy = pickle.loads(pickle.dumps(call))
    assert (type(copy), copy.data, repr(copy)) == (type(call), call.data, repr(call))


def options(folder: Path) -> dict[str, Any]:
    return {"node_id": 1, "cluster": book(1), "state_machine": Bank, "serve": f"unix:{folder}/socket"}


def execute(address: str, command: paxos.Command[Any]) -> None:
    with paxos.connect_sync(address) as client:
        assert client.execute(command).amount == 5


def test_a_child_executes_a_command_of_its_parent(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path / "data", **options(tmp_path)) as node:
        arguments = f"unix:{tmp_path}/socket", Bank.deposit("ada", 5)
        child = multiprocessing.get_context("spawn").Process(target=execute, args=arguments)
        child.start()
        child.join()
        assert (child.exitcode, node.read(Bank.balance("ada"))) == (0, 5)


def check_refusals(group: Any) -> None:
    recipes = Counter.on(group, "a"), Dict.on(group), Lock.on(group, "a"), Queue.on(group, "a")
    for each in group, group.group("a"), group.admin, group.tables(Bank), group.events(), *recipes:
        with pytest.raises(TypeError, match=r"cannot be pickled.*connect_sync"):
            pickle.dumps(each)


def test_the_objects_for_threads_refuse_with_advice(tmp_path: Path) -> None:
    with (
        paxos.SyncNode.open(tmp_path / "data", **options(tmp_path)) as node,
        paxos.connect_sync(f"unix:{tmp_path}/socket") as client,
    ):
        check_refusals(node)
        check_refusals(client)


def test_the_objects_for_asyncio_refuse_with_advice(tmp_path: Path) -> None:
    async def main() -> None:
        async with (
            paxos.Node.open(tmp_path / "data", **options(tmp_path)) as node,
            paxos.connect(f"unix:{tmp_path}/socket") as client,
        ):
            check_refusals(node)
            check_refusals(client)

    asyncio.run(main())
