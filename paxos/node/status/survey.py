"""Polls the members for the facts that only they know, such as their disks and alarms, and answers their polls.

:mod:`paxos.node.status.overview` turns the facts into the output of ``paxos status``.

    this node                                  each connected member
    ask() ------- AskFacts(asked) -----------> _answer: own_facts()
    _on_facts <-- Facts(asked, ...) -----------+

``asked`` is the time of the poll on the asker's clock. It comes back unchanged, so the asker can tell the age of an answer
without comparing clocks. A node polls only for an overview, which each scrape of the metrics also takes. None of this goes into
the log, and a lost message only makes the overview less complete.

A *trouble* is a short text that says what is wrong with one group on one node. An *alarm* is a warning that the node has raised
at some time. Many alarms are never ended explicitly, so ``_is_active`` checks whether their cause is still there. The group with
the id 0 is the *first group*, which every node runs.
"""

import logging
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple, get_args

from paxos.alarm import LIMITS, LastAlarm
from paxos.errors import NodeClosed, group_title, printable
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.member_table import node_names
from paxos.group.system.timers import awaits_resume, how_to_resume, rows_set_aside
from paxos.group.tasks.messages import MOST_FACTS, AlarmFact, AskFacts, Facts, LinkFact
from paxos.native.network.connect_failures import OTHER_CLUSTER_CODE
from paxos.node.certificate_expiry_and_renewal import CertificateAlarms
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.missing_voters import MissingVoters
from paxos.node.cluster.timestamps import FAR_AHEAD_SECONDS
from paxos.node.release import __version__
from paxos.node.status.disk_capacity import DiskCapacity
from paxos.node.status.limit_watcher import fullest
from paxos.status import LocalReadOutcome

#: A group counts as caught up while at most this number of chosen instances is not applied.
MAX_LAG_INSTANCES: Final = 1000
#: The minimum ns between two polls of the members. Callers in between share the answers, so more callers add no load.
POLL_NS: Final = 500_000_000
#: The time of a log write is averaged over this many seconds with writes. Seconds older than ``MINUTE_NS`` do not count.
SECONDS_OF_WRITES: Final = 10
MINUTE_NS: Final = 60 * 10**9
#: An alarm about a single event is active for EVENT_LASTS_NS. An inactive alarm is shown until it is ALARM_SHOWN_NS old.
EVENT_LASTS_NS, ALARM_SHOWN_NS = 10 * MINUTE_NS, 60 * MINUTE_NS

#: The troubles that the overview recognizes.
FAILED, HANGS, NO_VOTE = "has failed", "hangs", "has no leader and no vote"
NOT_READY: Final = "is not ready"
POISON_TIMER: Final = "has paused a poison timer"
SET_ASIDE: Final = "could not end the expiring rows"
#: These alarms are active until ``Alarms.end`` is called, or the node restarts. Only the overview can end ``clock-wrong``.
_UNTIL_ENDED: Final = {
    "certificate", "clock-wrong", "insecure", "log-too-long", "newer-members", "old-copy", "state-warning", "schema-refused",
    "upgrade-overdue", "value-too-large", "archive-behind", "archive-failed", "archive-unpruned", "archive-unrenewed",
    "archive-forked", "mirror-differs", "no-live-member", "rows-do-not-fit", "timer-paused", *LIMITS,
}  # fmt: skip
#: These alarms are active as long as their group is failed.
_WHILE_FAILED: Final = {
    "apply-failed", "diverged", "schema-differs", "state-corrupt", "unknown-version", "value-skipped",
}  # fmt: skip


class _WriteSample(NamedTuple):
    """A second in which the log was written."""

    at: int  #: the time of the sample, in ns of the engine
    totals_before: tuple[int, float]  #: the number and the seconds of all writes before this second


class _RankedAlarm(NamedTuple):
    """An alarm, and the keys that decide whether it is among the ``MOST_FACTS`` that are reported."""

    inactive: bool
    rank_in_cause: int  #: 1 for the newest alarm of its cause
    age_ns: int
    alarm: LastAlarm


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
        build: str | None,
        kinds_hash: str,
        named_build: str | None = None,
    ) -> None:
        self._zone = zone
        self.build, self.kinds_hash, self.named_build = build, kinds_hash, named_build
        #: As the clients have reported them.
        self.local_reads: dict[str, int] = dict.fromkeys(get_args(LocalReadOutcome), 0)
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
        self._polled_at: int | None = None
        self._answers: dict[int, Facts] = {}
        self.delay_ns: dict[int, int] = {}  # how long the newest answer of each member took
        self._changed = threading.Condition()
        self._writes: deque[_WriteSample] = deque(maxlen=SECONDS_OF_WRITES)
        self._written = 0, 0.0  # the result of `_all_writes` at the last sample
        self._first.peers.on(AskFacts, self._answer)
        self._first.peers.on(Facts, self._on_facts)

    def ask(self, wait: float) -> dict[int, Facts]:
        """Returns the newest answer of each member. Waits up to ``wait`` seconds for new ones from the connected members."""
        connected = [node for node, up in self._engine.peers().items() if up]
        with self._changed:
            if self._polled_at is None or self._engine.now() - self._polled_at >= POLL_NS:
                self._polled_at = self._engine.now()
                for node in connected:
                    self._first.peers.send(node, AskFacts(self._polled_at))
            asked, answers = self._polled_at, self._answers
            self._changed.wait_for(lambda: all(n in answers and answers[n].asked >= asked for n in connected), wait)
            return answers.copy()

    def _answer(self, node: int, question: AskFacts) -> None:
        with suppress(NodeClosed):  # another thread closes the node
            self._first.peers.send(node, self.own_facts(question.asked))

    def _on_facts(self, node: int, facts: Facts) -> None:
        with self._changed:
            known = self._answers.get(node)
            # An answer may come late, or belong to an earlier process of this node.
            is_outdated = known is not None and facts.asked < known.asked
            answers_own_poll = self._polled_at is not None and facts.asked <= self._polled_at
            if answers_own_poll and not is_outdated:
                self.delay_ns[node] = self._engine.now() - facts.asked
                self._answers[node] = facts
                self._changed.notify_all()

    def sample_log_writes(self) -> None:
        """Call this once a second. Samples the log write totals: a mean since startup would hide a newly slow disk."""
        if (written := self._all_writes()) != self._written:
            self._writes.append(_WriteSample(self._engine.now(), self._written))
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

    def check_pauses(self, changed: Iterable[int]) -> None:
        """Raises or ends the alarm of a poison timer. Each leader raises it, because a pause outlasts processes."""
        for group in filter(None, map(self._groups.running.get, changed)):
            if not awaits_resume(group.agreed.pauses):
                group.alarms.end("timer-paused")
            elif group.leadership.leader_id == self._engine.node_id and not group.alarms.lasts("timer-paused"):
                text = "a timer, a backfill or an expiring row pauses, because it has ended a process twice. %s"
                group.alarms.sound("timer-paused", text, how_to_resume(group.name), level=logging.ERROR)

    def disk_free(self) -> int:
        """Returns the free bytes on the volume of the data directory."""
        try:
            return self._free_space()
        except OSError:  # the volume is gone, so it has no space
            return 0

    def _all_writes(self) -> tuple[int, float]:
        """Returns the number and the total seconds of all log writes of this process."""
        log_writes, _ = self._engine.histograms()
        buckets, seconds = log_writes
        _, count = buckets[-1]  # the buckets are cumulative
        return count, seconds

    def _log_write(self) -> float | None:
        """Returns the mean seconds of the recent log writes, or None if there were none."""
        now = self._engine.now()
        recent = (sample.totals_before for sample in self._writes.copy() if now - sample.at < MINUTE_NS)
        count_before, seconds_before = next(recent, self._written)
        count, seconds = self._all_writes()
        if count <= count_before:
            return None
        return max(seconds - seconds_before, 0.0) / (count - count_before)

    def own_facts(self, asked: int) -> Facts:
        """Returns the present facts of this node. Raises NodeClosed."""
        engine, own = self._engine, self._engine.node_id
        troubles = dict.fromkeys(self._groups.failed.copy(), FAILED)
        most_lag = leads = 0
        paused, backfills = [], list[str]()
        for id_, group in self._groups.snapshot().items():  # this loop must be fast enough for 10,000 groups
            state, leadership = group.state, group.leadership
            if state.outside is not None or state.tombstoned or self._groups.has_moved(id_):
                continue
            reported_chosen, _, _ = group.engine.backlog()
            lag = reported_chosen - group.applier.applied - 1
            most_lag = max(most_lag, lag)
            if group.agreed.context.paused:
                paused.append(id_)
            if group.leader_work.backfills:
                backfills += [f"{group_title(group.name)}: {each}" for each in group.leader_work.backfills]
            if id_ != 0 and leadership.leader_id == own:
                leads += 1
            if state.error is not None or state.hangs:
                troubles[id_] = HANGS if state.hangs else FAILED
            elif not leadership.settled:
                troubles[id_] = "has no leader" if id_ or group.engine.status().votes else NO_VOTE
            elif lag > MAX_LAG_INSTANCES or state.needs_checkpoint:
                troubles[id_] = "is catching up"
            elif state.waits_for is not None and group.agreed.has_begun:
                troubles[id_] = f"{NOT_READY} ({group.leader_work.unready})"
            elif group.agreed.pauses and (rows := rows_set_aside(group.agreed.pauses)):
                troubles[id_] = f"{SET_ASIDE} {', '.join(rows):.2000}"
            elif group.agreed.pauses and awaits_resume(group.agreed.pauses):
                troubles[id_] = POISON_TIMER
        worst = sorted(troubles, key=lambda id_: (troubles[id_] not in (FAILED, HANGS), id_))[:MOST_FACTS]
        links = sorted(engine.links().items())
        return Facts(
            asked=asked,
            wall=self._wall(),
            release=__version__,
            lag=most_lag,
            leads=leads,
            disk_free=self.disk_free(),
            disk_full=self._first.engine.status().disk_full,
            log_write=self._log_write(),
            certificate_expires=self.certificates.expires,
            unreached=sorted(node for node, up in engine.peers().items() if not up),
            alarms=self._alarms(troubles),
            troubles={id_: troubles[id_] for id_ in worst},
            troubled=len(troubles),
            slow=self._slow(),
            links=[LinkFact(to, link.round_trip / 1e9 or None, link.queued) for to, link in links if link.connected],
            connect_failures=self._connect_failures(),
            paused=sorted(paused)[:MOST_FACTS],
            archive_lag=self.archive_lag(),
            archive_id=self._archive_id(),
            comparison_lag=self._comparison_lag(),
            limits=fullest(self._groups.snapshot().values()),
            zone=self._zone,
            build=self.build,
            kinds_hash=self.kinds_hash,
            backfills=backfills[:MOST_FACTS],
        )

    def _slow(self) -> list[tuple[str, str]]:
        slow = self._first.proposals.slow.recent()
        found = [("apply", str(each)) for each in slow.commands[:3]]
        found += [(each.cause, str(each)) for each in slow.calls[:2]]
        return [(cause, printable(text)) for cause, text in found]

    def _alarms(self, troubles: dict[int, str]) -> list[AlarmFact]:
        """Returns the alarms to report: the active ones first, and among them the newest of each cause first."""
        now = self._engine.now()
        found = []
        newer: Counter[tuple[str, bool]] = Counter()  # one cause in many groups must not crowd out the other causes
        for alarm in reversed(self._first.alarms.raised):
            age, active = max(now - alarm.at, 0), self._is_active(alarm, troubles)
            if active or age < ALARM_SHOWN_NS:
                newer[alarm.cause, active] += 1
                found.append(_RankedAlarm(not active, newer[alarm.cause, active], age, alarm))
        found.sort(key=lambda each: (each.inactive, each.rank_in_cause, each.age_ns))
        return [
            AlarmFact(alarm.cause, alarm.group, printable(alarm.text), age_ns / 1e9, not inactive)
            for inactive, _, age_ns, alarm in found[:MOST_FACTS]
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
        return (group := self._groups.running.get(id_)) is not None and self._cause_persists(alarm, group)

    def _cause_persists(self, alarm: LastAlarm, group: GroupRuntime) -> bool:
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
