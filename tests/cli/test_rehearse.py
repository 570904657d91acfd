"""``paxos inspect rehearse``, on the data of a real node."""

import asyncio
import json
import os
import shlex
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, override

import pytest

import paxos
from commands import complaint, printed, session, shows
from disk_machines import Table
from failing import Sum
from nodes import DEADLINE, book, cluster, until
from paxos.cli import main
from paxos.node.checks import shutdown_checksums

pytestmark = pytest.mark.slow

Rehearse = Callable[..., dict[str, Any]]


def fault() -> str | None:
    """Stands for an installed library."""
    return os.environ.get("FAULT")


@dataclass
class Entry:
    teller: str


class OldBank(paxos.Replicated):
    entries: paxos.Table[int, Entry]
    total: int = 0
    notes: paxos.Table[str, int | None]

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.total += amount
        self.entries.update({amount: Entry("ann"), -amount: Entry("ann")})
        self.notes["too \x1b rich"] = None
        return amount


class OldTill(Sum):
    def apply(self, instance: int, value: bytes) -> int:
        amount = int(value)
        self.total += amount + (fault() == "state")
        if fault() == "prints":
            print("this line must not reach the report")
        if fault() == "exits":
            sys.exit(0)
        return 0 if fault() == f"result {amount}" else amount

    def digest(self) -> str:
        return str(self.total)

    def restore(self, reader: Any) -> None:
        super().restore(reader)
        if fault() == f"loses {self.paxos.version}":
            self.total = 0


class Till(OldTill):
    versions = (1, 2)


class Bank(OldBank):
    cents: int = 0


class FailsOnRealState(Bank):
    notes: paxos.Table[str, int]


class HasDuplicates(Bank):
    by_teller = paxos.Index[Entry]("entries", "teller", unique=True)


class HasAnotherType(OldBank):
    total: str = ""


class Wider(Bank):
    notes: paxos.Table[str, int | str | None]

    @paxos.command
    def note(self) -> None:
        self.notes["new"] = "a text"


class DropsTheTotal(paxos.Replicated):
    @paxos.command
    def deposit(self, amount: int) -> None: ...


class Notes(Table):
    @override
    def snapshot(self, writer: Any) -> None:
        if fault() == "unwritten":
            raise KeyError("index")
        super().snapshot(writer)

    @override
    def restore(self, reader: Any) -> None:
        if fault() == "raises":
            raise KeyError("index")
        super().restore(reader)


async def _live(path: Path) -> None:
    kinds: Any = {"bank": OldTill, "notes": Notes}
    async with cluster(path, 1, machine=OldTill, mirror=False, kinds=kinds) as nodes:
        node = nodes[1]
        for amount, name in ((1, "one"), (3, "three")):
            await (await node.create_group(name, kind="bank", timeout=DEADLINE)).execute(b"%d" % amount)
        await node.create_group("idle", kind="bank", timeout=DEADLINE)
        notes = await node.create_group("notes", kind="notes", timeout=DEADLINE)
        await notes.execute(b"a")
        await notes.admin.checkpoint()
        await notes.execute(b"b")
        await node.execute(b"1", key="wrapped in a record")
        await until(lambda: not node._runtime.first.applier.machines.results.unrecorded, "the log has the checksums")
        await node.admin.checkpoint()
        await node.execute(b"3")


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("rehearse")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutdown_checksums, "DIGESTS_NS", 10**12)  # a slow machine must not leave out the last digest
        asyncio.run(_live(path))
    return path / "1"


@pytest.fixture
def app_with_fault(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], str]:
    """Takes the name of a class, which a fault may follow. Returns the value for --app."""

    def app(text: str) -> str:
        name, _, fault = text.partition(" ")
        monkeypatch.setenv("FAULT", fault)
        return f"{__name__}:{name}"

    return app


@pytest.fixture
def rehearse(original: Path, app_with_fault: Any) -> Rehearse:
    def run(status: int, app: str, *arguments: str, place: Sequence[str] = ("--path", str(original))) -> dict[str, Any]:
        return json.loads(
            printed(status, "inspect", "rehearse", *place, "--app", app_with_fault(app), "--json", *arguments)
        )

    return run


def test_right_code_passes_and_the_state_is_taken_over(rehearse: Rehearse) -> None:
    report = rehearse(0, "Till prints")
    (group,) = report["groups"]
    assert (group["replayed"], group["compared"], group["problem"]) == (2, 2, None)
    assert group["digests"]
    assert (group["upgrade"]["old"], group["upgrade"]["new"]) == (1, 2)
    assert report["not_rehearsed"] == {"bank": 3, "notes": 1}
    assert rehearse(0, "OldTill")["groups"][0]["upgrade"] is None


@pytest.mark.parametrize(
    ("app", "problem"),
    [
        ("Till state", "the contents of the state"), ("Till exits", "SystemExit(0)"),
        ("Till loses 1", "the contents of the state"), ("Till loses 2", "gives back another state"),
    ],
)  # fmt: skip
def test_wrong_code_fails(rehearse: Rehearse, app: str, problem: str) -> None:
    assert problem in rehearse(1, app)["groups"][0]["problem"]


@pytest.mark.parametrize(
    ("app", "problem"),
    [("Notes raises", "cannot restore checkpoint"), ("Notes unwritten", "cannot write a checkpoint")],
)
def test_wrong_snapshots_fail(rehearse: Rehearse, app: str, problem: str) -> None:
    assert problem in rehearse(1, app, "--kind", "notes")["groups"][0]["problem"]


def test_the_first_range_that_differs_is_named(rehearse: Rehearse) -> None:
    (early,), (last,) = rehearse(1, "Till result 1")["groups"], rehearse(1, "Till result 3")["groups"]
    assert (early["compared"], last["compared"]) == (0, 1)
    assert early["difference"]["what"] == last["difference"]["what"] == "results"
    assert early["difference"]["with_values"] == last["difference"]["with_values"] == 1
    assert early["difference"]["last"] < last["difference"]["first"]


def test_each_group_of_a_kind_is_rehearsed(rehearse: Rehearse) -> None:
    groups = rehearse(1, "Till result 3", "--kind", "bank")["groups"]
    assert {each["group"]: each["problem"] is None for each in groups} == {"one": True, "three": False, "idle": True}
    assert rehearse(0, "Till result 3", "--group", "one")["not_rehearsed"] == {"": 1, "bank": 2, "notes": 1}


def test_a_state_on_disk_gets_a_temporary_folder_and_nothing_changes(
    rehearse: Rehearse,
    original: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def files() -> dict[Path, tuple[int, int]]:
        return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in [original, *original.rglob("*")]}

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = files()
    assert rehearse(0, "Notes", "--kind", "notes")["groups"][0]["compared"] == 2
    assert files() == before
    assert not list(tmp_path.iterdir())


def test_a_typed_class_gets_the_verdict_of_a_node_at_each_location(rehearse: Rehearse, tmp_path: Path) -> None:
    def opened(code: Any) -> paxos.SyncNode:
        kinds = {"bank": code}
        return paxos.SyncNode.open(
            tmp_path / "1", node_id=1, cluster=nodes, state_machine=code, kinds=kinds, serve=at[1]
        )

    def found(status: int, app: str, place: list[str], field: str) -> list[Any]:
        return [rehearse(status, app, *more, place=place)["groups"][0][field] for more in ([], ["--kind", "bank"])]

    def check_place(place: list[str]) -> None:
        assert found(0, "OldBank", place, "is_new_class") == [False, False]
        assert found(0, "Bank", place, "is_new_class") == [True, True]
        for app, words in violations.items():
            assert all(words in each for each in found(1, app, place, "problem"))

    violations = {
        "DropsTheTotal": "lacks the stored names", "HasAnotherType": "cannot become `str`",
        "FailsOnRealState": "would not fit", "HasDuplicates": "by_teller cannot be built",
    }  # fmt: skip
    nodes, at = book(1), ["--at", f"unix:{tmp_path}/socket"]
    backup, path = ["--backup", str(tmp_path / "backup")], ["--path", str(tmp_path / "1")]
    with opened(OldBank) as node:
        groups = node, node.create_group("a", kind="bank", timeout=DEADLINE)
        for amount in (1, 2):
            if amount == 2:
                node.admin.backup(backup[1])
            for group in groups:
                group.execute(OldBank.deposit(amount))
        check_place(at)
    check_place(backup)
    check_place(path)
    assert "too \\x1b rich" in printed(1, "inspect", "rehearse", *path, "--app", f"{__name__}:FailsOnRealState")
    with opened(Wider) as node:
        for group in node, node.group("a"):
            group.execute(Wider.note(), timeout=DEADLINE)
    assert found(0, "OldBank", path, "problem") == [None, None]  # a rollback is never refused
    assert all("a text" in each for each in found(1, "Bank", path, "problem"))
    with opened(OldBank) as node:
        node.wait_ready(DEADLINE)
    for app in "HasAnotherType", "FailsOnRealState", "HasDuplicates":
        (problem, _), words = found(1, app, path, "problem"), violations[app]
        with pytest.raises(paxos.SchemaDiffers, match=words), opened(globals()[app]) as node:
            node.wait_ready(DEADLINE)
        assert words in problem
        assert words in found(1, app, path, "problem")[0]  # although the class may be recorded now


def test_a_rehearsal_that_compares_nothing_does_not_pass(rehearse: Rehearse) -> None:
    assert rehearse(3, "Till", "--group", "idle")["verdict"] == "not compared"
    (group,) = rehearse(3, "Till result 3", "--results-revision", "1")["groups"]
    assert (group["replayed"], group["compared"], group["other_revisions"]) == (2, 0, [0])


def test_the_text(original: Path, app_with_fault: Any) -> None:
    command = f"inspect rehearse --path {original} --app {app_with_fault('Till result 3')}"
    session(f"""
        $ {command}  # 1
        the main state machine: the results of instances ~ to ~ differ from those that the old code has computed
        The replay of the main state machine began with a new object.
        The instances ~ to ~ share one checksum, so the log cannot say which value differs. Replayed instances with values ...
        `paxos inspect history --app ~:Till --path ~/1 --from ~ --to ~` shows the values.
        The cause may also be an installed library or a setting: see `paxos help repair`.
        groups: 1; instances with values replayed: 2
        found equal: the results of 1 instances, and ~ digests of the state
        groups not rehearsed (see --kind and --group): 3 of kind 'bank', 1 of kind 'notes'
        code: Till in ~/test_rehearse.py
        FAILED
        $ {command} --kind bank --results-revision 1  # 3
        groups: 3; instances with values replayed: 2
        found equal: the results of 0 instances, and 0 digests of the state
        instances not compared, because no checksum covers them: 1 in group 'one', 1 in group 'three'
        no values to replay after the checkpoints of group 'idle'
        the log has checksums of another revision: --results-revision 0 compares them
        the upgrade from version 1 to 2 takes ~ s in group ~, and ~ s in all 3 groups
        groups not rehearsed (see --kind and --group): the main state machine, 1 of kind 'notes'
        code: Till in ~/test_rehearse.py
        NOT COMPARED: nothing has failed, but no result could be compared
        $ {command} --group one --app {__name__}:OldTill
        groups: 1; instances with values replayed: 1
        found equal: the results of 1 instances, and ~ digests of the state
        no upgrade: this code is in force
        groups not rehearsed (see --kind and --group): the main state machine, 2 of kind 'bank', 1 of kind 'notes'
        code: OldTill in ~/test_rehearse.py
        PASSED
    """)


@pytest.mark.parametrize("options", [[], ["--group", "three"]])
def test_the_advised_history_has_the_command_that_differs(
    original: Path, app_with_fault: Any, options: list[str]
) -> None:
    told = printed(1, "inspect", "rehearse", "--path", original, "--app", app_with_fault("Till result 3"), *options)
    (advice,) = [line for line in told.splitlines() if line.startswith("`paxos inspect history")]
    shows(printed(0, *shlex.split(advice.split("`")[1])[1:]), '...Z  "3"')


def test_bad_input_is_no_verdict_on_the_code(original: Path, tmp_path: Path) -> None:
    corrupt = shutil.copytree(original, tmp_path / "corrupt")
    for path in corrupt.glob("checkpoints/0*"):
        if "manifest" not in path.name:
            path.write_bytes(bytes(path.stat().st_size))
    for directory, options, words in [
        (original, "--group tree", "Is 'three' meant?"), (original, "--kind shop", "'bank', 'notes'"),
        (original, "--kind bank --group one", "either"), (original, "--app nowhere:Till", "cannot be imported"),
        (tmp_path, "", "not a data directory"), (corrupt, "", "checkpoint"),
    ]:  # fmt: skip
        assert words in complaint(
            2, "inspect", "rehearse", "--path", directory, "--app", f"{__name__}:Till", *options.split()
        )


@pytest.mark.parametrize(
    ("command", "option"),
    [("rehearse --path", "--kind KIND"), ("state --path", "--group NAME"), ("history --path", "--group NAME")],
)
def test_the_class_of_a_kind_at_the_first_group_gets_the_missing_option(
    original: Path, command: str, option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["inspect", *command.split(), str(original), "--app", f"{__name__}:Bank"]
    assert main(words) == 1
    assert f"add {option}" in "".join(capsys.readouterr())
    assert main([*words, "--group", "one"]) == 1
    assert f"add {option}" not in "".join(capsys.readouterr())
