"""Asks the node of this machine for a seat, with which one thread maps the rows of a group; see remote/server/seats.py."""

import os
import socket
from contextlib import ExitStack
from typing import Final
from weakref import WeakSet

import hiredis

from paxos.errors import NotAvailable
from paxos.remote.rpc.addresses import parse_endpoint
from paxos.remote.rpc.replies import decode_error, encode, next_reply
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.syscalls import network_name
from paxos.typed.tables._versions import RowSeat

_SEAT_DESCRIPTORS: Final = 4
_seats: WeakSet[RowSeat] = WeakSet()


def _after_fork() -> None:
    """Closes the inherited sockets, which would keep the pins of a dead parent."""
    for seat in _seats:
        seat.close()


os.register_at_fork(after_in_child=_after_fork)


def is_near(address: str, offer: str) -> bool:
    """Whether this process can reach the seats of the node at ``address``. On another machine, anybody could bind ``offer``."""
    return bool(offer) and (isinstance(parse_endpoint(address), str) or offer.startswith(f"paxos {network_name()} "))


def attach(
    address: str, offer: str, credentials: UserCredentials, group: str, group_id: int, timeout: float
) -> tuple[RowSeat, bytes, int, socket.socket]:
    """Returns a seat, the description of the group, the board's descriptor, and the socket to the engine.

    It blocks up to ``timeout`` seconds for each step. Raises OSError, or the node's refusal as a PaxosError.
    """
    if not is_near(address, offer):
        raise NotAvailable(f"the node at {address} shares no rows with this process")
    endpoint, descriptors = parse_endpoint(address), list[int]()
    name, _, key = (endpoint, "", "") if isinstance(endpoint, str) else f"\0{offer}".rpartition(" ")
    with ExitStack() as undo, ExitStack() as files:
        sock = undo.enter_context(socket.socket(socket.AF_UNIX))
        sock.settimeout(timeout)
        sock.connect(name)
        context = None if isinstance(endpoint, str) else credentials.context()
        # The node leaves TLS after SEAT. The first exchange has then taken all that TLS itself sends.
        with context.wrap_socket(sock.dup(), server_hostname=endpoint[0]) if context else sock.dup() as wire:
            words = [each.encode() if isinstance(each, str) else each for each in credentials.args()]
            wire.sendall(key.encode() + encode([b"AUTH", *words] if words else [b"PING"]))
            with wire.makefile("rb") as lines:
                lines.readline(4096)  # after a failure, the node refuses the seat
            wire.sendall(encode([b"SEAT", group.encode(), b"%d" % group_id]))
        parser = hiredis.Reader()
        while (reply := next_reply(parser)) is False:
            data, received, _, _ = socket.recv_fds(sock, 1 << 16, _SEAT_DESCRIPTORS)
            for each in received:
                files.callback(os.close, each)
                os.set_inheritable(each, False)
            if not data:
                break
            descriptors += received
            parser.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            raise decode_error(str(reply))
        if not isinstance(reply, bytes) or len(descriptors) != _SEAT_DESCRIPTORS:
            raise NotAvailable(f"the node at {address} has sent no seat, or this process has too many open files")
        arena, page, board, line = descriptors
        _seats.add(seat := RowSeat(sock, arena, page))
        to_engine = undo.enter_context(socket.socket(fileno=os.dup(line)))
        result = seat, reply, os.dup(board), to_engine
        undo.pop_all()
        return result
