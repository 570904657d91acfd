"""The client's side of sessions: tokens and outcomes. The table of sessions is in :mod:`paxos.system.sessions`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from paxos.errors import (
    ConfigError,
    Fenced,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PaxosError,
    Refused,
    ResultNotKept,
    SessionExpired,
    ValueTooLarge,
)
from paxos.system.answers import Answer, Verdict
from paxos.system.records import CloseSession, FenceToken, OpenSession, SessionId, TokenValue
from paxos.system.sessions import MAX_LIFETIME, WINDOW
from paxos.tasks.completion import Completion

if TYPE_CHECKING:  # clients use this module, too, and must not load the engine
    from paxos.group.proposals import Proposals

__all__ = ["LIFETIME", "Outcome", "Session", "Token", "close_session", "open_session", "outcome", "propose"]

#: The default lifetime of a session. A session expires when it has not been used for this many instances.
LIFETIME: Final = 10_000_000
#: The bytes that a token adds to a value.
VALUE_HEAD: Final = TokenValue.LAYOUT.size


@dataclass(frozen=True, slots=True)
class Token:
    """Identifies one proposal, which is applied once even if it is proposed several times with this token.

    A client can store ``str(token)`` and read it with :meth:`parse` after a restart.
    """

    session: SessionId
    seq: int
    """The number of the token within its session, from 0 on."""
    acked: int = field(default=0, compare=False)
    """All tokens of the session below this number were acknowledged when this token was made."""

    def __post_init__(self) -> None:
        where, index, mark = self.session
        wide, narrow = range(1 << 64), range(1 << 32)
        if where not in wide or index not in narrow or mark not in narrow or not 0 <= self.acked <= self.seq in wide:
            raise ConfigError(f"not a valid token: {self}")

    def __str__(self) -> str:
        where, index, mark = self.session
        return f"{where:x}-{index:x}-{mark:x}-{self.seq:x}-{self.acked:x}"

    @classmethod
    def parse(cls, text: str) -> Token:
        """Converts the text from ``str(token)`` into a token. Raises ConfigError if the text is no token."""
        try:
            where, index, mark, seq, acked = (int(part, 16) for part in text.split("-"))
        except ValueError as error:
            raise ConfigError(f"{text!r} is not a token") from error
        return cls(SessionId(where, index, mark), seq, acked)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final outcome of a proposal. Copies of the proposal that are still under way cannot change it."""

    applied: bool
    """True: the proposal was applied exactly once. False: it was not applied, and it never will be."""
    result: bytes | None
    """The value that ``apply`` returned. It is None if the proposal was not applied.

    The result of a typed command is encoded. To get it decoded after ``abandon``, repeat ``execute`` with the key.
    It is also None if the result is not known, for one of these reasons:

    - The result had more than 4096 bytes.
    - The result was not of type ``bytes``.
    - The result of a key has made room for newer results.
    - The state machine stores its state itself, and the node was restarted after the proposal was applied.
    """


class Session:
    """A client's registration with the cluster. The client gets its tokens from this object.

    The cluster keeps the outcome of a token until the client acknowledges the token. A session can have at most 4,096
    tokens that are not acknowledged. The methods may be called on any thread, and never wait.
    """

    def __init__(self, id_: SessionId, lifetime: int) -> None:
        self.id = id_
        self.lifetime = lifetime
        """The session expires when it has not been used for this many instances."""
        self._lock = threading.Lock()
        self._next = 0
        self._acked = 0
        self._open: set[int] = set()

    def token(self) -> Token:
        """Returns a new token. Raises Overloaded if too many tokens are not acknowledged yet."""
        with self._lock:
            if self._next - self._acked >= WINDOW:
                raise Overloaded(
                    f"the session has given out {WINDOW} tokens since number {self._acked}, which is not acknowledged "
                    "yet. This is the limit: call acknowledge() for the tokens whose outcome you know"
                )
            token = Token(self.id, self._next, self._acked)
            self._open.add(self._next)
            self._next += 1
            return token

    def acknowledge(self, token: Token) -> None:
        """Allows the cluster to forget the outcome of a token. Call this when you do not need the outcome any more.

        The cluster learns of the acknowledgement from the next proposal with a new token. Raises ConfigError if the
        token belongs to another session.
        """
        if token.session != self.id:
            raise ConfigError(f"token {token} belongs to another session")
        with self._lock:
            self._open.discard(token.seq)
            while self._acked < self._next and self._acked not in self._open:
                self._acked += 1


@dataclass(slots=True)
class _Settling:
    """A completion that receives an answer of the session table, and converts it into a result or an error."""

    _completion: Completion
    _what: str
    _meaning: Callable[[Answer], object]

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, answer: Answer, /) -> None:
        try:
            result = self._meaning(answer)
        except LookupError:
            kind, text = ERRORS.get(answer.verdict, (OutcomeUnknown, f"a bug, please report it: {answer}"))
            self._completion.set_exception(kind(f"{self._what}: {text}{answer.detail}"))
        else:
            self._completion.set_result(result)

    def set_exception(self, error: BaseException, /) -> None:
        self._completion.set_exception(error)


#: The verdicts that are errors: the type of the error, and its text.
ERRORS: Final[dict[Verdict, tuple[type[PaxosError], str]]] = {
    Verdict.EXPIRED: (
        SessionExpired,
        "its session does not exist, or has expired. This proposal was not executed, and no copy that is still under way "
        "will be. If there was an earlier proposal with this token, its outcome is unknown",
    ),
    Verdict.ACKNOWLEDGED: (
        SessionExpired,
        "the token was acknowledged, so its outcome is not kept any more. This proposal was not executed",
    ),
    Verdict.FENCED: (Fenced, "outcome() has ended this token before the proposal was executed: use another token"),
    Verdict.FULL: (Overloaded, "too many tokens of its session are not acknowledged; it was not executed"),
    Verdict.NOT_KEPT: (ResultNotKept, "it was executed exactly once, but its result is not known: "),
    Verdict.MALFORMED: (Refused, "the record is not valid, and nothing was executed"),
}


def _result(answer: Answer) -> object:
    if answer.verdict is Verdict.DONE:
        return answer.result
    raise LookupError


def _outcome(answer: Answer) -> Outcome:
    if answer.verdict is Verdict.DONE:
        return Outcome(True, answer.result)
    if answer.verdict is Verdict.NOT_KEPT:
        return Outcome(True, None)
    if answer.verdict is Verdict.FENCED:
        return Outcome(False, None)
    raise LookupError


def _closed(answer: Answer) -> None:
    if answer.verdict not in (Verdict.CLOSED, Verdict.EXPIRED):
        raise LookupError


def propose(
    proposals: Proposals, completion: Completion, value: bytes, token: Token, timeout: float, machine: int
) -> None:
    """Proposes a value with a token; see :meth:`paxos.Node.propose`."""
    if len(value) > proposals.max_value - VALUE_HEAD:
        raise ValueTooLarge(
            f"value of {len(value)} bytes is above the limit of {proposals.max_value - VALUE_HEAD} (option max_value, less "
            f"{VALUE_HEAD} bytes for the token)"
        )
    (value,) = proposals.validate((value,), machine, VALUE_HEAD)
    record = TokenValue(*token.session, token.seq, token.acked, machine, value).encode()
    proposals.submit_record(_Settling(completion, f"token {token}", _result), record, timeout, machine)


def outcome(proposals: Proposals, completion: Completion, token: Token, timeout: float) -> None:
    """Finds out the outcome of a token, and makes it final; see :meth:`paxos.Node.outcome`."""
    record = FenceToken(token.session, token.seq, token.acked).encode()
    proposals.submit_record(_Settling(completion, f"token {token}", _outcome), record, timeout)


def open_session(proposals: Proposals, completion: Completion, lifetime: int, timeout: float) -> None:
    """Opens a session; see :meth:`paxos.Node.open_session`."""
    if isinstance(lifetime, bool) or not isinstance(lifetime, int) or not 0 < lifetime <= MAX_LIFETIME:
        raise ConfigError(f"lifetime={lifetime!r} must be a number of instances, from 1 to {MAX_LIFETIME}")

    def opened(answer: Answer) -> Session:
        if answer.session is None:
            raise LookupError
        return Session(answer.session, lifetime)

    if proposals.mark() == 0:
        # The id of a session contains a part of the cluster's signature, which does not exist yet.
        raise NotAvailable("the cluster has not been formed yet: open a session after wait_ready() has returned")
    proposals.submit_record(
        _Settling(completion, "open_session()", opened), OpenSession(proposals.mark(), lifetime).encode(), timeout
    )


def close_session(proposals: Proposals, completion: Completion, session: Session | Token, timeout: float) -> None:
    """Closes a session; see :meth:`paxos.Node.close_session`."""
    id_ = session.session if isinstance(session, Token) else session.id
    proposals.submit_record(_Settling(completion, "close_session()", _closed), CloseSession(id_).encode(), timeout)
