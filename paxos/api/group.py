"""The interface of a group, for asyncio and for threads. It is the same at a node and at a client."""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, Literal, Protocol, cast, overload

from paxos.api.admin import Admin, SyncAdmin
from paxos.api.backend import GroupCalls, NodeCalls, Unpicklable, read_in_block
from paxos.api.events import Subscription, SyncSubscription
from paxos.api.waiting import (
    ThreadWaiter,
    Waiter,
    blocking,
    blocking_iterator,
    changes,
    give_up,
    then_blocking,
    unchanged,
)
from paxos.errors import NotAvailable
from paxos.group.members.member_table import Members
from paxos.group.tasks._pending import BLOCK, Pending, pending
from paxos.group.tasks.subscriptions import checked_callback
from paxos.machine._calls import Query
from paxos.machine.calls import Command, Outcome
from paxos.machine.statemachine import Consistency, StateMachine
from paxos.status import GroupInfo, Leader, NodeStatus

if TYPE_CHECKING:
    from paxos.api.tables import SyncTables, Tables
    from paxos.api.watches import QueryWatch, SyncQueryWatch
    from paxos.typed.replicated import Replicated

#: A query for :meth:`StateMachine.read`. ``object`` would also allow a command, or a query that is not called.
type PlainQuery = bytes | str | float | tuple[Any, ...] | list[Any] | dict[Any, Any] | None
# Each read calls this. A method of an imported object would be bound anew each time.
_block = BLOCK.get


class Group(Unpicklable):
    """A group, for asyncio: its own values, state machine, leader and checkpoints. :meth:`Node.group` returns it.

    A :class:`Node` and a :class:`Client` are groups, too: they stand for the first group of the cluster. The methods work
    alike, whether the node is in this process or in another one. In the text below, "this node" is the node that is in use.

    Call the methods in the event loop that has opened the node or connected the client. Elsewhere they raise RuntimeError.
    All timeouts are in seconds.
    """

    _subscription = Subscription

    def __init__(self, calls: GroupCalls, waiter: Waiter) -> None:
        self._calls = calls
        self._waiter = waiter
        self._expect, self._expect_awaited = waiter.expect, waiter.expect_awaited

    @property
    def admin(self) -> Admin:
        """The administrative API, for example for checkpoints, hand-overs and changes of the members."""
        return Admin(self._calls, None, self._waiter)

    @property
    def in_process(self) -> bool:
        """True if the node runs in this process. False at a client."""
        return self._calls.in_process

    # -- writes

    @overload
    async def execute[R](
        self, value: Command[R], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int | None = None
    ) -> R: ...
    @overload
    async def execute(
        self, value: bytes, *, key: str | bytes | None = None, timeout: float = 30.0, machine: int | None = None
    ) -> Any: ...
    async def execute(
        self,
        value: Command[Any] | bytes,
        *,
        key: str | bytes | None = None,
        timeout: float = 30.0,
        machine: int | None = None,
    ) -> Any:
        """Applies a command of a :class:`Replicated`, or a value in bytes, exactly once. Returns its result.

        When the call returns, the value is on the disks of a majority, and applied on the node that has served the call. The call
        retries after a leader change. A client also fails over to its next node. Calls that begin together usually share a log
        write. Their order is not defined; :meth:`execute_many` keeps an order. A cancelled call may still be applied, but
        before the later calls of this node or client.

        The leader runs a command, and logs its changes. A retry may run it again, but only one run counts.

        If a command raises an exception that it declares, this call raises it. asyncio cannot propagate ``StopIteration``,
        ``GeneratorExit`` and ``CancelledError``. For these three, the call raises a RuntimeError that names the exception, and
        has it in ``__cause__``. With threads, the caller gets the exception itself.

        :param key: your name for this request, such as an HTTP ``Idempotency-Key``. Later calls with this key and an equal
            value, at any node, get the first result, and apply nothing. The group keeps a key for 24 hours, or for one
            hour if it has over 250,000 keys; see :meth:`Admin.set_key_lifetime`.
        :param timeout: the time after which the call ends with ``NotAvailable`` or ``OutcomeUnknown``.
        :param machine: the id of the state machine. You need it only if the group has several: for bytes, and for a command
            that more than one state machine accepts.
        :raises CommandFailed: the command has raised an exception that it does not declare. It has changed nothing.
        :raises OutcomeUnknown: the call timed out, or this node has stopped. Call again with the same key, at any node.
        :raises NotAvailable, DiskFull: this call has executed nothing within ``timeout``.
        :raises Overloaded: this call has executed nothing. It comes early if the group is too busy to keep ``timeout``.
        :raises KeyReused: the key was used for another value.
        :raises Fenced: the key was abandoned; see :meth:`abandon`.
        :raises ResultNotKept: the value was already executed, but its result is gone. A key keeps results of up to 4 KiB.
        :raises VersionRefused: the leader's class does not fit the command, or a row that it uses. Nothing was changed.
        :raises InvalidValue: the value is larger than ``max_value``, or :meth:`StateMachine.validate` has refused it.
        :raises ConfigError: ``machine`` is missing or not valid.
        :raises NodeClosed: the node or the client was closed.
        """
        done = self._expect_awaited(timeout)
        try:
            self._calls.execute(done, value, key, timeout, machine)
            return await done
        except BaseException:
            give_up(done)
            # Break the reference cycle through the traceback. Otherwise frequent errors would keep the garbage collector busy.
            del done
            raise

    @overload
    async def execute_many[R](
        self, values: Sequence[Command[R]], *, timeout: float = 30.0, machine: int | None = None
    ) -> list[R]: ...
    @overload
    async def execute_many(
        self, values: Sequence[Command[Any] | bytes], *, timeout: float = 30.0, machine: int | None = None
    ) -> list[Any]: ...
    async def execute_many(
        self, values: Sequence[Command[Any] | bytes], *, timeout: float = 30.0, machine: int | None = None
    ) -> list[Any]:
        """Executes values of one state machine in order, each exactly once. Returns one result for each; see :meth:`execute`.

        A long list is split into batches, and other calls may be applied between them. So the call is not a transaction.

        :raises PartialOutcome: some values have no result, or commands have raised exceptions. ``outcomes`` has the result or
            the error of each value. Any other exception applies to all values.
        """
        done = self._expect_awaited(timeout)
        try:
            self._calls.execute_many(done, values, timeout, machine)
            results: list[Any] = await done
        except BaseException:
            give_up(done)
            raise
        return results

    async def abandon(self, key: str | bytes, *, timeout: float = 30.0) -> Outcome:
        """Settles the calls of :meth:`execute` with this key: either their value was applied, or it never will be.

        Call this when you give up on a call whose outcome is not known. You may repeat it, at any node. Call it before the key
        expires, because an expired key is treated as not applied. This call renews the key's lifetime. Until expiry, ``execute``
        with this key raises :exc:`Fenced` if the value was not applied, and returns the first result otherwise.

        :raises OutcomeUnknown, NotAvailable, Overloaded: the key may not be settled yet. Call again.
        """
        done = self._expect(timeout)
        self._calls.abandon(done, key, timeout)
        outcome: Outcome = await done
        return outcome

    @overload
    def propose[R](self, value: Command[R], *, timeout: float = 5.0, machine: int | None = None) -> Pending[R]: ...
    @overload
    def propose(self, value: bytes, *, timeout: float = 5.0, machine: int | None = None) -> Pending[Any]: ...
    def propose(self, value: Command[Any] | bytes, *, timeout: float = 5.0, machine: int | None = None) -> Pending[Any]:
        """Makes a single attempt to apply a value, and returns its result. Prefer :meth:`execute`, which also retries.

        With asyncio, the attempt begins at once, and the method returns a future. ``asyncio.create_task`` and ``TaskGroup``
        accept the future. Cancelling it does not cancel the attempt. For the parameters and other errors, see :meth:`execute`.

        :raises NotAvailable, Overloaded, DiskFull: the value was not executed, and never will be.
        :raises OutcomeUnknown: the value may have been executed, or may be executed later. A change of the leader is enough
            to cause this. If you propose the value again, it may be applied twice.
        :raises Applied: the value was executed, but its result cannot be delivered.
        """
        done = self._expect(timeout)
        self._calls.propose(done, value, timeout, machine)
        return pending(done)

    @overload
    def propose_many[R](
        self, values: Sequence[Command[R]], *, timeout: float = 5.0, machine: int | None = None
    ) -> Pending[list[R]]: ...
    @overload
    def propose_many(
        self, values: Sequence[Command[Any] | bytes], *, timeout: float = 5.0, machine: int | None = None
    ) -> Pending[list[Any]]: ...
    def propose_many(
        self, values: Sequence[Command[Any] | bytes], *, timeout: float = 5.0, machine: int | None = None
    ) -> Pending[list[Any]]:
        """Proposes values of one state machine, and returns one result for each; see :meth:`propose`.

        Values that fit into one instance are applied in order. A longer or slower list takes several instances. Other proposals
        may come between these instances, and a change of the leader may reorder the instances. :meth:`execute_many` always keeps
        the order. A client sends up to 64 MiB in one call.

        :raises PartialOutcome: some values have no result. ``outcomes`` has the result or the error of each value.
        """
        done = self._expect(timeout)
        self._calls.propose_many(done, values, timeout, machine)
        return pending(done)

    # -- reads

    @overload
    def read[R](
        self,
        query: Query[R],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[False] = False,
    ) -> Pending[R]: ...
    @overload
    def read[R](
        self,
        query: Query[R],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> Pending[tuple[R, str]]: ...
    @overload
    def read(
        self,
        query: PlainQuery,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[False] = False,
    ) -> Pending[Any]: ...
    @overload
    def read(
        self,
        query: PlainQuery,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> Pending[tuple[Any, str]]: ...
    def read(
        self,
        query: Any,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: bool = False,
    ) -> Pending[Any]:
        """Answers a query from the state machine of a node. With asyncio, the read begins at once, as for :meth:`propose`.

        A read writes nothing to the log. ``consistency`` is one of these:

        - ``"linearizable"``: the answer shows every value that was acknowledged anywhere before this call. The leader
          sends one round of messages to a majority, to confirm that it is still the leader. One round is enough for all
          reads that are waiting. Another node asks the leader. If these two are a majority, as with three voters, the
          leader answers without a round. Otherwise the read takes two round trips.
        - ``"lease"``: the same guarantee, but a leader with a lease answers without sending messages. The lease is safe
          only if the clocks of all nodes run equally fast; see :meth:`Admin.set_lease`. If the lease is shared, so does
          each voter. A node without a valid lease reads as with ``"linearizable"``.
        - ``"stale"``: the answer shows the present state of this node, which may be old. No other node is needed. With
          ``max_staleness``, the node checks whether its state may be older than this limit. If so, it reads as with
          ``"linearizable"``. So does a node that lacks a value which the leader has shown to this client.

        If the query raises an exception, so does this call, as for a command; see :meth:`execute`. A client gets a copy of the
        exception. If the client has not imported the exception's class, the copy is an instance of the nearest base class.

        :param query: a query of a :class:`Replicated`, or bytes for :meth:`StateMachine.read`. A node in this process also allows
            any other object that the state machine's ``read`` accepts. Unless it is plain data, a type checker needs
            a cast to ``Any``.
        :param max_staleness: the largest age of the state in seconds, for ``"stale"`` only. None: any age.
        :param timeout: the time after which the call ends with ``NotAvailable``.
        :param machine: the id of the state machine; see :meth:`execute`.
        :param with_cursor: return a pair: the answer, and the cursor of the state that was read. :meth:`events` after this cursor
            delivers exactly the events that the answer does not reflect.
        :raises NotAvailable: the read was not confirmed in time, or this node has not caught up. Or the state machine of
            this node has failed, or the node was removed from the cluster.
        :raises ConfigError: ``consistency``, ``max_staleness`` or ``machine`` is not valid.
        :raises Overloaded: too many reads are waiting.
        :raises NodeClosed: the node or the client was closed.
        """
        done = self._expect(timeout, NotAvailable)
        if _block() is None:
            self._calls.read(done, (query,), True, consistency, max_staleness, timeout, machine, with_cursor)
        else:
            _block().read(self._calls, done, (query,), True, consistency, max_staleness, timeout, machine, with_cursor)
        return pending(done)

    @overload
    def read_many[R](
        self,
        queries: list[Query[R]],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[False] = False,
    ) -> Pending[list[R]]: ...
    @overload
    def read_many[R](
        self,
        queries: list[Query[R]],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> Pending[tuple[list[R], str]]: ...
    @overload
    def read_many(
        self,
        queries: Sequence[Query[Any] | PlainQuery],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[False] = False,
    ) -> Pending[list[Any]]: ...
    @overload
    def read_many(
        self,
        queries: Sequence[Query[Any] | PlainQuery],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> Pending[tuple[list[Any], str]]: ...
    def read_many(
        self,
        queries: Sequence[Any],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: bool = False,
    ) -> Pending[Any]:
        """Answers several queries of one state machine from the same state. For the parameters and errors, see :meth:`read`.

        Other groups go on between the queries, but this node applies no writes of this group meanwhile. So the call raises
        ``NotAvailable`` if its queries have taken 5 seconds and a write waits, even with a longer ``timeout``.

        A type checker gives all answers to a list one type. If the answers have different types, pass the queries as a tuple.
        """
        done = self._expect(timeout, NotAvailable)
        read_in_block(self._calls, done, queries, False, consistency, max_staleness, timeout, machine, with_cursor)
        return pending(done)

    # The quotes are for inspect.signature, which would raise NameError at a name that only type checkers import.
    def watch[R](self, query: Query[R], *, timeout: float = 30.0, machine: int | None = None) -> "QueryWatch[R]":  # noqa: UP037
        """Yields the present answer of a query, and then each different one: ``async for answer in group.watch(query)``.

        It may skip answers, but never the last one. No answer comes from an older state than a linearizable read at the start
        of its wait. So it shows your own writes, and goes back only after a restore. A client fails over by itself.

        The node runs the query again when a write changes a key or a range that it has read. A query that has read the time
        also runs once a second, and any other once a minute. Equal watches at a node share their runs, and yield most of its
        thread to calls.

        If the query raises an exception, so does the iteration, as :meth:`read` does at a client. That counts as an answer: if
        you go on with the same watch, it waits for a different one. For the other errors, also see :meth:`read`.

        :param query: a query of a :class:`Replicated`.
        :param timeout: how long the watch tries to find a node that can answer. ``math.inf``: for ever. An answer that does not
            change never causes a timeout.
        :param machine: the id of the state machine; see :meth:`execute`.
        :raises NotAvailable: no node could answer for ``timeout`` seconds. You may go on with the same watch.
        :raises Overloaded: the client already waits for about 20,000 watches, or its user has too much memory at the node.
        :raises UnknownGroup: the group was dropped.
        """
        from paxos.api.watches import QueryWatch, SyncQueryWatch  # lazy: a node of bytes has no watches

        watch = SyncQueryWatch if isinstance(self._waiter, ThreadWaiter) else QueryWatch
        return cast("QueryWatch[R]", watch(self._calls, self._waiter, query, timeout, machine))

    def tables(
        self,
        machine_class: "type[Replicated]",  # noqa: UP037
        *,
        timeout: float = 30.0,
        machine: int | None = None,
    ) -> "Tables":  # noqa: UP037
        """Returns a handle that reads and changes the rows of a typed class, without a query or a command of that class.

        :param machine_class: the class of the state machine.
        :param timeout: the limit for each call of the handle, and for each page of a scan.
        :param machine: the id of the state machine; see :meth:`execute`.
        """
        from paxos.api.tables import SyncTables, Tables  # lazy: a node of bytes loads no typed code

        handle = SyncTables if isinstance(self._waiter, ThreadWaiter) else Tables
        return cast("Tables", handle(self._calls, self._waiter, machine_class, machine, timeout))

    # -- events

    def events(
        self,
        prefix: str = "",
        *,
        after: str | None = None,
        timeout: float = 5.0,
        machine: int | type[StateMachine] | None = None,
    ) -> Subscription:
        """Subscribes to the events whose topics begin with ``prefix``; see :meth:`Replicated.emit` and :meth:`StateMachine.emit`.

        The subscription delivers each event once, in the order of the log, or it raises an error. It never skips an event
        silently. A client fails over to its next node automatically. A waiting subscriber causes no write, and a slow one delays
        nobody: about 1 MiB of events are buffered for it, and later events come from the history that the group keeps.

        With threads, this method waits until the subscription has begun. With asyncio, ``async with`` does so. The errors below
        come from that wait, or from the wait for an event.

        :param after: a cursor of this group, from any node: that of an :class:`Event`, of a subscription, or of a read with
            ``with_cursor=True``. None: the subscription delivers the events of all commands that start after it is established.
            You also get the events of every command that you send through this node or client after this call.
            The subscription may also deliver a few earlier events.
        :param timeout: how long the subscription waits for a node that knows a leader. ``math.inf``: it waits for
            ever. A topic without events never causes a timeout.
        :param machine: the id of a state machine, or a typed class, to get only its events. None: those of the whole group.
        :raises EventsLost: the group no longer has the next event, or the cursor is of another epoch.
        :raises ConfigError: the cursor is garbled, or belongs to another group.
        :raises NotAvailable: the node is cut off, or its state machine has failed or is blocked. Retry, or use another node.
        :raises UnknownGroup: the group was dropped.
        :raises NodeClosed: the node or the client was closed.
        """
        return self._subscription(self._calls, self._waiter, prefix, after, timeout, machine)

    # -- the leader, and the state of the node

    async def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until this node knows a leader that has taken over, has caught up, and votes. An observer needs no vote.
        Returns at once if the state machine of this node has failed, unless its class is refused or cannot be made.

        A stale read then shows all values that the leader had reported as chosen. A typed class must also be recorded, have its
        indexes, and fit the rows. After its start, a node waits for that in all its groups. It gives up on a named group that
        gets no leader, after a minute at most.

        :param timeout: the longest time to wait. None: no limit.
        :raises SchemaDiffers: the cluster or the rows of a group refuse the schema of this node.
        :raises NotAvailable: no leader has taken over within ``timeout``, or this node is still behind or has no vote. The
            message names the nodes to which this node has no connection. A new cluster waits for all its nodes.
        :raises NodeClosed: the node was closed.
        """
        seconds = math.inf if timeout is None else timeout
        done = self._expect(seconds, NotAvailable)
        self._calls.rpcs.wait_ready(done, seconds)
        await done

    def status(self, *, timeout: float = 5.0) -> Pending[NodeStatus]:
        """Returns the current state and the counters of this node, for this group.

        A node in this process answers at once, on any thread. So asyncio code that cannot await may write
        ``node.status().result()``. This also holds for :meth:`leader`, :meth:`Node.members` and :meth:`Node.groups`.

        :raises NotAvailable: only other nodes hold the group, or a client has reached no node within ``timeout``.
        """
        done = self._waiter.expect_fact(timeout)
        self._calls.rpcs.status(done, timeout)
        return pending(done)

    def leader(self, *, timeout: float = 5.0) -> Pending[Leader | None]:
        """Returns the current leader and the version of its leadership, or None if this node knows none; see :meth:`status`.

        Another node may already have taken over. So use the answer only as an optimization, never for correctness.
        """
        done = self._waiter.expect_fact(timeout)
        self._calls.rpcs.leader(done, timeout)
        return pending(done)

    def leaders(self) -> AsyncIterator[Leader | None]:
        """Yields the present leader, and then each new leader that this node learns of. ``None``: no leader is known.

        The iteration ends when the node or the client is closed, or when the group is dropped. If the caller is too slow,
        some leaders are skipped, but never the latest one.
        """
        return changes(self._waiter, self._calls.leaders())

    def on_leader_change(self, call: Callable[[Leader | None], object]) -> Callable[[], None]:
        """Calls ``call`` with the new leader each time this node learns of one, and with None if it no longer knows one.

        To end these calls, call the function that this method returns. ``call`` must not block. With asyncio it runs in the
        event loop, and otherwise on a thread of the library. If it raises an exception, a node raises the alarm
        ``callback-failed``, and a client logs the exception. Both continue.

        :raises TypeError: ``call`` is an ``async def`` function. Use :meth:`leaders` in its place.
        """
        return self._calls.on_leader_change(checked_callback(call))


class FirstGroup(Group):
    """The first group of a cluster, through which a node or a client reaches the other groups."""

    _calls: NodeCalls

    @property
    def admin(self) -> Admin:
        """The administrative API, for example for checkpoints, hand-overs and changes of the members."""
        return Admin(self._calls, self._calls, self._waiter)

    def _handle(self, calls: GroupCalls) -> Group:
        return Group(calls, self._waiter)

    def group(self, name: str) -> Group:
        """Returns a handle for the group with this name. Raises ConfigError if the name is not valid.

        The calls of the returned handle see every ``create_group`` and ``drop_group`` that completed earlier, at any node. If
        there is no such group, the calls end with :exc:`UnknownGroup`. Stale reads, and methods such as ``status``, use only what
        this node knows. A handle never moves on from a dropped group to a new group with the same name.

        The calls end with :exc:`NotAvailable` if only other nodes hold the group, or if its state machine could not be made
        on this node.
        """
        return self._handle(self._calls.named(name))

    async def create_group(
        self, name: str, *, kind: str, voters: Sequence[int] | None = None, timeout: float = 10.0
    ) -> Group:
        """Creates a group, and returns it. If the group already exists with this kind, this method just returns it.
        If the cluster is not bootstrapped yet, this method waits until it is. It retries after the loss of a node.

        The group has its own values, state machine and leader. All groups share the log, the connections and the thread
        of their node, so a group costs little.

        :param name: the name of the group: up to 128 bytes of printable text.
        :param kind: the state machine of the group: a name in ``kinds`` of :meth:`Node.open`. All nodes that will hold the
            group must know this kind.
        :param voters: the nodes that hold the group, which pins it there. None: as many nodes as :meth:`Admin.set_replicas`
            says, or else all voters of the cluster, including those added later. The cluster maintains this number of voters, if
            it has enough nodes. If this node is not among them, the methods of the returned group raise ``NotAvailable``, and
            name the right nodes. A client of :func:`connect` goes there by itself.
        :raises ConfigError: the name, the kind or the voters are not valid.
        :raises ChangeRefused: the group exists with another kind or is still being dropped, or some nodes do not know the kind.
        :raises OutcomeUnknown, NotAvailable: the group may or may not exist. Call this method again.
        """
        done = self._expect(timeout)
        self._calls.create_group(done, name, kind, voters, timeout)
        return self._handle(await done)

    async def drop_group(self, name: str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Drops a group, and deletes its state on all nodes. Its name is then free. :meth:`Admin.purge` also deletes its log.

        After this call, the group answers only stale reads, even at nodes that are cut off. To guarantee this, the drop needs a
        majority of the nodes of the group. After a drop has begun, the cluster finishes it by itself, even if this call fails.
        The call retries after the loss of a node, and never drops a later group with the same name.

        :param force: don't wait for the group's nodes, because they are gone for good. If they are only cut off, they may
            still answer reads, and acknowledge writes that are lost, while a new group has the name.
        :raises UnknownGroup: there is no group with this name.
        :raises OutcomeUnknown, NotAvailable: the group may still exist. Call this method again.
        """
        done = self._expect(timeout)
        self._calls.drop_group(done, timeout, name=name, force=bool(force))
        await done

    def groups(self, *, timeout: float = 5.0) -> Pending[list[GroupInfo]]:
        """Returns all groups that this node knows, including those that only other nodes hold; see :meth:`status`."""
        done = self._waiter.expect_fact(timeout)
        self._calls.rpcs.groups(done, timeout)
        return pending(done)

    def members(self, *, timeout: float = 5.0) -> Pending[Members]:
        """Returns the members of the cluster that this node knows; see :meth:`status`.

        Changes of the members go through the log. So a node that has not caught up may not know the latest change. A
        new node knows no members until it has joined.
        """
        done = self._waiter.expect_fact(timeout)
        self._calls.rpcs.members(done, timeout)
        return pending(done)


# -- The classes for threads. These helpers restore the overloads that `blocking` loses: the result type depends on the argument.
# An editor finds the docstring of the method for asyncio through `P`.


class _Write[**P](Protocol):
    @overload
    def __call__[R](self, value: Command[R], /, *args: P.args, **options: P.kwargs) -> R: ...
    @overload
    def __call__(self, value: bytes, /, *args: P.args, **options: P.kwargs) -> Any: ...


class _WriteMany[**P](Protocol):
    @overload
    def __call__[R](self, values: Sequence[Command[R]], /, *args: P.args, **options: P.kwargs) -> list[R]: ...
    @overload
    def __call__(self, values: Sequence[Command[Any] | bytes], /, *args: P.args, **options: P.kwargs) -> list[Any]: ...


class _Read[**P](Protocol):
    @overload
    def __call__[R](self, query: Query[R], /, *args: P.args, **options: P.kwargs) -> R: ...
    @overload
    def __call__(self, query: PlainQuery, /, *args: P.args, **options: P.kwargs) -> Any: ...
    @overload
    def __call__[R](
        self,
        query: Query[R],
        /,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> tuple[R, str]: ...
    @overload
    def __call__(
        self,
        query: PlainQuery,
        /,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> tuple[Any, str]: ...


class _ReadMany[**P](Protocol):
    # The overloads do not overlap, because `P` allows only with_cursor=False.
    @overload
    def __call__[R](self, queries: list[Query[R]], /, *args: P.args, **options: P.kwargs) -> list[R]: ...  # type: ignore[overload-overlap]
    @overload
    def __call__(
        self, queries: Sequence[Query[Any] | PlainQuery], /, *args: P.args, **options: P.kwargs
    ) -> list[Any]: ...
    @overload
    def __call__[R](
        self,
        queries: list[Query[R]],
        /,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> tuple[list[R], str]: ...
    @overload
    def __call__(
        self,
        queries: Sequence[Query[Any] | PlainQuery],
        /,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int | None = None,
        with_cursor: Literal[True],
    ) -> tuple[list[Any], str]: ...


class _Watch[**P](Protocol):
    def __call__[R](self, query: Query[R], *args: P.args, **kwargs: P.kwargs) -> SyncQueryWatch[R]: ...


def _write[**P](method: Callable[Concatenate[Any, Any, P], Awaitable[Any]]) -> _Write[P]:
    return cast("_Write[P]", blocking(method))


def _write_many[**P](method: Callable[Concatenate[Any, Any, P], Awaitable[Any]]) -> _WriteMany[P]:
    return cast("_WriteMany[P]", blocking(method))


def _read[**P](method: Callable[Concatenate[Any, Any, P], Awaitable[Any]]) -> _Read[P]:
    return cast("_Read[P]", blocking(method))


def _read_many[**P](method: Callable[Concatenate[Any, Any, P], Awaitable[Any]]) -> _ReadMany[P]:
    return cast("_ReadMany[P]", blocking(method))


def _watch[**P](method: Callable[Concatenate[Any, Any, P], object]) -> _Watch[P]:
    return cast("_Watch[P]", method)


def _subscribe[**P](
    method: Callable[Concatenate[Any, P], Subscription],
) -> Callable[Concatenate[Any, P], SyncSubscription]:
    return cast("Callable[Concatenate[Any, P], SyncSubscription]", then_blocking(method, Subscription.__aenter__))


def _tables[**P](method: Callable[Concatenate[Any, P], Tables]) -> Callable[Concatenate[Any, P], SyncTables]:
    return cast("Callable[Concatenate[Any, P], SyncTables]", method)


def _of_threads[**P](method: Callable[Concatenate[Any, P], Group]) -> Callable[Concatenate[Any, P], SyncGroup]:
    return cast("Callable[Concatenate[Any, P], SyncGroup]", method)


class SyncGroup(Unpicklable):
    """A group, for programs with threads. It has the methods of :class:`Group`, but they wait for their result.

    You may call them on any thread, except on those of the library. There, a method that would have to wait raises
    RuntimeError. So do not call such methods in ``apply`` or in a callback.
    """

    _subscription = SyncSubscription

    def __init__(self, calls: GroupCalls) -> None:
        self._calls = calls
        self._waiter = ThreadWaiter(calls.refuse_own_thread, calls.in_process)
        self._expect = self._expect_awaited = self._waiter.expect

    @property
    def admin(self) -> SyncAdmin:
        """The administrative API, for example for checkpoints, hand-overs and changes of the members."""
        return SyncAdmin(self._calls, None, self._waiter)

    @property
    def in_process(self) -> bool:
        """True if the node runs in this process. False at a client."""
        return self._calls.in_process

    execute = _write(Group.execute)
    execute_many = _write_many(Group.execute_many)
    abandon = blocking(Group.abandon)
    propose = _write(Group.propose)
    propose_many = _write_many(Group.propose_many)
    read = _read(Group.read)
    read_many = _read_many(Group.read_many)
    watch = _watch(Group.watch)
    tables = _tables(Group.tables)
    events = _subscribe(Group.events)
    wait_ready = blocking(Group.wait_ready)
    status = blocking(Group.status)
    leader = blocking(Group.leader)
    leaders = blocking_iterator(Group.leaders)
    on_leader_change = unchanged(Group.on_leader_change)


def parts_of(group: Group | SyncGroup) -> tuple[GroupCalls, Waiter]:
    return group._calls, group._waiter


class SyncFirstGroup(SyncGroup):
    """Like :class:`FirstGroup`, for programs with threads."""

    _calls: NodeCalls

    @property
    def admin(self) -> SyncAdmin:
        """The administrative API, for example for checkpoints, hand-overs and changes of the members."""
        return SyncAdmin(self._calls, self._calls, self._waiter)

    def _handle(self, calls: GroupCalls) -> SyncGroup:
        return SyncGroup(calls)

    group = _of_threads(FirstGroup.group)
    create_group = _of_threads(blocking(FirstGroup.create_group))
    drop_group = blocking(FirstGroup.drop_group)
    groups = blocking(FirstGroup.groups)
    members = blocking(FirstGroup.members)
