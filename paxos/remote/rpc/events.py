"""The messages of the call EVENTS. All subscriptions of a client to one group share a *channel*.

A *feed* is one subscription within its channel.

A channel has one long poll in flight, which the node holds until it has an update. Every ``HOLD_SECONDS``, it answers at
least one poll per connection. So idle subscriptions cost almost nothing, however many there are. If the client has more to
ask, it sends a second call, and the node answers the first one at once. All calls of a channel use one connection. After any
error, the client begins a new channel with the cursors that it has. The bytes of both messages are MessagePack.
"""

from typing import Annotated, Final

import msgspec

from paxos.group.events.feed import Entry

#: The maximum time between two answers on a connection, in seconds. The answers act as heartbeats for the client.
HOLD_SECONDS: Final = 3.0
#: The maximum number of new feeds in one call.
MOST_NEW_FEEDS: Final = 1000


class Added(msgspec.Struct, array_like=True):
    """A new feed of a channel."""

    id: int
    prefix: bytes
    after: str | None
    machine: int | None
    classes: tuple[str, ...]
    """The name of the class of the state machine, if the subscriber has given one."""


class Request(msgspec.Struct, array_like=True):
    """The argument of a call."""

    channel: int
    first: bool
    """Whether this call begins the channel. The node answers it at once."""
    added: Annotated[list[Added], msgspec.Meta(max_length=MOST_NEW_FEEDS)]
    removed: list[int]


class FeedUpdate(msgspec.Struct, array_like=True):
    """The change of one feed."""

    id: int
    events: list[int]
    """Indexes in ``Update.entries``."""
    origin: str
    """Empty if the node has not accepted the feed."""
    before: int
    """Before this change, the feed had received its events up to this number."""
    reached: int
    follows: bool
    """Whether the feed gets the next events. Otherwise the node has removed it."""
    error: str | None
    """The name of the class of the error, a space, and its text."""


class Update(msgspec.Struct, array_like=True):
    """The result of a call."""

    entries: list[Entry] = []
    feeds: list[FeedUpdate] = []
    number: int = 0
    """All feeds that are still attached have received their events up to this number."""
    classes: dict[int, list[tuple[str, str]]] | None = None
    """In the first result: the names of the classes of the typed state machines, by their ids."""


read_request: Final = msgspec.msgpack.Decoder(Request).decode
read_update: Final = msgspec.msgpack.Decoder(Update).decode
