"""Answers the join requests of nodes that were started with the option ``join``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from paxos.errors import ChangeRefused, ConfigError, PaxosError
from paxos.group.members.change_requests import MembershipChanges
from paxos.group.members.member_table import ChangeKind, Members, MembershipChange
from paxos.group.tasks.messages import AskToJoin, JoinAnswer
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine

#: Seconds for which a member waits for the leader. The joining node waits a little longer, and then retries.
LEADER_WAIT_SECONDS: Final = 3.0
#: A pseudo node id. The engine sends messages with this destination to all nodes that are asking to join.
ASKING_ID: Final = 0


def admit_nodes(
    engine: GroupEngine, peers: Peers, tasks: Tasks, changes: MembershipChanges, configured: Mapping[int, str]
) -> None:
    """Forwards each join request to the leader as a membership change. ``configured`` are the addresses in ``cluster=``."""

    async def answer(node: int, address: str) -> None:
        changed: Future[Members] = Future()
        try:
            changes.request(changed, MembershipChange.checked(ChangeKind.JOIN, node, 0, address), LEADER_WAIT_SECONDS)
            await changed.wait()
            members = changed.result()
        except PaxosError as error:
            final = isinstance(error, ChangeRefused | ConfigError)
            peers.send(ASKING_ID, JoinAnswer(node, address, str(error).encode(), final))
            return
        if len(configured) == 1:
            logger.warning(
                "node %d joins, and cluster= names only this node. After the loss of its disk, it would not find the others, "
                "and with auto_init it would form a second cluster. Give it join= with the address of another member", node,
            )  # fmt: skip
        addresses = {m.node_id: at for m in members.members if (at := m.address or configured.get(m.node_id))}
        peers.send(ASKING_ID, JoinAnswer(node, address, b"", True, engine.node.signature(), members.version, addresses))

    peers.on(AskToJoin, lambda node, question: tasks.start(answer(node, question.address)))
