"""A node deletes all files of dropped groups, and no others."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import CreateGroup, DropGroup, KnownKinds
from paxos.native.log._data_dir import DataDir
from paxos.node.cluster.dropped_files import DELETE_AFTER_SECONDS, RETRY_SECONDS, DroppedFiles
from virtual_time import VirtualTime


def test_only_the_files_of_dropped_groups_go_also_after_errors_and_late_writes(tmp_path: Path) -> None:
    """Rule 41. Group 3 is newer than the table, as after a start from an old checkpoint of the first group."""
    table, time, engine = GroupTable(), VirtualTime(), Mock(group_ids=list)
    made = [CreateGroup(name, "kind", [(1, "01" * 16)], True) for name in "ab"]
    for record in (KnownKinds(1, ("kind",)), *made, DropGroup("a")):
        table.change(0, record)
    with closing(DataDir(str(tmp_path))) as folder:
        files = folder.files()
        kept = ["first", "g12-data", "g2-data", "g3-data"]
        for name in [*kept, "g1-data"]:
            files.create(name).close()
        for id_ in (1, 2, 3):
            (tmp_path / f"group-{id_}").mkdir()
        engine.group(0).files.side_effect = [OSError("the disk fails once"), files, files, files]
        DroppedFiles(engine, table, time.tasks(), tmp_path).erase()
        time.until(lambda: "g1-data" not in files.names(), 2 * DELETE_AFTER_SECONDS + RETRY_SECONDS)
        files.create("g1-late").close()  # a checkpoint was in progress
        time.advance(10 * DELETE_AFTER_SECONDS)
        assert sorted(files.names()) == kept
    assert sorted(path.name for path in tmp_path.glob("group-*")) == ["group-2", "group-3"]
    assert not time.due, "the search has ended"
