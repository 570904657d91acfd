"""The steps that each request of a client takes at a node; see :mod:`paxos.remote.server.server`."""

import asyncio
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.errors import ValueTooLarge
from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.completion import Completion
from paxos.node.cluster.lookups import Reference
from paxos.remote.rpc._packing import RequestHeader
from paxos.remote.server.budgets import Account
from paxos.remote.server.life_signs import LifeSigns
from paxos.remote.server.users import User

__test__: dict[str, str]

FEW_BYTES: Final[int]  # up to this size, a connection's bytes are not charged to its user
CALL_BYTES: Final[int]  # the budget of one connection for its calls in flight
REPLY_BYTES: Final[int]  # its budget for the replies that wait for the client
RESULT_BYTES: Final[int]  # the most bytes in one reply, and in all waiting results of the writes of one connection

def size_of_call(args: list[bytes]) -> int: ...
def large_answers(size: int) -> ValueTooLarge: ...
def machine_of(group: GroupRuntime, machine: bytes, classes: bytes, values: Sequence[bytes]) -> int:
    """Returns the id of the state machine for a call. Raises TypeError if that machine does not accept ``classes``."""

@final
class ReplyOutbox:
    """Writes replies to the transport or its tunnel. Use it in ``loop``. ``is_on_one_thread``: all calls end there, too."""

    asked: Final[int]  # the bytes of the calls in flight
    held: Final[int]  # the bytes of the replies that the transport has not sent
    buffered: Final[int]  # the part of `held` that was in the transport after the last flush
    writer: Any

    def __init__(
        self, connection: Dispatcher, loop: asyncio.AbstractEventLoop, is_on_one_thread: bool, writer: Any
    ) -> None: ...
    def answer(self, data: bytes, cost: int) -> None:
        """Ends a call, on any thread. Replies share a write, unless this one is the last that the client waits for."""

    def flush(self) -> None: ...
    def close(self) -> None:
        """Lets go of the connection, and uses up its budget. Later flushes report the calls that are left behind."""

@final
class ServedCall:
    """A call of a client, and its completion, which sends the reply. The applying thread may use it."""

    connection: Final[Any]
    number: Final[bytes]
    header: Final[RequestHeader]
    group: Final[GroupRuntime | None]
    advanced_at: float  # of an attempt with an extension: when it last made progress
    applied: int  # the last instance of the group at the last check for progress
    is_withdrawn: bool  # whether the client has said that its callers have cancelled

    def start(self, group: GroupRuntime, reply: Completion, timeout: float) -> None:
        """Runs the handler. ``reply`` is this object, or passes the outcome to it."""

    def refer_to(self, reference: Reference) -> Reference:
        """Makes the reply name the id in ``reference``, which a look-up sets. Returns ``reference``."""

    def done(self) -> bool:
        """The node skips a call that is done. So this ends a cancelled call, and defers a read while replies are unread."""

    def set_result(self, result: object, /) -> None: ...
    def set_exception(self, error: BaseException, /) -> None: ...
    def set_raised(self, error: BaseException, /) -> None: ...

@final
class GroupCommit:
    """Holds small writes until as many have arrived as were in flight before, so that they share an instance and a sync.

    That helps only if the callers come back soon. So a *sample* measures the throughput without holding. A *trial* then holds
    writes for as long as it stays ahead of that rate. The pause doubles after each trial that has gained little.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None: ...
    def time_out(self) -> None: ...

@disjoint_base
class Dispatcher:
    """The compiled base of a connection. It also stores the fields of the subclass that each request needs."""

    server: Final[Any]
    user: User
    account: Account
    transport: asyncio.Transport
    signs: LifeSigns
    gone: bool  # whether the connection has ended
    outbox: ReplyOutbox
    owes_cluster: bool  # whether HELLO named no cluster, so the node must name it later
    _todo: Final[deque[list[bytes]]]  # new or deferred calls that wait to start
    _loading_users: bool  # whether ACL LOAD is in progress

    def __init__(self, server: Any, handlers: Mapping[bytes, tuple[bytes, Any]]) -> None: ...
    def get_buffer(self, sizehint: int) -> memoryview: ...
    def buffer_updated(self, nbytes: int) -> None: ...
    def _take_commands(self) -> None: ...
    def _take_commands_soon(self) -> None: ...
    def _send_life_sign(self, number: bytes) -> None: ...
