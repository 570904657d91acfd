"""This build goes on with a cluster of each format that was killed under load, and imports its exports."""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import complaint, printed
from compatibility import ledger
from compatibility.cluster import NODES, check_ledger, holds_object, new_cluster, writers
from compatibility.ledger import DEADLINE, GROUPS, Ledger, Note, acknowledged
from compatibility.versions import content, unpack
from paxos.group.system.recorded_schemas import read_schemas
from paxos.offline import Recovery, make_cluster, verify
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from ports import free_port
from sources import TOP

pytestmark = pytest.mark.slow


class NamesItsNotes(Ledger):
    """A new state takes only the classes that its annotations name."""

    notes: paxos.Table[str, Note | Any]


class OtherKeys(paxos.Replicated):
    counts: paxos.Table[bytes, int]

    @paxos.command
    def fill(self) -> None:
        pass


@pytest.fixture
def crashed(recorded: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        unpack(recorded / "crash.tar.xz", Path(folder))
        yield Path(folder)


def lone_node(directory: Path, **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(
        directory, node_id=7, cluster={7: f"127.0.0.1:{free_port()}"}, **ledger.OPTIONS | options
    )


@pytest.mark.long
@pytest.mark.processes
def test_the_cluster_goes_on(recorded: Path) -> None:
    """Node 3 fetches old checkpoints and values, the others replay theirs, and all compare their checksums."""
    with new_cluster() as cluster:
        unpack(recorded / "crash.tar.xz", cluster.folder)
        cluster.start(TOP, *NODES)
        cluster.let_write(5)
        cluster.finish(has_object=holds_object(recorded))


def test_node_3_needs_a_checkpoint_of_the_others(crashed: Path) -> None:
    """Otherwise the test above would miss that case."""
    with StoppedNode(crashed / "1") as ahead, StoppedNode(crashed / "3") as behind:
        assert StoredGroup(behind).end < StoredGroup(ahead).first


def test_the_tools_read_the_directories_and_change_nothing(crashed: Path, recorded: Path, tmp_path: Path) -> None:
    before = content(crashed)
    for node in NODES:
        assert verify(crashed / str(node)).good
    path = "--path", crashed / "1"
    assert printed(0, "inspect", "log", "--records", crashed / "1")
    assert "add" in printed(0, "inspect", "history", *path)
    unpack(recorded / "exports.tar.xz", tmp_path)
    then = (tmp_path / "export.jsonl").read_text().splitlines()
    printed(0, "export", tmp_path / "now.jsonl", *path)
    assert (tmp_path / "now.jsonl").read_text().splitlines()[1:] == then[1:]
    with Recovery([crashed / str(node) for node in NODES], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [7])
    assert content(crashed) == before
    with lone_node(tmp_path / "new/7") as node:
        node.wait_ready(DEADLINE)
        counts = check_ledger(node, has_object=holds_object(recorded))
        counts |= json.loads(node.group("journal").read(b"", timeout=DEADLINE))
        assert {group.name: group.kind for group in node.groups() if group.name} == GROUPS
    for writer in counts.keys() | {*writers(*NODES)} - {"sql-1"}:
        assert counts[writer] - acknowledged(crashed, writer) in (0, 1)  # the kill has hidden one outcome at most


def test_the_copy_of_the_schemas_equals_those_in_the_log(crashed: Path) -> None:
    with StoppedNode(crashed / "1") as node:
        first, files = StoredGroup(node), node.checkpoint_files()
        assert files is not None
        assert read_schemas(files, first.cluster_token) == first.classes
        assert first.classes[""].schemas


def test_the_recorded_schemas_still_refuse_a_class(crashed: Path) -> None:
    words = "inspect", "rehearse", "--path", crashed / "1", "--app"
    assert "PASSED" in printed(0, *words, "compatibility.ledger:Ledger")
    assert "counts" in printed(1, *words, f"{__name__}:OtherKeys")


@pytest.mark.parametrize("name", ["export.jsonl", "export.sqlite"])
def test_an_export_is_imported(crashed: Path, recorded: Path, name: str) -> None:
    unpack(recorded / "exports.tar.xz", crashed)
    lines = [*map(json.loads, (crashed / "export.jsonl").read_text().splitlines())]
    serve = ledger.serve_address(crashed, 7)
    with lone_node(crashed / "7", state_machine=NamesItsNotes, serve=serve) as node:
        node.wait_ready(DEADLINE)
        printed(0, "import", crashed / name, "--at", serve, "--app", f"{__name__}:NamesItsNotes")
        counts = check_ledger(node, has_object=holds_object(recorded))
        assert counts == {line["key"]: line["value"] for line in lines if line.get("table") == "counts"}
        assert node.execute(Ledger.add("keyed-1")) == counts["keyed-1"] + 1


def test_a_still_older_export_is_refused(crashed: Path) -> None:
    (file := crashed / "older.jsonl").write_text('{"paxos_export":0}\n')
    with lone_node(crashed / "7", serve=(serve := ledger.serve_address(crashed, 7))):
        assert "format 0" in complaint(1, "import", file, "--at", serve, "--app", "compatibility.ledger:Ledger")
