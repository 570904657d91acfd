"""Drops the packets of a socket, and tells conftest.py whether the tests with the marker ``tcp_filters`` can run."""

from __future__ import annotations

import ctypes
import socket
import struct

SO_ATTACH_FILTER = 26
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # the BPF program "return 0"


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
