"""The API for programs with threads: a node whose methods wait for their results."""

from __future__ import annotations

import concurrent.futures
import os
import queue
import select
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, BinaryIO, Final, Generic, Self, TypeVar, Unpack, overload

from paxos.alarm import Alarms
from paxos.api.common import FIND_GROUP, AnyGroup, AnyNode, metrics_server
from paxos.checkpoints.backup_file import save_backup
from paxos.config import NodeOptions, Options, own_name_known
from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError
from paxos.group.group import Group
from paxos.group.master_calls import hand_over, set_lease
from paxos.logs import logs_as
from paxos.machine.commands import Command, Query
from paxos.machine.statemachine import Consistency, StateMachineFactory
from paxos.members.mastership import Master, lease_not_chosen, not_taken_over
from paxos.members.membership import ChangeKind, Members
from paxos.network._engine import Engine
from paxos.node.backup import CATCH_UP
from paxos.node.executing import reset_time, set_key_lifetime, set_key_limit
from paxos.node.kinds import Kinds
from paxos.node.lookups import Reference
from paxos.node.real import open_node
from paxos.node.runtime import NodeRuntime
from paxos.remote.addresses import Endpoint
from paxos.remote.greenlets import refuse_greenlets
from paxos.remote.loop_thread import LoopThread
from paxos.remote.rights import ServeGate
from paxos.remote.server import Server
from paxos.status import BackupInfo, GroupInfo
from paxos.system.group_table import GroupRow
from paxos.system.keys import Outcome
from paxos.system.skip_list import value_id
from paxos.tasks.completion import FOREVER, Completion, ThreadFuture

__all__ = ["SyncGroup", "SyncNode"]

T = TypeVar("T")
R = TypeVar("R")

#: A call waits this number of seconds longer than its time limit, because the node knows best how the call has ended.
GRACE: Final = 0.5
STUCK: Final = (
    "the thread that applies values did not answer in time. "
    "Perhaps a method of the state machine or a callback is blocked"
)


class _Answer(Generic[T]):
    """The completion of a call whose thread waits. It needs no condition variable, so it is much cheaper than a future."""

    __slots__ = ("_done", "_outcomes")

    def __init__(self) -> None:
        self._done = False
        self._outcomes: queue.SimpleQueue[tuple[Any, BaseException | None]] = (
            queue.SimpleQueue()
        )  # the first one counts

    def done(self) -> bool:
        return self._done

    def set_result(self, result: object, /) -> None:
        self._done = True
        self._outcomes.put((result, None))

    def set_exception(self, error: BaseException, /) -> None:
        self._done = True
        self._outcomes.put((None, error))

    set_raised = set_exception

    def wait(self, timeout: float, late: type[PaxosError] = OutcomeUnknown) -> T:
        """Returns the result, or raises the error. Raises ``late`` if there is neither soon after ``timeout`` seconds."""
        result: T
        try:
            result, error = self._outcomes.get(True, min(max(timeout + GRACE, 0), threading.TIMEOUT_MAX / 2))
        except queue.Empty:
            raise late(STUCK) from None
        if error is None:
            return result
        try:
            raise error
        finally:
            del error  # otherwise the error and this frame would keep each other alive


class _Reply(ThreadFuture[T]):
    """The future of a call with a time limit.

    Normally the node ends the future in time. If the thread that applies values is stuck, for example in ``apply``,
    ``result()`` raises OutcomeUnknown a little after the time limit.
    """

    def __init__(self, alarms: Alarms, timeout: float) -> None:
        super().__init__()
        self._alarms = alarms
        self._until = time.monotonic() + timeout + GRACE

    def exception(self, timeout: float | None = None) -> BaseException | None:
        left = min(max(self._until - time.monotonic(), 0), threading.TIMEOUT_MAX)
        try:
            return super().exception(left if timeout is None else min(timeout, left))
        except TimeoutError:
            if timeout is not None and timeout < left:
                raise
        return OutcomeUnknown(STUCK)

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[T]], object]) -> None:
        super().add_done_callback(partial(self._alarms.run_callback, "the callback of a future", fn))


class SyncGroup(AnyGroup):
    """One of the groups on a node, for programs with threads; see :class:`paxos.NodeGroup`. All methods may be called on
    any thread."""

    def __init__(
        self,
        runtime: NodeRuntime,
        group: Group,
        thread: threading.Thread,
        iterating: set[threading.Event],
        reference: Reference | None = None,
    ) -> None:
        self._runtime = runtime
        self._last = group
        self._reference = reference
        self._thread = thread
        self._iterating = iterating

    @overload
    def submit(self, value: Command[R], *, timeout: float = 5.0, machine: int = 0) -> concurrent.futures.Future[R]: ...
    @overload
    def submit(self, value: bytes, *, timeout: float = 5.0, machine: int = 0) -> concurrent.futures.Future[Any]: ...
    def submit(
        self, value: bytes | Command[Any], *, timeout: float = 5.0, machine: int = 0
    ) -> concurrent.futures.Future[Any]:
        """Proposes a value, and returns at once with a future for the result.

        Parameters and errors are those of :meth:`paxos.Node.propose`.
        """
        future: _Reply[Any] = _Reply((self._last if self._has_group else self._runtime.first).alarms, timeout)
        if self._reference is not None or not self._last.proposals.submit_plain(future, value, timeout, machine):
            self._propose(future, value, timeout, machine)
        return future

    @overload
    def propose(self, value: Command[R], *, timeout: float = 5.0, machine: int = 0) -> R: ...
    @overload
    def propose(self, value: bytes, *, timeout: float = 5.0, machine: int = 0) -> Any: ...
    def propose(self, value: bytes | Command[Any], *, timeout: float = 5.0, machine: int = 0) -> Any:
        """Proposes a value, and returns the result of ``apply`` on this node; see :meth:`paxos.Node.propose`."""
        self._not_here()
        answer: _Answer[Any] = _Answer()
        if self._reference is not None or not self._last.proposals.submit_plain(answer, value, timeout, machine):
            self._propose(answer, value, timeout, machine)
        return answer.wait(timeout)

    @overload
    def propose_many(self, values: Sequence[Command[R]], *, timeout: float = 5.0, machine: int = 0) -> list[R]: ...
    @overload
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> list[Any]: ...
    def propose_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 5.0, machine: int = 0
    ) -> list[Any]:
        """Proposes values in order, and returns one result for each; see :meth:`paxos.Node.propose_many`."""
        return self._ask(
            self._finding(lambda future, left: self._submit_many(future, values, left, machine), timeout), timeout
        )

    @overload
    def execute(
        self, value: Command[R], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> R: ...
    @overload
    def execute(
        self, value: bytes, *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any: ...
    def execute(
        self, value: bytes | Command[Any], *, key: str | bytes | None = None, timeout: float = 30.0, machine: int = 0
    ) -> Any:
        """Proposes a value until its outcome is known, and applies it only once; see :meth:`paxos.Node.execute`."""
        if self._reference is not None:
            return self._ask(
                self._finding(lambda future, left: self._execute(future, value, key, left, machine), timeout), timeout
            )
        self._not_here()
        answer: _Answer[Any] = _Answer()
        proposals = self._last.proposals
        if not (
            proposals.collector.add(answer, value, timeout, machine)
            if key is None
            else proposals.keyed.add(answer, value, key, timeout, machine)
        ):
            self._execute(answer, value, key, timeout, machine)
        return answer.wait(timeout)

    @overload
    def execute_many(self, values: Sequence[Command[R]], *, timeout: float = 30.0, machine: int = 0) -> list[R]: ...
    @overload
    def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]: ...
    def execute_many(
        self, values: Sequence[bytes | Command[Any]], *, timeout: float = 30.0, machine: int = 0
    ) -> list[Any]:
        """Executes values in order, each only once; see :meth:`paxos.Node.execute_many`."""
        return self._ask(
            self._finding(lambda future, left: self._execute_many(future, values, left, machine), timeout), timeout
        )

    def abandon(self, key: str | bytes, *, timeout: float = 30.0) -> Outcome:
        """Settles the calls of ``execute`` with this key; see :meth:`paxos.Node.abandon`."""
        outcome: Outcome = self._ask(
            self._finding(lambda future, left: self._abandon(future, key, left), timeout), timeout
        )
        return outcome

    def set_key_limit(self, keys: int, *, timeout: float = 5.0) -> None:
        """Sets how many keys this group keeps at most; see :meth:`paxos.Node.set_key_limit`."""
        self._ask(
            self._finding(lambda future, left: set_key_limit(self._runtime, self._group, future, keys, left), timeout),
            timeout,
        )

    def reset_time(self, *, timeout: float = 5.0) -> None:
        """Sets the agreed time of this group back to the wall clocks; see :meth:`paxos.Node.reset_time`."""
        self._ask(self._finding(lambda future, left: reset_time(self._group, future, left), timeout), timeout)

    def set_key_lifetime(self, seconds: float, *, timeout: float = 5.0) -> None:
        """Sets for how long this group keeps new keys; see :meth:`paxos.Node.set_key_lifetime`."""
        self._ask(
            self._finding(
                lambda future, left: set_key_lifetime(self._runtime, self._group, future, seconds, left), timeout
            ),
            timeout,
        )

    @overload
    def read(
        self,
        query: Query[R],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> R: ...
    @overload
    def read(
        self,
        query: Any,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> Any: ...
    def read(
        self,
        query: Any,
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> Any:
        """Reads from the state machine of this node, and returns the answer; see :meth:`paxos.Node.read`."""
        return self._ask(
            lambda future: self._read(future, (query,), True, consistency, max_staleness, timeout, machine, False),
            timeout,
            NotAvailable,
        )

    def read_many(
        self,
        queries: Sequence[Any],
        *,
        consistency: Consistency = "linearizable",
        max_staleness: float | None = None,
        timeout: float = 5.0,
        machine: int = 0,
    ) -> list[Any]:
        """Answers several queries from the same state; see :meth:`paxos.Node.read_many`."""
        return self._ask(
            lambda future: self._read(future, queries, False, consistency, max_staleness, timeout, machine, False),
            timeout,
            NotAvailable,
        )

    def wait_ready(self, timeout: float | None = None) -> None:
        """Waits until this node knows a master that has taken over; see :meth:`paxos.Node.wait_ready`."""
        self._wait(lambda future: self._ready(future, timeout), timeout, lambda: self._no_master(timeout))

    def _finding(self, begin: Callable[[Completion, float], object], timeout: float) -> Callable[[Completion], None]:
        """Returns the beginning of a call that must see all earlier creates and drops; see ``_call``."""
        return lambda future: self._call(future, timeout, begin)

    def _ask(self, begin: Callable[[_Answer[T]], object], timeout: float, late: type[PaxosError] = OutcomeUnknown) -> T:
        """Calls ``begin`` with a new completion, and waits for it. For the other parameters, see ``_Answer.wait``."""
        self._not_here()
        answer: _Answer[T] = _Answer()
        begin(answer)
        return answer.wait(timeout, late)

    def _wait(
        self,
        begin: Callable[[concurrent.futures.Future[T]], object],
        timeout: float | None = None,
        late: Callable[[], PaxosError] | None = None,
    ) -> T:
        """Calls ``begin`` with a new future, and waits for the future. Raises ``late()`` after ``timeout`` seconds."""
        self._not_here()
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        begin(future)
        try:
            return future.result(timeout)
        except TimeoutError:
            if late is None:
                raise  # this call has no time limit, so the state machine raised the error
            future.cancel()
            raise self._explained(late()) from None

    def _not_here(self) -> None:
        own = self._last.applier.thread if self._has_group else None
        if threading.current_thread() in (self._thread, own):
            raise RuntimeError(
                "a call in apply() or in the callback of a future would wait for its own thread for ever. Use submit(), "
                "or call it on another thread"
            )

    def transfer(self, node_id: int, timeout: float = 5.0) -> Master:
        """Hands the mastership over to another node, and returns the new master; see :meth:`paxos.Node.transfer`."""
        master: Master = self._wait(
            self._finding(lambda future, _: hand_over(self._group, node_id, future), timeout),
            timeout,
            lambda: not_taken_over(node_id, timeout),
        )
        return master

    def resign(self, timeout: float = 5.0) -> Master:
        """Hands the mastership over to the node with the highest priority; see :meth:`paxos.Node.resign`."""
        return self.transfer(0, timeout)

    def set_lease(self, seconds: float, timeout: float = 5.0) -> None:
        """Sets the length of leases for the whole cluster; see :meth:`paxos.Node.set_lease`."""
        self._wait(
            self._finding(lambda future, _: set_lease(self._group, seconds, future), timeout),
            timeout,
            lambda: lease_not_chosen(timeout),
        )

    def masters(self) -> Iterator[Master | None]:
        """Yields the present master, and then each new master; see :meth:`paxos.Node.masters`."""
        group = self._group
        return self._each(group, group.mastership.watch, lambda: group.mastership.now)

    def _each(
        self, group: Group, watch: Callable[[Callable[[T], object]], Callable[[], None]], now: Callable[[], T]
    ) -> Iterator[T]:
        self._not_here()
        changed = threading.Event()
        stop = watch(lambda _: changed.set())
        self._iterating.add(changed)
        try:
            last: object = changed  # not equal to any value that now() returns
            while not (self._last.closed or group.closed):  # in a forked child, the first test raises
                changed.clear()
                if (newest := now()) != last:
                    last = newest
                    yield newest
                elif not group.closed:
                    changed.wait()
        finally:
            stop()
            self._iterating.discard(changed)

    def skip(self, instance: int, place: int, checksum: str, *, timeout: float = 30.0) -> None:
        """Skips a value that no node can apply; see :meth:`paxos.Node.skip`."""
        value = value_id(instance, place, checksum)
        self._ask(lambda future: self._group.skip_vote.begin(future, value, timeout), timeout)

    def checkpoint(self) -> int:
        """Makes a checkpoint, and returns the number of instances that it holds; see :meth:`paxos.Node.checkpoint`."""
        instances: int = self._wait(self._finding(lambda future, _: self._group.checkpoint(future), FIND_GROUP))
        return instances


class SyncNode(SyncGroup, AnyNode):
    """A node for programs with threads. It works like :class:`paxos.Node`, but its methods wait for their result.

    All methods may be called on any thread. The methods of the state machine run on a thread of the node. On that
    thread, all methods that wait raise RuntimeError. So do not call them in ``apply`` or in the callback of a future.

    A node runs only in the process that opened it. In a forked child process, all methods except :meth:`close` raise
    :exc:`NodeClosed`.
    """

    _engine: Engine
    _serving: LoopThread | None = None  # the thread that serves other processes

    def __init__(self, engine: Engine, runtime: NodeRuntime) -> None:
        AnyNode.__init__(self, engine, runtime)
        runtime.groups.follow_table(FOREVER)  # `group` may be called on another thread, which cannot start groups
        thread = threading.Thread(
            target=copy_context().run, args=(self._run,), name=f"paxos-apply-{runtime.first.node_id}", daemon=True
        )
        SyncGroup.__init__(self, runtime, runtime.first, thread, set())
        self._closing = threading.Lock()
        self._tick_at = 0.0
        self._thread.start()

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        *,
        node_id: int,
        cluster: Mapping[int, str],
        state_machine: StateMachineFactory | None = None,
        bind: str | None = None,
        kinds: Mapping[str, StateMachineFactory] | None = None,
        **options: Unpack[NodeOptions],
    ) -> Self:
        """Opens a node. Parameters and errors are those of :meth:`paxos.Node.open`."""
        refuse_greenlets()
        checked = Options.make(**options)
        with logs_as(node_id), metrics_server(node_id, checked) as metrics:
            endpoint = None if checked.serve is None else Endpoint(checked.serve, ServeGate(checked), checked.insecure)
            exposed = None if endpoint is None else endpoint.gate.danger
            try:
                waited = 0
                while not own_name_known(node_id, cluster, bind, waited):
                    time.sleep(1)
                    waited += 1
                node = cls(
                    *open_node(path, node_id, cluster, bind, Kinds(state_machine, kinds), checked, exposed=exposed)
                )
                node._wait_for_new_groups()
            except BaseException:
                if endpoint is not None:
                    endpoint.close()
                raise
            if endpoint is not None:
                node._server = Server(endpoint, node, node._runtime, here=False)
                node._serving = LoopThread(f"paxos-serve-{node_id}")
                node._serving.run(node._server.start())
            return node._watched_by(metrics)

    def _wait_for_new_groups(self) -> None:
        try:
            while self._runtime.cluster.has_old_groups() and self._thread.is_alive():
                time.sleep(0.01)
        except BaseException:
            self.close()
            raise

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._engine.fileno(), select.POLLIN)
        while not self._group.closed:
            poll.poll(1000)  # the groups end late calls, even if the engine reports nothing because its disk hangs
            self._group.alarms.run_callback("the thread that applies values", self._drain)
        self._group.guard(self._runtime.note_tails)

    def _drain(self) -> None:
        self._runtime.drain()
        if (now := time.monotonic()) >= self._tick_at:
            self._tick_at = now + 1
            self._runtime.do_regular_work()

    def memberships(self) -> Iterator[Members]:
        """Yields the present members, and then the new members after each change; see
        :meth:`paxos.Node.memberships`."""
        return self._each(self._group, self._group.members.watch, lambda: self._group.members.now)

    def add(self, node_id: int, address: str, *, follower: bool = False, timeout: float = 10.0) -> Members:
        """Adds a node to the cluster, and returns the new members; see :meth:`paxos.Node.add`."""
        kind = ChangeKind.ADD_FOLLOWER if follower else ChangeKind.ADD
        return self._ask(lambda future: self._change(future, timeout, kind, node_id, address=address), timeout)

    def remove(
        self, node_id: int, *, force: bool = False, give_up: Sequence[str] = (), timeout: float = 10.0
    ) -> Members:
        """Removes a member. Returns the new members when the removal is in force; see :meth:`paxos.Node.remove`."""
        kind = ChangeKind.REMOVE_FORCED if force else ChangeKind.REMOVE
        return self._ask(lambda future: self._change(future, timeout, kind, node_id, give_up=give_up), timeout)

    def replace(self, old: int, new: int, address: str, *, timeout: float = 10.0) -> Members:
        """Replaces the voter ``old`` by ``new``, and returns the new members; see :meth:`paxos.Node.replace`."""
        return self._ask(
            lambda future: self._change(future, timeout, ChangeKind.REPLACE, new, other=old, address=address), timeout
        )

    def promote(self, node_id: int, *, timeout: float = 10.0) -> Members:
        """Makes a follower a voter, and returns the new members; see :meth:`paxos.Node.promote`."""
        return self._ask(lambda future: self._change(future, timeout, ChangeKind.PROMOTE, node_id), timeout)

    def move(self, node_id: int, address: str, *, timeout: float = 10.0) -> Members:
        """Changes the address of a member, and returns the new members; see :meth:`paxos.Node.move`."""
        return self._ask(
            lambda future: self._change(future, timeout, ChangeKind.MOVE, node_id, address=address), timeout
        )

    def upgrade(self, *, kind: str | None = None, timeout: float = 10.0) -> int:
        """Puts the newest rules in force that all members know; see :meth:`paxos.Node.upgrade`."""
        return self._ask(lambda future: self._runtime.cluster.versions.upgrade(future, timeout, kind), timeout)

    def create_group(
        self, name: str, *, kind: str, voters: Sequence[int] | None = None, timeout: float = 10.0
    ) -> SyncGroup:
        """Makes a group on all nodes, and returns it; see :meth:`paxos.Node.create_group`."""
        row: GroupRow = self._ask(
            lambda future: self._runtime.cluster.create_group(future, name, kind, voters, timeout), timeout
        )
        return self._handle(Reference(name, row.id))

    def group(self, name: str) -> SyncGroup:
        """Returns a group that this node holds; see :meth:`paxos.Node.group`."""
        return self._handle(Reference(name))

    def _handle(self, reference: Reference) -> SyncGroup:
        handle = SyncGroup(self._runtime, self._group_for(reference), self._thread, self._iterating, reference)
        self._handles.add(handle)
        return handle

    def groups(self) -> list[GroupInfo]:
        """Returns all groups that this node knows; see :meth:`paxos.Node.groups`."""
        return self._runtime.groups.infos()

    def set_voters(self, name: str, voters: Sequence[int] | None, *, timeout: float = 30.0) -> GroupInfo:
        """Moves a group to other nodes, or changes the number of its voters; see :meth:`paxos.Node.set_voters`."""
        return self._ask(lambda future: self._runtime.cluster.set_voters(future, name, voters, timeout), timeout)

    def transfer_all(self, node_id: int = 0, *, timeout: float = 30.0) -> None:
        """Hands over the masterships of all groups that this node leads; see :meth:`paxos.Node.transfer_all`."""
        self._ask(lambda future: self._runtime.balancer.transfer_all(future, node_id, timeout), timeout, NotAvailable)

    def drop_group(self, name: str, *, force: bool = False, timeout: float = 10.0) -> None:
        """Drops a group, and deletes its data on all nodes; see :meth:`paxos.Node.drop_group`."""
        self._ask(lambda future: self._runtime.cluster.drop_group(future, name, timeout, force), timeout)

    def backup(
        self, to: str | os.PathLike[str] | BinaryIO, *, partial: bool = False, timeout: float = CATCH_UP
    ) -> BackupInfo:
        """Writes a backup of all groups to a new file or to a stream; see :meth:`paxos.Node.backup`."""
        self._not_here()
        with self.open_backup(partial=partial, timeout=timeout) as stream:
            return save_backup(stream.read, to)

    def close(self, timeout: float = 30.0) -> None:
        """Closes the node. If this node is the master, it first hands over the mastership. Proposals under way end with
        OutcomeUnknown. You may call this method again. In a forked child process, it does nothing.

        :param timeout: time limit in seconds for the method of the state machine that is running. If the method takes
            longer, the node closes without waiting for it, and logs the instance that is being applied. The method
            still runs in its thread, so do not use this state machine again.
        """
        if self._forked:
            return
        self._not_here()
        with self._closing:
            if self._group.closed:
                return
            self._runtime.refuse_calls()
            server, serving = self._server, self._serving
            if server is not None and serving is not None:
                serving.run(server.stop())
            self._engine.group(0).poke()
            until = time.monotonic() + timeout
            self._thread.join(min(timeout, threading.TIMEOUT_MAX))
            if self._thread.is_alive():
                self._runtime.leave_behind(timeout)
            self._runtime.stop(max(until - time.monotonic(), 0))
            self._engine.stop()
            self._runtime.close()
            if server is not None and serving is not None:
                serving.run(server.close())
                serving.close()
            if self._metrics is not None:
                self._metrics.close()
        for changed in list(self._iterating):
            changed.set()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
