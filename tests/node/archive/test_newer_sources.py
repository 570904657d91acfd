"""A new cluster replaces the old one only if no newer source may exist, or if the operator accepts the loss (rule 74)."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

import paxos
from archives import Archiving, Notes, scene
from nodes import Cluster, archived, book
from paxos.cli import main
from paxos.node.archive.archive_format import Archive
from paxos.offline import restore
from paxos.recipes import Counter
from paxos.testing.simarchive import SimStore

pytestmark = pytest.mark.slow


class Echo(paxos.StateMachine):
    """Has no versions and no snapshots."""

    def apply(self, instance: int, value: bytes) -> bytes:
        return value


async def share(sim: Archiving, *folders: list[int]) -> list[Archive]:
    """Restarts the nodes. Those of each list get a new archive of their own."""
    found = []
    for nodes in folders:
        found.append(Archive(SimStore(objects := {}), 0))
        for node in nodes:
            await sim.crash(node)
            sim.stores[node].objects = objects
            await sim.start(node)
    await sim.sleep(10)
    await sim.caught_up()
    return found


def replaces(archive: Any, folder: Path, **options: Any) -> bool:
    """Returns whether the restore works. A refusal must name the way out, and leave nothing."""
    try:
        restore(archive, to=folder / "new", nodes=[7], **{"copy": False} | options)
    except paxos.StorageError as error:
        if "--accept-loss" not in str(error) or any(folder.glob("*new*")):
            raise
        return False
    shutil.rmtree(folder / "new")
    return True


@pytest.mark.parametrize("factory", [Notes, Echo])
def test_the_archive_of_a_minority_replaces_no_cluster(tmp_path: Path, factory: Any) -> None:
    with Archiving(factory, kinds={}) as sim:
        sim.run(sim.add(1 if factory is Notes else b"1"))
        of_two, of_one = sim.run(share(sim, [1, 2], [3]))
        end = sim.run(sim.node(3).status()).chosen
        sim.run(sim.sleep(3))
    assert replaces(of_two, tmp_path)
    assert not replaces(of_one, tmp_path)
    for override in {"accept_loss": True}, {"copy": True}, {"before": end}:
        assert replaces(of_one, tmp_path, **override)


@scene(factory=Echo, kinds={})
async def test_an_idle_cluster_tells_its_archive_who_shares_it(sim: Archiving, tmp_path: Path) -> None:
    sim.cut_off(2, 3)
    sim.objects.clear()
    await sim.sleep(20)
    assert not replaces(sim.archive, tmp_path)
    sim.cut_off()
    await sim.sleep(20)
    assert replaces(sim.archive, tmp_path)


@pytest.mark.parametrize("checkpoint", [False, True])
@scene(window=280)
async def test_only_the_present_voters_count(sim: Archiving, tmp_path: Path, checkpoint: bool) -> None:
    await sim.add(1)
    (archive, _) = await share(sim, [1], [2, 3])
    await sim.add(2, pause=60 if checkpoint else 3)
    assert any("/checkpoints/" in name for name in archive.store.objects) == checkpoint
    assert not replaces(archive, tmp_path)
    await sim.node(1).admin.remove(3)
    await sim.sleep(5)
    assert replaces(archive, tmp_path)  # node 2 alone is no majority of two


@scene(nodes=5)
async def test_the_voters_of_each_group_count(sim: Archiving, tmp_path: Path) -> None:
    archive, _ = await share(sim, [1, 2, 3], [4, 5])
    assert replaces(archive, tmp_path)
    await sim.node(1).create_group("far", kind="notes", voters=[3, 4, 5])
    await sim.node(3).group("far").execute(Notes.add(1))
    await sim.sleep(10)
    assert not replaces(archive, tmp_path)


@scene()
async def test_a_missing_group_does_not_hide_a_newer_source(sim: Archiving, tmp_path: Path) -> None:
    archive, _ = await share(sim, [1], [2, 3])
    await sim.node(1).create_group("far", kind="notes", voters=[2, 3])
    await sim.sleep(10)
    with pytest.raises(paxos.StorageError, match="later writes"):  # with --accept-loss, the result names only the group
        restore(archive, to=tmp_path / "new", nodes=[7], copy=False)


def test_the_members_of_a_restored_cluster_do_not_count(tmp_path: Path) -> None:
    async def add(name: str, count: int) -> None:
        async with Cluster(tmp_path / name, Notes, count, archive=tmp_path / f"archive-{name}") as cluster:
            await cluster.nodes[1].execute(Notes.add(1))
            await archived(cluster.nodes[1])

    asyncio.run(add("old", 3))
    restore(tmp_path / "archive-old", to=tmp_path / "lone", nodes=[1], copy=True)
    asyncio.run(add("lone", 1))
    assert replaces(tmp_path / "archive-lone", tmp_path)


def opened(folder: Path) -> paxos.SyncNode:
    (folder / "node.toml").write_text('cluster.1 = "127.0.0.1:1"\nserve = "unix:node.sock"\narchive = "archive"\n')
    return paxos.SyncNode.open(
        folder / "data", node_id=1, cluster=book(1), state_machine=Counter, kinds={"c": Counter}, archive=folder / "archive",
        serve=f"unix:{folder}/node.sock",
    )  # fmt: skip


def status_of(line: str, folder: Path) -> int:
    shutil.rmtree(folder / "new", ignore_errors=True)
    status = main([*line.split(), "--to", str(folder / "new"), "-c", str(folder / "node.toml")])
    assert (folder / "new").exists() == (status == 0)
    return status


def test_an_archive_replaces_no_cluster_that_still_answers(tmp_path: Path) -> None:
    with opened(tmp_path) as node:
        node.execute(Counter.add("paid", 1))
        end = node.status().chosen
    with opened(tmp_path) as node:
        node.admin.backup(tmp_path / "file")
        for words in "", tmp_path / "archive":
            assert status_of(f"backup restore --replace {words}", tmp_path) == 1
        for words in "--replace --accept-loss", f"--replace --before {end}", f"--replace {tmp_path}/file", "--copy":
            assert status_of(f"backup restore {words}", tmp_path) == 0
    assert status_of("backup restore --replace", tmp_path) == 0


@pytest.mark.parametrize("group", ["", "old", "new"])
def test_a_recovery_ignores_no_later_writes_in_the_archive(
    tmp_path: Path, group: str, capsys: pytest.CaptureFixture[str]
) -> None:
    recover = "recover --copies --new-cluster --yes"
    with opened(tmp_path) as node:
        node.create_group("old", kind="c").execute(Counter.add("paid", 1))
        node.create_group("dropped", kind="c").execute(Counter.add("paid", 1))
    with opened(tmp_path) as node:
        node.drop_group("dropped")
    shutil.copytree(tmp_path / "data", tmp_path / "stale")
    with opened(tmp_path) as node:
        if group == "new":
            node.create_group(group, kind="c")
        (node.group(group) if group else node).execute(Counter.add("paid", 100))
    assert status_of(f"{recover} {tmp_path}/stale", tmp_path) == 1
    assert group in capsys.readouterr().err
    assert status_of(f"{recover} {tmp_path}/stale --accept-loss", tmp_path) == 0
    assert status_of(f"{recover} {tmp_path}/data", tmp_path) == 0
    shutil.rmtree(tmp_path / "archive")
    assert status_of(f"{recover} {tmp_path}/stale", tmp_path) == 1
    assert "not mounted" in capsys.readouterr().err
    assert status_of(f"{recover} {tmp_path}/stale --accept-loss", tmp_path) == 0


@pytest.mark.parametrize("has_secret", [False, True])
def test_each_node_in_the_settings_stops_a_replacement(tmp_path: Path, has_secret: bool) -> None:
    addresses, options = book(1), {"secret": tmp_path / "secret"} if has_secret else {}
    lines = ['cluster.2 = "127.0.0.1:1"', f'cluster.1 = "{addresses[1]}"', "node_id = 2", 'archive = "archive"']
    (tmp_path / "node.toml").write_text("\n".join(lines + ['secret = "secret"'] * has_secret))
    assert main(["certs", "--secret", str(tmp_path / "secret")]) == 0
    embedded: dict[str, Any] = {"node_id": 1, "cluster": addresses, "state_machine": Counter, **options}
    with paxos.SyncNode.open(tmp_path / "data", archive=tmp_path / "archive", **embedded) as node:
        node.execute(Counter.add("paid", 1))
    with paxos.SyncNode.open(tmp_path / "data", archive=tmp_path / "archive", **embedded):
        assert status_of("backup restore --replace", tmp_path) == 1
    embedded["cluster"] = addresses | {2: "127.0.0.1:1"}
    with paxos.SyncNode.open(tmp_path / "empty", auto_init=False, **embedded):  # waits for a cluster, as a new pod does
        assert status_of("backup restore --replace", tmp_path) == 0


def test_a_recovery_names_the_way_past_an_archive_that_it_cannot_read(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with opened(tmp_path) as node:
        node.execute(Counter.add("paid", 1))
    recover = f"recover --copies --new-cluster --yes {tmp_path}/data --set archive={tmp_path}/node.toml"
    assert status_of(recover, tmp_path) == 1
    assert "--accept-loss" in capsys.readouterr().err
    assert status_of(f"{recover} --accept-loss", tmp_path) == 0
