"""The work that the Python code of a node does for a group only while it leads. A group of bytes has none."""

from collections import deque

from paxos.errors import SchemaDiffers
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.native.engine.engine_events import GivenRequest


class LeaderWork:
    """This class does nothing, because the engine proposes values of bytes by itself.

    In a typed group, ``WriteSetMaker`` overrides all of it: the leader runs the *requests* of all nodes, and proposes their
    write sets. Use it on the applying thread, unless a docstring says otherwise.
    """

    #: The requests that the engine has handed to this node, in their order.
    inbox: deque[GivenRequest] = deque(maxlen=0)  # noqa: RUF012 (it stays empty)

    def take_request(self, request: GivenRequest) -> bool:
        """Adds a request to the inbox. False: this node cannot run requests, so the caller must give it back."""
        return False

    def ask_for_turn(self) -> None:
        """Joins the run queue of the node, if requests wait. The group calls this after each of its events."""

    def follow_leader(self, leader: int, round_: int) -> None:
        """Takes the ballot of the present leader."""

    def set_schemas(self, classes: RecordedSchemas, refusal: SchemaDiffers | None) -> None:
        """Takes the classes of the kind, and why they refuse that of this node. The node calls this after each change."""

    def step_down(self) -> None:
        """The node begins to close. If calls of other nodes depend on it, it lets another node lead. Any thread may call it."""

    @property
    def misses_time(self) -> bool:
        """Whether this node has not measured all the time since the last write set, and could ask the leader for a new one."""
        return False

    def check_time(self) -> None:
        """Asks for that write set, if ``misses_time``."""

    @property
    def unlogged_ns(self) -> int:
        """The time that this node has measured since the last write set."""
        return 0

    @property
    def is_eligible(self) -> bool:
        """Whether this node could run requests now, if it were the leader."""
        return False

    @property
    def is_in_call(self) -> bool:
        """Whether the user's code runs now, on a copy of the state machine. Any thread may read it."""
        return False

    @property
    def unready(self) -> str:
        """Why the schema of this node is not ready in the group, or "". It has no stored data. Any thread may read it."""
        return ""

    @property
    def refusal(self) -> str:
        """Why the group or its kind refuses the schema of this node, or "". Any thread may read it."""
        return ""

    @property
    def backfills(self) -> list[str]:
        """How far each incomplete recorded backfill has come, if this node leads. Any thread may read it."""
        return []


NO_LEADER_WORK = LeaderWork()
