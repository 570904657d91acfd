"""Random programs give the same results with tables as with dicts that are copied before each command (rule 77)."""

import copy
import io
import itertools
import math
import random
import tracemalloc
from dataclasses import dataclass, field
from typing import Any

import pytest

import paxos
from lone_leader import LoneLeader
from marks import long_cases
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS

pytestmark = pytest.mark.slow


class No(Exception):
    pass


@dataclass
class Row:
    text: str = ""
    marks: list[int] = field(default_factory=list)


def interpret(self: Any, steps: list[Any], hand: list[Row], seen: list[Any]) -> None:
    """``hand`` has the rows that the outer commands hold."""
    for verb, key, more in steps:
        match verb:
            case "put":
                self.rows[key] = row = Row("x" * more)
                hand.append(row)
            case "take":
                hand += filter(None, [self.rows.get(key)])
            case "mark" if hand:
                hand[more % len(hand)].marks.append(more)
            case "touch" if key in self.rows:
                self.rows[key].marks.append(more)
            case "move" if key in self.rows:
                self.rows[key[::-1]] = self.rows.pop(key)
            case "delete":
                seen.append(copy.deepcopy(self.rows.pop(key, None)))
            case "count":
                self.counts[key[1]] = self.counts.get(key[1], 0) + 1
            case "total":
                self.total += 1
            case "emit":
                self.emit("topic", more)
            case "range":
                seen.append((len(self.rows), copy.deepcopy([*self.rows.items(**more)])))
            case "shift":
                for each in self.rows.keys(**more):
                    if (later := (each[0], each[1] + 1)) not in self.rows:
                        self.rows[later] = self.rows.pop(each)
            case "clear":
                self.rows.clear()
            case "raise":
                raise No
            case "call":
                self.inner(more, hand, seen)
            case "try":
                try:
                    self.inner(more, hand, seen)
                except No:
                    seen.append("caught")


class Real(paxos.Replicated):
    emits = int
    rows: paxos.Table[tuple[int, int], Row]
    counts: paxos.Table[int, int]
    total: int = 0

    @paxos.command(raises=(No, RuntimeError))
    def outer(self, steps: list[Any]) -> list[Any]:
        interpret(self, steps, [], seen := [])
        return seen

    @paxos.command
    def inner(self, steps: list[Any], hand: list[Row], seen: list[Any]) -> None:
        interpret(self, steps, hand, seen)


class Sorted(dict):
    writes = 0

    def __setitem__(self, key: Any, row: Any) -> None:
        self.writes += 1
        super().__setitem__(key, row)

    def keys(self, start: Any = (), stop: Any = (999,), prefix: Any = (), reverse: bool = False) -> Any:
        return [key for key in sorted(self, reverse=reverse) if start <= key < stop and key[: len(prefix)] == prefix]

    def items(self, **bounds: Any) -> Any:
        return [(key, self[key]) for key in self.keys(**bounds)]


class Model:
    def __init__(self) -> None:
        self.rows, self.counts, self.total, self.events, self.half_done = Sorted(), {}, 0, [], False

    def emit(self, topic: str, event: int) -> None:
        self.events.append(event)

    def saved(self) -> tuple[Any, ...]:
        rows = Sorted({key: Row(row.text, [*row.marks]) for key, row in dict.items(self.rows)})
        return rows, self.counts.copy(), self.total, self.events.copy()

    def outer(self, steps: list[Any]) -> list[Any]:
        before, self.half_done = self.saved(), False
        try:
            interpret(self, steps, [], seen := [])
            if self.half_done:
                raise RuntimeError
        except Exception:
            self.rows, self.counts, self.total, self.events = before
            raise
        return seen

    def inner(self, *arguments: Any) -> None:
        before = self.saved(), self.rows.writes, copy.deepcopy(arguments)
        try:
            interpret(self, *arguments)
        except No:
            self.half_done |= before != (self.saved(), self.rows.writes, arguments)
            raise


RPCS = ["put", "take", "mark", "delete"] * 2 + ["touch", "move", "count", "total", "emit", "range", "shift", "raise"]
RPCS = [*RPCS * 3, "clear"]


def program(rng: random.Random, depth: int = 0) -> list[Any]:
    def key() -> tuple[int, int]:
        return rng.randrange(-1, 3), rng.randrange(-1, 3)

    steps = []
    for verb in rng.choices(RPCS + ["call", "try", "try", "try"] * 3 * (depth < 2), k=rng.randrange(3 if depth else 9)):
        more: Any = rng.choice([0, 1, 2, 3, 700, 3000])  # long texts make many blocks
        if verb in ("range", "shift"):
            more = {name: key()[: rng.randrange(1, 3)] for name in ("start", "stop", "prefix") if rng.random() < 0.4}
            more["reverse"] = verb == "range" and rng.random() < 0.5
        elif verb in ("call", "try"):
            more = program(rng, depth + 1) + [("raise", None, None)] * (rng.random() < 0.4)
        steps.append((verb, key(), more))
    return steps


def outcome(call: Any, argument: Any) -> object:
    try:
        return call(argument)
    except (No, RuntimeError) as error:
        return type(error)


@pytest.mark.parametrize("seeds", [range(10), *long_cases(range(20, 2020))], ids=["500 programs", "100,000 programs"])
def test_tables_follow_their_model(seeds: range) -> None:
    for seed in seeds:
        rng, model, alone, applied = random.Random(seed), Model(), Real(), Real()
        leader = LoneLeader(applied)
        TRANSACTIONS[id(alone)].least_allowance = -1  # this object releases each row as soon as it can
        for _ in range(50):
            call = Real.outer(steps := program(rng))
            expected = outcome(model.outer, steps)
            write = applied.snapshot(stream := io.BytesIO())
            assert outcome(alone.outer, steps) == expected, (seed, steps)
            assert outcome(leader.execute, call) == expected, (seed, steps)
            if rng.random() < 0.2:  # a restart from a checkpoint that was written during the command
                write()
                applied.restore(io.BytesIO(stream.getvalue()))
                leader.applied.apply_changes(leader.changes, max)
                leader.lead(Real)
            assert ([*alone.rows.items()], alone.counts, alone.total) == (model.rows.items(), model.counts, model.total)
            assert [event for _, event in alone.paxos.emitted] == model.events == leader.events
            assert alone.digest() == applied.digest(), (seed, steps)
        fresh = Real()
        fresh.rows.update(model.rows)
        fresh.counts.update(model.counts)
        fresh.total = alone.total = 0
        assert fresh.digest() == alone.digest()


@pytest.mark.parametrize("seed", range(3))
def test_rows_follow_a_dict_and_their_copies_stay(seed: int) -> None:
    rng, rows, model, copies = random.Random(seed), Rows(), {}, []
    for step in range(4000):
        key = rng.choice([b"", b"", bytes(7), b"same head"]) + rng.randbytes(rng.randrange(2)) * rng.choice([1, 1, 200])
        row = None if rng.random() < step / 4000 else rng.randbytes(rng.choice([1, 30, 30, 30, 30, 200, 5000]))
        assert rows.swap(key, row) == model.pop(key, None)
        model.update({} if row is None else {key: row})
        if step % 20 == 0:
            assert rows.after(key, False) == min((each for each in model.items() if each[0] > key), default=None)
            assert rows.before(key) == max((each for each in model.items() if each[0] < key), default=None)
        if step % 200 == 0:
            copies.append((rows.copy(), model.copy()))
    for copied, expected in copies:
        data = b"".join(copied.pieces())
        read = Rows(data[at : at + 777] for at in range(0, len(data), 777))
        assert (read.count, read.checksum) == (len(expected), copied.checksum)
        assert {key: read.get(key) for key in expected} == expected
        while last := copied.before(None):
            assert copied.swap(last[0], None) == expected.pop(last[0])
        assert not expected


def levels(rows: Rows) -> int:
    """Returns at least how many levels the tree has. A node has up to 32 children."""
    return 1 + math.ceil(math.log(max(sum(1 for _ in rows.shares()), 1), 32))


@pytest.mark.parametrize("order", ["random", "rising", "falling"])
@pytest.mark.parametrize("head", [b"", b"all keys have this head"])
def test_a_deep_tree_grows_and_shrinks_like_a_dict(order: str, head: bytes) -> None:
    """Each row fills a block. Old copies share nodes at all levels, and must not notice."""
    rng, rows, model, copies = random.Random(order), Rows(), dict[bytes, bytes](), []
    keys = [head + number.to_bytes(2) for number in range(0, 5000, 2)]
    if order != "rising":
        keys = rng.sample(keys, len(keys)) if order == "random" else keys[::-1]
    for step, key in enumerate(keys * 2):
        if step == len(keys):
            assert levels(rows) >= 3
        row = None if step >= len(keys) else key * (1100 // len(key))
        assert rows.swap(key, row) == model.pop(key, None)
        model.update({} if row is None else {key: row})
        if step % 250 == 0:
            copies.append((rows.copy(), model.copy()))
    assert (rows.count, rows.size, rows.checksum, rows.before(None)) == (0, 0, 0, None)
    for (earlier, before), (copied, expected) in itertools.pairwise(copies):
        changes = {key: expected.get(key) for key in before.keys() ^ expected.keys()}
        assert [*copied.changes_since(earlier)] == sorted(changes.items())
        ordered = [None, *sorted(expected.items()), None]
        for each in copied, Rows(copied.pieces()):
            for previous, (key, row), following in zip(ordered, ordered[1:-1], ordered[2:], strict=False):
                assert (each.before(key), each.get(key), each.after(key, False)) == (previous, row, following)
                assert (each.before(key + b"+"), each.after(key + b"+", True)) == ((key, row), following)


def test_short_entries_are_found_by_each_byte_of_their_keys() -> None:
    """A search compares 16 bytes at once, and the bytes after a short key belong to its row."""
    keys = [bytes(size) + end for size in range(20) for end in (b"", b"\x01", b"\xff")]
    for row in b"\x00" * 16, b"\xff" * 16:
        rows = Rows()
        for key in random.Random(1).sample(keys, len(keys)):
            assert rows.swap(key, row) is None
        assert [key for key, _ in rows.changes_since(Rows())] == sorted(keys)
        assert {rows.get(key) for key in keys} == {row}


def test_a_change_after_a_copy_takes_no_memory_in_proportion_to_the_table() -> None:
    rows = Rows()
    for number in range(20_000):
        rows.swap(number.to_bytes(4), bytes(1100))
    snapshot = rows.copy()
    tracemalloc.start()
    try:
        rows.swap(b"\0\0\x10\0 new", bytes(1100))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20_000
    assert len([*rows.changes_since(snapshot)]) == 1


@pytest.mark.long  # not each build of Python has _testcapi
def test_a_change_without_memory_happens_fully_or_not_at_all() -> None:
    import _testcapi

    rows, failures = Rows(), 0
    for number in range(1200):  # so the root splits twice
        key, row = number.to_bytes(2), bytes(1100)
        for allowed in range(11):
            changed = rows.copy()
            _testcapi.set_nomemory(allowed, allowed + 1)
            try:
                changed.swap(key, row)
            except MemoryError:
                failures += 1
            finally:
                _testcapi.remove_mem_hooks()
            assert [*changed.changes_since(rows)] == ([(key, row)] if changed.count > rows.count else [])
            assert changed.count > rows.count or changed.checksum == rows.checksum
        rows.swap(key, row)
    assert failures > 1200
