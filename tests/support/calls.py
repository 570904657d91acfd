"""A proposal and the leader, for tests of simulated clusters."""

from collections.abc import Callable

from paxos.group.members.member_table import ChangeKind, Members, MembershipChange
from paxos.testing.cluster import Cluster, SimReplica
from simulation.callback import Callback


class Call:
    """A proposal and its outcome."""

    def __init__(
        self, replica: SimReplica, value: bytes, timeout: float = 5.0, seen: Callable[[], None] | None = None
    ) -> None:
        self.result: object = None
        self.error: BaseException | None = None
        self.seen = seen
        replica.submit(self, value, timeout)

    def done(self) -> bool:
        return self.result is not None or self.error is not None

    def set_result(self, result: object, /) -> None:
        self.result = result
        if self.seen is not None:
            self.seen()

    def set_exception(self, error: BaseException, /) -> None:
        self.error = error


def leader_of(cluster: Cluster) -> SimReplica:
    assert cluster.run_until(lambda: cluster.leader() is not None, 20)
    leader = cluster.leader()
    assert leader is not None
    return leader


def change(cluster: Cluster, kind: ChangeKind, *nodes: int) -> None:
    """Adds or removes members, one after the other. Waits for the votes of new members that run."""
    for node in nodes:
        done: list[object] = []
        change = MembershipChange.checked(
            kind, node, 0, f"node{node}:7101" if kind in (ChangeKind.ADD, ChangeKind.ADD_OBSERVER) else ""
        )
        leader_of(cluster).runtime.cluster.changes.request(Callback(done.append), change, 20)  # type: ignore[union-attr]
        assert cluster.run_until(lambda done=done: bool(done), 20)  # type: ignore[misc]
        if kind is ChangeKind.ADD and cluster.replicas[node - 1].up:
            assert cluster.run_until(lambda node=node: cluster.world.votes(node - 1), 20)  # type: ignore[misc]


def ask(cluster: Cluster, kind: ChangeKind, node: int, other: int = 0, timeout: float = 30) -> list[object]:
    """Asks for a change of the members. The returned list gets the result or the error."""
    outcome: list[object] = []
    change = MembershipChange.checked(kind, node, other, "" if kind is ChangeKind.REMOVE else f"node{node}:7101")
    leader_of(cluster).runtime.cluster.changes.request(Callback(outcome.append, outcome.append), change, timeout)
    return outcome


def finish(cluster: Cluster, outcome: list[object]) -> None:
    assert cluster.run_until(lambda: bool(outcome), 40)
    assert isinstance(outcome[0], Members), outcome[0]
