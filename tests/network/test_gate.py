"""The gate keeps connections out only for a short time, and its filter lets members in (rule 40)."""

from __future__ import annotations

import contextlib
import select
import socket
from collections.abc import Iterator

import pytest
from proof._bare_gate import BareGate

from engines import PATIENCE
from process_cluster import wait_until

MS = 10**6
SO_MEMINFO = 55  # the ninth counter of this socket option is the number of dropped packets
IPV4 = "::ffff:127.0.0.1"
#: Each of these differs from ::1 in only one of its four words.
NEAR = ["1::1", "0:0:1::1", "::1:0:0:1", "::2"]


@contextlib.contextmanager
def gated(host: str, members: list[str]) -> Iterator[tuple[BareGate, socket.socket]]:
    """The filter reads only IP headers. So the socket can use UDP, which never sends a dropped packet again."""
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as listening:
        listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listening.bind((host, 0))
        listening.settimeout(PATIENCE)
        yield BareGate(listening.fileno(), members), listening


def arrives(listening: socket.socket) -> bool:
    """Sends a packet from the socket's own address. Waits until the kernel has delivered or dropped it."""

    def drops() -> bytes:
        return listening.getsockopt(socket.SOL_SOCKET, SO_MEMINFO, 36)[32:]

    before = drops()
    listening.sendto(b"x", listening.getsockname())
    wait_until(lambda: drops() != before or bool(select.select([listening], [], [], 0)[0]), "the packet is handled")
    return drops() == before and listening.recv(1) == b"x"


@pytest.mark.parametrize("familiar", [False, True], ids=["stranger", "member"])
def test_past_work_keeps_connections_out_for_only_two_seconds(familiar: bool) -> None:
    with gated(IPV4, []) as (gate, _):
        for _ in range(3):
            gate.charge(1000 * MS, familiar)
        gate.wait(1999 * MS)
        assert gate.limits()
        gate.wait(101 * MS)  # a filter stays 100 ms longer
        assert not gate.limits()


def over_ipv6(members: list[str], passes: bool) -> object:
    """Many containers lack the address ::1, so ``make test`` must not need it."""
    return pytest.param("::1", members, passes, marks=pytest.mark.programs)


@pytest.mark.parametrize(
    ("source", "members", "passes"),
    [
        *[over_ipv6([near, "::1"], True) for near in [*NEAR, "127.0.0.1"]],
        over_ipv6(NEAR, False),
        over_ipv6(["0.0.0.0"], False),  # the packet has zeros where an IPv4 header has its source
        (IPV4, [*NEAR, "127.0.0.2", "127.0.0.1"], True),
        (IPV4, ["::1", IPV4], True),
        (IPV4, ["::1", "127.0.0.2"], False),
    ],
)
@pytest.mark.linux_calls
def test_the_filter_compares_the_whole_address(source: str, members: list[str], passes: bool) -> None:
    with gated(source, members) as (gate, listening):
        gate.charge(1000 * MS, False)
        assert arrives(listening) == passes
        gate.wait(2100 * MS)
        assert arrives(listening)
