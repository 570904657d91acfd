"""The table of sessions. A proposal with a token is applied once, even if it is proposed several times (rule 18).

The table is a hidden state machine of the group. Its records are values for the reserved id ``SESSIONS``. A record
opens a session, proposes a value with a token, fences a token, or closes a session. After a token is fenced, no value
with this token can be applied any more.

The effect of a record depends only on this record, the earlier records, and their instances. So the effect is the same
on every node. For this reason sessions expire after a number of instances, and not after a time. The limits below are
part of the format, because all nodes must use the same limits.

``SessionTable.unwrap`` extracts the values for the state machines from an instance, and keeps their order.
``Step.wrap`` converts the results of the state machines into answers. Nodes and mirrors use the same two methods.

The tables of two nodes may differ in one point only: one node may know the *result* of a token, and the other may not.
This happens because some state machines store their state themselves. After a restart, such a state machine does not
apply old instances again, so its node does not learn the old results. No decision depends on a result.

Records are little-endian and have the format below. This release and all later releases refuse other records. A new
format needs another reserved id. A node that does not know the new id stops applying.

    format u8 = 1, kind u8, zero u16, and then
    OPEN    mark u32, lifetime u64
    CLOSE   session (instance u64, index u32, mark u32)
    FENCE   session, seq u64, acked u64
    VALUE   session, seq u64, acked u64, machine u32, value
    PART, JOIN: a part of a large value, and the record that joins the parts; see :mod:`paxos.system.parts`
"""

from __future__ import annotations

import enum
import struct
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from paxos.machine.statemachine import RESERVED, SnapshotReader, SnapshotWriter, StateMachine, read_exactly
from paxos.system.parts import JOIN, JOIN_HEAD, PART, PART_HEAD, PartTable, joined_for

__all__ = [
    "AGREED",
    "MAX_LIFETIME",
    "SESSIONS",
    "VALUE_HEAD",
    "WINDOW",
    "Answer",
    "Given",
    "SessionId",
    "SessionTable",
    "Step",
    "Verdict",
    "fence_instead",
    "pack_close",
    "pack_fence",
    "pack_open",
    "pack_value",
]

SESSIONS: Final = 0xFFFF_FFFF
#: The id for records of format 2; see :mod:`paxos.system.agreed`.
AGREED: Final = 0xFFFF_FFFC

#: One session can have at most this many tokens that are not acknowledged yet. Further tokens are refused.
WINDOW: Final = 4096
#: The maximum number of sessions, and the maximum number of tokens in all sessions together. Above one of these limits,
#: the least recently used session is dropped.
MAX_SESSIONS: Final = 1 << 14
MAX_KEPT: Final = 1 << 17
#: The size in bytes of the longest result that is kept.
MAX_RESULT: Final = 4096
MAX_LIFETIME: Final = 1 << 62  # instances

FORMAT: Final = 1
OPEN, CLOSE, FENCE, VALUE = 1, 2, 3, 4
_OPEN: Final = struct.Struct("<BBHIQ")
_CLOSE: Final = struct.Struct("<BBHQII")
_FENCE: Final = struct.Struct("<BBHQIIQQ")
_VALUE: Final = struct.Struct("<BBHQIIQQI")
VALUE_HEAD: Final = _VALUE.size

VERSION: Final = 1  # version of the snapshot format
WITH_PARTS: Final = 2  # version of a snapshot that ends with parts of large values
_TABLE: Final = struct.Struct("<II")  # version, sessions
_SESSION: Final = struct.Struct("<QIIQQQI")  # id, lifetime, used, acked, number of kept tokens
_KEPT: Final = struct.Struct("<QBI")  # seq, verdict, size of the result


class SessionId(NamedTuple):
    """The id of a session. It says where in the log the session was opened, so no two sessions have the same id."""

    instance: int
    place: int
    """The index of the record that opened the session, among the session records of this instance."""
    mark: int
    """A part of the cluster's signature, so that a token is not valid in another cluster."""


class Verdict(enum.IntEnum):
    """The outcome of a record."""

    OPENED = 1
    CLOSED = 2
    DONE = 3
    """The value was applied, now or by an earlier copy of the record. The result is known."""
    NOT_KEPT = 4
    """The value was applied, but the result is not known."""
    FENCED = 5
    """The value was not applied, and it never will be."""
    EXPIRED = 6
    """The session does not exist, or has expired. The value was not applied now, but an earlier copy may have been."""
    ACKNOWLEDGED = 7
    """The client has acknowledged the token, so its outcome is not kept any more. The value was not applied now."""
    FULL = 8
    """The session has too many tokens that are not acknowledged. No copy of the value was applied."""
    MALFORMED = 9
    """The record is not valid. Nothing was applied."""
    TAKEN = 10
    """The part of a large value waits for the other parts."""
    LOST = 11
    """Parts of the large value are missing. It was not applied, and never will be."""
    OTHER_VALUE = 12
    """The key belongs to another value. Nothing was applied."""
    TOO_EARLY = 13
    """The value with a key needs a later version of the rules. Nothing was applied."""


@dataclass(frozen=True, slots=True)
class Answer:
    """What the caller that proposed a record gets as the result."""

    verdict: Verdict
    result: Any = None
    session: SessionId | None = None
    detail: str = ""


CLOSED: Final = Answer(Verdict.CLOSED)
FENCED: Final = Answer(Verdict.FENCED)
EXPIRED: Final = Answer(Verdict.EXPIRED)
ACKNOWLEDGED: Final = Answer(Verdict.ACKNOWLEDGED)
FULL: Final = Answer(Verdict.FULL)
MALFORMED: Final = Answer(Verdict.MALFORMED)
TAKEN: Final = Answer(Verdict.TAKEN)
LOST: Final = Answer(Verdict.LOST)
NOT_KEPT: Final = Answer(
    Verdict.NOT_KEPT, detail="the result was too long, or not of type bytes, or only other nodes know it"
)


def pack_open(mark: int, lifetime: int) -> bytes:
    return _OPEN.pack(FORMAT, OPEN, 0, mark, lifetime)


def pack_close(session: SessionId) -> bytes:
    return _CLOSE.pack(FORMAT, CLOSE, 0, *session)


def pack_fence(session: SessionId, seq: int, acked: int) -> bytes:
    return _FENCE.pack(FORMAT, FENCE, 0, *session, seq, acked)


def pack_value(session: SessionId, seq: int, acked: int, machine: int, value: bytes) -> bytes:
    return _VALUE.pack(FORMAT, VALUE, 0, *session, seq, acked, machine) + value


def fence_instead(record: bytes) -> bytes:
    """Returns a record that applies nothing. If the value in ``record`` has a token, the new record fences the token, so
    that the value is never applied."""
    if record[1] == JOIN:
        if joined_for(record) != SESSIONS:
            return b""
        record = record[JOIN_HEAD:]  # a large value with a token begins in its JOIN record
    _, _, _, where, at, mark, seq, acked, _ = _VALUE.unpack_from(record)
    return pack_fence(SessionId(where, at, mark), seq, acked)


@dataclass(slots=True)
class Given:
    """A value from a record, which a state machine must apply next.

    Later records with the same token in the same instance get the same answer. A large value without a token has no
    session, and its answer is the result itself.
    """

    session: _Session | None
    seq: int
    machine: int
    run: int
    place: int
    answer: object = NOT_KEPT
    keep: Callable[[object], Answer] | None = None
    """For a value with a key: stores the result, and returns the answer."""


@dataclass(slots=True)
class _Session:
    """A session in the table. ``kept`` maps the number of each token to its outcome: a result, FENCED or NOT_KEPT.

    Tokens below ``acked`` are acknowledged, so their outcomes are dropped.
    """

    lifetime: int
    used: int
    acked: int = 0
    kept: dict[int, bytes | Verdict | Given] = field(default_factory=dict)


class Step:
    """The values that the state machines must apply for an instance with session records.

    The object also remembers which record gets which result as its answer.
    """

    __slots__ = ("_given", "_own", "_places", "runs")

    def __init__(self) -> None:
        #: The values to apply, as (state machine, values), like the runs that the engine delivers.
        self.runs: list[tuple[int, list[bytes]]] = []
        self._places: list[int | list[Answer | Given]] = []
        self._given: list[Given] = []
        self._own = False  # whether the newest entry of `runs` has only values with tokens

    @classmethod
    def of(cls, runs: Sequence[tuple[int, list[bytes]]]) -> Step:
        """Returns the step for an instance without session records."""
        step = cls()
        for machine, values in runs:
            step._as_it_is(machine, values)
        return step

    def place(self, machine: int, index: int) -> int:
        """Returns the index in the whole instance of a value. ``index`` counts only the values for ``machine``."""
        run = -1
        for run, (id_, values) in enumerate(self.runs):  # noqa: B007
            if id_ == machine and index < len(values):
                break
            index -= len(values) if id_ == machine else 0
        place = 0
        for at in self._places:
            if at == run:
                return place + index
            if isinstance(at, int):
                place += len(self.runs[at][1])
                continue
            for answer in at:
                if isinstance(answer, Given) and (answer.run, answer.place) == (run, index):
                    return place
                place += 1
        raise LookupError(f"state machine {machine} has no value {index} in this instance")

    def _as_it_is(self, machine: int, values: list[bytes]) -> None:
        self._places.append(len(self.runs))
        self.runs.append((machine, values))
        self._own = False

    def give(self, session: _Session | None, seq: int, machine: int, value: bytes) -> Given:
        if not self._own or self.runs[-1][0] != machine:
            self.runs.append((machine, []))
            self._own = True
        values = self.runs[-1][1]
        given = Given(session, seq, machine, len(self.runs) - 1, len(values))
        self._given.append(given)
        values.append(value)
        return given

    def wrap(self, results: Sequence[Sequence[object]], machines: Mapping[int, StateMachine]) -> list[Sequence[object]]:
        """Converts ``results``, the results for ``self.runs``, into results for the original runs of the instance."""
        for given in self._given:
            result = results[given.run][given.place]
            if given.session is None:
                given.answer = result if given.keep is None else given.keep(result)
                continue
            kept: bytes | Verdict = Verdict.NOT_KEPT
            if isinstance(result, bytes):
                given.answer = Answer(Verdict.DONE, result)
                if len(result) <= MAX_RESULT:
                    kept = result
            else:
                what = f"{type(machines[given.machine]).__name__} returned a {type(result).__name__}"
                given.answer = Answer(Verdict.NOT_KEPT, detail=f"{what}, but only results of type bytes are kept")
            if given.session.kept.get(given.seq) is given:
                given.session.kept[given.seq] = kept
        return [
            results[place]
            if isinstance(place, int)
            else [each.answer if isinstance(each, Given) else each for each in place]
            for place in self._places
        ]


#: Takes the records for AGREED that are no records of sessions.
Others = Callable[[bytes, Step], Answer | Given]


class SessionTable(StateMachine):
    """All sessions of a group. Use it on the applying thread only."""

    def __init__(self) -> None:
        self._sessions: OrderedDict[SessionId, _Session] = OrderedDict()  # the least recently used session is first
        self._kept = 0  # number of kept tokens in all sessions together
        self.parts = PartTable()

    def decided(self) -> list[tuple[SessionId, int, int, int, dict[int, bool]]]:
        """Returns the part of the table that is equal on all nodes at the same instance. This is for tests.

        There is a tuple for each session: id, lifetime, instance of the last use, and ``acked``. The last item tells
        for each kept token whether it is fenced.
        """
        return [
            (id_, s.lifetime, s.used, s.acked, {seq: s.kept[seq] is Verdict.FENCED for seq in sorted(s.kept)})
            for id_, s in self._sessions.items()
        ]

    def unwrap(self, instance: int, runs: Sequence[tuple[int, list[bytes]]], others: Others | None = None) -> Step:
        """Extracts the values for the state machines from an instance. No record for SESSIONS makes it raise an error."""
        step = Step()
        index = 0
        self.parts.expire(instance)
        for id_, values in runs:
            if id_ != SESSIONS and id_ != AGREED:
                step._as_it_is(id_, values)
                continue
            answers: list[Answer | Given] = []
            for record in values:
                answers.append(self._take(instance, index, record, step, others if id_ == AGREED else None))
                index += 1
            step._places.append(answers)
        return step

    def _take(self, instance: int, index: int, record: bytes, step: Step, others: Others | None) -> Answer | Given:
        if len(record) < 4 or record[0] != FORMAT or record[2] or record[3]:
            return MALFORMED
        kind, size = record[1], len(record)
        if kind == VALUE and size >= VALUE_HEAD:
            *_, where, at, mark, seq, acked, machine = _VALUE.unpack_from(record)
            if acked > seq or machine >= RESERVED:
                return MALFORMED
            found = self._find(instance, SessionId(where, at, mark), seq, acked)
            if not isinstance(found, _Session):
                return found
            given = found.kept[seq] = step.give(found, seq, machine, record[VALUE_HEAD:])
            self._keep()
            return given
        if kind == FENCE and size == _FENCE.size:
            *_, where, at, mark, seq, acked = _FENCE.unpack(record)
            if acked > seq:
                return MALFORMED
            found = self._find(instance, SessionId(where, at, mark), seq, acked)
            if not isinstance(found, _Session):
                return found
            found.kept[seq] = Verdict.FENCED
            self._keep()
            return FENCED
        if kind == OPEN and size == _OPEN.size:
            *_, mark, lifetime = _OPEN.unpack(record)
            return self._open(instance, SessionId(instance, index, mark), lifetime)
        if kind == CLOSE and size == _CLOSE.size:
            id_ = SessionId(*_CLOSE.unpack(record)[3:])
            if self._use(instance, id_) is None:
                return EXPIRED
            self._drop(id_)
            return CLOSED
        if kind == PART and size > PART_HEAD:
            return TAKEN if self.parts.add(instance, record) else LOST
        if kind == JOIN and size > JOIN_HEAD:
            whole = self.parts.join(record)
            if whole is None:
                return LOST
            if whole.machine == SESSIONS or (whole.machine == AGREED and others is not None):
                return self._take(instance, index, whole.value, step, others)
            return step.give(None, 0, whole.machine, whole.value) if whole.machine < RESERVED else MALFORMED
        return MALFORMED if others is None else others(record, step)

    def _open(self, instance: int, id_: SessionId, lifetime: int) -> Answer:
        if not 0 < lifetime <= MAX_LIFETIME:
            return MALFORMED
        self._sessions[id_] = _Session(lifetime, instance)
        # Expired sessions count towards the limit until they are dropped. All nodes drop them at the same records, so
        # the tables of all nodes stay equal.
        while len(self._sessions) > MAX_SESSIONS or self._over(instance):
            self._drop(next(iter(self._sessions)))
        return Answer(Verdict.OPENED, session=id_)

    def _over(self, instance: int) -> bool:
        """Whether the least recently used session has expired."""
        oldest = next(iter(self._sessions.values()))
        return instance - oldest.used > oldest.lifetime

    def _use(self, instance: int, id_: SessionId) -> _Session | None:
        """Returns a session and marks it as used now. Returns None if the session does not exist or has expired."""
        session = self._sessions.get(id_)
        if session is None:
            return None
        if instance - session.used > session.lifetime:
            self._drop(id_)
            return None
        session.used = instance
        self._sessions.move_to_end(id_)
        return session

    def _find(self, instance: int, id_: SessionId, seq: int, acked: int) -> _Session | Answer | Given:
        """Returns the session if the token has no outcome yet. Otherwise returns the answer for the caller."""
        session = self._use(instance, id_)
        if session is None:
            return EXPIRED
        if acked > session.acked:
            for each in range(session.acked, min(acked, session.acked + WINDOW)):
                self._kept -= session.kept.pop(each, None) is not None
            session.acked = acked
        if seq < session.acked:
            return ACKNOWLEDGED
        if seq - session.acked >= WINDOW:
            return FULL
        kept = session.kept.get(seq)
        if kept is None:
            return session
        if isinstance(kept, bytes):
            return Answer(Verdict.DONE, kept)
        if isinstance(kept, Given):
            return kept
        return FENCED if kept is Verdict.FENCED else NOT_KEPT

    def _keep(self) -> None:
        """Counts one more token. If there are too many tokens, drops the least recently used sessions.

        The session of the new token is the most recently used one, so it is never dropped.
        """
        self._kept += 1
        while self._kept > MAX_KEPT:
            self._drop(next(iter(self._sessions)))

    def _drop(self, id_: SessionId) -> None:
        self._kept -= len(self._sessions.pop(id_).kept)

    # -- checkpoints

    def snapshot(self, writer: SnapshotWriter) -> None:
        writer.write(_TABLE.pack(WITH_PARTS if self.parts else VERSION, len(self._sessions)))
        for id_, session in self._sessions.items():
            part = [_SESSION.pack(*id_, session.lifetime, session.used, session.acked, len(session.kept))]
            for seq, kept in sorted(session.kept.items()):
                verdict = kept if isinstance(kept, Verdict) else Verdict.DONE
                result = kept if isinstance(kept, bytes) else b""
                part.append(_KEPT.pack(seq, verdict, len(result)) + result)
            writer.write(b"".join(part))
        if self.parts:
            self.parts.snapshot(writer.write)

    def restore(self, reader: SnapshotReader) -> None:
        """Restores the table. Raises ValueError if the data is not valid, and then leaves the table unchanged."""

        def take(size: int) -> bytes:
            return read_exactly(reader, size, "the sessions")

        version, count = _TABLE.unpack(take(_TABLE.size))
        if version not in (VERSION, WITH_PARTS):
            raise ValueError(f"the sessions in the checkpoint have format {version}; this release knows {WITH_PARTS}")
        sessions: OrderedDict[SessionId, _Session] = OrderedDict()
        total = 0
        for _ in range(count):
            where, index, mark, lifetime, used, acked, tokens = _SESSION.unpack(take(_SESSION.size))
            session = sessions[SessionId(where, index, mark)] = _Session(lifetime, used, acked)
            for _ in range(tokens):
                seq, verdict, size = _KEPT.unpack(take(_KEPT.size))
                if size > MAX_RESULT or verdict not in (Verdict.DONE, Verdict.NOT_KEPT, Verdict.FENCED):
                    raise ValueError(f"the sessions in the checkpoint have a token of kind {verdict} and {size} bytes")
                result = take(size) if size else b""
                session.kept[seq] = result if verdict == Verdict.DONE else Verdict(verdict)
            total += len(session.kept)
        self.parts = PartTable.restored(take) if version == WITH_PARTS else PartTable()
        self._sessions, self._kept = sessions, total
