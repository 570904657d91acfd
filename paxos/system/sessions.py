"""The table of sessions. A proposal with a token is applied once, even if it is proposed several times (rule 18).

The table is a part of the system state machine. A record opens a session, proposes a value with a token, fences a token, or
closes a session. After a token is fenced, no value with this token can be applied any more.

The effect of a record depends only on this record, the earlier records, and their instances. So the effect is the same
on every node. For this reason sessions expire after a number of instances, and not after a time. The limits below are
part of the format, because all nodes must use the same limits.

The tables of two nodes may differ in one point only: one node may know the *result* of a token, and the other may not.
This happens because some state machines store their state themselves. After a restart, such a state machine does not
apply old instances again, so its node does not learn the old results. No decision depends on a result.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from paxos.machine.statemachine import RESERVED, StateMachine
from paxos.system.answers import (
    ACKNOWLEDGED,
    CLOSED,
    EXPIRED,
    FENCED,
    FULL,
    MALFORMED,
    MAX_RESULT,
    NOT_KEPT,
    Answer,
    Given,
    Step,
    Verdict,
)
from paxos.system.records import FenceToken, SessionId, TokenValue

__all__ = ["MAX_LIFETIME", "WINDOW", "SessionTable"]

#: One session can have at most this many tokens that are not acknowledged yet. Further tokens are refused.
WINDOW: Final = 4096
#: The maximum number of sessions, and the maximum number of tokens in all sessions together. Above one of these limits,
#: the least recently used session is dropped.
MAX_SESSIONS: Final = 1 << 14
MAX_KEPT: Final = 1 << 17
MAX_LIFETIME: Final = 1 << 62  # instances

_COUNT: Final = struct.Struct("<I")
_SESSION: Final = struct.Struct("<QIIQQQI")  # id, lifetime, used, acked, number of kept tokens
_KEPT: Final = struct.Struct("<QBI")  # seq, verdict, size of the result


@dataclass(slots=True)
class _Session:
    """A session in the table. ``kept`` maps the number of each token to its outcome: a result, FENCED or NOT_KEPT.

    Tokens below ``acked`` are acknowledged, so their outcomes are dropped.
    """

    lifetime: int
    used: int
    acked: int = 0
    kept: dict[int, bytes | Verdict | Given] = field(default_factory=dict)

    def keep(self, seq: int, result: object, machine: StateMachine) -> Answer:
        """Stores the result of a token, and returns the answer for the caller."""
        if seq in self.kept:  # else a later record of the same instance has acknowledged the token
            self.kept[seq] = result if isinstance(result, bytes) and len(result) <= MAX_RESULT else Verdict.NOT_KEPT
        if isinstance(result, bytes):
            return Answer(Verdict.DONE, result)
        what = f"{type(machine).__name__} returned a {type(result).__name__}"
        return Answer(Verdict.NOT_KEPT, detail=f"{what}, but only results of type bytes are kept")


class SessionTable:
    """All sessions of a group. Use it on the applying thread only."""

    def __init__(self) -> None:
        self._sessions: OrderedDict[SessionId, _Session] = OrderedDict()  # the least recently used session is first
        self._kept = 0  # number of kept tokens in all sessions together

    def decided(self) -> list[tuple[SessionId, int, int, int, dict[int, bool]]]:
        """Returns the part of the table that is equal on all nodes at the same instance. This is for tests.

        There is a tuple for each session: id, lifetime, instance of the last use, and ``acked``. The last item tells
        for each kept token whether it is fenced.
        """
        return [
            (id_, s.lifetime, s.used, s.acked, {seq: s.kept[seq] is Verdict.FENCED for seq in sorted(s.kept)})
            for id_, s in self._sessions.items()
        ]

    def take_value(self, instance: int, record: TokenValue, step: Step) -> Answer | Given:
        """Gives the value to its state machine, unless the token has an outcome already."""
        if record.acked > record.seq or record.machine >= RESERVED:
            return MALFORMED
        found = self._find(instance, record.session, record.seq, record.acked)
        if not isinstance(found, _Session):
            return found
        given = found.kept[record.seq] = step.give(record.machine, record.value, partial(found.keep, record.seq))
        self._count_token()
        return given

    def fence(self, instance: int, record: FenceToken) -> Answer | Given:
        """Returns the outcome of a token. Fences the token if it has no outcome yet."""
        if not 0 <= record.acked <= record.seq < 1 << 64:
            return MALFORMED
        found = self._find(instance, record.session, record.seq, record.acked)
        if not isinstance(found, _Session):
            return found
        found.kept[record.seq] = Verdict.FENCED
        self._count_token()
        return FENCED

    def close(self, instance: int, id_: SessionId) -> Answer:
        """Closes a session."""
        if self._use(instance, id_) is None:
            return EXPIRED
        self._drop(id_)
        return CLOSED

    def open(self, id_: SessionId, lifetime: int) -> Answer:
        """Opens a session. ``lifetime`` is a number of instances."""
        if not 0 < lifetime <= MAX_LIFETIME:
            return MALFORMED
        self._sessions[id_] = _Session(lifetime, id_.instance)
        # Expired sessions count towards the limit until they are dropped. All nodes drop them at the same records, so
        # the tables of all nodes stay equal.
        while len(self._sessions) > MAX_SESSIONS or self._oldest_has_expired(id_.instance):
            self._drop(next(iter(self._sessions)))
        return Answer(Verdict.OPENED, session=id_)

    def _oldest_has_expired(self, instance: int) -> bool:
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

    def _count_token(self) -> None:
        """Counts one more token. If there are too many tokens, drops the least recently used sessions.

        The session of the new token is the most recently used one, so it is never dropped.
        """
        self._kept += 1
        while self._kept > MAX_KEPT:
            self._drop(next(iter(self._sessions)))

    def _drop(self, id_: SessionId) -> None:
        self._kept -= len(self._sessions.pop(id_).kept)

    # -- checkpoints

    def snapshot(self, write: Callable[[bytes], object]) -> None:
        """Writes the table to a checkpoint."""
        write(_COUNT.pack(len(self._sessions)))
        for id_, session in self._sessions.items():
            part = [_SESSION.pack(*id_, session.lifetime, session.used, session.acked, len(session.kept))]
            for seq, kept in sorted(session.kept.items()):
                verdict = kept if isinstance(kept, Verdict) else Verdict.DONE
                result = kept if isinstance(kept, bytes) else b""
                part.append(_KEPT.pack(seq, verdict, len(result)) + result)
            write(b"".join(part))

    @classmethod
    def restored(cls, take: Callable[[int], bytes]) -> SessionTable:
        """Reads a table. ``take(size)`` returns the next bytes. Raises ValueError if the data is not valid."""
        table = cls()
        (count,) = _COUNT.unpack(take(_COUNT.size))
        for _ in range(count):
            where, index, mark, lifetime, used, acked, tokens = _SESSION.unpack(take(_SESSION.size))
            session = table._sessions[SessionId(where, index, mark)] = _Session(lifetime, used, acked)
            for _ in range(tokens):
                seq, verdict, size = _KEPT.unpack(take(_KEPT.size))
                if size > MAX_RESULT or verdict not in (Verdict.DONE, Verdict.NOT_KEPT, Verdict.FENCED):
                    raise ValueError(f"the sessions in the checkpoint have a token of kind {verdict} and {size} bytes")
                result = take(size) if size else b""
                session.kept[seq] = result if verdict == Verdict.DONE else Verdict(verdict)
            table._kept += len(session.kept)
        return table
