"""The base of :class:`paxos.Node` and :class:`paxos.SyncNode`. It starts their metrics, and handles a fork."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, Protocol, Self
from weakref import WeakValueDictionary

from paxos.api.backend import use_context
from paxos.config import Options
from paxos.errors import IF_NO_MEMBER, DirectoryInUse
from paxos.group.system.shared_folders import shared_folders
from paxos.native.network._engine import Engine
from paxos.node.calls.local_group import LocalNode
from paxos.node.node_runtime import RUNTIMES, NodeRuntime
from paxos.node.stopping import STOPS, Stop

if TYPE_CHECKING:
    from paxos.remote.metrics.server import MetricsServer
    from paxos.remote.server.endpoint import Endpoint
    from paxos.remote.server.server import Server


#: The nodes that this process has opened, by ``_lock_file``. The pid in that file may be that of another container.
_NODES: Final[WeakValueDictionary[tuple[int, int], AnyNode]] = WeakValueDictionary()


def _lock_file(path: str | os.PathLike[str]) -> tuple[int, int]:
    found = os.stat(os.path.join(path, "LOCK"))
    return found.st_dev, found.st_ino


def refuse_second_open(path: str | os.PathLike[str]) -> None:
    """Call this before a node takes its ports. Their errors would blame another process."""
    node = None
    with suppress(OSError, TypeError, ValueError):  # the directory is new, or a later check refuses the path
        node = _NODES.get(_lock_file(path))
    if node is not None and not (node._local.process.forked or node._runtime.first.closed):
        raise DirectoryInUse(
            f"{os.fspath(path)} is in use by a node that this process has opened: use that node, or close() it first"
        )


@contextmanager
def metrics_server(node_id: int, options: Options) -> Iterator[MetricsServer | None]:
    """Starts the ``metrics`` server around a ``with`` block that opens a node. Closes the server only if the block raises."""
    if options.metrics is None:
        yield None
        return
    from paxos.remote.metrics.server import MetricsServer  # lazy: only nodes with metrics need prometheus_client

    server = MetricsServer(options.metrics, node_id)
    try:
        yield server
    except BaseException:
        server.close()
        raise


class Endpoints:
    """The ``serve`` and ``share`` sockets of a node that is being opened. ``with`` closes them only if its block raises."""

    def __init__(self, path: str | os.PathLike[str], options: Options) -> None:
        self._shared = shared_folders(path, options.share)
        self.open: list[Endpoint] = []
        self._turning_away: threading.Thread | None = None
        self._stop = threading.Event()
        #: The text of the alarm that is raised if other machines can connect without authentication.
        self.danger: str | None = None
        if options.serve is not None or options.share:  # import the server only if it is needed
            import paxos.remote.server.server  # noqa: F401  (the import may fail, so do it before acquiring resources)
        if options.serve is not None:
            from paxos.remote.server.endpoint import Endpoint, ServeGate

            self.open.append(Endpoint(options.serve, gate := ServeGate(options.access, options), options.insecure))
            self.danger = gate.danger

    def turn_away(self, options: Options) -> None:
        """Tells clients why the node may not open yet, until :meth:`stop_turning_away`. Otherwise they would get no answer."""
        if self.open and self._turning_away is None:
            joins = f"to join a cluster, because it has the setting join. {IF_NO_MEMBER}"
            why = f"this node waits {joins if options.join else 'until its own host name resolves'}"
            self._turning_away = threading.Thread(
                target=self.open[0].turn_away, args=(why, self._stop), name="paxos-waiting", daemon=True
            )
            self._turning_away.start()

    def stop_turning_away(self) -> None:
        self._stop.set()
        if self._turning_away is not None:
            self._turning_away.join()

    def add_shared(self) -> None:
        """Call this only when the node is open, because the node makes the folders of the shared sockets."""
        for name, folder in self._shared.items():
            from paxos.remote.server.endpoint import Endpoint, ShareGate

            self.open.append(Endpoint(f"unix:{folder.socket}", ShareGate(name), False, folder.gid))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.stop_turning_away()
        if error_type is not None:
            for endpoint in self.open:
                endpoint.close()


class Process(Protocol):
    """The engine of a node, or its replacement in the simulator."""

    def fileno(self) -> int: ...
    def stop(self) -> object: ...


_inherited: list[object] = []


def _after_fork() -> None:
    """Runs in a forked child: releases the sockets of the inherited nodes. Their calls check for a fork themselves.

    Other threads of the parent may have held locks when it forked. In the child nobody releases these locks. So the
    child must neither use nor delete the old objects.
    """
    for node in RUNTIMES.take_all():
        _inherited.append(node)
        if isinstance(node, AnyNode) and node._server is not None:
            node._server.after_fork()


os.register_at_fork(after_in_child=_after_fork)


class AnyNode:
    """Owns the engine and the runtime of a node."""

    _server: Server | None = None  # serves other processes
    _metrics: MetricsServer | None = None

    def __init__(self, engine: Process, runtime: NodeRuntime, local: LocalNode) -> None:
        self._engine = engine
        self._runtime = runtime
        self._local = local
        if isinstance(engine, Engine):  # a simulated node survives a fork
            RUNTIMES.add(self, runtime)

    def _serves_on(self) -> bool:
        """Begins the stop if necessary. Returns whether ``close`` must still wait before it refuses calls."""
        stop = STOPS.get(self._runtime)
        return stop is not None and not self._runtime.first.closed and stop.waits(self._runtime)

    def _opened(self, path: str | os.PathLike[str], options: Options, metrics: MetricsServer | None) -> Self:
        """The last step of ``open``. An ``open`` that fails earlier closes the node without waiting for ``stop_delay``."""
        with suppress(OSError):  # another task has changed the working directory
            _NODES[_lock_file(path)] = self
        STOPS[self._runtime] = Stop(options.stop_delay)
        self._runtime.cluster.locator.serve_at(options.serve or "")
        if metrics is not None:
            self._metrics = metrics
            metrics.watch(self)
        return use_context(self, options.context)
