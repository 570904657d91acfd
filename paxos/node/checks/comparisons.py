"""Decides when the groups compare their values, results and states with those of other nodes (rule 19).

The maintenance budget limits these checks, so they may be delayed for minutes with many groups. So each node also sends the
checksums of all its changed groups to each peer, in one message a second. A mismatch in that message is not conclusive. It only
makes the checks of that group urgent.

The nodes compare three checksums: the *chain* of all chosen values, the totals of the results of ``apply``, and the *digest* of
the state. group/checks/ has the checks themselves. The group 0 carries the messages, and its own checks are always urgent.
"""

import itertools
from collections.abc import Iterable, Mapping
from typing import Final

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.messages import MOST_CHECKSUMS, GroupChecksums, LatestChecksums
from paxos.machine._checksums import REMEMBERED_INSTANCES
from paxos.node.maintenance import Maintenance

#: The checks of a group stay urgent for this many ns after a difference, or after a request for a digest.
URGENT_NS: Final = 10 * 10**9
#: The estimated ns that a node spends on the messages and the record that follow a step.
ANSWER_COST_NS: Final = 300_000


class Comparisons:
    """Begins the checks of the ``running`` groups. Use it on the applying thread only."""

    def __init__(self, running: Mapping[int, GroupRuntime], maintenance: Maintenance) -> None:
        self._running, self._maintenance, self._first = running, maintenance, running[0]
        self._unsent: dict[int, None] = {}  # the changed groups whose checksums were not sent yet
        self._differing: dict[int, int] = {}  # by group: until when its checks are urgent
        self._digest_awaited: dict[int, int] = {}  # the same for groups whose digest the archive needs (rule 75)
        self._mismatches: set[int] = set()  # the groups with a mismatch that was not yet reported to the other nodes
        self._uncompared: dict[int, tuple[int, int]] = {}  # by group, oldest first: a state's time and end instance
        #: The seconds for which the oldest state has waited for its comparison. Any thread may read it.
        self.lag = 0.0
        self._first.peers.on(LatestChecksums, self._on_checksums)

    def continue_with(self, active: Mapping[int, None]) -> None:
        """Call this once a second. The groups ``active`` may have new values."""
        now, named = self._first.engine.now(), [*filter(None, active)]
        self._unsent |= active
        self._send_checksums(now)
        self._differing = {id_: until for id_, until in self._differing.items() if until > now}
        self._digest_awaited = {id_: until for id_, until in self._digest_awaited.items() if until > now}
        self._maintenance.add(self._check, [0, *self._differing, *self._digest_awaited], urgent=True)
        self._maintenance.add(self._check_unless_urgent, named)
        waiting = (at for id_, (at, _) in self._uncompared.items() if id_ in self._running)
        self.lag = (now - next(waiting, now)) / 1e9

    def _check(self, group: GroupRuntime) -> bool:
        """Does the next step of the checks of a group. The first group compares its values by itself."""
        results = group.checks.step(group.leads(), group.id in self._differing)
        values = group.id != 0 and group.divergence.catch_up(group.applied + 1)
        if results or values:
            self._maintenance.charge(ANSWER_COST_NS + (0 if group.applier.own_thread else group.checks.take_cost()))
        return results or values

    def _check_unless_urgent(self, group: GroupRuntime) -> bool:
        return group.id in self._differing or group.id in self._digest_awaited or self._check(group)

    def _check_fast_group(self, group: GroupRuntime) -> None:
        """Checks a group whose checksums are out of date when they arrive. Each method gets its own maintenance queue."""
        self._check_unless_urgent(group)

    def _send_checksums(self, now: int) -> None:
        checksums: list[GroupChecksums] = []
        for id_ in list(itertools.islice(self._unsent, MOST_CHECKSUMS)):
            del self._unsent[id_]
            if (group := self._running.get(id_)) is None or group.applier.stopped or not group.checks.enabled:
                self._uncompared.pop(id_, None)
                continue
            results, end = group.applier.machines.results, group.applier.applied + 1
            if id_ in self._uncompared and results.has_compared(self._uncompared[id_][1]):
                del self._uncompared[id_]
            if results.digest_wanted:
                self._digest_awaited[id_] = now + URGENT_NS
            if results.unrecorded:
                self._uncompared.setdefault(id_, (now, end))
                chain = None if group.applier.applying else group.applier.chain
                if id_:
                    checksums.append((id_, end, chain, results.first, *results.totals(end)))
        if checksums or self._mismatches:
            revision = self._first.applier.machines.results.revision or 0
            message = LatestChecksums(revision, checksums, sorted(self._mismatches)[:MOST_CHECKSUMS])
            self._first.peers.tell(self._first.engine.node.peers(), message)
            self._mismatches.clear()

    def _on_checksums(self, node: int, message: LatestChecksums) -> None:
        found, fast = [], []
        for id_, end, chain, first, *totals in message.groups:
            if (group := self._running.get(id_)) is None or (applier := group.applier).stopped:
                continue
            results, ahead = applier.machines.results, applier.applied + 1 - end
            if abs(ahead) >= REMEMBERED_INSTANCES:
                fast.append(id_)
            same_end = ahead == 0 and not applier.applying
            same_range = ahead >= 0 and results.first == first and results.revision == message.revision
            if (same_end and _differ(applier.chain, chain)) or (
                same_range and any(map(_differ, results.totals(end), totals, strict=False))
            ):
                found.append(id_)
        self._mismatches.update(found)  # report these to the peers, because only the leader can begin a check
        self._maintenance.add(self._check_fast_group, fast)
        self._make_urgent([*found, *message.differing])

    def _make_urgent(self, groups: Iterable[int]) -> None:
        until = self._first.engine.now() + URGENT_NS
        self._differing |= {id_: until for id_ in groups if id_ and id_ in self._running}


def _differ(own: int | None, other: int | None) -> bool:
    return own != other and own is not None and other is not None
