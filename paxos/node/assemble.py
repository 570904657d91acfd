"""Builds a node from its parts. Real nodes and simulated nodes come from this one function.

This module only wires objects together. :class:`Platform` has all that differs between a real node and a simulated one. Keep the
order of the steps: many constructors register handlers or read files, and seeded simulations must repeat.

    assemble                once for each node: the parts that all groups share, and the first group
    _GroupBuilder._build    once for each group that starts on this node; ``Groups`` calls it for the named groups

The *first group* has the id 0, and is on all nodes. It holds the cluster's metadata, including the *table* with a *row* for each
*named group*. A *kind* names the user's factory for the state machines of a group. The *engine* is the native code that runs
Paxos, the log and the network. In a group, the main parts work together like this:

    Proposals --> engine --> Applier --> Machines --> the user's state machines <-- Reads
                                ^
                                +-- checkpoints: the manager makes them, Fetcher gets them from peers, GroupRecovery restores them

*Typed* state machines (``paxos.Replicated``) run commands on the leader, and replicate write sets. The core reaches that code
only through an :class:`Extension`. A state machine with *marks* keeps its state on disk, and stores its log position with it.
"""

import itertools
from collections.abc import Mapping
from functools import partial
from operator import call
from typing import TYPE_CHECKING

from paxos.alarm import Alarms
from paxos.config import Options, parse_address
from paxos.group.applying.applier import Applier
from paxos.group.applying.deaths import Deaths
from paxos.group.applying.fetcher import Fetcher
from paxos.group.applying.group_recovery import GroupRecovery
from paxos.group.applying.own_thread import StoringApplier, ThreadApplier
from paxos.group.applying.repair import ReadGuard, Repair, state_scrubs
from paxos.group.calls._run_queue import RunQueue
from paxos.group.calls.large_values import LargeValueBudget
from paxos.group.calls.proposals import Proposals, RequestProposals
from paxos.group.calls.reads import Reads
from paxos.group.calls.slow_calls import SlowCalls
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.schedule import StoredSizes
from paxos.group.checkpoints.scrub import Scrub
from paxos.group.checks.checksum_vote import ChecksumVote
from paxos.group.checks.divergence import Divergence
from paxos.group.checks.skip_vote import SkipVote
from paxos.group.events.publisher import Publisher
from paxos.group.group_runtime import GroupRuntime
from paxos.group.life_cycle.group_state import GroupState
from paxos.group.life_cycle.last_resort import LastResort
from paxos.group.members.busy_leaders import BusyLeaders
from paxos.group.members.known_members import KnownMembers
from paxos.group.members.leadership import Leadership
from paxos.group.system.agreed import FIRST
from paxos.group.system.folders import Folders
from paxos.group.system.group_table import GroupRow, GroupTable, Site
from paxos.group.system.machines import Machines
from paxos.group.system.marked_machines import MarkedMachines
from paxos.group.system.results import Results
from paxos.group.system.skip_list import SkipList
from paxos.group.tasks.background import Guard, Shared
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Tasks
from paxos.machine.build import hash_of_sources, short_hash
from paxos.machine.context import decimal_for_init
from paxos.machine.statemachine import StateMachineFactory, extension_of, has_marks
from paxos.node.certificate_expiry_and_renewal import CertificateAlarms
from paxos.node.checkpoints.checkpoint_scheduler import CheckpointScheduler
from paxos.node.checkpoints.log_budget import LogBudget
from paxos.node.checks.comparisons import Comparisons
from paxos.node.checks.shutdown_checksums import ShutdownChecksums
from paxos.node.checks.table_comparison import TableComparison
from paxos.node.closing import Closing
from paxos.node.cluster.balancer import Balancer
from paxos.node.cluster.cluster_runtime import ClusterRuntime
from paxos.node.cluster.dropped_files import DroppedFiles
from paxos.node.cluster.extension import Extension, GroupHost
from paxos.node.cluster.groups import Groups, TableChanges
from paxos.node.cluster.kinds import Kinds
from paxos.node.cluster.leader_scores import LeaderScores
from paxos.node.cluster.learners import Learners
from paxos.node.cluster.moved_groups import MovedGroups
from paxos.node.cluster.versions import FRAMES_FORMAT, Versions
from paxos.node.hangs import Hangs
from paxos.node.maintenance import Maintenance
from paxos.node.node_runtime import NodeRuntime
from paxos.node.platform import Platform
from paxos.node.status.survey import Survey

if TYPE_CHECKING:
    from paxos.node.archive.archiver import Archiver
    from paxos.node.archive.backlog import Backlog


def assemble(platform: Platform, options: Options, kinds: Kinds, alarms: Alarms) -> NodeRuntime:
    """Returns a node that is not started yet; see :meth:`NodeRuntime.start`. Makes the state machines of the first group."""
    engine, background = platform.engine, platform.background
    running: dict[int, GroupRuntime] = {}  # only Groups changes this dictionary

    # The first group, and the shared parts that each group needs.
    maintenance = Maintenance(engine, running, background)
    scheduler = CheckpointScheduler(engine, running, maintenance)
    shutdown_checksums = ShutdownChecksums(engine.group(0).files(), engine.incarnation, background)
    slow = SlowCalls(engine, options.slow_call, alarms, platform.simulated)
    run_queue = RunQueue(engine.now, background.later, engine.group(0).poke)
    changes = TableChanges()
    table = GroupTable(changes)
    backlog = None
    if platform.archive is not None:
        from paxos.node.archive.backlog import Backlog  # lazy: only a node with an archive needs it

        backlog = Backlog(table, engine.now)
    builder = _GroupBuilder(
        platform, options, kinds, alarms, scheduler, running, shutdown_checksums, slow, run_queue, backlog
    )
    kinds.learn_all()
    first = running[0] = builder.first(table)

    # The named groups, and the management of the cluster.
    tasks = Tasks(background, engine.now, first.guard.report)
    versions = Versions(
        first,
        running,
        tasks,
        kinds,
        platform.wall_clock,
        automatic=options.auto_upgrade,
        on_loopback=platform.on_loopback,
    )
    files = DroppedFiles(engine, table, first.tasks, platform.directory)

    def is_archived(group: GroupRuntime) -> bool:
        return backlog is None or backlog.of(group.id).restorable >= group.engine.chosen()

    moves = MovedGroups(engine, table, files, is_archived)
    groups = Groups(
        engine, running, table, changes, builder, versions, files, moves, Learners(table, running), run_queue
    )
    first.divergence.compare_tables_with(TableComparison(groups))
    address = platform.addresses.get(engine.node_id)  # a simulated node has none
    zone = options.zone or (parse_address(address)[0].lower() if address else "")  # by default, each host is a zone
    site = Site(zone, options.priority == 0)
    cluster = ClusterRuntime(
        groups,
        versions,
        tasks,
        kinds,
        site,
        platform.addresses,
        platform.wall_clock,
        platform.restore_stride,
    )

    # Monitoring and background work. The survey collects this node's facts for `paxos status`.
    free_space = (lambda: 1 << 40) if platform.simulated else platform.free_space  # a simulated disk has no size
    archiver: Archiver | None = None  # it needs the survey, so it is made later
    comparisons = Comparisons(running, maintenance)
    build = options.build
    if build is None and not platform.simulated:  # a simulated run must not depend on real files
        build = hash_of_sources(kinds.machine_classes())
    survey = Survey(
        groups,
        cluster.missing_voters,
        CertificateAlarms(first.alarms),
        platform.wall_clock,
        free_space,
        platform.connect_failures,
        platform.policy,
        lambda: None if backlog is None else backlog.age(),
        lambda: None if archiver is None else archiver.archive_id(),
        lambda: comparisons.lag,
        site.zone,
        build,
        short_hash(kind.encode() for kind in kinds.versions),
        options.build,
    )
    scrub = Scrub(
        first.engine, first.tasks, first.checkpoints, options.tuning.scrub_rate, alarms,
        pause=platform.scrub_pause, oldest_log_user=scheduler.oldest_log_user,
        states=lambda: state_scrubs(first.tasks, [group.applier for group in running.values()]),
    )  # fmt: skip
    hangs = Hangs(engine, groups, background, options.stuck_limit, builder.deaths.slots)
    log_budget = LogBudget(engine, running, table, platform.policy.budget)
    balancer = Balancer(first, table, running, tasks, LeaderScores(first, options.priority))
    closing = Closing(platform)
    if backlog is not None:
        archiver = _archiver(platform, groups, tasks, backlog, survey)
    return NodeRuntime(
        platform,
        tasks,
        groups,
        cluster,
        survey,
        maintenance,
        comparisons,
        scheduler,
        balancer,
        scrub,
        log_budget,
        hangs,
        shutdown_checksums,
        closing,
        archiver,
    )


def _archiver(platform: Platform, groups: Groups, tasks: Tasks, backlog: Backlog, survey: Survey) -> Archiver:
    from paxos.node.archive.archiver import Archiver
    from paxos.node.archive.checkpoint_uploads import CheckpointUploads
    from paxos.node.archive.store_requests import StoreRequests
    from paxos.node.archive.uploaders import Uploaders

    assert platform.archive is not None
    archive, run_request = platform.archive
    uploaders = Uploaders(groups.first, backlog, platform.wall_clock, archive.window)
    requests = StoreRequests(archive, run_request, groups.first, tasks, uploaders, platform.salt)
    checkpoints = CheckpointUploads(backlog, uploaders, requests, tasks, survey.disk_free)
    return Archiver(groups, tasks, backlog, uploaders, requests, checkpoints)


class _GroupBuilder:
    """Builds the groups of one node. ``running`` are the groups that run on the node."""

    def __init__(
        self,
        platform: Platform,
        options: Options,
        kinds: Kinds,
        alarms: Alarms,
        scheduler: CheckpointScheduler,
        running: Mapping[int, GroupRuntime],
        shutdown_checksums: ShutdownChecksums,
        slow: SlowCalls,
        run_queue: RunQueue,
        backlog: Backlog | None,
    ) -> None:
        self._backlog = backlog
        self._stores_frames = lambda: running[0].agreed.format >= FRAMES_FORMAT
        self._slow = slow
        self._run_queue = run_queue
        self._shutdown_checksums = shutdown_checksums
        self._platform = platform
        self._options = options
        self._kinds = kinds
        self._alarms = alarms
        self._scheduler = scheduler
        self.unmade: set[int] = set()
        self._sizes = StoredSizes()
        self._busy_leaders = BusyLeaders(run_queue.waiting)
        files = platform.engine.group(0).files()
        #: Finds poison calls. The call slots outlive a process, and show which calls ran when it died.
        self.deaths = Deaths(files, options.stuck_limit)
        self.deaths.count(platform.call_slots)
        self._folders = Folders(platform.directory, lambda: files.hurried)
        self._budget = LargeValueBudget(options.tuning.max_pending_bytes, running, platform.parts)
        engine = platform.engine
        self._node_id, self._incarnation = engine.node_id, engine.incarnation
        self._process_id = f"{engine.incarnation} {engine.restart_count}"
        # A group that returns to this node is built again. Its requests and values must not reuse earlier numbers.
        self._builds, self._read_tokens = itertools.count(), iter(engine.next_read_token, 0)

    def first(self, table: GroupTable) -> GroupRuntime:
        """Returns the first group. The table of groups is one of its state machines."""
        return self._build(0, "", FIRST, self._kinds.factory(FIRST), table)

    def named(self, row: GroupRow) -> GroupRuntime:
        """Returns a group of the table. Propagates any exception from the user's factory."""
        return self._build(row.id, row.name, row.kind, self._kinds.factory(row.kind), first_epoch=row.first_epoch)

    def stand_in(self, row: GroupRow) -> GroupRuntime:
        """Returns a group of the table whose state machines do nothing. It lets the node vote after the factory has failed."""
        return self._build(row.id, row.name, row.kind, self._kinds.stand_in(row.kind))

    def _build(
        self,
        id_: int,
        name: str,
        kind: str,
        factory: StateMachineFactory,
        table: GroupTable | None = None,
        first_epoch: int = 0,
    ) -> GroupRuntime:
        """Returns a group that is not started yet. Only the first group has a ``table``, and its name is empty."""
        platform, options = self._platform, self._options
        engine = platform.engine.group(id_)
        alarms = self._alarms.of_group(name, id_) if name else self._alarms
        guard = Guard(alarms, platform.strict)

        # The user's state machines. `Machines` adds the library's own replicated state to them.
        try:
            with decimal_for_init(self._kinds.decimal_context):
                by_id = self._kinds.make(id_, kind, factory)
        except Exception:
            self.unmade.add(id_)
            raise
        last_applied = {number: machine.last_applied() for number, machine in by_id.items()}
        results = Results(by_id, options.results_revision if options.check_results else None, platform.engine.now)
        results.expect(self._shutdown_checksums.of(id_), engine.recovered().chosen)
        machine_args = by_id, last_applied, SkipList(engine.files()), results, table, first_epoch
        if not any([has_marks(machine) for machine in by_id.values()]):
            machines = Machines(*machine_args)
        else:
            shared = platform.shared.get(name)
            machines = MarkedMachines(
                *machine_args, engine, self._folders, alarms, platform.mark_snapshot_after, shared
            )
        self.deaths.watch(id_, name, machines)

        # Timeouts must fire even during a slow `apply`. So proposals and reads use the background of the node.
        state = GroupState(engine, self._node_id, name, by_id)
        build_id = f"{self._process_id} {next(self._builds)}"
        extension: Extension | None = extension_of(by_id)
        proposals_class = Proposals if extension is None else RequestProposals
        proposals = proposals_class(
            engine, state, by_id, options, build_id, self._budget, platform.background, self._slow
        )
        applier_args = engine, state, machines, last_applied, proposals, alarms
        if any([machine.own_thread for machine in by_id.values()]):
            applier: Applier = ThreadApplier(*applier_args, platform.workers, guard, options.stuck_limit)
        elif machines.large():  # it applies on the node's thread, but restores on a worker
            applier = StoringApplier(*applier_args, platform.workers, guard, options.stuck_limit)
        else:
            applier = Applier(*applier_args)
        # A read may find that a state on disk is corrupt. `ReadGuard` reports that to the applier.
        readers = (
            by_id if applier.marked is None else {number: ReadGuard(each, applier) for number, each in by_id.items()}
        )
        reads = Reads(
            engine, state, readers, applier.readable, platform.background, self._read_tokens, proposals, self._run_queue,
            proposals.call_failed, applier.stale_reads_must_wait,
        )  # fmt: skip
        reads.running = machines.running

        # Most other parts use the state machines. So their callbacks wait while a method of a state machine runs.
        tasks = Tasks(Shared(platform.background, applier.when_idle), engine.now, guard.report)
        peers = Peers(engine)
        # Checkpoints free log space, and LastResort gives the group a leader. Both must work while a state machine hangs.
        # So if a method may run on another thread, they get tasks whose callbacks run at once.
        maintenance = tasks
        if applier.restores_on_worker:
            maintenance = Tasks(Shared(platform.background, call), engine.now, guard.report)
        members = KnownMembers(engine, peers, alarms, (self._node_id, self._incarnation))

        # Checkpoints, and the ways to get a state back.
        store = CheckpointStore(engine.files())
        directory = platform.directory / f"group-{id_}" if id_ else platform.directory
        maker = platform.new_maker(engine, store, maintenance.background, applier, directory, factory)
        checkpoints = platform.manager(
            engine, store, peers, maintenance, applier, platform.policy, maker, directory, alarms,
            partial(self._scheduler.may_begin, id_), platform.free_space, self._sizes,
        )  # fmt: skip
        repair = None if applier.marked is None else Repair(engine, tasks, applier, checkpoints, alarms)
        recovery = GroupRecovery(
            engine, maintenance.background, applier, checkpoints, repair, directory, self._folders, alarms
        )
        rate = platform.policy.fetch_rate
        fetcher = Fetcher(engine, peers, maintenance, tasks, applier, checkpoints, recovery, rate, alarms)

        # The checks that the replicas agree, the leadership, and the events.
        on_divergence = applier.failures.diverge
        # Each node has the first group, so only that group compares checksums on a timer. An idle named group has no timer.
        divergence = Divergence(engine, peers, tasks, alarms, on_divergence, heal=options.self_repair, timed=not id_)
        skip_vote = SkipVote(engine, peers, tasks, alarms, applier, proposals, checkpoints, on_divergence)
        leadership = Leadership(alarms)
        last_resort = LastResort(engine, peers, state, leadership, maintenance, options.election_timeout)
        publisher = Publisher(engine, applier, reads, leadership, proposals.choice, tasks.background)
        group = GroupRuntime(
            id_, kind, engine, state, guard, tasks, maintenance, peers, proposals, applier, reads, leadership, members,
            checkpoints, divergence, ChecksumVote(engine, peers, applier, proposals), skip_vote, last_resort, fetcher, recovery,
            publisher, self._busy_leaders,
        )  # fmt: skip
        if extension is not None:
            group.agreed.store_frames_if(self._stores_frames)
            of_node = platform.salt, platform.call_clock(extension), self._kinds.decimal_context, self._run_queue
            group.lead_with(extension.new_leader_work(GroupHost(group), engine, applier, proposals, *of_node))
            if not platform.simulated:
                group.agreed.context.draw_from_system()
        self._shutdown_checksums.watch(group)
        if self._backlog is not None:
            self._backlog.watch(group)
        return group
