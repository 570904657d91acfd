"""Fetching a checkpoint, message by message: sources that fail or lie, lost messages, and the rate."""

import itertools
import random
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from msgspec.structs import replace as changed

from checkpoint_parts import FailingFiles
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.files import MANIFEST, file_name
from paxos.group.checkpoints.manifest import MAX_MANIFEST_BYTES, PIECE_BYTES, UNCOMPRESSED, Manifest, ManifestEntry
from paxos.group.checkpoints.transfer import CheckpointSender, Fetch
from paxos.group.tasks.messages import (
    AskManifestPart,
    AskOffer,
    AskPiece,
    ManifestPart,
    Message,
    Offer,
    Piece,
    decode,
    encode,
)
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Task
from paxos.native.log._data_dir import DataDir
from virtual_time import SECOND, VirtualTime

pytestmark = pytest.mark.slow

CLUSTER_TOKEN = bytes(range(16))


class Net:
    """Node 9 fetches from the sources 1, 2, … ``lie(source, message)`` changes or drops (None) a message."""

    def __init__(self, path: Path, checkpoints: dict[int, int], leader: int = 0) -> None:
        self.time = VirtualTime()
        self.sources: dict[int, CheckpointSender] = {}
        self.offers: dict[int, int] = checkpoints
        self.leader = leader
        self.needed = 0
        self.free = 1 << 30  # room on the volume of node 9
        self.lie: Callable[[int, Message], Message | None] = lambda source, message: message
        self.folders = [DataDir(path / str(node)) for node in [*checkpoints, 9]]
        stores = [CheckpointStore(folder.files()) for folder in self.folders]
        self.here = stores.pop()
        self.asked: list[tuple[int, type]] = []  # (source, type)
        self.links: dict[int, Mock] = {}
        engine = Mock(links=lambda: self.links)
        self.peers = {9: Peers(Mock(node=engine, send=self._ask, now=lambda: self.time.now))}
        self.parts: list[tuple[int, int]] = []  # (source, part of its manifest)
        for node, store in zip(checkpoints, stores, strict=True):
            peers = self.peers[node] = Peers(Mock(node=engine, send=partial(self._answer, node)))
            peers.on(AskOffer, partial(self._offer, node))
            server = self.sources[node] = CheckpointSender(
                peers, self.time, store, lambda: self.time.now, lambda instance, why: None
            )
            if checkpoints[node]:
                server.offer(make(store, checkpoints[node]))
        self.done: list[Manifest | None] = []
        self.fetch: Task | None = None

    def _ask(self, node: int, data: bytes) -> None:
        message = decode(data)
        self.asked.append((node, type(message)))
        if isinstance(message, AskManifestPart):
            self.parts.append((node, message.part))
        self.time.later(0.001, lambda: self.peers[node].receive(9, data))

    def _offer(self, source: int, node: int, question: AskOffer) -> None:
        self.needed = question.needed
        self.peers[source].send(node, Offer(question, source == self.leader, self.sources[source].newest))

    def _answer(self, source: int, node: int, data: bytes) -> None:
        if (said := self.lie(source, decode(data))) is not None:
            self.deliver(0.001, source, said)

    def deliver(self, seconds: float, source: int, message: Message) -> None:
        self.time.later(seconds, lambda: self.peers[9].receive(source, encode(message)))

    def start(self, needed: int = 1, rate: float = 0) -> None:
        tasks = self.time.tasks()
        fetch = Fetch(self.peers[9], tasks, self.here, lambda: needed, lambda: self.free, rate)

        async def run() -> None:
            self.done.append(await fetch.run(sorted(self.sources)))

        self.fetch = tasks.start(run())

    def end(self, seconds: float = 60) -> Manifest | None:
        self.time.until(lambda: bool(self.done), seconds)
        assert len(self.done) == 1
        return self.done[0]


@lru_cache(maxsize=4)
def content(instance: int) -> bytes:
    """Three pieces that cannot be compressed."""
    return random.Random(instance).randbytes((2 << 20) + 5000)


def make(store: CheckpointStore, instance: int) -> Manifest:
    with store.begin(instance, instance * 3, CLUSTER_TOKEN, b"members") as writer:
        with writer.stream(0) as stream:
            stream.write(content(instance))
        return writer.commit()


def flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def holds(net: Net, instance: int) -> None:
    (manifest,) = [manifest for manifest in net.here.list() if manifest.instance == instance]
    net.here.verify(manifest)
    with net.here.open_stream(manifest, 0) as stream:
        assert stream.read(1 << 30) == content(instance)


def test_the_newest_checkpoint_is_fetched_from_the_leader_only_if_necessary(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70, 2: 70, 3: 50}, leader=1)
    net.start()
    manifest = net.end()
    assert manifest is not None
    assert manifest.instance == 70
    holds(net, 70)
    assert {node for node, message_type in net.asked if message_type != AskOffer} == {2}
    net = Net(tmp_path / "b", {1: 70, 2: 0, 3: 50}, leader=1)
    net.start()
    net.end()
    holds(net, 70)


def test_a_fetch_ends_empty_if_no_source_is_new_enough(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70, 2: 0})
    net.start(71)
    assert net.end() is None
    assert net.needed == 71, "the sources are told, and may make such a checkpoint"


@pytest.mark.parametrize("what", ["bits", "short", "long", "other", "manifest", "gone", "nothing"])
def test_a_fetch_leaves_a_source_with_wrong_or_missing_data(tmp_path: Path, what: str) -> None:
    """No byte is accepted that the manifest does not confirm. The other source has a slightly older checkpoint."""
    net = Net(tmp_path, {1: 70, 2: 60})

    def lie(source: int, message: Message) -> Message | None:
        if source != 1:
            return message
        if isinstance(message, ManifestPart):
            if what == "manifest":
                return changed(message, data=flipped(message.data, 19))
            return (
                ManifestPart(message.question, 0, 0, b"") if what == "gone" else None if what == "nothing" else message
            )
        if isinstance(message, Piece) and len(data := message.data) > 100:
            lies = {"bits": flipped(data, 4983), "short": data[:-1], "long": data + b"\0", "other": data[::-1]}
            return changed(message, data=lies[what])
        return message

    net.lie = lie
    net.start()
    manifest = net.end()
    assert manifest is not None
    assert manifest.instance == 60
    holds(net, 60)
    assert 70 not in [m.instance for m in net.here.list()]


def test_lost_messages_are_asked_for_again(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    seen: set[Message] = set()

    def lie(source: int, message: Message) -> Message | None:
        if message in seen:
            return message
        seen.add(message)
        return None  # every message is lost once

    net.lie = lie
    net.start()
    # The first survey finds no source, so the caller starts another fetch.
    assert net.end() is None
    net.done.clear()
    net.start()
    manifest = net.end()
    assert manifest is not None
    holds(net, 70)


def test_a_late_offer_counts(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    net.links[1] = Mock(round_trip=0)
    net.lie = lambda source, message: net.deliver(2.2, source, message) if isinstance(message, Offer) else message
    net.start()
    assert net.end() is not None


@pytest.mark.parametrize(
    ("queued", "seconds", "kept"), [(0, 19, [70]), (0, 21, []), (PIECE_BYTES, 99, [70]), (PIECE_BYTES, 301, [])]
)
def test_a_source_keeps_a_checkpoint_while_its_pieces_wait(
    tmp_path: Path, queued: int, seconds: int, kept: list[int]
) -> None:
    net = Net(tmp_path, {1: 70})
    net.links[9] = Mock(queued=queued)
    ask_part(net)
    assert net.sources[1].in_progress(net.time.now + seconds * SECOND) == kept


def test_a_fetch_leaves_a_source_that_falls_silent(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70, 2: 70})
    pieces = []

    def lie(source: int, message: Message) -> Message | None:
        if isinstance(message, Piece):
            pieces.append(source)
            if source == 2 or len(pieces) > 2:
                return message if source != pieces[0] else None
        return message

    net.lie = lie
    net.start()
    assert net.end() is not None
    holds(net, 70)
    assert len(set(pieces)) == 2


def test_a_checkpoint_is_fetched_only_if_the_volume_has_room(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    net = Net(tmp_path, {1: 70})
    net.free = 2 << 20
    net.start()
    net.time.until(lambda: "free some space" in caplog.text)
    assert AskPiece not in [message_type for _, message_type in net.asked], "no piece was asked for"
    net.free = 3 << 20
    assert net.end() is not None
    holds(net, 70)


def test_a_fetch_outlasts_an_error_in_any_call_to_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 26. The log is deleted below the result, so the name of its manifest must be durable."""
    monkeypatch.setitem(globals(), "content", lambda instance: b"state")
    for call in itertools.count():
        net = Net(tmp_path / str(call), {1: 70})
        net.here.files = files = FailingFiles(net.here.files, [call])  # type: ignore[assignment]
        net.start()
        assert net.end() is not None
        assert file_name(70, MANIFEST) in files.durable
        if files.calls <= call:
            break
        holds(net, 70)
    assert call > 15


def test_a_fetch_keeps_its_rate(tmp_path: Path) -> None:
    """The rate is so low that, without care, the source would count as lost between two pieces."""
    net = Net(tmp_path, {1: 70})
    begun = net.time.now

    def slow(source: int, message: Message) -> Message | None:
        if not isinstance(message, Piece):
            return message
        net.deliver(1.5, source, message)
        return None

    net.lie = slow
    net.start(rate=PIECE_BYTES / 10)
    manifest = net.end()
    assert manifest is not None
    pieces = sum(len(entry.pieces) for entry in manifest.entries)
    assert pieces >= 3
    assert (net.time.now - begun) / SECOND >= 10 * (pieces - 1)
    assert net.asked.count((1, AskOffer)) == 1


def test_an_existing_checkpoint_is_not_fetched_again(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    make(net.here, 70)
    net.start()
    assert net.end() is not None
    assert (1, AskPiece) not in net.asked


def test_a_corrupt_checkpoint_is_fetched_again(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    make(net.here, 70)
    (data,) = (tmp_path / "9" / "checkpoints").glob("*.data")
    raw = bytearray(data.read_bytes())
    raw[12345] ^= 1
    data.write_bytes(raw)
    net.start()
    assert net.end() is not None
    holds(net, 70)
    assert (1, AskPiece) in net.asked


def test_a_closed_fetch_reports_nothing_more(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    net.start()
    net.time.until(lambda: (1, AskPiece) in net.asked)
    assert net.fetch is not None
    net.fetch.cancel()
    net.time.until(lambda: not net.time.due)
    assert net.done == []
    # The next fetch uses the pieces that have arrived.
    assert [m.instance for m in net.here.resumable()] == [70]


@pytest.mark.parametrize(
    "data",
    [
        encode(AskOffer(1, 1))[:-1],
        encode(AskManifestPart(70, 0))[:-1],
        encode(AskManifestPart(70, 0xFFFFFFFF)),
        encode(AskPiece(70, 0, -1)),
        encode(AskPiece(0, 0, 0)),
        encode(AskPiece(70, 9, 9)),
        b"\x09",
    ],
)
def test_malformed_questions_do_no_harm(tmp_path: Path, data: bytes) -> None:
    net = Net(tmp_path, {1: 70})
    net.peers[1].receive(9, data)
    net.time.until(lambda: not net.time.due)


@pytest.mark.parametrize(("instance", "alarms"), [(60, []), (70, [70])])
def test_a_removed_checkpoint_is_corruption_only_if_it_is_the_newest(
    tmp_path: Path, instance: int, alarms: list[int]
) -> None:
    store, time, carrier, on_corruption = CheckpointStore(DataDir(tmp_path).files()), VirtualTime(), Mock(), Mock()
    peers = Peers(carrier)
    server = CheckpointSender(peers, time, store, lambda: time.now, on_corruption)
    for each in (60, 70):
        server.offer(make(store, each))
    store.remove(instance)
    peers.receive(9, encode(AskPiece(instance, 0, 0)))
    time.until(lambda: carrier.send.called)
    carrier.send.assert_called_once_with(9, encode(Piece(AskPiece(instance, 0, 0), b"")))
    assert [call.args[0] for call in on_corruption.call_args_list] == alarms


def test_a_checkpoint_with_a_corrupt_manifest_is_fetched_again(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    make(net.here, 70)
    (manifest,) = (tmp_path / "9" / "checkpoints").glob("*.manifest")
    manifest.write_bytes(b"rotten")
    net.start()
    assert net.end() is not None
    holds(net, 70)


# ---- manifests of several messages ----


def ask_part(net: Net) -> None:
    net.peers[1].receive(9, encode(AskManifestPart(70, 0)))


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> int:
    """Makes parts 16 bytes long. Returns the number of parts of the manifest that ``make`` writes."""
    monkeypatch.setattr("paxos.group.checkpoints.transfer.PART_BYTES", 16)
    return 7


@pytest.mark.long
def test_a_manifest_of_several_parts_is_fetched_and_encoded_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = Net(tmp_path, {1: 70})
    server = net.sources[1]
    assert server.best is not None
    paths = (f"{i:032}" for i in range(35_000))
    large = replace(
        server.best,
        entries=(*server.best.entries, *(ManifestEntry(0, path, 0, 0, UNCOMPRESSED, 0, ()) for path in paths)),
    )
    server.offer(large)
    original = Manifest.encode
    encoded = []

    def counted(self: Manifest) -> bytes:
        encoded.append(self is large)
        return original(self)

    monkeypatch.setattr(Manifest, "encode", counted)
    sizes = []

    def lie(source: int, message: Message) -> Message:
        if isinstance(message, ManifestPart):
            sizes.append(len(message.data))
        return message

    net.lie = lie
    for _ in range(2):  # two nodes at once
        ask_part(net)
    net.start()
    assert net.end() == large
    holds(net, 70)
    assert net.parts == [(1, 0), (1, 1), (1, 2)]
    assert sum(sizes[-3:]) == len(original(large)) > 2 << 20
    assert max(sizes) == 1 << 20
    assert encoded.count(True) == 1


@pytest.mark.parametrize("what", ["lost", "twice", "late"])
def test_manifest_parts_may_be_lost_repeated_or_late(tmp_path: Path, parts: int, what: str) -> None:
    net = Net(tmp_path, {1: 70})
    seen: set[int] = set()

    def lie(source: int, message: Message) -> Message | None:
        if not isinstance(message, ManifestPart):
            return message
        again = message.question.part in seen
        seen.add(message.question.part)
        if what == "twice":
            for seconds in (0.001, 0.002, 0.004):
                net.deliver(seconds, source, message)
        elif what == "late" and not again:
            # It arrives right after the answer to the repeated question.
            net.deliver(2.002, source, message)
        return message if again or what == "twice" else None

    net.lie = lie
    net.start()
    assert net.end() is not None
    holds(net, 70)
    times = 1 if what == "twice" else 2
    assert net.parts == [(1, number) for number in range(parts) for _ in range(times)]


@pytest.mark.parametrize("what", ["silent", "gone"])
def test_a_fetch_leaves_a_source_that_stops_within_its_manifest(
    tmp_path: Path, parts: int, what: str, caplog: pytest.LogCaptureFixture
) -> None:
    net = Net(tmp_path, {1: 70, 2: 60})

    def lie(source: int, message: Message) -> Message | None:
        if source == 1 and isinstance(message, ManifestPart) and message.question.part == 3:
            if what == "silent":
                return None
            net.sources[1].forget(70)
        return message

    net.lie = lie
    net.start()
    assert net.end() is not None
    holds(net, 60)
    assert [number for source, number in net.parts if source == 2] == list(range(parts))
    assert ("it does not answer" if what == "silent" else "it no longer has this checkpoint") in caplog.text


@pytest.mark.parametrize("change", [{"chain": 5}, {"membership": b"more members"}, {"membership": b""}])
def test_a_manifest_that_changes_between_parts_is_fetched_anew(
    tmp_path: Path, parts: int, change: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    net = Net(tmp_path, {1: 70})
    server = net.sources[1]
    assert server.best is not None
    other = replace(server.best, **change)

    def lie(source: int, message: Message) -> Message:
        if isinstance(message, ManifestPart) and message.question.part == parts - 2:
            server.offer(other)
        return message

    net.lie = lie
    net.start()
    assert net.end() == other
    holds(net, 70)
    assert "it has another manifest than before" in caplog.text


def test_a_manifest_that_changes_while_it_is_encoded_is_not_sent(tmp_path: Path) -> None:
    net = Net(tmp_path, {1: 70})
    server = net.sources[1]
    assert server.best is not None
    other = replace(server.best, chain=5)
    ask_part(net)
    server.offer(other)
    net.start()
    assert net.end() == other


@pytest.mark.parametrize(
    ("what", "why"),
    [
        (
            "too large",
            f"a manifest of {MAX_MANIFEST_BYTES + 1} bytes; the limit is {MAX_MANIFEST_BYTES} (MAX_MANIFEST_BYTES)",
        ),
        ("more", "it sends 11 bytes for part 6 of a manifest of 207"),
        ("growing", "it has another manifest than before"),
        ("less", "it sends 16 bytes for part 0 of a manifest of 9"),
        ("short", "it sends 1 bytes for part 3"),
        ("none", "it sends 0 bytes for part 3"),
        ("long", "it sends 17 bytes for part 3"),
    ],
)
def test_a_fetch_leaves_a_source_that_gives_wrong_sizes(
    tmp_path: Path, parts: int, what: str, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    net = Net(tmp_path, {1: 70, 2: 60})

    def lie(source: int, message: Message) -> Message:
        if source != 1 or not isinstance(message, ManifestPart):
            return message
        number, total, data = message.question.part, message.total, message.data
        lies = {"too large": MAX_MANIFEST_BYTES + 1, "more": total + 100, "growing": total + number, "less": 9}
        if number == 3:
            data = {"short": data[:1], "none": b"", "long": data + b"\0"}.get(what, data)
        return changed(message, total=lies.get(what, total), data=data)

    net.lie = lie
    net.start()
    assert net.end() is not None
    holds(net, 60)
    assert why in caplog.text
    asked = {"too large": 1, "less": 1, "more": parts, "growing": 2}.get(what, 4)
    assert [number for source, number in net.parts if source == 1] == list(range(asked))


def test_manifest_parts_keep_the_rate_and_stop_when_the_fetch_closes(tmp_path: Path, parts: int) -> None:
    """The rate is so low that, without care, a source would count as lost between two parts."""
    net = Net(tmp_path, {1: 70})
    net.start(rate=2)
    begun = net.time.now
    net.time.until(lambda: len(net.parts) == parts)
    assert net.parts == [(1, number) for number in range(parts)]
    assert (net.time.now - begun) / SECOND >= 8 * (parts - 1)
    net = Net(tmp_path / "closed", {1: 70})
    net.start(rate=2)
    net.time.until(lambda: len(net.parts) == 3)
    net.time.advance(2)
    assert net.fetch is not None
    net.fetch.cancel()
    net.time.until(lambda: not net.time.due)
    assert len(net.parts) == 3
