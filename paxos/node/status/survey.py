"""Collects the facts that only a member itself knows, such as its disk and its alarms; see :mod:`paxos.node.status.overview`.

A node asks the other members only for an overview, which each scrape of the metrics also takes. None of this goes into the log.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from paxos.alarm import LIMITS, LastAlarm, sent_name, text_of_peer
from paxos.errors import NodeClosed
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.member_table import node_names
from paxos.group.system.timers import awaits_resume
from paxos.group.tasks.messages import MOST_FACTS, AlarmFact, AskFacts, Facts, LinkFact
from paxos.native.network.connect_failures import OTHER_CLUSTER_CODE
from paxos.node.certificate_expiry_and_renewal import CertificateAlarms
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.missing_voters import MissingVoters
from paxos.node.cluster.timestamps import FAR_AHEAD_SECONDS
from paxos.node.release import __version__
from paxos.node.status.disk_capacity import DiskCapacity
from paxos.node.status.limit_watcher import fullest

#: A group counts as caught up while at most this number of chosen instances is not applied.
MAX_LAG_INSTANCES: Final = 1000
#: The minimum ns between two polls of the members. Callers in between share the answers, so more callers add no load.
POLL_NS: Final = 500_000_000
#: The time of a log write is averaged over this many seconds with writes. Seconds older than ``MINUTE_NS`` do not count.
SECONDS_OF_WRITES: Final = 10
MINUTE_NS: Final = 60 * 10**9
#: An alarm about a single event is active for EVENT_LASTS_NS. An inactive alarm is shown until it is ALARM_SHOWN_NS old.
EVENT_LASTS_NS, ALARM_SHOWN_NS = 10 * MINUTE_NS, 60 * MINUTE_NS

FAILED, HANGS, NO_VOTE = "has failed", "hangs", "has no leader and no vote"
NOT_READY: Final = "is not ready"
POISON_TIMER: Final = "has paused a deadly timer"
#: Nodes send and compare the texts of troubles, so these keep their spelling. People see the values of this mapping.
SHOWN_TROUBLES: Final = {POISON_TIMER: "has paused a poison timer"}
#: These alarms are active until ``Alarms.end`` is called, or the node restarts. Only the overview can end ``clock-wrong``.
_UNTIL_ENDED: Final = {
    "certificate", "clock-wrong", "insecure", "log-too-long", "newer-members", "old-copy", "state-warning", "class-refused",
    "upgrade-overdue", "value-too-large", "archive-behind", "archive-failed", "archive-unpruned", "archive-unrenewed",
    "mirror-differs", "rows-do-not-fit", *LIMITS,
}  # fmt: skip
#: These alarms are active as long as their group is failed.
_WHILE_FAILED: Final = {
    "apply-failed", "diverged", "schema-differs", "state-corrupt", "unknown-version", "value-skipped",
}  # fmt: skip


def printable(text: str) -> str:
    """Replaces the characters that could control a terminal, or that UTF-8 cannot encode."""
    return text_of_peer(text.encode(errors="replace"))


class Survey:
    """Asks the other members for their facts, and answers their questions. Any thread may call the public methods."""

    def __init__(
        self,
        groups: Groups,
        missing_voters: MissingVoters,
        certificates: CertificateAlarms,
        wall: Callable[[], int],
        free_space: Callable[[], int],
        connect_failures: Callable[[], dict[int, int]],
        policy: CheckpointPolicy,
        archive_lag: Callable[[], float | None],
        archive_id: Callable[[], int | None],
        comparison_lag: Callable[[], float],
        zone: str,
    ) -> None:
        self._zone = zone
        self.archive_lag, self._archive_id, self._comparison_lag = archive_lag, archive_id, comparison_lag
        self._engine = groups.first.engine.node
        self._free_space = free_space
        self.capacity = DiskCapacity(groups.running, policy, self.disk_free)
        self._connect_failures = connect_failures
        self._foreign: set[int] = set()  # the members of other clusters that the alarm has named
        self._wall = wall
        self.certificates = certificates
        self._groups = groups
        self._missing_voters = missing_voters
        self._first = groups.first
        self._asked: int | None = None
        self._answers: dict[int, Facts] = {}
        self.delay_ns: dict[int, int] = {}  # how long the newest answer of each member took
        self._changed = threading.Condition()
        # For each second with log writes: its time, and the number and the seconds of all writes before it.
        self._writes: deque[tuple[int, int, float]] = deque(maxlen=SECONDS_OF_WRITES)
        self._written = 0, 0.0
        self._first.peers.on(AskFacts, self._answer)
        self._first.peers.on(Facts, self._note)

    def ask(self, wait: float) -> dict[int, Facts]:
        """Returns the newest answer of each member. Waits up to ``wait`` seconds for new ones from the connected members."""
        connected = [node for node, up in self._engine.peers().items() if up]
        with self._changed:
            if self._asked is None or self._engine.now() - self._asked >= POLL_NS:
                self._asked = self._engine.now()
                for node in connected:
                    self._first.peers.send(node, AskFacts(self._asked))
            asked, answers = self._asked, self._answers
            self._changed.wait_for(lambda: all(n in answers and answers[n].asked >= asked for n in connected), wait)
            return answers.copy()

    def _answer(self, node: int, question: AskFacts) -> None:
        with suppress(NodeClosed):  # another thread closes the node
            self._first.peers.send(node, self.own_facts(question.asked))

    def _note(self, node: int, facts: Facts) -> None:
        with self._changed:
            known = self._answers.get(node)
            # An answer may come late, or belong to an earlier process of this node.
            if self._asked is not None and (facts if known is None else known).asked <= facts.asked <= self._asked:
                self.delay_ns[node] = self._engine.now() - facts.asked
                self._answers[node] = facts
                self._changed.notify_all()

    def note_log_writes(self) -> None:
        """Call this once a second. Samples the log write totals: a mean since startup would hide a newly slow disk."""
        if (written := self._all_writes()) != self._written:
            self._writes.append((self._engine.now(), *self._written))
            self._written = written

    def check_other_clusters(self) -> None:
        """Raises or ends the alarm ``other-cluster``. Call this once a second, on the thread that applies values."""
        foreign = {node for node, cause in self._connect_failures().items() if cause == OTHER_CLUSTER_CODE}
        if foreign - self._foreign:
            text = "this node has met %s of another cluster. Both sides keep their data, and may take different writes"
            self._first.alarms.sound("other-cluster", text, node_names(sorted(foreign)))
        elif self._foreign and not foreign:
            self._first.alarms.end("other-cluster")
        self._foreign = foreign

    def disk_free(self) -> int:
        """Returns the free bytes on the volume of the data directory."""
        try:
            return self._free_space()
        except OSError:  # the volume is gone, so it has no space
            return 0

    def _all_writes(self) -> tuple[int, float]:
        buckets, seconds = self._engine.histograms()[0]
        return buckets[-1][1], seconds

    def _log_write(self) -> float | None:
        now = self._engine.now()
        before = next((each[1:] for each in self._writes.copy() if now - each[0] < MINUTE_NS), self._written)
        count, seconds = self._all_writes()
        return max(seconds - before[1], 0.0) / (count - before[0]) if count > before[0] else None

    def own_facts(self, asked: int) -> Facts:
        """Returns the present facts of this node. Raises NodeClosed."""
        engine, own = self._engine, self._engine.node_id
        troubles = dict.fromkeys(self._groups.failed.copy(), FAILED)
        most_lag = leads = 0
        paused = []
        for id_, group in self._groups.snapshot().items():  # this loop must be fast enough for 10,000 groups
            state, leadership = group.state, group.leadership
            if state.outside is not None or state.tombstoned or self._groups.has_moved(id_):
                continue
            lag = group.engine.backlog()[0] - group.applier.applied - 1
            most_lag = max(most_lag, lag)
            if group.agreed.context.paused:
                paused.append(id_)
            leads += id_ != 0 and leadership.leader_id == own
            if state.error is not None or state.hangs:
                troubles[id_] = HANGS if state.hangs else FAILED
            elif not leadership.settled:
                troubles[id_] = "has no leader" if id_ or group.engine.status().votes else NO_VOTE
            elif lag > MAX_LAG_INSTANCES or state.needs_checkpoint:
                troubles[id_] = "is catching up"
            elif state.waits_for is not None and group.write_set_maker is not None and group.agreed.has_begun:
                troubles[id_] = f"{NOT_READY} ({group.write_set_maker.unready})"
            elif group.agreed.pauses and awaits_resume(group.agreed.pauses):
                troubles[id_] = POISON_TIMER
        worst = sorted(troubles, key=lambda id_: (troubles[id_] not in (FAILED, HANGS), id_))[:MOST_FACTS]
        links = sorted(engine.links().items())
        return Facts(
            asked, self._wall(), __version__, most_lag, leads, self.disk_free(), self._first.engine.status().disk_full,
            self._log_write(), self.certificates.expires,
            sorted(node for node, up in engine.peers().items() if not up), self._alarms(troubles),
            {id_: troubles[id_] for id_ in worst}, len(troubles), self._slow(),
            [LinkFact(to, link.round_trip / 1e9 or None, link.queued) for to, link in links if link.connected],
            self._connect_failures(), sorted(paused)[:MOST_FACTS], self.archive_lag(), self._archive_id(), self._comparison_lag(),
            limits=fullest(self._groups.snapshot().values()), zone=self._zone,
        )  # fmt: skip

    def _slow(self) -> list[tuple[str, str]]:
        slow = self._first.proposals.slow.recent()
        found = [("apply", str(each)) for each in slow.commands[:3]]
        found += [(each.cause, str(each)) for each in slow.calls[:2]]
        return [(cause, printable(text)) for cause, text in found]

    def _alarms(self, troubles: dict[int, str]) -> list[AlarmFact]:
        now, found = self._engine.now(), []
        newer: Counter[tuple[str, bool]] = Counter()  # one cause in many groups must not crowd out the other causes
        for alarm in reversed(self._first.alarms.raised):
            age, active = max(now - alarm.at, 0), self._is_active(alarm, troubles)
            if active or age < ALARM_SHOWN_NS:
                newer[alarm.cause, active] += 1
                found.append((not active, newer[alarm.cause, active], age, alarm))
        return [
            AlarmFact(sent_name(alarm.cause), alarm.group, printable(alarm.text), age / 1e9, not over)
            for over, _, age, alarm in sorted(found, key=lambda each: each[:3])[:MOST_FACTS]
        ]

    def _is_active(self, alarm: LastAlarm, troubles: dict[int, str]) -> bool:
        """Returns whether the cause of an alarm is still there."""
        id_ = alarm.group_id
        if alarm.ended or (id_ and id_ not in self._groups.table.rows):  # dropped; a new group may have its name
            return False
        if alarm.cause == "few-voters":
            return id_ in self._missing_voters.groups
        if alarm.cause in ("group-failed", "schema-differs") and not id_:  # the node raises these for a whole kind
            return FAILED in troubles.values()
        if alarm.cause in _WHILE_FAILED:
            return troubles.get(id_) == FAILED
        return (group := self._groups.running.get(id_)) is not None and self._lasts(alarm, group)

    def _lasts(self, alarm: LastAlarm, group: GroupRuntime) -> bool:
        match alarm.cause:
            case "stuck":
                return group.state.hangs or self._engine.stuck()[1]
            case "disk-full":
                return self._first.engine.status().disk_full or group.state.error is not None
            case "checkpoint-failed":
                return group.checkpoints.failures.last is not None or group.state.hangs or group.error is not None
            case "other-cluster" if self._foreign:
                return True
            case "time-ahead":
                return group.agreed.times.time - self._wall() > FAR_AHEAD_SECONDS / 2 * 1e9
            case "majority-lost":
                return group.state.lost_majority is not None
            case "place-taken" | "removed" | "replaced":
                return group.state.outside is not None
            case "log-lost":
                return not self._first.engine.status().votes and self._engine.now() - alarm.at < EVENT_LASTS_NS
        return alarm.cause in _UNTIL_ENDED or self._engine.now() - alarm.at < EVENT_LASTS_NS
