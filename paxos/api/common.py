"""The code that :class:`paxos.Node` and :class:`paxos.SyncNode` share: all methods that do not wait."""

from __future__ import annotations

import io
import math
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, Self, cast

from paxos.config import Options
from paxos.engine._receiver import plain_size
from paxos.errors import NodeClosed, NotAvailable, PaxosError, UnknownGroup
from paxos.group.group import Group
from paxos.machine.commands import Command, Query, method_for
from paxos.machine.statemachine import StateMachine
from paxos.members.mastership import Master, no_master
from paxos.members.membership import ChangeKind, Members, MembershipChange
from paxos.network._engine import Engine
from paxos.node import calling, keyed
from paxos.node.backup import CATCH_UP, BackupStream
from paxos.node.keyed import Abandoning
from paxos.node.lookups import Absent, Reference
from paxos.node.runtime import RUNTIMES, NodeRuntime
from paxos.remote.server import Server
from paxos.status import NodeStatus
from paxos.system.keys import required_key
from paxos.tasks.completion import Completion, Then, ThenEach

if TYPE_CHECKING:
    from paxos.metrics.server import MetricsServer

__all__ = ["FIND_GROUP", "AnyGroup", "AnyNode", "Process", "metrics_server"]


@contextmanager
def metrics_server(node_id: int, options: Options) -> Iterator[MetricsServer | None]:
    """Starts the server of the option ``metrics`` for a block that opens a node. Closes it only if the block fails."""
    if options.metrics is None:
        yield None
        return
    from paxos.metrics.server import MetricsServer  # other nodes need not load prometheus_client

    server = MetricsServer(options.metrics, node_id)
    try:
        yield server
    except BaseException:
        server.close()
        raise


class Process(Protocol):
    """The engine of a node, or its replacement in the simulator."""

    def fileno(self) -> int: ...
    def stop(self) -> object: ...


class _Elsewhere:
    """Takes the place of the group and the engine of a node in a forked child process. Each use raises NodeClosed."""

    def __getattr__(self, name: str) -> NoReturn:
        raise NodeClosed(
            "this process is a forked child, but the node runs in the parent process, which opened it. Open a node "
            "after the fork, with its own id and data directory, for example in the post_fork hook of gunicorn"
        )


_ELSEWHERE: Final[Any] = _Elsewhere()
_inherited: list[object] = []


def _after_fork() -> None:
    """Separates the nodes from their parent process.

    Other threads of the parent may have held locks when it forked. In the child nobody releases these locks. So the
    child must neither use nor delete the old objects.
    """
    nodes = [node for node in RUNTIMES.take_all() if isinstance(node, AnyNode)]
    for node in nodes:
        node._leave_to_parent()
    for node in nodes:
        if node._server is not None:
            node._server.after_fork()


os.register_at_fork(after_in_child=_after_fork)


_CALLS: Final = (Command, Query)
#: A call without a time limit waits this many seconds for the first group, if this node does not know its group yet.
FIND_GROUP: Final = 10.0


class AnyGroup:
    """The methods that groups and nodes share, whether for asyncio or for threads. They never wait. You may call them on
    any thread."""

    _runtime: NodeRuntime
    #: The group that this handle has used last. Only the fast paths use it directly: a closed group refuses them.
    _last: Group
    #: Set as long as the calls of this handle must find its group by its name; see :mod:`paxos.node.lookups`.
    _reference: Reference | None = None

    @property
    def _group(self) -> Group:
        """The group of this handle. Raises NotAvailable while the group is on other nodes, and finds it after its return."""
        group = self._last
        if type(group) is Group and group.state.moved_away:
            self._last = group = self._runtime.groups.get(group.name, group.id)
        return group

    @property
    def _has_group(self) -> bool:
        """Whether this handle has found its group."""
        group: object = self._last
        return not isinstance(group, Absent)

    def _call(self, future: Completion, timeout: float, begin: Callable[[Completion, float], object]) -> None:
        """Begins a call that must see all earlier creates and drops. ``begin`` gets a completion and the seconds left."""
        reference = self._reference
        if reference is not None and self._has_group:
            group = self._group
            if group.id == reference.seen and (group.state.sealed or group.closed):
                reference.bind(group.id)  # the handle was made for this group, so it must not work in a later one
            if group.id == reference.id:
                self._reference = reference = None
        if reference is None:
            begin(future, timeout)
            return

        def found(group: Group, completion: Completion, left: float) -> None:
            self._last = group
            begin(completion, left)

        self._runtime.lookups.call(reference, future, timeout, found)

    def _read(
        self,
        future: Completion,
        queries: Sequence[Any],
        single: bool,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        machine: int,
        here: bool,
    ) -> None:
        """Begins a read. ``here`` says whether this is the applying thread."""
        group = self._last
        if self._reference is None and group.state.serves:
            at_once = here and not group.applier.applying
            group.reads.submit(future, queries, single, machine, consistency, max_staleness, timeout, at_once)
        else:
            self._find_and_read(future, queries, single, consistency, max_staleness, timeout, machine, here)

    def _find_and_read(
        self,
        future: Completion,
        queries: Sequence[Any],
        single: bool,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        machine: int,
        here: bool,
    ) -> None:
        def begin(completion: Completion, left: float) -> None:
            group = self._group
            at_once = here and not group.applier.applying
            group.reads.submit(completion, queries, single, machine, consistency, max_staleness, left, at_once)

        if self._reference is None:
            begin(future, timeout)
        elif consistency == "stale" and max_staleness is None:  # this read needs no other node
            self._reference.bind(self._group.id)
            begin(future, timeout)
        else:
            self._call(future, timeout, begin)

    def _ready(self, future: Completion, timeout: float | None) -> None:
        self._call(
            future, math.inf if timeout is None else timeout, lambda completion, _: self._group.ready(completion)
        )

    def _no_master(self, timeout: float | None) -> PaxosError:
        """Returns the error of ``wait_ready``, with what the node knows now."""
        engine = self._runtime.engine
        return no_master(timeout, engine.formed(), engine.peers())

    def _explained(self, late: PaxosError) -> PaxosError:
        """Adds what is known about the group to the error of a call that has not ended in time."""
        return self._last.state.explain(late) if self._has_group else late

    def _propose(self, future: Completion, value: bytes | Command[Any], timeout: float, machine: int) -> None:
        """Begins a proposal that cannot take the fast path."""
        if self._reference is None:
            self._submit(future, value, timeout, machine)
        else:
            self._call(future, timeout, lambda completion, left: self._submit(completion, value, left, machine))

    def _leave_to_parent(self) -> None:
        """Makes each later call raise NodeClosed, because this process is a forked child."""
        _inherited.append((self._runtime, self._last))
        self._runtime = self._last = _ELSEWHERE
        self._reference = None

    def is_master(self) -> bool:
        """Returns whether this node believes that it is the master.

        Another node may already have taken over. So use this method only to save time, never to protect data.
        """
        master = self._group.mastership.now
        return master is not None and master.node_id == self._group.node_id

    def master(self) -> Master | None:
        """Returns the present master and the version of its mastership. Returns None if this node knows no master."""
        return self._group.mastership.now

    def on_master_change(self, call: Callable[[Master | None], object]) -> Callable[[], None]:
        """Calls ``call`` each time this node learns of a new master, or no longer knows a master.

        The argument of ``call`` is the new master, or None.

        To end these calls, call the function that this method returns. ``call`` runs on the thread that applies values,
        and must not block. For a :class:`Node`, this is the thread of the event loop. If ``call`` raises an exception,
        the node raises the alarm ``callback-failed``, and continues.
        """
        return self._group.mastership.watch(call)

    def status(self) -> NodeStatus:
        """Returns the present state and the counters of this node."""
        return self._runtime.status(self._group)

    def _submit(self, future: Completion, value: bytes | Command[Any], timeout: float, machine: int) -> None:
        taker = self._group.proposals.machines.get(machine)
        # This test is cheap, and is enough for values in bytes.
        if type(value) is not bytes or (taker is not None and taker.commands_of is not None):
            future, value = self._encoded(future, value, machine, taker)
        self._group.proposals.submit(future, value, timeout, machine)

    def _encoded(
        self, future: Completion, value: bytes | Command[Any], machine: int, taker: StateMachine | None
    ) -> tuple[Completion, bytes]:
        """Checks a value or a command. Returns the completion for its result, and its bytes."""
        if isinstance(value, _CALLS):
            return Then(future, method_for(value, taker).result), value.data
        if isinstance(value, str):
            raise TypeError(f"propose() takes bytes, not the str {value[:40]!r}: encode it, or use a paxos.Replicated")
        self._group.proposals.check_commands((value,), machine)  # refuses bytes that are no command
        return future, value

    def _execute(
        self, future: Completion, value: bytes | Command[Any], key: str | bytes | None, timeout: float, machine: int
    ) -> None:
        group = self._group
        taker = group.proposals.machines.get(machine)
        if isinstance(value, _CALLS):
            form, data = method_for(value, taker).result, value.data
        else:
            form, data = None, self._encoded(future, value, machine, taker)[1]
        if key is None:
            calling.execute(self._runtime, group, future, data, form, timeout, machine, self._soon)
        else:
            keyed.execute(self._runtime, group, future, data, form, key, timeout, machine, self._soon)

    def _soon(self, call: Callable[[], object]) -> None:
        """Runs a function after the calls that begin together with the present one."""
        self._runtime.tasks.background.soon(call)

    def _execute_many(
        self, future: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int
    ) -> None:
        calling.execute_many(self._runtime, self._group, *self._all_encoded(future, values, machine), timeout, machine)

    def _abandon(self, future: Completion, key: str | bytes, timeout: float) -> None:
        Abandoning(self._runtime, self._group, future, required_key(key), timeout).attempt()

    def _submit_many(
        self, future: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int
    ) -> None:
        self._group.proposals.submit_many(*self._all_encoded(future, values, machine), timeout, machine)

    def _all_encoded(
        self, future: Completion, values: Sequence[bytes | Command[Any]], machine: int
    ) -> tuple[Completion, Sequence[bytes]]:
        """Is ``_encoded`` for several values."""
        taker = self._group.proposals.machines.get(machine)
        values = list(values)  # the checks would use up an iterator
        if taker is not None and taker.commands_of is not None:
            for value in values:
                if not isinstance(value, _CALLS):
                    self._encoded(future, value, machine, taker)
        if plain_size(values) < 0 and any(isinstance(value, _CALLS) for value in values):
            forms = [method_for(value, taker).result if isinstance(value, _CALLS) else None for value in values]
            future, values = (
                ThenEach(future, forms),
                [each.data if isinstance(each, _CALLS) else each for each in values],
            )
        return future, cast("Sequence[bytes]", values)


class AnyNode(AnyGroup):
    """The methods that :class:`Node` and :class:`SyncNode` share."""

    _forked = False  # True in a forked child of the process that runs the node
    _server: Server | None = None  # serves other processes
    _metrics: MetricsServer | None = None

    def __init__(self, engine: Process, runtime: NodeRuntime) -> None:
        self._engine = engine
        self._runtime = runtime
        self._last = runtime.first
        self._thread = threading.current_thread()  # applies values; a SyncNode replaces it by its own
        self._handles: weakref.WeakSet[AnyGroup] = weakref.WeakSet()
        if isinstance(engine, Engine):  # a simulated node has no threads and no descriptors, so it survives a fork
            RUNTIMES.add(self, runtime)

    def _leave_to_parent(self) -> None:
        super()._leave_to_parent()
        _inherited.append((self._engine, self._server))
        self._engine, self._forked = _ELSEWHERE, True
        for handle in self._handles:
            handle._leave_to_parent()

    def _watched_by(self, metrics: MetricsServer | None) -> Self:
        if metrics is not None:
            self._metrics = metrics
            metrics.watch(self)
        return self

    def _group_for(self, reference: Reference) -> Group:
        """Returns the group for a new handle. If this node cannot tell the group yet, returns an object that takes its place."""
        groups = self._runtime.groups
        try:
            group = groups.find(reference.name, reference.id)
        except (NotAvailable, UnknownGroup):
            if not reference.id:
                raise
            group = None  # `create_group` has succeeded, so only the calls of its handle fail
        if group is None:
            return cast("Group", Absent(groups, reference))
        # If chosen instances wait to be applied, one of them may drop the group. The caller then means the next group.
        if not reference.id and not groups.first.closed and groups.first.engine.chosen() <= groups.first.applied + 1:
            reference.see(group.id)
        return group

    def members(self) -> Members:
        """Returns the members of the cluster that this node knows.

        Changes of the members go through the log. So a node that has not caught up may not know the latest change. A
        new node knows no members until it has joined.
        """
        return self._group.members.present()

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        """Calls ``call`` with the new members each time this node learns of a change; see :meth:`on_master_change`."""
        return self._group.members.watch(call)

    def open_backup(self, *, partial: bool = False, timeout: float = CATCH_UP) -> io.RawIOBase:
        """Returns a backup as a stream to read from, for example for an upload. Close the stream afterwards.

        The backup begins with the first read. Reads wait for checkpoints, so they raise RuntimeError on the thread that
        applies values. For the parameters, and for the errors of reads, see :meth:`paxos.Node.backup`.
        """
        self._runtime.engine.ensure_process()
        return BackupStream(self._runtime.groups, partial, timeout, self._thread)

    def _change(
        self,
        future: Completion,
        timeout: float,
        kind: ChangeKind,
        node_id: int,
        other: int = 0,
        address: str = "",
        give_up: Sequence[str] = (),
    ) -> None:
        change = MembershipChange.checked(kind, node_id, other, address, give_up)
        self._runtime.cluster.changes.request(future, change, timeout)
