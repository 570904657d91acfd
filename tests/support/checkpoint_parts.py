"""Checkpoints for tests: writes known contents and checks that they can be read back."""

import errno
import random
from collections.abc import Container, Mapping
from functools import partial
from typing import Any

from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import Manifest
from paxos.native.log._python_files import Files

CLUSTER_TOKEN = bytes(range(16))
MEMBERSHIP = b"members"
MIB = 1 << 20

#: The contents of a checkpoint: bytes by state machine and path. The path "" stands for the stream.
Content = Mapping[tuple[int, str], bytes]


def noise(seed: int, size: int) -> bytes:
    """Bytes that cannot be compressed."""
    return random.Random(seed).randbytes(size)


def words(count: int) -> bytes:
    """Bytes that can be compressed."""
    return b"".join(b"account %d has %d\n" % (i, i * 7919 % 100003) for i in range(count))


SMALL: Content = {(1, ""): noise(1, 300), (2, ""): words(40), (2, "file"): b"", (2, "other"): noise(2, 100)}
LARGE: Content = {(1, ""): noise(3, MIB + 5000), (7, "table"): words(200), (7, "empty"): b""}


def write(store: CheckpointStore, instance: int, content: Content) -> Manifest:
    """Makes a checkpoint."""
    with store.begin(instance, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer:
        for (machine, path), data in content.items():
            with writer.stream(machine, path) as stream:
                stream.write(data)
        return writer.commit()


def read(store: CheckpointStore, manifest: Manifest) -> Content:
    """The contents of a checkpoint."""
    content = {}
    for entry in manifest.entries:
        with store.open_stream(manifest, entry.machine, entry.path) as stream:
            content[entry.machine, entry.path] = stream.read()
    return content


def check(store: CheckpointStore, manifest: Manifest, content: Content) -> None:
    """Checks that the checkpoint is intact and holds these contents."""
    store.verify(manifest)
    assert (manifest.chain, manifest.cluster_token, manifest.membership) == (77, CLUSTER_TOKEN, MEMBERSHIP)
    assert read(store, manifest) == content


def kinds(files: Files, instance: int) -> list[str]:
    """The kinds of files of one checkpoint, sorted: their names without the instance."""
    return sorted(name[16:] for name in files.names() if name.startswith(f"{instance:016x}"))


class FailingFiles:
    """Wraps ``files``. The calls with the numbers in ``failing`` raise an OSError, and have no effect."""

    def __init__(self, files: Files, failing: Container[int]) -> None:
        self._files = files
        self.failing = failing
        self.calls = 0
        #: The names that a loss of power would not take away.
        self.durable: list[str] = []

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    def _call(self, method: str, *args: object, **options: object) -> object:
        self.calls += 1
        if self.calls - 1 in self.failing:
            raise OSError(errno.ENOSPC, f"{method} has failed")
        if method == "sync_directory":
            self.durable = self._files.names()
        return getattr(self._files, method)(*args, **options)
