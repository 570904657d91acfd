"""Watched queries with real nodes: with threads, with users, at the limit, and at a node of an older release (rule 102)."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import paxos
from fake_node import Fake
from nodes import DEADLINE, book, story
from paxos.machine.statemachine import check_consistency
from paxos.remote.rpc.replies import encode
from paxos.typed.codec.class_codec import ClassCodec

USERS = """
user default on >pw ~* +@read +@write
user writer on >pw ~* +@write
user tenant on >pw ~acme +@read +@write
"""


class Bank(paxos.Replicated):
    accounts: paxos.Table[str, int]

    @paxos.command
    def put(self, name: str, amount: int) -> None:
        self.accounts[name] = amount

    @paxos.query
    def balance(self, name: str) -> int:
        return self.accounts[name]

    @paxos.query
    def names(self) -> Iterator[str]:
        yield from self.accounts


@pytest.fixture
def at() -> str:
    return book(1)[1]


@pytest.fixture
def node(tmp_path: Path, at: str) -> Iterator[paxos.SyncNode]:
    (tmp_path / "acl").write_text(USERS)
    access = paxos.Access(acl_file=tmp_path / "acl")
    with paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=Bank, kinds={"bank": Bank}, serve=at, access=access
    ) as opened:
        opened.execute(Bank.put("bob", 1), timeout=DEADLINE)
        yield opened


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_thread_watches_until_another_one_closes_the_watch(node: paxos.SyncNode, at: str, is_remote: bool) -> None:
    with paxos.connect_sync(at, timeout=DEADLINE, password="pw") as client, ThreadPoolExecutor(1) as pool:
        group = client if is_remote else node
        watch, names = group.watch(Bank.balance("ada")), group.watch(Bank.names())
        assert [*next(names)] == ["bob"]
        with pytest.raises(KeyError):
            next(watch)
        for amount in 1, 2:
            answer = pool.submit(next, watch)
            node.execute(Bank.put("ada", amount))
            assert answer.result(DEADLINE) == amount
        assert [*next(names)] == ["ada", "bob"]
        rest = pool.submit(list, watch)
        watch.close()
        assert rest.result(DEADLINE) == []


@pytest.mark.parametrize("is_remote", [False, True])
def test_closing_a_node_or_a_client_ends_the_wait_of_a_thread(node: paxos.SyncNode, at: str, is_remote: bool) -> None:
    with paxos.connect_sync(at, timeout=DEADLINE, password="pw") as client, ThreadPoolExecutor(1) as pool:
        owner = client if is_remote else node
        next(watch := owner.watch(Bank.balance("bob")))
        waiting = pool.submit(next, watch)
        owner.read(Bank.balance("bob"))
        owner.close()
        assert isinstance(waiting.exception(DEADLINE), paxos.NodeClosed)


def test_a_watch_needs_the_rights_of_a_read(node: paxos.SyncNode, at: str) -> None:
    node.create_group("acme", kind="bank").execute(Bank.put("bob", 2))
    for user in "writer", "tenant":
        with paxos.connect_sync(at, timeout=DEADLINE, user=user, password="pw") as client:
            with pytest.raises(paxos.AccessDenied):
                next(client.watch(Bank.balance("bob")))
            if user == "tenant":
                assert next(client.group("acme").watch(Bank.balance("bob"))) == 2


@story
async def test_too_many_watches_leave_room_for_other_calls(
    node: paxos.SyncNode, at: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.remote.server._dispatch.CALL_BYTES", 40_000)
    async with paxos.connect(at, timeout=DEADLINE, password="pw") as client:
        watches = [client.watch(Bank.balance("bob")) for _ in range(40)]
        assert [await anext(watch) for watch in watches] == [1] * 40
        waits = [asyncio.ensure_future(anext(watch)) for watch in watches]
        with pytest.raises(paxos.Overloaded, match="watches"):
            await asyncio.ensure_future(anext(client.watch(Bank.balance("bob"))))
        await client.execute(Bank.put("bob", 2))
        assert await asyncio.gather(*waits) == [2] * 40  # a watch that has begun tries again


def as_release_0_4(words: list[bytes]) -> bytes | Exception:
    """Such a node checks the third argument of READ, and does not know ``watch``."""
    try:
        check_consistency(words[7].decode(), None)
    except paxos.ConfigError as error:
        return error
    return encode(None)


@story
async def test_a_client_passes_over_an_older_node(tmp_path: Path) -> None:
    answer = encode(ClassCodec((), {}).encode_result(5))
    async with Fake(tmp_path / "old", as_release_0_4) as old, Fake(tmp_path / "new", lambda _: answer) as new:
        async with paxos.connect([old.address, new.address]) as client:
            assert await anext(client.watch(Bank.balance("bob"))) == 5
        assert b"READ" in old.calls
        async with paxos.connect(old.address) as client:
            with pytest.raises(paxos.VersionRefused, match=r"0\.5"):
                await anext(client.watch(Bank.balance("bob")))
