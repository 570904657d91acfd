"""The trial before an upgrade, and what the operator hears."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import proofs
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.group.system.deploy.code_in_force import CodeInForce


class Prices(paxos.Replicated):
    prices: paxos.Table[int, int | None]

    @paxos.command
    def put(self, price: int | None) -> None:
        self.prices[0] = price


class WithReset(Prices):
    @paxos.command
    def reset(self) -> None:
        self.prices.clear()


class Narrow(Prices):
    prices: paxos.Table[int, int]


@pytest.fixture
def trials(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Has an entry for each trial in this process. Each scan counts as long."""
    found: list[object] = []
    real: Any = CodeInForce.try_switch
    monkeypatch.setattr(CodeInForce, "try_switch", lambda *arguments: found.append(arguments) or real(*arguments))
    monkeypatch.setattr("paxos.node.cluster.deploy.trials.NOTICEABLE_SECONDS", 0)
    return found


@contextlib.contextmanager
def deployed(path: Path, new: type, kind: str = "") -> Iterator[Any]:
    """Yields a node before its upgrade, and a group with two writes."""
    for code in Prices, new:
        given: dict[str, Any] = {"kinds": {kind: code}} if kind else {"state_machine": code}
        given |= {"serve": f"unix:{path}/s"}
        with paxos.SyncNode.open(path / "node", node_id=1, cluster=book(1), **given) as node:
            group = node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node
            group.execute(Prices.put(1), timeout=DEADLINE)
            if code is new:
                yield node, group


@pytest.mark.parametrize(("new", "count"), [(WithReset, 0), (Narrow, 1)])
def test_only_a_scan_of_rows_has_a_warning(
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
    assert said.count("writes will wait") == caplog.text.count("writes will wait") == count
    assert len(trials) == 1 or not count, "the upgrade reuses a long trial"


@pytest.mark.parametrize("kind", proofs("", "bank"))
def test_a_trial_sees_the_present_state(tmp_path: Path, kind: str) -> None:
    with deployed(tmp_path, Narrow, kind) as (node, group):
        group.execute(Prices.put(None), timeout=DEADLINE)
        with pytest.raises(paxos.VersionRefused, match=r"does not fit.*prices"):
            node.admin.upgrade(timeout=DEADLINE)
        group.execute(Prices.put(1), timeout=DEADLINE)
        assert node.admin.upgrade(kind=kind, timeout=DEADLINE) == 2
