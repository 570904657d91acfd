"""``paxos copy``: the new service gets all keys with their whole values, or the command fails."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from kv_fakes import FakeNode
from paxos.cli import copy
from paxos.cli.resp_client import RespClient
from paxos.cli.target import Target
from paxos.kv import KvServer, resp
from paxos.kv import values as v
from paxos.kv.groups import group_of, slot_of

STRINGS = {b"empty": b"", b"*?[\\": bytes(range(256)), b"long": b"0123456789" * 500, b"": b"without a name"}
LISTS = {b"many": [b"%d" % number for number in range(2500)], b"large": [bytes([number]) * 900 for number in range(20)]}


def copied(body: Callable[[FakeNode, list[FakeNode], Callable[[], Awaitable[None]]], Awaitable[None]]) -> None:
    """Runs ``body`` with the node of a filled service, the groups of an empty one, and a function that copies."""

    async def main() -> None:
        old, groups = FakeNode(), [FakeNode() for _ in range(3)]
        for key, value in STRINGS.items():
            await old.propose(v.encode_set(key, value, 0))
        for key, elements in LISTS.items():
            await old.propose(v.encode_many(v.OP_RPUSH, [key, *elements]))
        servers = [KvServer(old), KvServer(FakeNode(), groups=groups)]
        for server in servers:
            await server.start("127.0.0.1", 0)
        try:
            await body(old, groups, lambda: copy.run(Target(servers[0].address), Target(servers[1].address)))
        finally:
            for server in servers:
                await server.close()

    asyncio.run(main())


def test_all_keys_arrive_whole_although_answers_are_limited(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(copy, "_PIECE", 1000)
    monkeypatch.setattr(resp, "MAX_ANSWER", 1500)

    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        for number in range(600):
            await old.propose(v.encode_set(b"key%d" % number, b"%d" % number, 0))
        await run()
        assert {key: value for group in groups for key, value in group.machine._data.items()} == old.machine._data
        with pytest.raises(paxos.PaxosError, match=r"has 606 keys already\. Start a new, empty service"):
            await run()

    copied(body)
    assert capsys.readouterr().out.startswith("copied 606 keys from 127.0.0.1:")


def during(monkeypatch: pytest.MonkeyPatch, write: Callable[[], Awaitable[object]]) -> None:
    """Calls ``write`` after the key ``long`` was copied."""
    real = copy._copy

    async def late(*arguments: Any) -> None:
        await real(*arguments)
        if arguments[-1] == b"long":
            await write()

    monkeypatch.setattr(copy, "_copy", late)


@pytest.mark.parametrize(
    ("write", "differs"),
    [
        (v.encode_set(b"long", b"0123456789" * 499, 0), b"long"), (v.encode_set(b"added", b"", 0), b"added"),
        (v.encode_many(v.OP_DEL, [b"long"]), b"long"), (v.encode_many(v.OP_RPUSH, [b"many", b"one more"]), b"many"),
    ],
)  # fmt: skip
def test_a_key_that_changes_after_its_copy_is_named(
    monkeypatch: pytest.MonkeyPatch, write: bytes, differs: bytes
) -> None:
    monkeypatch.setattr(copy, "_WORKERS", 1)
    monkeypatch.setattr(copy, "_PIECE", 1000)

    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        await old.propose(v.encode_many(v.OP_DEL, [b"long"]))  # so that it is the last key
        await old.propose(v.encode_set(b"long", STRINGS[b"long"], 0))
        during(monkeypatch, lambda: old.propose(write))
        with pytest.raises(paxos.PaxosError, match=f"and 1 keys differ: {differs!r}. .* start a new, empty service"):
            await run()

    copied(body)


def test_a_new_leader_during_the_copy_does_no_harm(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A node that starts may write a value, which looks like a write of a client."""

    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        during(monkeypatch, lambda: old.propose(v.encode_maxmemory(1 << 40, fixed=False)))
        await run()

    copied(body)
    assert capsys.readouterr().out.startswith("copied 6 keys")


def test_keys_keep_their_deadlines_and_may_expire_during_the_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy, "_WORKERS", 1)

    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        await old.propose(v.encode_timed(v.OP_EXPIRE, b"many", v.AFTER, 9_000_000))
        await old.propose(v.encode_set(b"expires", b"v", v.AFTER, 1_000_000))

        async def later() -> None:
            old.ahead = 1000

        during(monkeypatch, later)
        await run()
        assert {key for group in groups for key in group.machine._data} == {*STRINGS, *LISTS}
        assert [group.machine._deadlines for group in groups if group.machine._deadlines] == [old.machine._deadlines]

    copied(body)


def test_a_failed_write_makes_the_copy_fail() -> None:
    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        real = groups[0].propose_many

        async def failing(values: Any, *, timeout: float = 5.0) -> Any:
            groups[0].error = paxos.OutcomeUnknown("lost")
            return await real(values)

        groups[0].propose_many = failing  # type: ignore[method-assign]
        with pytest.raises(paxos.PaxosError, match=r"not all keys were copied: UNKNOWN lost\. Start a new, empty"):
            await run()

    copied(body)


@pytest.mark.parametrize(
    ("key", "copied_before"), [(b"empty", 0), (b"long", 0), (b"long", 1), (b"many", 0), (b"many", 1)]
)
def test_a_write_to_the_new_service_is_never_overwritten(
    monkeypatch: pytest.MonkeyPatch, key: bytes, copied_before: int
) -> None:
    """A client writes to a key before its copy begins, or between two parts."""
    monkeypatch.setattr(copy, "_PIECE", 1000)
    real = RespClient.call
    writes = 0

    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        group = groups[group_of(slot_of(key), 3)]
        late = v.encode_many(v.OP_RPUSH, [key, b"late"]) if key in LISTS else v.encode_append(key, b"late")

        async def call(client: RespClient, *words: Any, timeout: float = 10.0) -> Any:
            nonlocal writes
            if words[0] in ("SET", "APPEND", "RPUSH") and words[1] == key:
                if writes == copied_before:
                    await group.propose(late)
                writes += 1
            return await real(client, *words, timeout=timeout)

        monkeypatch.setattr(RespClient, "call", call)
        with pytest.raises(
            paxos.PaxosError, match=f"a client of the new service has written to the key b'{key.decode()}'"
        ):
            await run()
        assert writes == copied_before + 1

    copied(body)


def test_swapped_addresses_are_noticed() -> None:
    async def body(old: FakeNode, groups: list[FakeNode], run: Callable[[], Awaitable[None]]) -> None:
        await old.propose(v.encode_bare(v.OP_FLUSHDB))
        await groups[0].propose(v.encode_set(b"key", b"value", 0))
        with pytest.raises(paxos.PaxosError, match=r"has no keys, .* Are the two addresses swapped"):
            await run()

    copied(body)
