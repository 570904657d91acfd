"""A listener that takes the place of a node behind a slow link.

The listener answers each HELLO as that node would, and then only reads. It reads the leader's stream at a given rate,
which has the same effect on the sender as a slow link. It notes when each heartbeat comes out of the stream.
"""

import socket
import struct
import threading
import time
from typing import Final

from paxos.native.protocol._codec import checksum

#: Header of a frame, and the part of a HELLO before the two starts that it names.
HEAD: Final = struct.Struct("<IIIBBHIIQQQQII")
HELLO_HEAD: Final = struct.Struct("<QQIIIIII")
#: A start of a node: 48 bytes that begin with the node's incarnation.
START_BYTES: Final = 48
HELLO: Final = 1
HEARTBEAT: Final = 24
#: Receive buffer of the listener. Bytes in it have left the sender, but their heartbeats have not been noted yet.
BUFFER_BYTES: Final = 1 << 17
SLICE_BYTES: Final = 1 << 14


def answer(hello: bytes) -> bytes:
    """Returns the HELLO with which the receiver of ``hello`` proves itself. ``hello`` names the receiver's newest start.

    The rest is the sender's own: both belong to the same cluster.
    """
    magic, length, _, version, kind, flags, group, sender, cluster_token, *_ = HEAD.unpack_from(hello)
    *cluster, to, _, state, config, oldest, newest = HELLO_HEAD.unpack_from(hello, HEAD.size)
    starts = HEAD.size + HELLO_HEAD.size
    of_sender, of_receiver = (
        hello[starts : starts + START_BYTES],
        hello[starts + START_BYTES : starts + 2 * START_BYTES],
    )
    incarnation_high, incarnation_low, *_, restarts = struct.unpack("<QQQQQII", of_receiver)
    header = (version, kind, flags, group, to, cluster_token, incarnation_high, incarnation_low, 0, 0, 0)
    rest = struct.pack("<BBHIIQQQQII", *header)
    rest += HELLO_HEAD.pack(*cluster, sender, restarts, state, config, oldest, newest) + of_receiver + of_sender
    rest += bytes(length - HEAD.size - HELLO_HEAD.size - 2 * START_BYTES)
    return struct.pack("<III", magic, length, checksum(rest)) + rest


class Listener:
    """Accepts connections at an address, reads ``rate`` bytes per second (0: no limit), and notes times of heartbeats."""

    def __init__(self, address: tuple[str, int], rate: int) -> None:
        self._rate = rate
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if rate:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        self._socket.bind(address)
        self._socket.listen()
        self._ends = False
        self._threads = [threading.Thread(target=self._accept)]
        self.heartbeats: list[float] = []
        self.bytes = 0
        self._threads[0].start()

    def _accept(self) -> None:
        self._socket.settimeout(0.05)
        while not self._ends:
            try:
                connection, _ = self._socket.accept()
            except TimeoutError:
                continue
            self._threads.append(threading.Thread(target=self._read, args=(connection,)))
            self._threads[-1].start()

    def _read(self, connection: socket.socket) -> None:
        connection.settimeout(0.05)
        stream, skip = b"", 0
        due = time.perf_counter()
        with connection:
            while not self._ends:
                try:
                    data = connection.recv(SLICE_BYTES if self._rate else 1 << 18)
                except TimeoutError:
                    continue
                except ConnectionResetError:
                    return
                if not data:
                    return
                now = time.perf_counter()
                self.bytes += len(data)
                if skip >= len(data):
                    skip -= len(data)
                else:
                    stream += data[skip:]
                    skip = 0
                    while len(stream) >= HEAD.size:
                        (length,) = struct.unpack_from("<I", stream, 4)
                        if stream[13] == HELLO:
                            if len(stream) < length:
                                break
                            connection.sendall(answer(stream[:length]))
                        if stream[13] == HEARTBEAT:
                            self.heartbeats.append(now)
                        skip = max(length - len(stream), 0)
                        stream = stream[length:]
                if self._rate:
                    due = max(due, now - 0.01) + len(data) / self._rate
                    if due > now:
                        time.sleep(due - now)

    def close(self) -> None:
        """Ends all threads of the listener."""
        self._ends = True
        for thread in self._threads:
            thread.join()
        self._socket.close()
