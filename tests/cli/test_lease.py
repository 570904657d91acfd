"""``paxos admin lease``, and what the offline commands do with a shared lease."""

from pathlib import Path

import pytest

import paxos
from failing import Sum
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.offline import restore

pytestmark = pytest.mark.slow


def opened(path: Path, at: str) -> paxos.SyncNode:
    node = paxos.SyncNode.open(path, node_id=1, cluster=book(1), state_machine=Sum, kinds={"sum": Sum}, serve=at)
    node.wait_ready(DEADLINE)
    return node


def test_a_shared_lease_is_set_shown_and_restored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def run(*words: str, status: int = 0) -> str:
        assert main(list(words)) == status
        return "".join(capsys.readouterr())

    def lease(*words: str, status: int = 0) -> str:
        return run("admin", "lease", *words, "--at", at, status=status)

    at = book(1)[1]
    with opened(tmp_path / "old", at) as node:
        node.create_group("shop", kind="sum", timeout=DEADLINE).wait_ready(DEADLINE)
        assert "no leases" in lease()
        assert ": shared leases of 0.5 s" in lease("0.5", "--shared", "--group", "shop")
        assert ": leases of 0.2 s" in lease("0.2")
        assert "needs SECONDS" in lease("--shared", status=2)
        assert "61" in lease("61", status=2)
        node.admin.set_lease(0.1, DEADLINE, shared=True)
        node.admin.backup(tmp_path / "backup")
    assert "shared leases of 0.1 s" in run("inspect", "log", str(tmp_path / "old"))
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    with opened(tmp_path / "new" / "1", at) as node:
        node.group("shop").wait_ready(DEADLINE)
        assert ": shared leases of 0.1 s" in lease()
        assert ": shared leases of 0.5 s" in lease("--group", "shop")
