"""A peer that writes frames to a plain socket, good ones and bad ones."""

import contextlib
import socket
import struct

from engines import PATIENCE_SECONDS, Engines
from paxos.native.protocol._codec import checksum

HELLO, REFUSE, BOOTSTRAP, PIECE, ACCEPT, HEARTBEAT = 1, 2, 3, 6, 22, 24
ANSWER_BYTES = 456  # bytes of the HELLO with which a node answers a good HELLO


def frame(
    kind: int,
    body: bytes,
    *,
    sender: int = 2,
    version: int = 13,
    length: int | None = None,
    group: int = 0,
    cluster_token: int = 0,
    incarnation: tuple[int, int] = (0, 0),
) -> bytes:
    rest = struct.pack("<BBHIIQQQQII", version, kind, 0, group, sender, cluster_token, *incarnation, 0, 0, 0) + body
    return struct.pack("<III", 0x31465850, 12 + len(rest) if length is None else length, checksum(rest)) + rest


def incarnation(c: Engines, node: int) -> tuple[int, int]:
    text = c.running[node].group(0).status().incarnation
    return int(text[:16], 16), int(text[16:], 16)


def cluster_token(c: Engines) -> int:
    return int(c.running[1].group(0).status().cluster_token, 16)


def hello(
    c: Engines,
    *,
    sender: int = 2,
    to: int = 1,
    token: int | None = None,
    state: int = 2,
    inc: tuple[int, int] | None = None,
    config: int = 0,
    versions: tuple[int, int] = (13, 13),
    named: int = 11,
    address: bytes = b"",
    more: bytes = b"",
) -> bytes:
    """Returns a HELLO frame.

    - ``versions``: the oldest and the newest version that the peer speaks.
    - ``named``: the version in the frame's header.
    - ``address``: where the peer says that it can be reached.
    - ``more``: the bytes of fields that a later release has added.
    """
    whole = cluster_token(c) if token is None else token
    body = struct.pack("<QQIIIIII", whole >> 64, whole & (2**64 - 1), to, 1, state, config, *versions)
    body += bytes(96) + address.ljust(256, b"\0") + more
    return frame(
        HELLO,
        body,
        sender=sender,
        version=named,
        cluster_token=whole & (2**64 - 1),
        incarnation=inc or incarnation(c, sender),
    )


def answering(
    *,
    to: int = 1,
    token: int = 0,
    state: int = 0,
    versions: tuple[int, int] = (13, 13),
    more: bytes = b"",
    version: int = 13,
) -> bytes:
    """Returns the HELLO with which node 2 answers node ``to``. Without options, node 2 is empty."""
    body = struct.pack("<QQIIIIII", token >> 64, token & (2**64 - 1), to, 1, state, 0, *versions) + bytes(352) + more
    return frame(HELLO, body, version=version)


def refused(c: Engines, reason: str) -> int:
    return c.running[1].group(0).status().frames_refused[reason]


def connect(c: Engines) -> socket.socket:
    s = socket.create_connection(c.addresses[1], PATIENCE_SECONDS)
    s.settimeout(PATIENCE_SECONDS)
    return s


def until_closed(s: socket.socket) -> bytes:
    """Returns the bytes that the node sends before it closes the connection. The answer to a good HELLO is left out."""
    said = b""
    with contextlib.suppress(ConnectionResetError):
        while data := s.recv(65536):
            said += data
    return said[ANSWER_BYTES:] if said[13:14] == bytes([HELLO]) else said


def still_works(c: Engines) -> None:
    c.wait_leader()
    c.propose(1, b"still")
    c.wait_level()
