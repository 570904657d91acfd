"""The tools read, check and recover a log of write sets without the user's class (rule 86)."""

import dataclasses
import datetime
import enum
import random
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, override

import pytest

import paxos
from leftovers import NOOP, Leftovers
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.group.checks.checksum_vote import ChecksumVote
from paxos.group.system.records import ValuePart
from paxos.node.checks import shutdown_checksums
from paxos.offline import Recovery, chosen_values, make_cluster
from paxos.offline.stopped_node import StoppedNode
from paxos.typed.tables.applied_state import AppliedState
from process_cluster import wait_until

Tool = Callable[..., str]


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


class Place(NamedTuple):
    row: int


@dataclasses.dataclass
class Order:
    size: Size
    place: Place
    tags: set[str]
    day: datetime.date = datetime.date(2026, 1, 2)


class Shop(paxos.Replicated):
    orders: paxos.Table[tuple[Size, int], Order]
    by_day = paxos.Index("orders", "day")
    notes: paxos.Table[str, str]
    due: float | None = None

    def __init__(self) -> None:
        self.notes["first"] = "x"

    @paxos.command
    def order(self, number: int, secret: str) -> Order:
        order = self.orders[Size.SMALL, number] = Order(Size.LARGE, Place(3), {"gift"})
        return order

    @paxos.command(raises=KeyError)
    def cancel(self, number: int) -> None:
        del self.orders[Size.SMALL, number]

    @paxos.command
    def note(self, name: str, text: str) -> int:
        self.notes[name] = text
        if not text:
            raise ValueError("no\n\x1b[2J")
        return len(self.notes)

    @paxos.command
    def tidy(self) -> None:
        self.due = 0.0

    @paxos.query
    def names(self) -> list[str]:
        return [*self.notes]

    @override
    def wake_at(self) -> float | None:
        return self.due

    @override
    def wake(self) -> None:
        self.notes.clear()
        self.due = None


def opened(path: Path, archive: Path | None = None) -> paxos.SyncNode:
    return paxos.SyncNode.open(
        path, node_id=1, cluster=book(1), state_machine=Shop, kinds={"shop": Shop}, archive=archive, max_value=2 << 20
    )


@pytest.fixture
def tool(capsys: pytest.CaptureFixture[str]) -> Tool:
    def call(*words: object, status: int = 0) -> str:
        capsys.readouterr()
        found, (out, err) = main(["inspect", *map(str, words)]), capsys.readouterr()
        assert found == status, out + err
        return out + err

    return call


def calls(tool: Tool, *words: object) -> list[str]:
    return [line.split("  ", 2)[-1] for line in tool("history", *words).splitlines()]


def test_the_history_has_names_outcomes_and_rows(tmp_path: Path, tool: Tool) -> None:
    with opened(data := tmp_path / "data", tmp_path / "archive") as node:
        node.execute(Shop.order(7, "password"), timeout=DEADLINE)
        with pytest.raises(paxos.PartialOutcome):
            node.execute_many([Shop.cancel(8), Shop.cancel(7)], timeout=DEADLINE)
        with pytest.raises(paxos.CommandFailed):
            node.execute(Shop.note("a", ""), timeout=DEADLINE)
        node.execute_many([Shop.note("a", "x" * 1000), Shop.note("a", "y" * 260)], timeout=DEADLINE)
        node.execute(Shop.tidy(), timeout=DEADLINE)
        wait_until(lambda: not node.read(Shop.names()), "the timer has run")
    rest = '"tags": ["gift"], "day": "2026-01-02"}'
    assert calls(tool, "--path", data) == [
        '(start) -> null; notes["first"] = "x"',
        f'order -> {{"size": "Size.LARGE", "place": [3], {rest}; '
        f'orders[["Size.SMALL", 7]] = {{"size": "Size.LARGE", "place": {{"row": 3}}, {rest}',
        "cancel raised KeyError: (<Size.SMALL: 1>, 8)",
        'cancel -> null; del orders[["Size.SMALL", 7]]',
        "note raised ValueError: no \\u001b[2J",
        'note -> 2; notes["a"] = "<overwritten>"',
        f'note -> 2; notes["a"] = "{"y" * 260}"',
        "tidy -> null; due = 0.0",
        "wake -> null; notes.clear(); due = null",
    ]
    assert tool("history", "--backup", tmp_path / "archive").startswith(tool("history", "--path", data))
    assert not any(b"password" in each.read_bytes() for each in data.glob("log/*.seg"))
    instance = tool("history", "--path", data, "--command", "cancel").partition(".")[0]
    assert re.search(r"write set \w+ on base \w+, calls=2.*\n.*the receipt", tool("log", data, "--instance", instance))
    with pytest.raises(paxos.ConfigError, match="changed rows and no calls"):
        chosen_values(data, 0)


def test_a_trial_needs_no_code_and_compares_the_rows(
    tmp_path: Path, tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    places = data, archive = tmp_path / "data", tmp_path / "archive"
    with opened(data, archive) as node:
        node.create_group("acme", kind="shop", timeout=DEADLINE).execute(Shop.note("a", "right"), timeout=DEADLINE)
        groups = node._runtime.groups.running.values()
        wait_until(lambda: not any(each.applier.machines.results.unrecorded for each in groups), "the checksums")
    with opened(shutil.copytree(data, tmp_path / "copy")) as node:
        node.admin.backup(tmp_path / "backup")
    assert tool("verify", "--trial", tmp_path / "backup").count("has succeeded") == 2
    for place in places:
        assert re.search(
            r"'acme'.* succeeded: nothing is wrong. Checksums confirm [1-9]", tool("verify", "--trial", place)
        )
    apply = AppliedState.apply_changes
    monkeypatch.setattr(
        AppliedState, "apply_changes", lambda state, data, emit: apply(state, data.replace(b"right", b"wrong"), emit)
    )
    for place in places:
        assert re.search("'acme' has failed: .* differ from those at", tool("verify", "--trial", place, status=1))


@pytest.mark.parametrize(
    ("options", "words"),
    [({}, r"(\d+) of \1 replayed instances\.\n"),
     ({"results_revision": 7}, r"0 of (\d+) .* \1 have no checksum to compare. Set results_revision=7,"),
     ({"check_results": False}, r"0 of (\d+) .*\. (The last )?\1 have no checksum.*check_results")],
)  # fmt: skip
def test_a_trial_says_why_instances_are_not_confirmed(
    tmp_path: Path, tool: Tool, options: dict[str, Any], words: str
) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Shop, **options) as node:
        node.execute(Shop.note("a", "b"), timeout=DEADLINE)
    assert re.search(f"succeeded: nothing is wrong. Checksums confirm {words}", tool("verify", "--trial", tmp_path))


def test_a_trial_says_that_the_last_writes_have_no_checksum_yet(
    tmp_path: Path, tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path / "data") as node:
        node.execute(Shop.note("a", "confirmed"), timeout=DEADLINE)
        wait_until(lambda: not node._runtime.first.applier.machines.results.unrecorded, "the checksums")
        monkeypatch.setattr(ChecksumVote, "_propose", lambda *_, ride: None)
        node.execute(Shop.note("a", "new"), timeout=DEADLINE)
    next(tmp_path.rglob(shutdown_checksums.FILE)).unlink()  # an archive does not have this file
    said = tool("verify", "--trial", tmp_path / "data")
    found = re.search(
        r"confirm ([1-9]\d*) of (\d+) replayed instances. The last (\d+) have no checksum. That is normal for new values",
        said,
    )
    assert found, said
    assert int(found[1]) + int(found[3]) == int(found[2])


@pytest.mark.parametrize(
    ("lost", "kept"),
    [(b"nothing is lost", "abcd"), (b"second", "a"), (ValuePart.PREFIX + b"\x01\0\0\0", "ab")],
    ids=["nothing", "a write set", "a part"],
)
def test_a_recovery_applies_no_write_set_without_its_base(tmp_path: Path, tool: Tool, lost: bytes, kept: str) -> None:
    """In one instance, the survivor has only the no-op of an earlier ballot."""
    with opened(tmp_path / "data") as node:
        for name, text in zip("abcd", ["x", "second", random.Random(1).randbytes(600_000).hex(), "x"], strict=True):
            node.execute(Shop.note(name, text), key=name, timeout=DEADLINE)
    with StoppedNode(tmp_path / "data") as stopped:
        values = {each.instance: each.value for each in stopped.records() if each.value is not None}
    hole = next((instance for instance, value in values.items() if lost in value.data), None)
    old = Leftovers(tmp_path / "old", 3, segment=4 << 20)
    for instance, value in values.items():
        is_kept = value.kind == "batch" and instance != hole
        old[3].accept(instance, (1, 1), (value.number, value.count, value.data) if is_kept else NOOP)
    old.close()
    with Recovery(old.dirs(3)) as recovery:
        new = Path(make_cluster(recovery, tmp_path / "new", [1]).directories[1])
    assert len(calls(tool, "--path", new, "--command", "note")) == len(kept), "the history has no void write set"
    with opened(new) as node:
        assert node.read(Shop.names(), timeout=DEADLINE) == [*kept, "first"]
        # The key of a void write set is still free.
        assert node.execute(Shop.note("d", "x"), key="d", timeout=DEADLINE) == len({*kept, "d", "first"})
    tool("verify", "--trial", new)
