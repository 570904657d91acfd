"""The changes of a write set lead each node to the leader's state (rule 86), and a bad call leaves none (rule 64)."""

import asyncio
import gc
import io
import itertools
import random
import threading
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import paxos
from lone_leader import LoneLeader
from marks import long_cases
from paxos.machine.context import Context, WriteSetContext
from paxos.typed import tentative
from paxos.typed.bookkeeping import applied_state
from paxos.typed.tables._journal import INIT_MARK
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS, store_of
from paxos.typed.tables.applied_state import AppliedState, read_changes
from paxos.typed.tentative import Tentative

ACTIONS: list[Callable[[Any], object]] = []


class No(Exception):
    pass


@dataclass
class Row:
    text: str = ""
    code: int | None = None
    at: datetime | None = None


class Bare(paxos.Replicated):
    emits = str
    rows: paxos.Table[int, Row]
    texts: paxos.Table[int, str]
    note: Any = "first"
    count: int

    def __init__(self) -> None:
        self.rows[0], self.count = Row("first", at=datetime(2030, 1, 1)), 0

    @paxos.command(raises=(No, TypeError))
    def play(self, steps: list[tuple[str, int, Row]]) -> None:
        for verb, key, row in steps:
            match verb:
                case "put":
                    self.rows[key] = row
                case "edit" if key in self.rows:
                    self.rows[key].text = row.text
                case "delete":
                    self.rows.pop(key, None)
                    self.texts.pop(key, None)
                case "text":
                    self.texts[key] = row.text
                case "fill":
                    self.rows.update({at: Row(f"{at * key:30}") for at in range(key, 100 * key)})
                case "clear":
                    (self.rows if key % 3 else self.texts).clear()
                case "note":
                    self.note = row.text if key % 2 else (row.text, row.at)
                case "forget" if self.note != "first":
                    del self.note
                case "count":
                    self.count += 1
                case "emit":
                    self.emit("topic", row.text)
                case "raise":
                    raise No

    @paxos.command(raises=No)
    def act(self) -> Any:
        return ACTIONS.pop(0)(self)

    @paxos.query
    def look(self) -> Any:
        return self.note, self.count


class Shop(Bare):
    by_code = paxos.Index[Row]("rows", "code", unique=True)
    by_time = paxos.Index[Row]("rows", "at", "text")
    by_time_again = paxos.Index[Row]("rows", "at", "text")


class Grown(Shop):
    more: paxos.Table[int, int]
    by_text = paxos.Index[Row]("rows", "text")


def act(leader: LoneLeader, *actions: Callable[[Any], object]) -> list[object]:
    """Runs the functions as the commands of one write set. Returns each result or exception."""
    ACTIONS[:], found = actions, []
    for outcome in leader.run(*[Shop.act()] * len(actions)):
        try:
            found.append(Shop.act().method.result(outcome))
        except Exception as error:
            found.append(error)
    return found


def kinds(changes: bytes) -> list[str]:
    return [each.kind for each in read_changes(changes)]


def content(machine: Any) -> object:
    state = applied_state(machine).present()
    assigned = {name: data for name, data in state.assigned.items() if INIT_MARK not in name}  # only a group has marks
    sections = state._replace(assigned=assigned).sections().items()
    return {name: (b"".join(rows.pieces()), rows.zones, rows.size) for name, rows in sections if rows.count}


def shown(machine: Any) -> object:
    return machine.look(), dict(machine.texts), [*machine.by_code.items()], len(machine.by_time_again)


def program(rng: random.Random) -> list[tuple[str, int, Row]]:
    verbs = ["put", "edit", "text", "delete", "note"] * 4 + ["forget", "count", "emit", "raise", "clear"] * 2 + ["fill"]
    steps = []
    for verb in rng.choices(verbs, k=rng.randrange(6)):
        at = rng.choice([None, None, datetime(2030, 1, 1), datetime(2030, 1, 1, tzinfo=UTC)])
        row = Row(rng.choice("ab") * rng.choice([0, 1, 300, 3000]), rng.choice([None, *range(5)]), at)
        steps.append((verb, rng.choice([0, 1, 2, 3] * 5 + [12]), row))
    return steps


@pytest.mark.parametrize("seeds", [range(4), *long_cases(range(10, 50))], ids=["few", "many"])
def test_the_applied_state_equals_a_plain_object(seeds: range) -> None:
    """Several write sets are on their way, so a change of a shared block would show too early."""
    for seed in seeds:
        rng, plain, leader, waiting = random.Random(seed), Shop(), LoneLeader(Shop()), deque[Any]()
        follower, events = AppliedState(), []
        follower.apply_changes(leader.changes, print)
        for _ in range(60):
            TRANSACTIONS[id(leader.tentative.machine)].least_allowance = rng.choice([-1, 5000, 1 << 30])
            calls = [Shop.play(program(rng)).data for _ in range(rng.randrange(5))]
            assert leader.tentative.run(calls) == plain.apply_batch(0, calls), seed
            size, changes = leader.tentative.journal.size, leader.tentative.journal.take()
            assert (kinds(changes).count("call"), len(changes) <= size) == (len(calls), True), seed
            waiting.append(
                (changes, leader.tentative.journal.checksum(), content(plain), shown(plain), [*plain.paxos.emitted])
            )
            while waiting and rng.random() < 0.6:
                changes, checksum, rows, objects, emitted = waiting.popleft()
                write = follower.snapshot(stream := io.BytesIO())
                follower.apply_changes(changes, lambda _, data, events=events: events.append(data))
                leader.applied.apply_changes(changes, max)
                if rng.random() < 0.2:  # a restart from a checkpoint that was written during the write set
                    write()
                    follower.restore(io.BytesIO(stream.getvalue()))
                    follower.apply_changes(changes, max)
                assert content(follower) == content(leader.root) == rows, seed
                assert (follower.checksum(), shown(leader.root)) == (checksum, objects), seed
                assert [*map(Shop.act().method.result, events)] == [event for _, event in emitted], seed
            if not waiting and rng.random() < 0.2:
                assert leader.lead(Shop) == b"", seed
                for cls in rng.choice([Bare, Grown]), Shop:
                    follower.apply_changes(leader.lead(cls), print)


@pytest.mark.parametrize("seed", range(3))
def test_two_copies_of_rows_differ_as_their_dicts_do(seed: int) -> None:
    rng, rows, model = random.Random(seed), Rows(), {}
    for _ in range(100):
        earlier, before = rows.copy(), model.copy()
        for _ in range(rng.choice([0, 1, 3, 200])):
            key = rng.randbytes(1)
            model[key] = rng.choice([None, b"a", b"b" * 100, b"c" * 100, b"d" * 3000])
            rows.swap(key, model[key])
        assert [*rows.changes_since(earlier)] == sorted(
            each for each in model.items() if before.get(each[0]) != each[1]
        )


# -- the bytes


def test_the_bytes_of_changes_stay() -> None:
    """Logs depend on them; see docs/internals/value-format.md."""
    leader = LoneLeader(Bare())
    leader.run(Bare.play([(verb, 1, Row("a")) for verb in ("text", "count", "emit", "clear")]))
    assert leader.changes == (
        b"\1\4play\0" b"\x08\5topic\3\x86\1a" b"\3\5texts\0" b"\4\2\x81\1\3\x86\1a"
        b"\3\4rows\0" b"\6\0\0" b"\3\0\0" b"\5\x0e__init__.count\0" b"\4\5count\1\1"
    )  # fmt: skip
    leader.tentative.wake("Lock", lambda: leader.tentative.machine.texts.pop(1))
    assert leader.apply_write_set() == b"\2\4Lock\0\3\5texts\0\5\2\x81\1\0"
    leader.run(Bare.play([("count", 1, Row("a"))]))
    assert kinds(leader.changes) == ["call", "put"]  # the mark is deleted only once


@pytest.mark.parametrize(
    "changes",
    [
        b"\1", b"\1\1", b"\1\0", b"\1\0\2a", b"\1" + b"\xff" * 12, b"\0\0\0", b"\3\4rows\0\x0a\0\0", b"\4\1a\1a",
        b"\3\4none\0\4\1a\1a", b"\3\0\0\6\0\0", b"\3\0\0\4\1\xff\1a", b"\3\6rows\xff0\0\7\0\1a", b"\x09\0\1a",
    ],
)  # fmt: skip
def test_forged_changes_are_refused(changes: bytes) -> None:
    with pytest.raises(ValueError, match=r"write set|not valid|utf-8"):
        LoneLeader(Shop()).applied.apply_changes(changes, print)


def test_a_write_set_has_only_the_last_large_row_that_counts() -> None:
    def call(letter: str, *more: str) -> object:
        return Shop.play([(verb, 1, Row(letter * 1000)) for verb in ("text", "put", "note", *more)])

    leader = LoneLeader(Bare())
    leader.run(call("a"), call("b"), call("c", "raise"))
    assert [leader.changes.count(letter * 1000) for letter in (b"a", b"b", b"c")] == [0, 3, 0]
    assert kinds(leader.changes).count("put") == 6
    assert leader.root.texts[1] == leader.root.rows[1].text == leader.root.note == "b" * 1000


def test_clear_is_one_change_and_a_read_is_none() -> None:
    leader = LoneLeader(Shop())
    leader.execute(Shop.play([("fill", 20, Row())]))
    act(leader, lambda shop: len([*shop.rows.values()]), lambda shop: shop.rows.clear())
    assert kinds(leader.changes) == ["call", "call", "clear", "clear", "clear", "zones"]


# -- bad calls


def fail(error: BaseException) -> None:
    raise error


class Unsendable(No):
    @property
    def args(self) -> Any:
        raise MemoryError


@pytest.mark.parametrize(
    "error",
    [KeyError(), MemoryError(), PermissionError(), SystemError(), asyncio.CancelledError(), Unsendable()],
    ids=type,
)
def test_any_exception_fails_only_its_call(error: BaseException) -> None:
    leader = LoneLeader(Shop())
    steps = [(verb, 1, Row("a", 1)) for verb in ("clear", "put", "count", "emit")]
    failure, result = act(leader, lambda shop: (shop.play(steps), fail(error)), lambda shop: shop.count)
    assert (type(failure), result, len(leader.failures)) == (paxos.CommandFailed, 0, 1)
    assert kinds(leader.changes) == ["call", "call"]


def test_a_failed_timer_and_a_question_change_nothing() -> None:
    leader = LoneLeader(Shop())
    shop: Any = leader.tentative.machine
    with pytest.raises(No):
        leader.tentative.wake("", lambda: shop.play([(verb, 1, Row()) for verb in ("put", "emit", "raise")]))
    for change in shop.rows.clear, lambda: shop.emit("", ""), lambda: setattr(shop, "count", 1):
        with pytest.raises(TypeError, match="command"):
            leader.tentative.ask(change)
    shop.note = "from a callback that has kept `self`"
    assert act(leader, lambda shop: shop.look()) == [("first", 0)]
    assert kinds(leader.changes) == ["timer", "call"]


@pytest.mark.parametrize(
    "action",
    [
        lambda shop: "x" * 10_000,
        lambda shop: fail(No("x" * 10_000)),
        lambda shop: shop.texts.update({1: "x" * 300, 2: "x" * 10_000}),
        lambda shop: shop.texts.update(dict.fromkeys(range(3000), "")),
        lambda shop: (shop.rows.update({1: Row()}), shop.texts.update({2: "x" * 10_000})),
        lambda shop: vars(shop).update(count=7, note="x" * 10_000),
        lambda shop: [shop.emit("", "") for _ in itertools.count()],
    ],
)
def test_a_call_beyond_the_limit_fails_alone(monkeypatch: pytest.MonkeyPatch, action: Any) -> None:
    monkeypatch.setattr(tentative, "MOST_CALL_BYTES", 10_000)
    leader = LoneLeader(Shop())
    _, failure, _, seen = act(
        leader,
        lambda shop: (shop.texts.update({1: "a" * 9000}), shop.rows.clear()),
        action,
        lambda shop: shop.texts.update({3: "b" * 9000}),
        Shop.look,
    )
    assert "the call are larger than 10,000 bytes. Work in pages" in str(failure)
    assert (leader.root.texts, leader.events) == ({1: "a" * 9000, 3: "b" * 9000}, [])
    assert leader.root.look() == seen == ("first", 0)


def test_a_write_set_has_a_limit_in_which_replaced_rows_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tentative, "MOST_WRITE_SET_BYTES", 10_000)
    leader = LoneLeader(Bare())
    for _ in range(2):
        *_, failure, small = act(leader, *[lambda shop: "x" * 4000] * 3, lambda shop: 1)
        assert ("its batch are larger than 10,000" in str(failure), small) == (True, 1)
    leader.run(*[Bare.play([("put", 1, Row(letter * 4000))]) for letter in "abcdefg"])
    leader.run(*[Bare.play([("put", key, Row("a" * 4000))]) for key in (2, 3)])
    assert len(leader.failures) == 2
    (large := Bare()).texts[1] = "a" * 10_000
    with pytest.raises(TypeError, match="first rows of Bare are larger than 10,000"):
        LoneLeader(large)


def test_an_attribute_that_no_node_could_read_fails_its_call() -> None:
    utc = b"TZif" + bytes(32) + b"\0\0\0\1\0\0\0\4" + bytes(6) + b"UTC\0"
    leader, zone = LoneLeader(Shop()), ZoneInfo.from_file(io.BytesIO(utc), key="Nowhere/Town")
    (failure,) = act(leader, lambda shop: setattr(shop, "note", zone))
    assert (type(failure), leader.lead(Shop), leader.root.note) == (paxos.CommandFailed, b"", "first")


def test_a_command_has_no_instance_not_even_in_a_unit_test() -> None:
    for context in Shop().paxos, WriteSetContext(Context()):
        with pytest.raises(AttributeError, match="next_number"):
            print(context.instance)


# -- views


def test_a_node_that_cannot_read_an_attribute_applies_but_does_not_answer() -> None:
    leader = LoneLeader(Shop())
    leader.applied.apply_changes(b"\3\0\0\4\4note\1\x86", print)
    with pytest.raises(paxos.VersionRefused, match=r"cannot read Shop\.note"):
        leader.root.read(Shop.look())
    act(leader, lambda shop: setattr(shop, "note", 1))
    assert leader.root.read(Shop.look()) == (1, 0)


def test_a_restore_frees_the_rows_first_and_no_query_sees_that() -> None:
    class Reader(io.BytesIO):
        def read(self, size: Any = -1) -> bytes:
            assert not root.rows
            return super().read(size)

    root = LoneLeader(Shop()).root
    root.snapshot(stream := io.BytesIO())()
    root.restore(Reader(stream.getvalue()))
    assert not applied_state(root).is_shown
    with pytest.raises(paxos.NotAvailable):
        root.read(Shop.look())
    applied_state(root).show_in(root)
    assert [*root.rows] == [0]


def test_no_thread_sees_a_change_before_it_is_applied() -> None:
    leader, seen = LoneLeader(Shop()), []
    before = shown(leader.root)
    leader.tentative.run([Shop.play([(verb, 1, Row("a", 1)) for verb in ("put", "text", "count")]).data])
    (thread := threading.Thread(target=lambda: seen.append(shown(leader.root)))).start()
    thread.join()
    assert seen == [before] == [shown(leader.root)]


# -- memory


def test_a_tentative_state_shares_its_blocks_and_counts_the_others() -> None:
    def unshared() -> int:
        own, applied = (
            {block: size for share in store_of(each.texts).rows.shares() for block, size in share.sizes().items()}
            for each in (leader.tentative.machine, leader.root)
        )
        return sum(size for block, size in own.items() if block not in applied)

    leader = LoneLeader(Bare())
    act(leader, lambda shop: shop.texts.update(dict.fromkeys(range(1000), "a" * 100)))
    assert leader.tentative.journal.diverged >= unshared() > 100_000
    leader.lead(Bare)
    assert unshared() == 0
    for letter in "bcd":
        leader.execute(Bare.play([("text", key, Row(letter * 100)) for key in (1, 500)]))
        assert 1000 < unshared() <= leader.tentative.journal.diverged < unshared() + 100 < 5000


def test_dropped_objects_do_not_wait_for_the_garbage_collector() -> None:
    leader = LoneLeader(Shop(), Bare)
    own = Tentative(leader.root, Bare, Context(), lambda *_: None)
    own.run([Bare.play([("raise", 1, Row())]).data])
    objects = [*map(weakref.ref, (own.machine, leader.root, leader.view, leader.applied))]
    gc.disable()
    try:
        del own, leader
        assert [each() for each in objects] == [None] * 4
    finally:
        gc.enable()
