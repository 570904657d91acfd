"""The replies of a node to other processes, in the Redis protocol.

A reply is ``bytes``, an ``int``, a ``bool``, ``None``, a ``list`` of replies, or an error. The first word of an error is
the name of its class.
"""

from __future__ import annotations

from typing import Final

from paxos import errors
from paxos.codec.table import Table
from paxos.config import BOUNDS
from paxos.errors import Applied, Overloaded, PaxosError, error_repr, error_text
from paxos.machine import outcomes

__all__ = ["LARGEST", "VERSION", "Outcomes", "Raised", "decode_error", "encode", "final", "size_of"]

#: Version of the calls in :mod:`paxos.remote.server`. A client sends it first.
VERSION: Final = 4
#: Largest total size of the values in one call, in bytes. It is the largest ``max_value`` that a node may have.
LARGEST: Final = int(BOUNDS["max_value"].most)

_ERRORS: Final[dict[str, type[Exception]]] = {
    **{name: getattr(errors, name) for name in errors.__all__ if name != "PartialOutcome"},
    "TypeError": TypeError,
}
_TABLE: Final = Table((), {})
_WAIT: Final = "expected_wait="


def encode(reply: object) -> bytes:
    """Returns the bytes of a reply. Raises Applied if the object is no reply."""
    if type(reply) is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if reply is None:
        return b"$-1\r\n"
    if type(reply) is bool:
        return b"#t\r\n" if reply else b"#f\r\n"
    if type(reply) is int and -(1 << 63) <= reply < 1 << 63:
        return b":%d\r\n" % reply
    if isinstance(reply, list | range):
        return b"*%d\r\n%b" % (len(reply), b"".join(map(encode, reply)))
    if isinstance(reply, BaseException):
        return _encode_error(reply)
    raise Applied(
        f"the node has the result, but {type(reply).__name__} objects are not sent to other processes. Let apply() and "
        "read() return bytes, an int, a bool, None or a list of these, or use a paxos.Replicated"
    )


def size_of(reply: object) -> int:
    """Returns about how many bytes :func:`encode` would return. A list may have the same large object many times."""
    if type(reply) is bytes:
        return len(reply) + 8
    return sum(map(size_of, reply)) if isinstance(reply, list) else 8


def final(result: object) -> object:
    """Returns what to send for a result. ``apply`` may return an exception, which a client must not take for a refusal."""
    if isinstance(result, BaseException):
        return Applied(f"the state machine has answered with {error_repr(result)}")
    if type(result) is list:
        return [final(each) if isinstance(each, BaseException) else each for each in result]
    return result


class Outcomes(list[object]):
    """The outcomes of the values of one call. Unlike in a result, an exception in it is an error of the library."""


class Raised(Exception):
    """Carries an exception that ``read`` of a state machine has raised, in the form of :mod:`paxos.machine.outcomes`.

    That exception may have any class, even one of this library. So it stays packed until the call has ended.
    """

    @classmethod
    def of(cls, error: BaseException) -> Raised:
        """Packs an exception."""
        return cls(outcomes.raised_by_query(error, _TABLE).hex())

    def unpacked(self) -> BaseException:
        """Returns the exception, or an error that says why it cannot be read."""
        try:
            outcomes.decoded(bytes.fromhex(str(self)), "the query", [_TABLE], None)
        except BaseException as error:
            return error
        return TypeError("the query has run, but this process cannot read its exception")


def _encode_error(error: BaseException) -> bytes:
    name, text = type(error).__name__, error_text(error)
    if _ERRORS.get(name) is not type(error) and type(error) is not Raised:
        name, text = PaxosError.__name__, f"the node has raised {error_repr(error)}"
    if isinstance(error, Overloaded) and error.expected_wait is not None:
        text = f"{_WAIT}{error.expected_wait!r} {text}"
    # A line break would end the error early.
    return f"-{name} {' '.join(text.splitlines())}\r\n".encode("utf-8", "backslashreplace")


def decode_error(text: str) -> Exception:
    """Returns the error of a reply."""
    name, _, words = text.partition(" ")
    if name == Raised.__name__:
        return Raised(words)
    if name not in _ERRORS:
        return PaxosError(text)
    if words.startswith(_WAIT):
        wait, _, words = words.removeprefix(_WAIT).partition(" ")
        return Overloaded(words, float(wait))
    return _ERRORS[name](words)
