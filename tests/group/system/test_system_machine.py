"""The system state machine alone. The effect of a record depends only on that record and the ones before it (rule 39)."""

import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.snapshot import Cut, Writing, restore_machines
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.records import SYSTEM_ID, AbandonKey, Calls, KeyedCalls, KeyLimit
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import FIRST_RESERVED_ID, make_machines
from paxos.native.log._data_dir import DataDir

pytestmark = pytest.mark.slow

FOREVER = 1 << 40
Runs = list[tuple[int, list[bytes]]]


class Machine(paxos.StateMachine):
    """Answers with the number of earlier values, and the value."""

    def __init__(self) -> None:
        self.values: list[bytes] = []
        self.batches: list[tuple[int, list[bytes]]] = []

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        first = len(self.values)
        self.values += values
        self.batches.append((instance, list(values)))
        return [b"%d %b" % (number, value) for number, value in enumerate(values, first)]


def system() -> SystemMachine:
    # These tests begin no instance, so the system counts -1. The state machines have stored even less, and give results.
    return SystemMachine({}, dict.fromkeys((0, 1, 5), -2))


class Group:
    """A system state machine with its state machines, as in ``paxos.group.group_runtime`` and in the mirror."""

    def __init__(self, *ids: int) -> None:
        self.table = system()
        self.machines: dict[int, Any] = {id_: Machine() for id_ in ids or (0,)}
        self.instance = -1

    def apply(self, runs: Runs, at: int | None = None) -> list[Sequence[object]]:
        self.instance = self.instance + 1 if at is None else at
        step = self.table.unwrap(self.instance, runs)
        batches: dict[int, list[bytes]] = {id_: [] for id_ in self.machines}
        places = []
        for id_, values in step.runs:
            places.append((id_, len(batches[id_]), len(values)))
            batches[id_] += values
        results = {id_: list(self.machines[id_].apply_batch(self.instance, batch)) for id_, batch in batches.items()}
        return step.wrap([results[id_][start : start + count] for id_, start, count in places], self.machines)

    def one(self, record: bytes, at: int | None = None) -> Answer:
        answer = self.apply([(SYSTEM_ID, [record])], at)[0][0]
        assert isinstance(answer, Answer)
        return answer

    @property
    def values(self) -> list[bytes]:
        found: list[bytes] = self.machines[0].values
        return found


def state(table: SystemMachine) -> bytes:
    out = io.BytesIO()
    table.snapshot(out)
    return out.getvalue()


def copy(table: SystemMachine) -> SystemMachine:
    made = system()
    made.restore(io.BytesIO(state(table)))
    return made


def keyed(key: int, value: bytes, machine: int = 0) -> bytes:
    return KeyedCalls(0, machine, 0, 1, FOREVER, 0, b"%16d" % key + bytes(16) + value).encode()


def abandon(key: int) -> bytes:
    return AbandonKey(1, FOREVER, 0, b"%16d" % key).encode()


def call(number: int, watermark: int) -> bytes:
    return Calls(0, 0, 0, bytes(16), number, watermark, FOREVER, b"v").encode()


def test_a_repeated_key_is_applied_once_and_answered_equally() -> None:
    group = Group()
    record = keyed(0, b"a")
    first = group.one(record)
    assert (first.code, first.result) == (AnswerCode.DONE, [b"0 a"])
    # The same within one instance: the second copy waits for the result of the first.
    other = keyed(1, b"b")
    answers = group.apply([(SYSTEM_ID, [other, record, other])])[0]
    assert [answer.result for answer in answers] == [[b"1 b"], [b"0 a"], [b"1 b"]]  # type: ignore[attr-defined]
    assert group.one(other).result == [b"1 b"]
    assert group.values == [b"a", b"b"]


def test_values_with_and_without_keys_keep_their_order() -> None:
    group = Group(0, 5)
    results = group.apply(
        [
            (0, [b"a", b"b"]),
            (SYSTEM_ID, [keyed(0, b"c"), keyed(1, b"x", 5), b"?",
                        keyed(2, b"d")]),
            (5, [b"y"]),
            (0, [b"e"]),
            (SYSTEM_ID, [keyed(3, b"f"), keyed(4, b"g")]),
        ]
    )  # fmt: skip
    assert group.values == [b"a", b"b", b"c", b"d", b"e", b"f", b"g"]
    assert group.machines[5].values == [b"x", b"y"]
    assert len(group.machines[0].batches) == 1, "one call for each instance, as without keys"
    assert [results[0], results[2], results[3]] == [[b"0 a", b"1 b"], [b"1 y"], [b"4 e"]]
    assert [answer.result for answer in results[1]] == [[b"2 c"], [b"0 x"], None, [b"3 d"]]  # type: ignore[attr-defined]
    assert [answer.result for answer in results[4]] == [[b"5 f"], [b"6 g"]]  # type: ignore[attr-defined]


# ---- arbitrary records ----


RECORDS = st.one_of(
    st.builds(keyed, st.integers(0, 3), st.just(b"v"), st.integers(0, 1)),
    st.builds(abandon, st.integers(0, 3)),
    st.builds(call, st.integers(0, 3), st.integers(0, 3)),
    st.integers(1, 4).map(lambda keys: KeyLimit(keys).encode()),
)


@st.composite
def corrupt_records(draw: st.DrawFn) -> bytes:
    """A record with some errors, or with none."""
    record = bytearray(draw(RECORDS))
    for _ in range(draw(st.integers(0, 3))):
        record[draw(st.integers(0, len(record) - 1))] = draw(st.integers(0, 255))
    cut = draw(st.integers(0, 3))
    return bytes(record[: len(record) - cut]) + draw(st.binary(max_size=3))


@given(st.lists(st.one_of(corrupt_records(), st.binary(max_size=60)), max_size=30))
@settings(deadline=None)
def test_any_record_gets_the_same_answer_on_every_node(records: list[bytes]) -> None:
    """Only a record of a newer build raises an exception. An invalid one changes nothing, and reaches no state machine."""
    groups = [Group(0, 1), Group(0, 1)]
    for record in records:
        before = state(groups[0].table)
        given_ = [len(machine.values) for machine in groups[0].machines.values()]
        try:
            answers = [group.one(record) for group in groups]
        except paxos.UnknownVersion:
            assert state(groups[0].table) == before
            return
        except KeyError:
            # A valid record for a state machine that this node does not have. The group stops there, as for a value
            # without a key.
            assert len(record) >= min(KeyedCalls.LAYOUT.size, Calls.LAYOUT.size)
            return
        assert answers[0] == answers[1]
        assert state(groups[0].table) == state(groups[1].table)
        if answers[0].code is AnswerCode.MALFORMED:
            assert state(groups[0].table) == before
            assert [len(machine.values) for machine in groups[0].machines.values()] == given_


@pytest.mark.parametrize(
    "record",
    [
        b"", b"\x01", b"\x01\x12\x00", b"\x02" + keyed(0, b"x")[1:], b"\x01\x05\0\0short", keyed(0, b"")[:-1],
        b"\x01\x11\x01\x00" + KeyLimit(1).encode()[4:], KeyLimit(1).encode()[:-1], KeyLimit(1).encode() + b"x",
        keyed(0, b"x", SYSTEM_ID), keyed(0, b"x", FIRST_RESERVED_ID),
    ],
)  # fmt: skip
def test_malformed_records_are_refused(record: bytes) -> None:
    group = Group()
    before = state(group.table)
    assert group.one(record).code is AnswerCode.MALFORMED
    assert state(group.table) == before


# ---- against a model ----


@given(
    st.lists(st.tuples(st.sampled_from(["value", "value", "abandon", "checkpoint"]), st.integers(0, 5)), max_size=40)
)
@settings(deadline=None)
def test_each_key_is_settled_once_across_checkpoints(steps: list[tuple[str, int]]) -> None:
    """The first record of a key decides its outcome, and later answers do not differ from it."""
    group = Group()
    outcomes: dict[int, Answer] = {}
    applied: list[bytes] = []
    for kind, key in steps:
        if kind == "checkpoint":
            before = state(group.table)
            group.table = copy(group.table)
            assert state(group.table) == before
            continue
        if key not in outcomes and kind == "value":
            outcomes[key] = Answer(AnswerCode.DONE, [b"%d %d" % (len(applied), key)])
            applied.append(b"%d" % key)
        answer = group.one(keyed(key, b"%d" % key) if kind == "value" else abandon(key))
        assert answer == outcomes.setdefault(key, Answer(AnswerCode.NOT_KEPT, [AnswerCode.ABANDONED]))
        assert group.values == applied


@given(st.lists(st.tuples(RECORDS, st.booleans()), max_size=40))
@settings(deadline=None)
def test_decisions_do_not_depend_on_results(records: list[tuple[bytes, bool]]) -> None:
    """A node that does not call its state machine during a replay decides as the others do."""

    class Silent(Machine):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            return [object()] * len(values)

    knows, replays = Group(0, 1), Group(0, 1)
    replays.machines = {0: Silent(), 1: Silent()}
    for record, checkpoint in records:
        a, b = knows.one(record), replays.one(record)
        assert a.code == b.code or (a.code, b.code) == (AnswerCode.DONE, AnswerCode.NOT_KEPT)
        if checkpoint:
            replays.table = copy(replays.table)
        assert knows.table.callers.decided() == replays.table.callers.decided()
        assert len(knows.table.agreed.keys) == len(replays.table.agreed.keys)


# ---- checkpoints ----


def filled() -> SystemMachine:
    group = Group()
    for record in keyed(1, b"v"), abandon(2), call(1, 0):
        group.one(record)
    return group.table


def test_a_truncated_snapshot_is_refused_and_changes_nothing() -> None:
    table, whole = Group().table, state(filled())
    table.restore(io.BytesIO(whole))
    before = state(table)
    for size in range(1, len(whole)):
        with pytest.raises(ValueError, match="end early"):
            table.restore(io.BytesIO(whole[:size]))
        assert state(table) == before, size


@pytest.mark.parametrize("version", [14, 18])
def test_a_snapshot_of_an_unknown_format_is_refused(version: int) -> None:
    data = bytearray(state(filled()))
    data[0] = version
    with pytest.raises(ValueError, match=f"has format {version}; this release knows 17"):
        system().restore(io.BytesIO(data))


class Slow:
    """Gives one byte at a time."""

    def __init__(self, data: bytes) -> None:
        self.file = io.BytesIO(data)

    def read(self, size: int) -> bytes:
        return self.file.read(min(size, 1))


def test_restore_accepts_short_reads() -> None:
    table = system()
    table.restore(Slow(state(filled())))
    assert state(table) == state(filled())


class Saved(Machine):
    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"x")

    def restore(self, reader: paxos.SnapshotReader) -> None:
        assert reader.read(9) == b"x"


def test_a_checkpoint_shows_whether_it_has_a_system_state(tmp_path: Path) -> None:
    """An empty table has an entry, too."""
    folder = DataDir(str(tmp_path))
    store = CheckpointStore(folder.files())
    for instance, table in ((5, filled()), (9, system()), (12, None)):
        machines = {0: Saved()} if table is None else {0: Saved(), SYSTEM_ID: table}
        with Writing(store, Cut(instance, 1, bytes(16), b"")) as writing:
            writing.take(machines)
            writing.commit()
    without, empty, full = store.list()
    assert [entry.machine for entry in full.entries] == [0, SYSTEM_ID]
    assert [entry.machine for entry in empty.entries] == [0, SYSTEM_ID]
    table = system()
    restore_machines(store, full, {0: Saved(), SYSTEM_ID: table})
    assert state(table) == state(filled())
    restore_machines(store, empty, {0: Saved(), SYSTEM_ID: table})
    assert state(table) == state(system())
    restore_machines(store, full, {0: Saved(), SYSTEM_ID: table})
    with pytest.raises(paxos.ConfigError, match="has no state of SystemMachine"):
        restore_machines(store, without, {0: Saved(), SYSTEM_ID: table})
    folder.close()


@pytest.mark.parametrize("id_", [FIRST_RESERVED_ID, SYSTEM_ID])
def test_state_machine_ids_of_the_library_are_reserved(id_: int) -> None:
    with pytest.raises(paxos.ConfigError, match=f"has the id {id_}; ids from 4294967040 on belong to the library"):
        make_machines({0: Machine, id_: Machine})
