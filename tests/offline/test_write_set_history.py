"""The history gives each call its own outcome and its own changes, whatever else is in its write set."""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from archives import Archiving, scene
from lone_leader import LoneLeader
from paxos.group.system.records import SchemaStep, decode
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.write_set_history import LoggedCall, RowChange, logged_calls
from paxos.typed.tables.applied_state import read_changes
from paxos.typed.write_sets._branch import Branch
from simulation.watched_branches import running_requests_with


class Bank(paxos.Replicated):
    accounts: paxos.Table[str, int]

    @paxos.command(raises=KeyError)
    def pay(self, account: str) -> str:
        if account == "bob":
            raise KeyError(account)
        self.accounts[account] = 1
        return account


class Closing(Bank):
    closed: paxos.Table[int, str]

    @paxos.command
    def close(self, account: str) -> None:
        self.closed[7] = account


Closing.__name__ = Closing.__qualname__ = "Bank"  # the next release


async def history(sim: Archiving) -> list[tuple[int, LoggedCall]]:
    await sim.caught_up()
    with group_in_archive(sim.archive, "", since=0) as source:
        return [(instance, call) for instance, _, _, call in logged_calls(source, 0, source.end, Mock())]


def paid(account: str) -> LoggedCall:
    return LoggedCall(0, "pay", account, None, [RowChange("put", "accounts", account, 1)])


@pytest.mark.parametrize(("keys", "refusals"), [("abcde", 2), ("abade", 1), ([None] * 5, 2)])
@scene(factory=Bank, nodes=1, tuning=paxos.Tuning(batch_bytes=1 << 14))
async def test_a_refused_call_keeps_its_name_and_its_outcome(sim: Archiving, keys: Any, refusals: int) -> None:
    client = await sim.connect()
    await client.execute(Closing.pay("first"), key="first")
    calls = Closing.close("eve"), Closing.pay("ada"), Closing.close("eve"), Closing.pay("bob"), Closing.pay("cy")
    pending = [client.execute(call, key=key) for call, key in zip(calls, keys, strict=True)]
    refusal, *_ = await asyncio.gather(*pending, return_exceptions=True)
    found = await history(sim)
    shown = [call for instance, call in found if instance == found[-1][0]]
    others = [paid("ada"), LoggedCall(0, "pay", None, "raised KeyError: 'bob'"), paid("cy")]
    assert [call for call in shown if call.command != "close"] == others
    assert [call.error in str(refusal) for call in shown if call.command == "close"] == [True] * refusals


@pytest.fixture
def call_before_each_layout() -> Iterator[None]:
    def run_both(branch: Branch, into: int, values: list[bytes], until: int | None) -> None:
        if isinstance(record := decode(values[0]), SchemaStep) and record.layouts and branch.runs_calls:
            Branch.run(branch, 0, [Bank.pay("ada").data], until)
        Branch.run(branch, into, values, until)

    with running_requests_with(run_both):
        yield


@pytest.mark.usefixtures("call_before_each_layout")
@scene(factory=Bank)
async def test_a_change_of_the_schema_may_follow_a_call(sim: Archiving) -> None:
    await sim.node(1).execute(Bank.pay("first"))
    leader = sim.cluster.leader().id
    for node in [*{1, 2, 3} - {leader}, leader]:
        await sim.deploy(node, Closing)
        await sim.sleep(3)
    await sim.node(1).execute(Closing.close("eve"))
    found = await history(sim)
    (shared,) = [instance for instance, call in found if call == paid("ada")]
    assert [call.command for instance, call in found if instance == shared] == ["pay", "(schema)"]
    assert found[-1][1].changes == [RowChange("put", "closed", 7, "eve")]


def test_the_log_has_only_the_beginning_of_a_long_unknown_name() -> None:
    leader = LoneLeader(Bank())
    leader.run(b"x" * 5000 + b"()")
    assert [each.key for each in read_changes(leader.changes)] == [b"x" * 256]
