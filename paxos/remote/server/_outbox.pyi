"""The replies of one connection on their way to its socket, and the bytes of its calls."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, final

from paxos.remote.server.budgets import Account
from paxos.remote.server.tls_transport import Tunnel

__test__: dict[str, str]

#: Up to this size, a connection's bytes are not charged to its user.
FEW_BYTES: Final[int]
#: The bytes charged for each call in addition to its arguments. They cover the call's objects and a short reply.
CALL_OVERHEAD_BYTES: Final[int]

def size_of_call(args: list[bytes]) -> int:
    """Returns the bytes that the arguments of a call take in memory."""

@final
class ReplyOutbox:
    """Writes replies to ``writer``, which is the transport or its tunnel. Use it in ``loop``, except for ``answer``."""

    asked: Final[int]
    """The bytes of the calls in flight."""
    held: Final[int]
    """The bytes of the replies that the transport has not sent."""
    buffered: Final[int]
    """The part of ``held`` that was in the transport after the last flush."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        is_on_one_thread: bool,
        todo: deque[list[bytes]],
        transport: asyncio.Transport,
        writer: asyncio.Transport | Tunnel,
        account: Account,
        after_flush: Callable[[], None],
    ) -> None:
        """``is_on_one_thread``: all calls end in ``loop``. ``todo`` has the calls that wait to start.

        ``after_flush`` is called after each flush to an open transport.
        """

    def charge(self, args: list[bytes]) -> int:
        """Begins a call. Returns its cost in bytes."""

    def close(self, budget: int) -> None:
        """Lets go of the connection, and adds to ``held`` for good. Later flushes report the calls that are left behind."""

    def answer(self, data: bytes, cost: int) -> None:
        """Ends a call that was charged ``cost`` bytes, and sends its reply. May be called on any thread.

        Replies share a write to the socket, unless this one is the last that the client waits for.
        """

    def flush(self) -> None: ...
