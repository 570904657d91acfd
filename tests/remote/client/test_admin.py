"""The calls of ``admin`` and the watches of a client, when its node fails. ``test_conformance.py`` has their usual outcomes."""

import asyncio
import gc
import io
import socket
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import hiredis
import msgspec
import pytest

import paxos
from backups import SMALL
from fake_node import Answer, Fake, hang_up
from nodes import DEADLINE, book, story, until
from paxos.recipes import Counter
from paxos.remote.client import admin_calls
from paxos.remote.rpc import rpcs
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.replies import encode
from paxos.remote.server.handlers import CALLS
from sources import TOP

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_clients")]

MEMBERS = paxos.Members(3, (), False)
CHANGES: list[Callable[[paxos.Client], Any]] = [
    lambda client: client.admin.remove(3),
    lambda client: client.admin.set_voters("a", [1]),
    lambda client: client.admin.upgrade(),
    lambda client: client.admin.set_event_limit(1 << 20),
    lambda client: client.admin.set_quota(1 << 20),
    lambda client: client.admin.set_key_limit(5),
    lambda client: client.admin.set_key_lifetime(5),
    lambda client: client.admin.reset_time(),
    lambda client: client.admin.resume(),
]
AT_ONE_NODE: list[Callable[[paxos.Client], Any]] = [
    lambda client: client.admin.checkpoint(),
    lambda client: client.admin.skip(1, 0, "1a2b3c4d"),
    lambda client: client.admin.transfer(2),
    lambda client: client.admin.resign(),
    lambda client: client.admin.transfer_all(),
    lambda client: client.admin.set_lease(1),
]


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_calls, "_PAUSE_SECONDS", 0.01)


def says(reply: object) -> Answer:
    return lambda words: encode(reply if isinstance(reply, Exception) else msgspec.json.encode(reply))


def knows(value: object) -> Answer:
    """Answers a watch as a node whose value never changes."""
    return lambda words: None if msgspec.json.encode(value) in words[5] else says(value)(words)


def sent(node: Fake) -> list[bytes]:
    return [name for name in node.calls if name != b"HELLO"]


def opened(path: Path) -> paxos.SyncNode:
    options: dict[str, Any] = {"state_machine": Counter, "kinds": {"counter": Counter}, **SMALL}
    return paxos.SyncNode.open(path / "data", node_id=1, cluster=book(1), serve=f"unix:{path}/s", **options)


@story
async def test_a_change_goes_to_the_next_node_only_after_a_refusal(tmp_path: Path) -> None:
    async with Fake(tmp_path / "1", hang_up) as one, Fake(tmp_path / "2", says(paxos.ChangeRefused())) as two:
        for change in CHANGES:
            for one.answer, error in (
                (hang_up, paxos.OutcomeUnknown),
                (says(paxos.NotAvailable()), paxos.ChangeRefused),
            ):
                async with paxos.connect([one.address, two.address]) as client:
                    with pytest.raises(error):
                        await change(client)
            assert len(sent(two)) == 1
            two.calls.clear()


@story
async def test_a_call_that_concerns_one_node_needs_a_client_of_one_node(tmp_path: Path) -> None:
    async with Fake(tmp_path / "1", hang_up) as one:
        for call in AT_ONE_NODE:
            async with paxos.connect([one.address, f"unix:{tmp_path}/2"]) as client:
                with pytest.raises(paxos.ConfigError, match="concerns one node"):
                    await call(client)
            async with paxos.connect(one.address) as client:
                with pytest.raises(paxos.OutcomeUnknown):
                    await call(client)
        assert len(sent(one)) == len(AT_ONE_NODE)


@story
async def test_the_call_of_an_operator_does_not_follow_a_move(tmp_path: Path) -> None:
    async with Fake(tmp_path / "1", hang_up) as node:
        for call in CHANGES + AT_ONE_NODE:
            node.answer, node.cluster = hang_up, msgspec.json.encode(Identity("old"))
            async with paxos.connect(node.address) as client:
                with pytest.raises(paxos.OutcomeUnknown):
                    await client.propose(b"ends the connection")
                node.answer, node.cluster = says(paxos.Refused()), msgspec.json.encode(Identity("new", 1, ("old",)))
                node.calls.clear()
                with pytest.raises(paxos.OutcomeUnknown, match="has moved"):
                    await call(client)
                assert not sent(node)
                with pytest.raises(paxos.Refused):
                    await call(client)


@story
async def test_a_group_that_is_made_after_a_move_works_there(tmp_path: Path) -> None:
    async with Fake(tmp_path / "1", hang_up) as node, paxos.connect(node.address) as client:
        with pytest.raises(paxos.OutcomeUnknown):
            await client.propose(b"ends the connection")
        node.answer, node.cluster = says(rpcs.Created(7, 0)), msgspec.json.encode(Identity("new", 1, ("a",)))
        group = await client.create_group("shop", kind="k")
        node.answer = lambda words: encode([words[2], words[4].split()[-1]])
        assert await group.propose(b"a") == [b"shop", b"g7"]


@story
async def test_a_checkpoint_may_take_any_time_but_needs_a_node_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.api.admin.FIND_GROUP_SECONDS", 0.01)
    monkeypatch.setattr("paxos.remote.client.failures.GRACE_SECONDS", 0.0)
    async with Fake(tmp_path / "1", lambda words: None) as node:
        client = await paxos.connect(node.address)
        making = asyncio.ensure_future(client.admin.checkpoint())
        with pytest.raises(paxos.NotAvailable):
            await client.status(timeout=0.02)
        assert not making.done()
    async with client:
        with pytest.raises(paxos.OutcomeUnknown):
            await making
        with pytest.raises(paxos.NotAvailable, match="no node could be reached"):
            await client.admin.checkpoint()


def test_watches_follow_the_client_and_never_go_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_calls, "_REACH_SECONDS", 0.05)
    old, first, new = paxos.Leader(3, 4), paxos.Leader(1, 5), paxos.Leader(2, 6)

    def knowing(leader: paxos.Leader, version: int) -> Answer:
        return lambda words: knows(leader if words[3] == b"NEXTLEADER" else replace(MEMBERS, version=version))(words)

    async def main() -> None:
        heard: list[Any] = []
        async with Fake(tmp_path / "1", knowing(first, 3)) as one:
            client = await paxos.connect([one.address, f"unix:{tmp_path}/2"], timeout=DEADLINE)
            client.on_leader_change(heard.append)
            client.admin.on_members_change(heard.append)
            leaders, memberships = client.leaders(), client.admin.memberships()
            assert (await anext(leaders), await anext(memberships)) == (first, MEMBERS)
            await until(lambda: len(sent(one)) == 6, "both callbacks wait at the node")
        async with client, asyncio.timeout(DEADLINE):
            assert await anext(leaders) is None
            await until(lambda: heard, "the callback")
            async with Fake(tmp_path / "2", knowing(old, 2)) as two:
                await until(lambda: len(sent(two)) >= 4, "both callbacks have heard the node that lags behind")
                assert heard == [None]
            async with Fake(tmp_path / "1", knowing(new, 4)):
                assert (await anext(leaders), (await anext(memberships)).version) == (new, 4)
                await until(lambda: len(heard) == 3, "the callbacks")
                assert set(heard) == {None, new, replace(MEMBERS, version=4)}
        assert [await anext(each, "end") for each in (leaders, memberships)] == ["end", "end"]

    asyncio.run(main())


@story
async def test_a_watch_leaves_a_node_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_calls, "_REACH_SECONDS", 0.05)
    monkeypatch.setattr("paxos.remote.client.failures.GRACE_SECONDS", 0.0)
    monkeypatch.setitem(rpcs.RPCS, "NEXTLEADER", replace(rpcs.RPCS["NEXTLEADER"], hold=0.0))
    async with (
        Fake(tmp_path / "1", lambda words: None) as one,
        Fake(tmp_path / "2", says(paxos.Leader(2, 2))) as two,
        paxos.connect([one.address, two.address]) as client,
        asyncio.timeout(DEADLINE),
    ):
        leaders = client.leaders()
        assert [await anext(leaders), await anext(leaders)] == [None, paxos.Leader(2, 2)]


@story
async def test_a_watch_reports_why_it_cannot_begin(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with Fake(tmp_path / "1", hang_up) as node, paxos.connect(node.address) as client:
        for error in (paxos.NotAvailable, paxos.AccessDenied, paxos.UnknownGroup):
            node.answer = says(error("why"))
            with pytest.raises(error):
                await anext(client.group("a").leaders())
        client.group("a").on_leader_change(print)
        await until(lambda: "no longer calls <built-in function print> after changes: why" in caplog.text, "a line")


def test_a_watch_outlasts_its_node_and_its_errors_but_not_its_client(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[Any] = []

    def fail(leader: paxos.Leader | None) -> None:
        heard.append(leader)
        raise ValueError("in the callback")

    with opened(tmp_path) as node:
        node.create_group("a", kind="counter", timeout=DEADLINE).wait_ready(DEADLINE)
        client = paxos.connect_sync(f"unix:{tmp_path}/s", timeout=DEADLINE)
        (thread,) = [each for each in threading.enumerate() if each.name == "paxos-client"]
        client.group("a").on_leader_change(fail)
        first = client.group("a").leader()
    with opened(tmp_path):
        asyncio.run(until(lambda: heard and heard[-1] and first and heard[-1].version > first.version, "a new leader"))
        del client
        gc.collect()
        thread.join(DEADLINE)
        assert not thread.is_alive()
    assert "in the callback" in caplog.text


def test_a_node_answers_a_watch_without_news_and_refuses_forged_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.remote.server.rpc_handlers.HOLD_SECONDS", 0.01)
    with opened(tmp_path) as node, socket.socket(socket.AF_UNIX) as sock:
        node.create_group("a", kind="counter", timeout=DEADLINE)
        sock.settimeout(DEADLINE)
        sock.connect(f"{tmp_path}/s")
        parser = hiredis.Reader()

        def call(group: str, name: str, arguments: bytes) -> Any:
            words: Any = "CALL", 1, group, name, DEADLINE, arguments
            sock.sendall(hiredis.pack_command(words))
            while (reply := parser.gets()) is False:
                parser.feed(sock.recv(1 << 16))
            return reply[1]  # type: ignore[index]

        leader = msgspec.json.encode(node.leader())
        assert call("", "NEXTLEADER", b'{"known":[%b]}' % leader) == leader
        for name in rpcs.RPCS:
            for forged in (b"", b"[]", b'{"timeout":1}', b'{"known":' + b"[" * 100_000):
                assert str(call("", name, forged)).startswith("ConfigError"), name
        assert "must name none" in str(call("a", "DROPGROUP", b'{"name":"a","force":true,"group":1}'))
        change = b'{"kind":"ADD","node_id":-1,"other":0,"address":"a:1","give_up":[]}'
        assert "node id -1" in str(call("", "CHANGEMEMBERS", change))


@story
async def test_a_backup_ends_with_its_connection_its_task_and_its_client(tmp_path: Path) -> None:
    async with (
        Fake(tmp_path / "1", lambda words: hang_up(words) if b"NEXT" in words else encode(b"abc")) as one,
        Fake(tmp_path / "2", hang_up) as two,
        paxos.connect([one.address, two.address]) as client,
    ):
        with client.admin.open_backup() as stream:
            with pytest.raises(RuntimeError, match="another thread"):
                stream.read(1)
            assert await asyncio.to_thread(stream.read, 3) == b"abc"
            for _ in range(2):
                with pytest.raises(paxos.PaxosError, match="backup"):
                    await asyncio.to_thread(stream.read, 1)
        assert not two.calls
        one.answer = lambda words: None
        for cancel in (True, False):
            one.calls.clear()
            saving = asyncio.ensure_future(client.admin.backup(io.BytesIO()))
            await until(lambda: sent(one), "the backup has begun")
            if cancel:
                saving.cancel()
            else:
                await client.close()
            with pytest.raises(
                asyncio.CancelledError if cancel else paxos.PaxosError, match=None if cancel else "backup"
            ):
                await saving
            await until(lambda: len(one.transports) <= 1, "its connection has ended")


def test_the_page_on_the_protocol_has_each_call_that_is_no_rpc() -> None:
    listing = (TOP / "docs/internals/client-protocol.md").read_text().partition("\n## Calls\n")[2].split("```")[1]
    listed = {line.split()[0] for line in listing.splitlines()[1:]}
    assert listed == {name.decode() for name in CALLS} - rpcs.RPCS.keys()
