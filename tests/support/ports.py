"""Ports for nodes that are started later, killed and started again. No other process gets them in between."""

import atexit
import random
import re
import socket
import sys
from collections import deque

# These are below the range from which the kernel takes ports for outgoing connections, and below the fixed ports
# of the examples in the documentation.
PORTS = range(12_000, 27_000)
KEPT_PORTS = 128

_taken: set[int] = set()
_held: deque[socket.socket] = deque()


@atexit.register
def _release() -> None:
    while _held:
        _held.pop().close()


def free_port() -> int:
    """A free loopback port that this process has not used before.

    The last ``KEPT_PORTS`` ports stay bound here, so a test run beside this one finds them in use. A server can still listen
    on them, because it sets SO_REUSEADDR. Only Linux allows that. Other systems hold the UDP port of the same number.
    """
    for _ in range(1000):
        port = random.choice(PORTS)
        if port in _taken:
            continue
        _taken.add(port)
        held = socket.socket(type=socket.SOCK_STREAM if sys.platform == "linux" else socket.SOCK_DGRAM)
        try:
            held.bind(("127.0.0.1", port))
            if sys.platform != "linux":
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            held.close()
            continue
        # Only now, because bind() must fail if another process holds the port.
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _held.append(held)
        if len(_held) > KEPT_PORTS:
            _held.popleft().close()
        return port
    raise AssertionError("no free port found")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


def on_free_ports(text: str) -> str:
    """Replaces the ports in an example, because test_docs.py may use them at the same time."""
    return re.sub(r"127\.0\.0\.1:\d+", lambda _: f"127.0.0.1:{free_port()}", text)
