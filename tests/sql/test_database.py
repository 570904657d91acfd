"""The state machine of a database, without a node: against a model, with hostile writers, and with a corrupt store."""

import asyncio
import contextlib
import io
import math
import os
import random
import tempfile
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import zstandard
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

import paxos
from bare_database import Bare, page
from paxos.sql import Database, page_store
from paxos.sql.protocol import (
    LEASE_SECONDS,
    MOST_PAGES,
    MOST_WAITERS,
    PAGE_BYTES,
    ZEROS,
    Leave,
    Locate,
    Renew,
    Take,
    Write,
    WriteOutcome,
    following,
    pack,
    read_located,
    read_lock,
    read_written,
    topic,
)
from paxos.testing import SimCluster
from stored_pages import read_slot, seen_in, slots_of, write_slot


class Model(RuleBasedStateMachine):
    """A list of pages, and two copies of the state machine. Only the second one is restarted and restored."""

    def __init__(self) -> None:
        super().__init__()
        self.top = tempfile.TemporaryDirectory()
        self.copies = [Bare(Path(self.top.name) / name) for name in "ab"]
        self.pages: list[bytes] = []
        self.base = bytes(24)
        #: By owner: the base, the name of the parts that were sent, the other parts, and the pages after the commit.
        self.open: dict[int, tuple[bytes, bytes, list[bytes], list[bytes]]] = {}
        for each in self.copies:
            each.commit()

    def teardown(self) -> None:
        for each in self.copies:
            each.machine.close_files()
        self.top.cleanup()

    def run(self, name: str, *arguments: object) -> Any:
        one, other = (each.run(name, *arguments) for each in self.copies)
        assert one == other
        return one

    @rule(owner=st.integers(1, 2), size=st.integers(0, 12), seed=st.integers(0, 99), each=st.integers(1, 2))
    def begin(self, owner: int, size: int, seed: int, each: int) -> None:
        dice = random.Random(seed)
        old = (self.pages + [ZEROS] * size)[:size]
        new = [page(dice.randrange(1000)) if dice.random() < 0.7 else was for was in old]
        changes = [(n, old[n], new[n]) for n in range(size) if old[n] != new[n] or n >= len(self.pages)]
        parts = [pack(changes[at : at + each]) for at in range(0, len(changes) or 1, each)]
        self.open[owner] = self.base, self.base, parts, new
        self.run("take", owner, 2.0)

    @rule(owner=st.integers(1, 2), count=st.sampled_from([1, 2, 20]), keep=st.booleans())
    def send(self, owner: int, count: int, keep: bool) -> None:
        for _ in range(count):
            if owner not in self.open:
                return
            base, onto, parts, new = self.open.pop(owner)
            size, before = None if parts[1:] else len(new), self.copies[0].write_lock
            outcome, write_lock = self.run("write", owner, onto, parts[0], size, keep)
            if outcome == WriteOutcome.AGAIN:
                self.open[owner] = base, onto, parts, new
            elif outcome != WriteOutcome.DONE:
                assert outcome != WriteOutcome.INVALID
                assert (onto, before.holder) != (self.base, owner)
            elif size is None:
                self.open[owner] = base, following(onto, parts[0], None), parts[1:], new
            else:
                assert base == self.base
                self.base, self.pages = following(onto, parts[0], size), new
                assert (write_lock.base, write_lock.position) == (self.base, before.position + 1)

    @rule(owner=st.integers(1, 2))
    def leave(self, owner: int) -> None:
        self.run("leave", owner)

    @rule(seconds=st.sampled_from([0.01, 3.0]))
    def advance(self, seconds: float) -> None:
        for each in self.copies:
            each.advance(seconds)

    @rule()
    def restart(self) -> None:
        self.copies[1].reopen()

    @rule()
    def restore(self) -> None:
        self.copies[1].restore(self.copies[0].snapshot())

    @invariant()
    def agree(self) -> None:
        one, other = self.copies
        assert one.pages() == other.pages() == self.pages
        assert one.snapshot() == other.snapshot()


@pytest.mark.parametrize("examples", [2, pytest.param(15, marks=pytest.mark.long)])
def test_the_database_is_like_a_list_of_pages(examples: int) -> None:
    run_state_machine_as_test(Model, settings=settings(max_examples=examples, stateful_step_count=30, derandomize=True))  # type: ignore[no-untyped-call]


@pytest.mark.parametrize("size", [1, 9], ids=["shrinks", "grows"])
@pytest.mark.parametrize("end", ["commits", "leaves", "dies", "begins again"])
def test_a_large_transaction_ends_in_each_way_with_a_recovery_at_each_step(size: int, end: str) -> None:
    """Random steps seldom bring parts, their end, and the next large transaction in a row."""
    model = Model()
    ends: dict[str, Callable[[], None]] = {
        "commits": lambda: model.send(1, 20, False),
        "leaves": lambda: model.leave(1),
        "dies": lambda: model.advance(3),
        "begins again": lambda: None,
    }
    steps: list[Callable[[], object]] = [
        lambda: (model.begin(1, 7, 0, 7), model.send(1, 1, False), model.begin(1, 9, 1, 1), model.send(1, 6, False)),
        ends[end],
        lambda: (model.begin(1, size, 3, 2), model.send(1, 1, False)),
        lambda: model.send(1, 20, False),
    ]
    try:
        for number, step in enumerate(steps):
            step()
            model.restore() if (number + size // 9) % 2 else model.restart()
            model.agree()
        assert len(model.pages) == size
        for each in model.copies:
            assert (each.machine._store.upload, each.machine.wake_at()) == (page_store.EMPTY, None)
    finally:
        model.teardown()


# -- rule 54


def test_a_commit_is_applied_only_to_the_state_that_its_writer_has_read(bare: Bare) -> None:
    """The two writers change different pages, so only the base can tell."""
    base, late = bare.write_lock.base, pack([(1, page(1), page(3))])
    assert bare.write({0: page(2)}, 2) is WriteOutcome.DONE
    assert bare.run("write", 1, base, late, 2, False)[0] == WriteOutcome.OUTDATED
    assert bare.pages() == [page(2), page(1)]


def test_a_base_names_the_history_and_the_epoch(bare: Bare) -> None:
    backup = bare.snapshot()
    bare.write({0: page(2)}, 2)
    lost = bare.write_lock
    bare.restore(backup)
    bare.write({0: page(3)}, 2)
    assert bare.write_lock.position == lost.position
    assert bare.write_lock.base != lost.base

    before = bare.run("take", 1, 2.0)
    bare.machine.paxos.epoch = 5
    assert bare.run("write", 1, before.base, pack([]), 2, False)[0] == WriteOutcome.OUTDATED
    assert bare.write_lock.holder == 0
    assert seen_in(bare.path).base == bare.write_lock.base


def test_a_large_transaction_counts_at_once_and_later_commits_go_on_top(bare: Bare) -> None:
    old, new = [page(n) for n in range(5)], [page(n) for n in range(10, 15)]
    bare.write(dict(enumerate(old)), 5)
    onto = bare.run("take", 1, 2.0).base
    for number, size in enumerate([None] * 4 + [5]):
        assert bare.pages() == old
        packed = pack([(number, old[number], new[number])])
        assert bare.run("write", 1, onto, packed, size, False)[0] == WriteOutcome.DONE
        onto = following(onto, packed, size)
    assert bare.pages() == new
    assert bare.write({4: page(20)}, 5) is WriteOutcome.DONE
    assert (bare.pages(), bare.machine.wake_at()) == ([*new[:4], page(20)], None)


# -- hostile writers (rule 55)


def framed(numbers: list[int], frame: bytes) -> bytes:
    return pack([(number, ZEROS, ZEROS) for number in numbers])[: 4 + 8 * len(numbers)] + frame


def zeros(count: int, **options: Any) -> bytes:
    return zstandard.ZstdCompressor(**options).compress(bytes(count * PAGE_BYTES))


def test_a_write_that_does_not_fit_is_refused_and_changes_nothing(bare: Bare) -> None:
    good = pack([(0, page(0), page(5)), (2, ZEROS, page(6))])
    many = range(2, MOST_PAGES + 3)
    cases: list[tuple[bytes, int]] = [
        *((good[:length], 3) for length in range(len(good))),
        *((good, size) for size in (-1, 0, 2, 4, 1 << 70)),
        (b"\xff" * 40, 2),
        (pack([(0, page(9), page(5))]), 2),  # a difference to another page
        (pack([(0, page(0), page(5)), (1, page(9), page(5))]), 2),
        (pack([(1, page(1), page(5)), (0, page(0), page(5))]), 2),
        (pack([(2, ZEROS, ZEROS), (2, ZEROS, ZEROS)]), 4),
        (pack([(3, ZEROS, ZEROS)]), 3),  # holes
        (pack([(3, ZEROS, ZEROS)]), 4),
        (pack([(2**32 - 1, ZEROS, ZEROS)]), 2**32),
        (pack([]), 3),
        (pack([]), -1),
        (framed([2], zeros(5000)), 3),  # bombs
        (framed([2], zeros(5000, write_content_size=False)), 3),
        (framed([2, 3], zeros(1)), 4),
        (framed(list(many), zeros(len(many))), many.stop),
    ]
    before = bare.write_lock.base, bare.pages()
    tracemalloc.start()
    try:
        outcomes = {bare.run("write", 1, before[0], packed, size, False)[0] for packed, size in cases}
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()
    assert outcomes == {WriteOutcome.INVALID}
    assert (bare.write_lock.base, bare.pages()) == before
    assert bare.run("write", 1, before[0], good, 3, False)[0] == WriteOutcome.DONE


def test_an_instance_does_a_bounded_amount_of_work(bare: Bare) -> None:
    outcomes = [bare.machine.write(1, bare.write_lock.base, pack([]), 2, False)[0] for _ in range(100)]
    assert outcomes.count(WriteOutcome.DONE) == 4
    assert outcomes[-1] == WriteOutcome.AGAIN
    bare.commit()
    assert bare.write({}, 2) is WriteOutcome.DONE


def test_the_queue_is_bounded_and_takes_only_sound_numbers(bare: Bare) -> None:
    times = LEASE_SECONDS, (LEASE_SECONDS[0] * 0.99, LEASE_SECONDS[1] * 1.01, 0.0, math.nan, math.inf, 10**400)
    texts = [(["a" * most], ["a" * (most + 1), "\n", "ü", "\ud800"]) for most in (90, 50)]
    sides: list[Any] = [((1, 2**63 - 1), (0, -1, 2**63, 2**80)), times, times, *texts]
    for at, (good, bad) in enumerate(sides):
        for value in (*good, *bad):  # an exception would stop the group at all nodes
            arguments = [1, 2.0, 2.0, "", ""]
            arguments[at] = value
            lock = bare.run("take", *arguments)
            assert lock.holder == (arguments[0] if value in good else 0), arguments
            assert not bare.machine._state.line or value in good
            bare.run("leave", lock.holder)
    for owner in range(1, 2 * MOST_WAITERS):
        for name, site in (("n" * 140, ""), ("n" * 90, ""), ("", "s" * 50), ("", "s" * 140)):
            bare.machine.take((1 << 62) + owner, 2.0, 2.0, name, site)
    assert len(bare.write_lock.queue) == MOST_WAITERS
    bare.commit()
    bare.restore(bare.snapshot())


@pytest.mark.parametrize("client", [False, True], ids=["node", "client"])
def test_a_malformed_value_is_refused_before_it_stops_the_group(client: bool) -> None:
    good = Take(1, 2.0, 2.0, "name").encode()
    malformed = [
        b"", good[:-1], good + b"\0", good.replace(b"name", b"\xffame"), b"\x91" * 5000, bytes(3 << 20), Locate().encode(),
        Take(True, True).encode(), Write(1, b"", b"", True, False).encode(), b"\x94\xa9sql.leave\1\1\1", b"\x91\xa8sql.wake",
    ]  # fmt: skip

    async def story(sim: SimCluster) -> None:
        group = await sim.connect(1) if client else sim.node(1)
        for value in malformed:
            for call in group.execute, group.propose, partial(group.execute, key="key"):
                with pytest.raises(paxos.InvalidValue):
                    await call(value)
            for many in group.execute_many, group.propose_many:
                with pytest.raises(paxos.InvalidValue):
                    await many([value])
        with pytest.raises(paxos.InvalidValue, match=r"is not a call of a paxos\.sql\.Database"):
            await group.read(good)
        assert read_lock(await group.execute(good)).serial == 1

    with SimCluster(Database, nodes=1) as sim:
        sim.run(story(sim))


def test_the_log_of_another_class_is_not_ignored(bare: Bare) -> None:
    with pytest.raises(paxos.InvalidValue, match="is not a call"):
        bare.run("apply", 0, b"set tea green")


def test_the_calls_keep_their_bytes() -> None:
    """Logs and backups contain these values, and other releases send them."""
    calls = Take(1, 2, 3, "n", "s"), Renew(1, True), Leave(1), Write(1, b"o", b"p", 2, False)
    assert [call.encode() for call in calls] == [
        b"\x96\xa8sql.take\1\2\3\xa1n\xa1s",
        b"\x93\xa9sql.renew\1\xc3",
        b"\x93\xa9sql.leave\1\xc0",
        b"\x96\xa9sql.write\1\xc4\1o\xc4\1p\2\xc2",
    ]


# -- turns


def test_turns_come_in_order_and_an_idle_database_wants_no_instance(bare: Bare) -> None:
    assert not bare.run("take", 1, 2.0).asked
    assert bare.machine.wake_at() is None
    bare.advance(100)
    for owner in (2, 3, 2):
        bare.run("take", owner, 2.0)
    bare.advance(1.9)  # the time of the holder has begun only with the first waiter
    assert (bare.write_lock.holder, bare.write_lock.queue) == (1, (2, 3))
    assert bare.write({0: page(2)}, 2, owner=2) is WriteOutcome.NO_WRITE_LOCK
    assert bare.run("write", 1, bare.write_lock.base, pack([]), 2, True)[1].holder == 1
    assert bare.write({0: page(2)}, 2, owner=1) is WriteOutcome.DONE
    assert (bare.write_lock.holder, bare.write_lock.queue) == (2, (3,))
    assert bare.run("leave", 2).holder == 3
    assert bare.write({0: page(3)}, 2, owner=3) is WriteOutcome.DONE
    assert (bare.write_lock.holder, bare.machine.wake_at()) == (3, None)
    holders = [read_lock(data).holder for _, data in bare.machine.paxos.emitted]
    assert list(dict.fromkeys(holders)) == [1, 2, 3]


def test_only_the_owners_that_a_change_concerns_get_an_event(bare: Bare) -> None:
    def told(name: str, *arguments: object) -> list[int]:
        (emitted := bare.machine.paxos.emitted).clear()
        bare.run(name, *arguments)
        return [owner for owner in range(1, 5) for each, _ in emitted if each == topic(owner)]

    def commit(owner: int, keep: bool) -> list[int]:
        return told("write", owner, bare.write_lock.base, pack([]), 2, keep)

    assert [told("take", owner, 2.0) for owner in (1, 2, 3, 4)] == [[], [], [], []]
    assert [commit(1, True), commit(1, True), commit(1, False)] == [[2, 3, 4], [], [2]]
    assert [told("take", 1, 2.0), commit(2, True)] == [[], [1]]
    assert told("renew", 2, True) == [1, 3, 4]
    bare.machine.paxos.steady += 2
    assert told("wake") == [1, 2, 3, 4]


def test_several_dead_processes_delay_a_live_one_no_longer_than_one(bare: Bare) -> None:
    for owner in range(1, 6):
        bare.run("take", owner, 2.0)
    for _ in range(4):
        assert bare.run("renew", 5, False).holder == 1
        bare.advance(0.5)
    assert (bare.write_lock.holder, bare.write_lock.queue) == (5, ())


def test_a_holder_that_renews_keeps_the_turn(bare: Bare) -> None:
    for _ in range(5):
        bare.run("take", 1, 2.0)
        bare.run("take", 2, 2.0)
        assert bare.run("renew", 1, True).busy
        bare.advance(1.5)
    assert bare.write_lock.holder == 1
    assert not bare.run("leave", 1).busy


@pytest.mark.parametrize("alone", [True, False])
def test_the_parts_of_a_dead_writer_go_away(bare: Bare, alone: bool) -> None:
    bare.run("take", 1, 2.0)
    packed = pack([(1, page(1), page(7)), (2, ZEROS, page(8))])
    base = bare.write_lock.base
    assert bare.run("write", 1, base, packed, None, False)[0] == WriteOutcome.DONE
    assert bare.pages() == [page(0), page(1)]
    bare.advance(20)
    assert bare.write_lock.holder == 1  # its next part may be on a thin link
    if not alone:
        bare.run("take", 2, 2.0)
    bare.advance(10 if alone else 2)
    assert bare.machine._store.upload == page_store.EMPTY
    assert bare.machine.wake_at() is None
    bare.run("take", 1, 2.0)
    assert bare.run("write", 1, following(base, packed, None), pack([]), 3, False)[0] == WriteOutcome.OUTDATED


# -- the store


@pytest.mark.parametrize("corruption", ["stale", "misplaced", "torn", "cut off"])
def test_a_corrupt_page_never_becomes_a_result_or_a_checkpoint(bare: Bare, corruption: str) -> None:
    for seed in (7, 1):
        bare.write({1: page(seed)}, 2)
    slot = slots_of(bare.path, 1)[-1]
    if corruption == "cut off":
        os.truncate(bare.path, slot * PAGE_BYTES + 512)
    else:
        write_slot(bare.path, slot, {"stale": page(7), "misplaced": page(0), "torn": bytes(512)}[corruption])
    uses: list[Callable[[], object]] = [
        lambda: bare.machine.write(1, bare.write_lock.base, pack([(1, page(1), page(2))]), 2, False),
        lambda: bare.machine.verify(1),
        bare.snapshot,
    ]
    for use in uses:
        with pytest.raises(paxos.CorruptState, match=str(bare.folder)):
            use()


@pytest.mark.parametrize("corruption", ["tree", "marks", "file", "name", "gone"])
def test_a_corrupt_store_is_found_at_the_start(bare: Bare, corruption: str) -> None:
    store, path = bare.machine._store, bare.path
    bare.machine.close_files()
    if corruption == "file":
        path.write_bytes(b"no database" * 1000)
    elif corruption in ("name", "gone"):
        path.rename(path.with_name("other.db" if corruption == "name" else "other"))
    else:
        write_slot(path, (store.pages if corruption == "tree" else store._notes)[1] % 2**32)
    with pytest.raises(paxos.CorruptState):
        bare.machine.open_files(bare.folder)


def test_readers_are_served_only_while_the_node_trusts_the_store(bare: Bare) -> None:
    head = read_slot(bare.path, 0)
    assert seen_in(bare.path).serving
    bare.machine.close_files()
    assert not seen_in(bare.path).serving
    write_slot(bare.path, 0, head)  # as after a kill
    bare.machine.open_files(bare.folder)
    assert not seen_in(bare.path).serving
    bare.machine.locate()
    assert seen_in(bare.path).serving


def test_a_snapshot_keeps_its_state_while_writes_go_on(bare: Bare) -> None:
    before, (path,) = bare.snapshot(), bare.folder.glob("*.db")
    write = bare.machine.snapshot(written := io.BytesIO())
    for seed in range(100):
        bare.write({0: page(seed)}, 1)
        if seed in (10, 20):
            bare.machine._store.sync()
    write()
    assert written.getvalue() == before
    bare.restore(before)
    assert bare.pages() == [page(0), page(1)]
    assert not path.exists()


def test_a_restore_that_is_broken_off_leaves_no_state(bare: Bare) -> None:
    good = bare.snapshot()
    for bad in (good[:-1], good[:-1] + b"\0", b"\xff" * 9):
        with pytest.raises(ValueError, match="in the checkpoint"):
            bare.restore(bad)
        bare.reopen()
        assert (bare.pages(), bare.machine.marks()) == ([], [])


# -- in the simulator


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.long
def test_writers_without_a_turn_lose_no_update_under_faults(seed: int) -> None:
    """Each commit adds one to a counter in all three pages, in two parts. All writers use one owner, so turns do not help."""
    acknowledged: list[int] = []

    def counter(count: int) -> bytes:
        return count.to_bytes(PAGE_BYTES, "little")

    async def increase(client: paxos.Client) -> None:
        group = client.group("shop")
        await group.execute(Take(1, 2.0).encode())
        write_lock = read_located(await group.read(Locate().encode()))[1]
        changes = [(number, counter(write_lock.position), counter(write_lock.position + 1)) for number in range(3)]
        first = pack(changes[:2])
        await group.execute(Write(1, write_lock.base, first, None, True).encode())
        onto = following(write_lock.base, first, None)
        outcome, _ = read_written(await group.execute(Write(1, onto, pack(changes[2:]), 3, True).encode()))
        assert outcome != WriteOutcome.INVALID
        if outcome == WriteOutcome.DONE:
            acknowledged.append(write_lock.position + 1)

    async def writer(client: paxos.Client) -> None:
        while cluster.now < 6:
            with contextlib.suppress(paxos.Refused, paxos.OutcomeUnknown):
                await increase(client)
            await asyncio.sleep(random.random() / 4)

    async def story() -> None:
        clients = [await cluster.connect(timeout=60) for _ in range(3)]
        await clients[0].create_group("shop", kind="sql", timeout=60)
        await asyncio.gather(*map(writer, clients))
        await cluster.settle()
        await increase(clients[0])
        await cluster.node(1).group("shop").admin.checkpoint()
        await cluster.settle()

    with SimCluster(kinds={"sql": Database}, seed=seed, faults="all") as cluster:
        cluster.run(story())
        assert len(set(acknowledged)) == len(acknowledged) > 1
        for node in (1, 2, 3):
            own = cluster.machine(node, group="shop")._store
            assert seen_in(own.path).pages == [counter(max(acknowledged))] * 3
