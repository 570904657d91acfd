"""Sends and receives the messages of :mod:`paxos.group.tasks.messages`, and retries requests."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, Protocol

from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.messages import AnswerMessage, Message, decode, encode
from paxos.group.tasks.runner import Signal
from paxos.logger import logger
from paxos.native.engine.engine_status import EngineLink

#: A message and its answer may take this many round trips of an idle link, because they wait behind the bytes in flight.
ROUND_TRIPS: Final = 3
#: Timeouts for a large answer, in seconds without progress: one for the first request, and one for the retry.
STALL_SECONDS: Final = 2.0, 4.0
#: The time between progress checks. Unless the sender has a backlog, fewer than TRICKLE_BYTES are treated as unrelated traffic.
POLL_NS: Final = 500_000_000
TRICKLE_BYTES: Final = 32 << 10
#: A sender drops a large message if over 4 MiB are queued. So an answer is lost once this many other bytes have arrived.
PASSED_BYTES: Final = 8 << 20
#: Messages of up to SMALL_MESSAGE_BYTES bypass a link's queue. On a backlogged link, only one in REPEATS_PER_SEND repeats of a
#: larger one is sent.
SMALL_MESSAGE_BYTES: Final = 4 << 10
REPEATS_PER_SEND: Final = 16


class _Node(Protocol):
    def links(self) -> Mapping[int, EngineLink]: ...


class Carrier(Protocol):
    """The part of an engine that carries bytes to the Python side of the same group at another node."""

    @property
    def node(self) -> _Node: ...
    def send(self, node: int, data: bytes) -> object: ...
    def now(self) -> int: ...


@dataclass(slots=True, eq=False)
class _Inquiry:
    """A question that waits for answers."""

    question: Message
    nodes: Collection[int]
    answers: dict[int, Any]
    answered: Signal


class Peers:
    """The messages of one group at one node. Use it on the applying thread, unless a method says otherwise."""

    __slots__ = ("_engine", "_handlers", "_inquiries", "_last_hash", "_repeats", "_warned")

    def __init__(self, engine: Carrier) -> None:
        self._engine = engine
        self._handlers: dict[type[Message], Callable[[int, Any], object]] = {}
        # A tuple, because an empty one takes no memory, and a node may have many idle groups.
        self._inquiries: tuple[_Inquiry, ...] = ()
        self._last_hash = 0  # of the last large message of `tell`
        self._repeats = 0  # how often that message was repeated
        self._warned = False

    def on[M: Message](self, message_type: type[M], handler: Callable[[int, M], object]) -> None:
        """Makes ``receive`` call ``handler(node, message)`` for each message of this type."""
        assert message_type not in self._handlers, f"{message_type.__name__} has a handler already"
        self._handlers[message_type] = handler

    def send(self, node: int, message: Message) -> None:
        """Sends a message, which may be lost. May be called on any thread."""
        self._engine.send(node, encode(message))

    def tell(self, nodes: Collection[int], message: Message) -> None:
        """Sends a periodic message. Skips most repeats of a large message while an earlier copy may be queued."""
        data, due = encode(message), True
        if len(data) > SMALL_MESSAGE_BYTES:
            self._repeats = self._repeats + 1 if hash(data) == self._last_hash else 0
            self._last_hash = hash(data)
            due = self._repeats % REPEATS_PER_SEND == 0
        for node in nodes:
            if due or (link := self.link(node)) is None or link.queued <= SMALL_MESSAGE_BYTES:
                self._engine.send(node, data)

    def link(self, node: int) -> EngineLink | None:
        """Returns the state of the link to a node, or None if there is no connection."""
        link = self._engine.node.links().get(node)
        return link if link is not None and link.connected else None

    def stretch(self, seconds: float, exchanges: float = 1) -> float:
        """Extends a timeout meant for a LAN by the time of ``exchanges`` with the farthest node. May be called on any thread.

        A question is one exchange. A proposal is two, because it goes through the leader.
        """
        farthest = max([link.round_trip for link in self._engine.node.links().values() if link.connected], default=0)
        return seconds + exchanges * ROUND_TRIPS * farthest / 1e9

    def deadline(self, seconds: float, exchanges: float = 1) -> int:
        """Like :meth:`stretch`, but returns an absolute deadline, in ns on the node's clock."""
        return self._engine.now() + nanoseconds(self.stretch(seconds, exchanges))

    async def ask[A: AnswerMessage](
        self, nodes: Collection[int], question: Message, answer: type[A], deadline: int
    ) -> dict[int, A]:
        """Sends a question to ``nodes``. Returns their answers by node, after all have answered or at ``deadline`` (ns).

        A late answer to an earlier, identical question is accepted, too.
        """
        with self._inquiry(nodes, question) as inquiry:
            await inquiry.answered.until(lambda: len(inquiry.answers) == len(nodes), deadline)
            return inquiry.answers

    async def fetch[A: AnswerMessage](self, node: int, question: Message, answer: type[A]) -> A | None:
        """Asks for a large answer, and waits while it may be in flight. Returns None if two attempts have failed."""
        with self._inquiry([node], question) as inquiry:
            if await self._seems_lost(inquiry, node, STALL_SECONDS[0]):
                self.send(node, question)
            await self._seems_lost(inquiry, node, STALL_SECONDS[1])
            return inquiry.answers.get(node)

    async def _seems_lost(self, inquiry: _Inquiry, node: int, pause: float) -> bool:
        """Waits for the answer, or for ``pause`` seconds without progress. Returns whether another request may help."""
        link, passed, until = self.link(node), 0, self.deadline(pause)
        while not await inquiry.answered.until(lambda: inquiry.answers, min(until, self._engine.now() + POLL_NS)):
            before, link = link, self.link(node)
            arrived = max(link.bulk_received - before.bulk_received, 0) if link and before else 0
            passed += arrived
            queued = link is not None and link.bulk_arriving
            if arrived > (0 if queued else TRICKLE_BYTES) and passed < PASSED_BYTES:
                until = self.deadline(pause)
            elif self._engine.now() >= until:
                return passed >= PASSED_BYTES or not queued  # a stalled connection loses no data, so no retry helps
        return False

    @contextmanager
    def _inquiry(self, nodes: Collection[int], question: Message) -> Iterator[_Inquiry]:
        """Sends a question, and collects the answers while the block runs."""
        inquiry = _Inquiry(question, nodes, {}, Signal())
        self._inquiries += (inquiry,)
        try:
            for node in nodes:
                self.send(node, question)
            yield inquiry
        finally:
            self._inquiries = tuple([other for other in self._inquiries if other is not inquiry])

    def receive(self, node: int, data: bytes, only: tuple[type[Message], ...] = (Message,)) -> None:
        """Handles bytes from another node.

        Drops malformed messages, messages that nothing is waiting for, and messages whose type is not in ``only``.
        """
        try:
            message = decode(data)
        except ValueError as error:
            if not self._warned:
                self._warned = True
                logger.warning(
                    "node %d has sent a message that this node cannot read, perhaps because it runs a newer release. Such "
                    "messages are ignored: %.200r", node, error,
                )  # fmt: skip
            return
        if not isinstance(message, only):
            return
        if isinstance(message, AnswerMessage):
            for inquiry in self._inquiries:
                if inquiry.question == message.question and node in inquiry.nodes:
                    inquiry.answers.setdefault(node, message)
                    inquiry.answered.notify()
        if (handler := self._handlers.get(type(message))) is not None:
            handler(node, message)

    def close(self) -> None:
        """Drops all handlers. So later messages have no effect, and this object keeps no part of its group alive."""
        self._handlers.clear()
