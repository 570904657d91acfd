"""The replies of a node to other processes, in the Redis protocol.

A reply is ``bytes``, an ``int``, a ``bool``, ``None``, a ``list`` of replies, or an error. The first word of an error is
the name of its class.
"""

import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import hiredis

from paxos import errors
from paxos.config import BOUNDS
from paxos.errors import Applied, Overloaded, PartialOutcome, PaxosError, error_repr, error_text
from paxos.group.tasks.completion import NotRun, copied
from paxos.remote.rpc._packing import packed, size_if_bytes
from paxos.remote.rpc.rpcs import BAD_REPLY
from paxos.typed import outcomes
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.frames import causes_of, frames_of, with_history

#: Version of the calls in :mod:`paxos.remote.server.server`. A client sends it first.
VERSION: Final = 16
#: Largest total size of the values in one call, in bytes. It is the largest ``max_value`` that a node may have.
MAX_VALUE_BYTES: Final = int(BOUNDS["max_value"].most)
#: The name of a batch in the call BATCH: the id of the caller, the number, and the watermark.
NAME: Final = struct.Struct("<16sQQ")

_ERRORS: Final[dict[str, type[Exception]]] = {
    **{
        name: cls
        for name, cls in vars(errors).items()
        if isinstance(cls, type) and issubclass(cls, PaxosError) and cls is not PartialOutcome
    },
    "TypeError": TypeError,
    "NotRun": NotRun,
}
_TABLE: Final = ClassCodec((), {})
_WAIT: Final = "expected_wait="
_BREAK: Final = "\N{LINE SEPARATOR}"  # stands for a line break in the text of an error
_FRAMES: Final = "\N{PARAGRAPH SEPARATOR}"  # ends the text of an error, if frames follow
_SHORT_RESULT_BYTES: Final = 256  # a result of this many bytes takes no more space than an error in its place


def encode(reply: object) -> bytes:
    """Returns the bytes of a reply. Raises Applied if the object cannot be encoded as a reply."""
    if type(reply) is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if reply is None:
        return b"$-1\r\n"
    if type(reply) is bool:
        return b"#t\r\n" if reply else b"#f\r\n"
    if type(reply) is int and -(1 << 63) <= reply < 1 << 63:
        return b":%d\r\n" % reply
    if isinstance(reply, (list, range)):
        if size_if_bytes(reply) >= 0:
            return packed(reply)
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
    if not isinstance(reply, list):
        return 8
    return size if (size := size_if_bytes(reply)) >= 0 else sum(map(size_of, reply))


def unsent(error: Applied | RecursionError) -> Applied:
    """Returns the error for a result for which :func:`encode` has raised ``error``."""
    return error if isinstance(error, Applied) else Applied("the node has the result, but it is nested too deeply")


def final(result: object) -> object:
    """Returns what to send for a result. ``apply`` may return an exception, which a client must not mistake for a refusal."""
    if isinstance(result, BaseException):
        return Applied(f"the state machine has answered with {error_repr(result)}")
    if type(result) is list and size_if_bytes(result) < 0:
        return [final(each) if isinstance(each, BaseException) else each for each in result]
    return result


class Outcomes(list[Any]):
    """The outcomes of the values of one call. An exception among them is an error of the library, never a result."""

    __slots__ = ()

    @classmethod
    def of_results(cls, results: Sequence[object]) -> Outcomes:
        """Returns the outcomes of values that were all applied."""
        return cls(results if size_if_bytes(results) >= 0 else map(final, results))

    @classmethod
    def of_partial(cls, error: PartialOutcome) -> Outcomes:
        """Returns the outcomes of values of which some have no result."""
        return cls(each if isinstance(each, PaxosError) else final(each) for each in error.outcomes)

    def encode(self, bytes_left: int, shown: Callable[[BaseException], BaseException]) -> bytes:
        """Returns the reply. If a result cannot be sent, or needs more than ``bytes_left``, only that result is lost.

        ``shown`` converts an error to the form that the client may see.
        """
        parts = [b"*%d\r\n" % len(self)]
        for outcome in self:
            try:
                if (size := size_of(outcome)) > max(bytes_left, _SHORT_RESULT_BYTES):
                    outcome = Applied(
                        f"the node has a result of {size} bytes, but does not send it: too many bytes wait for this client. "
                        "Have fewer such calls in flight, or let them return less"
                    )
                parts.append(encode(shown(outcome) if isinstance(outcome, BaseException) else outcome))
            except (Applied, RecursionError) as error:
                parts.append(encode(unsent(error)))
            bytes_left -= len(parts[-1])
        return b"".join(parts)


class Raised(PaxosError):
    """Carries an exception that ``read`` of a state machine has raised, in the form of :mod:`paxos.typed.outcomes`.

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


def with_frames(error: BaseException) -> BaseException:
    """Returns an error that is sent with the frames of its cause, such as an exception of ``validate``."""
    if isinstance(error, PaxosError) and error.__cause__ is not None and (frames := frames_of(error.__cause__)):
        history = _TABLE.encode_result([*causes_of(error.__cause__), *frames])
        vars(error := copied(error))[_FRAMES] = _FRAMES + history.hex()
    return error


def _encode_error(error: BaseException) -> bytes:
    name, text = type(error).__name__, error_text(error).removesuffix(errors.NotHere.ADVICE)
    if _ERRORS.get(name) is not type(error) and type(error) is not Raised:
        name, text = PaxosError.__name__, f"the node has raised {error_repr(error)}"
    if isinstance(error, Overloaded) and error.expected_wait is not None:
        text = f"{_WAIT}{error.expected_wait!r} {text}"
    # A line break would end the error early. The advice for a refused release has lines of code, so those must come back.
    between = _BREAK if isinstance(error, errors.VersionRefused) else " "
    text = between.join(text.splitlines()) + vars(error).get(_FRAMES, "")
    return f"-{name} {text}\r\n".encode("utf-8", "backslashreplace")


def decode_error(text: str) -> Exception:
    """Returns the error of a reply."""
    if _FRAMES in text:
        text, _, frames = text.partition(_FRAMES)
        error = decode_error(text)
        with suppress(ValueError, Malformed, MissingResource):  # as a cause, because retries drop tracebacks
            history = _TABLE.decode_result(bytes.fromhex(frames))
            error.__cause__ = with_history(Exception("the cause at the node"), history)
        return error
    name, _, message = text.partition(" ")
    with suppress(ValueError):  # a garbled error counts as an unknown one
        if name == Raised.__name__:
            return Raised(bytes.fromhex(message).hex())
        if name in _ERRORS and message.startswith(_WAIT):
            wait, _, message = message.removeprefix(_WAIT).partition(" ")
            return Overloaded(message, float(wait))
        if name in _ERRORS:
            return _ERRORS[name](message.replace(_BREAK, "\n"))
    return PaxosError(text)


def next_reply(parser: Any) -> Any:
    """Returns the next reply, or False if its last byte has not arrived. Returns an error for bytes that are no reply."""
    try:
        return parser.gets()
    except (hiredis.ProtocolError, TypeError, MemoryError) as error:  # also for a list as a key, or a huge length
        return error


def listed(answer: object, count: int, error_type: type[PaxosError]) -> list[Any]:
    """Returns an answer that is a list of ``count`` items. Raises ``error_type`` for any other answer."""
    if type(answer) is not list or len(answer) != count:
        raise error_type(f"{BAD_REPLY}: it is not a list of length {count}")
    return answer
