"""The asyncio API: a node that runs inside the process of your service."""

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from types import TracebackType
from typing import TYPE_CHECKING, Self, Unpack

from paxos.api.common import AnyNode, Endpoints, Process, metrics_server, refuse_second_open
from paxos.api.group import FirstGroup
from paxos.api.opening import opening
from paxos.api.waiting import LoopWaiter
from paxos.config import NodeOptions, Options
from paxos.group.tasks.background import in_thread
from paxos.group.tasks.greenlets import refuse_greenlets
from paxos.logger import logs_as
from paxos.machine.statemachine import StateMachineFactory
from paxos.native.network._engine import Engine
from paxos.node.calls.local_group import Applying, LocalNode, SimulatedApplying
from paxos.node.closing import SETTLE_STEP_SECONDS
from paxos.node.cluster.kinds import Kinds
from paxos.node.joining import Sockets
from paxos.node.node_runtime import NodeRuntime
from paxos.node.open_node import may_open, open_node
from paxos.node.stopping import POLL_SECONDS

if TYPE_CHECKING:
    from paxos.remote.server.endpoint import Endpoint
    from paxos.remote.server.server import Server

#: ``Node.open`` calls this function while it waits for others: for its name to resolve, or to join. ``paxos run`` sets it.
on_waiting: ContextVar[Callable[[], None]] = ContextVar("on_waiting", default=lambda: None)


async def _may_open(
    path: str | os.PathLike[str], node: int, cluster: Mapping[int, str], bind: str | None, options: Options, waited: int
) -> bool:
    """Calls ``may_open`` in a thread. If the caller is cancelled, the directory is released before this function exits."""
    sockets = Sockets()
    request = in_thread(may_open, path, node, cluster, bind, options, waited, sockets)
    if options.join is None:
        return await request
    try:
        await asyncio.wait([request])
    except asyncio.CancelledError:
        sockets.cancel()
        await asyncio.gather(request, return_exceptions=True)
        raise
    return request.result()


async def _outlast(work: asyncio.Future[None]) -> None:
    """Ends after ``work``, even if it is cancelled. As a task, it makes ``asyncio.run`` wait for a thread."""
    while not work.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([work])
    work.exception()  # the caller may be gone, and asyncio would log an error that nobody has seen


def _discard(engine: Engine, runtime: NodeRuntime) -> None:
    """Ends a node that was never returned to a caller."""
    runtime.refuse_calls()
    runtime.stop()
    engine.stop()
    runtime.close()


def end_killed(node: Node) -> None:
    """Ends all waiting calls of a simulated node whose process has ended."""
    node._runtime.close()


def name_address(node: Node, address: str) -> None:
    """Sets the address that clients learn for a simulated node."""
    node._runtime.cluster.locator.serve_at(address)


def server_of(node: Node, endpoints: list[Endpoint]) -> Server:
    """Returns a server for the clients of a node."""
    from paxos.remote.server.server import Server  # already imported by Endpoints

    return Server(endpoints, node._local, here=True)


class Node(FirstGroup, AnyNode):
    """A node of a cluster, for asyncio. Open it with :meth:`open`, and close it with :meth:`close` or ``async with``.

    A node is also the first :class:`Group` of its cluster, and its methods are those of a group. The protocol runs on a
    native thread that does not need the GIL. So votes, heartbeats and log writes go on while Python is busy.

    A node runs only in the process that opened it. In a forked child process, all methods except :meth:`close` raise
    :exc:`NodeClosed`.
    """

    def __init__(self, engine: Process, runtime: NodeRuntime, loop: asyncio.AbstractEventLoop) -> None:
        cls = Applying if isinstance(engine, Engine) else SimulatedApplying
        local = LocalNode(runtime, cls(threading.current_thread(), has_callers=True))
        AnyNode.__init__(self, engine, runtime, local)
        FirstGroup.__init__(self, local, LoopWaiter(loop, local.refuse_fork))
        self._loop = loop
        self._closing: asyncio.Task[None] | None = None
        self._stop_steps = deque[Callable[[], object]]([runtime.stop, engine.stop, runtime.close_files])
        self._stopping = threading.Lock()
        loop.add_reader(engine.fileno(), self._drain)
        self._every_second()

    def _every_second(self) -> None:
        """Runs the node's periodic work once a second."""
        if not self._local.process.forked and not self._runtime.first.closed:
            self._loop.call_later(1, self._every_second)
            if not self._runtime.behind:  # else `_drain` has its turn anyway
                self._runtime.drain()
            self._runtime.do_regular_work()

    def _drain(self) -> None:
        if self._local.process.forked:  # a forked child may continue to run the event loop
            return
        if self._runtime.drain() > 2:  # the number of groups that have applied values on the fast path
            # Tasks of several groups will wake in the next loop iteration, and the batches of `execute` leave in the one after
            # that. Their new proposals share packets and a log write.
            self._runtime.first.proposals.gather(True)
            self._loop.call_soon(self._loop.call_soon, self._runtime.first.proposals.gather, False)

    @classmethod
    @opening
    async def open(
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
        """Opens a node: recovers its data directory, listens, and connects to the other nodes.

        Await the call to get the node, or write ``async with Node.open(...) as node:`` to close the node at the end. This
        method returns as soon as the node runs, even if no other node can be reached. Use :meth:`wait_ready` to
        wait for a leader. If the name of this machine does not resolve yet, the method waits for it, and logs this.
        A new cluster needs :func:`paxos.init` once, unless all its addresses are loopback.
        With the option ``join``, a node that is not yet a member waits in the same way until a member answers.
        If all groups in the node's checkpoint were dropped, as after ``paxos recover``, the method first applies the log.
        Before it refuses a new schema, the method waits up to five seconds for updates from the other members.

        :param path: the data directory. No other node may use this directory. It is created if it does not exist.
        :param node_id: the id of this node, which must be in ``cluster``.
        :param cluster: the addresses of all nodes, as ``{id: "HOST:PORT"}``. The node uses them to bootstrap the cluster or
            to find it. After that, it uses the members and addresses in the log. Host names are resolved at each
            attempt to connect. With the option ``join``, the address of this node is enough.
        :param state_machine: a :class:`StateMachine` class or factory, or ``{id: factory}`` for several state machines.
            It may be missing if you use only groups; see ``kinds``.
        :param bind: ``HOST:PORT`` to listen on. Default: the address of this node in ``cluster``.
        :param kinds: the kinds of groups that this node knows, as ``{name: state machine}``; see :meth:`create_group`.
        :param options: see :class:`paxos.Options`.
        :raises ConfigError: an option, an address or a port is not usable, or gevent has replaced the threads.
        :raises SchemaDiffers: the node needs code that it lacks, or the new code would lose a part of the state.
        :raises ChangeRefused: the cluster at ``join`` refuses to add this node. The message says why.
        :raises StorageError: the directory is in use, belongs to another node, or is corrupt.
        """
        refuse_greenlets()
        refuse_second_open(path)
        checked = Options.make(**options)
        with logs_as(node_id), metrics_server(node_id, checked) as metrics, Endpoints(path, checked) as endpoints:
            node = await cls._open(path, node_id, cluster, state_machine, bind, kinds, checked, endpoints)
            return node._opened(path, checked, metrics)

    @classmethod
    async def _open(
        cls,
        path: str | os.PathLike[str],
        node_id: int,
        cluster: Mapping[int, str],
        state_machine: StateMachineFactory | None,
        bind: str | None,
        kinds: Mapping[str, StateMachineFactory] | None,
        checked: Options,
        endpoints: Endpoints,
    ) -> Self:
        loop = asyncio.get_running_loop()
        known, waited = Kinds(state_machine, kinds), 0  # validate first: a node that cannot start must not join
        while not await _may_open(path, node_id, cluster, bind, checked, waited):
            endpoints.turn_away(checked)
            on_waiting.get()()
            await asyncio.sleep(1)
            waited += 1
        endpoints.stop_turning_away()
        opened: Future[tuple[Engine, NodeRuntime]] = Future()

        def opening() -> None:
            opened.set_result(
                open_node(
                    path,
                    node_id,
                    cluster,
                    bind,
                    known,
                    checked,
                    loop.call_soon_threadsafe,
                    endpoints.danger,
                )
            )

        work = in_thread(opening)
        try:
            await asyncio.wait([asyncio.Task(_outlast(work), loop=loop, eager_start=True)])
        except asyncio.CancelledError:
            # The thread continues to open the node. The node must not keep running, because no caller could close it.
            opened.add_done_callback(lambda late: _discard(*late.result()))
            raise
        work.result()
        engine, runtime = opened.result()
        try:
            node = cls(engine, runtime, loop)
        except BaseException:
            _discard(engine, runtime)  # for example if the event loop cannot watch file descriptors
            raise
        try:
            while node._runtime.cluster.is_opening():
                await asyncio.sleep(0.01)
            endpoints.add_shared()
            if endpoints.open:
                node._server = server_of(node, endpoints.open)
                await node._server.start()
        except BaseException:
            await node.close()
            raise
        return node

    async def close(self) -> None:
        """Closes the node. A leader first hands its leadership over. Proposals in flight may end with OutcomeUnknown. The node
        checkpoints a typed state if it is small. You may call this method again. In a forked child process, it does nothing.

        With the option ``stop_delay``, the node keeps accepting calls until that delay ends, and answers the calls in flight. If
        you cancel this method meanwhile, the node closes at once.

        After the node's event loop was closed, any other loop may call this method. The node then waits for no call.
        """
        if self._local.process.forked:
            return
        if self._loop.is_closed():
            await self._close_without_loop()
            return
        if self._closing is None or not self._closing.done():
            self._waiter.check()
        try:
            while self._serves_on():
                await asyncio.sleep(POLL_SECONDS)
        finally:
            if self._closing is None:
                self._closing = self._loop.create_task(self._close())
            await asyncio.shield(self._closing)

    async def _close(self) -> None:
        while not self._runtime.settle():
            await asyncio.sleep(SETTLE_STEP_SECONDS)
        self._runtime.refuse_calls()
        if self._server is not None:
            await self._server.stop()
        self._loop.remove_reader(self._engine.fileno())
        self._runtime.first.guard(self._runtime.note_shutdown_checksums)
        await self._stop()
        self._runtime.close()
        if self._server is not None:
            await self._server.close()
        await self._close_metrics()

    async def _close_without_loop(self) -> None:
        """Frees the directory, the ports and the threads. Waking a task of the closed loop raises RuntimeError."""
        with suppress(RuntimeError):
            self._runtime.refuse_calls()
        if self._server is not None:
            self._server.after_fork()  # as there, no loop can close the connections
            self._server.handshakes.close()
            with suppress(RuntimeError):
                await self._server.stop()
        await self._stop()
        with suppress(RuntimeError):
            self._runtime.close()
        await self._close_metrics()

    async def _close_metrics(self) -> None:
        metrics, self._metrics = self._metrics, None
        if metrics is not None:
            self._stop_steps.append(metrics.close)
            await self._stop()

    async def _stop(self) -> None:
        """Runs the steps that block, each once and in order, even if the end of the loop has interrupted an earlier close."""

        def step() -> object:
            with self._stopping:
                if not self._stop_steps:
                    return None
                try:
                    return self._stop_steps[0]()  # the simulator waits for the result
                finally:
                    self._stop_steps.popleft()  # only now, so that another close waits for this step

        while self._stop_steps:
            await in_thread(step)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
