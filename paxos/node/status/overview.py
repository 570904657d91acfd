"""The whole cluster as one node sees it, in plain data. ``paxos status`` and the status page show these data.

    survey.py: the Facts of each member --+                  +--> outages: the first group takes no writes --> "down"
    this node's members and groups -------+--> take_overview +--> other problems, or active alarms ---------> "degraded"
                                                             +--> none of these -----------------------------> "healthy"

The *first group* has the id 0 and the name "". Every node runs it, and it lists all other groups, the *named* ones. *Facts* are
what a member reports about itself. They include its *troubles*: a short text for each group that does not work there.

The overview needs no quorum and writes nothing, so it also works during an outage. In return, it is only the view of one node.
The helpers below share two arguments. ``reached`` has this node and the members to which it is connected. ``facts`` has only
those of them whose answer is recent.

``paxos help monitor`` describes the form of the data in JSON. All texts are printable, but they are not escaped for HTML.
"""

import functools
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from paxos.alarm import HELP, Help, Limit, kind_of
from paxos.errors import IF_MAJORITY_LOST, NodeClosed, group_title, listed, no_cluster_advice, printable, shell_command
from paxos.group.calls.slow_calls import PARTS
from paxos.group.members.group_members import ENOUGH_VOTERS, staying_voters
from paxos.group.members.member_table import Member, node_names
from paxos.group.members.placement import Placement
from paxos.group.members.wait_reasons import waits_for
from paxos.group.system.group_table import GroupRow
from paxos.group.system.timers import how_to_resume
from paxos.group.tasks.messages import MOST_FACTS, Facts, LinkFact
from paxos.native.network.connect_failures import explain
from paxos.native.protocol.cluster_tokens import age_of
from paxos.node.cluster.groups import Groups
from paxos.node.node_runtime import NodeRuntime
from paxos.node.status.survey import (
    FAILED,
    HANGS,
    MAX_LAG_INSTANCES,
    NO_VOTE,
    NOT_READY,
    POISON_TIMER,
    SET_ASIDE,
)
from paxos.status import GroupInfo, id_of

#: Seconds to wait for the members that have a connection.
WAIT_SECONDS: Final = 2.0
#: A member counts as silent if it has answered no request that is younger than this many ns.
FRESH_NS: Final = 3 * 10**9
#: Two wall clocks agree if they differ by at most this many ns, as for the alarm ``clock-wrong``.
CLOCKS_AGREE_NS: Final = 5 * 10**9
#: A disk is slow if its mean log write exceeds this many seconds, or a fifth of that if another member is ten times as fast.
SLOW_DISK_SECONDS: Final = 0.05
#: A disk is low on space below this many free bytes: 16 segments of the log, at their default size.
LOW_SPACE_BYTES: Final = 256 << 20
_CHECK_NETWORK: Final = "Check the network and the firewall between them"


class MemberView(Struct, frozen=True):
    """A member. The fields from ``release`` on are None if it does not answer."""

    node_id: int
    role: str  #: as in :class:`paxos.Member`
    address: str  #: the stored address, or else the address in ``cluster=`` of the node that has made the overview
    incarnation: str
    replaces: int | None
    connected: bool
    answers: bool
    schemas: dict[str, int]  #: by typed kind: the number of its last recorded schema
    release: str | None = None
    lag: int | None = None  #: the largest number of chosen but unapplied instances in any of its groups
    leads: int | None = None  #: the number of named groups that it leads
    disk_free: int | None = None  #: bytes
    log_write: float | None = None  #: mean seconds of its last log writes; also None after a minute without writes
    certificate_expires: int | None = None  #: seconds since the epoch; also None without a certificate
    links: list[LinkFact] | None = None  #: to the members that it reaches
    archive_lag: float | None = None  #: seconds; also None without an archive
    archive_id: int | None = None  #: equal for members that share an archive; also None until the member reaches it
    comparison_lag: float | None = None  #: seconds
    limits: list[Limit] | None = None  #: each limit, for the group that is closest to it
    zone: str | None = None
    build: str | None = None  #: also None if it is unknown


class GroupView(Struct, frozen=True):
    """A named group."""

    name: str
    kind: str
    id: int
    here: bool  #: whether the group runs on the node that has made the overview; only then is its leader known
    leader: int | None
    voters: tuple[int, ...]
    problems: list[str]  #: such as "has failed on node 2"
    changes: list[str]  #: such as "node 4 joins"


class AlarmView(Struct, frozen=True):
    """The newest alarm of one cause, node and group."""

    node_id: int
    kind: str
    group: str | None
    text: str  #: may quote an exception of a state machine, and so its data
    age: float  #: seconds
    active: bool  #: False: its cause is gone
    advice: str
    cause: str


class Problem(Struct, frozen=True):
    """A reason why the cluster is not healthy, other than an alarm."""

    text: str
    advice: str


class Overview(Struct, frozen=True):
    """The cluster, as the node ``node_id`` sees it."""

    health: Literal["healthy", "degraded", "down"]
    node_id: int
    leader: int | None  #: of the first group
    version: int  #: of the members
    pending: bool  #: whether a change of the voters is not in force yet
    members: list[MemberView]
    problems: list[Problem]
    alarms: list[AlarmView]  #: the active ones come first
    waiting: list[str]  #: the reasons why membership changes, upgrades and paused groups are waiting
    group_count: int  #: the number of named groups
    attention: int  #: a lower bound on the number of groups with problems or changes
    groups: list[GroupView]  #: up to 100 groups with problems or changes, the worst first
    slow: list[Problem]  #: the slow commands and calls of the last five minutes; they do not change the health
    cluster_id: str | None = None  #: None while the node has no cluster
    cluster_age: float | None = None  #: seconds since the cluster was bootstrapped, restored or recovered
    replicas: int | None = None  #: the number of voters that a new group gets; None: all
    unused: list[str] = []  #: the stored names that no member's class has

    def without_keys(self) -> Overview:
        """Leaves out the keys of rows that problems name, for a reader who may see no data."""

        def cut(text: str) -> str:
            return "".join(text.partition(SET_ASIDE)[:2])

        problems = [replace(each, text=cut(each.text)) for each in self.problems]
        groups = [replace(each, problems=[*map(cut, each.problems)]) for each in self.groups]
        return replace(self, problems=problems, groups=groups)


def take_overview(
    runtime: NodeRuntime, wait: float = WAIT_SECONDS, *, every_group: bool = False, fresh_ns: int = FRESH_NS
) -> Overview | None:
    """Asks the other members, and returns the overview. Returns None if the node is closed. May be called on any thread.

    Blocks up to ``wait`` seconds for their answers, which the applying thread receives. On that thread, and in the simulator,
    pass 0: the overview then uses the answers to any call in the last ``fresh_ns``. ``every_group``: list all groups.
    """
    if runtime.first.closed:
        return None
    try:
        return _take(runtime, wait, every_group, fresh_ns)
    except NodeClosed:
        return None


def _take(runtime: NodeRuntime, wait: float, every_group: bool, fresh_ns: int) -> Overview:
    engine, own = runtime.engine, runtime.engine.node_id
    native_stuck, applying_stuck = engine.stuck()
    answers = runtime.survey.ask(0 if native_stuck or applying_stuck else wait)
    status, members, now = runtime.first.engine.status(), runtime.first.members.now, engine.now()
    own_facts = runtime.survey.own_facts(now)
    reached = {own, *(node for node, up in status.peers.items() if up and node not in own_facts.connect_failures)}
    recent = {
        node: reported
        for node, reported in answers.items()
        if node in reached and now - reported.asked < fresh_ns and runtime.survey.delay_ns[node] < FRESH_NS
    }
    facts = dict(sorted({**recent, own: own_facts}.items()))
    leader = status.leader_id if status.established and status.leader_id in reached else None
    configured, schemas = runtime.cluster.addresses, runtime.cluster.versions.classes
    views = [
        _member_view(
            member,
            configured.get(member.node_id, ""),
            member.node_id in reached,
            facts.get(member.node_id),
            schemas.numbers_of(member.node_id),
        )
        for member in members.members
    ]
    infos = runtime.groups.infos() if every_group else _groups_needing_attention(runtime.groups, facts, reached)
    groups = _group_views(infos, facts, reached)
    # A member names at most MOST_FACTS troubled groups, but it counts all. The first group does not count here.
    attention = max(
        sum(bool(group.problems or group.changes) for group in groups),
        *(reported.troubled - (1 if 0 in reported.troubles else 0) for reported in facts.values()),
    )
    outages = list(_outages(runtime, leader, facts, reached, native_stuck))
    problems = outages + list(_member_problems(own, views, facts, native_stuck, applying_stuck))
    problems += _unarchived(runtime.groups.table.rows.copy().values(), views)
    problems += _fatal_zones(runtime.groups, facts)
    problems += _poison_timers(runtime.groups.table.rows.copy(), facts)
    alarms = sorted(_alarm_views(facts), key=lambda alarm: (not alarm.active, alarm.age))
    # Ignore the alarm `insecure`: only an option causes it, so the operator has accepted the risk.
    has_alarm = any(alarm.active and alarm.kind != "insecure" for alarm in alarms)
    degraded = bool(problems) or any(group.problems for group in groups) or has_alarm
    kinds = {row.kind for row in runtime.groups.table.rows.copy().values()}  # a kind without groups needs no upgrade
    waiting = list(waits_for(members, infos, reached)) if members.members else []
    waiting += runtime.cluster.versions.waits_for({"", *kinds})
    waiting += schemas.mixed()
    waiting += _mixed_builds(facts)
    waiting += [each for reported in facts.values() for each in reported.backfills]
    waiting += _paused_groups(runtime.groups.table.rows.copy(), facts)
    return Overview(
        health="down" if outages else "degraded" if degraded else "healthy",
        node_id=own,
        leader=leader,
        version=members.version,
        pending=members.pending,
        members=views,
        problems=problems,
        alarms=alarms,
        waiting=[*map(printable, waiting)],
        group_count=len(runtime.groups.table.rows),
        attention=attention,
        groups=groups if every_group else groups[:MOST_FACTS],
        slow=_slow_calls(facts),
        cluster_id=id_of(status.cluster_token) if status.bootstrapped else None,
        cluster_age=age_of(status.cluster_token) if status.bootstrapped else None,
        replicas=runtime.groups.table.replicas or None,
        unused=[*map(printable, schemas.drops.unused_names())] if schemas.has_typed() else [],
    )


def _mixed_builds(facts: dict[int, Facts]) -> Iterator[str]:
    """Yields a sentence for each set of nodes that have the same kinds, but different builds."""
    by_kinds: defaultdict[str, defaultdict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for node, reported in facts.items():
        if reported.build is not None:
            by_kinds[reported.kinds_hash][reported.build].append(node)
    for builds in by_kinds.values():
        if len(builds) > 1:
            parts = [f"build {build} on {node_names(nodes)}" for build, nodes in builds.items()]
            yield f"the nodes run different code until a deployment reaches all of them: {'; '.join(parts)}"


def _paused_groups(rows: dict[int, GroupRow], facts: dict[int, Facts]) -> Iterator[str]:
    ids = sorted({id_ for reported in facts.values() for id_ in reported.paused})
    if names := [rows[id_].name if id_ else "" for id_ in ids if not id_ or id_ in rows]:
        titles = ", ".join(map(group_title, names[:10]))
        if len(names) > 10:
            titles += " and others"
        several = "--all" if "" in names else "--group NAME"  # resuming a restored copy would repeat side effects
        option = several if len(names) > 1 else shell_command("", group=names[0]).lstrip()
        yield f"timers, outbox and queues are paused in {titles}. To allow them: paxos admin resume {option}"


def _poison_timers(rows: dict[int, GroupRow], facts: dict[int, Facts]) -> Iterator[Problem]:
    found = {
        each for reported in facts.values() for each in reported.troubles.items() if not each[0] or each[0] in rows
    }
    for id_, trouble in sorted(found):
        name = printable(rows[id_].name) if id_ else ""
        if trouble == POISON_TIMER:
            yield Problem(
                f"a timer of {group_title(name)} pauses, because it has ended a process twice", how_to_resume(name)
            )
        elif trouble.startswith(SET_ASIDE):
            yield Problem(f"{group_title(name)} {printable(trouble)}", how_to_resume(name))


def _slow_calls(facts: dict[int, Facts]) -> list[Problem]:
    # The first entry of each node comes first, so that a short list shows all nodes.
    found = sorted((index, node, *each) for node, reported in facts.items() for index, each in enumerate(reported.slow))
    return [
        Problem(f"node {node}: {printable(text)}", PARTS.get(cause, "Look at the problems and the log of this node"))
        for _, node, cause, text in found
    ]


def _member_view(
    member: Member, configured: str, connected: bool, facts: Facts | None, schemas: dict[str, int]
) -> MemberView:
    address = printable(member.address or configured)
    known = member.node_id, member.role, address, member.incarnation, member.replaces, connected
    if facts is None:
        return MemberView(*known, answers=False, schemas=schemas)
    return MemberView(
        *known,
        answers=True,
        schemas=schemas,
        release=printable(facts.release),
        lag=facts.lag,
        leads=facts.leads,
        disk_free=facts.disk_free,
        log_write=facts.log_write,
        certificate_expires=facts.certificate_expires or None,
        links=facts.links,
        archive_lag=facts.archive_lag,
        archive_id=facts.archive_id,
        comparison_lag=facts.comparison_lag,
        limits=[replace(limit, name=printable(limit.name), group=printable(limit.group)) for limit in facts.limits],
        zone=printable(facts.zone),
        build=facts.build and printable(facts.build),
    )


def _alarm_views(facts: dict[int, Facts]) -> Iterator[AlarmView]:
    # The offset of each member's wall clock from the time of the poll. Equal offsets mean that two clocks agree.
    peer_clocks = {node: reported.wall - reported.asked for node, reported in facts.items()}
    for node, reported in facts.items():
        # The engine does not report that a clock was corrected. So end the alarm here if most clocks agree with this one.
        agreeing = sum(abs(wall - peer_clocks[node]) <= CLOCKS_AGREE_NS for wall in peer_clocks.values())
        ended = "clock-wrong" if 2 * agreeing > len(peer_clocks) else None
        for alarm in reported.alarms:
            kind = kind_of(alarm.cause)
            yield AlarmView(
                node, printable(kind), alarm.group and printable(alarm.group), printable(alarm.text), alarm.age,
                alarm.active and alarm.cause != ended, HELP.get(kind, Help("of a newer release")).advice,
                printable(alarm.cause),
            )  # fmt: skip


def _outages(
    runtime: NodeRuntime, leader: int | None, facts: dict[int, Facts], reached: Collection[int], stuck: bool
) -> Iterator[Problem]:
    """Yields the reason why the first group takes no writes, as far as this node can tell."""
    own, voters = runtime.engine.node_id, runtime.first.members.now.voters
    lost = [node for node in voters if node not in reached]
    voteless = [node for node in voters if node in facts and facts[node].troubles.get(0) == NO_VOTE]
    if stuck:  # this node is as good as cut off, and its knowledge of the leader and of its connections is stale
        yield Problem(
            f"the native thread of node {own} stands still", "Check its disk. Ask another node about the rest"
        )
    elif not voters:
        advice = no_cluster_advice(runtime.engine.knows_cluster())
        yield Problem(f"node {own} does not belong to a cluster yet", f"{advice}. Its log may say more")
    elif runtime.first.state.outside is not None:
        yield Problem(f"node {own} is not a member of the cluster", "Ask a member")
    elif 2 * len(lost) >= len(voters):
        yield Problem(
            f"node {own} reaches no majority of the voters",
            "Fix the problems below"
            if facts[own].connect_failures.keys() & lost
            else f"Ask another node. If it answers, node {own} is cut off: check its network. "
            f"Otherwise start {node_names(lost)}. {IF_MAJORITY_LOST}",
        )
    elif full := _too_many_full(voters, facts):
        yield Problem(
            f"the cluster takes no writes, because the log cannot grow on {node_names(full)}", HELP["disk-full"].advice
        )
    elif leader is None and 2 * len(lost + voteless) >= len(voters):
        yield Problem(
            f"no majority can vote: {node_names(voteless)} lost data or must catch up",
            (f"Bring back {node_names(lost)}. " if lost else "")
            + f"Check that all volumes are mounted. {IF_MAJORITY_LOST}",
        )
    elif leader is None:
        yield Problem(f"node {own} knows no leader", "An election takes seconds. If this stays, fix the other problems")
    elif all(node in facts and facts[node].troubles.get(0) in (FAILED, HANGS) for node in voters if node in reached):
        yield Problem("no voter applies the values of the main state machine", "Follow the alarms")


def _too_many_full(voters: Collection[int], facts: dict[int, Facts]) -> list[int]:
    """Returns the voters whose disk is full, if the other voters are not a majority. A leader refuses values then."""
    full = [node for node in voters if node in facts and facts[node].disk_full]
    return full if 2 * len(full) >= len(voters) else []


def _member_problems(
    own: int, members: list[MemberView], facts: dict[int, Facts], native_stuck: bool, applying_stuck: bool
) -> Iterator[Problem]:
    """Yields the problems of single members and their connections. The two flags concern the threads of this node."""
    if applying_stuck:
        yield Problem(
            f"the event loop or apply() of node {own} is blocked", "Follow its alarm. Ask another node about the rest"
        )
    # The threshold is ten times the fastest disk, but between a fifth of SLOW_DISK_SECONDS and all of it.
    tenfold_writes = [10 * reported.log_write for reported in facts.values() if reported.log_write is not None]
    slow_disk = max(SLOW_DISK_SECONDS / 5, min([SLOW_DISK_SECONDS, *tenfold_writes]))
    # The nodes that fail to connect, by peer and cause.
    failed_connects: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
    for node in facts:
        for peer, cause in facts[node].connect_failures.items():
            failed_connects[peer, cause].append(node)
    for (peer, cause), nodes in sorted(failed_connects.items()):
        why, advice = explain(node_names(nodes), cause)
        yield Problem(f"{node_names(nodes)} cannot connect to node {peer}: {why}", advice)
    # A process answers at the addresses of these nodes, so the advice must not be to replace them.
    alive = {peer for peer, _ in failed_connects} | {link.to for reported in facts.values() for link in reported.links}
    for member in members:
        node, reported = member.node_id, facts.get(member.node_id)
        if not member.connected and node in alive:
            if node not in facts[own].connect_failures:
                yield Problem(f"node {own} cannot reach node {node}, but another node can", _CHECK_NETWORK)
        elif not member.connected:
            also = [other for other in facts if node in facts[other].unreached]
            yield Problem(
                f"node {node} is down or cut off: {node_names(also or [own])} cannot reach it",
                "Start it. If it runs, check the network and the firewall, and read its log. "
                "If its machine is lost, and a majority still votes, use `paxos member replace`",
            )
        elif reported is None and not (native_stuck or applying_stuck):  # a stuck node gets no answers
            yield Problem(
                f"node {node} has a connection, but does not answer",
                f"It is paused, its event loop, apply() or disk hangs, or it cannot connect to node {own}. "
                f"Ask it, or read its log. If node {own} has a new address: paxos member move {own} HOST:PORT",
            )
        elif reported is not None:
            yield from _problems_of(node, reported, facts.keys() - {own}, slow_disk)


def _unarchived(rows: Collection[GroupRow], members: list[MemberView]) -> Iterator[Problem]:
    """Yields the archives that no node of some group uses. Compares their ids, because one path may name several folders."""
    unknown = [
        each.node_id for each in members if not each.answers or (each.archive_lag is not None and not each.archive_id)
    ]
    for archive in dict.fromkeys(each.archive_id for each in members if each.archive_id):
        nodes = [each.node_id for each in members if each.archive_id == archive]
        if lacking := [printable(group_title(row.name)) for row in rows if not row.is_on(*nodes, *unknown)]:
            yield Problem(
                f"the archive of {node_names(nodes)} gets no writes of {listed(lacking)}",
                "Groups on some of the nodes need one shared archive. Give all nodes the same bucket or network folder",
            )


def _problems_of(node: int, facts: Facts, answering: Collection[int], slow_disk: float) -> Iterator[Problem]:
    if cut_off := [other for other in facts.unreached if other in answering and other not in facts.connect_failures]:
        yield Problem(f"node {node} cannot reach {node_names(cut_off)}", _CHECK_NETWORK)
    if facts.disk_free < LOW_SPACE_BYTES and not facts.disk_full:  # a full disk has its own alarm
        yield Problem(f"the disk of node {node} has only {facts.disk_free >> 20} MiB free", HELP["disk-full"].advice)
    if facts.log_write is not None and facts.log_write > slow_disk:
        yield Problem(
            f"the disk of node {node} is slow: a log write takes {facts.log_write * 1000:.0f} ms",
            "Look for other load on this disk, or give the node a faster one",
        )
    if (trouble := facts.troubles.get(0)) in (FAILED, HANGS):
        yield Problem(f"the main state machine {trouble} on node {node}", "Follow the alarm of this node")
    elif trouble is not None and trouble.startswith(NOT_READY):
        yield Problem(f"the main state machine {printable(trouble)} on node {node}", "Wait, or follow its alarm")
    elif facts.lag > MAX_LAG_INSTANCES and not {FAILED, HANGS}.intersection(facts.troubles.values()):
        yield Problem(
            f"node {node} is {facts.lag} instances behind", "Wait. If the lag grows, check its processor and its disk"
        )


def _fatal_zones(groups: Groups, facts: dict[int, Facts]) -> Iterator[Problem]:
    """Yields the zones whose loss would stop a group, although the cluster has the nodes for a better placement."""
    table, known = groups.table, groups.table.placement()
    zones = {**known.zones, **{node: reported.zone for node, reported in facts.items() if reported.zone}}
    placement = Placement(zones, known.never_lead, known.load)
    voters = staying_voters(groups.first.members.now, table.leaving.copy())
    spread = {zones[node] for node in voters if node in zones}
    if len(spread) >= ENOUGH_VOTERS and (zone := placement.fatal_zone(voters, voters, ENOUGH_VOTERS)):
        yield Problem(
            f"the loss of zone {printable(zone)} would stop the cluster, because at least half of all voters are there",
            "Add nodes in other zones, or remove nodes of this one; see `paxos help groups`",
        )

    @functools.cache
    def fatal_zone(hosts: tuple[int, ...], kind: str) -> str | None:
        eligible = {node for node in voters if kind in table.kinds.get(node, ())}
        return placement.fatal_zone(hosts, eligible, len(hosts))

    if len(spread) <= 1:  # with one zone, no placement is better
        return
    exposed: defaultdict[tuple[str, bool], list[str]] = defaultdict(list)  # the names of groups, by zone and `pinned`
    for row in table.rows.copy().values():
        if not row.everywhere and (zone := fatal_zone(row.hosts, row.kind)):
            exposed[zone, row.pinned].append(repr(row.name))
    for (zone, pinned), names in sorted(exposed.items()):
        yield Problem(
            printable(f"the loss of zone {zone} would stop these groups: {listed(names)}"),
            "They are pinned. Use `paxos member voters`, or `paxos member rebalance --unpin GROUP`"
            if pinned
            else "Run `paxos member rebalance`",
        )


def _groups_needing_attention(groups: Groups, facts: dict[int, Facts], reached: Collection[int]) -> list[GroupInfo]:
    """Describes the groups that need attention. Checks only one group per placement, because there may be thousands."""
    table, rows = groups.table, groups.table.rows.copy()
    ids = {
        *table.dropping.copy(),
        *table.joining.copy(),
        *(id_ for reported in facts.values() for id_ in reported.troubles),
    }
    ids.update(table.restoring.copy())
    alike: defaultdict[object, list[GroupRow]] = defaultdict(list)
    for id_, row in rows.items():
        if id_ not in ids:
            alike[row.voters, row.hosts, row.everywhere, row.wanted].append(row)
    for info, same in zip(groups.describe(same[0] for same in alike.values()), alike.values(), strict=True):
        if _changes(info) or _shortages(info, facts, reached):
            ids.update(row.id for row in same)
    return groups.describe(rows[id_] for id_ in sorted(ids) if id_ in rows)


def _changes(group: GroupInfo) -> list[str]:
    moves = [f"node {node} joins" for node in group.joining] + [f"node {node} leaves" for node in group.leaving]
    if group.dropping:
        moves.append("is being dropped")
    if group.restoring:
        moves.append("is being restored")
    return moves


def _shortages(group: GroupInfo, facts: dict[int, Facts], reached: Collection[int]) -> list[str]:
    """Describes why a group has too few working voters."""
    found = []
    lost = [node for node in group.voters if node not in reached]
    if 2 * len(lost) >= len(group.voters):
        found.append(f"has no majority without {node_names(lost)}")
    if full := _too_many_full(group.voters, facts):
        found.append(f"takes no writes, because the log cannot grow on {node_names(full)}")
    if (missing := group.wanted - len(group.voters)) > len(group.joining):
        found.append(f"misses {missing} of {group.wanted} voters")
    return found


def _group_views(infos: list[GroupInfo], facts: dict[int, Facts], reached: Collection[int]) -> list[GroupView]:
    troubles: defaultdict[int, defaultdict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for node, reported in facts.items():
        for id_, trouble in reported.troubles.items():
            troubles[id_][printable(trouble)].append(node)
    views = [
        GroupView(
            printable(info.name), printable(info.kind), info.id, info.instance is not None,
            None if info.leader is None else info.leader.node_id, info.voters,
            [f"{what} on {node_names(nodes)}" for what, nodes in troubles.get(info.id, {}).items()]
            + _shortages(info, facts, reached),
            _changes(info),
        )
        for info in infos
    ]  # fmt: skip
    broken = {id_ for id_, found in troubles.items() if FAILED in found or HANGS in found}
    return sorted(views, key=lambda view: (view.id not in broken, not view.problems, not view.changes))
