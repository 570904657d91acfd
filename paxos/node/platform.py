"""The parts that differ between a real node and a simulated one. :func:`paxos.node.assemble.assemble` builds both."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from mmap import mmap
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.maker import AppliedMachines, Maker
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.checkpoints.scrub import PASS_PAUSE_SECONDS
from paxos.group.system.shared_folders import SharedFolder
from paxos.group.tasks.background import Background, NodeBackground, Workers
from paxos.machine.statemachine import StateMachineFactory
from paxos.native.engine._node_engine import GroupEngine, NodeEngine
from paxos.native.engine._running import SIZE
from paxos.node.cluster.extension import Extension
from paxos.node.cluster.group_restorer import STRIDE_INSTANCES

if TYPE_CHECKING:
    from paxos.node.archive.archive_format import Archive
    from paxos.node.archive.store_requests import Offload


class NewMaker(Protocol):
    """Returns the object that makes the checkpoints of one group. It decides whether and how a mirror is started."""

    def __call__(
        self,
        engine: GroupEngine,
        store: CheckpointStore,
        background: Background,
        applied: AppliedMachines,
        directory: Path,
        factory: StateMachineFactory,
        /,
    ) -> Maker: ...


@dataclass(frozen=True, kw_only=True)
class Platform:
    """The engine, the threads, the wall clock and the mirrors of one node."""

    engine: NodeEngine
    """The engine has recovered its log, but is not started. It also has the steady clock."""
    background: NodeBackground
    workers: Workers
    wall_clock: Callable[[], int]
    """Returns ns since the epoch."""
    new_maker: NewMaker
    policy: CheckpointPolicy
    directory: Path
    """The data directory. The state machines of groups keep their files below it."""
    addresses: Mapping[int, str]
    """The addresses in ``cluster=``, and those that members have sent, by node. More may be added while the node runs."""
    on_loopback: bool = False
    """Whether only this machine can reach the addresses of the cluster, as while somebody develops."""
    unprotected: bool = False
    """Whether the node has neither TLS nor the option ``insecure``. It then takes members only on loopback (rule 40)."""
    call_slots: mmap | bytearray = field(default_factory=lambda: bytearray(SIZE))
    """Memory that outlives the process, for the calls that run now."""
    call_clock: Callable[[Extension], object] = lambda extension: extension.new_call_clock(None)
    """Returns the clock for the time limits of typed calls."""
    free_space: Callable[[], int] = lambda: 0
    """Returns the free bytes on the volume of the data directory."""
    connect_failures: Callable[[], dict[int, int]] = dict
    """Returns, by node, why a connection fails although the node answers; see :mod:`paxos.native.network.connect_failures`."""
    shared: Mapping[str, SharedFolder] = field(default_factory=dict)
    """The folders of the option ``share``, by the name of the group."""
    salt: bytes = b""
    """Makes the ids of callers and the names in the archive random, so that they differ even if the data directory was copied."""
    archive: tuple[Archive, Offload] | None = None
    """The archive, and the function that runs the requests to it."""

    # Only a simulation sets the following fields.

    simulated: bool = False
    """Whether the log and the checkpoints are on a simulated disk. ``directory`` may then be missing until it is needed."""
    strict: bool = False
    """Whether an unexpected exception is raised, and not only reported as an alarm."""
    manager: Callable[..., CheckpointManager] = CheckpointManager
    scrub_pause: float = PASS_PAUSE_SECONDS
    restore_stride: int = STRIDE_INSTANCES
    """Smaller in simulations, whose checker needs memory for each instance below an initial checkpoint."""
    mark_snapshot_after: int | None = None
    """Overrides the bytes between two marks that include the system state; see :mod:`paxos.group.system.marked_machines`."""
    parts: tuple[int, int] | None = None
    """Overrides the size limits for large values; see :class:`paxos.group.calls.large_values.LargeValueBudget`."""
