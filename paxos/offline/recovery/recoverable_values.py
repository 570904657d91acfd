"""Decides for one group of a lost cluster which values can be kept, and which instances may be lost.

docs/explanation/protocol.md explains the recovery for users. This text gives the reasons for the
code. "Here" means: in one of the given directories. Three names are used:

- q is the quorum: the number of voters in a majority.
- T is the set of voters whose intact log is here. It has fewer than q members.
- L is the set of all other voters. These are the lost voters.

A value is chosen when q voters have durably accepted it under one ballot. Every later ballot then has the same value at
that instance. This leads to the following rules:

- An instance is certainly chosen if a log here says so. An instance is also certainly chosen if the logs of q members
  have accepted the same value under one ballot. Corrupt logs count as well.
- For any other instance, the value with the highest ballot found here is kept. Suppose that the instance was chosen
  under some ballot. If a log here has accepted a value under this ballot or a later one, the kept value is the chosen
  value.
- Instances are kept up to the first instance without a value. Later values are dropped, because they may depend on the
  missing value.
- A value may have been chosen under a ballot that no log here has seen. Then only members of L have accepted it under
  this ballot. If L has fewer than q members, this is impossible, and no acknowledged value is lost. If an instance was
  never chosen, no value after it was acknowledged, because results come in order.
- If L has q or more members, L alone may have chosen values at all instances that are not known to be chosen. There is
  no upper bound, because the lost members may have continued for years.
- No value is proposed at instance chosen + alpha or above (rule 7). So if a log has accepted instance j, all instances
  up to j - alpha are chosen, even if their values are not here. This rule does not limit the loss, because a lost
  leader may have known more chosen instances than all logs here.
- A membership has a field ``as_of``. All instances below ``as_of`` were chosen, even if the node with this membership
  does not have them.

The voters come from the newest membership in the logs and checkpoints here. Learners and observers do not vote. Their
values and watermarks are used, but they count in no majority.

If a change of the voters was in progress, several sets of voters are possible (``Electorate``). The lost nodes may have
continued with any of these sets:

- The voters of the newest membership.
- The voters before the newest membership, if no log here shows that the newest membership is in force. A member does
  not count in this set if the change gives it a new incarnation, because its earlier incarnation is no longer recorded.
- The voters of each later change that a log here has accepted, if the change is not known to be chosen.

A conclusion is safe only if it is true for all these sets:

- The command refuses to make a new cluster only if a majority of each set is here. If the majority of one set is
  missing, the old cluster may be unable to continue.
- An instance that no log knows to be chosen is certain only if a majority of each set has accepted it under one ballot.
- If L is a majority in one of the sets, acknowledged values may be lost.

No other set of voters needs to be considered. Suppose that a change was chosen, but no log here has accepted it. Then
members of L alone have chosen the change. So L is a majority, and the loss has no upper bound anyway.

A new cluster begins with voters only. Its membership has no addresses, so each node uses the addresses in its
configuration. The version of the new membership is higher than all versions found here. So the old changes of the
members have no effect when they are replayed.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from paxos.errors import CorruptCheckpoint, RecoveryRefused
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.members.member_table import ALPHA
from paxos.offline.log_records import Value, leadership_of, membership_fields
from paxos.offline.recovery.survivors import Ballot, Checkpoint, ChosenRun, Survivor
from paxos.offline.stopped_node import Progress
from paxos.status import id_of

#: This number is added to the highest round found. The new cluster uses only rounds above the sum. The lost nodes
#: cannot have held so many elections.
ROUND_LEAP: Final = 1 << 32
ROUND_MAX: Final = 1 << 48
LEARN_OVERHEAD_BYTES: Final = 72  # bytes that a LEARN record takes in the log, not counting its value
VOTER, LEAVING = "voter", "leaving"

#: Identifies one incarnation of a node: (node, incarnation).
Who = tuple[int, str]


@dataclass(frozen=True, slots=True)
class SourceLog:
    """Describes a log that was read for the recovery."""

    path: str
    quarantined: bool
    node: int
    incarnation: str
    state: str
    why: str
    counts: bool
    """Whether this is the complete log of a voter. A complete log has all values that the voter has accepted."""
    chosen: int
    accepted: int
    """Number of instances from ``chosen`` on for which the log has an accepted value."""
    checkpoints: list[int]


@dataclass(frozen=True, slots=True)
class OldMember:
    """A member of the old cluster."""

    node: int
    incarnation: str
    role: str
    """``voter``, ``learner``, ``observer`` or ``leaving``. A leaving member votes until its removal is in force."""
    lost: bool
    why: str
    """Why the member counts as lost. Empty if it is not lost."""

    @property
    def votes(self) -> bool:
        """Whether the member is a voter. The logs of other members contain only chosen values."""
        return self.role in (VOTER, LEAVING)


@dataclass(frozen=True, slots=True)
class Electorate:
    """A possible set of voters. The lost nodes may have continued the cluster with these voters."""

    when: str
    """The condition under which these nodes are the voters. Empty for the voters of the newest known membership."""
    nodes: list[int]
    quorum: int
    here: list[int]
    """The voters whose intact log is in one of the given directories."""

    @property
    def lost(self) -> list[int]:
        """The voters without an intact log in the given directories."""
        return [node for node in self.nodes if node not in self.here]

    @property
    def reached(self) -> bool:
        """Whether the voters in ``here`` are a majority."""
        return len(self.here) >= self.quorum

    @property
    def lost_majority(self) -> bool:
        """Whether the lost voters are a majority by themselves."""
        return len(self.lost) >= self.quorum


@dataclass(frozen=True, slots=True)
class Found:
    """An instance for which a log has an accepted value that is not known to be chosen. If the logs have several such
    values, the fields describe the one with the highest ballot."""

    instance: int
    round: int
    proposer: int
    nodes: list[int]
    """The nodes whose logs have accepted the value under that ballot."""
    kind: str
    values: int
    bytes: int


@dataclass(frozen=True, slots=True)
class LostGroup:
    """A group of which nothing can be kept."""

    name: str
    """Empty if the table of groups is older than the group."""
    why: str


class NoBeginning(RecoveryRefused):
    """The first instances of a group are missing."""


@dataclass(slots=True)
class RecoveryReport:
    """Lists the instances that a new cluster would have, and the instances that may be lost.

    A range (a, b) of instances includes a, but not b.
    """

    cluster_id: str
    members: list[OldMember]
    electorates: list[Electorate]
    """The possible sets of voters. The first set contains the voters of the newest membership."""
    quorum: int
    """Number of voters that are needed for a majority in the newest membership."""
    sources: list[SourceLog]
    corrupt_checkpoints: list[str]
    known_chosen: int
    """A log or a checkpoint proves that all instances below this one were chosen."""
    checkpoint: int
    """Instances below this one come from a checkpoint. 0: there is no checkpoint, and the logs begin at instance 0."""
    checkpoint_from: str | None
    certain: int
    """All instances below this one are kept with the values that were chosen."""
    kept: int
    """All instances below this one are kept. ``unknown`` lists the kept instances from ``certain`` on."""
    unknown: list[Found] = field(default_factory=list)
    """Instances that are kept with an accepted value, although it is unknown whether this value was chosen. So a value
    may take effect now, although the caller that proposed it got no answer or ``OutcomeUnknown``."""
    dropped: list[Found] = field(default_factory=list)
    """Instances that are not kept although a log has an accepted value for them, because an earlier instance has no
    value."""
    certainly_lost: tuple[int, int] | None = None
    """The range of instances that were certainly chosen, but whose values are in none of the directories. There are two
    kinds of proof: a log says that these instances were chosen, or a log has accepted a value for a much later
    instance, which was proposed only after these instances were chosen."""
    may_be_lost_from: int | None = None
    """From this instance on, acknowledged values may be lost, because the lost members may have chosen values that no
    log here has. There is no upper bound. None: no acknowledged value is lost."""
    round: int = 0
    """The ballots of the new cluster have higher rounds than this number."""
    leadership: int = 0
    """The leadership versions of the new cluster are higher than this number."""
    membership: int = 0
    """The version of the new cluster's membership."""
    bytes: int = 0
    """Approximate size of one new directory: the checkpoint and the values in the log."""
    group: str = ""
    """The name of the group; empty for the first group."""
    moved_to: list[int] = field(default_factory=list)
    """The nodes of the group, if the directories have only a copy from before its move to them."""
    groups: list[RecoveryReport] = field(default_factory=list)
    """The reports of all other groups. Only the report of the first group has them."""
    lost_groups: list[LostGroup] = field(default_factory=list)
    """The groups that the new cluster would not have. Only the report of the first group has this."""

    @property
    def lost(self) -> list[int]:
        """The voters without an intact log in the given directories."""
        return [member.node for member in self.members if member.lost and member.votes]

    @property
    def voters(self) -> list[int]:
        """The voters of the newest membership."""
        return self.electorates[0].nodes


@dataclass(frozen=True, slots=True)
class _Known:
    """A membership that was found in a log or a checkpoint, and the chosen watermark of this log or checkpoint."""

    trusted: bool
    version: int
    chosen: int
    rows: list[dict[str, Any]]
    in_force: int
    before: list[int]
    as_of: int

    @classmethod
    def decode(cls, data: bytes, trusted: bool, chosen: int) -> _Known:
        """Raises struct.error or ValueError for invalid bytes."""
        found = membership_fields(data)
        return cls(
            trusted, found["version"], chosen, found["members"], found["in_force"], found["before"], found["as_of"]
        )


@dataclass(frozen=True, slots=True)
class _Voters:
    """A possible set of voters, and the incarnations whose votes count in it."""

    when: str
    nodes: list[int]
    may: set[Who]
    possible: bool = False
    """Whether this set comes from a change that may or may not have been chosen."""

    @property
    def quorum(self) -> int:
        return len(self.nodes) // 2 + 1

    def majority(self, some: Iterable[Who]) -> bool:
        return len(self.may & set(some)) >= self.quorum

    def electorate(self, whole: Iterable[Who]) -> Electorate:
        here = {node for node, _ in self.may & set(whole)}
        return Electorate(self.when, self.nodes, self.quorum, sorted(here))


def _who(row: dict[str, Any]) -> Who:
    return row["node"], row["incarnation"]


def _voters(rows: list[dict[str, Any]]) -> tuple[list[int], set[Who]]:
    """The voters in a table: their node ids, and their (node, incarnation) pairs."""
    voters = [row for row in rows if row["role"] == VOTER]
    return sorted(row["node"] for row in voters), {_who(row) for row in voters}


class GroupAnalysis:
    """Examines the data of one group in the surviving logs and checkpoints.

    ``first`` is the encoded table of the group's initial members. It is None for the first group, whose logs contain that table.
    """

    def __init__(
        self,
        survivors: Sequence[Survivor],
        cluster_token: str,
        copies: bool,
        progress: Progress,
        first: bytes | None = None,
    ) -> None:
        self.survivors = survivors
        self.cluster_token = cluster_token
        self._copies = copies
        self._progress = progress
        self._first = first
        #: Ranges of chosen instances after the checkpoint, with the logs that have their values: (first, end, log,
        #: run).
        self._pieces: list[tuple[int, int, Survivor, ChosenRun]] = []
        #: The kept instances after these ranges, in order, each as (log that has the value, number of the record with
        #: the value).
        self._above: list[tuple[Survivor, int]] = []
        self.source: Checkpoint | None = None
        self.report: RecoveryReport
        self.known = self._membership()
        self._sets = self._electorates(self.known)
        self._whole = {(s.id, s.incarnation): s for s in survivors if s.whole}
        #: The possible sets of voters. The first set contains the voters of the newest membership.
        self.electorates = [one.electorate(self._whole) for one in self._sets]

    @property
    def reached(self) -> bool:
        """Whether a majority of the voters' logs has survived, so that the group can continue without a recovery."""
        return all(electorate.reached for electorate in self.electorates)

    def values(self) -> Iterator[tuple[int, Value]]:
        """Yields (instance, value) for each kept instance above the checkpoint, in order."""
        instance = self.report.checkpoint
        for first, end, survivor, run in self._pieces:
            assert first == instance
            for instance in range(first, end):
                yield instance, survivor.value(run.records[instance - run.first])
            instance = end
        for survivor, index in self._above:
            yield instance, survivor.value(index)
            instance += 1

    # -- the voters

    def _membership(self) -> _Known:
        """Returns the newest membership in the logs and checkpoints."""
        if self._first is None and not any(survivor.system.bootstrapped for survivor in self.survivors):
            raise RecoveryRefused(
                "no log here contains the members of the cluster, so it is unknown what may be lost. Name a directory "
                "whose log is intact up to its bootstrap record; paxos inspect log shows that"
            )
        return max(self._tables(), key=lambda known: (known.trusted, known.version, known.chosen))

    def _tables(self) -> Iterator[_Known]:
        """Yields all memberships in the logs and checkpoints."""
        if self._first is not None:
            yield _Known.decode(self._first, True, 0)
        for survivor in self.survivors:
            system, trusted = survivor.system, survivor.state != "distrusted"
            if system.bootstrapped:
                yield _Known(
                    trusted, system.membership_version, system.chosen, system.members, system.in_force, system.before,
                    system.as_of,
                )  # fmt: skip
            for checkpoint in survivor.checkpoints:
                with suppress(struct.error, ValueError):
                    yield _Known.decode(checkpoint.manifest.membership, trusted, checkpoint.manifest.instance)

    def _electorates(self, known: _Known) -> list[_Voters]:
        """Returns all possible sets of voters. The cluster may have continued with any of them."""
        sets = [_Voters("", *_voters(known.rows))]
        if known.chosen < known.in_force:
            # If the change gives a member a new incarnation, the earlier incarnation is not known any more.
            rows = [row for row in known.rows if row["node"] in known.before]
            may = {_who(row) for row in rows if row["since"] < known.in_force}
            sets.append(_Voters(f"below instance {known.in_force}", sorted(row["node"] for row in rows), may))
        for survivor in self.survivors:
            for instance, change in survivor.changes():
                early = known.in_force > 0 and instance <= known.in_force
                if change["version"] < known.version or (change["version"] == known.version and early):
                    continue  # the change has no effect, whether it was chosen or not
                when = f"if the change accepted at instance {instance} was chosen"
                found = _Voters(when, *_voters(change["members"]), possible=True)
                if all((found.nodes, found.may) != (one.nodes, one.may) for one in sets):
                    sets.append(found)
        return sets

    # -- checking that the logs agree

    def check_agreement(self) -> None:
        """Raises RecoveryRefused if two logs or checkpoints have different chain checksums for the same instance."""
        runs = [(survivor, run) for survivor in self.survivors for run in survivor.runs]
        for index, (one, run) in enumerate(runs):
            for other, second in runs[:index]:
                if (where := _differ(run, second)) is not None:
                    raise _contradiction(one.path, other.path, where)
        before: list[Checkpoint] = []
        for checkpoint in [checkpoint for survivor in self.survivors for checkpoint in survivor.checkpoints]:
            instance, chain = checkpoint.manifest.instance, checkpoint.manifest.chain
            for survivor, run in runs:
                if run.first <= instance <= run.end and run.chain_at(instance) != chain:
                    other_one = f"checkpoint {instance} in {checkpoint.path}"
                    raise _contradiction(survivor.path, other_one, f"below instance {instance}")
            for earlier in before:
                if earlier.manifest.instance == instance and earlier.manifest.chain != chain:
                    raise _contradiction(earlier.path, checkpoint.path, f"in their checkpoints of instance {instance}")
            before.append(checkpoint)

    # -- analysis

    def analyze(self) -> RecoveryReport:
        """Finds out what can be kept. Raises NoBeginning if the first instances are missing."""
        sets, whole, electorates, known = self._sets, self._whole, self.electorates, self.known
        counting = {who for one in sets for who in one.may if who in whole}
        members = [self._member(row, sets, whole) for row in known.rows]
        report = RecoveryReport(
            id_of(self.cluster_token), members, electorates, electorates[0].quorum,
            [self._source(survivor, (survivor.id, survivor.incarnation) in counting) for survivor in self.survivors],
            [text for survivor in self.survivors for text in survivor.bad_checkpoints], 0, 0, None, 0, 0,
        )  # fmt: skip
        self._keep_chosen(report)
        if report.certainly_lost is None:
            self._keep_accepted(report, sets)
        if self._copies or any(electorate.lost_majority for electorate in electorates):
            report.may_be_lost_from = report.certain
        elif report.certainly_lost is not None:
            report.may_be_lost_from = report.kept
        report.round = beyond_lost_nodes(self._highest_round())
        report.leadership = beyond_lost_nodes(self._highest_leadership())
        named = [change["version"] for survivor in self.survivors for _, change in survivor.changes()]
        report.membership = 1 + max([*(table.version for table in self._tables()), *(version + 1 for version in named)])
        self.report = report
        return report

    def _member(self, row: dict[str, Any], sets: list[_Voters], whole: dict[Who, Survivor]) -> OldMember:
        node, incarnation, role = row["node"], row["incarnation"], row["role"]
        stays = role != VOTER or all(_who(row) in one.may for one in sets if one.possible)
        lost = _who(row) not in whole or not stays
        why = ""
        if lost:
            mine = [survivor for survivor in self.survivors if survivor.id == node]
            own = next((survivor for survivor in mine if survivor.incarnation == incarnation), None)
            if own is None:
                why = (
                    "its directory is not here"
                    if not mine
                    else "only an earlier log of this node is here; a later log has replaced it"
                )
            elif own.quarantined:
                why = "its log is in quarantine/, so the node does not vote with it"
            elif own.whole:
                why = "it may have been replaced or removed: a log has accepted a change that does so"
            else:
                why = f"its log is {own.state}"
        return OldMember(node, incarnation, role, lost, why)

    @staticmethod
    def _source(survivor: Survivor, counts: bool) -> SourceLog:
        return SourceLog(
            survivor.path, survivor.quarantined, survivor.id, survivor.incarnation, survivor.state, survivor.why,
            counts, survivor.chosen, len(survivor.slots),
            [checkpoint.manifest.instance for checkpoint in survivor.checkpoints],
        )  # fmt: skip

    def _keep_chosen(self, report: RecoveryReport) -> None:
        """Finds the instances that are known to be chosen. Takes their values from a checkpoint and, for instances that
        the checkpoint does not cover, from the logs."""
        there = sorted(
            (checkpoint for survivor in self.survivors for checkpoint in survivor.checkpoints),
            key=lambda checkpoint: checkpoint.manifest.instance, reverse=True,
        )  # fmt: skip
        known = max([run.end for survivor in self.survivors for run in survivor.runs], default=0)
        known = max([known, *(checkpoint.manifest.instance for checkpoint in there)])
        # A node may have received a membership, but not yet the instances that were chosen before this membership.
        report.known_chosen = max([known, *(table.as_of for table in self._tables() if table.trusted)])
        for checkpoint in there:
            instance = checkpoint.manifest.instance
            try:
                CheckpointStore(checkpoint.files).verify(
                    checkpoint.manifest, lambda done, of: self._progress("verifying a checkpoint", done, of)
                )
            except CorruptCheckpoint as error:
                report.corrupt_checkpoints.append(f"{checkpoint.path}, checkpoint {instance}: {error}")
                continue
            self.source = checkpoint
            report.checkpoint, report.checkpoint_from = instance, checkpoint.path
            report.bytes = checkpoint.manifest.stored
            break
        at = report.checkpoint
        while True:
            reach = [
                (run.end, survivor, run)
                for survivor in self.survivors
                for run in survivor.runs
                if run.first <= at < run.end
            ]
            if not reach:
                break
            end, survivor, run = max(reach, key=lambda item: item[0])
            self._pieces.append((at, end, survivor, run))
            at = end
        if at == 0 and known:
            corrupt = f" ({'; '.join(report.corrupt_checkpoints)})" if report.corrupt_checkpoints else ""
            raise NoBeginning(
                f"there is no beginning: no checkpoint here is intact{corrupt}, and every log begins above instance "
                "0. Name the directory, or the backup, that has a checkpoint"
            )
        report.certain = report.kept = at
        if at < report.known_chosen:
            report.certainly_lost = at, report.known_chosen
        for first, end, _, run in self._pieces:
            report.bytes += sum(run.sizes[first - run.first : end - run.first]) + LEARN_OVERHEAD_BYTES * (end - first)

    def _keep_accepted(self, report: RecoveryReport, sets: list[_Voters]) -> None:
        """Finds the accepted values for the instances that follow those that are known to be chosen."""
        above = sorted({instance for s in self.survivors for instance in s.slots if instance >= report.kept})
        ends = False
        for instance in above:
            ends = ends or instance != report.kept
            by: dict[Ballot, list[Survivor]] = {}
            for survivor in self.survivors:
                if (slot := survivor.slots.get(instance)) is not None:
                    by.setdefault(slot.ballot, []).append(survivor)
            for same in by.values():
                self._check_same_value(instance, same)
            ballot = max(by)
            acceptor = by[ballot][0]
            value = acceptor.value(acceptor.slots[instance].index)
            size = len(value.data)
            nodes = sorted({s.id for s in by[ballot]})
            found = Found(instance, ballot[0], ballot[1], nodes, value.kind, value.count, size)
            if ends:
                report.dropped.append(found)
                continue
            self._above.append((acceptor, acceptor.slots[instance].index))
            report.kept += 1
            report.bytes += size + LEARN_OVERHEAD_BYTES
            # If the logs of a majority have the value under one ballot, the value is chosen, even if no node knew this.
            # Corrupt logs count here.
            if report.certain == instance and any(
                all(one.majority((s.id, s.incarnation) for s in some) for one in sets) for some in by.values()
            ):
                report.certain += 1
            else:
                report.unknown.append(found)
        if above and above[-1] - ALPHA >= report.kept:
            report.certainly_lost = report.kept, above[-1] - ALPHA + 1

    @staticmethod
    def _check_same_value(instance: int, survivors: list[Survivor]) -> None:
        """Raises RecoveryRefused if these logs have different values for the instance, although they accepted them
        under the same ballot."""
        first, *others = survivors
        for other in others:
            if first.value(first.slots[instance].index) != other.value(other.slots[instance].index):
                raise _contradiction(
                    first.path, other.path, f"in what they accepted under one ballot at instance {instance}"
                )

    def _highest_leadership(self) -> int:
        """Returns the highest leadership version found."""
        heads = [checkpoint.manifest.membership for survivor in self.survivors for checkpoint in survivor.checkpoints]
        return max([s.system.leadership for s in self.survivors] + [leadership_of(head) for head in heads])

    @property
    def lease(self) -> int:
        """The length of leases in ns, from the log with the highest watermark."""
        return max(self.survivors, key=lambda survivor: survivor.system.chosen).system.lease_ns

    def _highest_round(self) -> int:
        """Returns the highest round of all ballots found.

        Rounds that no cluster ever reaches are ignored (rule 32). The new cluster has a new token, so its rounds
        may be lower.
        """
        rounds = [slot.ballot[0] for survivor in self.survivors for slot in survivor.slots.values()]
        rounds += [s.system.promised[0] for s in self.survivors if s.system.promised is not None]
        return max((round_ for round_ in rounds if round_ <= ROUND_MAX - ROUND_LEAP), default=0)


def beyond_lost_nodes(highest: int) -> int:
    """Returns a number that the lost nodes cannot have reached: ``highest`` plus 2**32.

    The rounds of ballots and the versions of the leadership must never be used twice. The lost nodes may have used
    higher numbers than those found here. So the new cluster uses only numbers above the result.
    """
    return highest + ROUND_LEAP


def _differ(one: ChosenRun, other: ChosenRun) -> str | None:
    """Describes the first instance at which two logs have different chosen values. Returns None if there is no such
    instance."""
    first, end = max(one.first, other.first), min(one.end, other.end)
    if first > end:
        return None
    a = one.chains[first - one.first : end - one.first + 1]
    b = other.chains[first - other.first : end - other.first + 1]
    if a == b:
        return None
    if a[0] != b[0]:
        return f"somewhere below instance {first}"
    # If the chain checksums differ at one instance, they also differ at all later instances.
    offset = bisect_right(range(len(a)), False, key=lambda index: a[index] != b[index])
    return f"at instance {first + offset - 1}"


def _contradiction(one: str, other: str, where: str) -> RecoveryRefused:
    return RecoveryRefused(
        f"{one} and {other} contradict one another {where}: a value that one of them calls chosen was not chosen. The "
        "data here does not tell which. Look at both (paxos inspect log --instance), and leave the wrong one out (if it is in "
        "quarantine/: with --no-quarantine)"
    )
