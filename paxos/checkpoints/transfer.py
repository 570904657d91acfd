"""Transfers a checkpoint from one node to another. Defines the messages, and implements the sender and the receiver.

The receiver controls the transfer:

1. It asks all other nodes for their newest checkpoint (ASK, HAVE), and chooses one node as the source.
2. It fetches the manifest in parts, one after the other.
3. It fetches the pieces, several at once. It compares the checksum of each piece with the manifest.

Any message may be lost, so the receiver repeats its requests. If the source stops answering, the receiver chooses
another source. The receiver does not request pieces that are already on its disk. So an interrupted transfer continues
where it stopped, also after a restart.

Messages (little-endian): type u8, then

    ASK       number u32, needed u64 (lowest instance of a useful checkpoint); sent to all nodes
    HAVE      number u32, master u8, chosen u64, first_kept u64, instance u64 (0: no checkpoint)
    MANIFEST? instance u64, part u32
    MANIFEST  instance u64, part u32, total u32 (0: no such checkpoint), crc u32, bytes
    PIECE?    instance u64, entry u32, piece u32
    PIECE     instance u64, entry u32, piece u32, bytes (empty: no such checkpoint)
"""

from __future__ import annotations

import logging
import struct
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Protocol

from paxos.checkpoints.checkpoint import CheckpointReceiver, CheckpointStore
from paxos.checkpoints.manifest import MAX_MANIFEST, PIECE, Manifest, crc_of
from paxos.errors import DamagedCheckpoint, StorageError
from paxos.tasks.background import Background, Serial

__all__ = ["Fetch", "Server", "pack_offer"]

logger = logging.getLogger("paxos")

ASK, HAVE, WANT_MANIFEST, MANIFEST, WANT_PIECE, PIECE_OF = 1, 2, 3, 4, 5, 6
_ASK: Final = struct.Struct("<BIQ")
_HAVE: Final = struct.Struct("<BIBQQQ")
_WANT_PART: Final = struct.Struct("<BQI")
_PART: Final = struct.Struct("<BQIII")
_PIECE: Final = struct.Struct("<BQII")

#: Size of the parts of a manifest in bytes. The last part may be shorter. A part and its header must fit into one
#: message between two nodes (at most PEER_MESSAGE_MAX bytes).
PART: Final = 1 << 20
#: Largest number of pieces that the receiver fetches at the same time.
WINDOW: Final = 8
#: Seconds for which a node waits for answers to ASK.
ANSWERS_WITHIN: Final = 0.5
#: Seconds until the receiver repeats the request for a part or a piece.
AGAIN_AFTER: Final = 2.0
#: If the source sends no data for this number of seconds, the receiver looks for another source.
SOURCE_LOST_AFTER: Final = 6.0
#: Seconds for which a source keeps a checkpoint after the last request for its data.
UNDER_WAY: Final = 20.0
SECOND: Final = 1_000_000_000


class Offer(NamedTuple):
    """The newest checkpoint of a node, from its answer to ASK. The greatest offer is the best one."""

    instance: int
    follower: bool
    """Whether the node is not the master. A busy master delays all nodes."""
    node: int


def pack_offer(number: int, master: bool, chosen: int, first_kept: int, instance: int) -> bytes:
    """Encodes the answer to ASK."""
    return _HAVE.pack(HAVE, number, master, chosen, first_kept, instance)


class Carrier(Protocol):
    """Sends messages to the Python code of another node. A message may be lost."""

    def send(self, node: int, data: bytes) -> object: ...


class Server:
    """The sender: answers the requests of nodes that fetch a checkpoint."""

    def __init__(
        self,
        carrier: Carrier,
        background: Background,
        store: CheckpointStore,
        now: Callable[[], int],
        spoiled: Callable[[int, str], object],
    ) -> None:
        self._carrier = carrier
        self._background = background
        self._store = store
        self._now = now
        self._spoiled = spoiled
        self._asked_for: dict[int, int] = {}  # time of the last request for each checkpoint, by instance
        self._manifests: dict[int, Manifest] = {}
        # Encoded manifests that other nodes have requested, by instance. The bytes take far less memory than a Manifest
        # object, so they are kept.
        self._encoded: dict[int, bytes] = {}
        self._encoding: set[int] = set()
        self._withdrawn = False
        self._busy = 0

    def offer(self, manifest: Manifest) -> None:
        """Offers a checkpoint to other nodes. The checkpoint must be durable and verified."""
        if not self._withdrawn:
            self.forget(manifest.instance)
            self._manifests[manifest.instance] = manifest

    def forget(self, instance: int) -> None:
        """Stops offering a checkpoint, because it was removed or is damaged."""
        self._manifests.pop(instance, None)
        self._encoded.pop(instance, None)

    def under_way(self, now: int) -> list[int]:
        """Returns the instances of the checkpoints that other nodes are fetching now."""
        self._asked_for = {
            i: at for i, at in self._asked_for.items() if now - at < UNDER_WAY * SECOND and i in self._manifests
        }
        return sorted(self._asked_for)

    def close(self) -> None:
        """Stops reporting damaged checkpoints."""
        self._spoiled = lambda instance, why: None

    def withdraw(self) -> None:
        """Stops offering checkpoints forever. Later calls of ``offer`` have no effect."""
        self._manifests.clear()
        self._encoded.clear()
        self._withdrawn = True

    @property
    def newest(self) -> int:
        """The instance of the newest checkpoint that this node offers, or 0 if it offers none."""
        return max(self._manifests, default=0)

    @property
    def best(self) -> Manifest | None:
        """The manifest of the newest checkpoint that this node offers, or None."""
        return self._manifests.get(self.newest)

    def answer(self, node: int, data: bytes, have: Callable[[int, int], bytes]) -> None:
        """Answers a request of another node. ``have(number, needed)`` must return the answer to ASK."""
        if data[0] == ASK and len(data) == _ASK.size:
            self._carrier.send(node, have(*_ASK.unpack(data)[1:]))
        elif data[0] == WANT_MANIFEST and len(data) == _WANT_PART.size:
            self._send_part(node, *_WANT_PART.unpack(data)[1:])
        elif data[0] == WANT_PIECE and len(data) == _PIECE.size:
            self._send_piece(node, *_PIECE.unpack(data)[1:])

    def _send_part(self, node: int, instance: int, part: int) -> None:
        manifest = self._manifests.get(instance)
        if manifest is None:
            self._carrier.send(node, _PART.pack(MANIFEST, instance, part, 0, 0))
            return
        self._asked_for[instance] = self._now()
        encoded = self._encoded.get(instance)
        if encoded is not None:
            data = encoded[part * PART : (part + 1) * PART]
            self._carrier.send(node, _PART.pack(MANIFEST, instance, part, len(encoded), crc_of(encoded)) + data)
            return
        if instance in self._encoding:
            return  # the other node will repeat its request

        def done(encoded: bytes | None, error: BaseException | None) -> None:
            self._encoding.discard(instance)
            if self._manifests.get(instance) is not manifest:
                return  # the checkpoint was removed or replaced meanwhile; the other node will repeat its request
            if encoded is None:
                logger.error("the manifest of the checkpoint of instance %d cannot be sent: %s", instance, error)
                self._carrier.send(node, _PART.pack(MANIFEST, instance, part, 0, 0))
                return
            self._encoded[instance] = encoded
            self._send_part(node, instance, part)

        # The manifest is encoded in the background, because this takes seconds for a hundred thousand files.
        self._encoding.add(instance)
        self._background.run(manifest.encode, done)

    def _send_piece(self, node: int, instance: int, entry: int, piece: int) -> None:
        manifest = self._manifests.get(instance)
        if manifest is None or entry >= len(manifest.entries) or piece >= len(manifest.entries[entry].pieces):
            self._carrier.send(node, _PIECE.pack(PIECE_OF, instance, entry, piece))
            return
        self._asked_for[instance] = self._now()
        if self._busy >= 2 * WINDOW:
            return  # too many pieces are being read now; the other node will repeat its request

        def done(data: bytes | None, error: BaseException | None) -> None:
            self._busy -= 1
            if isinstance(error, DamagedCheckpoint):
                self._spoiled(instance, str(error))
            elif error is not None:
                logger.error("a piece of the checkpoint of instance %d cannot be read: %s", instance, error)
            self._carrier.send(node, _PIECE.pack(PIECE_OF, instance, entry, piece) + (data or b""))

        self._busy += 1
        # An older checkpoint is still offered while it is being removed. The newest one must be there.
        read = self._store.piece if instance == self.newest else self._store.piece_unless_removed
        self._background.run(lambda: read(manifest, entry, piece), done)


def _closed(_: None, error: BaseException | None) -> None:
    if error is not None:
        logger.error("the files of a transfer could not be closed: %s", error)


class _Parts:
    """A manifest that is being fetched, one part after the other. Few manifests have more than one part."""

    def __init__(self, instance: int) -> None:
        self._instance = instance
        self._total = self._crc = 0  # size and checksum of the manifest, from the first message
        self._data = bytearray()
        #: The number of the next part.
        self.next = 0

    @property
    def whole(self) -> bool:
        """Whether all parts have arrived."""
        return self.next > 0 and len(self._data) == self._total

    def take(self, total: int, crc: int, data: bytes) -> str | None:
        """Adds the next part. Returns None, or what is wrong with the part."""
        if not total:
            return "it no longer has this checkpoint"
        if total > MAX_MANIFEST:
            return f"it announces a manifest of {total} bytes; the limit is {MAX_MANIFEST} (MAX_MANIFEST)"
        if self.next and (total, crc) != (self._total, self._crc):
            return "it has another manifest than before"
        # Every part except the last must have the full size. Otherwise this node would endlessly ask a source that
        # sends only empty parts.
        if len(data) != min(PART, total - len(self._data)):
            return f"it sends {len(data)} bytes for part {self.next} of a manifest of {total} bytes"
        self._total, self._crc = total, crc
        self._data += data
        self.next += 1
        return None

    def decode(self) -> Manifest:
        """Returns the manifest, and frees its bytes. Call this method only once."""
        data, self._data = bytes(self._data), bytearray()
        manifest = Manifest.decode(data)
        if manifest.instance != self._instance:
            raise DamagedCheckpoint(f"the manifest is of instance {manifest.instance}, not {self._instance}")
        return manifest


class Fetch:
    """The receiver: fetches one checkpoint. At the end, the checkpoint is durable and verified on this node.

    - ``needed()`` returns the lowest instance of a checkpoint that would help this node.
    - ``done(manifest)`` is called once. ``None`` means that no node has a useful checkpoint.
    - ``free()`` returns the room on the volume in bytes.
    - ``rate`` limits the transfer, in bytes per second; 0: no limit.
    - ``asked`` is the number of consecutive earlier transfers that found no useful checkpoint.
    """

    def __init__(
        self,
        carrier: Carrier,
        background: Background,
        store: CheckpointStore,
        others: list[int],
        now: Callable[[], int],
        needed: Callable[[], int],
        done: Callable[[Manifest | None], None],
        free: Callable[[], int],
        *,
        rate: float = 0.0,
        asked: int = 0,
    ) -> None:
        self._carrier = carrier
        self._background = background
        self._store = store
        self._others = others
        self._now = now
        self._needed = needed
        self._done = done
        self._free = free
        self._rate = rate
        self._number = asked
        self._offers: dict[int, Offer] = {}
        self._lost: set[int] = set()  # sources that have failed
        self._source = 0
        self._instance = 0
        self._parts: _Parts | None = None
        self._part_asked: int | None = None  # time of the unanswered request for a manifest part, or None
        self._incoming: CheckpointReceiver | None = None
        self._missing: Iterator[tuple[int, int]] = iter(())  # the pieces to request
        self._files = Serial(background)
        self._asked: dict[tuple[int, int], int] = {}  # time of the last request for each piece that is under way
        self._writing = 0  # number of pieces that are being written
        self._heard = 0  # time of the last useful data from the source
        self._throttled = False  # True while a timer waits for `_free_at`
        self._free_at = 0  # time at which `rate` allows the next piece
        self._ended = False
        self._survey()
        self._tick()

    def close(self) -> None:
        """Ends the transfer. Received pieces are kept, so that a later transfer can continue."""
        self._ended = True
        self._drop()

    def _drop(self) -> None:
        incoming = self._incoming
        if incoming is not None:
            # Earlier tasks may still use the files. `_files` runs one task after another, so it closes the files only
            # after these tasks.
            self._files.run(incoming.close, _closed)
        self._incoming = self._parts = self._part_asked = None
        self._asked.clear()
        self._writing = 0

    # -- choosing a source

    def _survey(self) -> None:
        self._drop()
        self._source = 0
        self._number += 1
        self._offers.clear()
        self._heard = self._now()
        for node in self._others:
            self._carrier.send(node, _ASK.pack(ASK, self._number, self._needed()))
        number = self._number
        self._background.later(ANSWERS_WITHIN, lambda: self._choose() if number == self._number else None)

    def _choose(self) -> None:
        if self._ended or self._source:
            return
        needed = self._needed()
        good = [offer for offer in self._offers.values() if offer.instance >= needed]
        fresh = [offer for offer in good if offer.node not in self._lost]
        if not good:
            self._ended = True
            self._done(None)
            return
        if not fresh:
            self._lost.clear()
        best = max(fresh or good)
        self._source, self._instance = best.node, best.instance
        self._parts = _Parts(self._instance)
        self._want_part(self._parts)

    # -- receiving

    def receive(self, node: int, data: bytes) -> None:
        """Handles an answer of another node."""
        if self._ended:
            return
        if data[0] == HAVE and len(data) == _HAVE.size:
            _, number, master, _, _, instance = _HAVE.unpack(data)
            if number == self._number:
                self._offers[node] = Offer(instance, not master, node)
                if len(self._offers) == len(self._others):
                    self._choose()
        elif node != self._source:
            return
        elif data[0] == MANIFEST and len(data) >= _PART.size:
            _, instance, part, total, crc = _PART.unpack_from(data)
            if instance == self._instance:
                self._take_part(part, total, crc, data[_PART.size :])
        elif data[0] == PIECE_OF and len(data) >= _PIECE.size:
            _, instance, entry, piece = _PIECE.unpack_from(data)
            if instance == self._instance:
                self._take(entry, piece, data[_PIECE.size :])

    def _want_part(self, parts: _Parts) -> None:
        if self._parts is not parts:
            return  # another source was chosen while this request waited for the rate limit
        self._heard = self._now()
        self._ask_part(parts)

    def _ask_part(self, parts: _Parts) -> None:
        self._part_asked = self._now()
        self._carrier.send(self._source, _WANT_PART.pack(WANT_MANIFEST, self._instance, parts.next))

    def _take_part(self, part: int, total: int, crc: int, data: bytes) -> None:
        parts = self._parts
        if parts is None or self._part_asked is None or part != parts.next:
            return  # the answer is a duplicate, or it comes too late
        self._part_asked = None
        if (wrong := parts.take(total, crc, data)) is not None:
            self._leave(wrong)
            return
        now = self._now()
        if self._rate:
            self._free_at = max(now, self._free_at) + int(len(data) / self._rate * 1e9)
        if parts.whole:
            self._open(parts)
        elif self._free_at > now:
            self._background.later((self._free_at - now) / 1e9, lambda: self._want_part(parts))
        else:
            self._want_part(parts)

    def _open(self, parts: _Parts) -> None:
        instance = self._instance

        def open_() -> tuple[Manifest, CheckpointReceiver | None]:
            manifest = parts.decode()
            if any(there.instance == instance for there in self._store.list()):
                try:
                    self._store.verify(manifest)
                except DamagedCheckpoint:
                    self._store.remove(instance)
                else:
                    return manifest, None  # an earlier transfer has fetched the whole checkpoint already
            elif any(damaged == instance for damaged, _ in self._store.damaged):
                self._store.remove(instance)  # the manifest on the disk is damaged
            for other in self._store.resumable():
                if other.instance != instance:
                    self._store.discard(other.instance)  # this transfer replaces older, unfinished transfers
            incoming = self._store.incoming(manifest)
            # Files of state machines are unpacked before they are used. Streams are read piece by piece.
            needed = sum(manifest.entries[entry].piece_size(piece) for entry, piece in incoming.missing())
            needed += sum(entry.plain for entry in manifest.entries if entry.path)
            if needed > (free := self._free()):
                incoming.close()
                raise StorageError(f"it needs {needed} bytes, but this volume has only {free}: make room")
            return manifest, incoming

        def opened(result: tuple[Manifest, CheckpointReceiver | None] | None, error: BaseException | None) -> None:
            manifest, incoming = result if result is not None else (None, None)
            if self._ended or self._parts is not parts:
                if incoming is not None:
                    self._files.run(incoming.close, _closed)
            elif manifest is None:
                self._leave(str(error))
            elif incoming is None:
                self._ended = True
                self._done(manifest)
            else:
                logger.info(
                    "fetching the checkpoint of instance %d (%d bytes) from node %d",
                    instance, manifest.stored, self._source,
                )  # fmt: skip
                self._incoming = incoming
                self._missing = incoming.missing()
                self._fill()

        self._files.run(open_, opened)

    def _fill(self) -> None:
        """Requests missing pieces, as many as the window and the rate allow."""
        while self._incoming is not None and len(self._asked) + self._writing < WINDOW:
            now = self._now()
            if now < self._free_at:
                if not self._throttled:
                    self._throttled = True
                    self._background.later((self._free_at - now) / 1e9, self._unthrottle)
                return
            wanted = next(self._missing, None)
            if wanted is None:
                if not self._asked and not self._writing:
                    self._finish()
                return
            self._heard = now  # the time of waiting for the rate does not count
            self._want(*wanted)
            if self._rate:
                self._free_at = now + int(PIECE / self._rate * 1e9)

    def _unthrottle(self) -> None:
        self._throttled = False
        self._fill()

    def _want(self, entry: int, piece: int) -> None:
        self._asked[entry, piece] = self._now()
        self._carrier.send(self._source, _PIECE.pack(WANT_PIECE, self._instance, entry, piece))

    def _take(self, entry: int, piece: int, data: bytes) -> None:
        incoming = self._incoming
        if incoming is None or self._asked.pop((entry, piece), None) is None:
            return
        if not data:
            self._leave("it no longer has this checkpoint")
            return
        self._heard = self._now()
        self._writing += 1

        def written(_: None, error: BaseException | None) -> None:
            if self._ended or self._incoming is not incoming:
                return
            self._writing -= 1
            if error is not None:
                self._leave(str(error))
            else:
                self._fill()

        self._files.run(lambda: incoming.put(entry, piece, data), written)

    def _finish(self) -> None:
        incoming, self._incoming = self._incoming, None
        assert incoming is not None

        def finish() -> Manifest:
            finished = incoming.finish()
            self._store.verify(finished)  # reads all files again from the disk
            return finished

        def finished(manifest: Manifest | None, error: BaseException | None) -> None:
            if self._ended:
                return
            if manifest is None:
                self._leave(str(error))
                return
            self._ended = True
            self._done(manifest)

        self._files.run(finish, finished)

    # -- giving up a source

    def _leave(self, why: str) -> None:
        logger.warning(
            "the checkpoint of instance %d cannot be fetched from node %d: %s; looking for another source",
            self._instance, self._source, why,
        )  # fmt: skip
        self._lost.add(self._source)
        self._drop()
        self._source = 0
        self._background.later(ANSWERS_WITHIN, lambda: None if self._ended or self._source else self._survey())

    def _tick(self) -> None:
        if self._ended:
            return
        now = self._now()
        if self._parts is not None and self._part_asked is not None and now - self._part_asked > AGAIN_AFTER * 1e9:
            self._ask_part(self._parts)
        for (entry, piece), when in list(self._asked.items()):
            if now - when > AGAIN_AFTER * 1e9:
                self._want(entry, piece)
        waits = self._part_asked is not None or self._asked
        if waits and now - self._heard > SOURCE_LOST_AFTER * 1e9:
            self._leave(f"no data has arrived for {SOURCE_LOST_AFTER:.0f} s")
        self._background.later(AGAIN_AFTER / 2, self._tick)
