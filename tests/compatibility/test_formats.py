"""This build opens the directories, backups and archives of each format. ``record.py`` has made them.

If a test here fails, your change would lock users out of their data. Let paxos/old_formats.py read the old format.
"""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from commands import printed
from compatibility import shop as shops
from compatibility.service import DEADLINE, ROUNDS, check, groups_in, running
from compatibility.versions import ROLLING, content, spoken, unpack
from paxos.offline import Recovery, make_cluster, restore, verify, verify_backup
from paxos.recipes import Counter
from ports import free_port
from process_cluster import wait_until
from support.alarm_causes import causes

#: A clock that is behind the one of the release, or a busy machine, causes these alarms.
OF_THE_MACHINE = {"time-ahead", "stuck"}


@pytest.fixture
def noted(recorded: Path) -> dict[str, Any]:
    return json.loads((recorded / "noted.json").read_text())


@pytest.fixture
def directory(recorded: Path, tmp_path: Path) -> Path:
    unpack(recorded / "directory.tar.xz", tmp_path)
    return tmp_path / "1"


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    with shops.loaded(tmp_path / "code", getattr(shops, getattr(request, "param", "SECOND"))) as kind:
        yield kind


def address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.mark.parametrize("recorded", ROLLING, ids=lambda folder: folder.name)
def test_this_build_shares_a_version_of_each_protocol_with_the_release(noted: dict[str, Any]) -> None:
    """Version 16 of the clients has an upgrade step instead, which test_old_releases.py follows."""
    for protocol, (oldest, newest) in spoken().items():
        theirs = noted["versions"][protocol][1]
        assert oldest <= theirs <= newest or (protocol, theirs, newest) == ("clients", 15, 16), protocol


def test_the_directory_is_verified(directory: Path, noted: dict[str, Any]) -> None:
    before = content(directory)
    report = verify(directory)
    assert content(directory) == before
    assert report.findings == []
    of_the_purge = 2 if noted.get("purged") else 0  # of the first group, and of the counter
    assert report.all_checkpoints == len(groups_in(noted)) + 1 + of_the_purge


@pytest.mark.parametrize(("store", "shop"), [("kept", "FIRST"), ("deleted", "SECOND")], indirect=["shop"])
def test_a_node_opens_the_directory(directory: Path, shop: Any, noted: dict[str, Any], store: str) -> None:
    """Without its store, the database comes from its checkpoint and the log."""
    if store == "deleted":
        (folder,) = directory.glob("group-*/state")
        shutil.rmtree(folder)
    with running(directory, 1, {1: address()}, shop, noted=noted) as (node, serve):
        check(node, serve, shop, noted)
        assert set(causes(node)) <= OF_THE_MACHINE  # so the node has repaired nothing
    assert verify(directory).good


@pytest.mark.long
def test_a_new_node_joins_the_directory(directory: Path, shop: Any, noted: dict[str, Any]) -> None:
    cluster = {1: address(), 2: address()}
    with running(directory, 1, {1: cluster[1]}, shop, noted=noted) as (old, _):
        old.admin.move(1, cluster[1], timeout=DEADLINE)
        old.admin.add(2, cluster[2], timeout=DEADLINE)
        with running(directory.with_name("2"), 2, cluster, shop, noted=noted) as (new, serve):
            next(members for members in old.admin.memberships() if 2 in members.voters)
            for kind in groups_in(noted):
                new.admin.set_voters(kind, [1, 2], timeout=DEADLINE)
            check(new, serve, shop, noted)


def test_the_directory_is_recovered(directory: Path, shop: Any, noted: dict[str, Any], tmp_path: Path) -> None:
    with Recovery([directory], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [7])
    with running(tmp_path / "new" / "7", 7, {7: address()}, shop, noted=noted) as (node, serve):
        check(node, serve, shop, noted, restored=True)


def test_the_backup_is_verified_and_restored(recorded: Path, shop: Any, noted: dict[str, Any], tmp_path: Path) -> None:
    info = verify_backup(recorded / "backup.paxos")
    assert (set(info.instances), info.missing) == ({"", *groups_in(noted)}, {})
    restore(recorded / "backup.paxos", to=tmp_path / "new", nodes=[7], copy=False)
    with running(tmp_path / "new" / "7", 7, {7: address()}, shop, noted=noted) as (node, serve):
        check(node, serve, shop, noted, restored=True)


def test_the_archive_is_restored(recorded: Path, shop: Any, noted: dict[str, Any], tmp_path: Path) -> None:
    unpack(recorded / "archive.tar.xz", tmp_path)
    restore(tmp_path / "archive", to=tmp_path / "new", nodes=[7], copy=False)
    with running(tmp_path / "new" / "7", 7, {7: address()}, shop, noted=noted) as (node, serve):
        check(node, serve, shop, noted, restored=True)


@pytest.mark.long
def test_a_node_continues_the_archive(
    recorded: Path, directory: Path, shop: Any, noted: dict[str, Any], tmp_path: Path
) -> None:
    unpack(recorded / "archive.tar.xz", tmp_path)
    with running(directory, 1, {1: address()}, shop, tmp_path / "archive", noted=noted) as (node, _):
        node.group("counter").execute(Counter.add("later", 3), timeout=DEADLINE)
        wait_until(lambda: node.status().archive_lag == 0, "the archive has all writes")
    restore(tmp_path / "archive", to=tmp_path / "new", nodes=[7], copy=False)
    with running(tmp_path / "new" / "7", 7, {7: address()}, shop, noted=noted) as (node, serve):
        assert node.group("counter").read(Counter.total("later"), timeout=DEADLINE) == 3
        check(node, serve, shop, noted, restored=True)


@pytest.mark.parametrize("source", ["backup.paxos", "archive"])
def test_a_group_is_restored_into_a_running_cluster(recorded: Path, shop: Any, source: str, tmp_path: Path) -> None:
    unpack(recorded / "archive.tar.xz", tmp_path)
    shutil.copy(recorded / "backup.paxos", tmp_path)
    with running(tmp_path / "new", 7, {7: address()}, shop) as (node, serve):
        node.wait_ready(DEADLINE)
        words = "--group", "counter", "--as", "earlier", "--at", serve, "--app", "paxos.recipes:Counter"
        printed(0, "backup", "restore", tmp_path / source, *words)
        assert node.group("earlier").execute(Counter.add("visits", 4), timeout=DEADLINE) == sum(ROUNDS) + 4
