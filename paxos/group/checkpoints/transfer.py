"""Transfers a checkpoint from one node to another. Implements the sender and the receiver.

This does the job of Raft's InstallSnapshot, but the receiver pulls, and any node can be the source. A checkpoint consists of data
files, which are cut into *pieces*, and a *manifest*, which lists the checksum of each piece. ``Fetcher`` runs the receiver,
``Fetch``, and answers the request of step 1 with an *offer*.

1. It asks all other nodes for their newest checkpoint, and chooses one node as the source.
2. It fetches the manifest in parts, one after the other.
3. It fetches the pieces, several at once. It compares the checksum of each piece with the manifest.

The receiver retries a request only if no answer is in flight. If the source stops answering, the receiver chooses
another source. The receiver does not request pieces that are already on its disk. So an interrupted transfer continues
where it stopped, even after a restart.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from paxos.errors import CorruptCheckpoint, StorageError
from paxos.group.checkpoints.checkpoint_store import CheckpointReceiver, CheckpointStore
from paxos.group.checkpoints.manifest import MAX_MANIFEST_BYTES, PIECE_BYTES, Manifest, crc_of
from paxos.group.tasks.background import Background, Serial
from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.messages import (
    AnswerMessage,
    AskManifestPart,
    AskOffer,
    AskPiece,
    ManifestPart,
    Message,
    Offer,
    Piece,
)
from paxos.group.tasks.peers import TRICKLE_BYTES, Peers
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger

#: Size of the parts of a manifest in bytes. The last part may be shorter. A part and its header must fit into one
#: message between two nodes (at most PEER_MESSAGE_MAX_BYTES).
PART_BYTES: Final = 1 << 20
#: The maximum number of pieces that the receiver has in flight. The send queue of the source would drop any further pieces.
MAX_PIECES: Final = 4
#: Largest number of pieces that the sender reads at the same time.
MOST_READS: Final = 16
#: Seconds for which a node waits for the offers of the other nodes, and then for late ones if none was useful.
OFFER_SECONDS: Final = 0.5
LATE_OFFER_SECONDS: Final = 2.0
#: Seconds for which a source keeps a checkpoint after the last request. KEEP_QUEUED_SECONDS applies while data is queued on the
#: link.
KEEP_SECONDS: Final = 20.0
KEEP_QUEUED_SECONDS: Final = 300.0
SECOND: Final = 1_000_000_000


class CheckpointSender:
    """The sender: answers the requests for manifests and pieces. Calls ``on_corruption(instance, why)`` for a corrupt piece."""

    def __init__(
        self,
        peers: Peers,
        background: Background,
        store: CheckpointStore,
        now: Callable[[], int],
        on_corruption: Callable[[int, str], object],
    ) -> None:
        self._peers = peers
        self._background = background
        self._store = store
        self._now = now
        self._on_corruption = on_corruption
        self._asked_for: dict[tuple[int, int], int] = {}  # time of the last request, by instance and node
        self._manifests: dict[int, Manifest] = {}
        # Encoded manifests that other nodes have requested, by instance. The bytes take far less memory than a Manifest
        # object, so they are kept.
        self._encoded: dict[int, bytes] = {}
        self._encoding: set[int] = set()
        self._withdrawn = False
        self._busy = 0  # number of pieces that are being read
        peers.on(AskManifestPart, self._send_part)
        peers.on(AskPiece, self._send_piece)

    def offer(self, manifest: Manifest) -> None:
        """Offers a checkpoint to other nodes. The checkpoint must be durable and verified."""
        if not self._withdrawn:
            self.forget(manifest.instance)
            self._manifests[manifest.instance] = manifest

    def forget(self, instance: int) -> None:
        """Stops offering a checkpoint, because it was removed or is corrupt."""
        self._manifests.pop(instance, None)
        self._encoded.pop(instance, None)

    def in_progress(self, now: int) -> list[int]:
        """Returns the instances of the checkpoints that other nodes are fetching now."""
        for (instance, node), at in list(self._asked_for.items()):
            link = self._peers.link(node)
            data_is_queued = link is not None and link.queued > TRICKLE_BYTES
            keep_seconds = KEEP_QUEUED_SECONDS if data_is_queued else KEEP_SECONDS
            if now - at >= keep_seconds * SECOND or instance not in self._manifests:
                del self._asked_for[instance, node]
        return sorted({instance for instance, _ in self._asked_for})

    def close(self) -> None:
        """Stops reporting corrupt checkpoints."""
        self._on_corruption = lambda instance, why: None

    def withdraw(self) -> None:
        """Stops offering checkpoints forever. Later calls of ``offer`` have no effect."""
        self._manifests.clear()
        self._encoded.clear()
        self._withdrawn = True

    @property
    def offered(self) -> list[Manifest]:
        """The checkpoints that other nodes may fetch. Any thread may read this."""
        return list(self._manifests.copy().values())

    @property
    def stored(self) -> int:
        """The bytes of all offered checkpoints. Any thread may read this."""
        return sum([manifest.stored for manifest in self.offered])

    @property
    def newest(self) -> int:
        """The instance of the newest checkpoint that this node offers, or 0 if it offers none."""
        return max(self._manifests, default=0)

    @property
    def best(self) -> Manifest | None:
        """The manifest of the newest checkpoint that this node offers, or None."""
        return self._manifests.get(self.newest)

    def _send_part(self, node: int, question: AskManifestPart) -> None:
        instance, part = question.instance, question.part
        manifest = self._manifests.get(instance)
        if manifest is None:
            self._peers.send(node, ManifestPart(question, 0, 0, b""))
            return
        self._asked_for[instance, node] = self._now()
        encoded = self._encoded.get(instance)
        if encoded is not None:
            data = encoded[part * PART_BYTES : (part + 1) * PART_BYTES]
            self._peers.send(node, ManifestPart(question, len(encoded), crc_of(encoded), data))
            return
        if instance in self._encoding:
            return  # the other node will repeat its request

        def done(encoded: bytes | None, error: BaseException | None) -> None:
            self._encoding.discard(instance)
            if self._manifests.get(instance) is not manifest:
                return  # the checkpoint was removed or replaced meanwhile; the other node will repeat its request
            if encoded is None:
                logger.error("the manifest of the checkpoint of instance %d cannot be sent: %s", instance, error)
                self._peers.send(node, ManifestPart(question, 0, 0, b""))
                return
            self._encoded[instance] = encoded
            self._send_part(node, question)

        # The manifest is encoded in the background, because this takes seconds for a hundred thousand files.
        self._encoding.add(instance)
        self._background.run(manifest.encode, done)

    def _send_piece(self, node: int, question: AskPiece) -> None:
        instance, entry, piece = question.instance, question.entry, question.piece
        manifest = self._manifests.get(instance)
        if manifest is None or entry >= len(manifest.entries) or piece >= len(manifest.entries[entry].pieces):
            self._peers.send(node, Piece(question, b""))
            return
        self._asked_for[instance, node] = self._now()
        if self._busy >= MOST_READS:
            return  # too many pieces are being read now; the other node will repeat its request

        def done(data: bytes | None, error: BaseException | None) -> None:
            self._busy -= 1
            if isinstance(error, CorruptCheckpoint):
                self._on_corruption(instance, str(error))
            elif error is not None:
                logger.error("a piece of the checkpoint of instance %d cannot be read: %s", instance, error)
            self._peers.send(node, Piece(question, data or b""))

        self._busy += 1
        # An older checkpoint is still offered while it is being removed. The newest one must be there.
        read = self._store.piece if instance == self.newest else self._store.piece_unless_removed
        self._background.run(lambda: read(manifest, entry, piece), done)


class _SourceFailed(Exception):
    """The checkpoint cannot be fetched from the present source. The text says why."""


def _log_failed_close(_: None, error: BaseException | None) -> None:
    if error is not None:
        logger.error("the files of a transfer could not be closed: %s", error)


class Fetch:
    """The receiver: fetches one checkpoint.

    - ``needed()`` returns the lowest instance of a checkpoint that would help this node.
    - ``free()`` returns the free space on the volume in bytes.
    - ``rate`` limits the transfer, in bytes per second; 0: no limit.
    """

    def __init__(
        self,
        peers: Peers,
        tasks: Tasks,
        store: CheckpointStore,
        needed: Callable[[], int],
        free: Callable[[], int],
        rate: float = 0.0,
    ) -> None:
        self._peers = peers
        self._tasks = tasks
        self._store = store
        self._needed = needed
        self._free = free
        self._rate = rate
        self._files = Serial(tasks.background)
        self._incoming: CheckpointReceiver | None = None  # the open files; only jobs that run on `_files` set this
        self._answers = 0  # number of parts and pieces that have arrived
        self._free_at = 0  # time at which `rate` allows the next request
        #: The last answers of the other nodes, by node.
        self.offers: dict[int, Offer] = {}

    async def run(self, others: list[int], asked: int | None = 0) -> Manifest | None:
        """Returns the manifest after the checkpoint is durable and verified on this node. Returns None if none of the nodes
        ``others`` has a useful checkpoint.

        ``asked`` is the number of consecutive earlier transfers that found no useful checkpoint. The request carries this
        count, and the other nodes use it to decide which of them makes a new checkpoint. With None, no node makes one.

        If the task is cancelled, the received pieces are kept, so that a later transfer can continue.
        """
        last_warning: dict[int, str] = {}  # by source
        failed: set[int] = set()
        while True:
            asked = None if asked is None else asked + 1
            offers = self.offers = await self._collect_offers(others, AskOffer(asked or 0, self._needed()))
            needed = self._needed()
            useful = {node for node, offer in offers.items() if offer.instance >= needed}
            if not useful:
                return None
            if useful <= failed:
                failed.clear()  # all sources have failed, so try them again
            # Prefer the newest checkpoint. On a tie, avoid the leader, because a busy leader delays all nodes.
            instance, _, source = max(
                (offers[node].instance, not offers[node].leader, node) for node in useful - failed
            )
            try:
                return await self._fetch_from(source, instance)
            except _SourceFailed as why:
                text = f"the checkpoint of instance {instance} cannot be fetched from node {source}: {why}"
                if last_warning.get(source) != text:  # on a full disk, the same error occurs several times a second
                    last_warning[source] = text
                    logger.warning("%s; looking for another source", text)
                failed.add(source)
            await self._tasks.sleep(OFFER_SECONDS)

    async def _collect_offers(self, others: list[int], question: AskOffer) -> dict[int, Offer]:
        offers = await self._peers.ask(others, question, Offer, self._peers.deadline(OFFER_SECONDS))
        if all(offer.instance < question.needed for offer in offers.values()):
            late = [node for node in others if node not in offers and self._peers.link(node)]
            offers |= await self._peers.ask(late, question, Offer, self._peers.deadline(LATE_OFFER_SECONDS))
        return offers

    async def _fetch_from(self, source: int, instance: int) -> Manifest:
        encoded = await self._fetch_manifest(source, instance)
        try:
            manifest = await self._use_files(partial(self._open_files, instance, encoded))
            del encoded  # a manifest may be large
            incoming = self._incoming
            if incoming is None:  # this node has the whole checkpoint already
                return manifest
            logger.info(
                "fetching the checkpoint of instance %d (%d bytes) from node %d", instance, manifest.stored, source
            )
            missing = incoming.missing()
            await self._tasks.gather(self._fetch_pieces(source, instance, incoming, missing) for _ in range(MAX_PIECES))
            return await self._use_files(partial(self._finish_files, incoming))
        finally:
            # Earlier jobs may still open or use the files. `_files` runs jobs in order, so the close comes after them.
            self._files.run(self._close_files, _log_failed_close)

    async def _fetch_manifest(self, source: int, instance: int) -> bytes:
        """Fetches the parts of a manifest one after the other. Few manifests have more than one part."""
        parts: list[ManifestPart] = []
        while not parts or len(parts) * PART_BYTES < parts[0].total:
            part = await self._ask(source, AskManifestPart(instance, len(parts)), ManifestPart, 0)
            total, size = part.total, len(part.data)
            if not total:
                raise _SourceFailed("it no longer has this checkpoint")
            if total > MAX_MANIFEST_BYTES:
                raise _SourceFailed(
                    f"it announces a manifest of {total} bytes; the limit is {MAX_MANIFEST_BYTES} (MAX_MANIFEST_BYTES)"
                )
            if parts and (total, part.crc) != (parts[0].total, parts[0].crc):
                raise _SourceFailed("it has another manifest than before")
            # Every part except the last must have the full size. So a source cannot make this node take more memory than the
            # announced size.
            if size != min(PART_BYTES, total - len(parts) * PART_BYTES):
                raise _SourceFailed(f"it sends {size} bytes for part {len(parts)} of a manifest of {total} bytes")
            self._reserve(size)
            parts.append(part)
        return b"".join([part.data for part in parts])

    async def _fetch_pieces(
        self, source: int, instance: int, incoming: CheckpointReceiver, missing: Iterator[tuple[int, int]]
    ) -> None:
        """Fetches and writes one piece after the other. Several calls of this method share ``missing``."""
        for entry, piece in missing:
            answer = await self._ask(source, AskPiece(instance, entry, piece), Piece, PIECE_BYTES)
            if not answer.data:
                raise _SourceFailed("it no longer has this checkpoint")
            await self._use_files(partial(incoming.put, entry, piece, answer.data))

    async def _ask[A: AnswerMessage](self, source: int, question: Message, answer: type[A], size: int) -> A:
        """Waits until the rate limit allows ``size`` more bytes. Then retries a request until the source answers it.

        A busy source drops some requests. So the source is considered failed only if it answers no request at all.
        """
        if wait := self._reserve(size):
            await self._tasks.sleep(wait)
        while True:
            before = self._answers
            if (found := await self._peers.fetch(source, question, answer)) is not None:
                self._answers += 1
                return found
            if self._answers == before:
                raise _SourceFailed("it does not answer")

    def _reserve(self, size: int) -> float:
        """Charges ``size`` bytes to the rate limit. Returns the seconds to wait before fetching them."""
        if not self._rate:
            return 0
        now = self._tasks.now()
        begin = max(now, self._free_at)
        self._free_at = begin + nanoseconds(size / self._rate)
        return (begin - now) / SECOND

    # -- the files; this work runs on a background thread

    async def _use_files[T](self, work: Callable[[], T]) -> T:
        """Runs ``work`` after all earlier work on the files. If it fails, another source is tried."""
        outcome: Future[T] = Future()
        self._files.run(
            work, lambda result, error: outcome.settle(result, None if error is None else _SourceFailed(str(error)))
        )
        return await outcome

    def _open_files(self, instance: int, encoded: bytes) -> Manifest:
        """Decodes the manifest. Opens ``_incoming``, unless this node has the whole checkpoint already."""
        manifest = Manifest.decode(encoded)
        if manifest.instance != instance:
            raise CorruptCheckpoint(f"the manifest is of instance {manifest.instance}, not {instance}")
        if any(there.instance == instance for there in self._store.list()):
            try:
                self._store.verify(manifest)
            except CorruptCheckpoint:
                self._store.set_aside(instance)
            else:
                self._store.files.sync_directory()  # an earlier transfer may have failed in its last sync
                return manifest
        elif any(corrupt == instance for corrupt, _ in self._store.corrupt):
            self._store.set_aside(instance)  # the manifest on the disk is corrupt
        for other in self._store.resumable():
            if other.instance != instance:
                self._store.discard(other.instance)  # this transfer replaces older, unfinished transfers
        self._incoming = incoming = self._store.incoming(manifest)
        needed = sum(manifest.entries[entry].piece_size(piece) for entry, piece in incoming.missing())
        if needed > (free := self._free()):
            raise StorageError(f"it needs {needed} bytes, but this volume has only {free}: free some space")
        return manifest

    def _finish_files(self, incoming: CheckpointReceiver) -> Manifest:
        manifest = incoming.finish()
        self._incoming = None  # only now: after an error, `_close_files` must release the instance
        self._store.verify(manifest)  # reads all files again from the disk
        return manifest

    def _close_files(self) -> None:
        incoming, self._incoming = self._incoming, None
        if incoming is not None:
            incoming.close()
