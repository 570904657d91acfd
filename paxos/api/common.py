"""The code that :class:`paxos.Node` and :class:`paxos.SyncNode` share: opening a node, and all methods that do not
wait."""

from __future__ import annotations

import io
import logging
import os
import resource
import shutil
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol, Self, cast

from paxos.alarm import Alarm, Alarms
from paxos.checkpoints.checkpoint import CheckpointStore
from paxos.checkpoints.maker import Maker
from paxos.checkpoints.manager import CheckpointManager
from paxos.checkpoints.mirror import refuse_in_child
from paxos.checkpoints.policy import CheckpointPolicy
from paxos.checkpoints.same_code import loaded_code
from paxos.checkpoints.scrub import Scrub
from paxos.children import open_standard_streams
from paxos.config import Options, address_text, parse_address, parse_cluster, unprotected
from paxos.engine._node_base import NodeBase
from paxos.engine._readings import dropped_up_to
from paxos.engine._receiver import plain_size
from paxos.errors import ConfigError, NodeClosed
from paxos.group.divergence import Divergence
from paxos.group.executing import Executing, checked_key
from paxos.group.group import Group
from paxos.group.large_values import BESIDE_OTHERS, Budget
from paxos.group.own_thread import OwnThreadGroup, Workers
from paxos.group.tokens import Token, propose
from paxos.machine.commands import Command, Query, typed, typed_many
from paxos.machine.inspection import known_versions
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine, StateMachineFactory, make_machines
from paxos.members.mastership import Master
from paxos.members.membership import ChangeKind, Members, MembershipChange
from paxos.mounts import check_mount, warn_of_volume
from paxos.network._engine import Engine
from paxos.network.credentials import Sources
from paxos.node.backup import CATCH_UP, BackupStream
from paxos.node.certificates import Certificates
from paxos.node.groups import Groups
from paxos.remote.server import Server
from paxos.status import NodeStatus
from paxos.system.group_table import GroupRow, GroupTable, checked_name
from paxos.system.results import Results
from paxos.tasks.background import Background, Shared, Threads
from paxos.tasks.completion import Completion
from paxos.tasks.runner import Tasks

if TYPE_CHECKING:
    from paxos.metrics.server import MetricsServer

__all__ = ["AnyGroup", "AnyNode", "Process", "checkpoint_policy", "engine_options", "metrics_server", "open_group"]

#: Size of the segment that the largest value of any node needs, in bytes.
LARGEST_FILE: Final = 67_239_936


class NoMachine(StateMachine):
    """Takes the place of a state machine: in the first group if the program uses only other groups, and in a group whose
    kind has raised an exception."""

    def validate(self, value: bytes) -> None:
        """Refuses every value."""
        raise ConfigError("this node has no state_machine=: propose in a group, see create_group()")

    def apply(self, instance: int, value: bytes) -> None:
        """Ignores the value. Another node may have a state machine by mistake."""

    def snapshot(self, writer: SnapshotWriter) -> None:
        """Writes nothing."""

    def restore(self, reader: SnapshotReader) -> None:
        """Reads nothing."""


def engine_options(options: Options) -> dict[str, Any]:
    """Returns the options in the form in which an engine takes them. Simulated nodes take the same ones."""
    election_min = int(options.election_timeout * 1e9)
    return {
        "window": options.window, "batch_bytes": options.batch_bytes, "batch_values": options.batch_values,
        "heartbeat_ns": int(options.heartbeat * 1e9), "election_min_ns": election_min,
        "election_max_ns": 2 * election_min, "stuck_limit_ns": int(options.stuck_limit * 1e9),
        "max_value": options.max_value, "segment_size": options.segment_bytes, "direct": options.direct_io,
        "max_pending": options.max_pending, "max_pending_bytes": options.max_pending_bytes,
        "log_budget": options.log_budget, "log_hold": options.log_hold, "quarantine": options.quarantine,
        "priority": int(options.priority), "follow": tuple(options.follow), "max_wait_ns": int(options.max_wait * 1e9),
    }  # fmt: skip


def checkpoint_policy(options: Options) -> CheckpointPolicy:
    """Returns the rules for checkpoints that follow from the options."""
    return CheckpointPolicy(
        budget=options.log_budget, instances=options.checkpoint_instances, seconds=options.checkpoint_seconds,
        kept=options.checkpoints_kept, fetch_rate=options.fetch_rate,
    )  # fmt: skip


def open_group(
    path: str | os.PathLike[str],
    node_id: int,
    cluster: Mapping[int, str],
    bind: str | None,
    state_machine: StateMachineFactory | None,
    options: Options,
    call: Callable[[Callable[[Alarm], None], Alarm], object] | None = None,
    kinds: Mapping[str, StateMachineFactory] | None = None,
) -> tuple[Engine, Groups]:
    """Recovers the data directory, makes the state machines, and starts the engine.

    This function blocks until the node runs. You may call it on any thread.

    :param call: function that runs ``on_alarm`` on the right thread; see :class:`Alarms`.
    """
    refuse_in_child()
    if state_machine is None and not kinds:
        raise ConfigError("a node needs state_machine=, or kinds= for its groups")
    makers = {checked_name("kinds=: kind", kind): make for kind, make in (kinds or {}).items()}
    known = {kind: known_versions(make) for kind, make in makers.items()}
    code = loaded_code() if options.mirror else None
    open_standard_streams()
    if options.require_mount is not None:
        check_mount(options.require_mount, path)
    warn_of_volume(path)
    largest = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    if largest != resource.RLIM_INFINITY and largest < max(options.segment_bytes, LARGEST_FILE):
        raise ConfigError(
            f"this process may write files of at most {largest} bytes, but a file of the log may need "
            f"{max(options.segment_bytes, LARGEST_FILE)} bytes. Raise the limit with LimitFSIZE= of systemd, or ulimit -f"
        )
    book = parse_cluster(node_id, cluster)
    sources, danger = Sources(options), unprotected(book, bind, options)
    credentials = sources.read()
    engine = Engine(
        os.fspath(path), node_id, book, bind=parse_address(bind) if bind is not None else None,
        credentials=credentials, insecure=options.insecure, refuse_new=danger, spin_ns=int(options.spin * 1e9),
        **engine_options(options),
    )  # fmt: skip
    background = Threads(engine.poke)
    workers = Workers(background.soon)
    alarms = Alarms(node_id, options.on_alarm, call)
    directory = Path(path).absolute()

    def make(
        view: NodeBase,
        factory: StateMachineFactory,
        alarms: Alarms,
        background: Background,
        start: Callable[[int], int],
        row: GroupRow | None,
    ) -> Group:
        """Returns the started Python side of a group. ``row`` is None for the first group."""
        machines = make_machines(factory)
        apart = row is not None and any([machine.own_thread for machine in machines.values()])
        made = {id_: partial(machines.__getitem__, id_) for id_ in machines}
        group = (OwnThreadGroup if apart else Group)(
            view, made, alarms, max_value=options.max_value, batch_bytes=options.batch_bytes,
            batch_values=options.batch_values, table=GroupTable() if row is None else None,
            addresses={node: address_text(*address) for node, address in book.items()},
        )  # fmt: skip
        if row is not None and factory is makers.get(row.kind) and group.agreed.known != known[row.kind]:
            raise ConfigError(
                f"kinds=: the function for {row.kind!r} must name the versions of its state machines before it is called. "
                "Write `function.versions = YourClass.versions`, or use the class, or functools.partial"
            )
        group.changes.of_node = row is None
        group.large.budget = budget
        if row is not None:
            budget.at_once = BESIDE_OTHERS
        tasks = Tasks(background, view.now, group.report)
        if row is None:
            first_tasks.append(tasks)
        store = CheckpointStore(view.files())
        place = directory if row is None else directory / f"group-{row.id}"
        maker = Maker(
            view, store, background, group.machines, place, factory if options.mirror else None,
            rate=options.checkpoint_rate or None, group=0 if row is None else row.id, mirrored=mirrored, code=code,
        )  # fmt: skip
        manager = CheckpointManager(
            view, store, group.peers, tasks, group.machines, checkpoint_policy(options), maker, place, alarms,
            free=lambda: shutil.disk_usage(directory).free,
        )  # fmt: skip
        results = Results(group.machines) if options.check_results else None
        divergence = Divergence(
            view,
            group.peers,
            tasks,
            alarms,
            group.diverged,
            results=results,
            heal=options.heal_divergence,
            timed=row is None,
        )
        scrub = None
        if row is None:
            groups.append(Groups(engine, group, tasks, known, make_more, directory, workers))
            group.versions.automatic, group.versions.compares = options.auto_upgrade, True
            scrub = Scrub(view, store, background, manager, options.scrub_rate, alarms, holder=groups[0].holder)
        group.start(manager, scrub, divergence, tasks, start)
        if isinstance(group, OwnThreadGroup) and isinstance(background, Shared):
            group.use(workers, background, options.stuck_limit)
            maker.apart = group.apart
        return group

    def make_more(row: GroupRow, view: NodeBase, whole: bool) -> Group:
        if whole and row.kind not in makers:
            raise ConfigError(f"kinds= has no {row.kind!r} on this node, only {sorted(makers)}")
        factory = makers.get(row.kind, NoMachine)
        if not whole:
            factory = dict.fromkeys(factory, NoMachine) if isinstance(factory, Mapping) else NoMachine
        group = make(view, factory, alarms.of_group(row.name), Shared(background), view.start, row)
        group.name = row.name
        return group

    budget = Budget(options.max_pending_bytes)
    groups: list[Groups] = []
    first_tasks: list[Tasks] = []
    mirrored: set[int] = set()
    try:
        first = NoMachine if state_machine is None else state_machine
        dropped, chosen = dropped_up_to(engine), engine.found()[3]
        make(engine, first, alarms, background, engine.start, None)
        if groups[0].table.outdated(dropped):
            groups[0].old_below = chosen
        if credentials is not None:
            tasks = groups[0].first.tasks
            tasks.start(Certificates(engine, sources, credentials, tasks, alarms).watch())
            if options.insecure:
                danger = "this node has TLS, but insecure=True still lets anybody in. Remove it when all nodes have TLS"
        if danger is not None:
            alarms.sound("insecure", "%s", danger, level=logging.ERROR)
    except BaseException:
        for tasks in first_tasks:
            tasks.close(lambda: NodeClosed("the node could not be opened"))
        background.close()
        engine.stop()
        raise
    return engine, groups[0]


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
_nodes: weakref.WeakSet[AnyNode] = weakref.WeakSet()  # the nodes that run in this process
_inherited: list[object] = []


def _after_fork() -> None:
    """Separates the nodes from their parent process.

    Other threads of the parent may have held locks when it forked. In the child nobody releases these locks. So the
    child must neither use nor delete the old objects.
    """
    for node in list(_nodes):
        _inherited.append((node._engine, node._group, node._groups))
        node._engine = node._group = node._groups = _ELSEWHERE
        node._forked = True
        for handle in node._handles:
            _inherited.append(handle._group)
            handle._group = _ELSEWHERE
    servers = [node._server for node in _nodes if node._server is not None]
    _nodes.clear()
    _inherited.extend(servers)
    for server in servers:
        server.after_fork()


os.register_at_fork(after_in_child=_after_fork)


_CALLS: Final = (Command, Query)


class AnyGroup:
    """The methods that groups and nodes share, whether for asyncio or for threads. They never wait. You may call them on
    any thread."""

    _group: Group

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
        return self._group.status()

    def _submit(
        self, future: Completion, value: bytes | Command[Any], timeout: float, machine: int, token: Token | None
    ) -> None:
        taker = self._group.state_machine(machine)
        # This test is cheap, and is enough for values in bytes.
        if type(value) is not bytes or (taker is not None and taker.commands_of is not None):
            future, value = self._encoded(future, value, machine, taker)
        if token is None:
            self._group.submit(future, value, timeout, machine)
        else:
            propose(self._group, future, value, token, timeout, machine)

    def _encoded(
        self, future: Completion, value: bytes | Command[Any], machine: int, taker: StateMachine | None
    ) -> tuple[Completion, bytes]:
        """Checks a value or a command. Returns the completion for its result, and its bytes."""
        if isinstance(value, _CALLS):
            return typed(future, value, taker), value.data
        if isinstance(value, str):
            raise TypeError(f"propose() takes bytes, not the str {value[:40]!r}: encode it, or use a paxos.Replicated")
        self._group.version_for((value,), machine)  # refuses bytes that are no command
        return future, value

    def _execute(
        self, future: Completion, value: bytes | Command[Any], key: str | bytes | None, timeout: float, machine: int
    ) -> None:
        future, value = self._encoded(future, value, machine, self._group.state_machine(machine))
        Executing(self._group, future, value, checked_key(key), timeout, machine).go()

    def _submit_many(
        self, future: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int
    ) -> None:
        taker = self._group.state_machine(machine)
        values = list(values)  # the checks would use up an iterator
        if taker is not None and taker.commands_of is not None:
            for value in values:
                if not isinstance(value, _CALLS) or value.method.since > 1:
                    self._encoded(future, value, machine, taker)
        if plain_size(values) < 0 and any(isinstance(value, _CALLS) for value in values):
            future, values = typed_many(future, values, taker)
        self._group.submit_many(future, cast("Sequence[bytes]", values), timeout, machine)


class AnyNode(AnyGroup):
    """The methods that :class:`Node` and :class:`SyncNode` share."""

    _forked = False  # True in a forked child of the process that runs the node
    _server: Server | None = None  # serves other processes
    _metrics: MetricsServer | None = None

    def __init__(self, engine: Process, groups: Groups) -> None:
        self._engine = engine
        self._groups = groups
        self._group = groups.first
        self._thread = threading.current_thread()  # applies values; a SyncNode replaces it by its own
        self._handles: weakref.WeakSet[AnyGroup] = weakref.WeakSet()
        if isinstance(engine, Engine):  # a simulated node has no threads and no descriptors, so it survives a fork
            _nodes.add(self)

    def _has_old_groups(self) -> bool:
        """Whether ``open`` must wait, because ``group`` could still return a group from before ``paxos recover``.

        The records that replace these groups are in this node's own log. So the wait needs no other node.
        """
        first = self._group
        stopped = first.error is not None or first.hollow or first.closed or first.changes.outside is not None
        return first.applied + 1 < self._groups.old_below and not stopped

    def _watched_by(self, metrics: MetricsServer | None) -> Self:
        if metrics is not None:
            self._metrics = metrics
            metrics.watch(self)
        return self

    def members(self) -> Members:
        """Returns the members of the cluster that this node knows.

        Changes of the members go through the log. So a node that has not caught up may not know the latest change. A
        new node knows no members until it has joined.
        """
        return self._group.changes.present()

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        """Calls ``call`` with the new members each time this node learns of a change; see :meth:`on_master_change`."""
        return self._group.changes.watch(call)

    def open_backup(self, *, partial: bool = False, timeout: float = CATCH_UP) -> io.RawIOBase:
        """Returns a backup as a stream to read from, for example for an upload. Close the stream afterwards.

        The backup begins with the first read. Reads wait for checkpoints, so they raise RuntimeError on the thread that
        applies values. For the parameters, and for the errors of reads, see :meth:`paxos.Node.backup`.
        """
        self.status()  # raises an error in a forked child process
        return BackupStream(self._groups, partial, timeout, self._thread)

    def _change(
        self,
        future: Completion,
        timeout: float,
        kind: ChangeKind,
        node_id: int,
        other: int = 0,
        address: str = "",
    ) -> None:
        self._group.changes.wish(future, MembershipChange.checked(kind, node_id, other, address), timeout)
