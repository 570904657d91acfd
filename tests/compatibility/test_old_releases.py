"""The commit of each format is built, and runs a cluster under load. This build goes on with that cluster.

The builds stay in ``build/formats/``. They need the history of the repository.
"""

import itertools
import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

import paxos
from compatibility.cluster import NODES, Cluster, holds_object, new_cluster
from compatibility.ledger import DEADLINE, Ledger, serve_address
from compatibility.versions import FORMATS, PRESENT, ROLLING, content
from paxos.native.engine.formats import NEWEST_FORMAT
from sources import TOP

pytestmark = [pytest.mark.long, pytest.mark.nightly, pytest.mark.processes]


def git(*words: str | Path) -> str:
    return subprocess.check_output(["git", *words], cwd=TOP, text=True).strip()


def built(recorded: Path) -> Path:
    """Returns a checkout of the commit that has recorded a format, with its modules for this Python."""
    commit = (recorded / "commit").read_text().strip()
    top = TOP / "build/formats" / commit
    if not (done := top / f"built-{sys.implementation.cache_tag}").exists():
        top.mkdir(parents=True, exist_ok=True)
        git("archive", "--output", top / "source.tar", commit)
        with tarfile.open(top / "source.tar") as source:
            source.extractall(top, filter="data")
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PAXOS_")}
        environment |= {"CFLAGS": "-O0 -g0", "PAXOS_BUILD_KEPT": str(top.with_name("kept"))}
        subprocess.run(
            [sys.executable, "setup.py", "-q", "build_ext", "--inplace"], cwd=top, env=environment, check=True
        )
        done.touch()
    return top


@pytest.mark.timeout(3600)  # for the build
def test_a_killed_cluster_goes_on_with_this_build(recorded: Path) -> None:
    release = built(recorded)
    with new_cluster() as cluster:
        cluster.crash(release)
        cluster.start(TOP, *NODES)
        cluster.let_write(30)
        cluster.kill(*NODES)  # the next start reads a log with both formats
        cluster.start(TOP, *NODES)
        cluster.let_write(5)
        cluster.finish(has_object=holds_object(recorded))
        if recorded not in ROLLING:
            before = content(cluster.folder / "1")
            cluster.start(release, 1)
            assert cluster.processes.pop(1).wait(DEADLINE) == 1
            assert content(cluster.folder / "1") == before


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("recorded", ROLLING, ids=lambda folder: folder.name)
def test_nodes_upgrade_one_at_a_time_and_go_back(recorded: Path) -> None:
    """A killed node replays the log that the other release has written. Each process also has a client of its release."""
    old = built(recorded)
    with new_cluster() as cluster:
        cluster.start(old, *NODES)
        cluster.let_write(10)
        for release in TOP, old, TOP:
            for node in NODES:
                (cluster.kill if node == 2 else cluster.stop)(node)
                cluster.let_write(30 if node == 3 else 1)  # node 3 then needs a checkpoint of the other release
                cluster.start(release, node)
                cluster.let_write(10)
                cluster.check_alarms()
        with cluster.client(1) as client:
            client.admin.upgrade(timeout=DEADLINE)
            cluster.wait(lambda: client.status().format == NEWEST_FORMAT, "the newest format is in force")
        cluster.let_write(10)
        cluster.finish(has_object=False)


def install(cluster: Cluster, release: Path, node: int) -> None:
    (cluster.kill if node == 2 else cluster.stop)(node)
    cluster.let_write(3)
    cluster.start(release, node)
    cluster.let_write(10)
    cluster.check_alarms()


def check_command_line(cluster: Cluster, release: Path, *, own: int, other: int) -> None:
    """It sees the whole cluster through a node of its own release. Another one answers it, or says why not."""
    status = cluster.command(release, "status", "--json", "--at", serve_address(cluster.folder, own))
    assert [member["node_id"] for member in json.loads(status.stdout)["members"]] == list(NODES), status.stderr
    status = cluster.command(release, "status", "--at", serve_address(cluster.folder, other))
    assert status.returncode in (0, 3) or (status.returncode == 1 and "version" in status.stderr), status.stderr


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("recorded", ROLLING, ids=lambda folder: folder.name)
def test_remote_workers_change_their_release_after_one_node(recorded: Path) -> None:
    """No call of the worker fails. It has all addresses, and meets leaders of both releases."""
    before = built(recorded)
    with new_cluster() as cluster:
        cluster.serve_at_ports()
        cluster.start(before, *NODES)
        cluster.let_write(3)
        cluster.start_worker(before, 0)
        cluster.let_write(10)
        for release in TOP, before, TOP:
            install(cluster, release, 1)
            cluster.lead_at(1)
            check_command_line(cluster, before, own=2, other=1)
            cluster.stop_worker(0)
            cluster.start_worker(release, 0)
            cluster.let_write(10)
            cluster.lead_at(2)
            check_command_line(cluster, release, own=1, other=2)
            for node in 2, 3:
                install(cluster, release, node)
            before = release
        cluster.finish(has_object=False)


@pytest.mark.timeout(3600)
def test_a_context_and_a_watch_meet_the_release_before_them() -> None:
    old = built(PRESENT.with_name("12-7"))
    with new_cluster() as cluster:
        cluster.start(old, *NODES)
        cluster.let_write(3)
        addresses = [serve_address(cluster.folder, node) for node in NODES]
        with paxos.connect_sync(addresses, context=lambda: {"request": str(next(numbers))}) as client:
            numbers, watch = itertools.count(), client.watch(Ledger.fixed(), timeout=DEADLINE)
            assert [client.execute(Ledger.add("traced"), key="k", timeout=DEADLINE) for _ in range(2)] == [1, 1]
            assert client.read(Ledger.books(), timeout=DEADLINE)[0]["traced"] == 1
            with pytest.raises(paxos.VersionRefused):
                next(watch)
            install(cluster, TOP, 3)
            assert next(watch) == client.read(Ledger.fixed(), timeout=DEADLINE)
            watch = client.watch(Ledger.books(), timeout=DEADLINE)
            for number, leader in enumerate(NODES, 2):
                cluster.lead_at(leader)
                assert client.execute(Ledger.add("traced"), key=f"k{leader}", timeout=DEADLINE) == number
                assert next(watch)[0]["traced"] == number


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("recorded", ROLLING, ids=lambda folder: folder.name)
def test_workers_on_a_unix_socket_restart_with_their_node(recorded: Path) -> None:
    """No call of a worker fails. The one of node 2 also uses ``paxos.sql``."""
    old = built(recorded)
    with new_cluster() as cluster:
        cluster.start(old, *NODES)
        cluster.let_write(3)
        for node in NODES:
            cluster.start_worker(old, node)
        cluster.let_write(10)
        for release, node in itertools.product([TOP, old, TOP], NODES):
            cluster.stop_worker(node)
            install(cluster, release, node)
            cluster.start_worker(release, node)
            cluster.let_write(10)
        cluster.finish(has_object=False)


def test_each_commit_has_written_its_format() -> None:
    assert PRESENT in FORMATS
    for folder in FORMATS:
        commit, (backups, cluster) = (folder / "commit").read_text().strip(), folder.name.split("-")
        assert f"VERSION: Final = {backups}\n" in git("show", f"{commit}:paxos/group/backups/backup_format.py")
        assert f"NEWEST_FORMAT: Final = {cluster}\n" in git("show", f"{commit}:paxos/native/engine/formats.py") + "\n"
