"""Rule 18: the session table alone. The effect of a record depends only on that record and the ones before it."""

from __future__ import annotations

import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from paxos.checkpoints.checkpoint import CheckpointStore
from paxos.checkpoints.snapshot import Cut, Writing, restore_machines
from paxos.log._data_dir import DataDir
from paxos.machine.statemachine import RESERVED, make_machines
from paxos.system import sessions as s
from paxos.system.answers import MAX_RESULT, Answer, Verdict
from paxos.system.records import SYSTEM, CloseSession, FenceToken, OpenSession, SessionId, TokenValue
from paxos.system.system_machine import SystemMachine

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
    return SystemMachine({}, {})


class Group:
    """A session table with its state machines, as in ``paxos.group.group`` and in the mirror."""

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
        answer = self.apply([(SYSTEM, [record])], at)[0][0]
        assert isinstance(answer, Answer)
        return answer

    def open(self, lifetime: int = FOREVER, mark: int = 7, at: int | None = None) -> SessionId:
        answer = self.one(OpenSession(mark, lifetime).encode(), at)
        assert answer.verdict is Verdict.OPENED
        assert answer.session is not None
        return answer.session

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


def test_a_repeated_token_is_applied_once_and_answered_equally() -> None:
    group = Group()
    session = group.open()
    record = TokenValue(*session, 0, 0, 0, b"a").encode()
    first = group.one(record)
    assert (first.verdict, first.result) == (Verdict.DONE, b"0 a")
    # The same within one instance: the second copy waits for the result of the first.
    other = TokenValue(*session, 1, 0, 0, b"b").encode()
    answers = group.apply([(SYSTEM, [other, record, other])])[0]
    assert [answer.result for answer in answers] == [b"1 b", b"0 a", b"1 b"]  # type: ignore[attr-defined]
    assert group.one(other).result == b"1 b"
    assert group.values == [b"a", b"b"]


def test_values_with_and_without_tokens_keep_their_order() -> None:
    group = Group(0, 5)
    session = group.open()
    results = group.apply(
        [
            (0, [b"a", b"b"]),
            (SYSTEM, [TokenValue(*session, 0, 0, 0, b"c").encode(), TokenValue(*session, 1, 0, 5, b"x").encode(), b"?",
                        TokenValue(*session, 2, 0, 0, b"d").encode()]),
            (5, [b"y"]),
            (0, [b"e"]),
            (SYSTEM, [TokenValue(*session, 3, 0, 0, b"f").encode(), TokenValue(*session, 4, 0, 0, b"g").encode()]),
        ]
    )  # fmt: skip
    assert group.values == [b"a", b"b", b"c", b"d", b"e", b"f", b"g"]
    assert group.machines[5].values == [b"x", b"y"]
    assert len(group.machines[0].batches) == 2, "one call for each instance, as without tokens"
    assert [results[0], results[2], results[3]] == [[b"0 a", b"1 b"], [b"1 y"], [b"4 e"]]
    assert [answer.result for answer in results[1]] == [b"2 c", b"0 x", None, b"3 d"]  # type: ignore[attr-defined]
    assert [answer.result for answer in results[4]] == [b"5 f", b"6 g"]  # type: ignore[attr-defined]


def test_a_fence_settles_a_token_for_good() -> None:
    group = Group()
    session = group.open()
    assert group.one(FenceToken(session, 0, 0).encode()).verdict is Verdict.FENCED
    assert group.one(TokenValue(*session, 0, 0, 0, b"late").encode()).verdict is Verdict.FENCED
    assert group.one(FenceToken(session, 0, 0).encode()).verdict is Verdict.FENCED
    assert group.values == []
    group.one(TokenValue(*session, 1, 0, 0, b"first").encode())
    answer = group.one(FenceToken(session, 1, 0).encode())
    assert (answer.verdict, answer.result) == (Verdict.DONE, b"0 first")
    # The same within one instance, in either order.
    value, fence = TokenValue(*session, 2, 0, 0, b"x").encode(), FenceToken(session, 2, 0).encode()
    answers = group.apply([(SYSTEM, [value, fence])])[0]
    assert [answer.result for answer in answers] == [b"1 x", b"1 x"]  # type: ignore[attr-defined]
    value, fence = TokenValue(*session, 3, 0, 0, b"y").encode(), FenceToken(session, 3, 0).encode()
    answers = group.apply([(SYSTEM, [fence, value])])[0]
    assert [answer.verdict for answer in answers] == [Verdict.FENCED] * 2  # type: ignore[attr-defined]
    assert group.values == [b"first", b"x"]


def test_a_value_without_a_valid_session_is_not_applied() -> None:
    group = Group()
    session = group.open()
    strangers = [session._replace(instance=99), session._replace(place=1), session._replace(mark=8)]
    for stranger in strangers:
        for record in (
            TokenValue(*stranger, 0, 0, 0, b"x").encode(),
            FenceToken(stranger, 0, 0).encode(),
            CloseSession(stranger).encode(),
        ):
            assert group.one(record).verdict is Verdict.EXPIRED
    assert group.one(CloseSession(session).encode()).verdict is Verdict.CLOSED
    assert group.table.sessions.decided() == []
    assert group.one(TokenValue(*session, 0, 0, 0, b"x").encode()).verdict is Verdict.EXPIRED
    assert group.values == []


def test_sessions_opened_in_one_instance_have_different_ids() -> None:
    group = Group()
    answers = group.apply(
        [
            (SYSTEM, [OpenSession(7, 9).encode()]),
            (0, [b"x"]),
            (SYSTEM, [OpenSession(7, 9).encode(), OpenSession(7, 9).encode()]),
        ]
    )
    ids = [answer.session for run in (0, 2) for answer in answers[run]]  # type: ignore[attr-defined]
    assert ids == [SessionId(0, 0, 7), SessionId(0, 1, 7), SessionId(0, 2, 7)]


def test_a_session_expires_some_instances_after_its_last_use() -> None:
    group = Group()
    session = group.open(lifetime=10, at=100)
    assert group.one(TokenValue(*session, 0, 0, 0, b"a").encode(), at=110).verdict is Verdict.DONE
    assert group.one(TokenValue(*session, 0, 0, 0, b"a").encode(), at=120).verdict is Verdict.DONE, (
        "a repeated token is a use, too"
    )
    assert group.one(FenceToken(session, 1, 0).encode(), at=130).verdict is Verdict.FENCED
    assert group.one(TokenValue(*session, 2, 0, 0, b"b").encode(), at=141).verdict is Verdict.EXPIRED
    assert group.table.sessions.decided() == []
    assert group.values == [b"a"]


def test_acknowledged_tokens_are_forgotten_and_not_applied_again() -> None:
    group = Group()
    session = group.open()
    for seq in range(5):
        group.one(TokenValue(*session, seq, 0, 0, b"%d" % seq).encode())
    assert group.one(TokenValue(*session, 5, 4, 0, b"5").encode()).verdict is Verdict.DONE
    ((_, _, _, acked, kept),) = group.table.sessions.decided()
    assert (acked, sorted(kept)) == (4, [4, 5])
    assert group.one(TokenValue(*session, 3, 0, 0, b"3").encode()).verdict is Verdict.ACKNOWLEDGED
    assert group.one(FenceToken(session, 3, 3).encode()).verdict is Verdict.ACKNOWLEDGED
    assert group.one(TokenValue(*session, 4, 0, 0, b"4").encode()).result == b"4 4"
    # The same within one instance: the result comes after the token has been forgotten.
    answers = group.apply(
        [(SYSTEM, [TokenValue(*session, 6, 5, 0, b"6").encode(), TokenValue(*session, 7, 7, 0, b"7").encode()])]
    )[0]
    assert [answer.result for answer in answers] == [b"6 6", b"7 7"]  # type: ignore[attr-defined]
    ((_, _, _, acked, kept),) = group.table.sessions.decided()
    assert (acked, sorted(kept)) == (7, [7])
    assert group.values == [b"%d" % seq for seq in range(8)]


def test_a_session_keeps_a_limited_number_of_tokens() -> None:
    group = Group()
    session = group.open()
    assert group.one(TokenValue(*session, s.WINDOW - 1, 0, 0, b"in").encode()).verdict is Verdict.DONE
    assert group.one(TokenValue(*session, s.WINDOW, 0, 0, b"out").encode()).verdict is Verdict.FULL
    assert group.one(FenceToken(session, s.WINDOW, 0).encode()).verdict is Verdict.FULL
    assert group.one(TokenValue(*session, s.WINDOW, 1, 0, b"in again").encode()).verdict is Verdict.DONE
    assert group.values == [b"in", b"in again"]


def test_above_the_limits_the_least_recently_used_session_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s, "MAX_SESSIONS", 3)
    monkeypatch.setattr(s, "MAX_KEPT", 4)
    group = Group()
    a, b, c = group.open(), group.open(), group.open()
    group.one(TokenValue(*a, 0, 0, 0, b"a").encode())
    d = group.open()
    assert [id_ for id_, *_ in group.table.sessions.decided()] == [c, a, d]
    assert group.one(FenceToken(b, 0, 0).encode()).verdict is Verdict.EXPIRED
    group.one(TokenValue(*c, 0, 0, 0, b"c").encode())
    for seq in range(2):
        group.one(TokenValue(*d, seq, 0, 0, b"d").encode())
    assert [id_ for id_, *_ in group.table.sessions.decided()] == [a, c, d]
    group.one(TokenValue(*d, 2, 0, 0, b"d").encode())
    assert [id_ for id_, *_ in group.table.sessions.decided()] == [c, d]
    # A closed session makes room again.
    group.one(CloseSession(d).encode())
    group.apply([(SYSTEM, [TokenValue(*c, seq, 0, 0, b"c").encode() for seq in (1, 2, 3)])])
    assert [id_ for id_, *_ in group.table.sessions.decided()] == [c]


def test_acknowledged_tokens_and_closed_sessions_free_their_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s, "MAX_KEPT", 4)
    group = Group()
    idle, busy = group.open(), group.open()
    group.one(FenceToken(idle, 0, 0).encode())
    for seq in range(20):
        group.one(TokenValue(*busy, seq, max(seq - 1, 0), 0, b"x").encode())
    for _ in range(5):
        session = group.open()
        group.one(FenceToken(session, 0, 0).encode())
        group.one(CloseSession(session).encode())
    assert [id_ for id_, *_ in group.table.sessions.decided()] == [idle, busy]


def test_opening_a_session_removes_expired_ones() -> None:
    group = Group()
    group.open(lifetime=1, at=10)
    group.open(lifetime=100, at=11)
    late = group.open(at=50)
    assert [id_.instance for id_, *_ in group.table.sessions.decided()] == [11, 50]
    group.open(at=112)
    assert next(iter(group.table.sessions.decided()))[0] == late


class Odd(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> object:
        return {b"none": None, b"int": 5, b"text": "x", b"bytes": b"y", b"long": bytes(MAX_RESULT + 1)}[value]


def test_a_repeated_token_says_if_its_result_was_not_kept() -> None:
    group = Group()
    group.machines[0] = Odd()
    session = group.open()
    for seq, (value, kind) in enumerate({b"none": "NoneType", b"int": "int", b"text": "str"}.items()):
        first, again = (group.one(TokenValue(*session, seq, 0, 0, value).encode()) for _ in range(2))
        assert first.verdict is Verdict.NOT_KEPT
        assert first.detail.startswith(f"Odd returned a {kind}, ")
        assert (again.verdict, again.result) == (Verdict.NOT_KEPT, None)
    first, again = (group.one(TokenValue(*session, 5, 0, 0, b"long").encode()) for _ in range(2))
    assert first.result == bytes(MAX_RESULT + 1), "the first caller gets the result all the same"
    assert (again.verdict, again.result) == (Verdict.NOT_KEPT, None)
    assert group.one(FenceToken(session, 0, 0).encode()).verdict is Verdict.NOT_KEPT


def test_the_limits_and_the_snapshot_format_have_not_changed() -> None:
    assert (s.WINDOW, s.MAX_SESSIONS, s.MAX_KEPT, MAX_RESULT) == (4096, 16384, 131072, 4096), (
        "other limits lead to other decisions, so they need another format"
    )
    group = Group()
    opened = group.open(lifetime=9, at=2)
    group.apply([(SYSTEM, [TokenValue(*opened, 1, 1, 0, b"v").encode(), FenceToken(opened, 2, 0).encode()])], at=3)
    group.table.sessions.snapshot((out := io.BytesIO()).write)
    assert out.getvalue().hex() == (
        "01000000"
        "0200000000000000" "00000000" "07000000" "0900000000000000" "0300000000000000" "0100000000000000" "02000000"
        "0100000000000000" "03" "03000000" "302076"
        "0200000000000000" "05" "00000000"
    )  # fmt: skip


# ---- arbitrary records ----


ID = SessionId(0, 0, 7)
RECORDS = st.one_of(
    st.builds(OpenSession, st.just(7), st.integers(0, 20)),
    st.builds(TokenValue, *map(st.just, ID), st.integers(0, 3), st.integers(0, 3), st.integers(0, 1), st.just(b"v")),
    st.builds(FenceToken, st.just(ID), st.integers(0, 300), st.integers(0, 3)),
    st.builds(CloseSession, st.just(ID)),
).map(lambda record: record.encode())


@st.composite
def damaged_records(draw: st.DrawFn) -> bytes:
    """A record with some errors, or with none."""
    record = bytearray(draw(RECORDS))
    for _ in range(draw(st.integers(0, 3))):
        record[draw(st.integers(0, len(record) - 1))] = draw(st.integers(0, 255))
    cut = draw(st.integers(0, 3))
    return bytes(record[: len(record) - cut]) + draw(st.binary(max_size=3))


@given(st.lists(st.one_of(damaged_records(), st.binary(max_size=60)), max_size=30))
@settings(deadline=None)
def test_any_record_gets_the_same_answer_on_every_node(records: list[bytes]) -> None:
    """Only a record of a newer build raises an exception. An invalid one changes nothing, and reaches no state machine."""
    groups = [Group(0, 1), Group(0, 1)]
    for group in groups:
        assert group.open(lifetime=15) == ID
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
            # without a token.
            assert len(record) >= TokenValue.LAYOUT.size
            return
        assert answers[0] == answers[1]
        assert groups[0].table.sessions.decided() == groups[1].table.sessions.decided()
        if answers[0].verdict is Verdict.MALFORMED:
            assert state(groups[0].table) == before
            assert [len(machine.values) for machine in groups[0].machines.values()] == given_


@pytest.mark.parametrize(
    "record",
    [
        b"", b"\x01", b"\x01\x04\x00", b"\x02" + CloseSession(ID).encode()[1:], b"\x01\x05\0\0short",
        b"\x01\x02\x01\x00" + CloseSession(ID).encode()[4:], CloseSession(ID).encode()[:-1], CloseSession(ID).encode() + b"x",
        OpenSession(7, 0).encode(), OpenSession(7, s.MAX_LIFETIME + 1).encode(),
        FenceToken(ID, 1, 2).encode(),
        TokenValue(*ID, 1, 2, 0, b"x").encode(),
        TokenValue(*ID, 1, 1, SYSTEM, b"x").encode(), TokenValue(*ID, 1, 1, RESERVED, b"x").encode(),
    ],
)  # fmt: skip
def test_malformed_records_are_refused(record: bytes) -> None:
    group = Group()
    assert group.open() == ID
    before = group.table.sessions.decided()
    assert group.one(record).verdict is Verdict.MALFORMED
    assert group.table.sessions.decided() == before


# ---- against a model ----


class Model:
    """The rule in its own words: a token gets one outcome, and later answers do not differ from it."""

    def __init__(self) -> None:
        self.applied: dict[tuple[SessionId, int], bytes] = {}
        self.fenced: set[tuple[SessionId, int]] = set()
        self.gone: set[SessionId] = set()

    def check(self, kind: str, session: SessionId, seq: int, answer: Answer, given_: list[bytes], value: bytes) -> None:
        token = (session, seq)
        if session in self.gone:
            assert answer.verdict is Verdict.EXPIRED, "a session that is gone never returns"
        if given_:
            assert kind == "value"
            assert given_ == [value]
            assert token not in self.applied, "applied twice"
            assert token not in self.fenced, "applied after a fence"
            assert answer.verdict is Verdict.DONE
            self.applied[token] = answer.result or b""
        if answer.verdict is Verdict.DONE:
            assert answer.result == self.applied[token]
        elif answer.verdict is Verdict.FENCED:
            assert token not in self.applied
            self.fenced.add(token)
        elif answer.verdict in (Verdict.EXPIRED, Verdict.CLOSED):
            self.gone.add(session)
        else:
            assert answer.verdict in (Verdict.ACKNOWLEDGED, Verdict.FULL)


@given(st.data())
@settings(deadline=None, max_examples=150)
def test_each_token_is_settled_once_across_checkpoints_and_expiry(data: st.DataObject) -> None:
    group, model = Group(), Model()
    ids: list[SessionId] = []
    acked: dict[SessionId, int] = {}
    at = 0
    for _ in range(data.draw(st.integers(1, 40))):
        at += data.draw(st.sampled_from([1, 1, 1, 3, 12]))
        kind = data.draw(st.sampled_from(["open", "value", "value", "value", "fence", "close", "checkpoint"]))
        if kind == "checkpoint":
            before = state(group.table)
            group.table = copy(group.table)
            assert state(group.table) == before
            continue
        if kind == "open" or not ids:
            ids.append(group.open(lifetime=data.draw(st.sampled_from([2, 10, 1000])), at=at))
            acked[ids[-1]] = 0
            continue
        session = data.draw(st.sampled_from(ids))
        seq = data.draw(st.integers(0, 6))
        acked[session] = data.draw(st.integers(acked[session], max(acked[session], seq)))
        low = min(acked[session], seq)
        value = b"%d.%d" % (session.instance, seq)
        record = {
            "value": TokenValue(*session, seq, low, 0, value).encode(),
            "fence": FenceToken(session, seq, low).encode(),
            "close": CloseSession(session).encode(),
        }[kind]
        before_ = len(group.values)
        answer = group.one(record, at=at)
        model.check(kind, session, seq, answer, group.values[before_:], value)


@given(st.lists(st.tuples(RECORDS, st.booleans()), max_size=40))
@settings(deadline=None)
def test_decisions_do_not_depend_on_results(records: list[tuple[bytes, bool]]) -> None:
    """A node that does not call its state machine during a replay decides as the others do."""

    class Silent(Machine):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            return [None] * len(values)

    knows, replays = Group(0, 1), Group(0, 1)
    replays.machines = {0: Silent(), 1: Silent()}
    for group in (knows, replays):
        group.open(lifetime=15)
    for record, checkpoint in records:
        a, b = knows.one(record), replays.one(record)
        assert a.verdict == b.verdict or (a.verdict, b.verdict) == (Verdict.DONE, Verdict.NOT_KEPT)
        if checkpoint:
            replays.table = copy(replays.table)
        assert knows.table.sessions.decided() == replays.table.sessions.decided()


# ---- checkpoints ----


def filled() -> SystemMachine:
    group = Group()
    session = group.open(lifetime=9)
    group.open(lifetime=99)
    group.one(TokenValue(*session, 1, 1, 0, b"v").encode())
    group.one(FenceToken(session, 2, 0).encode())
    return group.table


@pytest.mark.parametrize("size", range(1, len(state(filled()))))
def test_a_truncated_snapshot_is_refused_and_changes_nothing(size: int) -> None:
    table = Group().table
    table.restore(io.BytesIO(state(filled())))
    before = state(table)
    with pytest.raises(ValueError, match="end early"):
        table.restore(io.BytesIO(state(filled())[:size]))
    assert state(table) == before


def test_a_snapshot_of_an_unknown_format_is_refused() -> None:
    data = bytearray(state(filled()))
    data[0] = 4
    with pytest.raises(ValueError, match="has format 4; this release knows 3"):
        system().restore(io.BytesIO(data))
    data = bytearray(state(filled()))
    data[data.rindex(b"[") - 4 - 4 - 13 - 16 + 8] = (
        9  # a verdict; its result, a token, the parts and the checksums follow
    )
    with pytest.raises(ValueError, match="a token of kind 9"):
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


def test_a_checkpoint_shows_whether_it_has_a_session_table(tmp_path: Path) -> None:
    """An empty table has an entry, too."""
    folder = DataDir(str(tmp_path))
    store = CheckpointStore(folder.files())
    for instance, table in ((5, filled()), (9, system()), (12, None)):
        machines = {0: Saved()} if table is None else {0: Saved(), SYSTEM: table}
        with Writing(store, Cut(instance, 1, bytes(16), b""), tmp_path / "work") as writing:
            writing.take(machines)
            writing.commit()
    without, empty, full = store.list()
    assert [entry.machine for entry in full.entries] == [0, SYSTEM]
    assert [entry.machine for entry in empty.entries] == [0, SYSTEM]
    table = system()
    restore_machines(store, full, {0: Saved(), SYSTEM: table}, tmp_path / "work")
    assert state(table) == state(filled())
    restore_machines(store, empty, {0: Saved(), SYSTEM: table}, tmp_path / "work")
    assert table.sessions.decided() == []
    restore_machines(store, full, {0: Saved(), SYSTEM: table}, tmp_path / "work")
    with pytest.raises(paxos.ConfigError, match="has no stream"):
        restore_machines(store, without, {0: Saved(), SYSTEM: table}, tmp_path / "work")
    folder.close()


@pytest.mark.parametrize("id_", [RESERVED, SYSTEM])
def test_state_machine_ids_of_the_library_are_reserved(id_: int) -> None:
    with pytest.raises(paxos.ConfigError, match=f"has the id {id_}; ids from 4294967040 on belong to the library"):
        make_machines({0: Machine, id_: Machine})


# ---- tokens ----


def test_a_token_can_be_stored_as_text() -> None:
    session = paxos.Session(SessionId(0x1234, 5, 0xBEEF), 100)
    tokens = [session.token() for _ in range(3)]
    session.acknowledge(tokens[0])
    tokens.append(session.token())
    assert str(tokens[3]) == "1234-5-beef-3-1"
    for token in tokens:
        again = paxos.Token.parse(str(token))
        assert (again, again.acked) == (token, token.acked)
    assert len(set(tokens)) == 4
    wrong = "1-2-3-4 1-2-3-4-5-6 g-0-0-0-0 0-0-0-1-2 -1-0-0-0-0 0-0-0-10000000000000000-0 0-0-100000000-0-0"
    for text in ("", *wrong.split()):
        with pytest.raises(paxos.ConfigError, match="token"):
            paxos.Token.parse(text)


def test_a_session_acknowledges_in_order_and_limits_open_tokens() -> None:
    session = paxos.Session(ID, 100)
    tokens = [session.token() for _ in range(s.WINDOW)]
    with pytest.raises(paxos.Overloaded, match=r"acknowledge\(\)"):
        session.token()
    session.acknowledge(tokens[1])
    with pytest.raises(paxos.Overloaded):
        session.token()
    session.acknowledge(tokens[0])
    assert session.token().acked == 2
    for token in tokens:
        session.acknowledge(token)
    assert session.token().acked == s.WINDOW
    with pytest.raises(paxos.ConfigError, match="belongs to another session"):
        session.acknowledge(paxos.Token(ID._replace(mark=1), 0))


@pytest.mark.parametrize(
    ("instance", "seq"), [((1 << 16) - 2,) * 2, ((1 << 32) - 2,) * 2, ((1 << 56) - 99, (1 << 64) - 9)]
)
def test_sessions_do_not_depend_on_their_first_numbers(instance: int, seq: int) -> None:
    def life(at: int, seq: int) -> list[object]:
        group = Group()
        session = group.open(50, at=at)
        found: list[object] = []
        for number in range(8):
            # Each token is used twice. The second copy arrives at a node that has restored a checkpoint.
            for _ in range(2):
                found.append(group.one(TokenValue(*session, seq + number, seq + number // 2, 0, b"v").encode()))
                group.table = copy(group.table)
        found += [
            group.one(FenceToken(session, seq, seq).encode()),
            group.one(FenceToken(session, seq + 7, seq).encode(), at=at + 80),
        ]
        return [
            *found,
            [(id_.instance - at, used - at, acked - seq) for id_, _, used, acked, _ in group.table.sessions.decided()],
        ]

    assert life(instance, seq) == life(100, 0)
