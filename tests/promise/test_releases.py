"""This build opens the directories and the backups that releases have written. ``record.py`` has made these files.

If a test here fails, your change would lock users out of their data. Keep the code that reads the old format.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.offline import Recovery, make_cluster, restore, verify, verify_backup
from ports import free_port
from promise.service import DEADLINE, KINDS, check, running
from promise.versions import spoken
from support.alarm_causes import causes

RELEASES = sorted(Path(__file__).parent.glob("[0-9]*"))
#: A clock that is behind the one of the release, or a busy machine, causes these alarms.
OF_THE_MACHINE = {"time-ahead", "stuck"}


@pytest.fixture(params=RELEASES, ids=lambda folder: folder.name)
def release(request: pytest.FixtureRequest) -> Path:
    return request.param


@pytest.fixture
def noted(release: Path) -> dict[str, Any]:
    return json.loads((release / "noted.json").read_text())


@pytest.fixture
def directory(release: Path, tmp_path: Path) -> Path:
    subprocess.run(["tar", "-xmf", release / "directory.tar.xz", "-C", tmp_path], check=True)
    return tmp_path / "1"


def address() -> str:
    return f"127.0.0.1:{free_port()}"


def test_this_release_has_its_files() -> None:
    assert paxos.__version__ in [folder.name for folder in RELEASES], "make them with tests/promise/record.py"


def test_this_build_shares_a_version_of_each_protocol_with_the_release(noted: dict[str, Any]) -> None:
    for protocol, (oldest, newest) in spoken().items():
        assert oldest <= noted["versions"][protocol][1] <= newest, protocol


def test_the_directory_is_verified(directory: Path) -> None:
    report = verify(directory)
    assert report.findings == []
    assert report.all_checkpoints == len(KINDS) + 1


@pytest.mark.parametrize("store", ["kept", "deleted"])
def test_a_node_opens_the_directory(directory: Path, noted: dict[str, Any], store: str) -> None:
    """Without its store, the database comes from its checkpoint and the log."""
    if store == "deleted":
        (folder,) = directory.glob("group-*/state")
        shutil.rmtree(folder)
    with running(directory, 1, {1: address()}) as (node, serve):
        check(node, serve, noted)
        assert set(causes(node)) <= OF_THE_MACHINE  # so the node has repaired nothing
    assert verify(directory).good


@pytest.mark.proof
def test_a_new_node_joins_the_directory(directory: Path, noted: dict[str, Any]) -> None:
    cluster = {1: address(), 2: address()}
    with running(directory, 1, {1: cluster[1]}) as (old, _):
        old.admin.move(1, cluster[1], timeout=DEADLINE)
        old.admin.add(2, cluster[2], timeout=DEADLINE)
        with running(directory.with_name("2"), 2, cluster) as (new, serve):
            next(members for members in old.admin.memberships() if 2 in members.voters)
            for kind in KINDS:
                new.admin.set_voters(kind, [1, 2], timeout=DEADLINE)
            check(new, serve, noted)


def test_the_directory_is_recovered(directory: Path, noted: dict[str, Any], tmp_path: Path) -> None:
    with Recovery([directory], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [7])
    with running(tmp_path / "new" / "7", 7, {7: address()}) as (node, serve):
        check(node, serve, noted, restored=True)


def test_the_backup_is_verified_and_restored(release: Path, noted: dict[str, Any], tmp_path: Path) -> None:
    info = verify_backup(release / "backup.paxos")
    assert (set(info.instances), info.missing) == ({"", *KINDS}, {})
    restore(release / "backup.paxos", to=tmp_path / "new", nodes=[7], copy=False)
    with running(tmp_path / "new" / "7", 7, {7: address()}) as (node, serve):
        check(node, serve, noted, restored=True)
