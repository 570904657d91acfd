"""Reading chosen values from a log that is still being written: logs of running engines, and logs written by hand."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import frames
from engines import Engines
from paxos.errors import StorageError
from paxos.native.engine.engine_events import Chosen
from paxos.native.log._log_tail import LogReader
from paxos.native.log._segments import LogStore

pytestmark = pytest.mark.slow

ACCEPT, LEARN, WATERMARK = frames.RECORD_ACCEPT, frames.RECORD_LEARN, frames.RECORD_WATERMARK
SIZE = 65536
RING = 1024

Instances = list[tuple[int, list[tuple[int, list[bytes]]]]]


def read(reader: LogReader) -> Instances:
    """All instances that can be read now."""
    found: Instances = []
    while part := reader.read():
        found += part
    return found


class Log:
    """A log written by hand, with the instances that a reader must find."""

    def __init__(self, path: Path, node: int = 1) -> None:
        self.path = path
        self.store = LogStore(path, node, segment_size=SIZE)
        self.chains = [0]
        self.values: list[bytes] = []

    @property
    def chosen(self) -> int:
        return len(self.values)

    def choose(self, *values: bytes) -> None:
        """Marks the next instances as chosen, with these values."""
        for value in values:
            chain = frames.chain([(frames.BATCH, self.data(value))], self.chosen, self.chains[-1])
            self.chains.append(chain)
            self.values.append(value)

    @staticmethod
    def data(value: bytes) -> bytes:
        return frames.chunk(1, 1, [value], incarnation_tag=0)

    def append(self, kind: int, instance: int, *, data: bytes = b"", **fields: object) -> None:
        self.store.append(kind, 0, instance, frames.record(kind, data=data, **fields))

    def accept(self, instance: int, value: bytes, round_: int = 1) -> None:
        ballot = frames.ballot(round_, 1)
        self.append(ACCEPT, instance, ballot=ballot, chosen=self.chosen, chain=self.chains[-1], data=self.data(value))

    def learn(self, value: bytes) -> None:
        self.append(LEARN, self.chosen, chosen=self.chosen, chain=self.chains[-1], data=self.data(value))
        self.choose(value)

    def watermark(self) -> None:
        self.append(WATERMARK, 0, chosen=self.chosen, chain=self.chains[-1])

    def seal(self) -> None:
        """Says that all values are chosen."""
        self.store.flush()
        self.watermark()
        self.store.flush()

    def run(self, count: int, size: int = 100, each: int = 1) -> None:
        """Writes ``count`` instances, ``each`` of them in one write."""
        while count > 0:
            values = [b"%d." % (self.chosen + i) + bytes(size) for i in range(min(each, count))]
            for i, value in enumerate(values):
                self.accept(self.chosen + i, value)
            self.store.flush()
            self.choose(*values)
            count -= each

    def reader(self, first: int = 0, end: int | None = None, chain: int | None = None) -> LogReader:
        end = self.chosen if end is None else end
        incarnation = f"{self.store.incarnation_hi:016x}{self.store.incarnation_lo:016x}"
        return LogReader(
            self.path, 1, incarnation, first=first, chain=self.chains[first], end=end,
            end_chain=self.chains[end] if chain is None else chain,
        )  # fmt: skip

    def expected(self, first: int = 0, end: int | None = None) -> Instances:
        return [(i, [(0, [self.values[i]])]) for i in range(first, self.chosen if end is None else end)]


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    made = Log(tmp_path)
    yield made
    made.store.close()


# ---- logs of running nodes ----


def test_a_reader_finds_all_values_of_running_nodes(tmp_path: Path) -> None:
    with Engines(tmp_path, segment_size=2 << 20, max_value=1 << 18) as engines:
        engines.start()
        leader = engines.wait_leader()
        dice = random.Random(1)
        for i in range(60):
            values = [dice.randbytes(dice.randrange(30000)) for _ in range(dice.randrange(1, 4))]
            engines.propose(leader, *values, machine=i % 2)
        engines.wait_level()
        for node, engine in engines.running.items():
            status = engine.group(0).status()
            chains = [0] + [event.chain for event in engines.events[node] if isinstance(event, Chosen)]
            for first in (0, 1, 30, status.chosen):
                with LogReader(
                    tmp_path / str(node), node, status.incarnation, first=first, chain=chains[first],
                    end=status.chosen, end_chain=status.chain,
                ) as reader:  # fmt: skip
                    found: Instances = []

                    def at_the_end(reader: LogReader = reader, found: Instances = found) -> bool:
                        found.extend(reader.read())
                        return reader.done

                    engines.until(at_the_end)
                assert found == [entry for entry in engines.chosen(node) if first <= entry[0] < status.chosen]


def test_a_reader_finds_values_that_the_node_fetched(tmp_path: Path) -> None:
    """A node that was down logs these values as learned."""
    with Engines(tmp_path) as engines:
        engines.start()
        leader = engines.wait_leader()
        away = next(node for node in engines.running if node != leader)
        engines.stop(away)
        leader = engines.wait_leader()
        for i in range(20):
            engines.propose(leader, b"%d" % i)
        engines.start(away)
        engines.propose(leader, b"last")
        engines.wait_level()
        status = engines.running[away].group(0).status()
        with LogReader(
            tmp_path / str(away),
            away,
            status.incarnation,
            first=0,
            chain=0,
            end=status.chosen,
            end_chain=status.chain,
        ) as reader:
            found: Instances = []

            def at_the_end() -> bool:
                found.extend(reader.read())
                return reader.done

            engines.until(at_the_end)
        assert found == engines.chosen(away)


# ---- logs written by hand ----


def test_a_reader_continues_as_the_log_grows(tmp_path: Path) -> None:
    """The log has many segments. A reader returns a value as soon as the log says that it is chosen."""
    whole = Log(tmp_path / "whole")  # gives the checksums in advance
    whole.run(220)
    whole.store.close()
    log = Log(tmp_path / "log")
    log.run(200)
    assert log.store.position[0] > 10
    incarnation = f"{log.store.incarnation_hi:016x}{log.store.incarnation_lo:016x}"
    with LogReader(log.path, 1, incarnation, first=0, chain=0, end=220, end_chain=whole.chains[220]) as reader:
        assert read(reader) == log.expected(0, 199)
        assert not reader.done
        log.run(20)
        assert read(reader) == whole.expected(199)
        assert reader.done
        assert reader.chain == log.chains[-1]
        assert read(reader) == []
    log.store.close()


def test_a_write_of_another_history_is_not_read(tmp_path: Path) -> None:
    """A torn write may have left old bytes exactly where the next write will be."""
    log = Log(tmp_path)
    log.run(1)
    log.store.close()
    file = tmp_path / "log" / f"{1:016x}.seg"
    begin = file.read_bytes()
    log = Log(tmp_path)
    log.run(6)  # after the write with the identity of the node
    log.store.close()
    old = file.read_bytes()
    file.write_bytes(begin)
    log = Log(tmp_path)
    log.run(2)
    log.learn(b"new")
    log.seal()
    at = log.store.position[1]
    assert old[at + 13] == 1  # these bytes are the start of a write
    now = file.read_bytes()
    file.write_bytes(now[:at] + old[at:])
    log.chains.append(0)
    with log.reader(end=log.chosen + 1) as reader:
        assert read(reader) == log.expected()
    log.store.close()


def test_a_reader_starts_near_its_first_instance(log: Log) -> None:
    log.run(3000, each=20)
    log.seal()
    with log.reader(2900) as reader:
        first = reader.location[0]
        assert read(reader) == log.expected(2900)
        assert reader.done
    with log.reader() as reader:
        assert reader.location[0] == 1
        assert len(read(reader)) == 3000
    assert first > 8
    with log.reader(900) as reader:
        assert reader.location[0] == 1
        assert read(reader) == log.expected(900)


def test_a_reader_starts_in_a_segment_from_before_a_restart(log: Log) -> None:
    """It looks at the newest segment first, which belongs to a later start of the node."""
    log.run(30)
    log.store.close()
    log.store = LogStore(log.path, 1, segment_size=SIZE)
    log.run(30)
    log.seal()
    with log.reader() as reader:
        assert read(reader) == log.expected()


def test_a_reader_finds_acceptances_far_above_the_watermark(log: Log) -> None:
    """A whole RING of instances may lie between the acceptance and the watermark that covers it."""
    log.accept(RING - 1, b"early")
    for i in range(RING - 1):
        log.accept(i, b"%d" % i + bytes(500))
    log.choose(*(b"%d" % i + bytes(500) for i in range(RING - 1)), b"early")
    log.seal()
    log.run(300)
    log.seal()
    for first in (0, RING - 1, RING, RING + 299):
        with log.reader(first) as reader:
            assert read(reader) == log.expected(first)
            assert reader.done


def test_a_reader_takes_the_value_of_the_highest_ballot(log: Log) -> None:
    log.accept(0, b"old", 1)
    log.accept(1, b"old", 3)
    log.accept(0, b"new", 2)
    log.accept(1, b"lower", 2)
    log.choose(b"new", b"old")
    log.accept(2, b"x", 3)
    log.seal()
    with log.reader() as reader:
        assert read(reader) == log.expected()
        assert reader.done


def test_a_fetched_value_outranks_every_accepted_value(log: Log) -> None:
    log.accept(0, b"mine", 9)
    log.learn(b"chosen")
    log.accept(1, b"mine", 9)
    log.seal()
    log.learn(b"chosen")
    log.seal()
    with log.reader() as reader:
        assert read(reader) == log.expected()
        assert reader.done


def test_the_end_checksum_confirms_values_that_no_record_calls_chosen(log: Log) -> None:
    """Perhaps no record says yet that a value is chosen. Then the node's chain checksum confirms it, and no other
    value."""
    log.run(5)
    log.accept(5, b"other", 1)
    log.seal()
    chain = frames.chain([(frames.BATCH, log.data(b"five"))], 5, log.chains[5])
    log.chains.append(chain)
    with log.reader(end=6) as reader:
        log.chains.pop()
        assert read(reader) == log.expected(0, 5)
        assert not reader.done
        log.accept(5, b"five", 2)
        log.seal()  # the watermark is still 5
        log.choose(b"five")
        assert read(reader) == log.expected(5)
        assert reader.done
    assert log.chains[-1] == chain


def test_values_of_other_groups_are_not_read(log: Log) -> None:
    log.run(3)
    for group in (1, 7):
        body = frames.record(LEARN, chosen=log.chosen, chain=log.chains[-1], data=log.data(b"alien"))
        log.store.append(LEARN, group, log.chosen, body)
    log.run(3)
    log.seal()
    with log.reader() as reader:
        assert read(reader) == log.expected()


def test_a_reader_returns_instances_without_values(log: Log) -> None:
    log.append(ACCEPT, 0, ballot=frames.ballot(1, 1))
    log.chains.append(frames.chain([(frames.NOOP, b"")]))
    log.values.append(b"")
    log.run(1)
    log.seal()
    with log.reader() as reader:
        assert read(reader) == [(0, []), *log.expected(1)]
        assert reader.done


def test_a_reader_handles_large_writes_of_several_records(log: Log) -> None:
    """Writes with several records, and writes that end a segment."""
    dice = random.Random(2)
    for _ in range(50):
        values = [dice.randbytes(dice.randrange(12000)) for _ in range(dice.randrange(1, 4))]
        for i, value in enumerate(values):
            log.accept(log.chosen + i, value)
        log.choose(*values)
        log.store.flush()
    log.seal()
    with log.reader() as reader:
        assert read(reader) == log.expected()
        assert reader.done


def test_a_reader_of_an_empty_range_is_done_at_once(log: Log) -> None:
    log.run(2)
    with log.reader(2) as reader:
        assert reader.done
        assert reader.read() == []


# ---- errors ----


def test_a_wrong_checksum_at_the_start_is_found(log: Log) -> None:
    log.run(10)
    log.seal()
    right = log.chains[5]
    log.chains[5] ^= 1
    with log.reader(5) as reader, pytest.raises(StorageError, match="chain checksum at instance 5 is"):
        read(reader)
    log.chains[5] = right
    with log.reader(5) as reader:
        assert read(reader) == log.expected(5)


def test_a_wrong_checksum_at_the_end_is_found(log: Log) -> None:
    log.run(10)
    log.seal()
    with (
        log.reader(end=8, chain=log.chains[8] ^ 1) as reader,
        pytest.raises(StorageError, match="chain checksum at instance 8"),
    ):
        read(reader)
    with pytest.raises(StorageError, match="chain checksum"):
        log.reader(first=8, end=8, chain=log.chains[8] ^ 1)


def test_a_deleted_value_is_reported_at_once(log: Log) -> None:
    log.run(1500, each=20)
    log.seal()
    for segment in range(1, 4):
        log.store.recycle(segment)
    with log.reader() as reader, pytest.raises(StorageError, match="instance 0 is not in the log any more"):
        read(reader)
    with log.reader(1400) as reader:
        assert read(reader) == log.expected(1400)


def test_a_segment_deleted_during_the_read_is_an_error(log: Log) -> None:
    """The node recycles the segment and writes it again while it is being read."""
    log.run(100)
    log.seal()
    with log.reader() as reader:
        log.run(1400, each=20)
        log.seal()
        for segment in range(1, log.store.position[0] - 5):
            log.store.recycle(segment)
        log.run(1000, each=20)
        with pytest.raises(StorageError, match=r"was deleted by the node|not in the log any more"):
            read(reader)


def test_a_reader_never_returns_corrupt_values(log: Log) -> None:
    """All returned values are correct. The others are missing, or an error is raised."""
    log.run(12, 3000)
    log.seal()
    place = tuple(log.store.position)
    dice = random.Random(3)
    named: list[bool] = []
    short = 0
    for _ in range(300):
        segment = dice.randint(1, place[0])
        file = log.path / "log" / f"{segment:016x}.seg"
        whole = file.read_bytes()
        at = dice.randrange(place[1] if segment == place[0] else SIZE)
        file.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << dice.randrange(8)]) + whole[at + 1 :])
        try:
            with log.reader() as reader:
                found = read(reader)
            assert found == log.expected()[: len(found)]
            short += len(found) < log.chosen
        except StorageError as error:
            named.append(file.name in str(error))
        finally:
            file.write_bytes(whole)
    assert len(named) > 5
    assert all(named)
    assert short > 50


@pytest.mark.parametrize(
    ("kind", "instance", "cut", "fields"),
    [
        (ACCEPT, 3 + RING, 0, {"ballot": frames.ballot(1, 1)}),
        (ACCEPT, 3, 0, {"ballot": frames.ballot(0, 1)}),
        (ACCEPT, 3, 0, {"ballot": frames.ballot(1, 1), "data": b"no chunk"}),
        (ACCEPT, 3, 1, {"ballot": frames.ballot(1, 1), "data": Log.data(b"cut")}),
        (ACCEPT, 3, 8, {"ballot": frames.ballot(1, 1)}),
        (LEARN, 4, 0, {}),
        (LEARN, 3, 0, {"value": (1, frames.NOOP)}),
        (LEARN, 3, 1, {}),
        (WATERMARK, 0, 8, {}),
    ],
)
def test_inconsistent_records_are_refused(log: Log, kind: int, instance: int, cut: int, fields: dict[str, Any]) -> None:
    log.run(3)
    body = frames.record(kind, chosen=3, chain=log.chains[-1], **fields)
    log.store.append(kind, 0, instance, body[: len(body) - cut])
    log.run(1)
    log.seal()
    with log.reader() as reader, pytest.raises(StorageError, match="contradicts an earlier record"):
        read(reader)


def test_the_log_of_another_node_is_refused(log: Log, tmp_path: Path) -> None:
    log.run(1)
    incarnation = f"{log.store.incarnation_hi:016x}{log.store.incarnation_lo:016x}"
    for other in ("0" * 16 + incarnation[16:], incarnation[:16] + "0" * 16):
        with pytest.raises(StorageError, match="does not belong to this node's log"):
            LogReader(tmp_path, 1, other, first=0, chain=0, end=1, end_chain=0)
    with pytest.raises(StorageError, match="does not belong to this node's log"):
        LogReader(tmp_path, 2, incarnation, first=0, chain=0, end=1, end_chain=0)
    with pytest.raises(StorageError, match="cannot be read"):
        LogReader(tmp_path / "nowhere", 1, incarnation, first=0, chain=0, end=1, end_chain=0)
    with pytest.raises(ValueError, match="below the first"):
        LogReader(tmp_path, 1, incarnation, first=2, chain=0, end=1, end_chain=0)


def test_a_closed_reader_refuses_to_read(log: Log) -> None:
    log.run(3)
    reader = log.reader()
    reader.close()
    reader.close()
    with pytest.raises(ValueError, match="closed"):
        reader.read()
