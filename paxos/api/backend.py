"""The backend interfaces. Through them, the public classes call a node, whether it is in this process or in another.

:mod:`paxos.node.calls.local_group` and :mod:`paxos.remote.client.remote` implement these protocols. Each method begins a call,
and never waits, unless the calling thread would wait for ``done`` anyway. ``done`` later gets the result or the error. A method
may also raise an error directly, if the failure is already certain. Each method matches the public method of that name. Timeouts
are in seconds.
"""

import io
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, Protocol

from paxos.group.events.feed import Feed
from paxos.group.members.member_table import Members
from paxos.group.tasks._pending import BLOCK
from paxos.group.tasks.completion import Completion, Then
from paxos.group.tasks.subscriptions import NextChange
from paxos.logger import logger
from paxos.machine._calls import EncodedCall, Query
from paxos.machine.calls import Command, encoded_context, with_context
from paxos.status import Leader

if TYPE_CHECKING:  # a client must not import the node's modules
    from paxos.node.calls.local_group import LocalGroup, LocalNode


class GroupCalls(Protocol):
    """The calls of one group."""

    in_process: ClassVar[bool]

    @property
    def rpcs(self) -> LocalGroup:
        """The node methods listed in :mod:`paxos.remote.rpc.rpcs`. A client offers only these methods, as remote calls."""

    def refuse_own_thread(self) -> None:
        """Raises RuntimeError on the thread that completes the calls, because that thread must not wait for them."""

    def execute(
        self,
        done: Completion,
        value: bytes | Command[Any],
        key: str | bytes | None,
        timeout: float,
        machine: int | None,
    ) -> None: ...
    def execute_many(
        self, done: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int | None
    ) -> None: ...
    def abandon(self, done: Completion, key: str | bytes, timeout: float) -> None: ...
    def propose(self, done: Completion, value: bytes | Command[Any], timeout: float, machine: int | None) -> None: ...
    def propose_many(
        self, done: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int | None
    ) -> None: ...
    def read(
        self,
        done: Completion,
        queries: Sequence[Any],
        single: bool,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        machine: int | None,
        with_cursor: bool,
    ) -> None:
        """With ``single``, the result is the answer to the only query. Otherwise it is a list."""

    def watch(
        self, done: Completion, query: Query[Any], known: bytes, timeout: float, machine: int | None
    ) -> Callable[[], object]:
        """Begins a poll. The result is an outcome whose digest is not ``known``, or None. Returns a function that ends it."""

    def identity(self) -> tuple[str, object]:
        """Returns the name of the group, and its *source*. A ``SEEN`` read never goes behind an answer of an equal source."""

    def subscribe(self, done: Completion, feed: Feed) -> None:
        """Attaches a feed to its source. Later errors are reported to the feed."""

    def on_leader_change(self, call: Callable[[Leader | None], object]) -> Callable[[], None]: ...
    def leaders(self) -> NextChange: ...


class NodeCalls(GroupCalls, Protocol):
    """The calls of the first group, and those that concern the whole node or cluster."""

    @property
    def rpcs(self) -> LocalNode: ...

    def named(self, name: str) -> GroupCalls:
        """Returns the calls for ``group(name)``."""

    def create_group(
        self, done: Completion, name: str, kind: str, voters: Sequence[int] | None, timeout: float
    ) -> None:
        """The result is the :class:`GroupCalls` of the group."""

    def drop_group(self, done: Completion, timeout: float, *, name: str, force: bool) -> None: ...
    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]: ...
    def memberships(self) -> NextChange: ...
    def group_changes(self) -> NextChange: ...
    def open_backup(self, partial: bool, timeout: float) -> io.RawIOBase: ...

    def open_values(self, group: str, first: int, end: int) -> io.RawIOBase: ...


def read_in_block(calls: GroupCalls, *arguments: Any) -> None:
    """Calls ``calls.read``, through the caller's block of :func:`paxos.request` if there is one."""
    if (block := BLOCK.get()) is None:
        calls.read(*arguments)
    else:
        block.read(calls, *arguments)


def use_context[G](group: G, context: Callable[[], dict[str, str]] | None) -> G:
    """Makes a new node, client or group attach its caller's context to each command and query (rule 104)."""
    if context is not None:
        vars(group)["_calls"] = _Attaching(vars(group)["_calls"], context)
    return group


class _Attaching:
    """Wraps the methods of :class:`NodeCalls` that take typed calls, or return a group."""

    def __init__(self, calls: Any, context: Callable[[], dict[str, str]]) -> None:
        self._calls, self.context = calls, context
        self.execute = lambda done, value, *rest: calls.execute(done, *self._attached([value]), *rest)
        self.propose = lambda done, value, *rest: calls.propose(done, *self._attached([value]), *rest)
        self.execute_many = lambda done, values, *rest: calls.execute_many(done, self._attached(values), *rest)
        self.propose_many = lambda done, values, *rest: calls.propose_many(done, self._attached(values), *rest)
        self.read = lambda done, queries, *rest: calls.read(done, self._attached(queries), *rest)
        self.named = lambda name: _Attaching(calls.named(name), context)

    def _attached(self, values: Iterable[object]) -> list[object]:
        try:
            context = self.context()
        except Exception as error:  # for example, no request runs where a lock is renewed in the background
            context = None
            _report(f"{error!r:.200}")
        tail = encoded_context(context)
        return [type(x)(x.method, with_context(x.data, tail)) if isinstance(x, EncodedCall) else x for x in values]

    def create_group(self, done: Completion, *rest: object) -> None:
        self._calls.create_group(Then(done, lambda calls: _Attaching(calls, self.context)), *rest)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._calls, name)


@lru_cache  # so each failure is logged once
def _report(error: str) -> None:
    logger.warning("the function in context= has raised %s. Such calls go on without a context", error)


class Unpicklable:
    """The base of the objects that hold such calls. ``multiprocessing`` pickles the arguments of a child, unless it forks."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} cannot be pickled or copied, because it uses the sockets of this process. Give the other "
            "process the address of a node that has serve=, and call paxos.connect_sync(address) or paxos.connect(address) there"
        )
