"""The two costs that no durable replication on this machine can avoid.

- A disk write of 4 KiB. It is direct and synchronous, and overwrites existing data. Several processes write at the same
  time, one for each node of the cluster.
- A network round trip of 100 bytes. Two processes exchange messages over TCP on the loopback interface. Both processes
  wait with epoll.
"""

import errno
import mmap
import multiprocessing
import os
import select
import socket
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

WRITE_BYTES = 4096
SPACE_BYTES = 16 * 1024 * 1024
MESSAGE_BYTES = 100


def measure_floor(directory: Path, writers: int, seconds: float) -> dict[str, float | str]:
    """Measures disk writes in ``directory`` with ``writers`` processes, and then round trips, each for ``seconds``.
    Returns median times in ms, and the latency that a node should reach with one client."""
    with ProcessPoolExecutor(writers, multiprocessing.get_context("spawn")) as pool:
        start = time.time() + min(1.0, 10 * seconds)  # all writers begin at this time, so they have a while to start
        writes = [pool.submit(time_writes, directory / f"floor{number}", start, seconds) for number in range(writers)]
        times, modes = zip(*(write.result() for write in writes), strict=True)
        with socket.create_server(("127.0.0.1", 0)) as server:
            peer = pool.submit(echo, server.getsockname())
            rtt = time_round_trips(server, seconds)
            peer.result()
    write = statistics.median(times)
    return {
        "floor_write_ms": write,
        "floor_rtt_ms": rtt,
        "floor_write_mode": "direct" if set(modes) == {"direct"} else "sync",
        "target_p50_ms": 0.060 + 1.1 * (write + rtt),
    }


def time_writes(path: Path, start: float, seconds: float) -> tuple[float, str]:
    """Returns the median time of a write in ms, and ``direct``, or ``sync`` if the file system refuses direct writes.

    ``start`` is the wall-clock time when the measurement begins.
    """
    flags, mode = os.O_RDWR | os.O_CREAT | os.O_DSYNC, "direct"
    try:
        descriptor = os.open(path, flags | os.O_DIRECT, 0o600)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        descriptor, mode = os.open(path, flags, 0o600), "sync"
    samples = []
    # Direct writes need aligned memory. mmap returns such memory.
    with mmap.mmap(-1, SPACE_BYTES) as zeros, mmap.mmap(-1, WRITE_BYTES) as block:
        assert os.pwritev(descriptor, [zeros], 0) == SPACE_BYTES
        block[:] = b"x" * WRITE_BYTES
        time.sleep(max(start - time.time(), 0))
        offset = 0
        end = time.perf_counter() + seconds
        while (began := time.perf_counter()) < end:
            assert os.pwritev(descriptor, [block], offset) == WRITE_BYTES
            samples.append(time.perf_counter() - began)
            offset = (offset + WRITE_BYTES) % SPACE_BYTES
    os.close(descriptor)
    return statistics.median(samples) * 1000, mode


def receive(poll: select.epoll, sock: socket.socket) -> bytes:
    """Returns one message, or fewer bytes if the peer has closed the connection."""
    data = b""
    while len(data) < MESSAGE_BYTES:
        poll.poll()
        part = sock.recv(MESSAGE_BYTES - len(data))
        if not part:
            break
        data += part
    return data


def echo(address: tuple[str, int]) -> None:
    """Sends each message back, until the peer closes the connection."""
    with socket.create_connection(address) as sock, select.epoll() as poll:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        poll.register(sock.fileno(), select.EPOLLIN)
        while data := receive(poll, sock):
            sock.sendall(data)


def time_round_trips(server: socket.socket, seconds: float) -> float:
    """Returns the median time of a round trip in ms."""
    connection, _ = server.accept()
    samples = []
    with connection, select.epoll() as poll:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        poll.register(connection.fileno(), select.EPOLLIN)
        end = time.perf_counter() + seconds
        while (began := time.perf_counter()) < end:
            connection.sendall(b"x" * MESSAGE_BYTES)
            assert len(receive(poll, connection)) == MESSAGE_BYTES, "the peer has ended"
            samples.append(time.perf_counter() - began)
    return statistics.median(samples) * 1000
