"""Logs of a former cluster, written by the test with the log writer of the library. The test decides what each node
promised, accepted and learned."""

import hashlib
import io
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from frames import CHANGE, chunk, membership, row
from paxos.errors import RecoveryRefused
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, CheckpointWriter
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.snapshot import TABLE_FILE
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import SYSTEM_ID
from paxos.group.system.system_machine import SystemMachine
from paxos.native.log._segments import LogStore
from paxos.native.protocol._codec import checksum
from paxos.offline import Recovery, RecoveryReport

SEGMENT_BYTES = 1 << 16
CLUSTER_TOKEN = (0x1122334455667788, 0x99AABBCCDDEEFF00)
ALPHA = 64
BOOTSTRAP, BOOTSTRAPPED, PROMISE, ACCEPT, LEARN, WATERMARK, BASE = 3, 4, 5, 6, 7, 8, 9
NOOP = (0, 0, b"")
#: (round, node)
Ballot = tuple[int, int]
Data = tuple[int, int, bytes]


def value(text: bytes | str) -> Data:
    """A user's value as an instance holds it."""
    data = text.encode() if isinstance(text, str) else text
    return 1, 1, chunk(1, 1, [data], incarnation_tag=0)


def chain_behind(values: Mapping[int, Data], end: int, chain: int = 0, first: int = 0) -> int:
    """The chain checksum at ``end``."""
    for instance in range(first, end):
        kind, _, data = values[instance]
        chain = checksum(data, checksum(struct.pack("<QII", instance, len(data), kind), chain))
    return chain


def digest(*directories: Path) -> dict[str, str]:
    """The checksum of each file, and when it was changed."""
    return {
        str(file): hashlib.sha256(file.read_bytes()).hexdigest() + str(file.stat().st_mtime_ns)
        for directory in directories
        for file in sorted(directory.rglob("*"))
        if file.is_file()
    }


def flip(file: Path, offset: int) -> None:
    data = bytearray(file.read_bytes())
    data[offset] ^= 4
    file.write_bytes(bytes(data))


def add_system_state(writer: CheckpointWriter) -> None:
    """Adds the system state of a first group that has had no records of the library."""
    with writer.stream(SYSTEM_ID) as stream:
        SystemMachine({}, {}).snapshot(stream)
    GroupTable().snapshot(table := io.BytesIO())
    with writer.stream(SYSTEM_ID, TABLE_FILE) as stream:
        stream.write(table.getvalue())


class OldLog:
    """The log of one node. ``chosen`` holds the chosen values, and all logs of a cluster share it."""

    def __init__(self, path: Path, node: int, chosen: dict[int, Data], segment: int = SEGMENT_BYTES) -> None:
        self.path = path
        self.node = node
        self.values = chosen
        self.store = LogStore(path, node, segment_size=segment, direct=False)
        self.incarnation = (self.store.incarnation_hi, self.store.incarnation_lo)
        self.watermark = 0
        self.chain = 0
        self.incarnations: dict[int, tuple[int, int]] = {}
        self.cluster_token = CLUSTER_TOKEN

    def bootstrap(self, logs: list[OldLog], cluster_token: tuple[int, int] = CLUSTER_TOKEN) -> None:
        self.cluster_token = cluster_token
        self.incarnations = {log.node: log.incarnation for log in logs}
        body = struct.pack("<QQII", *cluster_token, ALPHA, len(logs))
        for node, incarnation in sorted(self.incarnations.items()):
            body += struct.pack("<IIQQ", node, 0, *incarnation)
        self.store.append(BOOTSTRAP, 0, 0, body)
        self.store.append(BOOTSTRAPPED, 0, 0, b"")

    def welcome(self, logs: list[OldLog], told: bytes, cluster_token: tuple[int, int] = CLUSTER_TOKEN) -> None:
        """The node joined later than ``logs``, and received this membership."""
        self.cluster_token = cluster_token
        self.incarnations = {log.node: log.incarnation for log in logs}
        self.store.append(BOOTSTRAP, 0, 0, struct.pack("<QQII", *cluster_token, ALPHA, 0) + told)
        self.store.append(BOOTSTRAPPED, 0, 0, b"")

    def _ballot(self, ballot: Ballot) -> bytes:
        round_, node = ballot
        return struct.pack("<QQQII", round_, *self.incarnations[node], node, 0)

    def _known(self) -> bytes:
        return struct.pack("<QII", self.watermark, self.chain, 0)

    @staticmethod
    def _data(data: Data) -> bytes:
        kind, count, body = data
        return struct.pack("<IIII", len(body), count, kind, 0) + body

    def promise(self, ballot: Ballot) -> None:
        self.store.append(PROMISE, 0, 0, self._ballot(ballot))

    def accept(self, instance: int, ballot: Ballot, data: Data) -> None:
        self.store.append(ACCEPT, 0, instance, self._ballot(ballot) + self._known() + self._data(data))

    def know(self, chosen: int, *, say: bool = True) -> None:
        """The node knows that all instances below ``chosen`` are chosen, and has accepted them. With ``say`` a record
        of its own says so, otherwise the next record does."""
        self.chain = chain_behind(self.values, chosen, self.chain, self.watermark)
        self.watermark = chosen
        if say:
            self.store.append(WATERMARK, 0, 0, self._known())

    def learn(self, data: Data | None = None) -> None:
        """The node fetches the next instance."""
        data = self.values[self.watermark] if data is None else data
        self.store.append(LEARN, 0, self.watermark, self._known() + self._data(data))
        self.chain = chain_behind({self.watermark: data}, self.watermark + 1, self.chain, self.watermark)
        self.watermark += 1

    def _membership(self) -> bytes:
        return membership([row(node, inc=inc) for node, inc in sorted(self.incarnations.items())])

    def base(self, first: int, ballot: Ballot) -> None:
        """The log now begins at ``first``, and a checkpoint holds what is below. So the node knows at least that much
        to be chosen."""
        chain = chain_behind(self.values, first)
        if first > self.watermark:
            self.watermark, self.chain = first, chain
        body = self._ballot(ballot) + struct.pack("<II", chain, 1) + self._membership()
        self.store.append(BASE, 0, first, body)

    def checkpoint(self, instance: int, state: bytes = b"state", told: bytes | None = None) -> Manifest:
        store = CheckpointStore(self.store.files())
        cluster_token = b"".join(part.to_bytes(8, "big") for part in self.cluster_token)
        chain = chain_behind(self.values, instance)
        with store.begin(instance, chain, cluster_token, self._membership() if told is None else told) as writer:
            with writer.stream(0) as stream:
                stream.write(state)
            add_system_state(writer)
            return writer.commit()

    def close(self) -> None:
        """Makes all records durable, and seals them."""
        self.store.flush()
        self.store.append(PROMISE, 0, 0, struct.pack("<QQQII", 1, 0, 0, 0, 0))
        self.store.flush()
        self.store.close()


class Leftovers:
    """A bootstrapped cluster of nodes 1 to ``count``, whose logs the test writes below ``path``. Close it before you read the
    logs."""

    def __init__(self, path: Path, count: int, **options: Any) -> None:
        self.path = path
        self.chosen: dict[int, Data] = {}
        self.logs = {node: OldLog(path / str(node), node, self.chosen, **options) for node in range(1, count + 1)}
        for log in self.logs.values():
            log.bootstrap(list(self.logs.values()))

    def late(self, node: int) -> OldLog:
        """A node with an empty log that is not a member yet."""
        log = self.logs[node] = OldLog(self.path / str(node), node, self.chosen)
        return log

    def rows(self, **roles: int) -> list[bytes]:
        """The rows of a member table. All nodes are voters, except those with a role given here (``_4=2``)."""
        return [row(node, roles.get(f"_{node}", 0), log.incarnation) for node, log in sorted(self.logs.items())]

    def __getitem__(self, node: int) -> OldLog:
        return self.logs[node]

    def choose(self, upto: int, *nodes: int, ballot: Ballot = (1, 1), know: bool = True) -> None:
        """These nodes, or all, accept the next instances up to ``upto``, and know that they are chosen."""
        first = len(self.chosen)
        for instance in range(first, upto):
            self.chosen[instance] = value(f"value {instance}")
            for node in nodes or self.logs:
                self[node].accept(instance, ballot, self.chosen[instance])
        for node in nodes or self.logs:
            if know:
                self[node].know(upto)

    def change(self, data: bytes, *nodes: int) -> None:
        """The next instance holds this membership change. These nodes accept it, and know that it is chosen."""
        instance = len(self.chosen)
        self.chosen[instance] = (CHANGE, 0, data)
        for node in nodes:
            self[node].accept(instance, (1, 1), self.chosen[instance])
            self[node].know(instance + 1)

    def close(self) -> None:
        for log in self.logs.values():
            log.close()

    def dirs(self, *nodes: int) -> list[Path]:
        return [self.path / str(node) for node in nodes]


def analyze(*directories: Path, **options: Any) -> RecoveryReport:
    before = digest(*directories)
    with Recovery(directories, **options) as recovery:
        report = recovery.report
        assert recovery.report.kept == recovery.report.checkpoint + sum(1 for _ in recovery.values())
    assert digest(*directories) == before
    return report


def refused(words: str, *directories: Path, error: type[Exception] = RecoveryRefused, **options: Any) -> None:
    with pytest.raises(error, match=words), Recovery(directories, **options):
        pass


def segment(path: Path, number: int = 1) -> Path:
    return path / "log" / f"{number:016x}.seg"
