"""Loads and faults for the benchmarks of the archive. The functions with a ``node`` run in the process of the node."""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import paxos
from paxos.native.log._log_tail import values_of_run
from paxos.node.archive.archive_format import VOLUME_PACKS, Archive, ArchiveIndex, ClusterArchive, Date, Run, Volume
from paxos.node.archive.stores import FolderStore
from paxos.offline.backups.archive_catalog import Catalog
from paxos.offline.stopped_node import silent

from . import groups

_REQUESTS = {name: getattr(FolderStore, name) for name in ("put", "get", "names", "delete")}
_requested: list[str] = []
_answered: dict[str, list[float]] = {}
_writers: list[asyncio.Task[None]] = []


class Sequence(paxos.Replicated):
    """Keeps the numbers of its writes."""

    numbers: paxos.Table[int, int]
    ballast: bytes = b""  # only what a command stores gets into the log

    @paxos.command
    def add(self, number: int, ballast: bytes) -> None:
        self.numbers[len(self.numbers)] = number
        self.ballast = ballast

    @paxos.query
    def all(self) -> list[int]:
        return [*self.numbers.values()]


def disturb(node: paxos.Node, delay: float = 0.0, away: bool = False) -> None:
    """From now on, each request to the folder is counted, and begins only after ``delay`` seconds."""

    def disturbed(request: Callable[..., object]) -> Callable[..., object]:
        def call(store: FolderStore, name: object, *more: object) -> object:
            _requested.append(str(name))
            time.sleep(delay)
            if away:
                raise paxos.StorageError("the archive is away")
            return request(store, name, *more)

        return call

    for name, request in _REQUESTS.items():
        setattr(FolderStore, name, disturbed(request))


def requests(node: paxos.Node) -> int:
    """Returns the number of requests so far, without the uploads of checkpoints."""
    return sum("/checkpoints/" not in name and "/parts/" not in name for name in _requested)


async def begin_writes(node: paxos.Node, rate: float, size: int) -> None:
    """Begins ``rate`` writes in a second in each group. A writer ends at its first error."""

    async def write(name: str) -> None:
        began, times = time.monotonic(), _answered.setdefault(name, [])
        while True:
            await node.group(name).execute(Sequence.add(len(times), os.urandom(size)))
            times.append(time.monotonic())
            await asyncio.sleep(began + len(times) / rate - times[-1])

    _writers.extend(asyncio.create_task(write(name)) for name in groups.present(node))


async def end_writes(node: paxos.Node) -> dict[str, list[float]]:
    """Returns the times of the answers, by group. Raises the error of a write."""
    for writer in _writers:
        if not writer.cancel():
            writer.result()
    return _answered


async def numbers(node: paxos.Node, name: str) -> list[int]:
    return await node.group(name).read(Sequence.all())


async def caught_up(node: paxos.Node) -> None:
    """Waits until the archive can restore all that is chosen now."""
    backlog = node._runtime.archiver.backlog
    for id_, chosen in {id_: each.chosen() for id_, each in backlog.groups.copy().items()}.items():
        while backlog.of(id_).restorable < chosen:
            await asyncio.sleep(0.02)


async def upload_checkpoint(node: paxos.Node, id_: int) -> tuple[int, int]:
    """Gives the archive a checkpoint of the present state. Returns its instance and its bytes."""
    await caught_up(node)
    archiver = node._runtime.archiver
    least = archiver.backlog.of(id_).end
    archiver._checkpoints.demand(id_)
    while (has := archiver.backlog.of(id_)).checkpoint < least:
        await asyncio.sleep(0.02)
    return has.checkpoint, has.size


class _Unsynced(FolderStore):
    def put(self, name: str, data: bytes) -> None:
        path = Path(self.location, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)


def _split(run: Run, count: int) -> Iterator[Run]:
    values: list[Any] = values_of_run(run.data, run.first, run.first_chain)
    head = (len(run.data) - sum(len(each[2]) for each in values)) // max(len(values), 1)
    at, before = 0, run.first_chain
    for offset in range(0, len(values), count):
        some, first = values[offset : offset + count], run.first + offset
        end, chain = at + sum(head + len(each[2]) for each in some), some[-1][3]
        times = [each[4] for each in some if each[4]] or [0]
        yield Run(run.group, first, first + len(some), before, chain, min(times), times[-1], run.data[at:end])
        at, before = end, chain


def spread(place: Path, rate: int) -> int:
    """Makes new packs, as if ``rate`` instances had come in each second. Returns the number of packs."""
    catalog = Catalog(place, None, silent)
    archive = ClusterArchive(Archive(_Unsynced(place), 7), catalog.archive.id)
    old = {name for spans in catalog.spans.values() for each in spans for name in each.packs()}
    for second, run in enumerate(each for _, whole in catalog.runs(old) for each in _split(whole, rate)):
        if not second % VOLUME_PACKS:
            volume = Volume(0, Date(second * 1000, second * 1000))
        archive.put(*volume.add([run], ArchiveIndex(catalog.cluster_token, second * 1000, rows=catalog.rows)), [run])
    archive.delete(old)
    return second + 1
