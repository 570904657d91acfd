"""A part of the workload ``service``: backups during the faults, and a new cluster that is restored from them.
A run with an archive may also make a new cluster from a random moment of it.

The restore is the real one, in a temporary directory. Its files then go to the disks of a second simulated cluster. The
token and the epochs of that cluster do not follow from the seed. The safety checker is off there, because it does
not know the history. All checkers of the service work.
"""

import asyncio
import io
import itertools
import random
import tempfile
from collections import Counter
from collections.abc import Coroutine, Iterable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from paxos.errors import PaxosError, RecoveryRefused
from paxos.node.backups.backup_stream import BackupStream
from paxos.offline.backups.archive_catalog import list_archive
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.backups.restore import restore
from paxos.offline.moments import Moment
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from paxos.testing.cluster import SECOND, Disk, SimReplica, Violation
from paxos.testing.faults import GROUPS
from simulation.archives import Archives, is_listed
from simulation.ledgers import AnyLedger, Entry
from simulation.procedures import SlowOperator
from simulation.restored_states import entries_in
from simulation.service import FIRST, Answers, Service, ServiceCluster

__all__ = ["restore_archive", "run_with_restore"]

#: The share of the runs with a backup and a restore. Few runs have zones, so their share is higher.
RESTORE_SHARE: Final = 0.1
SHARE_WITH_ZONES: Final = 0.3
#: How often the operator tries to make a backup.
ATTEMPTS: Final = 6
#: The faults of the old cluster that hit the new one again.
AGAIN: Final = (*GROUPS["crash"], *GROUPS["partition"], *GROUPS["pause"], "loss", "late")


def run_with_restore(sim: ServiceCluster, service: Service, work: Coroutine[Any, Any, None]) -> None:
    """Runs ``work``, which runs the ``service``. In some runs, also makes backups, restores them, and checks the new cluster."""
    dice = random.Random(f"backups {sim.seed}")
    if dice.random() >= (SHARE_WITH_ZONES if sim.zones else RESTORE_SHARE):
        sim.run(work)
        return

    async def begin() -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        await asyncio.wait([task], timeout=dice.uniform(0.2, 1) * sim.seconds)
        return task

    task = sim.run(begin())
    acknowledged = {group: service.answers[group].length for group in service.groups}
    backups: list[bytes] = []
    count = dice.choice([2, 4] if sim.zones else [1, 2])
    for _ in range(ATTEMPTS):
        if len(backups) < count and not task.done():
            try:
                backups.append(_backup(sim, dice.choice(sim.cluster.replicas), task))
            except PaxosError:
                service.hits["backups failed"] += 1
            else:
                service.hits["backups"] += 1
            sim.run(asyncio.sleep(0.3))
    sim.run(asyncio.wait_for(task, None))
    if backups:
        _restore(
            sim, service, [*map(io.BytesIO, backups)], acknowledged, dice.choice([3, 6, 9] if sim.zones else [1, 2, 3])
        )


def restore_archive(sim: ServiceCluster, service: Service, archives: Archives) -> None:
    """In some runs, makes a new cluster from a random moment of the archive, and checks it."""
    dice = random.Random(f"restored archive {sim.seed}")
    if dice.random() >= (SHARE_WITH_ZONES if sim.zones else RESTORE_SHARE) or sim.cluster.newest() is None:
        return
    groups = {each.name: each for each in list_archive(sim.archive)[0].groups}
    moment = archives.moment_in(groups[FIRST])
    if moment == 0 or not is_listed(groups[FIRST], moment):
        moment = None
    lengths = dict.fromkeys(service.groups, 0)
    for name in [FIRST] if isinstance(moment, int) else lengths.keys() & groups.keys():
        with suppress(RecoveryRefused), group_in_archive(sim.archive, name, moment) as source:
            results = [each for _, all_ in sim.cluster.histories[source.id, 0][: source.end] for each in all_]
            lengths[name] = max((each.place + 1 for each in entries_in(results, on_disk=sim.on_disk)), default=0)
    # The other tenants may not exist at that moment.
    kept = {name: length for name, length in lengths.items() if length or name == FIRST or moment is None}
    _restore(sim, service, [sim.archive], kept, dice.choice([3, 6, 9] if sim.zones else [1, 2, 3]), moment)
    archives.hits["new clusters"] += 1


def _backup(sim: ServiceCluster, replica: SimReplica, service: asyncio.Task[None]) -> bytes:
    """Makes a partial backup at a node. The simulation runs whenever the backup waits. Raises PaxosError."""
    sim.node(replica.id)  # raises NotAvailable if the node is down
    process = replica.handle
    findings: list[Exception] = []  # the backup would report these errors of the simulation as its own failure

    async def run_until_done(futures: Iterable[Future[Any]]) -> None:
        pause = 0.001
        while replica.handle is process and not service.done() and not any(future.done() for future in futures):
            await asyncio.sleep(pause := min(2 * pause, 0.5))

    def wait(futures: Iterable[Future[Any]]) -> None:
        try:
            sim.run(run_until_done(futures))
        except Exception as error:
            findings.append(error)
        if findings or replica.handle is not process or service.done():
            stream.close()

    with BackupStream(replica.groups, partial=True, timeout=1, wait=wait) as stream:
        try:
            return stream.readall()
        finally:
            if findings:
                raise findings[0]


def _files(directory: Path) -> Disk:
    """Returns the files of a data directory. A simulated disk has no folders."""
    paths = sorted(path for folder in ("log", "checkpoints") for path in (directory / folder).iterdir())
    return [(path.name, path.read_bytes()) for path in paths]


def _restore(
    old: ServiceCluster,
    service: Service,
    backups: Sequence[Any],
    acknowledged: dict[str, int],
    count: int,
    before: Moment | None = None,
) -> None:
    """Restores to ``count`` nodes. ``acknowledged`` has the length of each ledger before the first backup began."""
    with tempfile.TemporaryDirectory(prefix="paxos-sim-") as folder:
        made = restore(
            *backups, before=before, to=Path(folder, "new"), nodes=range(1, count + 1), copy=False, accept_loss=True
        )
        disks = {node: _files(Path(directory)) for node, directory in made.directories.items()}
        with StoppedNode(made.directories[1]) as first:
            release = service.deployments.release_for_restore(StoredGroup(first).classes)
    kept = {group: n for group, n in acknowledged.items() if group in service.groups and group not in made.lost_groups}
    kept |= dict.fromkeys(kept.keys() & made.cut_short if old.zones else (), 0)  # the restore has named these losses
    nodes = max(count, 4)
    schedule = [replace(fault, target=min(fault.target, nodes)) for fault in old.schedule if fault.kind in AGAIN]
    with ServiceCluster(
        old.seed,
        nodes,
        count,
        old.seconds,
        schedule,
        disks,
        on_disk=old.on_disk,
        release=release,
        zones=old.zones and {node: zone for node, zone in old.zones.items() if node <= nodes},
    ) as sim:
        sim.connections.follow(old.connections)  # the backup has the results for the ids of the old clients
        for replica in sim.cluster.replicas:
            replica.set_wall_clock(old.cluster.now - sim.cluster.now)
        try:
            sim.run(_RestoredService(sim, service, kept, count).run())
        except Violation as error:
            raise Violation(f"after a restore to {count} nodes: {error}") from error
    service.hits["restores"] += 1


class _RestoredService(Service):
    """Continues the ``old`` service on the ``count`` nodes of a restore. ``kept`` has the least length of each ledger."""

    def __init__(self, sim: ServiceCluster, old: Service, kept: dict[str, int], count: int) -> None:
        super().__init__(sim, tenants=len(kept) - 1, rate=4, changing=True, leased=False)
        self._old = old
        self._requests = itertools.count(1_000_000)  # the old service has used lower numbers
        self._kept = kept
        self._count = count
        self._began = old.real_time() - sim.cluster.now / SECOND
        self.groups = list(kept)
        self.wanted = {group: old.ever_wanted[group] for group in kept if group != FIRST}

    def real_time(self) -> float:
        return self._began + self._sim.cluster.now / SECOND

    async def run(self) -> None:
        """Checks the restored states. Then the cluster grows to three voters, while clients and faults continue."""
        old_states = [self.state_faults.run(self._old.state_faults.seen)] if self._sim.on_disk else []
        await asyncio.gather(self._end_faults(), self._grow(), self._continue(), *old_states)
        self._calm_since = self._sim.now
        await self.deployments.continue_after_restore(self._old.deployments)  # type: ignore[arg-type]
        await self._check_all()

    async def _grow(self) -> None:
        hits: Counter[str] = Counter()
        operator = SlowOperator(self._sim, range(1, self._count + 1), hits)
        for node in range(self._count + 1, 5):
            await operator.destroy(node)
        for node in range(self._count + 1, 4):
            await operator.add(node)
        if self._count == 3:
            await operator.replace(1, 4)
        self._old.hits.update({f"{what} after a restore": number for what, number in hits.items()})

    async def _continue(self) -> None:
        await asyncio.gather(*map(self._check_restored, self.groups))
        await self._client(1 / self._rate)

    async def _check_restored(self, group: str) -> None:
        """Checks that a group has a beginning of its old history with all acknowledged entries, and a higher epoch."""

        async def read() -> tuple[int, list[Entry]]:
            handle = self._handle(self._any_node(), group)
            return await handle.read(AnyLedger.epoch(), timeout=1), (await handle.read(AnyLedger.state(), timeout=1))[0]

        found = await self.repeat(group, "the first read", read)
        assert found is not None
        (epoch, entries), old = found, self._old.answers[group]
        if epoch <= old.epoch:
            raise Violation(f"group {group!r} had the epoch {old.epoch}, and now has the epoch {epoch}")
        requests = [entry for entry in entries if entry.request]
        length = max(self._kept[group], requests[-1].place + 1 if requests else 0)
        if entries[:length] != old.entries[:length]:
            raise Violation(f"group {group!r} must begin with {old.entries[:length]}, but has {entries}")
        self.answers[group] = Answers(length=length, asked=dict(old.asked))
        await self._repeat_key(group, requests)
        if subscriber := (self._old.subscribers or {}).get(group):
            await self.repeat(
                group, "a subscription", lambda: subscriber.check_restored(self._handle(self._any_node(), group))
            )

    async def _repeat_key(self, group: str, restored: Sequence[Entry]) -> None:
        """Repeats a request with a key from before the backup. ``check`` finds it if it is applied again."""
        sent = self._old.answers[group].with_key
        for request in [entry.request for entry in restored if entry.request in sent][-1:]:
            payload, timer = sent[request]
            await self.repeat(group, request, partial(self._execute, group, request, payload, request, timer))
            self._old.hits["keys repeated after a restore"] += 1
