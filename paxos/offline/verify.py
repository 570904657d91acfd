"""Reads every byte in a stopped node's directory. Reports all corruption, its effect at the next start, and what to do."""

import os
import re
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from paxos.errors import CorruptCheckpoint, CorruptLog
from paxos.group.checkpoints.checkpoint_store import SUSPECT, CheckpointStore
from paxos.group.checkpoints.files import DATA, MANIFEST, PieceFile, file_name, found, parse_name
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.unapplied import FILE, oldest_contiguous, unapplied_in
from paxos.group.system.folders import SET_ASIDE
from paxos.group.system.group_table import group_of_file
from paxos.group.system.recorded_schemas import FILE as CLASSES
from paxos.native.engine.known_members import COPY, Others, others_of
from paxos.native.log._data_dir import DataDir, segment_number
from paxos.native.log._python_files import Files
from paxos.native.log._recovery import recover
from paxos.native.log.quarantine_mark import distrusted
from paxos.offline.log_records import Record
from paxos.offline.stopped_node import Progress, StoppedNode, silent
from paxos.status import id_of

#: Rows of the table in native/log/_recovery.pyx. When recovery runs on a single segment, they do not indicate corruption. They
#: only show that the rest of the log is missing.
ENDED_CODE, OLDEST_MISSING_CODE = 7, 5
_OFFSET: Final = re.compile(r"^(?P<name>\S+?)(?:, offset (?P<offset>\d+))?: (?P<why>.*)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem, or a file that does not belong in the data directory."""

    path: str
    """The file, relative to the data directory."""
    offset: int | None
    level: str
    """One of these:

    - ``corruption``
    - ``torn``: the last write was not complete when the process ended
    - ``left over``: the file is not used
    - ``set aside``: the file is not used, but may have the last copy of some data
    """
    what: str
    meaning: str
    """The effect of this problem at the next start of the node."""
    way_out: str
    """Advice for the operator; empty if nothing needs to be done."""


@dataclass(frozen=True, slots=True)
class Checked:
    """A file that was checked."""

    path: str
    bytes: int
    state: str
    """``good``, ``not checked``, or the level of a finding in this file."""
    what: str


@dataclass(slots=True)
class Report:
    """The result of ``verify``."""

    directory: str
    node: int | None = None
    members: int | None = None
    """Number of members of the cluster. None if the log does not contain it."""
    chosen: int = 0
    first_instance: int = 0
    records: int = 0
    groups: int = 0
    """Number of groups in the log, besides the first one. ``chosen`` and ``first_instance`` are about the first one."""
    checkpoints: list[int] = field(default_factory=list)
    """The intact checkpoints of the first group, newest first."""
    all_checkpoints: int = 0
    """Number of intact checkpoints of all groups."""
    files: list[Checked] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)

    @property
    def good(self) -> bool:
        """Whether no corruption was found."""
        return not any(finding.level == "corruption" for finding in self.findings)

    @property
    def bytes(self) -> int:
        """Number of bytes that were read."""
        return sum(file.bytes for file in self.files)

    def check(self, path: str, size: int, state: str, what: str) -> None:
        """Adds a file that was checked."""
        self.files.append(Checked(path, size, state, what))

    def find(self, path: str, offset: int | None, level: str, what: str, meaning: str, way_out: str = "") -> None:
        """Adds a finding."""
        self.findings.append(Finding(path, offset, level, what, meaning, way_out))


def verify(directory: str | os.PathLike[str] | DataDir, progress: Progress = silent) -> Report:
    """Checks a whole data directory and changes nothing. Raises the same errors as
    :class:`~paxos.offline.stopped_node.StoppedNode`, and ``OSError``."""
    with StoppedNode(directory) as node:
        report = Report(node.path)
        _LogCheck(node, report, progress).check()
        for group in _groups(node, report):
            _CheckpointsCheck(node, report, progress, group).check()
        _check_other_files(node, report)
    return report


def _groups(node: StoppedNode, report: Report) -> list[int]:
    """Returns the ids of all groups that have records or files."""
    groups = {0, *(node.groups() if report.node is not None else ())}
    if (files := node.checkpoint_files()) is not None:
        groups.update(map(group_of_file, files.names()))
    return sorted(groups)


def newest_checkpoint(node: StoppedNode, group: int = 0) -> int | None:
    """Returns the instance of the newest checkpoint of a group with an intact manifest, or None. Does not read the data
    of the checkpoint."""
    if (files := node.checkpoint_files(group)) is None:
        return None
    return next((manifest.instance for manifest in CheckpointStore(files).list()), None)


class _LogCheck:
    """Checks the segments, and the state that the next start would compute from their records."""

    def __init__(self, node: StoppedNode, report: Report, progress: Progress) -> None:
        self.node = node
        self.report = report
        self.progress = progress

    def find(self, name: str, offset: int | None, level: str, what: str, meaning: str, way_out: str = "") -> None:
        self.report.find(f"log/{name}", offset, level, what, meaning, way_out)

    def check(self) -> None:
        node, report = self.node, self.report
        try:
            log = node.read(self.progress)
        except CorruptLog as error:
            self._report_unreadable(error)
            return
        report.records = log.legible
        if log.outcome == "empty":
            self._check_empty()
            return
        system = node.system(self.progress)
        report.node, report.chosen, report.first_instance = log.node or None, system.chosen, system.first_instance
        report.members = len(system.members or system.first_members) or None
        report.groups = len(node.groups())
        if log.outcome == "unsupported":
            number, offset = log.where or (0, 0)
            self.find(node.name_of(number), offset, "corruption", log.why, "The node refuses to start and changes nothing.",
                      "Use the release that wrote it.")  # fmt: skip
        elif log.outcome == "corrupt":
            number, offset = log.where or (0, 0)
            self._report_corrupt_log(node.name_of(number), offset, log.why)
            self._check_other_segments(number)
        elif (record := self._contradiction()) is not None:
            number, offset = node.locate(record.position)
            what = f"the record here ({record.type}, instance {record.instance}) contradicts the records before it"
            self._report_corrupt_log(node.name_of(number), offset, what)
        elif report.members and (files := node.checkpoint_files()) is not None and (marked := distrusted(files)):
            self._report_corrupt_log("", None, f"the node has marked its log as wrong: {marked[1]}")
        elif node.outcome == "torn":
            self._report_torn(log.cut or (0, 0), log.drop)
        self._list_segments()

    def _contradiction(self) -> Record | None:
        """Returns a record that contradicts earlier records of its group, or None."""
        systems = (self.node.system(group=group) for group in (0, *self.node.groups()))
        return next((system.contradiction for system in systems if system.contradiction is not None), None)

    def _report_unreadable(self, error: CorruptLog) -> None:
        path, _, rest = str(error).partition(", offset ")
        offset, _, why = rest.partition(": ")
        self._report_corrupt_log(os.path.basename(path), int(offset), why.partition(". ")[0])
        for number in self.node.numbers():
            name = self.node.name_of(number)
            if name == os.path.basename(path):
                self.report.check(f"log/{name}", 0, "corruption", "the disk cannot read it")
            else:
                self.report.check(f"log/{name}", 0, "not checked", "the log is checked as a whole")

    def _check_empty(self) -> None:
        """Handles a log without segments. This is normal for a new node. But if there are other files of the node, the
        log was lost."""
        if self.node.folder.lived():
            meaning, way_out = self._without_log(
                "The node starts as a new incarnation. It has no vote until the others have taken it in and it has "
                "caught up."
            )
            what = "there are other files of this node, but no segment: the log has been lost"
            self.find("", None, "corruption", what, meaning, way_out)

    def _report_corrupt_log(self, name: str, offset: int | None, what: str) -> None:
        meaning, way_out = self._without_log(
            "The node moves the whole log to quarantine/ and fetches the data from the other nodes. "
            "It is then a new incarnation, and has no vote until it has caught up (with self_repair=False it refuses "
            "to start)."
        )
        self.find(name, offset, "corruption", what, meaning, way_out)

    def _without_log(self, rejoins: str) -> tuple[str, str]:
        """Returns what the next start does without this log, and what to do. ``rejoins`` describes the start of a node
        that the other nodes can readmit."""
        others = others_of(self.node.folder, self.report.node)
        if others is Others.MAJORITY:
            return rejoins, "Check the disk, then start the node while a majority of the others runs."
        meaning = "The node refuses to start and changes nothing. paxos inspect log shows the intact part of the log."
        return meaning, f"Keep this directory. The reason: {others.value}."

    def _check_other_segments(self, known: int) -> None:
        """Checks each of the remaining segments by itself, because recovery stops at the first corruption."""
        node = self.node
        for number in node.numbers():
            if number == known:
                continue
            alone = recover([(number, node.bytes_of(number))])
            if alone.outcome in ("corrupt", "unsupported") and alone.row not in (ENDED_CODE, OLDEST_MISSING_CODE):
                self.find(node.name_of(number), (alone.where or (0, 0))[1], "corruption", alone.why,
                          "The same as above: the node uses or replaces the whole log.")  # fmt: skip

    def _report_torn(self, cut: tuple[int, int], drop: list[int]) -> None:
        number, offset = cut
        self.find(self.node.name_of(number), offset, "torn",
                  "the write here is not complete: it was in progress when the process ended",
                  "The next start cuts it off and overwrites its bytes with zeros. If another node knows that this write "
                  "was durable, it is corrupt: then the node sets its log aside, and gets all from the others.")  # fmt: skip
        for other in drop:
            self.find(self.node.name_of(other), 0, "torn", "this segment was started, but nothing was written to it",
                      "It becomes a spare at the next start.")  # fmt: skip

    def _list_segments(self) -> None:
        for segment in self.node.segments():
            path = f"log/{segment.name}"
            levels = {finding.level for finding in self.report.findings if finding.path == path}
            state = "corruption" if "corruption" in levels else "torn" if levels else "good"
            what = f"{segment.writes} writes, {segment.records} records, {segment.used} bytes in use"
            self.report.check(path, segment.size, state, what)


class _CheckpointsCheck:
    """Checks the checkpoints of a group, and the other files that have the group's prefix."""

    def __init__(self, node: StoppedNode, report: Report, progress: Progress, group: int) -> None:
        self.node = node
        self.report = report
        self.progress = progress
        self.group = group
        self.prefix = f"checkpoints/g{group}-" if group else "checkpoints/"
        self.refuses = f"Group {group} does not run on this node" if group else "The node refuses to start"
        self.first_instance, self.members = report.first_instance, report.members
        self.good = report.checkpoints
        if group:
            system = node.system(group=group) if report.node is not None else None
            self.first_instance = system.first_instance if system is not None else 0
            self.members = len(system.members) or None if system is not None else None
            self.good = []
        #: By the instance of a corrupt checkpoint: the file, the offset and the reason of each problem.
        self.bad: dict[int, list[tuple[str, int | None, str]]] = {}

    def check(self) -> None:
        if (files := self.node.checkpoint_files(self.group)) is None:
            self._report_missing()
            return
        if self.group and self.report.node is not None and self.node.has_dropped(self.group):
            for name in sorted(files.names()):
                what = f"{self._size(files, name)} bytes of a group that was dropped"
                self.report.find(f"{self.prefix}{name}", None, "left over", what, "Removed after the next start.")
            return
        if self.node.has_freed(self.group):
            for name in sorted(files.names()):
                self.report.check(f"{self.prefix}{name}", 0, "not checked", "the group has moved to other nodes")
            return
        self._check_unapplied(files)
        store = CheckpointStore(files)
        there = store.list()
        self._check_cluster_tokens(there)
        total, done = sum(manifest.stored for manifest in there), 0
        for instance, text in store.corrupt:
            self._note_corruption(instance, text)
            name = file_name(instance, MANIFEST)
            self.report.check(f"{self.prefix}{name}", self._size(files, name), "corruption", "a checkpoint")
        for manifest in there:
            good = True
            name = file_name(manifest.instance, MANIFEST)
            what = f"a checkpoint of {manifest.stored} bytes"
            self.report.check(f"{self.prefix}{name}", self._size(files, name), "good", what)
            for index, entry in enumerate(manifest.entries):
                name = file_name(manifest.instance, DATA, index)
                whole = self._check_data_file(files, manifest, index, done, total)
                good = good and whole
                done += entry.stored
                what = f"{entry.path or 'the stream'} of state machine {entry.machine}"
                state = "good" if whole else "corruption"
                self.report.check(f"{self.prefix}{name}", self._size(files, name), state, what)
            if good:
                self.good.append(manifest.instance)
                self.report.all_checkpoints += 1
        self.progress("reading checkpoints", done, total)
        self._report_corruption()
        self._report_missing()
        self._report_suspects(files)
        self._report_left_over(files, store, {manifest.instance for manifest in there})

    def _check_unapplied(self, files: Files) -> None:
        """Finds the values that a failed state machine has not applied. The log does not have them any more."""
        if self.report.node is not None and any(name.startswith(FILE) for name in files.names()):
            ends, corrupt = unapplied_in(files, self.node.system().incarnation)
            self.first_instance = oldest_contiguous(ends, self.first_instance)
            for name in sorted(files.names()):
                if name.startswith(FILE):
                    what = "values that no checkpoint has"
                    state = "corruption" if name in corrupt else "good"
                    self.report.check(f"{self.prefix}{name}", self._size(files, name), state, what)

    @staticmethod
    def _size(files: Files, name: str) -> int:
        try:
            with files.open(name) as file:
                return file.size
        except FileNotFoundError:
            return 0

    def _note_corruption(self, instance: int, text: str) -> None:
        match = _OFFSET.match(text)
        name, offset, why = match.groups() if match else (file_name(instance, MANIFEST), None, text)
        self.bad.setdefault(instance, []).append((name, None if offset is None else int(offset), why))

    def _check_data_file(self, files: Files, manifest: Manifest, index: int, done: int, total: int) -> bool:
        """Reads a whole data file. Returns whether it is intact."""
        entry = manifest.entries[index]
        name = file_name(manifest.instance, DATA, index)
        try:
            with closing(PieceFile(files, name, entry)) as file:
                for piece in file.pieces():
                    done += len(piece)
                    self.progress("reading checkpoints", done, total)
        except CorruptCheckpoint as error:
            self._note_corruption(manifest.instance, str(error))
            return False
        return True

    def _check_cluster_tokens(self, there: list[Manifest]) -> None:
        log = self.node
        cluster_token = log.system().cluster_token if self.report.node is not None else None
        for manifest in there:
            if cluster_token is not None and manifest.cluster_token.hex() != cluster_token:
                self.report.find(
                    f"{self.prefix}{file_name(manifest.instance, MANIFEST)}", 40, "corruption",
                    f"the checkpoint has the cluster id {id_of(manifest.cluster_token.hex())}, but the log has the "
                    f"cluster id {id_of(cluster_token)}",
                    f"{self.refuses}.", "Move this checkpoint to the directory that it belongs to.",
                )  # fmt: skip

    def _report_corruption(self) -> None:
        """Reports the corrupt checkpoints. The effect of the corruption depends on the intact checkpoints."""
        report = self.report
        # A checkpoint is usable if the log continues it without a gap.
        usable = [instance for instance in self.good if instance >= self.first_instance]
        for instance, problems in sorted(self.bad.items(), reverse=True):
            if usable and usable[0] > instance:
                meaning = f"The node uses the newer checkpoint of instance {usable[0]}."
                way_out = "Check the disk."
            elif usable:
                meaning = f"The node uses the checkpoint of instance {usable[0]}, and the log after it."
                way_out = "Check the disk."
            elif report.node is not None and self.first_instance == 0:
                meaning, way_out = "The log still has everything, and is replayed from instance 0.", "Check the disk."
            elif self.members == 1:
                meaning = f"{self.refuses}: no other node has the data."
                way_out = "Keep this directory. Restore a backup into a new one, or repair the disk."
            else:
                meaning = "The node fetches a checkpoint from the other nodes."
                way_out = "Check the disk, then start the node while a majority of the others runs."
            for name, offset, why in problems:
                report.find(f"{self.prefix}{name}", offset, "corruption", why, meaning, way_out)

    def _report_missing(self) -> None:
        """Reports a missing checkpoint. A log that begins above instance 0 needs a checkpoint of the earlier
        instances."""
        report = self.report
        if report.node is None or self.first_instance == 0 or self.bad:
            return
        if any(instance >= self.first_instance for instance in self.good):
            return
        whose = f" of group {self.group}" if self.group else ""
        what = f"the log{whose} begins at instance {self.first_instance}, and there is no checkpoint of the instances before it"
        own = "unless its state machines keep their own state"
        if self.members == 1:
            report.find("checkpoints", None, "corruption", what,
                        f"{self.refuses}, {own}: no other node has the data.",
                        "Keep this directory, and restore a backup into a new one.")  # fmt: skip
        else:
            report.find("checkpoints", None, "corruption", what,
                        f"The node fetches a checkpoint from the others, {own}.",
                        "Start the node while a majority of the others runs.")  # fmt: skip

    def _report_suspects(self, files: Files) -> None:
        for name in sorted(files.names()):
            if name.startswith(SUSPECT):
                self.report.find(
                    f"{self.prefix}{name}", None, "set aside", f"{self._size(files, name)} bytes of a corrupt checkpoint",
                    "The node removes it when a verified checkpoint replaces it.", "Keep it: it may be the last copy.",
                )  # fmt: skip

    def _report_left_over(self, files: Files, store: CheckpointStore, good: set[int]) -> None:
        transfers = {manifest.instance for manifest in store.resumable()}
        for instance, names in sorted(found(files).items()):
            for name, text in sorted(names.items(), key=lambda item: item[1]):
                path, size = f"{self.prefix}{text}", self._size(files, text)
                if instance in transfers:
                    self.report.check(path, size, "good", "part of an interrupted transfer, which will continue")
                elif name.kind not in (MANIFEST, DATA) or (instance not in good and instance not in self.bad):
                    what = f"{size} bytes that belong to no checkpoint"
                    self.report.find(path, None, "left over", what, "Removed at the next start.")


def _check_other_files(node: StoppedNode, report: Report) -> None:
    """Checks the files in the directory that belong neither to the log nor to the checkpoints."""
    for name in sorted(node.folder.names()):
        if segment_number(name) is not None or parse_name(name) is not None or group_of_file(name):
            continue
        size = node.folder.size(name)
        if name.startswith("spare-") and name.endswith(".tmp"):
            report.check(f"log/{name}", size, "good", "a spare segment: not part of the log")
        elif name == COPY:
            report.check(f"log/{name}", size, "good", "a copy of the members: needed if the log is lost")
        elif name == CLASSES:
            report.check(
                f"log/{name}", size, "good", "a copy of the recorded schemas: the node writes it again if it is lost"
            )
        elif name.endswith(".tmp"):
            what = f"{size} bytes that are not used"
            report.find(f"log/{name}", None, "left over", what, "Removed at the next start.")
        else:
            what = f"{size} bytes that are not part of the log"
            report.find(f"log/{name}", None, "left over", what, "The node ignores it.")
    for name, what, keep in (
        (
            "quarantine",
            "log",
            "this node votes again and no other node is corrupt or missing: paxos recover can read it",
        ),
        (SET_ASIDE, "stored state", "its group works, and has all its data"),
    ):
        top = Path(node.path, name)
        for aside in sorted(top.iterdir()) if top.is_dir() else ():
            note = aside / "why.txt"
            why = note.read_text(encoding="utf-8", errors="replace").strip() if note.is_file() else "no note says why"
            size = sum(file.stat().st_size for file in aside.rglob("*") if file.is_file())
            report.find(
                f"{name}/{aside.name}", None, "set aside", f"a {what} that was set aside ({size} bytes): {why}",
                "The node ignores it.", f"Keep it until {keep}.",
            )  # fmt: skip
