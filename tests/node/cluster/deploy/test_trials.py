"""The trial before an upgrade: whether it runs, where it runs, and what the operator hears."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from marks import proofs
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.group.checkpoints import maker
from paxos.group.checkpoints.mirror import Mirror, OtherCode
from paxos.group.system.deploy.code_in_force import CodeInForce
from releases import follows


class Euros(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


@follows(Euros)
class WithReset(Euros):
    @paxos.command
    def reset(self) -> None:
        self.total = 0


@follows(Euros)
class Cents(Euros):
    @paxos.conversion(changes=["total"])
    def upgrade_from_1(self, old: Any) -> None:
        self.total = old.total * 100 + 0 // (old.total - 7)


@pytest.fixture
def trials(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Has an entry for each trial in this process. Each state counts as large, and each conversion as long."""
    found: list[object] = []
    real: Any = CodeInForce.try_upgrade
    monkeypatch.setattr(CodeInForce, "try_upgrade", lambda *arguments: found.append(real(*arguments)) or {})
    monkeypatch.setattr("paxos.node.cluster.deploy.trials.NOTICEABLE_SECONDS", 0)
    monkeypatch.setattr("paxos.node.cluster.deploy.deployment.CHECKPOINTS_PER_SECOND", 0)
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    return found


@contextlib.contextmanager
def deployed(path: Path, new: type, kind: str = "", *, mirror: bool = False) -> Iterator[Any]:
    """Yields a node before its upgrade, and a group with one euro in its checkpoint and one in its log."""
    for code in Euros, new:
        given: dict[str, Any] = {"kinds": {kind: code}} if kind else {"state_machine": code}
        given |= {"mirror": mirror and code is new, "serve": f"unix:{path}/s"}
        with paxos.SyncNode.open(path / "node", node_id=1, cluster=book(1), **given) as node:
            group = node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node
            group.execute(Euros.add(1), timeout=DEADLINE)
            if code is new:
                yield node, group


@pytest.mark.parametrize(("new", "count"), [(WithReset, 0), (Cents, 1)])
def test_only_a_conversion_has_a_trial_and_a_warning(
    tmp_path: Path,
    trials: list[object],
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    new: type,
    count: int,
) -> None:
    with deployed(tmp_path, new):
        assert main(["admin", "upgrade", "--at", f"unix:{tmp_path}/s"]) == 0
    said, _ = capsys.readouterr().out.split("version 2")
    assert said.count("writes will wait") == caplog.text.count("writes will wait") == len(trials) == count


@pytest.mark.processes
@pytest.mark.parametrize("kind", proofs("", "bank"))
def test_the_mirror_tries_the_present_state(tmp_path: Path, trials: list[object], kind: str) -> None:
    with deployed(tmp_path, Cents, kind, mirror=True) as (node, group):
        group.execute(Euros.add(5), timeout=DEADLINE)
        with pytest.raises(paxos.VersionRefused, match="ZeroDivisionError"):
            node.admin.upgrade(timeout=DEADLINE)
        group.execute(Euros.add(1), timeout=DEADLINE)
        node.admin.upgrade(timeout=DEADLINE)
        assert group.execute(Euros.add(0), timeout=DEADLINE) == 800
    assert not trials


def test_the_node_runs_the_trial_if_its_mirror_fails(
    tmp_path: Path, trials: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Mirror, "answer", answer := Mock(side_effect=OtherCode("bank.py")))
    with deployed(tmp_path, Cents, mirror=True) as (node, _):
        assert node.admin.upgrade(timeout=DEADLINE) == 2
        assert len(trials) == answer.call_count == 1
