"""The table of callers has a limit, and each user has a share of it (rule 39)."""

import asyncio
import io
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from banks import Bank
from nodes import DEADLINE, book
from paxos.group.system import caller_table as callers
from paxos.group.system.answers import FULL, Answer, AnswerCode
from paxos.group.system.caller_table import NODES, CallerTable, client_name
from paxos.testing import SimCluster, simulate
from ports import free_port

pytestmark = pytest.mark.slow

APPLIED = "applied"


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "MOST_CALLERS", 64)
    monkeypatch.setattr(callers, "MOST_BATCHES", 128)
    monkeypatch.setattr(callers, "RESULT_BUDGET_BYTES", 10_000)


def send(
    table: CallerTable, user: str, id_: int, number: int = 0, watermark: int = 0, *, time: int = 0, lasts: int = 50,
    result: bytes = b"",
) -> Any:  # fmt: skip
    name = NODES + id_.to_bytes(11) if user == "node" else client_name(user.encode(), user == "admin", b"%d" % id_)
    found = table.admit(name, number, watermark, time + lasts, 1, time)
    if isinstance(found, Answer):
        return found
    table.keep(found, [result])
    return APPLIED


def test_a_full_table_refuses_only_new_callers_of_the_greedy_user() -> None:
    table = CallerTable()
    for at, (user, places) in enumerate({"a": 56, "b": 7, "c": 1, "d": 0, "admin": 7, "node": 100}.items()):
        answers = [send(table, user, 100 * at + id_) for id_ in range(100)]
        assert answers == [APPLIED] * places + [FULL] * (100 - places)
        assert send(table, "a", 0, at + 1, at + 1) == APPLIED
        if user != "node":
            assert send(table, user, 1) == Answer(AnswerCode.DONE, [b""]), "the same client, as another user"
    assert [send(table, "a", 999, time=51) for _ in range(12)].count(APPLIED) == 1
    assert len(table) == 1


def test_open_batches_have_shares_too() -> None:
    table = CallerTable()
    for time in (0, 51):
        assert [send(table, "a", 0, number, time=time) for number in range(120)] == [APPLIED] * 112 + [FULL] * 8
        assert [send(table, "b", 1, number, time=time) for number in range(15)] == [APPLIED] * 14 + [FULL]
        assert [send(table, "a", 2, number, number, time=time) for number in range(3)] == [APPLIED] * 3
        assert send(table, "a", 0, 120, 100, time=time) == APPLIED


def test_many_small_callers_do_not_displace_the_results_of_another_user() -> None:
    table = CallerTable()
    send(table, "b", 100, result=bytes(3000))
    send(table, "a", 101, result=bytes(3000))
    send(table, "a", 101, 1, 1)  # this caller is no longer large
    for id_ in range(50):
        send(table, "a", id_, result=bytes(500))
    assert table.size <= callers.RESULT_BUDGET_BYTES
    kept = [send(table, "b", 100), send(table, "a", 101, 1, 1), send(table, "a", 49), send(table, "a", 0)]
    assert [each.code for each in kept] == [AnswerCode.DONE] * 3 + [AnswerCode.NOT_KEPT]


def test_a_restored_table_forgets_the_same_callers() -> None:
    dice, table, copy, time = random.Random(1), CallerTable(), CallerTable(), 0
    for number in range(600):
        state, before = io.BytesIO(), table.decided()
        copy.snapshot(state.write)
        copy = CallerTable.restored(io.BytesIO(state.getvalue()).read)
        time += 40 * (number % 100 == 0)
        call, lasts = (dice.choice("aab"), dice.randrange(90), number, number), dice.randrange(60)
        answer = send(table, *call, time=time, lasts=lasts, result=bytes(dice.randrange(900)))
        assert (send(copy, *call, time=time, lasts=lasts), copy.decided()) == (answer, table.decided())
        assert {row[0] for row in before if row[1] >= time} <= {row[0] for row in table.decided()}
        assert len(table) >= len(before) - 16, "one batch does a limited amount of work"


@simulate(Bank, seeds=1, faults="none")
async def test_a_refusal_after_an_attempt_in_doubt_is_not_definite(world: SimCluster) -> None:
    clients = [await world.connect(1) for _ in range(64)]
    late, proposals = clients.pop(), world.node(1)._calls.group.proposals
    await asyncio.gather(*[client.execute(Bank.deposit(1), timeout=5) for client in clients])
    with pytest.raises(paxos.Overloaded, match="no capacity for more clients"):
        await late.execute(Bank.deposit(1))
    call = asyncio.create_task(late.execute(Bank.deposit(1), timeout=1))
    while not (proposals.waiting or call.done()):
        await world.sleep(0.00001)
    proposals.end_all(lambda: paxos.OutcomeUnknown("as after a change of the leader"))
    with pytest.raises(paxos.OutcomeUnknown, match="no capacity for more clients"):
        await call
    assert await clients[0].execute(Bank.deposit(1)) == 64
    await world.sleep(20)
    assert await late.execute(Bank.deposit(1)) == 65


def test_the_user_decides_whose_place_a_client_takes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(callers, "MOST_CALLERS", 8)
    acl, address = tmp_path / "acl", f"127.0.0.1:{free_port()}"
    acl.write_text("user a on >a ~* +@write\nuser b on >b ~* +@write\nuser admin on >admin ~* +@all\n")
    forged = iter([NODES + id_.to_bytes(11) for id_ in range(100)])
    options: dict[str, Any] = {
        "cluster": book(1),
        "state_machine": Bank,
        "serve": address,
        "access": paxos.Access(acl_file=acl),
    }
    with (
        paxos.SyncNode.open(tmp_path / "data", node_id=1, **options) as node,
        patch("paxos.remote.client._attempts.os", SimpleNamespace(urandom=lambda _: next(forged))),
        patch("paxos.remote.client._attempts.time", side_effect=range(0, 10**6, 60)),  # each write gets a new id
    ):
        node.wait_ready(DEADLINE)
        for user, places in {"a": 7, "b": 1, "admin": 1}.items():
            with paxos.connect_sync(address, timeout=DEADLINE, user=user, password=user) as client:
                for _ in range(places):
                    client.execute(Bank.deposit(1), timeout=DEADLINE)
                with pytest.raises(paxos.Overloaded):
                    client.execute(Bank.deposit(1), timeout=DEADLINE)
        assert node.execute(Bank.deposit(1), timeout=DEADLINE) == 10


def test_the_user_decides_whose_keys_a_client_takes(tmp_path: Path) -> None:
    acl, address = tmp_path / "acl", f"127.0.0.1:{free_port()}"
    rights = {"a": "~* +@write", "b": "~* +@write", "tenant": "~shop +@all", "admin": "~* +@all"}
    acl.write_text("".join(f"user {user} on >{user} {each}\n" for user, each in rights.items()))
    options: dict[str, Any] = {"state_machine": Bank, "kinds": {"bank": Bank}, "access": paxos.Access(acl_file=acl)}
    with paxos.SyncNode.open(tmp_path / "data", node_id=1, cluster=book(1), serve=address, **options) as node:
        node.wait_ready(DEADLINE)
        node.create_group("shop", kind="bank", timeout=DEADLINE).admin.set_key_limit(64, timeout=DEADLINE)
        for user, places in {"a": 60, "b": 3, "tenant": 0, "admin": 1}.items():
            with paxos.connect_sync(address, timeout=DEADLINE, user=user, password=user) as client:
                shop = client.group("shop")
                for number in range(places):
                    shop.execute(Bank.deposit(1), key=f"{user} {number}", timeout=DEADLINE)
                with pytest.raises(paxos.Overloaded, match="more keys"):
                    shop.execute(Bank.deposit(1), key="new", timeout=DEADLINE)
                with pytest.raises(paxos.Overloaded, match="more keys"):
                    shop.abandon("new", timeout=DEADLINE)
