"""A key-value service with its state in LMDB, after the sample of PhxPaxos.

A write names the version of the key that it replaces. A hash of the key chooses one of four groups.
It needs ``pip install lmdb``. ``python examples/lmdb_kv.py --demo`` runs it on one node for a moment.

For three nodes, save this as node.toml. Run `paxos run node.toml --node-id 1`, and the same with 2 and 3::

    cluster = { 1 = "127.0.0.1:27343", 2 = "127.0.0.1:27344", 3 = "127.0.0.1:27345" }
    path = "data/{node_id}"
    kinds = { kv = "lmdb_kv:Store" }

Then call the service::

    import paxos
    from lmdb_kv import KeyValue

    with paxos.connect_sync([f"unix:data/{node}.sock" for node in (1, 2, 3)]) as client:
        kv = KeyValue(client)
        value, version = kv.get(b"tea")
        print(kv.put(b"tea", b"green", version))
"""

import errno
import shutil
import struct
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Annotated

import lmdb
from msgspec import DecodeError, Meta, msgpack

import paxos

GROUPS = 4  # fixed for the life of the data
LONGEST_KEY_BYTES = 511  # the limit of LMDB
Key = Annotated[bytes, Meta(min_length=1, max_length=LONGEST_KEY_BYTES)]
PUT = msgpack.Decoder(tuple[Key, bytes | None, int])  # key, value, expected version
ROW = msgpack.Decoder(tuple[bytes | None, int])  # value, version
NO_ROW = msgpack.encode((None, 0))
FORMAT = b"kv1\n"  # begins a snapshot
SIZES = struct.Struct("<II")  # of a key and its row, in a snapshot


@contextmanager
def errors_for_the_node(directory: Path) -> Iterator[None]:
    try:
        yield
    except (lmdb.CorruptedError, lmdb.InvalidError, lmdb.PageNotFoundError) as error:
        raise paxos.CorruptState(str(error)) from error  # the node builds the state again
    except lmdb.Error as error:  # a write that fills the disk is a plain I/O error in LMDB
        if isinstance(error, lmdb.DiskError) or shutil.disk_usage(directory).free < 8 << 20:
            raise OSError(errno.ENOSPC, str(error)) from error  # the node waits for space
        raise


class Store(paxos.StateMachine):
    own_thread = True  # a commit of LMDB waits for the disk

    def validate(self, value: bytes) -> None:
        PUT.decode(value)

    def apply(self, instance: int, value: bytes) -> int | None:
        try:
            key, new, expected = PUT.decode(value)
        except DecodeError:
            return None
        _, version = ROW.decode(self.changes.get(key) or self.read(key))
        if version != expected:
            return None
        self.changes[key] = msgpack.encode((new, version + 1))
        return version + 1

    def read(self, query: bytes) -> bytes:
        if not 0 < len(query) <= LONGEST_KEY_BYTES:
            return NO_ROW
        with errors_for_the_node(self.directory), self.env.begin(self.rows_db) as txn:
            return bytes(txn.get(query, NO_ROW))

    def open_files(self, directory: Path) -> None:
        self.changes: dict[bytes, bytes] = {}  # of the present instance
        self.directory, self.oldest = directory, 0
        self.opened = ExitStack()
        with errors_for_the_node(self.directory):
            # Never use sync=False: a loss of power could then tear a transaction.
            self.env = lmdb.open(str(directory), map_size=1 << 38, max_dbs=2, metasync=False)
            self.opened.callback(self.env.close)
            self.rows_db = self.env.open_db(b"rows")
            self.marks_db = self.env.open_db(b"marks")

    def close_files(self) -> None:
        self.opened.close()

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        with errors_for_the_node(self.directory), self.env.begin(write=True) as txn:
            txn.cursor(self.rows_db).putmulti(self.changes.items())
            marks = txn.cursor(self.marks_db)
            marks.put(instance.to_bytes(8, "big"), mark)
            if oldest != self.oldest:  # seldom
                while marks.first() and int.from_bytes(marks.key(), "big") < oldest:
                    marks.delete()
        self.changes, self.oldest = {}, oldest

    def marks(self) -> list[tuple[int, bytes]]:
        with errors_for_the_node(self.directory), self.env.begin(self.marks_db) as txn:
            return [(int.from_bytes(key, "big"), mark) for key, mark in txn.cursor()]

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], None]:
        pinned = self.env.begin(self.rows_db)  # this transaction sees no later commit

        def write() -> None:  # runs on another thread, while the node applies later instances
            with errors_for_the_node(self.directory), pinned:
                writer.write(FORMAT)
                for key, row in pinned.cursor():
                    writer.write(SIZES.pack(len(key), len(row)) + key + row)

        return write

    def restore(self, reader: paxos.SnapshotReader) -> None:
        if (found := reader.read(len(FORMAT))) != FORMAT:
            raise ValueError(f"the snapshot has the format {found!r}, but this release knows {FORMAT!r}")
        sizes = reader.read(SIZES.size)
        while sizes:  # the folder is empty, and the node discards it if this method does not finish
            with errors_for_the_node(self.directory), self.env.begin(self.rows_db, write=True) as txn:
                bytes_left = 4 << 20  # one sync of gigabytes would hold up the log
                while sizes and bytes_left > 0:
                    key, row = map(reader.read, SIZES.unpack(sizes))
                    txn.put(key, row, append=True)
                    bytes_left -= len(key) + len(row)
                    sizes = reader.read(SIZES.size)


class KeyValue:
    """The calls of the service, at a node or at a client."""

    def __init__(self, node: paxos.SyncNode | paxos.SyncClient) -> None:
        # Another number of groups would hide most keys. So the first caller records its number.
        settings = node.create_group("kv-settings", kind="kv", timeout=60)
        settings.execute(msgpack.encode((b"groups", b"%d" % GROUPS, 0)))
        recorded, _ = ROW.decode(settings.read(b"groups", timeout=30))
        if recorded != b"%d" % GROUPS:
            raise ValueError(f"GROUPS is {GROUPS}, but the cluster has recorded {recorded!r}")
        self.groups = [node.create_group(f"kv-{number}", kind="kv", timeout=60) for number in range(GROUPS)]

    def group_of(self, key: bytes) -> paxos.SyncGroup:
        return self.groups[zlib.crc32(key) % GROUPS]  # hash() differs between processes

    def get(self, key: bytes) -> tuple[bytes | None, int]:
        """Returns the value and its version. A new key has the version 0."""
        return ROW.decode(self.group_of(key).read(key, timeout=30))

    def put(self, key: bytes, value: bytes | None, version: int) -> int | None:
        """Returns the new version, or None if the key has another version. The value None deletes."""
        new: int | None = self.group_of(key).execute(msgpack.encode((key, value, version)))
        return new


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as data,
        paxos.SyncNode.open(data, node_id=1, cluster={1: "127.0.0.1:27341"}, kinds={"kv": Store}) as node,
    ):
        kv = KeyValue(node)
        print("a new key:", kv.put(b"tea", b"green", 0))
        print("an old version:", kv.put(b"tea", b"black", 0))
        print("the value and its version:", kv.get(b"tea"))
