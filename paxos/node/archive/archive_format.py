"""The objects of an archive: their names, their bytes, and their encryption; see docs/internals/checkpoint-format.md.

An *archive* is the continuous backup of a cluster for point-in-time recovery, like PostgreSQL's WAL archive with its base
backups. archiver.py writes it, and offline/backups reads it. No object is ever changed. Each has a *head*, which can be read
alone, and may have a *body*. The objects of a cluster are in a folder that is named after its id:

    identities/...           the cluster token, and a random number by which nodes notice that they share this archive
    values/<volume>/<n>      a *pack*: the chosen values of all groups from about one second, as a list of :class:`Run`
    checkpoints/<Saved>      the last piece of a checkpoint. It is written last, so it marks the upload as complete
    parts/<Saved>/<n>        the earlier pieces of that checkpoint
    kinds/...                which state machines are typed, so that a restore knows which logs have write sets
    expired/...              a :class:`Notice` of the objects that pruning will delete

The consecutive packs of one process form a *volume*. The head of a pack indexes that pack, and every 32nd head indexes the whole
volume so far. So a reader finds the values of one group with few requests. A *chain checksum* covers all values of a group up to
an instance, so it shows whether a run continues a checkpoint or another run. The *window* is the retention period.
"""

import hashlib
import io
import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec
import zstandard

from paxos import old_formats
from paxos.config import ArchiveUrl, read_credential
from paxos.errors import ConfigError, CorruptBackup, StorageError
from paxos.group.backups.backup_format import FRAME, VERSION, BackupReader, Framer
from paxos.group.system.group_table import GroupRow
from paxos.group.system.skip_list import ValueId
from paxos.native.log.disk_formats import check_version
from paxos.node.archive.stores import ObjectStore, in_parallel, open_store

#: The ids of the state machines of each typed kind. They never change, and a replay needs nothing else.
TypedKinds = dict[str, tuple[int, ...]]

MAGIC: Final = b"PXARCHIV"
#: The number of packs in a full volume. Every ``PACKS_PER_INDEX``-th pack contains the index of the volume so far.
VOLUME_PACKS, PACKS_PER_INDEX = 512, 32
#: The maximum size of an object in bytes, compressed or not.
LARGEST_OBJECT_BYTES: Final = 1 << 29
#: The first request for a head asks for this many bytes.
USUAL_HEAD_BYTES: Final = 1 << 16
#: The floor (see ``Notice.floors``) of a group that was dropped before the retention window began.
GONE: Final = 1 << 62
_NONCE_BYTES: Final = 12
# The name of an identity or kinds object starts with this many digits that identify the content. The upload time follows.
_CONTENT_DIGITS: Final = 24
_HEAD_OFFSET: Final = len(MAGIC) + 2


class UnknownArchiveFormat(StorageError):
    """An object has a format that this build does not read. The other clusters of the archive may be readable."""


class Date(NamedTuple):
    """A time in ms, read from two clocks. An object counts as old only if it is old by both clocks (rule 76)."""

    steady: int = 0
    """The time for which nodes have run with this archive. A node that is behind the others jumps to their time."""
    wall: int = 0

    def since(self, earlier: Date) -> float:
        """Returns the seconds since ``earlier``, by the clock that has advanced less."""
        return min(self.steady - earlier.steady, self.wall - earlier.wall) / 1000


class Run(NamedTuple):
    """The instances ``first`` to ``end - 1`` of a group, with the chain checksums before and after them."""

    group: int
    first: int
    end: int
    first_chain: int
    chain: int
    earliest: int
    latest: int
    """The lowest and the last timestamp of the run in ns; 0: no timestamps. ``reset_time`` can make timestamps decrease."""
    data: bytes


class Span(msgspec.Struct, array_like=True, gc=False):
    """Describes consecutive runs in one volume."""

    first: int
    end: int
    chain: int
    earliest: int
    latest: int
    size: int
    packs: bytes
    """A number whose bit n is set if pack n has one of the runs."""

    def extend(self, later: Span) -> None:
        """Appends the span that begins where this one ends."""
        self.end, self.chain = later.end, later.chain
        self.size += later.size
        if later.latest:  # a time of 0 means that the span has no timestamps
            self.earliest = min(self.earliest, later.earliest) if self.earliest else later.earliest
            self.latest = later.latest
        self.packs = _bitmap(int.from_bytes(self.packs) | int.from_bytes(later.packs))

    def numbers(self) -> list[int]:
        """Returns the numbers of the packs that hold this span."""
        bits = int.from_bytes(self.packs)
        return [number for number in range(bits.bit_length()) if bits >> number & 1]


def _bitmap(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8)


class ArchiveIndex(msgspec.Struct, omit_defaults=True):
    """The head of a pack or a checkpoint. The keys are ids of groups."""

    cluster_token: str = ""
    steady: int = 0
    """The ``Date.steady`` of the upload."""
    spans: dict[int, list[Span]] = {}
    copy: bool = False
    """Whether the cluster is a copy of another one. Set only in heads that include the first group."""
    rows: dict[int, GroupRow] = {}
    """The entries of these groups in the cluster's table of groups."""
    skips: dict[int, list[tuple[ValueId, int]]] = {}
    """The skipped values, each with the instance of its decision."""
    reached: dict[int, int] = {}
    """Chosen watermarks of groups that the uploader does not hold. ``GONE``: the group is dropped."""
    nodes: list[int] = []
    """The nodes that are known to use this archive. It gets no writes of a group that has left all of them."""

    def add(self, later: ArchiveIndex) -> None:
        """Adds the index of a later pack."""
        self.cluster_token, self.steady = later.cluster_token, later.steady
        self.copy |= later.copy
        self.rows |= later.rows
        self.skips |= later.skips
        self.reached |= later.reached
        self.nodes = later.nodes
        for group, spans in later.spans.items():
            known = self.spans.setdefault(group, [])
            for span in spans:
                if known and known[-1].end == span.first:
                    known[-1].extend(span)
                else:
                    known.append(msgspec.structs.replace(span))


class Volume:
    """Gives the packs of a volume their names and heads."""

    def __init__(self, unique: int, begun: Date) -> None:
        self._name = f"{begun.wall:012x}-{unique:016x}"
        self._index = ArchiveIndex()
        self.begun = begun
        self.packs = self.size = 0

    def add(self, runs: Iterable[Run], head: ArchiveIndex) -> tuple[str, ArchiveIndex]:
        """Returns the name and the head of the next pack. The argument ``head`` is complete except for its spans."""
        self.packs += 1
        for run in runs:
            size = len(run.data)
            packs = _bitmap(1 << self.packs)
            span = Span(run.first, run.end, run.chain, run.earliest, run.latest, size, packs)
            head.spans.setdefault(run.group, []).append(span)
            self.size += size
        # The head leaves out what the earlier packs of this volume have said already.
        head.rows = {id_: row for id_, row in head.rows.items() if row != self._index.rows.get(id_)}
        head.reached = {id_: end for id_, end in head.reached.items() if end > self._index.reached.get(id_, 0)}
        self._index.add(head)
        has_whole_index = self.packs % PACKS_PER_INDEX == 0
        return pack_name(self._name, self.packs), self._index if has_whole_index else head


def pack_name(volume: str, number: int) -> str:
    return f"values/{volume}/{number:04x}"


class Saved(NamedTuple):
    """A checkpoint in the archive. Its name encodes all fields, so a reader can choose a checkpoint from a listing alone."""

    group: int
    instance: int
    chain: int
    version: int
    time: int
    """The version in force, and the time of the last timestamp in ns."""
    size: int
    steady: int
    wall: int
    """The :class:`Date` at which the upload began."""
    unique: int

    @property
    def name(self) -> str:
        return "-".join([f"{number:x}" for number in self])

    @property
    def date(self) -> Date:
        return Date(self.steady, self.wall)


class Notice(msgspec.Struct, frozen=True):
    """Names the expired objects. Readers ignore them at once, and a node deletes them later. The keys are ids of groups."""

    date: Date = Date()
    floors: dict[int, int] = {}
    """The instance of the oldest checkpoint that is retained, or ``GONE``."""
    dropped: dict[int, Date] = {}
    """When a node first noticed that the group was dropped."""


class Archive:
    """A store, with its retention in days and its encryption key. It may have the objects of several clusters."""

    def __init__(self, store: ObjectStore, days: float, key: str | None = None) -> None:
        self.store = store
        self.window = days * 86400
        self.cipher = None if key is None else _Cipher(key)

    @classmethod
    def at(cls, url: str | os.PathLike[str] | Archive, *, patient: bool = True) -> Archive:
        """Returns the archive with this URL, without contacting the store; see :func:`open_store`. Raises ConfigError."""
        if isinstance(url, Archive):
            return url
        parsed = ArchiveUrl.parse(url)
        return cls(open_store(parsed, patient=patient), parsed.days, parsed.key)

    def clusters(self) -> list[str]:
        """Returns the ids of the clusters, the oldest first. A bucket with versions also lists prefixes without objects."""
        listed = [ClusterArchive(self, name) for name in self.store.names("") if re.fullmatch("[0-9a-f]{16}", name)]
        return [each.id for each in listed if each.has_objects()]


class _Cipher:
    """AES-256-GCM. The object's name is authenticated too, so one object cannot be substituted for another."""

    def __init__(self, file: str) -> None:
        try:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ImportError as error:
            raise ConfigError(
                "an archive with a key needs the package cryptography: install the extra `archive`"
            ) from error
        text = read_credential(file, "the key of the archive").strip()
        if not re.fullmatch(b"[0-9a-fA-F]{64}", text):
            raise ConfigError(f"{file} must have 64 hexadecimal digits: make a key with `paxos certs --secret FILE`")
        self._aes, self._invalid = AESGCM(bytes.fromhex(text.decode())), InvalidTag

    def encrypt(self, data: bytes, name: str) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._aes.encrypt(nonce, data, name.encode())

    def decrypt(self, data: bytes, name: str) -> bytes:
        try:
            return self._aes.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], name.encode())
        except self._invalid:
            raise ValueError("it was encrypted with another key, or somebody has changed it") from None


class ClusterArchive:
    """Accesses only the objects of the cluster ``id_``. The methods block, and are thread-safe.

    They raise CorruptBackup if an object is corrupt or missing, and StorageError if the store fails.
    """

    def __init__(self, archive: Archive, id_: str, undeleted: list[str] | None = None) -> None:
        self.store, self.window, self._cipher, self.id = archive.store, archive.window, archive.cipher, id_
        self._undeleted = undeleted

    # -- any object

    def put(self, name: str, head: object, body: object = None) -> None:
        """Writes an object. Never reuse a name for different content, because the store may overwrite the old object."""
        name = f"{self.id}/{name}"
        parts = [MAGIC + bytes([VERSION, self._cipher is not None])]
        framer = Framer(parts[0] + name.encode())
        for number, record in enumerate([head] if body is None else [head, body]):
            data = zstandard.ZstdCompressor(level=1).compress(msgspec.msgpack.encode(record))
            if self._cipher is not None:
                data = self._cipher.encrypt(data, f"{name} {number}")
            parts += framer.frame(data), data
        self.store.put(name, b"".join(parts))

    def head[T](self, name: str, cls: type[T]) -> T | None:
        """Returns the head of an object, or None if the object does not exist."""
        data = self.store.get(f"{self.id}/{name}", USUAL_HEAD_BYTES)
        if data is not None and len(data) == USUAL_HEAD_BYTES:  # the head may be longer
            size = _HEAD_OFFSET + FRAME.size + FRAME.unpack_from(data, _HEAD_OFFSET)[0]
            if size > len(data):
                data = self.store.get(f"{self.id}/{name}", min(size, LARGEST_OBJECT_BYTES))
        return None if data is None else self._decode(name, data, 0, cls)

    def body[T](self, name: str, cls: type[T]) -> T:
        """Verifies a whole object, and returns its body."""
        if (data := self.store.get(f"{self.id}/{name}", LARGEST_OBJECT_BYTES)) is None:
            raise self.corruption_error(name, "it is missing")
        return self._decode(name, data, 1, cls)

    def _decode[T](self, name: str, data: bytes, number: int, cls: type[T]) -> T:
        """Verifies and decodes one record of an object. ``number`` is 0 for the head, and 1 for the body."""
        stream = io.BytesIO(data)
        full = f"{self.id}/{name}"
        framer = Framer(stream.read(_HEAD_OFFSET) + full.encode())
        for _ in range(number + 1):
            frame = stream.read(FRAME.size)
            record = stream.read(int.from_bytes(frame[:4], "little"))
            if framer.frame(record) != frame:
                raise self.corruption_error(name, "its checksum is wrong")
        version, encrypted = data[len(MAGIC) : _HEAD_OFFSET]
        check_version(
            f"{self.store.location}/{full}", version, old_formats.OLDEST_BACKUP_VERSION, VERSION, UnknownArchiveFormat
        )
        if encrypted != (self._cipher is not None):
            advice = "encrypted: add ?key=FILE to its URL" if encrypted else "not encrypted: a key needs a new location"
            # A node with the wrong URL may have started together with the others. Its identity object holds no data.
            odd = f". If the other URL fails as well, delete {full}" if name.startswith("identities/") else ""
            raise StorageError(f"the archive {self.store.location} is {advice}{odd}")
        try:
            if self._cipher is not None:
                record = self._cipher.decrypt(record, f"{full} {number}")
            if not 0 <= zstandard.frame_content_size(record) <= LARGEST_OBJECT_BYTES:
                raise ValueError("it is too large")
            record = zstandard.ZstdDecompressor().decompress(record)
            if cls is ArchiveIndex:
                record = old_formats.archive_index(version, record)
            return msgspec.msgpack.decode(record, type=cls)
        except (ValueError, RecursionError, zstandard.ZstdError, msgspec.MsgspecError) as error:
            raise self.corruption_error(name, str(error)) from error

    def corruption_error(self, name: str, why: str) -> CorruptBackup:
        return CorruptBackup(f"{self.store.location}/{self.id}/{name} cannot be used: {why}")

    def names(self, folder: str, pattern: str = "[0-9a-f]{4,}") -> list[str]:
        """Returns the names in a folder, ignoring unrelated files that do not match ``pattern``."""
        return [name for name in self.store.names(f"{self.id}/{folder}") if re.fullmatch(pattern, name)]

    def has_objects(self) -> bool:
        """Returns whether any object is left. A listed name in ``values`` or ``parts`` is a prefix, which may be empty."""
        names = partial(self.names, pattern="[0-9a-f-]{4,}")
        prefixes = (f"{folder}/{name}" for folder in ("values", "parts") for name in names(folder))
        return any(map(names, ("identities", "kinds", "expired", "checkpoints"))) or any(
            in_parallel(self.store, names, prefixes)
        )

    def delete(self, names: Iterable[str]) -> None:
        """Appends failures to ``undeleted``, if given, instead of raising them: a locked object must not stop an audit."""
        try:
            self.store.delete([f"{self.id}/{name}" for name in names])
        except StorageError as error:
            if self._undeleted is None:
                raise
            self._undeleted.append(str(error))

    def _heads[T](self, folder: str, cls: type[T], corruption: list[str]) -> dict[str, T]:
        names = [f"{folder}/{name}" for name in self.names(folder)]
        heads = in_parallel(self.store, lambda name: self.sound_head(name, cls, corruption), names)
        return {name: head for name, head in zip(names, heads, strict=True) if head is not None}

    def sound_head[T](self, name: str, cls: type[T], corruption: list[str]) -> T | None:
        """Like :meth:`head`, but for a corrupt object it adds the error to ``corruption`` and returns None."""
        try:
            return self.head(name, cls)
        except CorruptBackup as error:
            corruption.append(str(error))
            return None

    # -- the kinds of objects

    def identities(self, corruption: list[str] | None = None) -> dict[int, str]:
        """Maps each number that identifies this archive to its cluster token.

        Raises if an object is corrupt, unless ``corruption`` is given.
        """
        errors = [] if corruption is None else corruption
        found = {
            number: cluster_token
            for cluster_token, number in self._heads("identities", tuple[str, int], errors).values()
        }
        if errors and corruption is None:
            raise CorruptBackup(f"{errors[0]}. Unless the key is wrong, delete this object. A node replaces it")
        if len({*found.values()}) > 1:
            raise self.corruption_error("identities", "it names several clusters. Give each of them a new location")
        return found

    def claim(self, cluster_token: str, unique: int, now: Date) -> list[int]:
        """Returns the sorted numbers that identify the archive.

        A new archive gets the number ``unique``, and the numbers of other nodes that claim it at the same time.
        """
        if not (found := self.identities()):
            self.put(f"identities/{unique:0{_CONTENT_DIGITS}x}{now.wall:012x}", (cluster_token, unique))
            found = self.identities()
        if cluster_token not in found.values():
            raise self.corruption_error("identities", "it does not name this cluster. Give this cluster a new location")
        return sorted(found)

    def put_typed_kinds(self, kinds: TypedKinds, now: Date) -> None:
        content = hashlib.sha256(msgspec.msgpack.encode(kinds, order="sorted")).hexdigest()[:_CONTENT_DIGITS]
        self.put(f"kinds/{content}{now.wall:012x}", kinds)

    def renew_descriptions(self, now: Date) -> None:
        """Re-uploads identities and kinds older than the window. Uses the wall clock, as a bucket's lifecycle rules do."""
        for folder in "identities", "kinds":
            heads = self._heads(folder, object, [])
            # A name identifies the content up to this position, and then has the upload time. Copies differ only in that time.
            time_at = len(f"{folder}/") + _CONTENT_DIGITS
            for content, copies in groupby(heads, itemgetter(slice(time_at))):
                ages = {name: (now.wall - int(name[time_at:] or "0", 16)) / 1000 for name in copies}
                if not any(0 <= age <= self.window for age in ages.values()):
                    self.put(f"{content}{now.wall:012x}", heads[max(ages)])
                # Keep one old copy, because a restore may have listed the folder before the new copy was written.
                self.delete([name for name, age in ages.items() if age > self.window][:-1])

    def typed_kinds(self, corruption: list[str]) -> TypedKinds:
        """Returns the kinds whose logs have write sets."""
        return {
            kind: ids for each in self._heads("kinds", TypedKinds, corruption).values() for kind, ids in each.items()
        }

    def notices(self, corruption: list[str]) -> dict[str, Notice]:
        """Returns the notices by name, the oldest first."""
        return self._heads("expired", Notice, corruption)

    def checkpoints(self, folder: str = "checkpoints") -> list[Saved]:
        """Returns the complete checkpoints, by group and instance. The folder ``parts`` also has unfinished ones."""
        names = self.names(folder, "-".join(["[0-9a-f]{1,16}"] * len(Saved._fields)))
        return sorted([Saved(*[int(number, 16) for number in name.split("-")]) for name in names])

    def checkpoint(self, saved: Saved, progress: Callable[[str, int, int], object] | None = None) -> BackupReader:
        """Returns the reader of a checkpoint, which is a backup of one group."""
        count, last = self.body(f"checkpoints/{saved.name}", tuple[int, bytes])

        def parts() -> Iterator[bytes]:
            yield from in_parallel(self.store, lambda n: self.body(f"parts/{saved.name}/{n:04x}", bytes), range(count))
            yield last

        part, rest = io.BytesIO(), parts()

        def read(size: int) -> bytes:
            nonlocal part
            if data := part.read(size):
                return data
            part = io.BytesIO(next(rest, b""))
            return part.read(size)

        return BackupReader(read, f"{self.store.location}/{self.id}/checkpoints/{saved.name}", progress, saved.group)

    def volumes(self, corruption: list[str]) -> Iterator[tuple[str, ArchiveIndex]]:
        """Yields the name and the index of each volume."""
        names = self.names("values", "[0-9a-f]{12,}-[0-9a-f]{16}")
        return zip(names, in_parallel(self.store, lambda name: self._index(name, corruption), names), strict=True)

    def _index(self, volume: str, corruption: list[str]) -> ArchiveIndex:
        """Returns the index of a volume: the last readable head that has a whole index, plus the heads of the later packs."""

        def head(number: int) -> ArchiveIndex | None:
            return self.sound_head(pack_name(volume, number), ArchiveIndex, corruption)

        if (index := head(VOLUME_PACKS)) is not None:
            return index  # the volume is full
        numbers = [int(name, 16) for name in self.names(f"values/{volume}")]
        later = []
        while numbers and index is None:
            number = numbers.pop()
            if number % PACKS_PER_INDEX != 0:
                later.append(number)
            elif number != VOLUME_PACKS:  # that one was tried above
                index = head(number)
        if index is None:
            index = ArchiveIndex()
        for each in filter(None, in_parallel(self.store, head, reversed(later))):
            index.add(each)
        return index
