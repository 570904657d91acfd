"""A restored copy takes no client from its original, and acts on the world only after ``resume`` (rules 43 and 47)."""

import asyncio
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import paxos
from backups import SMALL
from nodes import DEADLINE, book, story, until
from paxos.cli import main
from paxos.group.system.agreed import Agreed
from paxos.group.system.records import NewEpoch
from paxos.offline import restore
from paxos.recipes import Effect, Lock, Outbox, Queue, run_outbox
from paxos.sql import Database
from paxos.sql.protocol import Holder, Take


class Note(NamedTuple):
    until: float


class Office(Outbox[str], Lock):
    rings_at: float | None = None
    notes: paxos.Table[int, Note]
    note_ends = paxos.Expiry("notes", "until")

    @paxos.command
    def send(self, mail: str) -> None:
        self.add_effect(mail)

    @paxos.command
    def set_alarm(self) -> None:
        self.rings_at, self.notes[0] = self.paxos.steady, Note(0.0)

    @paxos.query
    def has_rung(self) -> bool:
        return self.rings_at is None or not self.notes

    def wake_at(self) -> float | None:
        return self.rings_at

    def wake(self) -> None:
        self.rings_at = None


def opened(folder: Path, name: str) -> Any:
    (folder / name).mkdir(exist_ok=True)
    return paxos.Node.open(
        folder / name / "1", node_id=1, cluster=book(1), state_machine=Office, serve=f"unix:{folder}/sock",
        kinds={"office": Office, "sql": Database, "queue": Queue}, **SMALL,
    )  # fmt: skip


async def descend(node: paxos.Node, folder: Path, name: str, *, copy: bool) -> None:
    await node.admin.backup(folder / f"{name}.paxos")
    restore(folder / f"{name}.paxos", to=folder / name, nodes=[1], copy=copy)


async def reads(group: paxos.Group, query: Any, wanted: object) -> None:
    async with asyncio.timeout(DEADLINE):
        while await group.read(query) != wanted:
            await asyncio.sleep(0.01)


def test_a_copy_waits_for_its_operator(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sent: list[str] = []

    async def send(effect: Effect[str]) -> None:
        sent.append(effect.item)

    async def tool(*words: str) -> str:
        assert await asyncio.to_thread(main, [*words, "--at", f"unix:{tmp_path}/sock"]) in (0, 3)
        return capsys.readouterr().out

    async def run() -> None:
        async with opened(tmp_path, "old") as node:
            await (await node.create_group("a", kind="office", timeout=DEADLINE)).execute(Office.send("named"))
            await node.execute(Office.send("first"))
            await descend(node, tmp_path, "copy", copy=True)
        async with opened(tmp_path, "copy") as node:
            for group in (node, node.group("a")):
                await group.execute(Office.set_alarm(), timeout=DEADLINE)
                await group.admin.checkpoint()
        async with opened(tmp_path, "copy") as node:
            delivery = asyncio.create_task(run_outbox(node, Office, send))
            for group in (node, node.group("a")):
                await group.execute(Office.acquire("door", b"dead", 0.1), timeout=DEADLINE)
                await reads(group, Office.holder("door"), None)
                assert (await group.status()).paused
                assert not await group.read(Office.has_rung())
                assert (await group.status()).applied < 40  # neither the outbox nor the timer asks again and again
            assert not sent
            assert "group 'a'. To allow them: paxos admin resume --all" in await tool("status")
            await tool("admin", "resume", "--group", "")
            await until(lambda: sent == ["first"], "the mail")
            assert "paxos admin resume --group a" in await tool("status")
            await tool("admin", "resume", "--all")
            await until(lambda: sent == ["first", "named"], "both mails")
            await reads(node.group("a"), Office.has_rung(), True)
            assert "paused" not in await tool("status")
        await delivery

    asyncio.run(run())


@pytest.mark.long
@story
async def test_a_paused_database_frees_its_write_lock_and_a_queue_waits(tmp_path: Path) -> None:
    async with opened(tmp_path, "old") as node:
        await node.create_group("db", kind="sql", timeout=DEADLINE)
        await (await node.create_group("q", kind="queue")).execute(Queue.put("q", "job"))
        await descend(node, tmp_path, "copy", copy=True)
    async with opened(tmp_path, "copy") as node:
        await descend(node, tmp_path, "again", copy=False)  # only the operator ends a pause
    async with opened(tmp_path, "again") as node:
        db, queue = node.group("db"), node.group("q")
        assert await queue.execute(Queue.take_job("q", "t" * 32, 60, None, True), timeout=DEADLINE) is None
        await db.execute_many([Take(1, 1.0).encode(), Take(2, 1.0).encode()], timeout=DEADLINE)
        await reads(db, Holder().encode(), b"")
        await queue.admin.resume()
        await reads(queue, Queue.ticket_waits("t" * 32), False)
        assert await queue.execute(Queue.take_job("q", "t" * 32, 60, None, True)) is not None


@story
async def test_no_client_moves_to_a_copy(tmp_path: Path) -> None:
    async with opened(tmp_path, "old") as node:
        await node.execute(Office.send(""), timeout=DEADLINE)
        client = await paxos.connect(f"unix:{tmp_path}/sock")
        await descend(node, tmp_path, "copy", copy=True)
    async with client, opened(tmp_path, "copy") as node:
        reading = asyncio.ensure_future(client.read(Office.has_rung(), timeout=DEADLINE))
        await node.execute(Office.send(""), timeout=DEADLINE)
        await until(
            lambda: (
                reading.done()
                or f", epoch {node._runtime.first.agreed.epoch}), which" in client._link.dialer.all_reasons()
            ),
            "the refusal",
        )
        assert reading.cancel()


def test_a_copy_never_names_the_ancestors_of_its_original() -> None:
    agreed = Agreed({0: Office()}, {}, first=True)
    agreed.begin_again(NewEpoch(1, "a", cluster="b"))
    assert agreed.ancestors("b") == ("a",)
    assert agreed.ancestors("copy") == ()  # its nodes still replay the log of b
    agreed.begin_again(NewEpoch(2, paused=True, cluster="copy"))
    assert agreed.ancestors("copy") == ()


@pytest.mark.parametrize("flags", [[], ["--copy", "--replace"]])
def test_the_operator_must_say_whether_it_is_a_copy(flags: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["backup", "restore", __file__, "--to", "new", *flags]) == 2
    assert "exactly one of --replace" in capsys.readouterr().err
