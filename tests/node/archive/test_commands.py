"""The command line lists, verifies and restores an archive in a folder."""

import json
import re
import shutil
import socket
from pathlib import Path
from typing import Any

import pytest

import paxos
from archives import Notes
from commands import shows
from paxos.cli import backup_list, main, target
from paxos.errors import group_title
from paxos.native.protocol.cluster_tokens import age_of
from paxos.node.archive.stores import FolderStore
from paxos.offline.backups.archive_catalog import list_archive
from ports import free_port
from process_cluster import wait_until

SETTINGS = """
cluster = { 1 = "127.0.0.1:1" }
serve = "unix:node.sock"
state_machine = "archives:Notes"
kinds = { notes = "archives:Notes" }
archive = "archive"
"""


def opened(folder: Path, path: str, id_: int = 1, cluster: Any = None, **options: Any) -> paxos.SyncNode:
    options = {"archive": folder / "archive", "serve": f"unix:{folder}/node.sock" if id_ == 1 else None} | options
    return paxos.SyncNode.open(
        folder / path / str(id_), node_id=id_, cluster=cluster or {1: f"127.0.0.1:{free_port()}"}, state_machine=Notes,
        mirror=False, kinds={"notes": Notes}, **options,
    )  # fmt: skip


def add(node: paxos.SyncNode, name: str, item: int) -> int:
    """Returns the instance of the call."""
    found: list[int] = []
    chain = node._runtime.groups.get(name).applier.machines.system.replication
    chain.watchers.append(lambda instance, write_set, is_valid: write_set.changes and found.append(instance))
    node.group(name).execute(Notes.add(item))
    return found[-1]


class Tool:
    """Runs commands with the settings. ``wrong`` is the instance that has added 3 to the group ``acme``."""

    def __init__(self, capfd: pytest.CaptureFixture[str], wrong: int) -> None:
        self._capfd, self.wrong, self.err = capfd, wrong, ""

    def __call__(self, line: str, status: int = 0) -> str:
        found = main([*line.split(), "-c", "node.toml"])
        out, self.err = self._capfd.readouterr()
        assert found == status, out + self.err
        return out

    def refusal(self, line: str, status: int = 2) -> str:
        assert not self(line, status)
        return self.err

    def items(self, options: str) -> list[int]:
        return list(json.loads(self(f"inspect state items {options}")).values())


@pytest.fixture(scope="module")
def lost(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, int]:
    """The archive of a cluster that is gone."""
    folder = tmp_path_factory.mktemp("lost")
    with opened(folder, "old") as node:
        node.execute(Notes.add(1))
        acme = node.create_group("acme", kind="notes")
        acme.execute(Notes.add(2))
        wrong = add(node, "acme", 3)
        node.execute(Notes.add(4))
    return folder / "archive", wrong


@pytest.fixture
def tool(
    lost: tuple[Path, int], tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Tool:
    shutil.copytree(lost[0], tmp_path / "archive")
    (tmp_path / "node.toml").write_text(SETTINGS)
    monkeypatch.chdir(tmp_path)
    return Tool(capfd, lost[1])


def test_the_list_has_each_group(tool: Tool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.node.archive.archive_format.USUAL_HEAD_BYTES", 40)  # so a head needs a second read
    (cluster,) = json.loads(tool("backup list --json"))["clusters"]
    assert [group["name"] for group in cluster["groups"]] == ["", "acme"]
    groups = "  the main state machine: 20...\n  group 'acme': 20..."
    shows(tool("backup list"), f"cluster {cluster['cluster_id']}, made 20~Z\n{groups}")


def test_a_restore_has_the_newest_state_or_that_of_a_moment(tool: Tool) -> None:
    tool("backup restore --replace --to new")
    assert "STILL RUNS" not in tool.err
    assert (tool.items("--path new/1"), tool.items("--path new/1 --group acme")) == ([1, 4], [2, 3])
    advice = """
        A new cluster was made, id ~:
          node 1 at HOST:PORT: ...early/1
        Its last write is from 20~Z.
        It is a copy. ...
        Give it its own settings, ...
        Move each directory ...
          paxos run copy.toml --node-id ID --cluster 1=HOST:PORT --path DIRECTORY
        On several machines, ...
    """
    shows(tool(f"backup restore --copy --to early --group acme --before {tool.wrong}"), advice)
    assert "--cluster 1=127.0.0.1:2 " in tool("backup restore --copy --to other --cluster 1=127.0.0.1:2")
    assert (tool.items("--path early/1"), tool.items("--path early/1 --group acme")) == ([1], [2])


def test_mistakes_are_named(tool: Tool) -> None:
    assert "has no archive" in tool.refusal("backup list arhcive")
    assert "or an archive" in tool.refusal("backup restore arhcive --copy --to new")
    assert "has no cluster 'abc'" in tool.refusal("backup restore --copy --to new --cluster-id abc")
    assert "no such early state" in tool.refusal("backup restore --copy --to new --before 2001-01-01T00:00Z", 1)
    for words in "--as a --copy", "--as a --replace", "--as a --to b", "--as a --accept-loss", "--group a", "--kind a":
        assert "for one group, give --as NAME" in tool.refusal(f"backup restore {words}")
    for words, why in ("--copy", "give --to"), ("a b --as c", "from one archive"), ("- - --copy --to a", "in a pipe"):
        assert why in tool.refusal(f"backup restore {words}")
    Path("node.toml").write_text(SETTINGS.replace('archive = "archive"', ""))
    for line in "backup list", "backup restore --copy --to new", "inspect verify --trial":
        assert "the setting archive is not known" in tool.refusal(line)
    assert not Path("new").exists()


def test_verify_builds_each_group_and_finds_corruption(tool: Tool) -> None:
    tool("inspect verify archive")
    assert "trial" not in tool.err
    assert re.search(
        r"(?s)not compared with a node: .* nothing listens.* the newest write is 0:\d\d:\d\d old", tool.err
    )
    Path("node.toml").write_text(SETTINGS.replace("archives:Notes", "missing:Notes"))
    tool("inspect verify --trial")
    assert tool.err.count("the trial restore has succeeded") == 2
    pack = min(file for file in Path("archive").glob("*/values/**/*") if file.is_file())
    pack.write_bytes(pack.read_bytes()[:-1])
    assert "CORRUPT" in tool("inspect verify archive", 1)


def refuse(*_: object) -> None:
    raise paxos.StorageError("the credentials have expired")


@pytest.mark.long
@pytest.mark.parametrize("group", ["", "here", "elsewhere"])
def test_verify_fails_while_the_archive_lacks_chosen_writes(
    tool: Tool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, group: str
) -> None:
    monkeypatch.setattr(backup_list, "ARRIVAL_SECONDS", 60)
    cluster = {id_: f"127.0.0.1:{free_port()}" for id_ in (1, 2)}
    with opened(tmp_path, "new", cluster=cluster) as node, opened(tmp_path, "new", 2, cluster) as other:
        node.wait_ready()
        node.create_group("here", kind="notes")
        other.create_group("elsewhere", kind="notes", voters=[2])
        writer = other.group(group) if group == "elsewhere" else node.group(group) if group else node
        writer.execute(Notes.add(1))
        tool("inspect verify archive")
        assert "has all that the node knew" in tool.err
        with monkeypatch.context() as outage:
            outage.setattr(FolderStore, "put", refuse)
            outage.setattr(backup_list, "ARRIVAL_SECONDS", 3)
            writer.execute(Notes.add(2))
            tool("inspect verify --trial", 1)
            assert group_title(group) in tool.err.partition("not known to have")[2]
        tool("inspect verify --trial")
        if not group:
            other.close()
            tool("inspect verify --trial", 1)
            assert re.search("(?s)trial restore has succeeded.*cannot say what is chosen", tool.err)


def test_verify_needs_the_id_to_look_for_its_node(tool: Tool) -> None:
    Path("node.toml").write_text(SETTINGS + 'path = "data/{node_id}"')
    tool("inspect verify archive", 1)
    assert "node_id" in tool.err
    tool("inspect verify archive --node-id 1")
    assert main(["inspect", "verify", "archive"]) == 0


def test_verify_fails_beside_a_node_that_hangs(tool: Tool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(target, "STEP_SECONDS", 0.02)
    with socket.create_server("node.sock", family=socket.AF_UNIX):
        tool("inspect verify archive", 1)
    assert "cannot say what is chosen" in tool.err


def test_an_archive_of_an_older_cluster_fails_to_verify_but_gives_groups(
    tool: Tool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (old,) = list_archive("archive")
    monkeypatch.setattr(backup_list, "ARRIVAL_SECONDS", 0)
    with opened(tmp_path, "new", archive=None) as node:
        node.execute(Notes.add(1))
        assert "has nothing of the running cluster" in tool.refusal("inspect verify archive", 1)
        tool(f"inspect verify --cluster-id {old.cluster_id}")
        back = f"backup restore archive --cluster-id {old.cluster_id} --group acme --before {tool.wrong} --as"
        shows(tool(f"{back} a&b"), f"The group 'a&b' ... 'acme' before instance {tool.wrong}.\n... --group 'a&b'")
        assert json.loads(tool(f"{back} c --json"))["instances"] == tool.wrong
        assert node.group("c").read(Notes.all()) == [2]
        node.group("c").execute(Notes.add(9))
        assert tool("inspect history --group c").endswith("add -> null; items[1] = 9\n")


@pytest.mark.long
def test_a_copy_stays_marked_after_its_values_have_expired(tool: Tool, tmp_path: Path) -> None:
    tool("backup restore --copy --to new")
    with opened(tmp_path, "new", archive=f"{tmp_path}/brief?days=0.0001"):
        wait_until(lambda: [*Path("brief").glob("*/checkpoints/0-*")], "a checkpoint of the first group")
    shutil.rmtree(*Path("brief").glob("*/values"))
    assert "as a COPY" in tool("backup list brief")


@pytest.mark.parametrize("mode", ["--copy", pytest.param("--replace", marks=pytest.mark.long)])
def test_two_clusters_share_an_archive(tool: Tool, tmp_path: Path, mode: str) -> None:
    (old,) = (each.cluster_id for each in list_archive("archive"))
    wait_until(lambda: age_of(old) > 1, "a later second for the next id")
    new = json.loads(tool(f"backup restore {mode} --to new --json"))["cluster_id"]
    with opened(tmp_path, "new") as node:
        node.group("acme").execute(Notes.add(5))
    assert [each.copy for each in list_archive("archive")] == [False, mode == "--copy"]
    assert ("as a COPY" in tool("backup list")) == (mode == "--copy")
    for line in "backup restore --replace --to third", "inspect verify --trial":
        assert f"{old}, {new}, the oldest first" in tool.refusal(line)
    with opened(tmp_path, "new"):
        assert old not in tool("inspect verify --trial")
        assert f"an older one: {old}" in tool.refusal("inspect state --group acme --before 2001-01-01T00:00Z", 1)
        assert tool.items(f"--group acme --cluster-id {old}") == [2, 3]
        tool(f"backup restore --replace --to third --cluster-id {new} --accept-loss")
        assert f"{new} STILL RUNS" in tool.err
    assert tool.items("--path third/1 --group acme") == [2, 3, 5]


def test_a_group_comes_back_with_the_class_that_the_command_names(tool: Tool, tmp_path: Path) -> None:
    Path("node.toml").write_text(SETTINGS.replace("archives:Notes", "missing:Notes"))
    with opened(tmp_path, "new", archive=None) as node:
        tool("backup restore archive --group acme --as back --app archives:Notes")
        assert node.group("back").read(Notes.all()) == [2, 3]


@pytest.mark.long
def test_a_dropped_group_comes_back_without_an_alarm(tool: Tool, tmp_path: Path) -> None:
    tool("backup restore --replace --to new")
    shutil.rmtree("archive")
    alarms: list[paxos.Alarm] = []
    with opened(tmp_path, "new") as node:
        node.group("acme").execute(Notes.add(5))
    with opened(tmp_path, "new", on_alarm=alarms.append) as node:
        node.drop_group("acme")
        assert "give --before" in tool.refusal("inspect state --group acme", 1)
        assert "add -> null; items[1] = 3" in tool("inspect history --group acme")
        assert "resume --group 'a&b'" in tool(f"backup restore --group acme --as a&b --before {tool.wrong}")
        tool("backup restore --group acme --as acme")
        assert [node.group(name).read(Notes.all()) for name in ("a&b", "acme")] == [[2], [2, 3, 5]]
        status = tool("status")
        assert re.search(r"archive lag +build\n1 .* \d+ s +\w+\n", status)
        assert "resume --group NAME" in status
        end = add(node, "a&b", 6)

        def is_archived() -> bool:
            groups = list_archive("archive")[0].groups
            return any(period.last > end for each in groups if each.name == "a&b" for period in each.periods)

        wait_until(is_archived, "the new group in the archive")
    assert tool.items(f"--backup archive --group a&b --before {end}") == [2]
    assert not [alarm for alarm in alarms if alarm.cause.startswith("archive")]
