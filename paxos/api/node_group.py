"""The asyncio API of one group. A node has the same methods, for its first group."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, TypeVar, overload

from paxos.api.common import FIND_GROUP, AnyGroup
from paxos.engine._receiver import future_maker
from paxos.errors import PaxosError
from paxos.group.group import Group
from paxos.group.master_calls import hand_over, set_lease
from paxos.machine.commands import Command, Query
from paxos.machine.statemachine import Consistency
from paxos.members.mastership import Master, lease_not_chosen, not_taken_over
from paxos.node.executing import reset_time, set_key_lifetime, set_key_limit
from paxos.node.lookups import Reference
from paxos.node.runtime import NodeRuntime
from paxos.system.keys import Outcome
from paxos.system.skip_list import value_id
from paxos.tasks._pending import Pending, pending
from paxos.tasks.completion import Completion

__all__ = ["NodeGroup"]

T = TypeVar("T")
R = TypeVar("R")


class NodeGroup(AnyGroup):
    """One of the groups on a node, for asyncio. :meth:`Node.create_group` and :meth:`Node.group` return it.

    A group has its own values, state machine, master, checkpoints and keys. Call all methods on the thread of the
    event loop in which the node was opened. All timeouts are in seconds.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        group: Group,
        loop: asyncio.AbstractEventLoop,
        iterating: set[asyncio.Event],
        reference: Reference | None = None,
    ) -> None:
        self._runtime = runtime
        self._last = group
        self._reference = reference
        self._loop = loop
        self._new_future = future_maker(loop)
        self._iterating = iterating

    @overload
    def propose(self, value: Command[R], *, timeout: float = 5.0, machine: int = 0) -> Pending[R]: ...
    @overload
    def propose(self, value: bytes, *, timeout: float = 5.0, machine: int = 0) -> Pending[Any]: ...
    def propose(self, value: bytes | Command[Any], *, timeout: float = 5.0, machine: int = 0) -> Pending[Any]:
        """Proposes a value, or a command of a :class:`paxos.Replicated`. Await the returned future to get what ``apply``
        or the command returns.

        When the future has a result, the value is on the disks of a majority, and applied on this node. Otherwise the
        future ends with one of these errors:

        - :exc:`NotAvailable` or :exc:`Overloaded`: the value was not executed, and never will be.
        - :exc:`OutcomeUnknown`: the value may have been executed, or may be executed later.
        - :exc:`Applied`: the value was executed, but its result cannot be delivered.

        The proposal begins at once. ``asyncio.create_task`` and ``TaskGroup`` take the future, too. Cancelling the future
        does not cancel the proposal.

        If a command raises an exception that it declares, the future ends with this exception. asyncio cannot pass on
        ``StopIteration``, ``GeneratorExit`` and ``CancelledError``. For these it ends with a RuntimeError that names the
        exception, and has it in ``__cause__``. With threads, the caller gets the exception itself.

        :param timeout: the time after which the future ends with ``NotAvailable`` or ``OutcomeUnknown``.
        :param machine: the id of the state machine, if there are several.
        :raises ValueTooLarge: the value is larger than ``max_value``.
        :raises InvalidValue: :meth:`StateMachine.validate` has refused the value.
        :raises Overloaded: too many proposals are under way.
        :raises DiskFull: the disk of this node is full.
        :raises NodeClosed: the node was closed.
        """
        future: asyncio.Future[Any] = self._new_future()
        if self._reference is not None or not self._last.proposals.submit_plain(future, value, timeout, machine):
            self._propose(future, value, timeout, machine)
        return pending(future)

    @overload
    def propose_many(
        self, values: Sequence[Command[R]], *, timeout: float = 5.0, machine: int = 0
    ) -> Pending[list[R]]: ...
    @overload
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> Pending[list[Any]]: ...
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> Pending[list[Any]]:
        """Proposes values in order. Await the returned future to get a list with one result for each value.

        Values that do not fit into one instance are spread over several instances. Other proposals may come between
        these instances. If some values have no result, the future ends with :exc:`PartialOutcome`, which tells the
        outcome of each value. For the parameters and all other errors, see :meth:`propose`.
        """
        return pending(self._start_call(lambda future, left: self._submit_many(future, values, left, machine), timeout))

    @overload
    async def execute(
        self, value: Command[R], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> R: ...
    @overload
    async def execute(
        self, value: bytes, *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any: ...
    async def execute(
        self, value: bytes | Command[Any], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any:
        """Proposes a value until its outcome is known, and returns its result. The value is applied only once.

        Unlike :meth:`propose`, this method tries again after a change of the master. It takes the same values. Calls without a
        key share batches, so they are much faster than calls with keys. Cancelling a call does not take its value back.

        :param key: your name for this request, such as an HTTP ``Idempotency-Key``. Later calls with this key and an equal
            value, at any node, get the first result, and apply nothing. The group keeps a key for an hour; see
            :meth:`set_key_lifetime`.
        :raises OutcomeUnknown: the time is over, or this node has stopped. Call again with the same key, at any node.
        :raises NotAvailable, Overloaded: this call has executed nothing within ``timeout``.
        :raises KeyReused: the key was used for another value.
        :raises Fenced: the key was abandoned; see :meth:`abandon`.
        :raises ResultNotKept: the value was executed before. Its result was no plain data of at most 4 KiB, or is gone.
        :raises VersionRefused: the command needs a later version of the rules than the one in force; see :meth:`Node.upgrade`.
        """
        if self._reference is not None:
            return await self._start_call(
                lambda future, left: self._execute(future, value, key, left, machine), timeout
            )
        future: asyncio.Future[Any] = self._new_future()
        proposals = self._last.proposals
        if not (
            proposals.collector.add(future, value, timeout, machine)
            if key is None
            else proposals.keyed.add(future, value, key, timeout, machine)
        ):
            self._execute(future, value, key, timeout, machine)
        return await future

    def _soon(self, call: Callable[[], object]) -> None:
        self._loop.call_soon(call)

    @overload
    async def execute_many(
        self, values: Sequence[Command[R]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[R]: ...
    @overload
    async def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]: ...
    async def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]:
        """Executes values in order, each only once, and returns one result for each; see :meth:`execute`.

        Many values travel in several batches, and other calls may come between them. So the call is no transaction.

        :raises PartialOutcome: some values have no result, or commands have raised exceptions. ``outcomes`` has the result or
            the error of each value. Each other error is the outcome of all values.
        """
        results: list[Any] = await self._start_call(
            lambda future, left: self._execute_many(future, values, left, machine), timeout
        )
        return results

    async def abandon(self, key: str | bytes, *, timeout: float = 30.0) -> Outcome:
        """Settles the calls of :meth:`execute` with this key: either their value was applied, or it never will be.

        Call this when you give up a call whose outcome is not known. You may repeat it, at any node. Call it within the
        lifetime of the key, because a forgotten key counts as not applied. It keeps the key for another lifetime. Meanwhile
        ``execute`` with this key raises :exc:`Fenced` if the value was not applied, and returns the first result otherwise.

        :raises OutcomeUnknown, NotAvailable, Overloaded: the key may not be settled yet. Call again.
        """
        outcome: Outcome = await self._start_call(lambda future, left: self._abandon(future, key, left), timeout)
        return outcome

    async def set_key_limit(self, keys: int, *, timeout: float = 5.0) -> None:
        """Sets how many keys of :meth:`execute` this group keeps at most. The setting holds on all nodes, and survives restarts.

        The default is 2,500,000. A key takes 72 bytes on each node while it is kept. A full group refuses new keys, and
        forgets none early. The errors are those of :meth:`propose`.
        """
        await self._start_call(
            lambda future, left: set_key_limit(self._runtime, self._group, future, keys, left), timeout
        )

    async def set_key_lifetime(self, seconds: float, *, timeout: float = 5.0) -> None:
        """Sets for how long this group keeps new keys of :meth:`execute`. The setting holds on all nodes, and survives restarts.

        For the number of keys, see :meth:`set_key_limit`. The errors are those of :meth:`propose`.
        """
        await self._start_call(
            lambda future, left: set_key_lifetime(self._runtime, self._group, future, seconds, left), timeout
        )

    async def reset_time(self, *, timeout: float = 5.0) -> None:
        """Sets the agreed time of this group back to the wall clocks of a majority, after the alarm ``time-ahead``.

        Only this call makes ``self.paxos.now`` go back. It does not change the steady time, so leases, timers and keys stay as
        they are. The errors are those of :meth:`propose`. You may repeat the call.
        """
        await self._start_call(lambda future, left: reset_time(self._group, future, left), timeout)

    @overload
    def read(
        self,
        query: Query[R],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> Pending[R]: ...
    @overload
    def read(
        self,
        query: Any,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> Pending[Any]: ...
    def read(
        self,
        query: Any,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> Pending[Any]:
        """Reads from the state machine of this node. Await the returned future to get the result of the state machine's
        ``read(query)``.

        A read writes nothing to the log. ``consistency`` is one of these:

        - ``"linearizable"``: the answer shows every value that was acknowledged anywhere before this call. The master
          sends one round of messages to a majority, to confirm that it is still the master. One round is enough for all
          reads that are waiting. On other nodes, a read must first ask the master, which takes another round trip.
        - ``"lease"``: the same guarantee, but a master with a lease answers without sending messages. The lease is safe
          only if the clocks of all nodes run equally fast; see :meth:`set_lease`. Other nodes, and a master without a
          lease, read as with ``"linearizable"``.
        - ``"stale"``: the answer shows the present state of this node, which may be old. No other node is needed. With
          ``max_staleness``, the node checks whether its state may be older than this limit. If so, it reads as with
          ``"linearizable"``.

        The future ends with :exc:`NotAvailable` if the read was not confirmed in time, or if this node has not caught
        up. If the state machine's ``read`` raises an exception, the future ends with this exception, as
        for a command; see :meth:`propose`.

        :param query: any object that the state machine's ``read`` accepts. The query does not leave this process.
        :param max_staleness: the largest age of the state in seconds, for ``"stale"`` only. None: any age.
        :param timeout: the time after which the future ends with ``NotAvailable``.
        :param machine: the id of the state machine, if there are several.
        :raises ConfigError: ``consistency``, ``max_staleness`` or ``machine`` is not valid.
        :raises Overloaded: too many reads are waiting.
        :raises NotAvailable: the state machine of this node has failed, or the node was removed from the cluster.
        :raises NodeClosed: the node was closed.
        """
        future: asyncio.Future[Any] = self._new_future()
        self._read(future, (query,), True, consistency, max_staleness, timeout, machine, True)
        return pending(future)

    def read_many(
        self,
        queries: Sequence[Any],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> Pending[list[Any]]:
        """Answers several queries from the same state. For the parameters and errors, see :meth:`read`."""
        return pending(
            self._start(
                lambda future: self._read(future, queries, False, consistency, max_staleness, timeout, machine, True)
            )
        )

    def _start(self, begin: Callable[[asyncio.Future[T]], object]) -> asyncio.Future[T]:
        """Creates a future, passes it to ``begin``, and returns it. ``begin`` must make sure that the future gets a
        result."""
        future: asyncio.Future[T] = self._loop.create_future()
        begin(future)
        return future

    def _start_call(self, begin: Callable[[Completion, float], object], timeout: float) -> asyncio.Future[Any]:
        """Like ``_start``, for a call that must see all earlier creates and drops; see ``_call``."""
        return self._start(lambda future: self._call(future, timeout, begin))

    async def _within(self, future: asyncio.Future[T], timeout: float | None, late: Callable[[], PaxosError]) -> T:
        try:
            return await asyncio.wait_for(future, timeout)
        except TimeoutError:
            raise self._explained(late()) from None

    async def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until this node knows a master that has taken over. Returns at once if the state machine of this node
        has failed.

        :param timeout: the longest time to wait. None: no limit.
        :raises NotAvailable: no master has taken over within ``timeout``. The message names the nodes to which this node
            has no connection. A new cluster waits for all its nodes.
        :raises NodeClosed: the node was closed.
        """
        await self._within(
            self._start(lambda future: self._ready(future, timeout)), timeout, lambda: self._no_master(timeout)
        )

    def masters(self) -> AsyncIterator[Master | None]:
        """Yields the present master, and then each new master that this node learns of. ``None`` means that no master
        is known.

        The iteration ends when the node is closed. If the caller is too slow, some masters are skipped, but never the
        latest one.
        """
        group = self._group
        return self._each(group, group.mastership.watch, lambda: group.mastership.now)

    async def transfer(self, node_id: int, timeout: float = 5.0) -> Master:
        """Hands the mastership over to another node, and returns the new master after it has taken over.

        Call this method on the master. The new master takes over without waiting for an election timeout. Proposals
        that arrive in the meantime do not fail, but wait for the new master.

        :raises NotAvailable: this node is not the master, or the other node does not answer, or it has not taken over in
            time. If a third node has become the master instead, the error names it.
        :raises ConfigError: the other node has no vote, or is this node.
        """
        future: asyncio.Future[Master] = self._start_call(
            lambda future, _: hand_over(self._group, node_id, future), timeout
        )
        return await self._within(future, timeout, lambda: not_taken_over(node_id, timeout))

    async def resign(self, timeout: float = 5.0) -> Master:
        """Hands the mastership over to the node with the highest priority; see :meth:`transfer`.

        If several nodes have this priority, the node that knows the most chosen instances becomes the master.
        """
        return await self.transfer(0, timeout)

    async def set_lease(self, seconds: float, timeout: float = 5.0) -> None:
        """Sets the length of leases for the whole cluster. The setting also survives restarts.

        Call this method on the master. While a master holds a lease, no other node becomes the master. So the master
        can answer ``read(consistency="lease")`` without messages. Leases have two costs:

        - The clocks of the nodes must run equally fast, within 0.7 %. Otherwise a read with a lease may return old
          data.
        - After a master has died, other nodes must wait until its lease has ended. A node that starts must also wait
          for the length of a lease before it votes. A lease of half the ``election_timeout`` does not delay an
          election.

        :param seconds: the length, at most 60. 0 switches leases off.
        :raises ConfigError: the length is not valid.
        :raises NotAvailable: this node is not the master.
        :raises OutcomeUnknown: the new length was not chosen in time, another node has become the master, or the node
            was closed. The new length may still be chosen later. To be sure, call this method again on the master.
        """
        future: asyncio.Future[None] = self._start_call(
            lambda future, _: set_lease(self._group, seconds, future), timeout
        )
        await self._within(future, timeout, lambda: lease_not_chosen(timeout))

    async def _each(
        self, group: Group, watch: Callable[[Callable[[T], object]], Callable[[], None]], now: Callable[[], T]
    ) -> AsyncIterator[T]:
        changed = asyncio.Event()
        stop = watch(lambda _: changed.set())
        self._iterating.add(changed)
        try:
            last: object = changed  # not equal to any value that now() returns
            while not (self._last.closed or group.closed):  # in a forked child, the first test raises
                changed.clear()
                if (newest := now()) != last:
                    last = newest
                    yield newest
                else:
                    await changed.wait()
        finally:
            stop()
            self._iterating.discard(changed)

    async def skip(self, instance: int, place: int, checksum: str, *, timeout: float = 30.0) -> None:
        """Skips a value that no node can apply, on all nodes. Call it at a node that has failed at this value.

        Take the arguments from the alarm ``apply-failed``. Afterwards, restart the nodes that raise the alarm
        ``value-skipped``. They build their state without the value. Never skip a value that your service needs: if you
        can correct the state machine, do this instead.

        A majority of the voters must have failed at the value. If they have agreed to skip it, they never apply it any
        more. So if this method fails, call it again.

        :raises ConfigError: this node has not failed at this value.
        :raises Refused: other nodes have applied the value, so it cannot be skipped.
        :raises NotAvailable: within ``timeout``, there was no majority that has failed at the value.
        :raises OutcomeUnknown: the value may be skipped later. Call this method again.
        :raises NodeClosed: the node was closed.
        """
        value = value_id(instance, place, checksum)
        await self._start(lambda future: self._group.skip_vote.begin(future, value, timeout))

    async def checkpoint(self) -> int:
        """Makes a checkpoint of the present state. Returns the number of instances that the checkpoint covers.

        When this method returns, the checkpoint is durable and was verified. The node may then delete the part of the
        log that the checkpoint covers. If a checkpoint is already being made, this method waits for that checkpoint. If
        the state machine's ``snapshot`` raises an exception, this method raises it, too.

        :raises CheckpointFailed, StorageError: the checkpoint could not be made, for the reason in the message.
        :raises NodeClosed: the node was closed.
        """
        instances: int = await self._start_call(lambda future, _: self._group.checkpoint(future), FIND_GROUP)
        return instances
