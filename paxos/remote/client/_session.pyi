"""A call, and the state of one connection to a node. A session has no socket and no timer: a subclass *drives* it."""

from collections.abc import Callable, Sequence
from typing import Any, Final, final

from typing_extensions import disjoint_base

from paxos.errors import PaxosError
from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.completion import Completion
from paxos.remote.client.failures import Kind, Way
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.rpc.cluster_identity import Identity

__test__: dict[str, str]

#: Large writes wait at the client while a connection has so many bytes of them in flight; their groups get equal parts. At
#: twice as many, the node would stop reading, and small urgent calls such as the renewal of a lease could not pass (rule 91).
WRITE_WINDOW_BYTES: Final[int]
PROBE_ID: Final[int]  # the number of the request that asks for a sign of life
NO_TLS: Final[str]  # the `end_reason` at a port that needs TLS

@final
class Call:
    """One RPC, with its options and its progress. All times are seconds. Raises the errors of a bad timeout."""

    completion: Final[Completion]
    group: Final[TargetGroup]
    name: Final[str]
    timeout: Final[float]
    arguments: Final[tuple[Arg, ...]]
    kind: Final[Kind]
    moves: Final[int | None]  # the only cluster that may get the call. None: the first send sets it
    extension: Final[float]  # by how much an attempt may exceed its timeout, as long as the node keeps sending bytes
    way: Final[Way]
    begun: Final[bool]  # whether this write is half done, so that load must not refuse it
    forms: Final[Sequence[Callable[[Any], object] | None]]  # of a typed read: the function that decodes each answer
    hold: Final[float]  # for how long a node may keep the call beyond its timeout
    on: Final[Any]  # the only session that may get the call, or None
    changes: Final[bool]
    session: Final[Any]  # the session that has last sent the call, or None
    route: Final[Any]
    at_leader: Final[bool]  # whether the call goes to the leader, and not to the own node
    until: Final[float]  # the deadline, after `start`
    tries: Final[int]
    made_at: float  # if not 0, the next `send` follows at once, and takes it for the present time
    refused: Final[bool]

    def __init__(
        self, completion: Completion, group: TargetGroup, name: str, timeout: float, arguments: tuple[Arg, ...],
        kind: Kind, moves: int | None = None, extension: float = 0, way: Way = ..., begun: bool = False,
        forms: Sequence[Callable[[Any], object] | None] = (), hold: float = 0, on: ClientSession | None = None,
    ) -> None: ...  # fmt: skip
    def aim(self, route: object, at_leader: bool) -> None: ...
    def start(self, now: float) -> None: ...
    def count_try(self) -> None: ...
    def renew(self, now: float) -> None:
        """If a node may hold a call, its timeout is for each step. So the next node gets all of it."""

    def copy(self) -> Call:
        """Returns the ``Kind.COPY`` of a query, which itself becomes ``Kind.LEFT``."""

    def lost(self, text: str, cause: BaseException | None = None, is_final: bool = False) -> PaxosError:
        """Returns the error of a call that was sent, and has no answer: OutcomeUnknown for a change, or NotAvailable."""

    def end(self, outcome: object) -> None: ...
    def refuse(self, error: Exception) -> None:
        """Ends a call that no node can serve, and sets ``refused``."""

@disjoint_base
class ClientSession(ProcessBound):
    """Use it on one thread at a time. Each call waits ``patience`` seconds longer for its answer. A driver defines:

    - ``on_failure(call, failure, reason)``, with the node's error or a text. After SILENT and NO_LEADER, the call is still here;
    - ``on_identity(identity)``: the node has a cluster now;
    - ``on_busy()``: call ``tick`` regularly, which does ``check``, until it returns False;
    - ``on_output()``: call ``flush`` soon;
    - ``on_fork()``: this is a forked child, so release the socket;
    - ``on_end()``: close the socket, and then call ``lose``.
    """

    address: Final[str]
    calls: Final[dict[int, Call]]  # in flight, by number
    open: Final[bool]
    retired: Final[bool]
    is_usable: Final[bool]  # open, and not retired
    end_reason: Final[str]  # why this side has ended the connection
    cluster: Final[str | None]  # the node's cluster token. None: not accepted yet; empty: not bootstrapped yet
    moves: Final[int]
    node_id: Final[int]
    crowded: Final[bool]  # whether the node had many connections when it accepted this one
    heard_at: Final[float]  # the time of the last byte
    round_trip: float
    writer: Any  # its method `write` takes the bytes for the node

    def __init__(self, address: str, clock: Callable[[], float], patience: float = 0) -> None: ...
    def begin(self, writer: Any) -> None: ...
    def accept(self, node: Identity, moves: int) -> None: ...
    def send(self, call: Call) -> None:
        """Sends a call, or queues it if the window is full. Ends a call that must not go to this cluster."""

    def flush(self) -> None: ...
    def take(self, call: Call) -> None:
        """Forgets a call, if it is in flight here."""

    def unsent(self) -> list[Call]: ...
    def get_buffer(self, sizehint: int) -> memoryview: ...
    def buffer_updated(self, nbytes: int) -> None: ...
    def on_answer(self, call: Call, answer: object) -> None:
        """Ends the call with its result, or with the exception of the user's code."""

    def tick(self, probes: bool) -> bool: ...
    def check(self, probes: bool) -> None:
        """Reports the failures that time has brought. Without ``probes``, the node never counts as silent."""

    def retire(self) -> None:
        """Takes no new calls, and ends after the last answer. The queued writes go on elsewhere."""

    def end(self, why: str = "") -> None: ...
    def lose(self, why: str) -> None: ...
