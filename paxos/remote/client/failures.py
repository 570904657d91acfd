"""The table of failures: what a client does when a call meets one. Each call has one :class:`Kind`, and one :class:`Way`.

**Why a retry is safe.** The link resends a call only if it was certainly not executed, or if it changes nothing. Each other
change ends with OutcomeUnknown. Its owner may repeat it, if the group detects duplicates (rules 39 and 92).
"""

import enum
from typing import Final

from paxos.errors import AccessDenied, DiskFull, NodeClosed, NotAvailable, Overloaded, PaxosError, VersionRefused
from paxos.group.tasks._pending import SEEN
from paxos.group.tasks.verdict import Verdict, verdict_of

#: A call waits this many seconds beyond its timeout for the node's answer, because the node knows the outcome best.
GRACE_SECONDS: Final = 0.5
#: A node gets a probe when calls have waited for this long, and is *silent* if no byte comes for as long again.
SILENT_SECONDS: Final = 1.0
#: A query brings the probe after this long, because its node may know no leader. That does not shorten the silence.
QUERY_SECONDS: Final = 0.2
#: A former leader has this long for a call, because after a transfer it still answers.
HAND_OVER_SECONDS: Final = 0.1
#: A write with less time stays at the own node, because it could not outlast a silent leader.
LEADER_WRITE_SECONDS: Final = 3.0
#: After these refusals of a leader, the own node gets the call. It may have other users, budgets or code.
_OF_ONE_NODE: Final = AccessDenied, DiskFull, NodeClosed, NotAvailable, Overloaded, VersionRefused


class Kind(enum.IntEnum):
    """The kind of a call decides whether it may be repeated. The kinds from ``MIXED_BATCH`` on may change something."""

    QUERY = enum.auto()  # runs the user's code. A slow query silences each node that it reaches, so it moves only once
    COPY = enum.auto()  # of a query, at the second node
    LEFT = enum.auto()  # the query that stays at the first node. Only its answer counts
    READ = enum.auto()  # any other call without an effect
    POLL = enum.auto()  # waits for a change. It reports an outage itself, and does not keep a dropped client alive
    WATCH = enum.auto()  # waits for another answer of a query. Its node reports an outage
    PINNED = enum.auto()  # concerns one connection
    MIXED_BATCH = enum.auto()  # the first attempt of writes with different deadlines. After a refusal, it is divided
    FIRST_ATTEMPT = enum.auto()  # of a write. It soon ends by itself, and a retry could lose a large result
    ATTEMPT = enum.auto()  # a longer one. A node without a leader can still refuse it, which leaves no doubt
    REPEATABLE = enum.auto()  # another change that its owner repeats
    ONCE = enum.auto()  # a change that nobody repeats


class Way(enum.Enum):
    """Which node should get a call."""

    OWN = enum.auto()  # the client's own node for the group
    LEADER = enum.auto()  # the leader, while the group is busy
    STALE = enum.auto()  # the own node, which must show what a leader has shown to this client (rule 94)
    SEEN = enum.auto()  # the own node, which must show what any node has shown to this client
    HOME = enum.auto()  # at first the own node of the first group, even if that may lack the call's group
    GIVEN = enum.auto()  # only an address that the user gave


class Failure(enum.IntEnum):
    """The ways in which a call can fail. The values are the columns of ``TABLE``."""

    ELSEWHERE = 0  # the node is closing, or lacks the group, disk space or a majority
    NOT_AT_LEADER = 1  # a leader that is not the own node has refused the call
    OTHER_RELEASE = 2  # the class of the node does not fit the call
    TIME_OVER = 3  # the node has found no majority within this attempt
    FINAL = 4  # any other error of the node
    BROKEN = 5  # the connection has ended, or another node leads now
    SILENT = 6  # no byte comes. That proves nothing: a long command also keeps a node from answering
    NO_LEADER = 7  # the node answers the probe, but knows no leader
    LATE = 8  # no answer has come in time
    UNSENT = 9  # the client has left the node while the call waited for the window of large writes


class Action(enum.Enum):
    """The link's response to a failure. A call that ends gets the error of the node, or else ``Call.lost``."""

    NEXT = enum.auto()  # send the call to the next node. End it if it has no node or no time left
    BOTH = enum.auto()  # send a copy to the next node. The first answer counts
    MOVE = enum.auto()  # end the call. Later calls go to the next node
    END = enum.auto()  # end the call
    WAIT = enum.auto()  # the call stays. After silence, later calls go to the next node
    NONE = enum.auto()  # do nothing


_NEXT, _BOTH, _MOVE, _END, _WAIT, _NONE = Action
TABLE: Final[dict[Kind, tuple[Action, ...]]] = {
    #                    else-  not at other  time   final broken silent no     late   unsent
    #                    where  leader release over                      leader
    Kind.QUERY:         (_NEXT, _NEXT, _NEXT, _MOVE, _END, _NEXT, _BOTH, _BOTH, _MOVE, _NEXT),
    Kind.COPY:          (_NEXT, _NEXT, _NEXT, _MOVE, _END, _NEXT, _WAIT, _NEXT, _MOVE, _NEXT),
    Kind.LEFT:          (_NONE,) * len(Failure),
    Kind.READ:          (_NEXT, _NEXT, _END,  _MOVE, _END, _NEXT, _NEXT, _NEXT, _MOVE, _NEXT),
    Kind.POLL:          (_NEXT, _NEXT, _END,  _MOVE, _END, _NEXT, _NEXT, _WAIT, _MOVE, _NEXT),
    Kind.WATCH:         (_NEXT, _NEXT, _NEXT, _MOVE, _END, _NEXT, _NEXT, _WAIT, _MOVE, _NEXT),
    Kind.PINNED:        (_END,  _END,  _END,  _END,  _END, _END,  _NONE, _NONE, _MOVE, _END),
    Kind.MIXED_BATCH:   (_END,  _END,  _END,  _END,  _END, _MOVE, _WAIT, _WAIT, _MOVE, _NEXT),
    Kind.FIRST_ATTEMPT: (_NEXT, _NEXT, _END,  _MOVE, _END, _MOVE, _WAIT, _WAIT, _MOVE, _NEXT),
    Kind.ATTEMPT:       (_NEXT, _NEXT, _END,  _MOVE, _END, _MOVE, _MOVE, _WAIT, _MOVE, _NEXT),
    Kind.REPEATABLE:    (_NEXT, _NEXT, _END,  _MOVE, _END, _MOVE, _MOVE, _MOVE, _MOVE, _NEXT),
    Kind.ONCE:          (_NEXT, _NEXT, _END,  _MOVE, _END, _MOVE, _WAIT, _WAIT, _MOVE, _NEXT),
}  # fmt: skip


def read_way(consistency: object) -> Way:
    """Returns the way of a read with queries."""
    return Way.SEEN if consistency is SEEN else Way.STALE if consistency == "stale" else Way.LEADER


def failure_of(error: Exception, at_leader: bool) -> Failure:
    """Returns the column for an error that a node has sent."""
    verdict = verdict_of(error)
    if verdict is Verdict.RENEW or not isinstance(error, PaxosError):
        return Failure.FINAL
    if at_leader and isinstance(error, _OF_ONE_NODE):
        return Failure.NOT_AT_LEADER
    if isinstance(error, VersionRefused):
        return Failure.OTHER_RELEASE
    if verdict is Verdict.AGAIN and isinstance(error, NotAvailable | DiskFull):
        return Failure.TIME_OVER
    return Failure.ELSEWHERE if verdict is Verdict.ELSEWHERE else Failure.FINAL
