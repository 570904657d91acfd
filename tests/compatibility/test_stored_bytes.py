"""Stored bytes change only together with a new folder in ``formats/``, and no folder ever changes."""

import hashlib
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from compatibility import record
from compatibility import shop as shops
from compatibility.layouts import layouts
from compatibility.service import GROUPS, KINDS, Bank
from compatibility.versions import FORMATS, PRESENT, content, unpack
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.system import records
from paxos.native.log._data_dir import DataDir
from paxos.offline.replay import StoredGroup, replica
from paxos.offline.stopped_node import StoppedNode

ADVICE = "stored bytes have changed. They need a new format and its folder: see CONTRIBUTING.md"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    assert FORMATS[-1] == PRESENT, "record the files of this format with tests/compatibility/record.py"
    unpack(PRESENT / "directory.tar.xz", tmp_path)
    return tmp_path / "1"


def test_no_recorded_file_has_changed(recorded: Path) -> None:
    sums = dict(reversed(line.split()) for line in (recorded / "SHA256SUMS").read_text().splitlines())
    files = [file for file in recorded.iterdir() if file.name != "SHA256SUMS"]
    assert {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files} == sums


@pytest.mark.usefixtures("directory")
def test_a_format_is_never_recorded_again() -> None:
    before = content(PRESENT)
    with pytest.raises(SystemExit, match="never recorded again"):
        record.main()
    assert content(PRESENT) == before


@pytest.mark.usefixtures("directory")
def test_the_layouts_are_those_of_the_newest_folder() -> None:
    then, now = json.loads((PRESENT / "layouts.json").read_text()), layouts()
    differing = {name: (then.get(name), now.get(name)) for name in then | now if then.get(name) != now.get(name)}
    assert Counter(now.values()) == Counter(then.values()), f"{ADVICE}\n{differing}"


def test_this_build_encodes_the_recorded_values_alike(directory: Path) -> None:
    with StoppedNode(directory) as node:
        groups = [StoredGroup(node, name) for name in ("", *GROUPS)]
        runs = [run for group in groups for _, runs in group.instances(group.first) for run in runs]
    values = [
        bytes(value) for id_, values in runs if id_ in (records.SYSTEM_ID, records.WRITE_SETS_ID) for value in values
    ]
    decoded = {value: found for value in values if (found := records.decode(value)) is not None}
    assert {records.Stamp, records.WriteSet, records.Knows, records.AddSchema} <= {*map(type, decoded.values())}
    assert [found for value, found in decoded.items() if found.encode() != value] == [], ADVICE


def streams(store: CheckpointStore, manifest: Manifest) -> dict[tuple[int, str], bytes]:
    found = {}
    for entry in manifest.entries:
        with store.open_stream(manifest, entry.machine, entry.path) as stream:
            found[entry.machine, entry.path] = stream.read()
    return found


@pytest.mark.parametrize("name", ["", *GROUPS])
def test_this_build_writes_the_recorded_checkpoints_alike(directory: Path, tmp_path: Path, name: str) -> None:
    (folder := DataDir(tmp_path / "again")).open()
    with shops.loaded(tmp_path / "code", shops.FIRST) as shop, StoppedNode(directory) as node:
        classes: dict[str, Any] = KINDS | {"": Bank, "shop": shop}
        group, store = StoredGroup(node, name), CheckpointStore(folder.files())
        manifest = group.checkpoints[0]  # the newest
        try:
            with replica(classes[name], group, 0) as copy:
                copy.restore(group.store, manifest)
                assert streams(store, copy.checkpoint(store)) == streams(group.store, manifest), ADVICE
        finally:
            folder.close()
