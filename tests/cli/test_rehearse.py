"""``paxos inspect rehearse``, on the directory of a real node."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
import sys
import tempfile
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from typing_extensions import override

import paxos
from disk_machines import OnDisk
from nodes import DEADLINE, cluster, until
from paxos.cli import main
from paxos.node import shutdown_checksums

Rehearse = Callable[..., dict[str, Any]]


class BankV1(paxos.Replicated):
    total: int = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.total += amount
        return self.answer(amount)

    def answer(self, amount: int) -> int:
        return amount


class Bank(BankV1):
    versions = (1, 2)
    cents: int = 0

    def upgrade_from(self, old: BankV1) -> None:
        print("this line must not reach the report")
        self.cents = 100 * old.total


class FailsOnRealState(Bank):
    def upgrade_from(self, old: BankV1) -> None:
        if old.total:
            raise ValueError("too \x1b rich")


class Exits(Bank):
    def upgrade_from(self, old: BankV1) -> None:
        if old.total:
            sys.exit(0)


class ByChance(Bank):
    def upgrade_from(self, old: BankV1) -> None:
        self.cents = uuid.uuid4().int if old.total else 0


class NoCheckpoint(BankV1):
    @override
    def snapshot(self, writer: Any) -> None:
        raise KeyError("index")


class LosesNewState(Bank):
    @override
    def after_restore(self) -> None:
        self.cents //= 2


class Retired(BankV1):
    versions = (2,)


class OnlyNew(BankV1):
    versions = (2,)
    cents: int = 0


class NewField(BankV1):
    fee: int = 0


class OtherEarlyResult(BankV1):
    def answer(self, amount: int) -> int:
        return 0 if amount == 1 else amount


class OtherLastResult(BankV1):
    def answer(self, amount: int) -> int:
        return 0 if amount == 3 else amount


class OtherState(BankV1):
    def answer(self, amount: int) -> int:
        self.total += 1
        return amount


class LosesState(BankV1):
    @override
    def after_restore(self) -> None:
        self.total = 0


class Raises(BankV1):
    @override
    def after_restore(self) -> None:
        raise KeyError("index")


class NotesV1(OnDisk, paxos.Replicated):
    @paxos.command
    def add(self, text: str) -> int:
        return self.insert(text)


class Notes(NotesV1):
    versions = (1, 2)

    def upgrade_from(self, old: NotesV1) -> None:
        CONVERTED.append(self.select())


CONVERTED: list[list[object]] = []


async def _live(path: Path) -> None:
    kinds: Any = {"bank": BankV1, "notes": NotesV1}
    async with cluster(path, 1, machine=BankV1, mirror=False, kinds=kinds) as nodes:
        node = nodes[1]
        for amount, name in ((1, "one"), (3, "three")):
            await (await node.create_group(name, kind="bank", timeout=DEADLINE)).execute(BankV1.deposit(amount))
        await node.create_group("idle", kind="bank", timeout=DEADLINE)
        notes = await node.create_group("notes", kind="notes", timeout=DEADLINE)
        await notes.execute(NotesV1.add("a"))
        await notes.admin.checkpoint()
        await notes.execute(NotesV1.add("b"))
        await node.execute(BankV1.deposit(1), key="wrapped in a record")
        await until(lambda: not node._runtime.first.applier.machines.results.unrecorded, "the log has the checksums")
        await node.admin.checkpoint()
        await node.execute(BankV1.deposit(3))


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("rehearse")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutdown_checksums, "SAMPLES_NS", 10**12)  # a slow machine must not leave out the last sample
        asyncio.run(_live(path))
    return path / "1"


@pytest.fixture
def rehearse(original: Path, capsys: pytest.CaptureFixture[str]) -> Rehearse:
    def run(status: int, app: str, *arguments: str, directory: Path = original) -> dict[str, Any]:
        assert (
            main(["inspect", "rehearse", str(directory), "--app", f"{__name__}:{app}", "--json", *arguments]) == status
        )
        report: dict[str, Any] = json.loads(capsys.readouterr().out)
        return report

    return run


def test_right_code_passes_and_the_state_is_converted(rehearse: Rehearse) -> None:
    report = rehearse(0, "Bank")
    (group,) = report["groups"]
    assert (group["replayed"], group["compared"], group["problem"]) == (2, 2, None)
    assert group["samples"]
    assert (group["upgrade"]["old"], group["upgrade"]["new"]) == (1, 2)
    assert report["not_rehearsed"] == {"bank": 3, "notes": 1}
    assert rehearse(0, "BankV1")["groups"][0]["upgrade"] is None


@pytest.mark.parametrize(
    ("app", "problem"),
    [
        ("NewField", "differs from the schema"), ("FailsOnRealState", "cannot convert the state of version 1"),
        ("Retired", "version 1 of the rules"), ("Raises", "cannot restore checkpoint"),
        ("OtherState", "the contents of the state"), ("LosesState", "the contents of the state"),
        ("Exits", "SystemExit(0)"), ("ByChance", "two conversions"), ("NoCheckpoint", "cannot write a checkpoint"),
        ("LosesNewState", "gives back another state"),
    ],
)  # fmt: skip
def test_wrong_code_fails(rehearse: Rehearse, app: str, problem: str) -> None:
    assert problem in rehearse(1, app)["groups"][0]["problem"]


def test_the_first_range_that_differs_is_named(rehearse: Rehearse) -> None:
    (early,), (last,) = rehearse(1, "OtherEarlyResult")["groups"], rehearse(1, "OtherLastResult")["groups"]
    assert (early["compared"], last["compared"]) == (0, 1)
    assert early["difference"]["what"] == last["difference"]["what"] == "results"
    assert early["difference"]["with_values"] == last["difference"]["with_values"] == 1
    assert early["difference"]["last"] < last["difference"]["first"]


def test_each_group_of_a_kind_is_rehearsed(rehearse: Rehearse) -> None:
    groups = rehearse(1, "OtherLastResult", "--kind", "bank")["groups"]
    assert {each["group"]: each["problem"] is None for each in groups} == {"one": True, "three": False, "idle": True}
    assert rehearse(0, "OtherLastResult", "--group", "one")["not_rehearsed"] == {"": 1, "bank": 2, "notes": 1}
    assert "differs from the schema" in rehearse(1, "NewField", "--group", "idle")["groups"][0]["problem"]


def test_a_state_on_disk_gets_a_temporary_folder_and_nothing_changes(
    rehearse: Rehearse, original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def files() -> dict[Path, tuple[int, int]]:
        return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in [original, *original.rglob("*")]}

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = files()
    CONVERTED.clear()
    assert rehearse(0, "Notes", "--kind", "notes")["groups"][0]["compared"] == 2
    assert CONVERTED == [["a", "b"]] * 2
    assert files() == before
    assert not list(tmp_path.iterdir())


@pytest.mark.proof
def test_an_upgrade_in_the_log_retired_code_and_a_restored_backup(
    rehearse: Rehearse, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def live() -> None:
        async with cluster(tmp_path, 1, machine=BankV1, mirror=False) as nodes:
            await nodes[1].execute(BankV1.deposit(1))
            await nodes[1].admin.backup(tmp_path / "backup")
        async with cluster(tmp_path, 1, machine=Bank, mirror=False) as nodes:
            assert await nodes[1].admin.upgrade() == 2
            await nodes[1].admin.checkpoint()
            await nodes[1].execute(Bank.deposit(2))

    asyncio.run(live())
    assert (
        main(
            ["backup", "restore", str(tmp_path / "backup"), "--to", str(tmp_path / "new"), "--cluster", "1=127.0.0.1:1"]
        )
        == 0
    )
    capsys.readouterr()
    assert rehearse(0, "Bank", directory=tmp_path / "1")["groups"][0]["compared"] == 2
    assert rehearse(0, "OnlyNew", directory=tmp_path / "1")["groups"][0]["compared"] == 1
    assert "version 2" in rehearse(1, "BankV1", directory=tmp_path / "1")["groups"][0]["problem"]
    (restored,) = [each.parent for each in (tmp_path / "new").rglob("log")]
    assert rehearse(3, "Bank", directory=restored)["groups"][0]["upgrade"]["new"] == 2


def test_a_rehearsal_that_compares_nothing_does_not_pass(rehearse: Rehearse) -> None:
    assert rehearse(3, "Bank", "--group", "idle")["verdict"] == "not compared"
    (group,) = rehearse(3, "OtherLastResult", "--results-revision", "1")["groups"]
    assert (group["replayed"], group["compared"], group["other_revisions"]) == (2, 0, [0])


@pytest.mark.parametrize(
    ("app", "options", "words"),
    [
        ("Bank", "--kind bank", ["from version 1 to 2", "in all 3 groups", "checkpoints of group 'idle'", "PASSED"]),
        ("OtherLastResult", "", ["the first group: the results of instances", "cannot say which value", "FAILED"]),
        ("FailsOnRealState", "", ["too \\x1b rich"]),
        ("Bank", "--results-revision 1", ["2 in the first group", "--results-revision 0", "NOT COMPARED"]),
    ],
)
def test_the_text(original: Path, capsys: pytest.CaptureFixture[str], app: str, options: str, words: list[str]) -> None:
    main(["inspect", "rehearse", str(original), "--app", f"{__name__}:{app}", *options.split()])
    told = capsys.readouterr().out
    assert [word for word in words if word not in told] == [], told


@pytest.mark.parametrize("options", [[], ["--group", "three"]])
def test_the_advised_history_has_the_command_that_differs(
    original: Path, capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    assert main(["inspect", "rehearse", str(original), "--app", f"{__name__}:OtherLastResult", *options]) == 1
    (advice,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("`paxos inspect history")]
    assert f"--app {__name__}:OtherLastResult" in advice, "arguments of the user's classes need it"
    assert main(shlex.split(advice.split("`")[1])[1:]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert line.endswith("deposit(amount=3)")


def test_bad_input_is_no_verdict_on_the_code(
    original: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    damaged = shutil.copytree(original, tmp_path / "damaged")
    for path in damaged.glob("checkpoints/0*"):
        if "manifest" not in path.name:
            path.write_bytes(bytes(path.stat().st_size))
    for directory, options, words in [
        (original, "--group tree", "Is 'three' meant?"), (original, "--kind shop", "'bank', 'notes'"),
        (original, "--kind bank --group one", "either"), (original, "--app nowhere:Bank", "cannot be imported"),
        (tmp_path, "", "not a data directory"), (damaged, "", "checkpoint"),
    ]:  # fmt: skip
        assert main(["inspect", "rehearse", str(directory), "--app", f"{__name__}:Bank", *options.split()]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert words in line


@pytest.mark.parametrize(
    ("command", "option"),
    [("rehearse", "--kind KIND"), ("state --path", "--group NAME"), ("history --path", "--group NAME")],
)
def test_the_class_of_a_kind_at_the_first_group_gets_the_missing_option(
    original: Path, command: str, option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["inspect", *command.split(), str(original), "--app", f"{__name__}:NewField"]
    assert main(words) == 1
    assert f"add {option}" in "".join(capsys.readouterr())
    assert main([*words, "--group", "one"]) == 1
    assert f"add {option}" not in "".join(capsys.readouterr())
