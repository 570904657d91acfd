"""A firewall forgets connections without a word. An election must not wait until the kernel gives them up."""

import contextlib
import socket
from collections.abc import Iterator

import pytest

from engines import Engines, MakeEngines
from tcp_filters import forget, sockets

pytestmark = pytest.mark.slow


def ends(c: Engines, *nodes: int) -> Iterator[socket.socket]:
    """Yields both ends of each connection to the ports of these nodes."""
    ports = {c.addresses[node][1] for node in nodes}
    for end in sockets():
        with contextlib.suppress(OSError):  # not a connection
            if {end.getsockname()[1], end.getpeername()[1]} & ports:
                yield end


def bootstrapped(c: Engines) -> int:
    """Waits until all nodes are connected, and have chosen a value. Returns the leader."""
    c.until(lambda: all(all(engine.group(0).status().peers.values()) for engine in c.running.values()))
    c.propose(c.wait_leader(), b"before")
    c.wait_level()
    return c.wait_leader()


@pytest.mark.parametrize("priority", [1, pytest.param(0, marks=pytest.mark.long)])
@pytest.mark.linux_calls
@pytest.mark.tcp_filters
def test_an_election_replaces_forgotten_connections(make_engines: MakeEngines, priority: int) -> None:
    """A node with priority 0 never asks. It must notice that its answers do not arrive."""
    c = make_engines()
    c.start(1, 2)
    c.start(3, priority=priority)
    leader = bootstrapped(c)
    others = [node for node in c.running if node != leader]
    for end in ends(c, *others):
        # The kernel would give up after 5 s. Without these limits, only the election can end a connection.
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
        forget(end)
    c.stop(leader)
    c.propose(c.wait_leader(but=leader), b"after")
    c.wait_level()
    assert [c.values(node) for node in others] == [[b"before", b"after"]] * 2


@pytest.mark.long
def test_a_peer_that_lives_but_does_not_answer_keeps_its_connection(make_engines: MakeEngines) -> None:
    """The other nodes lack the groups. So they answer no election, like nodes that are too busy."""
    c = make_engines()
    c.start()
    bootstrapped(c)

    def connections() -> set[tuple[object, object]]:
        return {(end.getsockname(), end.getpeername()) for end in ends(c, 1, 2, 3)}

    before = connections()
    c.make_groups(*range(1, 51), nodes=[1])
    sent = c.running[1].group(0).status().frames_sent
    c.until(lambda: c.running[1].group(0).status().frames_sent > sent + 800)  # about six elections in each group
    assert connections() == before
    assert len(before) == 12
