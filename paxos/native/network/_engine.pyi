"""The engine of one node, which runs in a native thread. Times are in ns of CLOCK_BOOTTIME, sizes in bytes."""

from collections.abc import Mapping
from typing import final

from paxos.native.engine._node_engine import NodeEngine
from paxos.native.engine._running import CallSlots
from paxos.native.network.credentials import Credentials

__test__: dict[str, str]

@final
class Engine(NodeEngine):
    """The engine of one node. The constructor opens and recovers the log in ``directory`` and listens for other nodes.

    The engine listens on ``bind``. Without ``bind``, it listens on its own address in ``addresses``. Hosts may be
    names. The name to listen on is resolved once, in the constructor. The name of another node is resolved again for
    each attempt to connect. If the membership contains an address for a node, the engine ignores the address in
    ``addresses``. ``options`` are those of ``_configure`` in ``native/engine/_node_engine.pyx``.

    With ``credentials``, the engine talks only TLS, unless it is ``insecure``. If ``refuse_new`` is given and the directory
    has never belonged to a cluster, the constructor raises ConfigError with this text. With ``joins``, the node bootstraps no
    cluster. Without ``auto_init``, it bootstraps one only at ``paxos init``.

    The constructor raises ConfigError (for a wrong option or address, or a port in use), DirectoryInUse,
    WrongDirectory, CorruptLog or StorageError. If a log write fails later, the process ends with status 74 and a
    message on stderr.

    Any thread may call any method, but only one thread at a time may call drain().
    """

    def __init__(
        self,
        directory: str,
        node_id: int,
        addresses: Mapping[int, tuple[str, int]],
        *,
        bind: tuple[str, int] | None = None,
        segment_size: int = ...,
        direct: bool = True,
        quarantine: bool = True,
        credentials: Credentials | None = None,
        insecure: bool = False,
        refuse_new: str | None = None,
        joins: bool = False,
        wake_every_ns: int = ...,
        gather_ns: int = ...,
        auto_init: bool = True,
        **options: int | tuple[int, ...],
    ) -> None: ...
    def renew(self, credentials: Credentials) -> None:
        """Replaces the credentials within a second. Raises ConfigError if the new ones cannot be used."""
    def add_address(self, node: int, address: str) -> None:
        """Gives the engine ``HOST:PORT`` of a member that has no address, neither in the membership nor in ``addresses``."""
    def watch_calls(self, slots: CallSlots) -> None:
        """Lets the native thread name a call that holds the GIL. Call this before ``start``."""
    def connect_failures(self) -> dict[int, int]:
        """Maps each node that answers but is not connected to the cause, a code from ``_connect_failure.pxd``."""
    def start(self, applied: int) -> int:
        """Starts the native thread. May be called only once. Raises NodeClosed after stop().

        ``applied`` is the last instance that the state machine has applied, or -1. The engine delivers all later
        instances. Returns the chain checksum after ``applied``, or 0 if the checksum is not known.
        """
    def stop(self) -> None:
        """Ends the thread and closes the connections and the log. Queued events can still be drained.

        May be called again.
        """
    def fileno(self) -> int:
        """Returns a descriptor that is readable when drain() should be called.

        The descriptor becomes readable when there are events, and at least once a second. The engine uses the calls of
        drain() to see that the program still works. The descriptor is valid as long as this object exists.
        """
