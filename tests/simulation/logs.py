"""Tests of the log on a disk that loses, tears and corrupts data.

Each seed is one life of a log. The test appends records, makes them durable, reads them back, and recycles segments.
The process may end in any call to the disk, with or without a loss of power. A sync may fail, the disk may fill up, and
a bit may flip. The test may also change the log like a faulty writer (``wrongwriter``).

The test compares the log with a plain list of records. After every start, the log must have exactly the durable records
in order. After them, it may have the first records that were not durable yet. If a bit was flipped, the log may report
corruption instead. Records that were recycled or cut off must never come back.

``ENDS`` lists what may coincide at the end of a segment. ``play`` tests one of these cases. It draws only which sectors
an interrupted write leaves.
"""

import itertools
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from model_checking._memory_disk import MemoryDisk  # type: ignore[import-not-found]  # it has no stub

from paxos.errors import CorruptLog, StorageError, WrongDirectory
from paxos.native.log._segments import LogStore
from simulation.wrongwriter import BODY_BYTES, FILES, HEADERS, WRITES, Newest, seal_header

__all__ = ["ENDS", "End", "LogOutcome", "play", "run"]

IDENTITY: Final = 2
STARTS: Final = 10
#: The bytes before the first record of a write, and before the body of a record.
WRITE_HEAD_BYTES, RECORD_HEAD_BYTES = 56, 32
TYPES: Final = (5, 6, 7, 8)
#: type, group, instance, body
Entry = tuple[int, int, int, bytes]


@dataclass(slots=True)
class LogOutcome:
    """The events of one life, and the violation that was found, if any."""

    seed: int
    violation: str | None = None
    happened: Counter[str] = field(default_factory=Counter)


class _Wrong(Exception):
    """The log did something that it must never do."""


class _Life:
    def __init__(self, seed: int, outcome: LogOutcome) -> None:
        self.dice = random.Random(seed)
        self.outcome = outcome
        self.disk = MemoryDisk(seed * 0x9E3779B1 + 7, direct=self.dice.random() < 0.6)
        self.size = self.dice.choice([1 << 16, 1 << 16, 1 << 17, 1 << 18])
        self.least = self.dice.choice([1 << 16, 1 << 16, self.size])  # segments begin with this length
        # In half of the lives, most writes are near the end of a segment. Then the process often ends while the log
        # begins the next segment.
        self.at_ends = self.dice.random() < 0.5
        self.largest = self.dice.choice([64, 3000, 20000])
        self.direct = self.dice.random() < 0.9  # whether the log asks for O_DIRECT
        self.durable: list[tuple[int, Entry]] = []  # durable records, each with the number of its segment
        self.pending: list[tuple[int, Entry]] = []
        self.doubtful = 0  # the segment that was being recycled when the process ended
        self.given_up = 0  # the newest segment that was to be recycled; its file may still exist
        self.flipped = False
        self.log: LogStore | None = None
        self.counter = 0

    # -- starts and ends

    def start(self) -> None:
        for _ in range(40):
            try:
                self.log = log = LogStore(
                    self.disk.folder(), 1, segment_size=self.size, least=self.least, direct=self.direct
                )
            except CorruptLog as error:
                if not self.flipped:
                    raise _Wrong(f"an intact log was reported as corrupt: {error}") from error
                self.outcome.happened["corruption found"] += 1
                raise
            except StorageError:
                # The process ended during the start, or the disk was full. The next start must accept the files left.
                self.happen("ended in start" if self.disk.dead else "refused to start")
                self.disk.fill(False)
                self.disk.ended(self.disk.dead and self.dice.random() < 0.5)
                if self.dice.random() < 0.4:
                    self.disk.die(self.dice.randrange(10))
                continue
            self.compare(log)
            return
        raise _Wrong("forty starts in a row have failed")

    def compare(self, log: LogStore) -> None:
        if log.pending or (self.durable and log.outcome not in ("good", "torn")):
            raise _Wrong(f"recovery reports {log.outcome} for {len(self.durable)} durable records")
        found: list[tuple[int, Entry]] = [
            (position // self.size, (kind, group, instance, body))
            for position, kind, group, instance, body in log.replay
            if kind not in (IDENTITY, STARTS)
        ]
        log.release_replay()
        expected = self.durable
        if self.doubtful and not (found and found[0][0] == self.doubtful):
            expected = [entry for entry in expected if entry[0] > self.doubtful]
        if found[: len(expected)] != expected:
            at = next((i for i, (a, b) in enumerate(zip(found, expected, strict=False)) if a != b), len(found))
            raise _Wrong(
                f"of {len(expected)} durable records, number {at} is missing: found {_short(found, at)}, "
                f"expected {_short(expected, at)}"
            )
        behind = found[len(expected) :]
        if behind != self.pending[: len(behind)]:
            raise _Wrong(f"after the durable records, the log has a record that was not pending: {_short(behind, 0)}")
        self.durable, self.pending, self.doubtful = found, [], 0
        self.happen("started")

    def ended(self, power: bool) -> None:
        assert self.log is not None
        log, self.log = self.log, None
        if self.dice.random() < 0.02:
            log.abandon()  # a forked child calls this; it must not change the disk
            log.abandon()
            self.happen("abandoned")
        log.close()
        self.refused(log.flush, "a closed log")
        log.close()
        self.disk.ended(power)
        self.happen("power lost" if power else "killed")

    def happen(self, what: str) -> None:
        self.outcome.happened[what] += 1

    def length(self, segment: int) -> int:
        """The length of a segment's file, or 1 if recycling has already removed the file."""
        folder, name = self.disk.folder(), f"{segment:016x}.seg"
        return folder.size(name) if name in folder.names() else 1

    # -- what a running log does

    def step(self) -> None:
        log, dice = self.log, self.dice
        assert log is not None
        if self.at_ends and log.position[1] >= self.length(log.position[0]) - 2 * 4096 and dice.random() < 0.5:
            # Write a small record near the end of this segment. Then let the process end at about the time when the log
            # begins the next segment.
            self.append(dice.randrange(400))
            self.disk.die(dice.choice([2, 3, 3, 3, 4]))
            if dice.random() < 0.2:
                self.disk.fail(directory=True)
            self.append(self.size // 2)
            return
        x = dice.random()
        if x < 0.5:
            self.append(dice.randrange(dice.choice([64, self.largest])))
        elif x < 0.85:
            log.flush()
            self.durable += self.pending
            self.pending = []
            self.happen("flushed")
        elif x < 0.9:
            log.make_spare()
        elif x < 0.91:
            self.misuse(log)
        elif x < 0.95 and self.durable and self.durable[0][0] < log.position[0]:
            self.recycle(log)
        elif self.durable:
            self.read_back(log)
        else:
            self.misuse(log)

    def recycle(self, log: LogStore) -> None:
        oldest = log.position[0] - log.counters()["segments"] + 1
        self.doubtful = self.given_up = oldest
        log.recycle(oldest)
        self.doubtful = 0
        self.durable = [entry for entry in self.durable + self.pending if entry[0] > oldest]
        self.pending = []
        self.happen("recycled")

    def refused(self, call: Callable[[], object], what: str) -> None:
        """Checks that a call raises StorageError."""
        try:
            call()
        except StorageError:
            return
        raise _Wrong(f"{what} is not refused")

    def misuse(self, log: LogStore) -> None:
        """Makes calls that are not allowed. The log must refuse them and change nothing."""
        if log.pending != bool(self.pending):
            raise _Wrong("``pending`` of the log is wrong")
        segment, offset = log.position
        self.refused(lambda: log.append(5, 0, 0, bytes(self.size)), "a record that fits no segment")
        self.refused(lambda: log.recycle(segment), "recycling the segment in use")
        oldest = segment - log.counters()["segments"] + 1
        for place in (
            0,
            (segment + 1) * self.size + 4096,
            segment * self.size + 4097,
            segment * self.size + offset,
            segment * self.size + self.size - 4096,
            oldest * self.size + self.size - 8,
        ):
            self.refused(lambda place=place: log.read(place), f"reading at {place}")  # type: ignore[misc]
        self.happen("misused")

    def stopped(self) -> None:
        """Checks that a log refuses all calls after its disk has failed."""
        log = self.log
        assert log is not None
        if log.counters()["failed_errno"]:
            self.refused(lambda: log.append(5, 0, 0, b""), "appending to a log that failed")
            self.refused(log.flush, "flushing a log that failed")
            self.refused(lambda: log.recycle(1), "recycling in a log that failed")
            self.happen("stayed stopped")

    def append(self, size: int, kind: int = 0) -> tuple[int, Entry]:
        log, dice = self.log, self.dice
        assert log is not None
        self.counter += 1
        entry = (kind or dice.choice(TYPES), dice.randrange(3), self.counter, dice.randbytes(size))
        before = log.position[0]
        position = log.append(*entry)
        if log.position[0] != before:
            # The log has begun a new segment, so all pending records are durable.
            self.durable += self.pending
            self.pending = []
        self.pending.append((position // self.size, entry))
        return position, entry

    def read_back(self, log: LogStore) -> None:
        """Appends a record, and reads it back before and after it is written to disk.

        The test cannot read older records, because it does not remember their positions.
        """
        position, entry = self.append(self.dice.randrange(self.largest))
        if log.read(position) != entry:
            raise _Wrong("a record reads back differently from the write in progress")
        log.flush()
        self.durable += self.pending
        self.pending = []
        if log.read(position) != entry:
            raise _Wrong("a record reads back differently from disk")
        segment, offset = divmod(position, self.size)
        # Often corrupt the length of the record, because the log checks the length before the checksum.
        rotten = offset + self.dice.choice([8, 9, 10, 11, self.dice.randrange(32 + len(entry[3]))])
        bit = self.dice.randrange(8)
        if self.disk.flip(segment, rotten, bit):
            self.refused(lambda: log.read(position), "reading a corrupt record")
            self.disk.flip(segment, rotten, bit)
        self.happen("read back")

    def flip(self) -> None:
        """Writes one more record, and then flips a bit somewhere before it.

        The new write proves that all earlier data was durable. So the next start must not treat the corruption as a torn
        end.
        """
        log = self.log
        assert log is not None
        if len(self.durable) < 2 or self.flipped or self.pending:
            return
        log.flush()
        segment, offset = log.position
        self.counter += 1
        entry = (5, 0, self.counter, b"x" * 32)
        self.pending.append((log.append(*entry) // self.size, entry))
        log.flush()
        self.durable += self.pending
        self.pending = []
        oldest = segment - log.counters()["segments"] + 1
        where = self.dice.randint(max(oldest, 1), segment)
        at = self.dice.randrange(offset if where == segment else self.length(where))
        if log.position[0] == segment and self.disk.flip(where, at, self.dice.randrange(8)):
            self.flipped = True
            self.happen("flipped")

    def newest(self) -> tuple[int, int, int] | None:
        """Writes a record that ``wrong`` will change. Returns (oldest segment, newest segment, offset of the write).

        Returns None if the log has begun a new segment for this write.
        """
        log = self.log
        assert log is not None
        log.flush()
        self.durable += self.pending
        self.pending = []
        segment, offset = log.position
        self.counter += 1
        entry = (5, 0, self.counter, self.dice.randbytes(BODY_BYTES))
        place = log.append(*entry)
        self.pending.append((place // self.size, entry))
        log.flush()
        self.durable += self.pending
        self.pending = []
        if log.position[0] != segment:
            return None
        return segment - log.counters()["segments"] + 1, segment, offset

    def wrong(self, oldest: int, last: int, offset: int) -> bool:
        """Changes the log like a faulty writer, and checks the next start. Returns whether this life can continue."""
        dice, folder = self.dice, self.disk.folder()
        kind = dice.random()
        where, number, verdict = last, last - oldest + 1, "corrupt"
        if kind < 0.6:
            what, verdict, change = dice.choice(WRITES)
            data = bytearray(folder.view(f"{last:016x}.seg"))
            if offset + 3 * 4096 > len(data):
                return True
            write = Newest(data, offset)
            change(write)
            write.seal(previous=what != "a record of another history")
            folder.replace(f"{last:016x}.seg", bytes(data))
        elif kind < 0.8:
            what, verdict, least, alter = dice.choice(HEADERS)
            where = dice.randint(oldest + 1 if least > 1 and number > 1 else oldest, last)
            if number < least:
                return True
            data = bytearray(folder.view(f"{where:016x}.seg"))
            alter(data)
            seal_header(data)
            folder.replace(f"{where:016x}.seg", bytes(data))
        else:
            what, least, left = dice.choice(FILES)
            where = dice.randint(oldest, last)
            if number < least or where <= self.given_up:
                return True
            folder.replace(f"{where:016x}.seg", left(bytes(folder.view(f"{where:016x}.seg"))))
        self.happen("a wrong writer")
        if verdict == "cut":
            self.durable.pop()
            self.start()
            return True
        try:
            LogStore(self.disk.folder(), 1, segment_size=self.size).close()
        except StorageError as error:
            said = "corrupt" if isinstance(error, CorruptLog) else str(error)
            if verdict not in said:
                raise _Wrong(f"{what} in segment {where}: reported as {said}, not as {verdict}") from error
            return False
        raise _Wrong(f"{what} in segment {where} of {oldest} to {last} was not noticed")

    def live(self) -> None:
        dice = self.dice
        if dice.random() < 0.1:
            size = dice.choice([1000, 4096, (1 << 16) + 1, 1 << 31])
            self.refused(lambda: LogStore(self.disk.folder(), 1, segment_size=size), "an odd size of segments")
        self.start()
        for _ in range(40 if self.at_ends else dice.choice([3, 10, 30])):
            if dice.random() < 0.7:
                self.disk.die(dice.choice([3, 30, 100]) * dice.randrange(1, 8) // 4)
            if dice.random() < 0.1:
                self.disk.fail()
            newest = None
            try:
                for _ in range(dice.choice([5, 50, 300])):
                    self.step()
                if dice.random() < 0.1:
                    self.disk.fill(True, dice.choice([0, 0, 1 << 16, 1 << 17, 5 << 16]))
                if dice.random() < 0.15:
                    self.flip()
                elif dice.random() < 0.1:
                    newest = self.newest()
            except StorageError:
                self.happen("stopped by its disk")
                self.stopped()
            self.ended(newest is None and dice.random() < 0.6)
            if newest is not None:
                if not self.wrong(*newest):
                    return
                if self.log is not None:
                    continue
            if not self.flipped and dice.random() < 0.1:
                try:
                    self.refused(lambda: LogStore(self.disk.folder(), 2), "the log of another node")
                except WrongDirectory:
                    self.happen("another node's")
            if dice.random() < (0.9 if self.at_ends else 0.5):
                # Let the process end at about the time when recovery erases a torn end. Before that, recovery tests the
                # disk and syncs each spare segment.
                spares = sum(name.startswith("spare-") for name in self.disk.folder().names())
                self.disk.die(dice.randrange(4, 7) + spares if self.at_ends else dice.randrange(12))
            try:
                self.start()
            except CorruptLog:
                return


def _short(entries: list[tuple[int, Entry]], at: int) -> Any:
    if at >= len(entries):
        return "nothing"
    segment, (kind, group, instance, body) = entries[at]
    return f"type {kind}, group {group}, instance {instance}, {len(body)} bytes in segment {segment}"


def run(seed: int) -> LogOutcome:
    """Plays one life of a log."""
    outcome = LogOutcome(seed)
    life = _Life(seed, outcome)
    try:
        life.live()
    except _Wrong as error:
        outcome.violation = str(error)
    finally:
        if life.log is not None:
            life.log.close()
    return outcome


# ---- the end of a segment ----


@dataclass(frozen=True, slots=True)
class End:
    """A record of this ``kind`` comes to the end of a segment, and smaller records follow."""

    first: bool
    """Whether it is the first record of its segment, or the last one."""
    off: int
    """0: its write leaves only the block that ends the segment. -1: it is a block shorter. 1: it is a block longer, so
    it does not fit any more."""
    flushed: bool
    """Whether the record is durable before the next one comes."""
    spares: int
    room: int | None
    """How many bytes the disk still has at that moment. None: the disk is not full."""
    grows: bool
    """Whether segments may become longer than the first one."""
    kind: int


#: All cases. The types of records take turns.
ENDS: Final = [
    End(*case, kind=3 + number % 7)
    for number, case in enumerate(
        itertools.product((False, True), (-1, 0, 1), (True, False), (0, 1, 2), (None, 0, 1 << 16), (True, False))
    )
]


class _AtEnd(_Life):
    def __init__(self, case: End, seed: int, direct: bool) -> None:
        super().__init__(seed, LogOutcome(seed))
        self.case = case
        self.disk = MemoryDisk(seed, direct=direct)
        self.least = 1 << 16
        self.size = 1 << 18 if case.grows else self.least
        self.direct = True

    def does(self, call: Callable[[], object]) -> None:
        """Makes a call to the log. If the disk is full, makes room and repeats the call."""
        try:
            call()
        except StorageError:
            if self.disk.dead or self.case.room is None:
                raise
            assert self.log is not None
            self.happen("no room")
            self.doubtful = 0  # the log still begins where it did
            self.disk.fill(False)
            self.log.make_spare()
            call()

    def flush(self) -> None:
        assert self.log is not None
        self.log.flush()
        self.durable += self.pending
        self.pending = []

    def shorten(self) -> None:
        """Recycles the oldest segment, unless the log still writes it."""
        assert self.log is not None
        if self.log.counters()["segments"] > 1:
            self.does(lambda: self.recycle(self.log))  # type: ignore[arg-type]

    def record(self) -> int:
        """Returns the size of the record of this case. Its write is full to the last byte."""
        assert self.log is not None
        _, offset = self.log.position
        free = self.least - (4096 if self.case.first else offset) - 4096
        return free + self.case.off * 4096 - WRITE_HEAD_BYTES - RECORD_HEAD_BYTES

    def course(self, crash: int) -> None:
        case = self.case
        assert self.log is not None
        self.append(100)
        self.flush()
        for _ in range(case.spares):
            self.log.make_spare()
        if self.log.counters()["spares"] != case.spares:
            raise _Wrong(f"{self.log.counters()['spares']} spares are ready, not {case.spares}")
        self.disk.die(crash)
        if case.room is not None:
            self.disk.fill(True, case.room)
        size = self.record()
        if not case.grows and case.first and case.off > 0:
            self.refused(lambda: self.append(size, case.kind), "a record that fits no segment")
        else:
            self.does(lambda: self.append(size, case.kind))
        if case.flushed:
            self.flush()
            end = 1 + case.first, self.least + (case.off - 1) * 4096
            if case.off < 1 and self.log.position != end:
                raise _Wrong(f"the record ends at {self.log.position}, not at {end}")
        self.shorten()
        self.does(lambda: self.append(8))
        self.flush()
        self.shorten()
        self.log.make_spare()
        self.does(lambda: self.append(8))
        self.flush()


def play(case: End, crash: int, again: int, power: bool, *, seed: int = 0, direct: bool = True) -> bool:
    """Plays one case. The process ends after ``crash`` changes of the disk, and once more after ``again`` changes in the
    next start. Returns whether the first crash has happened. Raises AssertionError if the log is wrong."""
    life = _AtEnd(case, seed, direct)
    try:
        life.start()
        try:
            life.course(crash)
        except StorageError as error:
            if not life.disk.dead:
                raise _Wrong(f"the log has failed: {error}") from error
        crashed = life.disk.dead
        life.disk.fill(False)
        life.ended(power)
        life.disk.die(again)
        life.start()
        life.disk.die(-1)
        life.append(8)
        life.flush()
        life.ended(True)
        life.start()
    except _Wrong as error:
        raise AssertionError(
            f"{case}, crash {crash}, then {again}, power {power}, {seed=}, {direct=}: {error}"
        ) from error
    finally:
        if life.log is not None:
            life.log.close()
    return bool(crashed)
