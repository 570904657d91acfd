"""The table of keys and its native store, against models (rule 39)."""

import io
import random
import struct
import tracemalloc
from typing import Any, NamedTuple

import pytest

from paxos.group.system import key_table as keys
from paxos.group.system._keystore import KeyStore
from paxos.group.system.answers import AnswerCode, Step
from paxos.group.system.key_table import KeyTable
from paxos.group.system.records import AbandonKey, KeyedCalls
from paxos.machine._calls import key_checksum

pytestmark = pytest.mark.slow

SAME = bytes(16)


def saved(store: KeyStore) -> bytes:
    store.save((out := io.BytesIO()).write)
    return out.getvalue()


def loaded(data: bytes, budget: int = 1 << 20) -> KeyStore:
    (store := KeyStore(budget)).load(io.BytesIO(data).read, 5)
    return store


@pytest.mark.parametrize(("seed", "names"), [(0, 3), (1, 40), (2, 700), (3, 700)])
def test_the_store_follows_its_model(seed: int, names: int) -> None:
    dice, budget = random.Random(seed), 3000
    known = [dice.randbytes(16) for _ in range(names)]
    store, never_restored = KeyStore(budget), KeyStore(budget)
    model: dict[bytes, tuple[bytes, int, int, bytes]] = {}
    users: dict[bytes, int] = {}
    long: list[bytes] = []  # the keys with long results, the oldest first
    for turn in range(6000):
        key, time, chance = dice.choice(known), turn // 20 + dice.randrange(60), dice.random()
        call: tuple[Any, ...]
        if chance < 0.03:
            call = "forget", time, (dice.randrange(5) if turn % 2000 < 1500 else 100)
            for _, old in sorted((each[1], name) for name, each in model.items() if each[1] < time)[: call[2]]:
                del model[old]
        elif chance < 0.3 or key not in model:
            call = "add", key, dice.randbytes(16), time, dice.randrange(5), dice.randrange(4)
            users[key] = call[5]
            model[key] = (call[2], time, call[4], b"")
        elif chance < 0.6:
            call = "extend", key, time
            model[key] = (model[key][0], max(time, model[key][1]), *model[key][2:])
        else:
            call = "keep", key, 1, dice.randbytes(dice.choice([0, 1, 14, 15, 100, 900]))
            model[key] = (*model[key][:2], 1, call[3])
            long = [*(each for each in long if each != key), key]
        long = [each for each in long if each in model and len(model[each][3]) > 14]
        while (used := sum(len(model[each][3]) + 48 for each in long)) > budget:
            old = long.pop(0)
            model[old] = (*model[old][:2], 0, b"")
        for each in (store, never_restored):
            getattr(each, call[0])(*call[1:])
        assert (len(store), store.get(key), store.result_bytes) == (len(model), model.get(key), used)
        if turn % 97 == 0:
            assert saved(store) == saved(never_restored)
            store = loaded(saved(store), budget)
            assert [store.get(each) for each in known] == [model.get(each) for each in known]
            for user in (1, 2, 3):
                own, free = [users[each] for each in model].count(user), 6300 - len(model)
                assert store.keys_left(6400, user) == never_restored.keys_left(6400, user) == free - (free + own) // 16


def test_a_batch_of_keys_is_stored_like_one_key_after_the_other() -> None:
    dice, together, single = random.Random(0), KeyStore(5000), KeyStore(5000)
    pairs = [dice.randbytes(32) for _ in range(3000)]
    for time in range(8, 48):
        batch, limit = dice.sample(pairs, 200), dice.choice([900, 10**6])
        batch[dice.randrange(200)] = batch[0]
        new: list[bytes] = []
        for pair in batch:
            if single.get(pair[:16]) is None and len(single) < limit:
                single.add(pair[:16], pair[16:], time, 0, 0)
                new.append(pair)
        at = 0
        while at < len(batch):
            at = together.add_new(b"".join(batch), at, time, limit, 0) + 1
        results: list[object] = [dice.choice([None, b"", pair, pair[:14], bytes(4097)]) for pair in new]
        for pair, result in zip(new, results, strict=True):
            if isinstance(result, bytes) and len(result) <= 4096:
                single.keep(pair[:16], 1, result)
        others = together.keep_bytes(b"".join(new), 1, results)
        assert others == [at for at, result in enumerate(results) if result is None]
        assert saved(together) == saved(single)
        for store in (together, single):
            store.forget(time - 8, 1000)
    with pytest.raises(KeyError):
        together.keep_bytes(bytes(32), 1, [b""])
    with pytest.raises(ValueError, match="2 results need 64 bytes"):
        together.keep_bytes(bytes(32), 1, [b"", b""])


def test_a_key_takes_at_most_80_bytes_and_only_while_it_is_kept() -> None:
    names = [key_checksum(b"%d" % number) for number in range(50_000)]
    tracemalloc.start()
    try:
        store = KeyStore(0)
        assert tracemalloc.get_traced_memory()[0] < 1000
        for name in names:
            store.add(name, SAME, 1, 0, 7)
            store.keep(name, 1, b"a small result")
        assert 64 * len(names) < tracemalloc.get_traced_memory()[1] <= 80 * len(names)
        assert loaded(saved(store)).get(names[-1]) == (SAME, 1, 1, b"a small result")
        store.forget(2, len(names))
        assert tracemalloc.get_traced_memory()[0] < 10_000
    finally:
        tracemalloc.stop()


def test_corrupt_bytes_are_refused() -> None:
    store = KeyStore(1000)
    for name, result in ((b"a" * 16, b"short"), (b"b" * 16, bytes(20))):
        store.add(name, SAME, 1, 0, 7)
        store.keep(name, 1, result)
    data = saved(store)
    entries = (b"a" * 16, SAME, 1, 1, 5, b"short"), (b"b" * 16, SAME, 1, 1, 0, b"")
    middle = b"".join(struct.pack("<16s16sQBB14sI", *each, 7) for each in entries)
    assert data == struct.pack("<II", 2, 1) + middle + struct.pack("<II20x", 1, 20)
    changes = (
        (3, b"\x7f"),
        (7, b"\x7f"),
        (48, b"\x05"),
        (49, b"\x0f"),
        (49, b"\xff"),
        (68, b"a" * 16),
        (128, b"\x02"),
        (135, b"\x7f"),
    )
    for bad in [
        *(data[:at] + new + data[at + len(new) :] for at, new in changes),
        *(data[:n] for n in range(len(data))),
    ]:
        with pytest.raises(ValueError, match="in the checkpoint"):
            loaded(bad)


class Batch(NamedTuple):
    """``calls`` has the key, the request and the value of each call."""

    calls: list[tuple[bytes, bytes, bytes]]
    expiry: int
    lifetime_start: int = 1
    user: int = 0
    known: bool = True  # whether the group has the state machine


def taken(table: KeyTable, time: int, batch: Batch, step: Step) -> object:
    rest = b"".join(key + key_checksum(request) for key, request, _ in batch.calls)
    values = [value for _, _, value in batch.calls]
    alone = len(values) == 1
    count, rest = (0, rest + values[0]) if alone else (len(values), rest)
    record = KeyedCalls(0, 0, count, batch.lifetime_start, batch.expiry, batch.user, rest)
    return table.take(record, time, step, lambda _: batch.known, None if alone else values)


def result_of(value: bytes) -> object:
    """A tuple cannot be kept."""
    return {b"list": [1], b"tuple": (1,), b"skip": AnswerCode.FENCED}.get(value, value)


def applied(table: KeyTable, time: int, records: list[Batch | AbandonKey]) -> tuple[list[object], list[bytes]]:
    """Applies an instance. Returns the outcome of each call, and the values that the state machine gets."""
    step = Step()
    table.forget(time)
    step.add_answers([
        table.abandon(each, time, step) if isinstance(each, AbandonKey) else taken(table, time, each, step)
        for each in records
    ])  # fmt: skip
    answers: Any = step.wrap([list(map(result_of, values)) for _, values in step.runs], {})[0]
    for answer in answers:
        assert (answer.code is AnswerCode.DONE) == (AnswerCode not in map(type, answer.result or [answer.code]))
    outcomes = [each for answer in answers for each in answer.result or [answer.code]]
    return outcomes, [value for _, values in step.runs for value in values if value != b"skip"]


class Model:
    """The rules for one call after the other. The lifetime is 30, and the limit is 12."""

    def __init__(self) -> None:
        self.keys: dict[bytes, tuple[int, bytes | None, object]] = {}  # until when, the request, and the outcome
        self.values: list[bytes] = []

    def begin(self, time: int) -> None:
        self.values = []
        self.keys = {
            key: (until, request, AnswerCode.NOT_KEPT if type(outcome) is tuple else outcome)
            for key, (until, request, outcome) in self.keys.items()
            if until >= time
        }

    def call(self, time: int, batch: Batch, key: bytes, request: bytes | None, value: bytes) -> object:
        """Without a request, the call abandons the key."""
        end, outcome = max(time, 1) + 30, None
        if key in self.keys:
            until, first, outcome = self.keys[key]
            self.keys[key] = max(until, batch.expiry if request else end), first, outcome
            return AnswerCode.OTHER_VALUE if first and request not in (None, first) else outcome
        if time > batch.expiry:
            return AnswerCode.EXPIRED
        if len(self.keys) >= 12:
            return AnswerCode.FULL
        outcome = result_of(value) if request else AnswerCode.ABANDONED
        if type(outcome) is not AnswerCode:
            self.values.append(value)
            outcome = outcome if batch.known else AnswerCode.NOT_KEPT
        self.keys[key] = max(end, batch.expiry) if request else end, request, outcome
        return outcome


@pytest.mark.parametrize("budget", [0, 1 << 20])
def test_the_table_follows_its_model(monkeypatch: pytest.MonkeyPatch, budget: int) -> None:
    """A batch has the effect of its calls, one after the other. The budget for results changes no decision."""
    monkeypatch.setattr(keys, "RESULT_BUDGET_BYTES", budget)
    dice, table, model, time = random.Random(1), KeyTable(), Model(), 0
    table.lifetime, table.limit = 30, 12
    names = [key_checksum(b"%d" % number) for number in range(20)]
    values = [*[b"a", b"long" * 9, b"list", b"tuple"] * 3, b"", b"skip"]
    seen = set()
    for _ in range(2000):
        time += dice.choice([0, 1, 2, 3, 20])
        model.begin(time)
        records: list[Batch | AbandonKey] = []
        wanted = []
        for _ in range(dice.randrange(4)):
            calls = [(dice.choice(names), dice.choice([b"a", b"a", b"b"]), dice.choice(values)) for _ in range(6)]
            batch = Batch(calls[: dice.randrange(7)], max(time + dice.randrange(-5, 40), 0))._replace(
                known=dice.random() < 0.9
            )
            if batch.calls:
                records.append(batch)
                wanted += [model.call(time, batch, *call) for call in batch.calls]
            else:
                records.append(AbandonKey(1, batch.expiry, 0, calls[0][0]))
                wanted.append(model.call(time, batch, calls[0][0], None, b""))
        outcomes, got = applied(table, time, records)
        assert (got, len(table)) == (model.values, len(model.keys))
        for outcome, right in zip(outcomes, wanted, strict=True):
            assert outcome == right or (outcome, budget, right) == (AnswerCode.NOT_KEPT, 0, b"long" * 9)
            seen.add(outcome if type(outcome) is AnswerCode else type(outcome))
        if dice.random() < 0.1:
            table.snapshot((out := io.BytesIO()).write)
            table = KeyTable.restored(io.BytesIO(out.getvalue()).read)
    assert len(seen) == 9, "six answer codes, and three types of results"


def test_an_abandoned_key_outlasts_calls_under_an_earlier_lifetime() -> None:
    table, key = KeyTable(), key_checksum(b"a")
    late = Batch([(key, b"x", b"x")], 5 + table.lifetime)
    table.set_lifetime(10, 5)
    table.snapshot((out := io.BytesIO()).write)
    table = KeyTable.restored(io.BytesIO(out.getvalue()).read)
    applied(table, 6, [AbandonKey(6, 16, 0, key)])
    assert applied(table, late.expiry, [late]) == ([AnswerCode.ABANDONED], [])
    assert applied(table, late.expiry + 1, [late]) == ([AnswerCode.EXPIRED], [])


def test_an_instance_forgets_few_keys_and_an_old_key_counts_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "KEYS_AT_ONCE", 2)
    table = KeyTable()
    table.lifetime = 8
    names = sorted(key_checksum(b"%d" % number) for number in range(5))
    applied(table, 1, [Batch([(name, b"x", b"old") for name in names], 9)])
    assert applied(table, 10, [Batch([(names[-1], b"x", b"new")], 19, lifetime_start=10)])[1] == [b"new"]
    assert len(table) == 3


@pytest.mark.parametrize("way", ["batch", "skipped", "abandoned"])
def test_each_user_leaves_keys_to_the_others(way: str) -> None:
    def fill(time: int, user: int, names: int) -> int:
        wanted = [key_checksum(b"%d %d" % (names, number)) for number in range(700)]
        calls = [(key, b"x", b"skip" if way == "skipped" and key[0] % 2 else b"x") for key in wanted]
        records: list[Batch | AbandonKey] = [Batch(calls, time, user=user)]
        if way == "abandoned":
            records = [AbandonKey(1, time, user, key) for key in wanted]
        return len(wanted) - applied(table, time, records)[0].count(AnswerCode.FULL)

    table = KeyTable()
    table.lifetime, table.limit = 10, 640
    for time in (1, 20):  # forgotten keys give their places back
        assert fill(time, 1, 1) == 591
        table.snapshot((out := io.BytesIO()).write)
        table = KeyTable.restored(io.BytesIO(out.getvalue()).read)
        assert [fill(time, user, 10 + user) for user in (1, 2, 3, 4, 0)] == [0, 37, 2, 0, 10]
        assert fill(time, 2, 1) == 591, "each user gets the answer for a known key"
    assert fill(40, 0, 0) == 640
