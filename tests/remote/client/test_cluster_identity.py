"""A client stays in its cluster, or moves to one that was restored or recovered from it (rule 47)."""

import asyncio
import logging
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

import paxos
from backups import SMALL
from fake_node import Fake, done, hang_up, told
from handles import submit
from nodes import DEADLINE, book, until
from paxos.offline import Recovery, make_cluster, restore
from paxos.recipes import Counter
from paxos.remote.rpc.cluster_identity import Identity
from paxos.status import id_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_clients")]

ADD, TOTAL = Counter.add("paid", 1), Counter.total("paid")
FOREIGN = "not known to be restored or recovered from the cluster"


def settings(address: str) -> dict[str, Any]:
    return {"state_machine": Counter, "kinds": {"counter": Counter}, "serve": address, **SMALL}


def opened(path: Path, address: str) -> paxos.SyncNode:
    node = paxos.SyncNode.open(path, node_id=1, cluster=book(1), **settings(address))
    node.read(TOTAL, timeout=DEADLINE)  # so the node has caught up
    return node


def refused(client: paxos.SyncClient, node: paxos.SyncNode, caplog: pytest.LogCaptureFixture) -> None:
    """Checks that the only node that runs is not used."""
    line = f"the node belongs to another cluster (cluster id {id_of(node._engine.cluster_token())},"
    waiting = submit(client, ADD, timeout=DEADLINE)
    asyncio.run(until(lambda: line in caplog.text, "the refusal"))
    assert waiting.cancel()
    with pytest.raises(paxos.NotAvailable, match=FOREIGN):
        client.read(TOTAL, timeout=0.05)


def test_a_client_does_not_go_on_in_a_foreign_cluster(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    addresses = [f"unix:{tmp_path}/{name}.sock" for name in ("own", "other")]
    with opened(tmp_path / "other", addresses[1]) as other:
        with opened(tmp_path / "own", addresses[0]):
            client = paxos.connect_sync(addresses, timeout=DEADLINE)
            assert client.execute(ADD) == 1
        with client:
            with pytest.raises(paxos.NotAvailable):
                client.read(TOTAL, timeout=0.05)
            with pytest.raises(paxos.NotAvailable):
                client.execute(ADD, timeout=0.05)
            asyncio.run(
                until(lambda: submit(client, ADD, timeout=0.05).exception() and FOREIGN in caplog.text, "a line")
            )
            assert caplog.text.count(FOREIGN) == 1
            assert other.read(TOTAL) == 0
            with opened(tmp_path / "own", addresses[0]):
                assert client.read(TOTAL, timeout=DEADLINE) == 1


@pytest.mark.parametrize("how", ["restore", "recover"])
def test_a_client_follows_only_the_descendants_of_its_cluster(
    how: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    address = f"unix:{tmp_path}/node.sock"

    def descend(node: paxos.SyncNode, old: str, *new: str) -> None:
        if how == "restore":
            node.admin.backup(tmp_path / f"{old}.backup")
        node.close()
        for name in new:
            if how == "restore":
                restore(tmp_path / f"{old}.backup", to=tmp_path / name, nodes=[1], copy=False)
            else:
                shutil.copytree(tmp_path / old / "1", tmp_path / f"{name}.copy")
                with Recovery([tmp_path / f"{name}.copy"], copies=True) as recovery:
                    make_cluster(recovery, tmp_path / name, [1])

    (tmp_path / "old").mkdir()
    with (
        opened(tmp_path / "old/1", address) as node,
        paxos.connect_sync(address, timeout=DEADLINE) as client,
        paxos.connect_sync(address, timeout=DEADLINE) as idle,
    ):
        node.create_group("a", kind="counter", timeout=DEADLINE)
        group = client.group("a")
        assert (client.execute(ADD), group.execute(ADD)) == (1, 1)
        descend(node, "old", "child", "sibling")
        with opened(tmp_path / "child/1", address) as node:
            with pytest.raises(paxos.UnknownGroup, match="the client has moved"):
                group.execute(ADD)
            assert (client.execute(ADD), client.group("a").execute(ADD)) == (2, 2)
            (line,) = [record for record in caplog.records if "a client moves" in record.message]
            assert line.levelno == logging.WARNING
            descend(node, "child", "grandchild")
        for name in ("old", "sibling"):  # the sibling has a higher epoch
            with opened(tmp_path / name / "1", address) as node:
                refused(client, node, caplog)
        with opened(tmp_path / "grandchild/1", address) as node:
            assert idle.read(TOTAL, timeout=DEADLINE) == 2
            assert client.group("a").read(TOTAL, timeout=DEADLINE) == 2


def test_a_client_that_connects_before_the_bootstrap_learns_its_cluster(tmp_path: Path) -> None:
    async def main() -> None:
        address, cluster = f"unix:{tmp_path}/node.sock", book(2)
        async with (
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=cluster, **settings(address)) as first,
            paxos.connect(address, timeout=DEADLINE) as client,
        ):
            assert not client._link.cluster_identity.cluster_token
            async with paxos.Node.open(tmp_path / "2", node_id=2, cluster=cluster, **settings(f"{address}2")):
                assert await client.propose(ADD, timeout=DEADLINE) == 1
                assert client._link.cluster_identity.cluster_token == first._engine.cluster_token()

    asyncio.run(main())


def of(node: Fake, *identity: Any) -> Fake:
    node.cluster = msgspec.json.encode(Identity(*identity))
    return node


@pytest.mark.parametrize(
    ("identity", "words"),
    [(("",), "no cluster yet"), (("b", 9), FOREIGN), (("b", 9, ("c",)), FOREIGN), (("b", 5, ("a",)), FOREIGN)],
)
def test_a_client_waits_until_a_node_shows_where_it_comes_from(identity: Any, words: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with of(Fake(tmp_path / "1", done), "a", 5) as node, paxos.connect(node.address) as client:
            of(node, *identity).answer = hang_up
            with pytest.raises(paxos.OutcomeUnknown):
                await client.propose(b"a")
            node.answer = done
            waiting = client.propose(b"b", timeout=DEADLINE)
            await until(lambda: words in client._link.dialer.all_reasons(), "the refusal")
            assert node.calls.count(b"PROPOSE") == 1
            of(node, "b", 6, ("a",))
            assert await waiting == b"done"

    asyncio.run(main())


@pytest.mark.parametrize("group", ["", "named"])
def test_calls_in_flight_are_not_repeated_in_a_restored_cluster(group: str, tmp_path: Path) -> None:
    def only_limits(words: list[bytes]) -> bytes | None:
        return told() if words[3] == b"LIMITS" else None

    async def main() -> None:
        async with (
            of(Fake(tmp_path / "1", only_limits), "a") as old,
            of(Fake(tmp_path / "2", done), "b", 1, ("a",)) as new,
            paxos.connect([old.address, new.address]) as client,
        ):
            handle = client.group(group) if group else client
            writes = [
                asyncio.ensure_future(call)
                for call in (
                    handle.execute(b"a", timeout=DEADLINE),
                    handle.execute(b"a", key="k", timeout=DEADLINE),
                    handle.propose(b"a", timeout=DEADLINE),
                )
            ]
            read = handle.read(b"a", timeout=DEADLINE)
            await until(
                lambda: len([name for name in old.calls if name not in (b"HELLO", b"LIMITS")]) >= 4, "the calls"
            )
            for transport in old.transports:
                transport.abort()
            for write in writes:
                with pytest.raises(paxos.OutcomeUnknown):
                    await asyncio.wait_for(write, DEADLINE / 2)
            with pytest.raises(paxos.NotAvailable, match="not repeated there"):
                await read
            assert await handle.propose(b"b") == b"done"
            assert new.calls == [b"HELLO", b"PROPOSE"]

    asyncio.run(main())


def test_a_move_ends_the_connections_to_the_old_cluster(tmp_path: Path) -> None:
    def refuse_reads(words: list[bytes]) -> bytes | None:
        return b"-NotAvailable no leader\r\n" if words[3] == b"READ" else None

    async def main() -> None:
        async with (
            of(Fake(tmp_path / "1", refuse_reads), "a") as old,
            of(Fake(tmp_path / "2", done), "b", 1, ("a",)) as new,
            paxos.connect([old.address, new.address]) as client,
        ):
            write = client.propose(b"a", timeout=DEADLINE)
            with pytest.raises(paxos.NotAvailable):
                await client.read(b"a", timeout=DEADLINE)
            with pytest.raises(paxos.OutcomeUnknown, match=r"has gone on in another cluster \(cluster id b\)"):
                await write

    asyncio.run(main())
