"""Large values between real engines and nodes: they arrive once, and small messages do not wait for them."""

import asyncio
import contextlib
import os
import socket
import struct
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest

import frames
import paxos
from engines import HOUR_NS, PATIENCE_SECONDS, Engines
from frames import ACCEPT, FORWARD, HEARTBEAT, HEARTBEAT_REPLY, HELLO, PIECE, PROBE, STARTS
from model_checking._bare_core import check_frame
from model_checking._large_frames import Assembly, SendQueue, deaf
from nodes import Journal, book, cluster, leader_of, until
from paxos.errors import ValueTooLarge
from paxos.testing import cluster as simulated
from raw_peer import cluster_token, connect, hello, incarnation, refused, still_works, until_closed

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZE = 4 * MIB
MAX_FRAME = 8 * MIB
BUFFER = 65_536


class Slow:
    """Replaces node 2 in a cluster of two.

    It reads the messages of node 1 at its own pace, and answers the heartbeats so that node 1 stays leader.
    """

    def __init__(self, c: Engines) -> None:
        self.c = c
        self.told = dict(token=cluster_token(c), inc=incarnation(c, 2))
        c.stop(2)
        self.listening = socket.socket()
        self.listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
        self.listening.bind(c.addresses[2])
        self.listening.listen()
        self.out = connect(c)
        self.out.sendall(hello(c, **self.told))
        self.listening.settimeout(PATIENCE_SECONDS)
        self.conn, _ = self.listening.accept()
        self.conn.settimeout(PATIENCE_SECONDS)
        self.conn.sendall(hello(c, **self.told))  # node 1 has dialled, and waits for this answer (rule 29)
        self.stream = b""
        self.bytes = 0
        self.queue = SendQueue()
        self.assembly = Assembly(MAX_FRAME)
        self.frames: list[tuple[int, int, bytes]] = []  # where it ends in the stream, type, frame

    def send(self, kind: int, **fields: Any) -> None:
        token = cluster_token(self.c) & (2**64 - 1)
        self.out.sendall(frames.frame(kind, 2, cluster_token=token, inc=self.told["inc"], **fields))

    def read(self) -> None:
        """Reads once from the connection."""
        data = self.conn.recv(BUFFER)
        assert data, "the leader closed the connection"
        self.stream += data
        self.bytes += len(data)
        while True:
            code, need = check_frame(self.stream)
            if code == 1:
                return
            assert code == 0
            frame, self.stream = self.stream[:need], self.stream[need:]
            self.frames.append((self.bytes - len(self.stream), frame[13], frame))
            if frame[13] == HEARTBEAT:
                self.send(HEARTBEAT_REPLY, ballot=self.ballot(frame), sent_at=0)
            elif self.queue.heard(frame):
                self.out.sendall(receipts := self.queue.front(8))
                self.queue.consume(len(receipts))
            elif frame[13] == PIECE and (whole := self.assembly.take(frame)) is not None:
                self.frames.append((self.bytes - len(self.stream), whole[13], whole))

    @staticmethod
    def ballot(frame: bytes) -> frames.Ballot:
        round_, inc_hi, inc_lo, node, _ = frames.BALLOT.unpack_from(frame, frames.HEAD.size)
        return (round_, node, inc_hi, inc_lo)

    def of(self, *kinds: int) -> list[bytes]:
        return [frame for _, kind, frame in self.frames if kind in kinds]

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for s in (self.conn, self.out, self.listening):
            s.close()


def two(path: Path) -> Engines:
    """Nodes 1 and 2, with node 1 as leader."""
    c = Engines(
        path,
        2,
        max_value=SIZE,
        segment_size=5 * MIB,
        heartbeat_ns=10**7,
        election_min_ns=10**9,
        election_max_ns=2 * 10**9,
    )
    c.start()
    if c.wait_leader() == 2:
        c.running[2].group(0).allow_leading(False)
        c.until(lambda: c.leader() == 1)
    return c


def test_heartbeats_pass_between_the_pieces_and_a_value_is_sent_once(tmp_path: Path) -> None:
    """This holds however slowly the peer reads. An Accept is not sent again before it has left."""
    c = two(tmp_path)
    try:
        with Slow(c) as peer:
            value = os.urandom(SIZE)
            seq = c.running[1].group(0).submit(0, [value], c.running[1].now() + HOUR_NS)
            while not peer.of(ACCEPT):
                # Before each read the leader has sent two more heartbeats, one every 10 ms. So the transfer takes more
                # than a second, although an Accept of this size may be sent again after 230 ms.
                sent = c.running[1].group(0).status().frames_sent
                c.until(lambda sent=sent: c.running[1].group(0).status().frames_sent > sent + 1)  # type: ignore[misc]
                peer.read()
            (accept,) = peer.of(ACCEPT)
            assert accept.endswith(value)
            at = [end for end, kind, _ in peer.frames if kind == HEARTBEAT]
            gaps = [after - before for before, after in zip([0, *at], at, strict=False)]
            assert len(at) > 20
            assert max(gaps) < SIZE // 4, f"bytes between two heartbeats: {gaps}"
            assert {kind for _, kind, _ in peer.frames} - {STARTS, frames.RECEIPT} == {
                HELLO,
                PROBE,
                HEARTBEAT,
                PIECE,
                ACCEPT,
            }
            assert peer.frames[0][1] == HELLO, "this comes first, whatever else waits"
            assert sum(len(piece) - 80 for piece in peer.of(PIECE)) == len(accept)
            peer.send(frames.ACCEPTED, ballot=peer.ballot(accept), **dict.fromkeys(("first", "last"), instance(accept)))
            c.until(lambda: seq in c.settled(1))
            assert c.settled(1)[seq] == [value]
            while len(peer.of(HEARTBEAT)) < len(at) + 100:
                peer.read()
            # The Accept may be sent again once: after its last piece has left, while the answer is on its way.
            assert len([f for f in peer.of(PIECE) if f[80:84] == b"PXF1"]) <= 2, "number of transfers that began"
    finally:
        c.stop()


def instance(accept: bytes) -> int:
    found: int = struct.unpack_from("<Q", accept, frames.HEAD.size + frames.BALLOT.size)[0]
    return found


def test_a_value_still_in_transfer_is_not_requested_again(tmp_path: Path) -> None:
    """The slow node hears that an instance is chosen while its Accept still arrives in pieces. It does not ask for the
    value."""
    c = two(tmp_path)
    try:
        with Slow(c) as peer:
            value = os.urandom(SIZE)
            seq = c.running[1].group(0).submit(0, [value], c.running[1].now() + HOUR_NS)
            while not peer.of(ACCEPT):
                peer.read()
            (accept,) = peer.of(ACCEPT)
            # Now node 1 is the slow node. It gets the same Accept from node 2, which is leader under a higher ballot.
            round_, *_ = peer.ballot(accept)
            mine = (round_ + 1, 2, *peer.told["inc"])
            where = instance(accept)
            later = frames.frame(
                ACCEPT, 2, data=accept[128:], value=(1, 1), ballot=mine, instance=where, own_from=where, chosen=where,
                cluster_token=cluster_token(c) & (2**64 - 1), inc=peer.told["inc"],
            )  # fmt: skip
            later = resealed(later, chain=c.running[1].group(0).status().chain)
            parts = [later[at : at + 65_536] for at in range(0, len(later), 65_536)]
            tell = dict(ballot=mine, own_from=where, settled=where + 1, chosen=where + 1)
            chain = frames.chain([(1, accept[128:])], where, c.running[1].group(0).status().chain)
            peer.send(HEARTBEAT, **(tell | {"chosen": where}), chain=c.running[1].group(0).status().chain)
            peer.send(PROBE, sent_at=2, oldest_data=1)
            for number, part in enumerate(parts):
                peer.send(PIECE, data=part, transfer=1, total=len(later), offset=number * 65_536)
                peer.send(HEARTBEAT, **tell, chain=chain)
            # The answer to this heartbeat comes after everything that the messages before it have caused.
            peer.send(HEARTBEAT, **tell, chain=chain, sent_at=77)
            while not peer.of(HEARTBEAT_REPLY):
                peer.read()
            assert not peer.of(frames.LEARN)
            c.until(lambda: c.values(1) == [value])
            assert seq in c.settled(1)
            # Nothing waits any more, so the next Accept was lost. Then the node does ask.
            peer.send(PROBE, sent_at=3)
            while not peer.of(frames.LEARN):
                peer.send(HEARTBEAT, **(tell | {"chosen": where + 2}), chain=1, sent_at=78)
                peer.read()
    finally:
        c.stop()


def resealed(frame: bytes, *, chain: int) -> bytes:
    raw = bytearray(frame)
    raw[56:60] = struct.pack("<I", chain)
    raw[8:12] = struct.pack("<I", frames.crc(bytes(raw[12:])))
    return bytes(raw)


def test_a_new_leader_takes_over_a_large_value(tmp_path: Path) -> None:
    """Node 1 reports the value to the candidate in pieces, like an Accept."""
    c = two(tmp_path)
    try:
        value = os.urandom(SIZE)
        with Slow(c):
            records = c.running[1].group(0).status().log_records
            c.running[1].group(0).submit(0, [value], c.running[1].now() + HOUR_NS)
            c.until(lambda: c.running[1].group(0).status().log_records > records)
            c.running[1].group(0).allow_leading(False)
        sent = c.running[1].group(0).status().bytes_sent
        c.start(2)
        c.until(lambda: c.leader() == 2)
        c.until(lambda: c.values(1) == c.values(2) == [value])
        assert c.running[1].group(0).status().bytes_sent - sent > SIZE
    finally:
        c.stop()


# ---- pieces that are refused ----


@pytest.fixture(scope="module")
def engines(tmp_path_factory: pytest.TempPathFactory) -> Any:
    c = Engines(tmp_path_factory.mktemp("engines"))
    c.start()
    c.wait_leader()
    yield c
    c.stop()


def whole(c: Engines, *, sender: int = 2) -> bytes:
    data = frames.chunk(2, 1, [bytes(200_000)])
    token = cluster_token(c) & (2**64 - 1)
    return frames.frame(FORWARD, sender, data=data, count=1, cluster_token=token, inc=incarnation(c, sender))


def part(c: Engines, frame: bytes, at: int, size: int = 65_536, transfer: int = 1, total: int = 0) -> bytes:
    token = cluster_token(c) & (2**64 - 1)
    return frames.frame(
        PIECE, 2, data=frame[at : at + size], transfer=transfer, total=total or len(frame), offset=at, cluster_token=token,
        inc=incarnation(c, 2),
    )  # fmt: skip


WRONG = {
    "offset": ("piece", lambda c: part(c, whole(c), 0) + part(c, whole(c), 100_000)),
    "interleaved": ("piece", lambda c: part(c, whole(c), 0) + part(c, whole(c), 0, transfer=2)),
    "sender": ("piece", lambda c: part(c, whole(c, sender=3), 0)),
    "total": ("length", lambda c: part(c, whole(c), 0, total=66 * MIB)),
    "crc": ("crc", lambda c: b"".join(part(c, whole(c)[:-1] + b"?", at) for at in range(0, 200_000, 65_536))),
    "whole": ("length", whole),
}


@pytest.mark.parametrize("what", WRONG)
def test_an_invalid_piece_ends_the_connection(engines: Engines, what: str) -> None:
    reason, make = WRONG[what]
    before = refused(engines, reason)

    def refuses() -> bool:
        # The real node 2 runs as well. If it connects again before all these bytes have arrived, this connection ends
        # without being counted, and the test tries again.
        with contextlib.suppress(ConnectionError), connect(engines) as s:
            s.sendall(hello(engines) + make(engines))
            assert until_closed(s) == b""
        return refused(engines, reason) > before

    engines.until(refuses)
    still_works(engines)


def test_a_piece_before_the_handshake_ends_the_connection(engines: Engines) -> None:
    before = refused(engines, "no_hello")
    with connect(engines) as s:
        s.sendall(part(engines, whole(engines), 0, 1000))
        assert until_closed(s) == b""
    engines.until(lambda: refused(engines, "no_hello") == before + 1)


def test_a_transfer_that_ends_halfway_does_no_harm(engines: Engines) -> None:
    with connect(engines) as s:
        s.sendall(hello(engines) + part(engines, whole(engines), 0))
    still_works(engines)
    assert engines.running[1].group(0).status().core_refused == 0


# ---- nodes ----


@pytest.mark.long  # writes most of a gigabyte
def test_small_values_are_chosen_while_large_ones_are_sent(tmp_path: Path) -> None:
    """One value of 40 MiB is proposed at the leader, and one is forwarded. A node that was down fetches both."""

    async def body() -> None:
        addresses = book()
        options: dict[str, Any] = {
            "max_value": 40 * MIB,
            "tuning": paxos.Tuning(segment_bytes=41 * MIB),
            "election_timeout": 5.0,
        }
        async with cluster(tmp_path, addresses=addresses, **options) as nodes:
            leader = await leader_of(nodes)
            other, away = (node for node in nodes.values() if node is not leader)
            number, leadership = (await away.status()).node_id, (await leader.status()).leadership
            await away.close()
            ended = False
            done = 0

            async def small() -> None:
                nonlocal done
                while not ended:
                    await other.propose(b"small", timeout=60)
                    done += 1

            task = asyncio.create_task(small())
            for at in (leader, other):
                await at.propose(os.urandom(40 * MIB), timeout=60)
                await until(lambda before=done: done > before + 10, "small values are still chosen")  # type: ignore[misc]
            ended = True
            await task
            nodes[number] = await paxos.Node.open(
                tmp_path / str(number), node_id=number, cluster=addresses, state_machine=Journal, **options
            )
            last = (await leader.status()).chosen
            await until(
                lambda: all(node.status().result().applied >= last for node in nodes.values()),
                "all nodes have applied everything",
            )
            status = [await node.status() for node in nodes.values()]
            # Sent are two Accepts, one Forward and two values for the node that was down. On a very slow disk some are
            # sent twice.
            assert sum(s.bytes_sent for s in status) < 2 * 5 * 40 * MIB
            assert len({s.checksum for s in status if s.applied == status[0].applied}) == 1
            assert {s.leadership for s in status} == {leadership}

    asyncio.run(body())


def test_time_without_listening_counts_once_during_a_long_write() -> None:
    """Otherwise a node that has written a large value would wait for a dead leader for many seconds."""
    c = simulated.Cluster(lambda node, before: Journal())
    try:
        assert c.run_until(lambda: c.leader() is not None, 10)
        follower = next(replica.handle for replica in c.replicas if replica is not c.leader())
        assert follower is not None
        for _ in range(2):
            assert deaf(follower, [40, 80, 120]) == 120
            assert deaf(follower, [200]) == 80, "another write in the same round"
            c.run(0.1)
    finally:
        c.close()


def test_a_value_may_have_at_most_64_mib() -> None:
    assert paxos.Options.make(max_value=64 * MIB).max_value == 64 * MIB
    with pytest.raises(paxos.ConfigError, match="a whole number of bytes from 1 to 67108864"):
        paxos.Options.make(max_value=64 * MIB + 1)


@pytest.mark.long  # takes much memory and disk
def test_a_value_of_64_mib_is_chosen(tmp_path: Path) -> None:
    async def body() -> None:
        async with cluster(tmp_path, 1, max_value=64 * MIB) as nodes:
            value = bytes(64 * MIB)
            assert await nodes[1].propose(value, timeout=60) == 0
            with pytest.raises(ValueTooLarge):
                await nodes[1].propose(value + b"x")

    asyncio.run(body())
