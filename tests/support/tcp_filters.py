"""Drops the packets of a socket, and tells conftest.py whether the tests with the marker ``tcp_filters`` can run."""

import contextlib
import ctypes
import os
import socket
import stat
import struct
from collections.abc import Iterator

SO_ATTACH_FILTER = 26
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # the BPF program "return 0"


def sockets() -> Iterator[socket.socket]:
    """Yields a copy of each IPv4 socket of this process."""
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # closed meanwhile
            if stat.S_ISSOCK(os.fstat(fd).st_mode):
                with socket.socket(fileno=os.dup(fd)) as each:
                    if each.family == socket.AF_INET:
                        yield each


def forget(end: socket.socket) -> None:
    """From now on no packet reaches this end."""
    end.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(DROP_ALL)))


def missing() -> str | None:
    with socket.socket() as probe:
        try:
            forget(probe)
        except PermissionError:
            return "this kernel allows them only with CAP_NET_ADMIN"
    return None
