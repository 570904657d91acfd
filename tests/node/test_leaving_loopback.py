"""Beyond loopback, members need a decision about TLS, and new data need a lasting disk."""

from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Journal, book
from paxos.node import mounts
from paxos.offline import restore
from paxos.recipes import Counter

#: No test makes this a member, so nothing is sent there.
FAR = "far.invalid:1"


def open_node(path: Path, **options: Any) -> paxos.SyncNode:
    given: dict[str, Any] = {"cluster": book(1), "mirror": False, "state_machine": Journal} | options
    return paxos.SyncNode.open(path / "data", node_id=1, **given)


def test_without_tls_no_member_is_on_another_machine(tmp_path: Path) -> None:
    serve = f"unix:{tmp_path}/socket"
    with open_node(tmp_path, serve=serve) as node, paxos.connect_sync(serve, timeout=DEADLINE) as client:
        node.wait_ready(DEADLINE)
        before = node.members()
        for admin in node.admin, client.admin:
            for change, ids in (admin.add, [2]), (admin.replace, [1, 2]), (admin.move, [1]):
                with pytest.raises(paxos.ConfigError, match="in clear"):
                    change(*ids, FAR, timeout=DEADLINE)
        assert node.members() == before
        assert node.admin.add(2, "localhost:1", observer=True, timeout=DEADLINE).observers == (2,)
        assert node.admin.remove(2, timeout=DEADLINE).observers == ()


@pytest.mark.parametrize("decision", [{"insecure": True}, {"secret": bytes(32)}])
def test_after_a_decision_the_leader_gets_the_change(tmp_path: Path, decision: dict[str, Any]) -> None:
    with open_node(tmp_path, **decision) as node, pytest.raises(paxos.ChangeRefused, match="not a member"):
        node.admin.move(9, FAR, timeout=DEADLINE)


@pytest.fixture(params=["tmpfs", "overlay"])
def _no_lasting_disk(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "mounted", lambda: [("/", "ext4"), (str(tmp_path.resolve()), request.param)])


def public() -> dict[str, Any]:
    return {"cluster": {1: FAR}, "bind": book(1)[1], "secret": bytes(32)}


@pytest.mark.usefixtures("_no_lasting_disk")
@pytest.mark.parametrize("more", [{}, {"auto_init": False}, {"join": "127.0.0.1:1"}])
def test_a_new_directory_needs_a_lasting_disk(tmp_path: Path, more: dict[str, Any]) -> None:
    with pytest.raises(paxos.ConfigError, match=f"require_mount='{tmp_path.resolve()}'"):
        open_node(tmp_path, **public(), **more)
    assert not list(tmp_path.iterdir())


@pytest.mark.usefixtures("_no_lasting_disk")
@pytest.mark.parametrize("way", ["loopback", "auto_init", "require_mount"])
def test_a_trial_runs_in_memory_and_its_directory_opens_again(tmp_path: Path, way: str) -> None:
    ways = {"loopback": {}, "auto_init": public() | {way: True}, "require_mount": public() | {way: str(tmp_path)}}
    open_node(tmp_path, **ways[way]).close()
    with open_node(tmp_path, **public()) as node:
        assert node.status().node_id == 1


@pytest.mark.usefixtures("_no_lasting_disk")
def test_a_restored_directory_is_new_until_a_node_has_run_on_it(tmp_path: Path) -> None:
    with open_node(tmp_path / "old", state_machine=Counter) as node:
        node.wait_ready(DEADLINE)
        node.admin.backup(tmp_path / "backup")
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)  # it may still be moved to a disk
    (tmp_path / "new/1").rename(tmp_path / "data")
    options = public() | {"state_machine": Counter}
    with pytest.raises(paxos.ConfigError, match="require_mount"):
        open_node(tmp_path, **options)
    open_node(tmp_path, **options, require_mount=str(tmp_path)).close()
    open_node(tmp_path, **options).close()
