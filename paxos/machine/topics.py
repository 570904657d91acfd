"""The topics and the limits of events, for typed classes and for state machines of bytes."""

from typing import Final

from paxos.machine.inspection import brief

#: The maximum sizes, in bytes, of an event's value and of its topic.
LARGEST_EVENT_BYTES: Final = 256 << 10
LONGEST_TOPIC_BYTES: Final = 8 << 10


class Unfit(Exception):
    """An event cannot be emitted. The message completes a sentence that begins with "the event"."""


def topic_bytes(topic: str) -> bytes:
    """Returns a topic or a prefix in bytes. A caller may put any text into a topic, even one that is not valid Unicode."""
    return topic.encode("utf-8", "surrogatepass")


def topic_text(topic: bytes) -> str:
    """Reverses :func:`topic_bytes`."""
    return topic.decode("utf-8", "surrogatepass")


def checked_topic(topic: object) -> bytes:
    """Returns the bytes of a topic. Raises Unfit."""
    if not isinstance(topic, str):
        raise Unfit(f"has the topic {brief(topic)}, which is not a str")
    name = topic_bytes(topic)
    if len(name) > LONGEST_TOPIC_BYTES:
        raise Unfit(f"has the topic {brief(topic)} of {len(name):,} bytes, but the limit is {LONGEST_TOPIC_BYTES:,}")
    return name


def checked_data(data: object) -> bytes:
    """Returns the bytes of an event. Raises Unfit."""
    if type(data) is not bytes:
        raise Unfit(f"has the type {type(data).__name__}. Encode it as bytes")
    if len(data) > LARGEST_EVENT_BYTES:
        raise Unfit(
            f"has {len(data):,} bytes, but the limit is {LARGEST_EVENT_BYTES:,}. Emit a key, and let the subscribers "
            "read the rest"
        )
    return data
