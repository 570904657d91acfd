"""Group commit: records that become ready during a write go into the next one, so waiting writers share a sync.

A round is what the engine does with so many writers waiting: it appends a record of each, then makes one durable write.
In the steady state all writers have their next record ready when the write ends. ``bare`` is the disk alone: it writes
the same number of bytes in the same way, over space that was written before. The reported time is that of one
record: the time of a round, divided by the number of writers.
"""

import mmap
import os
import statistics
import timeit
from pathlib import Path

import pytest

from harness.report import Report
from paxos.native.log._segments import LogStore
from spares import wait_for_spares

RECORD_ACCEPT = 6
RECORD_HEAD, WRITE_HEAD, BLOCK = 32, 56, 4096
BODY = bytes(64) + b"v" * 136  # an acceptance: a fixed part, a chunk's head, and a value of 100 bytes
SEGMENT = 32 << 20
WRITERS = [1, 8, 64, 512]
MODES = {"direct": True, "fdatasync": False}


def write_size(writers: int) -> int:
    """The size of a write that has one record of each writer, in bytes."""
    used = WRITE_HEAD + writers * (RECORD_HEAD + len(BODY))
    return -(-used // BLOCK) * BLOCK


def rounds_for(writers: int, tiny: bool) -> int:
    """As many rounds as fit into one segment, so that every write is one of the steady state."""
    return 3 if tiny else min(250, SEGMENT * 3 // 4 // write_size(writers))


@pytest.mark.parametrize("direct", MODES.values(), ids=MODES)
@pytest.mark.parametrize("writers", WRITERS)
def test_waiting_writers(report: Report, tmp_path: Path, tiny: bool, writers: int, direct: bool) -> None:
    rounds = rounds_for(writers, tiny)
    with LogStore(tmp_path, 1, segment_size=1 << 20 if tiny else SEGMENT, direct=direct) as log:
        # Otherwise the preparation of the next segment would share the disk with the first rounds.
        wait_for_spares(log)
        instance = 0

        def write() -> None:
            nonlocal instance
            for _ in range(writers):
                log.append(RECORD_ACCEPT, 0, instance, BODY)
                instance += 1
            log.flush()

        before = log.counters()
        times = timeit.repeat(write, repeat=rounds, number=1)
        after = log.counters()
        assert not log.pending, "records are not durable after a flush"
        mode = log.mode
    done = instance // writers
    counts = {name: after[name] - before[name] for name in ("writes", "records", "bytes", "time_ns")}
    assert counts["writes"] == done, "not one write for all waiting writers"
    assert counts["bytes"] == done * write_size(writers), (
        "more was written than records, a head, and padding to a block"
    )
    figures = {
        "mode": mode,
        "writes_per_record": counts["writes"] / instance,
        "bytes_per_record": counts["bytes"] / instance,
        "share_in_sync": counts["time_ns"] / (sum(times) * 1e9),
        "records_per_s": writers / statistics.median(times),
    }
    report.times(f"log, {writers} waiting", (each / writers for each in times), figures)


@pytest.mark.parametrize("direct", MODES.values(), ids=MODES)
@pytest.mark.parametrize("writers", WRITERS)
def test_bare(report: Report, tmp_path: Path, tiny: bool, writers: int, direct: bool) -> None:
    """The lower bound: a write of as many bytes, without a log."""
    size, rounds = write_size(writers), rounds_for(writers, tiny)
    path = tmp_path / "bare"
    with path.open("wb") as file:
        for _ in range(rounds):
            file.write(bytes(size))
        file.flush()
        os.fsync(file.fileno())
    flags, mode = os.O_RDWR, "fdatasync"
    descriptor = -1
    if direct:
        try:
            descriptor = os.open(path, flags | os.O_DIRECT | os.O_DSYNC)
            mode = "direct"
        except OSError:
            mode = "fdatasync (no direct writes here)"
    if descriptor < 0:
        descriptor = os.open(path, flags)
    at = 0
    try:
        with mmap.mmap(-1, size) as block:  # aligned memory, as direct writes need it
            block[:] = b"x" * size

            def write() -> None:
                nonlocal at
                assert os.pwritev(descriptor, [block], at) == size
                if mode != "direct":
                    os.fdatasync(descriptor)
                at += size

            times = timeit.repeat(write, repeat=rounds, number=1)
    finally:
        os.close(descriptor)
    report.times(f"log, {writers} waiting", (each / writers for each in times), {"mode": mode})
