"""Corruption rounds: corrupt the data directory of a node in many different ways, and start the node.

A small cluster runs until one node has log records of every type, two checkpoints and a spare segment. Then this node
ends. For each corruption, a forked process starts the node again and lets the cluster continue, with all checks of the
simulation. The node must recover, or refuse to start with a message. It must never apply a wrong value.

A second test is faster, because it runs only the recovery of the log. It flips one bit at a time, in every byte of the
segments. Recovery must either return the written records or report the log as corrupt. It may leave out the records of
the last write, because nothing proves that this write is durable.

``python -m end_to_end.faults.corruption --help`` lists the options.
"""

import argparse
import dataclasses
import hashlib
import json
import logging
import os
import signal
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from model_checking._sim_access import is_sealed
from paxos.errors import CorruptLog, StorageError
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.native.engine.known_members import COPY
from paxos.native.log._recovery import recover
from paxos.offline import verify
from paxos.offline.stopped_node import StoppedNode
from paxos.testing._simdisk import SimDataDir
from paxos.testing.cluster import SECOND, Cluster, SimReplica
from simulation.workload import Registers

__all__ = ["ALONE", "TOGETHER", "Corruption", "Outcome", "Scene", "campaign", "scan"]

#: The verdicts. TOGETHER has the verdicts that are allowed for a node in a cluster with others, and ALONE those for a
#: single node.
UNTOUCHED: Final = "not noticed, and nothing lost"
CUT: Final = "torn tail cut"
ASIDE: Final = "log set aside, recovered"
ANEW: Final = "log lost, recovered"
OLDER: Final = "older checkpoint used"
FETCHED: Final = "checkpoint fetched"
REFUSED: Final = "refused"
TOGETHER: Final = (UNTOUCHED, CUT, ASIDE, ANEW, OLDER, FETCHED)
ALONE: Final = (UNTOUCHED, CUT, OLDER, REFUSED)

SEGMENT_BYTES: Final = 17 * 4096  # the smallest size of a segment for values of this length
BLOCK_BYTES: Final = 4096
RECOVERY_SECONDS: Final = 60  # simulated seconds until the node must have recovered
HANG_SECONDS: Final = 60  # real seconds until a forked process counts as hanging
#: In tests of whole clusters, the regions in QUIET get fewer flips by this factor, because they have no information.
SPARSE_FACTOR: Final = 64
QUIET: Final = ("zeros of a header", "zeros of a write", "after the end", "spare")


@dataclass(frozen=True, slots=True)
class Corruption:
    """One corruption of a file. For a flipped bit, ``at`` is the offset of its byte."""

    file: str
    how: str
    region: str
    at: int = 0

    def __str__(self) -> str:
        return f"{self.file}: {self.how}" + (f" at {self.at} ({self.region})" if self.how == "flip" else "")


@dataclass(slots=True)
class Outcome:
    """The number of each verdict for each kind of file and region, and the verdicts that are not allowed."""

    counts: dict[tuple[str, str], Counter[str]] = field(default_factory=dict)
    wrong: list[tuple[Corruption, str]] = field(default_factory=list)
    messages: dict[str, str] = field(default_factory=dict)
    """For each verdict with a message, one example of the message."""

    def add(self, corruption: Corruption, verdict: str, message: str, allowed: tuple[str, ...]) -> None:
        kind = (kind_of(corruption.file), corruption.region)
        self.counts.setdefault(kind, Counter())[verdict] += 1
        if message:
            self.messages.setdefault(verdict, message)
        if verdict not in allowed:
            self.wrong.append((corruption, f"{verdict}: {message}"))

    @property
    def total(self) -> int:
        """The number of corruptions."""
        return sum(counter.total() for counter in self.counts.values())


class _Done:
    """The completion of one proposal."""

    def __init__(self) -> None:
        self.ended = False
        self.error: BaseException | None = None

    def done(self) -> bool:
        return self.ended

    def set_result(self, result: object, /) -> None:
        self.ended = True

    def set_exception(self, exception: BaseException, /) -> None:
        self.ended, self.error = True, exception


class Scene:
    """A cluster in which the node ``victim`` has ended. Its directory has every kind of file and record."""

    def __init__(self, nodes: int, seed: int = 3) -> None:
        self.cluster = Cluster(
            lambda node, before: Registers(), nodes=nodes, seed=seed, segment_size=SEGMENT_BYTES, batch_bytes=1024,
            max_value=1024, policy=CheckpointPolicy(budget=1 << 40),
        )  # fmt: skip
        self.victim = self.cluster.replicas[-1]
        self.others = self.cluster.replicas[:-1]
        self.alone = nodes == 1
        self.count = 0
        self._live()
        with StoppedNode(self.folder) as node:
            self.records = list(node.records())
            self.regions = dict(_regions(node, self.folder))
            self.last_write = _last_write(node)
            self.pristine = {name: bytes(self.folder.view(name)) for name in self.folder.names()}

    # -- before the corruption

    @property
    def folder(self) -> SimDataDir:
        """The directory of the victim, which is not running."""
        return self.cluster.world.folder(self.victim.index)

    def wait(self, condition: Callable[[], bool], what: str, seconds: float = RECOVERY_SECONDS) -> None:
        """Lets time pass until the condition holds. Raises AssertionError if this takes more than ``seconds``."""
        if not condition() and not self.cluster.run_until(condition, seconds):
            states = [r.status() if r.up else r.error for r in self.cluster.replicas]
            raise AssertionError(f"not within {seconds} simulated s: {what}; {states}")

    def put(self, replica: SimReplica, count: int) -> None:
        """Proposes this many values one after the other, and waits until each of them is chosen."""
        for _ in range(count):
            self.count += 1
            until = self.cluster.now + RECOVERY_SECONDS * SECOND
            while True:
                assert self.cluster.now < until, f"not within {RECOVERY_SECONDS} simulated s: a value is chosen"
                call = _Done()
                replica.submit(call, b"append:%d:%d:" % (self.count % 7, self.count))
                self.wait(lambda call=call: call.ended, "a proposal is settled")  # type: ignore[misc]
                if call.error is None:
                    break

    def level(self) -> None:
        """Waits until all running nodes have applied the same instances and have votes."""
        up = [replica for replica in self.cluster.replicas if replica.up]
        self.wait(
            lambda: (
                self.cluster.leader() is not None
                and self.cluster.level(up)
                and all(self.cluster.world.votes(replica.index) for replica in up)
            ),
            "the nodes have caught up",
        )

    def checkpoint(self) -> None:
        """Makes a checkpoint on every node."""
        made: list[object] = []
        for replica in self.cluster.replicas:
            assert replica.group is not None
            replica.group.checkpoints.make(lambda manifest, error: made.append(manifest))
        self.wait(lambda: len(made) == len(self.cluster.replicas), "the checkpoints are made")
        assert all(manifest is not None for manifest in made)

    def _live(self) -> None:
        cluster, victim = self.cluster, self.victim
        self.wait(lambda: cluster.leader() is not None, "there is a leader")
        source = victim if self.alone else self.others[0]
        self.put(victim, 4)
        self.level()
        self.checkpoint()
        self.put(source, 4)
        if not self.alone:
            cluster.cut([victim], self.others)
            self.put(source, 4)
            cluster.world.heal()
        self.level()
        self.checkpoint()
        self.put(victim, 6)
        cluster.world.stand(victim.index)
        self.level()
        if not self.alone:
            cluster.cut([victim], self.others)
            self.put(source, 5)
            cluster.world.heal()
            self.level()
        self.put(victim, 5)
        self.level()
        self.wait(lambda: is_sealed(cluster.world, victim.index), "the log is sealed")
        cluster.run(1)
        cluster.world.spare(victim.index)  # no write is in progress now
        cluster.crash(victim)

    # -- after the corruption

    def corrupt(self, corruption: Corruption) -> None:
        """Applies the corruption."""
        folder = self.folder
        if corruption.how == "all segments missing":
            for name in [name for name in folder.names() if name.endswith(".seg")]:
                folder.replace(name, None, corrupt=True)
            return
        data = self.pristine[corruption.file]
        folder.replace(corruption.file, _changed(data, corruption, self.pristine), corrupt=True)

    def play(self, corruption: Corruption) -> tuple[str, str]:
        """Starts the corrupt node and lets the cluster continue. Returns (verdict, message)."""
        heard = _Heard()
        self.corrupt(corruption)
        report = verify(self.folder)
        incarnation = self.cluster.world.incarnation(self.victim.index)
        before = self._digest()
        torn = any(finding.level == "torn" for finding in report.findings)
        with heard:
            if not self.victim.start():
                return ("verify disagrees", str(self.victim.error)) if report.good else self._refused(before)
            assert self.victim.handle is not None
            assert self.victim.group is not None
            aside = self.victim.handle.group(0).status().quarantined is not None
            self.put(self.victim if self.alone else self.others[0], 3)
            self.level()
            installed = self.victim.group.checkpoints.installed
        self.cluster.crash(self.victim)
        if not self.victim.start():
            return "does not start again", str(self.victim.error)
        self.level()
        anew = self.cluster.world.incarnation(self.victim.index) != incarnation
        passed = [message for message in heard.messages if "does not verify" in message]
        noticed = aside or anew or bool(passed) or bool(installed)
        # A corrupt last write looks like one that was in progress. Only the other nodes know better (rule 31).
        if noticed == report.good and not (torn and not self.alone):
            return "verify disagrees", "; ".join(f"{f.path}: {f.what}" for f in report.findings)
        if aside:
            return ASIDE, next(message for message in heard.messages if "The log was moved to" in message)
        if anew:
            return ANEW, ""
        if installed:
            return FETCHED, passed[0] if passed else ""
        if passed:
            return OLDER, passed[0]
        return (CUT if torn else UNTOUCHED), ""

    def _refused(self, before: str) -> tuple[str, str]:
        error = self.victim.error
        if not isinstance(error, StorageError) or len(str(error)) < 40:
            return "ended in an error of another kind", repr(error)
        # A node with a good log and a corrupt checkpoint may change the disk, because it adds a record about its start.
        if isinstance(error, CorruptLog) and self._digest() != before:
            return "refused, but changed the disk", str(error)
        return REFUSED, str(error)

    def _digest(self) -> str:
        """A hash of everything in the victim's directory."""
        whole = hashlib.sha256()
        folder = self.folder
        for name in sorted(folder.names()):
            whole.update(f"{name}:{folder.size(name)}:".encode())
            whole.update(bytes(folder.view(name)))
        return whole.hexdigest()


class _Heard(logging.Handler):
    """Collects the library's log messages and hides them from all other handlers."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())

    def __enter__(self) -> _Heard:
        logger = logging.getLogger("paxos")
        logger.addHandler(self)
        logger.propagate = False
        return self

    def __exit__(self, *error: object) -> None:
        logger = logging.getLogger("paxos")
        logger.removeHandler(self)
        logger.propagate = True


# -- the contents of files


def kind_of(name: str) -> str:
    """The kind of a file."""
    if name.endswith(".seg"):
        return "segment"
    if name.startswith("spare-"):
        return "spare"
    if name == COPY:
        return "members"
    if name.startswith("founded-"):
        return "first format"
    return "manifest" if name.endswith(".manifest") else "checkpoint data" if name.endswith(".data") else "other"


def _regions(node: StoppedNode, folder: SimDataDir) -> Iterator[tuple[str, list[tuple[int, int, str]]]]:
    """Yields each file with its regions: [(begin, end, content)]. The regions cover the whole file."""
    records: dict[int, list[tuple[int, int, str]]] = {}
    for record in node.records():
        segment, offset = divmod(record.position, node.read().segment_size)
        records.setdefault(segment, []).append((offset, offset + 32 + len(record.body), record.type))
    for number in node.numbers():
        parts = [(0, 72, "header"), (72, BLOCK_BYTES, "zeros of a header")]
        mine = records.get(number, [])
        end = BLOCK_BYTES
        for write in node.writes(number):
            parts.append((write.offset, write.offset + 56, "write"))
            at, end = write.offset + 56, write.offset + write.length
            for begin, stop, type_ in mine:
                if write.offset < begin < end:
                    if at < begin:
                        parts.append((at, begin, "zeros of a write"))
                    parts.append((begin, stop, type_))
                    at = stop
            if at < end:
                parts.append((at, end, "zeros of a write"))
        if end < (size := folder.size(node.name_of(number))):
            parts.append((end, size, "after the end"))
        yield node.name_of(number), parts
    for name in folder.names():
        if not name.endswith(".seg"):
            yield name, [(0, folder.size(name), kind_of(name))]


def _last_write(node: StoppedNode) -> int:
    """The position of the last write. Nothing proves that this write is durable."""
    number = node.numbers()[-1]
    return number * node.read().segment_size + [write.offset for write in node.writes(number)][-1]


def _changed(data: bytes, corruption: Corruption, files: dict[str, bytes]) -> bytes | None:
    if corruption.how == "flip":
        flipped = bytearray(data)
        flipped[corruption.at] ^= 1 << corruption.at % 8
        return bytes(flipped)
    if corruption.how == "missing":
        return None
    if corruption.how == "empty":
        return b""
    if corruption.how == "the first block only":
        return data[:BLOCK_BYTES]
    if corruption.how == "half of it":
        return data[: len(data) // 2]
    if corruption.how == "a byte too short":
        return data[:-1]
    if corruption.how == "doubled":
        return data + data
    if corruption.how == "zeros":
        return bytes(len(data))
    assert corruption.how == "another file's bytes", corruption.how
    return next(
        other for name, other in sorted(files.items()) if kind_of(name) == kind_of(corruption.file) and other != data
    )


WHOLE: Final = ("missing", "empty", "half of it", "a byte too short", "doubled", "zeros", "another file's bytes")


def corruptions(scene: Scene, every: int) -> Iterator[Corruption]:
    """Yields the corruptions: a flipped bit in every ``every``-th byte, and corruptions of whole files.

    Each kind of region in each file gets at least one flipped bit.
    """
    for name, parts in sorted(scene.regions.items()):
        met: set[str] = set()
        for begin, end, region in parts:
            step = every * (SPARSE_FACTOR if region in QUIET else 1)
            # Vary the first offset. Otherwise large steps would always hit the same field of a record.
            first = begin + (0 if every == 1 else (begin // 8 * 7) % step)
            offsets = list(range(first, end, step))
            if region not in met and not offsets and begin < end:
                offsets = [begin + (begin // BLOCK_BYTES * 13) % (end - begin)]
            met.update([region] if offsets else [])
            for at in offsets:
                yield Corruption(name, "flip", region, at)
        kinds = [other for other in scene.pristine if kind_of(other) == kind_of(name)]
        for how in (*WHOLE, "the first block only"):
            if how == "another file's bytes" and len({scene.pristine[other] for other in kinds}) < 2:
                continue
            if how == "the first block only" and kind_of(name) != "segment":
                continue
            if _changed(scene.pristine[name], Corruption(name, how, how), scene.pristine) != scene.pristine[name]:
                yield Corruption(name, how, how)
    yield Corruption(sorted(scene.regions)[0], "all segments missing", "all segments missing")


# -- recovery alone


def scan(scene: Scene, every: int) -> Counter[str]:
    """Flips every ``every``-th byte of the segments and runs recovery. Returns how often it gave each answer.

    Raises AssertionError if an answer is wrong.
    """
    segments = {name: data for name, data in scene.pristine.items() if name.endswith(".seg")}
    numbers = {name: int(name[:16], 16) for name in segments}
    written = [dataclasses.astuple(record) for record in scene.records]
    proven = [record for record in written if record[0] < scene.last_write]
    said: Counter[str] = Counter()
    for name, data in segments.items():
        changed = bytearray(data)
        for at in range(0, len(data), every):
            mask = 1 << at % 8
            changed[at] ^= mask
            found = recover(
                [(numbers[other], changed if other == name else bytes_) for other, bytes_ in segments.items()]
            )
            said[f"row {found.row}: {found.outcome}"] += 1
            if found.outcome in ("good", "torn"):
                records = found.records
                assert records in (written, proven), f"{name}, offset {at}: other records than were written"
            else:
                assert found.outcome == "corrupt", f"{name}, offset {at}: {found.outcome}"
                assert found.where is not None
                assert found.why
            del found  # releases the buffers
            changed[at] ^= mask
    return said


# -- whole clusters, each in its own process


def _child(scene: Scene, corruption: Corruption, out: int) -> None:
    signal.alarm(HANG_SECONDS)
    try:
        with tempfile.TemporaryDirectory(dir=scene.cluster.files.path) as folder:
            scene.victim.folder.path = Path(folder)  # a fork copies the simulated disk, but shares these real files
            verdict, message = scene.play(corruption)
    except BaseException as error:
        verdict, message = "wrong", "".join(traceback.format_exception(error)[-3:])
    with os.fdopen(out, "wb") as pipe:
        pipe.write(json.dumps([verdict, " ".join(message.split())[:2000]]).encode())


def _fork(scene: Scene, corruption: Corruption) -> tuple[int, int]:
    """Starts a process that plays this corruption. Returns (process, file descriptor)."""
    reads, writes = os.pipe()
    sys.stdout.flush()
    process = os.fork()
    if process == 0:
        status = 1
        try:
            os.close(reads)
            _child(scene, corruption, writes)
            status = 0
        finally:
            os._exit(status)
    os.close(writes)
    return process, reads


def campaign(
    scene: Scene,
    chosen: Iterable[Corruption],
    jobs: int,
    told: Callable[[Corruption], object] = lambda corruption: None,
) -> Outcome:
    """Plays every corruption, with ``jobs`` processes at once."""
    outcome = Outcome()
    allowed = ALONE if scene.alone else TOGETHER
    running: dict[int, tuple[Corruption, int]] = {}

    def reap() -> None:
        process, status = os.wait()
        corruption, descriptor = running.pop(process)
        with os.fdopen(descriptor, "rb") as pipe:
            data = pipe.read()
        told(corruption)
        if data:
            verdict, message = json.loads(data)
        else:
            code = os.waitstatus_to_exitcode(status)
            verdict, message = ("hangs" if code == -signal.SIGALRM else "dies"), f"exit status {code}"
        outcome.add(corruption, verdict, message, allowed)

    for corruption in chosen:
        if len(running) >= jobs:
            reap()
        process, descriptor = _fork(scene, corruption)
        running[process] = (corruption, descriptor)
    while running:
        reap()
    return outcome


def table(outcome: Outcome) -> Iterator[str]:
    """The counts as lines of a table."""
    verdicts = sorted({verdict for counter in outcome.counts.values() for verdict in counter})
    yield "| file | what was corrupted | " + " | ".join(verdicts) + " |"
    yield "| --- | --- |" + " ---: |" * len(verdicts)
    for (kind, region), counter in sorted(outcome.counts.items()):
        yield f"| {kind} | {region} | " + " | ".join(f"{counter[verdict]:,}" for verdict in verdicts) + " |"


def main() -> int:
    """Runs the rounds from the command line. Returns 0 if nothing went wrong."""
    parser = argparse.ArgumentParser(
        prog="python -m end_to_end.faults.corruption", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument(
        "--every", type=int, default=1, help="in tests of whole clusters, flip a bit in every N-th useful byte"
    )
    parser.add_argument("--scan", type=int, default=1, help="in tests of recovery alone, flip a bit in every N-th byte")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3)
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object")
    options = parser.parse_args()
    if options.every < 1 or options.scan < 1 or options.jobs < 1:
        parser.error("--every, --scan and --jobs must be 1 or more")
    scene = Scene(options.nodes)
    said = scan(scene, options.scan)
    outcome = campaign(scene, corruptions(scene, options.every), options.jobs)
    scene.cluster.close()
    if options.json:
        print(json.dumps({
            "nodes": options.nodes, "scanned": said, "corruptions": outcome.total,
            "types": sorted({record.type for record in scene.records}),
            "counts": [
                {"file": kind, "what": region, **counter}
                for (kind, region), counter in sorted(outcome.counts.items())
            ],
            "messages": outcome.messages, "wrong": [[str(corruption), what] for corruption, what in outcome.wrong],
        }))  # fmt: skip
    else:
        counted = ", ".join(f"{count:,} {what}" for what, count in sorted(said.items()))
        print(f"recovery alone, {said.total():,} flipped bytes: {counted}")
        print(f"a cluster of {options.nodes}, {outcome.total:,} corruptions:\n")
        print("\n".join(table(outcome)))
        for verdict, message in sorted(outcome.messages.items()):
            print(f"\n{verdict}: {message}")
        for corruption, what in outcome.wrong:
            print(f"\nWRONG {corruption}\n  {what}")
    return 1 if outcome.wrong else 0


if __name__ == "__main__":
    sys.exit(main())
