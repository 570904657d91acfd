"""The disk below the real stores of the workload ``sql``. It has faults, and does background work in simulated time."""

import errno
import os
import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

from paxos.sql.protocol import PAGE_BYTES
from paxos.sql.store_file import StoreFile
from paxos.testing.cluster import SECOND
from paxos.testing.simcluster import SimCluster
from paxos.testing.simfolders import Image, image_of

__all__ = ["SimFile", "StoreDisk"]

SECTOR_BYTES: Final = 512


class _Full(OSError):
    """The only error for which a node may stop applying."""


def _put(content: bytearray, offset: int, data: bytes) -> None:
    content += bytes(max(offset - len(content), 0))
    content[offset : offset + len(data)] = data


class StoreDisk:
    """The disks of all nodes. A fault hits the folder of one store."""

    def __init__(self, sim: SimCluster, seed: int) -> None:
        self.sim, self.dice = sim, random.Random(f"store disk {seed}")
        self.hits: Counter[str] = Counter()
        #: By file: its content at the last sync, and the later writes. A write without data is a truncation.
        self.durable: dict[Path, tuple[bytes, list[tuple[int, bytes]]]] = {}
        self._due: dict[tuple[Path, int], list[str]] = {}  # the fates of the next writes of a process to a folder
        self._full: dict[Path, tuple[float, bool]] = {}  # until when, and whether even overwriting needs room

    def _process(self, folder: Path) -> tuple[Path, int]:
        cluster = self.sim.cluster
        lives = [
            cluster.world.run_number(each.index) for each in cluster.replicas if each.folder.path in folder.parents
        ]
        return folder, lives[0] if lives else -1

    def corrupt(self, folder: Path, dice: random.Random) -> None:
        """Spoils one of the next writes, or sets the store back under its running node."""
        if fate := dice.choice(["lost", "misplaced", "torn", ""]):
            self._due[self._process(folder)] = [fate] + [""] * dice.randrange(dice.choice([3, 20]))
            return
        for path in self.durable.keys() & folder.glob("*.db"):
            path.write_bytes(self.durable[path][0])
            self.hits["running stores set back"] += 1

    def fill(self, folder: Path, dice: random.Random) -> None:
        """Leaves a store no room for a while."""
        self.sim.cluster.tolerate(_Full)
        self._full[folder] = min(self.sim.now + dice.choice([0.1, 0.5, 2]), self.sim.seconds), dice.random() < 0.5

    def fate(self, folder: Path, grows: bool) -> str:
        """Returns what goes wrong with the next write, if anything."""
        until, always = self._full.get(folder, (0, False))
        if until and self.sim.now < until and (grows or always):
            return "refused"
        due = self._due.get(self._process(folder)) if self._due and self.sim.now < self.sim.seconds else None
        return due.pop() if due else ""

    def after_power_loss(self, folder: Path) -> Image:
        """Returns the folder with only some of the writes since the last sync, and some of those torn."""
        image, dice = image_of(folder), self.dice
        for name in [name for name in image if folder / name in self.durable]:
            synced, writes = self.durable[folder / name]
            content, share = bytearray(synced), dice.choice([0, 0.5, 0.5, 0.9])
            for offset, data in writes:
                if dice.random() >= share:
                    self.hits["store writes undone"] += 1
                elif data:
                    _put(content, offset, data if dice.random() < 0.8 else data[: SECTOR_BYTES * dice.randrange(1, 8)])
                else:
                    del content[offset:]
            image[name] = bytes(content)
        return image


class SimFile(StoreFile):
    """A file on that disk. The real file stands for the page cache."""

    direct = False

    def __init__(self, disk: StoreDisk, path: Path, flags: int) -> None:
        super().__init__(path, flags)
        self._disk = disk

    def _note(self, offset: int, data: bytes) -> None:
        self._disk.durable.setdefault(self.path, (b"", []))[1].append((offset, data))

    def write(self, offset: int, data: bytes) -> None:
        disk, end = self._disk, offset + len(data)
        if fate := disk.fate(self.path.parent, end > self.size()):
            disk.hits[f"store writes {fate}"] += 1
            if fate == "refused":
                raise _Full(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self.truncate(max(self.size(), end))
            if fate == "lost":
                return
            if fate == "torn":
                data = data[: disk.dice.randrange(1, len(data))]
            else:
                offset = disk.dice.randrange(0, self.size(), PAGE_BYTES)
        self._note(offset, data)
        super().write(offset, data)

    def truncate(self, size: int) -> None:
        self._disk.hits["stores shrunk"] += size < self.size()
        self._note(size, b"")
        super().truncate(size)

    def sync(self) -> None:
        self._disk.durable[self.path] = self.read(0, self.size()), []

    def in_background(self, step: Callable[[], bool]) -> Callable[[], None]:
        world, more = self._disk.sim.cluster.world, True

        def plan() -> None:
            world.call_at(world.now + int(self._disk.dice.choice([0.001, 0.03, 0.3]) * SECOND), run)

        def run() -> None:
            nonlocal more
            if more := more and step():
                plan()

        def join() -> None:
            nonlocal more
            while more:
                more = step()

        plan()
        return join
