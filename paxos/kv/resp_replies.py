"""The replies of the state machine and the server, and their bytes in RESP2 and RESP3.

A reply is a plain Python object: ``int``, ``bytes`` (a bulk string), ``None``, ``list`` or ``Elements`` (an array), or one of
the small classes here. Never change a reply after it was made, because several connections may use the same object.

A reply references large data without copying it. The reply is encoded only when the client is ready to receive it.
"""

from dataclasses import dataclass
from typing import Final

from paxos.kv.elements import Elements

#: Largest size of one answer, in bytes. ``GETRANGE`` and ``LRANGE`` read larger strings and lists in parts.
MAX_ANSWER_BYTES: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Status:
    """A simple string, such as ``+OK``."""

    text: bytes


@dataclass(frozen=True, slots=True)
class ErrorReply:
    """An error reply for a Redis client: a code word, a space and a text. It is returned as a result, and never
    raised."""

    text: str


@dataclass(frozen=True, slots=True)
class Map:
    """Pairs of keys and values in order. RESP3 sends them as a map, RESP2 as a flat array."""

    pairs: list[tuple[Reply, Reply]]


@dataclass(frozen=True, slots=True)
class Part:
    """A zero-copy slice of a string in the state machine.

    The state machine only appends to a string or replaces the whole object, so the slice never changes.
    """

    whole: bytes | bytearray
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class NullArray:
    """The null array, which ``EXEC`` returns if a watched key has changed. RESP2 distinguishes it from the null string."""


@dataclass(frozen=True, slots=True)
class Unsure:
    """An answer that may have become outdated since the last instance, for example because its key may have expired.

    A stale read returns ``reply``. Any other read must be repeated in a new instance (rule 50).
    """

    reply: Reply


#: The result of a command. None is the null reply.
type Reply = int | bytes | list[Reply] | Status | ErrorReply | Map | Part | Elements | NullArray | None

#: The reply of a command that has succeeded, and has no other result.
OK: Final = Status(b"OK")
PONG: Final = Status(b"PONG")


@dataclass(slots=True)
class Local:
    """A reply that the server knows without asking the node."""

    reply: Reply
    close: bool = False
    """Whether the connection ends after this reply."""
    protocol: int = 0
    """The RESP version of this reply and of later replies, or 0 to keep the version. Replies to earlier commands keep
    the old version, even if they have not been sent yet."""


def size_of(reply: object) -> int:
    """Returns the approximate size of a reply for the client, in bytes."""
    if type(reply) is bytes:
        return len(reply)
    if type(reply) is Elements:
        return sum(map(len, reply)) + 8 * len(reply)
    if type(reply) is Part:
        return reply.stop - reply.start
    return 8 + sum(map(size_of, reply)) if type(reply) is list else 8


def too_large(size: int, why: str = "") -> ErrorReply:
    """The error in place of an answer that is too large."""
    return ErrorReply(
        f"ERR the answer has {size} bytes, and the limit is {MAX_ANSWER_BYTES}{why}: ask for less at a time"
    )


def encode(reply: object, protocol: int, out: bytearray) -> None:
    """Appends the bytes of ``reply`` in RESP version ``protocol`` to ``out``. A reply above ``MAX_ANSWER_BYTES`` becomes an
    error.

    :raises TypeError: the object is not a reply. ``out`` may then contain partial output.
    """
    # This function runs for every command, and isinstance() would take twice as long.
    if type(reply) is bytes and len(reply) <= MAX_ANSWER_BYTES:
        out += b"$%d\r\n" % len(reply)
        out += reply
        out += b"\r\n"
    elif type(reply) is Status:
        out += b"+%b\r\n" % reply.text
    elif type(reply) is int:
        out += b":%d\r\n" % reply
    elif reply is None:
        out += b"_\r\n" if protocol == 3 else b"$-1\r\n"
    elif type(reply) is NullArray:
        out += b"_\r\n" if protocol == 3 else b"*-1\r\n"
    elif type(reply) in (list, Elements, Part, bytes) and (size := size_of(reply)) > MAX_ANSWER_BYTES:
        encode(too_large(size), protocol, out)
    elif type(reply) is list:
        out += b"*%d\r\n" % len(reply)
        for item in reply:
            encode(item, protocol, out)
    elif type(reply) is Elements:
        out += b"*%d\r\n" % len(reply)
        for element in reply:
            out += b"$%d\r\n%b\r\n" % (len(element), element)
    elif type(reply) is Part:
        out += b"$%d\r\n" % (reply.stop - reply.start)
        with memoryview(reply.whole) as whole, whole[reply.start : reply.stop] as part:
            out += part
        out += b"\r\n"
    elif type(reply) is Map:
        out += b"%%%d\r\n" % len(reply.pairs) if protocol == 3 else b"*%d\r\n" % (2 * len(reply.pairs))
        for key, value in reply.pairs:
            encode(key, protocol, out)
            encode(value, protocol, out)
    elif type(reply) is ErrorReply:
        # A line break would end the error early, and the client would read the rest as its next reply.
        text = reply.text.replace("\r", " ").replace("\n", " ")
        out += b"-%b\r\n" % text.encode("utf-8", "backslashreplace")
    else:
        raise TypeError(f"no RESP form for {type(reply).__name__}")
