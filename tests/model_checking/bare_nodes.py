"""Real engines with their logs in the simulator, for schedules with several groups."""

from collections import defaultdict
from collections.abc import Callable

from msgspec.structs import replace

from paxos.group.members.member_table import HEAD, ROW, VOTER, MemberRow, MembershipTable
from paxos.native.engine.engine_events import Chosen
from paxos.testing._sim import SimEngine, World

SECOND = 10**9
SEGMENT_BYTES = 1 << 18


class Nodes:
    """Simulated nodes without a Python side. A node makes a group only when the test says so."""

    def __init__(self, count: int = 5, *, direct: bool = True) -> None:
        self.world = World(count, 7)
        self.world.on_python = self._drain
        self.world.on_ended = lambda index: self.handles.pop(index + 1, None)
        self.values: dict[tuple[int, int], list[bytes]] = defaultdict(list)  # by node and group
        self.applied: dict[tuple[int, int], int] = defaultdict(int)  # the next instance, by node and group
        self.first: dict[int, bytes] = {}  # the first members of each group
        self.handles: dict[int, SimEngine] = {}
        for node in range(1, count + 1):
            self.world.disk(node - 1, direct=direct)
            self.start(node)
        self.until(lambda: self.leader(0) != 0)

    def start(self, node: int) -> None:
        self.handles[node] = SimEngine(
            self.world, node - 1, segment_size=SEGMENT_BYTES, log_budget=4 * SEGMENT_BYTES, log_hold=0
        )
        self.handles[node].start(self.applied[node, 0] - 1)

    def stop(self, node: int) -> None:
        self.world.crash(node - 1)

    def _drain(self, index: int) -> None:
        for event in self.handles[index + 1].drain(1000):
            if isinstance(event, Chosen):
                place = index + 1, event.group
                self.values[place] += [value for _, run in event.runs for value in run]
                self.applied[place] = event.instance + 1

    def until(self, what: Callable[[], bool]) -> None:
        assert self.world.run(self.world.now + 20 * SECOND, what)

    def run(self, seconds: float) -> None:
        self.world.run(self.world.now + int(seconds * SECOND))

    def leader(self, group: int) -> int:
        for node, handle in self.handles.items():
            if group == 0 or group in handle.group_ids():
                status = handle.group(group).status()
                if status.role == "leader" and status.established:
                    return node
        return 0

    def lead(self, node: int, group: int) -> None:
        self.until(lambda: self.leader(group) != 0)
        if self.leader(group) != node:
            self.handles[self.leader(group)].group(group).transfer(node)
        self.until(lambda: self.leader(group) == node)

    def make(self, group: int, *nodes: int, but: int = 0) -> None:
        """Makes a group on these nodes, except ``but``. At the first call, they all are its first members."""
        if group not in self.first:
            rows = [
                row
                for row in MembershipTable.decode(self.handles[nodes[0]].group(0).membership()).rows
                if row.node in nodes
            ]
            self.first[group] = HEAD.pack(1, len(rows), 0, 0, 0, 0, 0, 0, 0, (1 << len(rows)) - 1) + b"".join(
                ROW.pack(row.node, VOTER, row.inc_hi, row.inc_lo, 0, 0, 0) for row in rows
            )
        for node in set(nodes) - {but}:
            self.handles[node].make_group(group, self.first[group])
            self.handles[node].group(group).start(self.applied[node, group] - 1)

    def submit(self, node: int, group: int, value: bytes) -> None:
        view = self.handles[node].group(group)
        view.submit(0, [value], view.now() + 100 * SECOND)

    def write(self, node: int, group: int, value: bytes) -> None:
        self.submit(node, group, value)
        self.until(lambda: value in self.values[node, group])

    def change(self, group: int, change: Callable[[MembershipTable], tuple[MemberRow, ...]]) -> None:
        """Changes the members of one group, and waits until the change is chosen."""
        leader = self.handles[self.leader(group)].group(group)
        table = MembershipTable.decode(leader.membership())
        leader.change_members(replace(table, rows=change(table)).change())
        self.until(lambda: MembershipTable.decode(leader.membership()).version > table.version)
