"""The table of keys and its native store, against models (rule 39)."""

from __future__ import annotations

import io
import random
import struct
import tracemalloc
from collections import Counter
from typing import Any

import pytest

from paxos.system import keys
from paxos.system._keystore import KeyStore
from paxos.system.answers import Answer, Step, Verdict
from paxos.system.keys import KeyTable, key_checksum
from paxos.system.records import AbandonKey, KeyedValue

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
    long: list[bytes] = []  # the keys with long results, the oldest first
    for turn in range(6000):
        key, time, chance = dice.choice(known), turn // 20 + dice.randrange(60), dice.random()
        call: tuple[Any, ...]
        if chance < 0.03:
            call = "forget", time, (dice.randrange(5) if turn % 2000 < 1500 else 100)
            for _, old in sorted((each[1], name) for name, each in model.items() if each[1] < time)[: call[2]]:
                del model[old]
        elif chance < 0.3 or key not in model:
            call = "add", key, dice.randbytes(16), time, dice.randrange(5)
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


def test_a_key_takes_at_most_80_bytes_and_only_while_it_is_kept() -> None:
    names = [key_checksum(b"%d" % number) for number in range(25_000)]
    tracemalloc.start()
    try:
        store = KeyStore(0)
        assert tracemalloc.get_traced_memory()[0] < 1000
        for name in names:
            store.add(name, SAME, 1, 0)
            store.keep(name, 1, b"a small result")
        assert 64 * len(names) < tracemalloc.get_traced_memory()[1] <= 80 * len(names)
        assert loaded(saved(store)).get(names[-1]) == (SAME, 1, 1, b"a small result")
        store.forget(2, len(names))
        assert tracemalloc.get_traced_memory()[0] < 10_000
    finally:
        tracemalloc.stop()


def test_damaged_bytes_are_refused() -> None:
    store = KeyStore(1000)
    for name, result in ((b"a" * 16, b"short"), (b"b" * 16, bytes(20))):
        store.add(name, SAME, 1, 0)
        store.keep(name, 1, result)
    data = saved(store)
    entries = (b"a" * 16, SAME, 1, 1, 5, b"short"), (b"b" * 16, SAME, 1, 1, 0, b"")
    middle = b"".join(struct.pack("<16s16sQBB14s", *each) for each in entries)
    assert data == struct.pack("<II", 2, 1) + middle + struct.pack("<II20x", 1, 20)
    changes = (
        (3, b"\x7f"),
        (7, b"\x7f"),
        (48, b"\x05"),
        (49, b"\x0f"),
        (49, b"\xff"),
        (64, b"a" * 16),
        (120, b"\x02"),
        (127, b"\x7f"),
    )
    for bad in [
        *(data[:at] + new + data[at + len(new) :] for at, new in changes),
        *(data[:n] for n in range(len(data))),
    ]:
        with pytest.raises(ValueError, match="in the checkpoint"):
            loaded(bad)


def applied(table: KeyTable, time: int, records: list[KeyedValue | AbandonKey]) -> tuple[list[Any], list[bytes]]:
    """Applies an instance. Returns its answers, and the values that the state machine gets. Each value is its own result."""
    step = Step()
    table.forget(time)
    step.add_answers([
        table.abandon(each, time) if isinstance(each, AbandonKey) else table.take(each, time, 1, step, lambda _: True)
        for each in records
    ])  # fmt: skip
    machines: Any = {0: None}
    (answers,) = step.wrap([values for _, values in step.runs], machines)
    return list(answers), [value for _, values in step.runs for value in values]


@pytest.mark.parametrize("budget", [0, 1 << 20])
def test_the_table_follows_its_model(monkeypatch: pytest.MonkeyPatch, budget: int) -> None:
    """The budget for results changes no decision."""
    monkeypatch.setattr(keys, "RESULT_BUDGET", budget)
    dice, table, time = random.Random(1), KeyTable(), 0
    table.lifetime, table.limit = 30, 12
    model: dict[bytes, tuple[int, bytes | None]] = {}  # until when, and the value. None: abandoned
    seen: Counter[Verdict] = Counter()
    for _ in range(3000):
        time += dice.randrange(4)
        model = {key: entry for key, entry in model.items() if entry[0] >= time}
        records: list[KeyedValue | AbandonKey] = []
        wanted, values = [], []
        for _ in range(dice.randrange(4)):
            key, expiry = key_checksum(b"%d" % dice.randrange(20)), max(time + dice.randrange(-5, 30), 0)
            value = dice.choice([None, b"a", b"a", b"long" * 9])
            records.append(
                KeyedValue(0, 0, 0, 1, expiry, key, key_checksum(value), value) if value else AbandonKey(1, expiry, key)
            )
            if key in model:
                until, first = model[key]
                model[key] = max(until, expiry if value else max(time, 1) + 30), first
                other = first and value not in (None, first)
                wanted.append(
                    Answer(Verdict.OTHER_VALUE)
                    if other
                    else Answer(Verdict.DONE if first else Verdict.ABANDONED, first)
                )
            elif time > expiry or len(model) >= 12:
                wanted.append(Answer(Verdict.EXPIRED if time > expiry else Verdict.FULL))
            else:
                model[key] = max(time, 1) + 30, value
                wanted.append(Answer(Verdict.DONE if value else Verdict.ABANDONED, value))
                values += [value] if value else []
        answers, got = applied(table, time, records)
        assert (got, len(table)) == (values, len(model))
        for answer, right in zip(answers, wanted, strict=True):
            assert answer == right or (answer.verdict, budget, right.result) == (Verdict.NOT_KEPT, 0, b"long" * 9)
            seen[answer.verdict] += 1
        if dice.random() < 0.1:
            table.snapshot((out := io.BytesIO()).write)
            table = KeyTable.restored(io.BytesIO(out.getvalue()).read)
    assert len(seen) == (5 if budget else 6)


def test_an_abandoned_key_outlasts_calls_under_an_earlier_lifetime() -> None:
    table, key = KeyTable(), key_checksum(b"a")
    late = KeyedValue(0, 0, 0, 1, 5 + table.lifetime, key, SAME, b"x")
    table.set_lifetime(10, 5)
    table.snapshot((out := io.BytesIO()).write)
    table = KeyTable.restored(io.BytesIO(out.getvalue()).read)
    applied(table, 6, [AbandonKey(6, 16, key)])
    assert applied(table, late.expiry, [late]) == ([Answer(Verdict.ABANDONED)], [])
    assert applied(table, late.expiry + 1, [late]) == ([Answer(Verdict.EXPIRED)], [])


def test_an_instance_forgets_few_keys_and_an_old_key_counts_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "AT_ONCE", 2)
    table = KeyTable()
    table.lifetime = 8
    names = sorted(key_checksum(b"%d" % number) for number in range(5))
    applied(table, 1, [KeyedValue(0, 0, 0, 1, 9, name, SAME, b"old") for name in names])
    assert applied(table, 10, [KeyedValue(0, 0, 0, 10, 19, names[-1], SAME, b"new")])[1] == [b"new"]
    assert len(table) == 3
