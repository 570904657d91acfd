"""The API for programs with threads: a node whose methods wait for their results."""

import os
import select
import threading
import time
from collections.abc import Mapping
from contextvars import copy_context
from types import TracebackType
from typing import Final, Self, Unpack

from paxos.api.common import AnyNode, Endpoints, metrics_server, refuse_second_open
from paxos.api.group import SyncFirstGroup
from paxos.config import NodeOptions, Options
from paxos.group.tasks.completion import FOREVER_NS
from paxos.group.tasks.greenlets import refuse_greenlets
from paxos.group.tasks.loop_thread import LoopThread
from paxos.logger import logs_as
from paxos.machine.statemachine import StateMachineFactory
from paxos.native.network._engine import Engine
from paxos.node.calls.local_group import Applying, LocalNode
from paxos.node.closing import SETTLE_SECONDS, SETTLE_STEP_SECONDS
from paxos.node.cluster.kinds import Kinds
from paxos.node.node_runtime import NodeRuntime
from paxos.node.open_node import may_open, open_node
from paxos.node.stopping import POLL_SECONDS

#: At process exit, wait at most this many seconds for a running state machine method to return.
_EXIT_WAIT_SECONDS: Final = 5.0
_open: Final[set[SyncNode]] = set()


def close_at_exit() -> None:
    """Closes all open nodes, so that their leaders hand over."""
    for node in [*_open]:
        if not node._local.process.forked:
            node._close(_EXIT_WAIT_SECONDS)


class SyncNode(SyncFirstGroup, AnyNode):
    """A node for programs with threads. It has the methods of :class:`Node`, but they wait for their result.

    You may call them on any thread, except on the thread of the node, which runs the state machine; see :class:`SyncGroup`.

    A node runs only in the process that opened it. In a forked child process, all methods except :meth:`close` raise
    :exc:`NodeClosed`. A normal exit of the process closes the node, without ``stop_delay``.
    """

    _engine: Engine
    _serving: LoopThread | None = None  # the thread that serves other processes

    def __init__(self, engine: Engine, runtime: NodeRuntime) -> None:
        runtime.groups.follow_table(FOREVER_NS)  # start the groups now: `group()` cannot do so on other threads
        self._thread = threading.Thread(
            target=copy_context().run, args=(self._run,), name=f"paxos-apply-{runtime.first.node_id}", daemon=True
        )
        local = LocalNode(runtime, Applying(self._thread, has_callers=False))
        AnyNode.__init__(self, engine, runtime, local)
        SyncFirstGroup.__init__(self, local)
        # While `_settling`, the node refuses new proposals, but still applies values.
        self._settling = self._closed = False  # the two steps of `close`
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
        refuse_second_open(path)
        checked = Options.make(**options)
        with logs_as(node_id), metrics_server(node_id, checked) as metrics, Endpoints(path, checked) as endpoints:
            known, waited = Kinds(state_machine, kinds), 0  # validate first: a node that cannot start must not join
            while not may_open(path, node_id, cluster, bind, checked, waited):
                endpoints.turn_away(checked)
                time.sleep(1)
                waited += 1
            endpoints.stop_turning_away()
            node = cls(*open_node(path, node_id, cluster, bind, known, checked, exposed=endpoints.danger))
            try:
                while node._runtime.cluster.is_opening() and node._thread.is_alive():
                    time.sleep(0.01)
                endpoints.add_shared()
                if endpoints.open:
                    from paxos.remote.server.server import Server  # already imported by Endpoints

                    node._server = Server(endpoints.open, node._local, here=False)
                    node._serving = LoopThread(f"paxos-serve-{node_id}")
                    node._serving.run(node._server.start())
            except BaseException:
                node.close()
                raise
            _open.add(node)
            return node._opened(path, checked, metrics)

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._engine.fileno(), select.POLLIN)
        while not self._runtime.first.closed:
            # Poll with a timeout: the groups must end overdue calls even if a hanging disk keeps the engine silent.
            poll.poll(1000 * (SETTLE_STEP_SECONDS if self._settling else 1))
            self._runtime.first.alarms.run_callback("the thread that applies values", self._drain)
        self._runtime.first.guard(self._runtime.note_shutdown_checksums)

    def _drain(self) -> None:
        self._runtime.drain()
        if (now := time.monotonic()) >= self._tick_at:
            self._tick_at = now + 1
            self._runtime.do_regular_work()
        if self._settling and self._runtime.settle():
            self._runtime.refuse_calls()

    def close(self, timeout: float = 30.0) -> None:
        """Closes the node. If this node is the leader, it first hands over the leadership. Proposals in flight may end with
        OutcomeUnknown. The node checkpoints a typed state if it is small. You may call this method again. In a forked child
        process, it does nothing.

        With the option ``stop_delay``, the node keeps accepting calls until that delay ends, and answers the calls in flight.
        Ctrl-C during the delay closes the node at once.

        :param timeout: time limit in seconds for the method of the state machine that is running. If the method takes
            longer, the node closes without waiting for it, and logs the instance that is being applied. The method
            still runs in its thread, so do not use this state machine again.
        """
        if self._local.process.forked:
            return
        self._local.refuse_own_thread()
        try:
            while self._serves_on():
                time.sleep(POLL_SECONDS)
        finally:
            self._close(timeout)

    def _close(self, timeout: float) -> None:
        with self._closing:
            if self._closed:
                return
            until, self._settling = time.monotonic() + timeout, True
            self._engine.group(0).poke()
            self._thread.join(min(timeout, self._runtime.first.peers.stretch(SETTLE_SECONDS)))
            self._closed = True
            _open.discard(self)
            self._runtime.refuse_calls()
            server, serving = self._server, self._serving
            if server is not None and serving is not None:
                serving.run(server.stop())
            self._engine.group(0).poke()
            self._thread.join(min(until - time.monotonic(), threading.TIMEOUT_MAX))
            if self._thread.is_alive():
                self._runtime.leave_behind(timeout)
            self._runtime.stop(max(until - time.monotonic(), 0))
            self._engine.stop()
            self._runtime.close_files()
            self._runtime.close()
            if server is not None and serving is not None:
                serving.run(server.close())
                serving.close()
            if self._metrics is not None:
                self._metrics.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
