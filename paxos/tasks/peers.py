"""Sends and receives the messages of :mod:`paxos.tasks.messages`, and repeats questions."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from paxos.logs import logger
from paxos.tasks.completion import nanoseconds
from paxos.tasks.messages import Answer, Message, decode, encode
from paxos.tasks.runner import Signal

__all__ = ["Carrier", "Peers"]


M = TypeVar("M", bound=Message)
A = TypeVar("A", bound=Answer)


class Carrier(Protocol):
    """The part of an engine that carries bytes to the Python side of the same group at another node."""

    def send(self, node: int, data: bytes) -> object: ...
    def now(self) -> int: ...


@dataclass(slots=True, eq=False)
class _Inquiry:
    """A call of ``Peers.ask``."""

    question: Message
    nodes: Collection[int]
    answers: dict[int, Any]
    answered: Signal


class Peers:
    """The messages of one group at one node. Use it on the applying thread, except for ``send``."""

    __slots__ = ("_engine", "_handlers", "_inquiries", "_warned")

    def __init__(self, engine: Carrier) -> None:
        self._engine = engine
        self._handlers: dict[type[Message], Callable[[int, Any], object]] = {}
        self._inquiries: tuple[
            _Inquiry, ...
        ] = ()  # an empty tuple takes no memory, and a node may have many idle groups
        self._warned = False

    def on(self, kind: type[M], handler: Callable[[int, M], object]) -> None:
        """Makes ``receive`` call ``handler(node, message)`` for each message of this type."""
        assert kind not in self._handlers, f"{kind.__name__} has a handler already"
        self._handlers[kind] = handler

    def send(self, node: int, message: Message) -> None:
        """Sends a message, which may be lost. May be called on any thread."""
        self._engine.send(node, encode(message))

    async def ask(
        self, nodes: Collection[int], question: Message, answer: type[A], deadline: int, again: float | None = None
    ) -> dict[int, A]:
        """Sends a question to ``nodes``. Returns their answers by node, after all have answered or at ``deadline`` (ns).

        Every ``again`` seconds, repeats the question to the nodes that have not answered.
        """
        inquiry = _Inquiry(question, nodes, {}, Signal())
        self._inquiries += (inquiry,)
        try:
            while True:
                for node in nodes:
                    if node not in inquiry.answers:
                        self.send(node, question)
                until = deadline if again is None else min(deadline, self._engine.now() + nanoseconds(again))
                if await inquiry.answered.until(lambda: len(inquiry.answers) == len(nodes), until) or until == deadline:
                    return inquiry.answers
        finally:
            self._inquiries = tuple([other for other in self._inquiries if other is not inquiry])

    def receive(self, node: int, data: bytes, only: tuple[type[Message], ...] = (Message,)) -> None:
        """Handles bytes from another node.

        Drops a malformed message, a message for which nobody waits, and a message of another type than ``only``.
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
        if isinstance(message, Answer):
            for inquiry in self._inquiries:
                if inquiry.question == message.question and node in inquiry.nodes:
                    inquiry.answers.setdefault(node, message)
                    inquiry.answered.notify()
        if (handler := self._handlers.get(type(message))) is not None:
            handler(node, message)

    def close(self) -> None:
        """Drops all handlers. So later messages have no effect, and this object keeps no part of its group alive."""
        self._handlers.clear()
