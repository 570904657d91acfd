"""Notices that this node was removed from the cluster, or that another process has taken its place.

The *incarnation* of a member is the random id of its log. A node with a new data directory has a new incarnation.
"""

from collections.abc import Callable
from typing import Final

from paxos.alarm import Alarms
from paxos.group.members.known_members import KnownMembers
from paxos.group.members.leadership import Leader, Leadership
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.log.quarantine_mark import NO_WRONG_INSTANCE

#: After this process has followed a leader for this many ns, any process that replaces it must be a newer one.
SERVED_NS: Final = 2 * 10**9


class OwnMembership:
    """Tracks whether this node is one of the ``members`` of the cluster. Use it on the applying thread only.

    ``leave(why)`` is called when this node is no longer a member.
    """

    def __init__(
        self,
        engine: GroupEngine,
        alarms: Alarms,
        members: KnownMembers,
        leadership: Leadership,
        leave: Callable[[str], object],
    ) -> None:
        self._engine = engine
        self._alarms = alarms
        self._members = members
        self._leave = leave
        self._node_id, self._incarnation = engine.node.node_id, engine.node.incarnation
        self._led_since: int | None = None  # since when this process has continuously known a leader
        self._served = False  # whether this process was a member for `SERVED_NS`, so that any replacement is recent
        #: Why this node no longer belongs to the cluster. None: the node still belongs to the cluster.
        self.outside: str | None = None
        self.removed = False
        members.after_each_read(self._check)
        leadership.watch(self._note_leader)

    def _note_leader(self, leader: Leader | None) -> None:
        self._note_service()
        if leader is None:
            self._led_since = None
        elif self._led_since is None:
            self._led_since = self._engine.now()
            self._alarms.end("no-live-member")

    def _note_service(self) -> None:
        self._served |= self._led_since is not None and self._engine.now() - self._led_since >= SERVED_NS

    def _check(self) -> None:
        # Only a newer table of members, from the log or a member, proves a removal. A refused connection proves nothing: the
        # process that refuses may belong to another cluster, and this node may have the last copy of the data (rule 30).
        if self.removed or not self._engine.replaced():
            return
        self._note_service()
        own = self._members.now.get(self._node_id)
        # A row without an incarnation means that this node was removed, and that its id was added again later.
        if own is None or own.incarnation == "":
            self._removed()
        elif own.incarnation != self._incarnation and self.outside is None:
            if self._served:
                self._replaced()
            else:
                self._replaced_while_down()

    def _lose(self, why: str) -> None:
        self.outside = why
        self._alarms.end("no-live-member")
        self._leave(why)

    def _removed(self) -> None:
        self.removed = True
        self._lose(f"node {self._node_id} has been removed from the cluster")
        self._alarms.sound(
            "removed",
            "node %d has been removed from the cluster: stop it. Keep its data directory until you have checked that "
            "the cluster works without it. To use this machine in the cluster again, add the node, and start it with "
            "a new data directory. With the option join=, it may also start with this directory",
            self._node_id,
        )

    def _replaced(self) -> None:
        self._lose(f"another process has taken the place of node {self._node_id}")
        self._alarms.sound(
            "replaced",
            "another process with its own data directory has taken the place of node %d, so this process does not "
            "vote any more. Stop this process. If the other process has this id by mistake, give it another id",
            self._node_id,
        )

    def _replaced_while_down(self) -> None:
        """Another data directory has taken the place of this node while this node was down.

        For example, the node was once started without its volume. The old votes of this log never count again. So the
        next start sets the log aside, and joins as a new incarnation (rule 10). The other nodes admit the new incarnation once
        the process with the other directory has stopped responding.
        """
        why = f"another data directory has taken the place of node {self._node_id}"
        self._lose(why)
        self._engine.distrust(NO_WRONG_INSTANCE, f"{why} while this node was down")
        self._alarms.sound(
            "place-taken",
            "%s while this node was down. Stop the process with the other directory if it runs, and open this node "
            "again. The node then moves its log to quarantine/, keeps its checkpoints, and joins again",
            why,
        )
