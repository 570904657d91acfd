"""Exports node metrics to ``prometheus_client``. Native code keeps the counters, so this module runs only for a scrape."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, get_args

from prometheus_client import Metric
from prometheus_client.utils import floatToGoString

from paxos.alarm import Kind
from paxos.errors import ConfigError, DiskFull, NodeClosed, NotAvailable, OutcomeUnknown, Overloaded, StateMachineFailed
from paxos.node.node_runtime import RUNTIMES, NodeRuntime
from paxos.node.status.node_statistics import GroupSnapshot, NodeSnapshot, take_snapshot
from paxos.node.status.overview import FRESH_NS, take_overview
from paxos.remote.metrics.catalog import OF_GROUP, OF_NODE, type_of
from paxos.remote.metrics.health import MAX_LAG_INSTANCES, health_in

if TYPE_CHECKING:
    from paxos.native.engine._meter import Meter, _Histogram

#: The outcome label of each error class. The first match wins, so subclasses come first.
_OUTCOMES: Final = {
    DiskFull: "disk_full", Overloaded: "overloaded", NotAvailable: "unavailable", StateMachineFailed: "failed",
    OutcomeUnknown: "unknown", BaseException: "refused",
}  # fmt: skip
_STATES: Final = ("failed", "no_leader", "behind", "checkpoint_failed", "ok")
_ROLES: Final = ("follower", "pre-candidate", "preparing", "leader")


class Collector:
    """The metrics of nodes, for a registry of ``prometheus_client``: ``REGISTRY.register(Collector(node))``.

    A registry takes only one such collector, so name all nodes of the process at once. A node counts proposals, queries and
    applied values once it has a collector, and commands from its start. A closed node reports only that it is neither healthy
    nor ready. In a forked child process, the collector reports nothing.

    :param nodes: objects of the classes ``Node`` and ``SyncNode``, with different node ids.
    :param max_groups: the number of named groups that have series of their own. These are the oldest groups. Up to that many
        further groups have series while they are in trouble. The metrics of the whole node cover all groups.
    :raises ConfigError: an argument is not valid.
    """

    def __init__(self, *nodes: object, max_groups: int = 64) -> None:
        runtimes = [runtime for node in nodes if (runtime := RUNTIMES.get(node)) is not None]
        if not nodes or len(runtimes) < len(nodes):
            raise ConfigError(
                f"Collector{nodes!r}: give a Node or a SyncNode that this process has opened. Groups, clients and "
                "simulated nodes have no metrics of their own"
            )
        if len(set(ids := [runtime.engine.node_id for runtime in runtimes])) != len(nodes):
            raise ConfigError(f"Collector(): the node ids {ids} must differ. Use one registry for each cluster")
        if not isinstance(max_groups, int) or max_groups < 0:
            raise ConfigError(f"Collector(max_groups={max_groups!r}): give a whole number from 0 on")
        self._nodes = list(zip(nodes, ids, [runtime.slow.measure() for runtime in runtimes], strict=True))
        self._max_groups = max_groups
        self._scraped_at: dict[int, int] = {}  # by node id, in ns of the node's clock

    def collect(self) -> Iterator[Metric]:
        """Yields the present metrics. The registry calls this method on any thread. It does not wait for the nodes."""
        families = {
            name: Metric(f"paxos_{name.removesuffix('_total')}", text, type_of(name))
            for name, text in (OF_NODE | OF_GROUP).items()
        }
        for node, node_id, meter in self._nodes:
            if (runtime := RUNTIMES.get(node)) is None:  # this process is a forked child
                continue
            samples = _Samples(families, node_id=str(node_id))
            snapshot = take_snapshot(runtime)
            health = health_in(snapshot, runtime)
            samples.add(healthy=health.healthy, ready=health.ready)
            if (survey := runtime.survey).build is not None:
                samples.where(build=survey.build, kinds_hash=survey.kinds_hash).add(build_info=1)
            if snapshot is not None:
                _add_node(samples, snapshot, meter)
                self._add_overview(samples, node_id, runtime)
                _add_groups(samples, snapshot, self._max_groups)
                _add_tables(samples, snapshot)
        yield from (family for family in families.values() if family.samples)

    def _add_overview(self, samples: _Samples, node_id: int, runtime: NodeRuntime) -> None:
        """Adds the verdicts of ``paxos status``. A scrape must not wait, so it uses the answers to the previous scrape."""
        before, now = self._scraped_at.get(node_id), runtime.engine.now()
        self._scraped_at[node_id] = now
        if (overview := take_overview(runtime, 0, fresh_ns=FRESH_NS + now - (before or now))) is not None:
            active = {alarm.kind for alarm in overview.alarms if alarm.active and alarm.node_id == node_id}
            for kind in get_args(Kind):
                samples.where(kind=kind).add(alarm_active=kind in active)
            if before is not None:
                samples.add(cluster_healthy=overview.health == "healthy")


class _Samples:
    """Adds samples with the same labels to the metrics of one scrape."""

    def __init__(self, families: dict[str, Metric], **labels: str) -> None:
        self._families = families
        self._labels = labels

    def where(self, **labels: str) -> _Samples:
        return _Samples(self._families, **self._labels, **labels)

    def add(self, **values: float) -> None:
        for name, value in values.items():
            self._families[name].add_sample(f"paxos_{name}", self._labels, float(value))

    def histogram(self, name: str, histogram: _Histogram) -> None:
        buckets, seconds = histogram
        add = self._families[name].add_sample
        for bound, count in buckets:
            add(f"paxos_{name}_bucket", {**self._labels, "le": floatToGoString(bound)}, count)  # type: ignore[no-untyped-call]
        add(f"paxos_{name}_count", self._labels, buckets[-1][1])
        add(f"paxos_{name}_sum", self._labels, seconds)


def _add_node(samples: _Samples, snapshot: NodeSnapshot, meter: Meter) -> None:
    status = snapshot.status
    samples.add(
        applied_values_total=meter.values,
        log_written_bytes_total=status.log_bytes,
        log_size_bytes=snapshot.log_size,
        disk_free_bytes=snapshot.disk_free,
        disk_full=status.disk_full,
        scrubbed_bytes_total=status.scrubbed_bytes,
        network_sent_bytes_total=status.bytes_sent,
        network_received_bytes_total=status.bytes_received,
        comparison_lag_seconds=status.comparison_lag,
        archive_lag_seconds=status.archive_lag or 0,
        certificate_expiry_time_seconds=status.certificate_expires,
    )
    # Each counter exists from the start. Otherwise Prometheus would not see its first increase.
    for kind in get_args(Kind):
        samples.where(kind=kind).add(alarms_total=status.alarms.get(kind, 0))
    outcomes = {"applied": meter.answered, **dict.fromkeys(_OUTCOMES.values(), 0)}
    for error, count in meter.errors.copy().items():
        outcomes[next(name for base, name in _OUTCOMES.items() if issubclass(error, base))] += count
    for outcome, count in outcomes.items():
        samples.where(outcome=outcome).add(proposals_total=count)
    for outcome, count in status.local_reads.items():
        samples.where(outcome=outcome).add(local_reads_total=count)
    for reason, count in status.frames_refused.items():
        samples.where(reason=reason).add(refused_frames_total=count)
    for peer, link in snapshot.links.items():
        samples.where(peer=str(peer)).add(
            peer_connected=link.connected, peer_round_trip_seconds=link.round_trip / 1e9, peer_queued_bytes=link.queued
        )
    for name, (calls, time, failed) in meter.commands().items():
        samples.where(command=name).add(commands_total=calls, command_seconds_total=time, command_failures_total=failed)
    for name, (calls, time, failed) in meter.queries().items():
        samples.where(query=name).add(queries_total=calls, query_seconds_total=time, query_failures_total=failed)
    histograms = (*snapshot.histograms, *meter.histograms())
    for name, histogram in zip(("log_write", "round_trip", "apply", "proposal"), histograms, strict=True):
        samples.histogram(f"{name}_duration_seconds", histogram)


def _add_tables(samples: _Samples, snapshot: NodeSnapshot) -> None:
    """Sums over all groups, so that only the schemas decide the number of series."""
    rows, sizes = Counter[str](), Counter[str]()
    for machine in [each for group in snapshot.groups.values() for each in group.machines.values()]:
        if machine.commands_of is not None:
            from paxos.typed.bookkeeping import applied_state  # lazy: a node of bytes loads no typed code

            for name, table in applied_state(machine).present().tables.items():
                label = f"{machine.commands_of.__name__}.{name}"
                rows[label] += table.rows.count
                sizes[label] += table.rows.size + sum(index.entries.size for index in table.indexes.values())
    for label, count in rows.items():
        samples.where(table=label).add(table_rows=count, table_bytes=sizes[label])


def _add_groups(samples: _Samples, snapshot: NodeSnapshot, most: int) -> None:
    """Adds totals over all groups, and series for a few groups. Series for thousands of groups would overload Prometheus."""
    groups, missing = snapshot.groups, snapshot.missing_voters
    states: dict[str, list[int]] = {state: [] for state in _STATES}
    for id_, group in groups.items():
        states[_state(group)].append(id_)
    oldest = set(sorted(groups)[: 1 + most])  # the first group, and `most` others
    troubled = [id_ for state in _STATES if state != "ok" for id_ in states[state] if id_ not in oldest]
    near = {id_ for id_, group in groups.items() for limit in group.limits if limit.near}
    troubled += [id_ for id_ in states["ok"] if (id_ in missing or id_ in near) and id_ not in oldest]
    shown = sorted([*oldest, *troubled[:most]])
    samples.add(
        pending_proposals=sum(group.pending for group in groups.values()),
        pending_bytes=sum(group.pending_bytes for group in groups.values()),
        groups_missing_voters=len(missing),
        led_groups=sum(group.leads for group in groups.values()),
        omitted_groups=len(groups) - len(shown),
        max_lag_instances=max(group.lag for group in groups.values()),
    )
    counts = {state: len(ids) for state, ids in states.items()}
    counts["no_leader"] += snapshot.unreached_groups  # none of their own nodes may be left to report them
    for state, count in counts.items():
        samples.where(state=state).add(groups=count)
    for id_ in shown:
        _add_group(samples.where(group=groups[id_].name), groups[id_], missing.get(id_, 0))


def _state(group: GroupSnapshot) -> str:
    if group.failed:
        return "failed"
    if not group.has_leader and not group.outside:  # a group that has moved away needs no leader here
        return "no_leader"
    if group.lag > MAX_LAG_INSTANCES or group.needs_checkpoint or group.hangs:
        return "behind"
    return "checkpoint_failed" if group.checkpoint_failed else "ok"


def _add_group(samples: _Samples, group: GroupSnapshot, missing_voters: int) -> None:
    try:
        status = group.engine_status()
    except NodeClosed:
        return  # another thread has just dropped the group
    for role in _ROLES:
        samples.where(role=role).add(role=status.role == role)
    for name, value in group.statistics().items():
        samples.where(statistic=name).add(state_statistic=value)
    for limit in group.limits:
        samples.where(limit=limit.name).add(limit_used=limit.used, limit_allowed=limit.allowed)
    samples.add(
        leader_id=status.leader_id,
        ballot_round=status.leader_round,
        leadership=status.leadership[1],
        votes=status.votes,
        missing_voters=missing_voters,
        chosen_instances=status.chosen,
        applied_instances=group.applied,
        lag_instances=group.lag,
        failed=group.failed,
        reads_total=group.reads,
        retained_events_bytes=group.event_bytes,
        retained_events_limit_bytes=group.event_limit,
        subscribers=group.subscribers,
        checkpoint_instances=group.checkpoint,
        checkpoint_size_bytes=group.checkpoint_size,
        checkpoint_failed=group.checkpoint_failed,
        installed_checkpoints_total=group.installed,
    )
