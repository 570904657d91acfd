"""A client cannot escape its budgets by closing connections whose calls still wait."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import hiredis
import pytest

import paxos
from nodes import DEADLINE, Journal, book
from paxos.config import parse_address
from paxos.remote.server.budgets import budgets_of
from process_cluster import wait_until

LARGE = bytes(400_000)


class Site(ExitStack):
    """Only node 1 knows the kind ``new``."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder, self.cluster = folder, book(3)
        self.at = self.cluster.pop(3)
        (acl := folder / "acl").write_text("user a on >a ~* +@read +@write +ping\nuser b on >b ~* +@read +@write +ping")
        self.node = self.open(1, "new", serve=self.at, access=paxos.Access(acl_file=acl))
        self.budgets = budgets_of(self.node._runtime)

    def open(self, node: int, *kinds: str, **options: Any) -> paxos.SyncNode:
        options |= {"cluster": self.cluster, "kinds": dict.fromkeys(["old", *kinds], Journal), "mirror": False}
        return self.enter_context(
            paxos.SyncNode.open(self.folder / str(node), node_id=node, state_machine=Journal, **options)
        )

    def leave(self, user: str, *calls: tuple[Any, ...]) -> bytes:
        """Begins calls without a time limit, and disconnects. Returns the replies that have come at once."""
        commands = [("AUTH", user, user), *[("CALL", 1, *call[:2], "inf x1", *call[2:]) for call in calls], ("PING",)]
        with socket.create_connection(parse_address(self.at), DEADLINE) as sock:
            sock.sendall(b"".join(map(hiredis.pack_command, commands)))
            replies = b""
            while b"+PONG" not in replies:
                more = sock.recv(4096)
                assert more
                replies += more
        wait_until(lambda: not self.budgets.connections.used, "the node has seen the end")
        return replies


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path) as made:
        yield made


def test_calls_count_until_the_node_lets_go_of_them(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    # Its look at a call lets go of nothing.
    monkeypatch.setattr("paxos.remote.server.life_signs.SIGN_EVERY_SECONDS", 0.0001)
    site.budgets.bytes.resize(8 << 20)
    read = "", "READ", "", "", "linearizable", "", 1
    for call in (read, ("unknown", "PROPOSE", "", ""), ("unknown", "EVENTS")):
        assert b"Overloaded" not in site.leave("a", (*call, LARGE))
    assert b"Overloaded" in site.leave("a", (*read, LARGE))
    assert b"Overloaded" not in site.leave("a", (*read, b"small")) + site.leave("b", (*read, LARGE))
    assert any(b"Overloaded" in site.leave("a", (*read, bytes(14_000))) for _ in range(20))
    with paxos.connect_sync(site.at, user="a", password="a") as client:
        assert client.status().node_id == 1
    site.open(2)
    wait_until(
        lambda: not any(each.left_behind_bytes for each in site.budgets._shares.values()), "all calls have ended"
    )
    assert b"Overloaded" not in site.leave("a", (*read, LARGE))


def test_groups_that_nobody_waits_for_do_not_hold_up_their_user(site: Site) -> None:
    site.open(2).wait_ready(DEADLINE)
    wanted = [json.dumps({"name": kind, "kind": kind, "voters": None, "since": 0}) for kind in ("new", "old")]
    site.leave("a", *[("", "CREATEGROUP", each) for each in wanted])
    with paxos.connect_sync(site.at, user="a", password="a") as client:
        client.create_group("wanted", kind="old", timeout=DEADLINE)
    assert [group.name for group in site.node.groups()] == ["wanted"]
    with (
        paxos.connect_sync(site.at, user="b", password="b") as client,
        pytest.raises(paxos.ConfigError, match="does not know the kind"),
    ):
        client.create_group("first", kind="none", timeout=0)  # it has no other call to wait for
