"""A release is a restart: in a cluster, and in the daily loop of a developer (rule 84)."""

import asyncio
import contextlib
import itertools
import shutil
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import printed
from failing import Failing, Sum, copied, fill
from marks import long_cases
from nodes import DEADLINE, book
from paxos.recipes import Counter
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

BANK = """
import paxos

class Bank(paxos.Replicated):
    total: int = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.total += amount - {fee}
        return self.total

    @paxos.query
    def get(self, name: str = "total") -> int:
        return getattr(self, name)
{more}
"""
LIMIT = """
    limit: int = 9

    @paxos.command
    def set_limit(self, limit: int) -> None:
        self.limit = limit
"""
NARROW = """
    notes: paxos.Table[int, int]

    @paxos.command
    def note(self, note: int | None) -> None:
        self.notes[0] = note
"""
WIDE = NARROW.replace("int]", "int | None]")
TIMER = """
    ticks: int = 0
    at: float = 0.0

    def wake_at(self):
        return self.at

    def wake(self):
        self.ticks, self.at = self.ticks + 1, self.paxos.steady + 0.02
"""
Release = Callable[..., Any]
_numbers = itertools.count()
both_kinds = pytest.mark.parametrize("kind", ["", *long_cases("bank")])


@pytest.fixture
def release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Release]:
    """Makes a release of the bank in a module of its own."""
    names: list[str] = []

    def make(fee: int = 0, more: str = "") -> Any:
        names.append(name := f"bank{next(_numbers)}")
        (folder := tmp_path / name).mkdir()
        (folder / f"{name}.py").write_text(BANK.format(fee=fee, more=more))
        monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
        return __import__(name).Bank

    yield make
    for name in names:
        del sys.modules[name]


class Service:
    """A simulated cluster whose bank is the first group, or the group "a" of a kind."""

    def __init__(self, world: SimCluster, kind: str) -> None:
        self.world, self.kind = world, kind

    def at(self, node: int) -> Any:
        return self.world.node(node).group("a") if self.kind else self.world.node(node)

    async def deploy(self, code: Any, *nodes: int) -> None:
        for node in nodes or (1, 2, 3):
            await (self.world.deploy(node, kinds={self.kind: code}) if self.kind else self.world.deploy(node, code))

    async def roll(self, code: Any, *nodes: int) -> None:
        for node in nodes or (1, 2, 3):
            await self.deploy(code, node)
            await self.world.node(node).wait_ready(timeout=30)

    async def close(self) -> None:
        for node in self.world.nodes:
            await node.close()

    async def everywhere(self, query: Any) -> set[int]:
        return {await self.at(node + 1).read(query, timeout=30) for node in range(len(self.world.nodes))}


def play(story: Callable[[Service], Coroutine[Any, Any, None]], code: Any, kind: str = "", **options: Any) -> None:
    async def whole(world: SimCluster) -> None:
        if kind:
            await world.node(1).create_group("a", kind=kind)
        await story(Service(world, kind))

    with SimCluster(None if kind else code, kinds={kind: code} if kind else None, **options) as world:
        world.cluster.may_raise += (paxos.UnknownVersion,)
        world.run(whole(world))


# -- node by node


@both_kinds
@pytest.mark.parametrize("seed", [0, *long_cases(*range(1, 6))])
def test_a_rolling_deployment_under_load_changes_no_acknowledged_result(release: Release, kind: str, seed: int) -> None:
    old, withdrawn, new = release(), release(5, WIDE), release(1, LIMIT)
    totals, ended = [0], asyncio.Event()

    async def write(bank: Service) -> None:
        while not ended.is_set():
            with contextlib.suppress(paxos.NotAvailable, paxos.OutcomeUnknown, paxos.NodeClosed, paxos.UnknownGroup):
                node = bank.world.random.randint(1, 3)
                totals.append(await bank.at(node).execute(new.deposit(10), key=str(len(totals))))
            await bank.world.sleep(0.1)

    async def story(bank: Service) -> None:
        writer = asyncio.create_task(write(bank))
        for code, node in itertools.product((withdrawn, old, new), (1, 2, 3)):
            await bank.world.sleep(0.5)
            await bank.roll(code, node)
        ended.set()
        await writer
        totals.append(await bank.at(1).execute(new.deposit(10), key=str(len(totals))))
        assert {after - before for before, after in itertools.pairwise(totals)} == {10, 5, 9}
        assert (await bank.everywhere(new.get()), await bank.everywhere(new.get("limit"))) == ({totals[-1]}, {9})

    play(story, old, kind, seed=seed)


@pytest.mark.parametrize("kind", ["", "bank"])
def test_the_previous_build_starts_and_keeps_the_newer_values(release: Release, kind: str) -> None:
    old, new = release(), release(1, LIMIT)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.roll(new)
        assert await bank.at(1).execute_many([new.set_limit(5), new.deposit(3)]) == [None, 9]
        for node in (1, 2, 3):  # without a close, and without a node that could help
            await bank.world.crash(node)
        await bank.deploy(old)
        assert await bank.at(3).execute(old.deposit(1), timeout=30) == 10
        for node in (1, 2, 3):
            await bank.at(node).admin.checkpoint()
        await bank.roll(new)
        assert (await bank.everywhere(old.get()), await bank.everywhere(old.get("limit"))) == ({10}, {5})

    play(story, old, kind)


# -- all nodes at once


@both_kinds
def test_a_lone_node_in_production_refuses_code_that_would_lose_a_value(release: Release, kind: str) -> None:
    old = release(0, LIMIT + WIDE)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.note(None))
        await bank.close()
        with pytest.raises(paxos.SchemaDiffers, match="limit"):
            await bank.deploy(release(0, WIDE), 1)
        with pytest.raises(paxos.SchemaDiffers, match=r"stored data refuse.*notes"):
            await bank.deploy(release(0, LIMIT + NARROW), 1)
        await bank.deploy(old, 1)
        await bank.at(1).execute(old.note(1))
        await bank.close()
        await bank.deploy(release(1, LIMIT + NARROW), 1)
        assert await bank.at(1).execute(old.deposit(7)) == 6

    play(story, old, kind, nodes=1)


@pytest.mark.parametrize("kind", ["", "bank"])
@pytest.mark.parametrize("nodes", [1, *long_cases(3)])
@pytest.mark.parametrize("seed", [0, *long_cases(*range(1, 8))])
def test_edit_stop_and_start_need_nothing_more(release: Release, kind: str, nodes: int, seed: int) -> None:
    codes = [release(0, TIMER), release(1, TIMER + LIMIT), release(2, TIMER + LIMIT)]

    async def story(bank: Service) -> None:
        total = await bank.at(1).execute(codes[0].deposit(7))
        for fee in (1, 2):
            await bank.world.sleep(bank.world.random.random())
            ticks = await bank.at(1).read(codes[0].get("ticks"))
            await bank.close()
            closed = bank.world.now
            await bank.deploy(codes[fee], *range(1, nodes + 1))
            assert bank.world.now < closed + 20, "no open waits for its time limit"
            await bank.world.sleep(0 if nodes == 1 else 10)
            assert await bank.everywhere(codes[0].get()) == {total}
            assert await bank.at(1).execute(codes[0].deposit(10)) == (total := total + 10 - fee)
            assert await bank.at(1).read(codes[0].get("ticks")) >= ticks

    play(story, codes[0], kind, nodes=nodes, seed=seed)


@pytest.mark.parametrize("nodes", [3, 5])
def test_new_code_applies_the_timers_that_a_leader_has_left_unchosen(release: Release, nodes: int) -> None:
    async def story(bank: Service) -> None:
        await bank.world.sleep(0.1)
        *others, leader = sorted(bank.world.nodes, key=lambda node: node._runtime.first.leads())
        await asyncio.gather(*(node.close() for node in others))
        await bank.world.sleep(0.3)
        await leader.close()
        await bank.deploy(new := release(1, TIMER + LIMIT), *range(1, nodes + 1))
        await bank.world.sleep(3)
        assert await bank.at(1).execute(new.deposit(10)) == 9

    play(story, release(0, TIMER.replace("0.02", "0.001")), nodes=nodes)


def test_a_due_timer_runs_with_the_new_code(release: Release) -> None:
    old = release(0, more := "    rows: paxos.Table[int, int]" + TIMER)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(10))
        await bank.close()
        await bank.world.sleep(0.1)
        await bank.deploy(new := release(1, more + LIMIT), 1)
        assert await bank.at(1).execute(new.deposit(10)) == 19

    play(story, old, "bank", nodes=1)


@pytest.mark.parametrize(("waited", "timestamps"), [(0.5, 1), (2.5, 0)])
def test_a_close_writes_no_timestamp_shortly_before_a_timer(release: Release, waited: float, timestamps: int) -> None:
    async def story(bank: Service) -> None:
        await bank.world.sleep(waited)
        runtime = bank.at(1)._runtime
        before = runtime.first.engine.submitted()
        runtime.settle()
        assert runtime.first.engine.submitted() - before == timestamps

    play(story, release(0, TIMER.replace("0.02", "3")), nodes=1, check_results=False)


@pytest.mark.long
@pytest.mark.processes
def test_a_script_that_does_not_close_its_node_can_be_edited(tmp_path: Path) -> None:
    main = f"""
import atexit, threading
def refuse(thread): raise RuntimeError("since Python 3.12, no thread starts at the exit")
atexit.register(setattr, threading.Thread, "start", refuse)
atexit.register(lambda: print(node.execute(Bank.deposit(10), timeout={DEADLINE})))
node = paxos.SyncNode.open("data", node_id=1, cluster={book(1)}, state_machine=Bank, serve="unix:socket")
"""
    for fee, total in [(0, 10), (1, 19)]:
        (tmp_path / "script.py").write_text(BANK.format(fee=fee, more=main))
        ended = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert (ended.stdout, "Traceback" in ended.stderr) == (f"{total}\n", False), ended.stderr


def test_a_node_works_on_after_the_main_thread_has_ended(tmp_path: Path) -> None:
    main = f"""
import threading
node = paxos.SyncNode.open("data", node_id=1, cluster={book(1)}, state_machine=Bank, mirror=False)
def work():
    threading.main_thread().join()
    total = node.execute(Bank.deposit(10), timeout={DEADLINE})
    node.admin.checkpoint()
    print(total)
threading.Thread(target=work).start()
"""
    (tmp_path / "script.py").write_text(BANK.format(fee=0, more=main))
    ended = subprocess.run([sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ended.stdout, "Traceback" in ended.stderr) == ("10\n", False), ended.stderr


@both_kinds
def test_a_new_class_does_not_wait_for_an_absent_member(release: Release, kind: str) -> None:
    old, new = release(), release(1, LIMIT)

    async def story(bank: Service) -> None:
        await bank.at(1).execute(old.deposit(7))
        await bank.world.sleep(1)
        await bank.close()
        await bank.deploy(new, 1, 2)
        await bank.world.sleep(0.01)
        write = bank.at(1).propose(new.deposit(10), timeout=30)
        reads = [bank.at(2).read(new.get("limit"), consistency=each, timeout=30) for each in ("stale", "linearizable")]
        assert await asyncio.gather(write, *reads) == [16, 9, 9]

    # A schema step overtakes only the calls that Python has got, and the engine gives it at most `batch_bytes` of them.
    play(story, old, kind, tuning=paxos.Tuning(batch_bytes=4096))


@pytest.mark.parametrize("freed", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_group_that_lacks_the_new_class_holds_no_log(
    release: Release, monkeypatch: pytest.MonkeyPatch, freed: bool
) -> None:
    """The group has moved away before the deployment. So on this node, it never gets the new class."""
    old, new = release(), release(1, LIMIT)
    if not freed:  # as if the new voters could make no checkpoint
        monkeypatch.setattr("paxos.node.cluster.moved_groups.MovedGroups.may_free", lambda self, group: False)

    async def story(sim: Failing) -> None:
        for node in (1, 2, 3):
            await sim.deploy(node, kinds={"bank": old})
        await sim.node(1).create_group("a", kind="bank", voters=[1, 2, 3])
        await sim.at(1, "a").execute(old.deposit(7))
        await sim.at(1, "a").admin.checkpoint()
        with monkeypatch.context() as patch:  # the node ends before it frees the group
            patch.setattr("paxos.node.cluster.groups.Groups.free_moved", lambda self: None)
            await sim.node(2).admin.set_voters("a", [2, 3])
            await sim.crash(1)
        for node in (2, 3):
            await sim.node(node).close()
        for node in (1, 2, 3):
            await sim.deploy(node, kinds={"bank": new})
        assert await sim.at(2, "a").execute(new.deposit(10), timeout=30) == 16
        await fill(sim, "", 2.5)
        assert not copied(sim, 1)  # a checkpoint needs no code
        await sim.node(2).admin.set_voters("a", [1, 2, 3])
        assert await sim.at(1, "a").read(new.get(), timeout=30) == 16

    with Failing(Sum) as sim:
        sim.run(story(sim))


@both_kinds
@pytest.mark.parametrize("since_checkpoint", ["all", "value", "timer"])
def test_after_a_kill_new_code_keeps_all_acknowledged_writes(
    release: Release, kind: str, since_checkpoint: str
) -> None:
    more = TIMER * (since_checkpoint == "timer")
    old = release(0, more)

    async def story(bank: Service) -> None:
        total = await bank.at(1).execute(old.deposit(7))
        for node in () if since_checkpoint == "all" else (1, 2, 3):
            await bank.at(node).read(old.get())
            await bank.at(node).admin.checkpoint()
        if since_checkpoint == "value":
            total = await bank.at(1).execute(old.deposit(7))
        await bank.world.sleep(0.1 if more else 0)
        for node in (1, 2, 3):
            await bank.world.crash(node)
        await bank.deploy(release(1, more + LIMIT))
        await bank.world.sleep(5)
        assert await bank.everywhere(old.get()) == {total}
        assert await bank.at(1).execute(old.deposit(7)) == total + 6

    play(story, old, kind)


@both_kinds
def test_a_killed_node_without_the_code_catches_up(release: Release, kind: str) -> None:
    old = release()

    async def story(bank: Service) -> None:
        await bank.at(3).execute(old.deposit(7))
        await bank.world.crash(3)
        await bank.at(1).execute(old.deposit(7))
        await bank.close()
        await bank.deploy(release(1, LIMIT))
        await bank.world.sleep(10)
        assert await bank.at(3).execute(old.deposit(7)) == 20

    play(story, old, kind)


# -- the daily loop


@contextlib.contextmanager
def opened(path: Path, code: Any, kind: str) -> Iterator[Any]:
    given: dict[str, Any] = {"kinds": {kind: code}} if kind else {"state_machine": code}
    with paxos.SyncNode.open(path, node_id=1, cluster=book(1), **given) as node:
        yield node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node


@both_kinds
@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_killed_single_node_goes_on_with_edited_code(
    release: Release, tmp_path: Path, kind: str, checkpoint: bool
) -> None:
    old, new, killed = release(), release(1, LIMIT), tmp_path / "killed"
    with opened(tmp_path / "node", old, kind) as bank:
        bank.execute(old.deposit(7), timeout=DEADLINE)
        if checkpoint:
            bank.admin.checkpoint()
        bank.execute(old.deposit(7), timeout=DEADLINE)
        shutil.copytree(tmp_path / "node", killed)
    for total in 20, 26:
        with opened(killed, new, kind) as bank:
            assert bank.execute(new.deposit(7), timeout=DEADLINE) == total
            assert bank.status().alarms == {}


DRAFT = """
    from dataclasses import dataclass

    @dataclass
    class Article:
        title: str
        {field}

    articles: paxos.Table[int, Article]

    @paxos.command
    def post(self, *fields: object) -> str:
        self.articles[len(self.articles)] = self.Article("", *fields)
        return str([[*vars(each).values()][1:] for each in self.articles.values()])
"""


def post(path: Path, code: Any, kind: str, *fields: object) -> Any:
    """Runs a short script, which returns the draft field of all articles."""
    with opened(path / "node", code, kind) as blog:
        return blog.execute(code.post(*fields), timeout=DEADLINE)


@both_kinds
def test_a_developer_renames_a_draft_and_changes_the_branch(
    release: Release, tmp_path: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    main, words, length = (release(0, DRAFT.format(field=each)) for each in ("", "words: int = 0", "length: float = 0"))
    assert post(tmp_path, main, kind) == "[[]]"
    assert post(tmp_path, words, kind, 7) == "[[0], [7]]"
    assert "would refuse" not in caplog.text
    assert post(tmp_path, length, kind, 8) == "[[0], [0], [8]]"
    assert caplog.text.count("Article lacks the stored name words") == 1
    assert post(tmp_path, main, kind) == "[[], [], [], []]"
    assert post(tmp_path, words, kind, 9) == "[[0], [7], [0], [0], [9]]"


def test_a_drop_brings_no_warning_about_an_earlier_draft(
    release: Release, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for field in "words: int = 0", "length: float = 0":
        post(tmp_path, release(0, DRAFT.format(field=field)), "", 7)
    printed(0, "admin", "drop-data", "Bank.Article.length", "--path", tmp_path / "node", "--yes")
    caplog.clear()
    assert post(tmp_path, release(0, DRAFT.format(field="length: str = ''")), "", "a") == "[[''], [''], ['a']]"
    assert "would refuse" not in caplog.text


def test_a_developer_may_delete_the_rows_that_refuse_a_draft(release: Release, tmp_path: Path) -> None:
    old, new = (release(0, DRAFT.format(field=each)) for each in ("words: int", "length: float"))
    post(tmp_path, old, "", 7)
    with pytest.raises(paxos.SchemaDiffers, match="paxos admin drop-data TABLE --path DATA_DIRECTORY"):
        post(tmp_path, new, "", 8)
    printed(0, "admin", "drop-data", "articles", "--path", tmp_path / "node", "--yes")
    assert post(tmp_path, new, "", 8) == "[[8]]"


def test_a_refusal_names_only_the_class_that_does_not_fit(release: Release, tmp_path: Path) -> None:
    with opened(tmp_path / "node", {0: Counter, 1: release(0, LIMIT)}, "") as node:
        node.wait_ready(timeout=DEADLINE)
    retyped = {0: Counter, 1: release(0, "    limit: str = ''")}
    with pytest.raises(paxos.SchemaDiffers, match=r"^Bank does not fit"), opened(tmp_path / "node", retyped, ""):
        pass


@both_kinds
def test_a_refused_draft_does_not_hold_up_its_correction(release: Release, tmp_path: Path, kind: str) -> None:
    post(tmp_path, release(0, DRAFT.format(field="")), kind)
    for _ in range(2):
        with pytest.raises(paxos.SchemaDiffers, match="words"):
            post(tmp_path, release(0, DRAFT.format(field="words: int")), kind, 7)
    corrected = DRAFT.format(field="words: int = 1")
    with pytest.raises(paxos.SchemaDiffers, match="Give it a constant default"):
        post(tmp_path, release(0, corrected + "    n: int\n    def __init__(self): self.n = 0"), kind, 7)
    assert post(tmp_path, release(0, corrected), kind, 7) == "[[1], [7]]"
