"""How peers are reached: by names whose addresses change, and by addresses that change in the membership."""

import asyncio
import gc
import os
import socket
import stat
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from any_disk import mount_of
from engines import PATIENCE_SECONDS, SMALL, Engines
from frames import MEMBERS, membership, row
from model_checking._names import use_python
from nodes import Journal, until
from paxos.errors import ConfigError
from paxos.native.engine.engine_events import LogMessage
from paxos.native.network._engine import Engine
from ports import free_ports
from raw_peer import ANSWER_BYTES, HELLO, REFUSE, answering, connect, frame, hello, incarnation, until_closed

pytestmark = pytest.mark.slow

LEARNER, OBSERVER, LEAVING = 1, 2, 3
UNKNOWN = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


class Names:
    """The addresses of host names. A name with an Event resolves to 127.0.0.1 as soon as the event is set."""

    def __init__(self) -> None:
        self.book: dict[str, list[str] | OSError | threading.Event] = {}
        self.asked: list[str] = []
        self.real = socket.getaddrinfo

    def getaddrinfo(self, host: str, port: int, *args: Any, **options: Any) -> list[Any]:
        if host not in self.book:
            return self.real(host, port, *args, **options)
        self.asked.append(host)
        answer = self.book[host]
        if isinstance(answer, threading.Event):
            assert answer.wait(2 * PATIENCE_SECONDS)
            answer = ["127.0.0.1"]
        if isinstance(answer, OSError):
            raise answer
        return [
            (socket.AF_INET6, socket.SOCK_STREAM, 6, "", (ip, port, 0, 0))
            if ":" in ip
            else (socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port))
            for ip in answer
        ]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[Names]:
    made = Names()
    monkeypatch.setattr(socket, "getaddrinfo", made.getaddrinfo)
    use_python(True)
    yield made
    use_python(False)
    for answer in made.book.values():
        if isinstance(answer, threading.Event):
            answer.set()


@pytest.fixture
def c(tmp_path: Path, names: Names) -> Iterator[Engines]:
    made = Engines(tmp_path)
    yield made
    made.stop()


def by_name(c: Engines, node: int = 3, name: str = "db3.test") -> tuple[str, int]:
    """Makes the other nodes look for this node by its name. Returns the address where it listens."""
    own = c.addresses[node]
    c.addresses[node] = (name, own[1])
    return own


def connected(c: Engines, *nodes: int) -> bool:
    return all(all(c.running[node].group(0).status().peers.values()) for node in nodes or c.running)


# ---- the membership, as bytes ----


def rows(engine: Engine) -> tuple[int, list[tuple[Any, ...]]]:
    """The version, and the rows as (node, role, inc_hi, inc_lo, since, instead, address)."""
    data = engine.group(0).membership()
    version, count = struct.unpack_from("<II", data)
    at = 56
    found = []
    for _ in range(count):
        *row, size = struct.unpack_from("<IIQQQII", data, at)
        at += 40 + size
        found.append((*row, data[at - size : at].decode()))
    return version, found


def change(
    c: Engines, edit: Callable[[tuple[Any, ...]], tuple[Any, ...]], *among: int, new: tuple[Any, ...] | None = None
) -> None:
    """Replaces each row by ``edit(row)``, and adds ``new``. Waits until the nodes ``among``, or all running ones, know
    it."""
    leader = c.wait_leader(among)
    version, old = rows(c.running[leader])
    table = [*map(edit, old), *([new] if new else [])]
    data = struct.pack("<II", version, len(table))
    for *fields, address in table:
        data += struct.pack("<IIQQQII", *fields, len(address)) + address.encode()
    c.running[leader].group(0).change_members(data)
    c.until(lambda: all(rows(c.running[node])[0] > version for node in among or c.running))


def address_of(node: int, address: str) -> Callable[[tuple[Any, ...]], tuple[Any, ...]]:
    return lambda row: (*row[:6], address) if row[0] == node else row


# ---- names ----


def test_a_host_name_is_resolved_at_each_connect(c: Engines, names: Names) -> None:
    host, port = by_name(c)
    names.book["db3.test"] = ["127.0.0.1"]
    c.start(1, 2)
    c.start(3, bind=(host, port))
    c.propose(c.wait_leader(), b"before")
    c.stop(3)
    names.book["db3.test"] = ["127.0.0.2"]
    c.start(3, bind=("127.0.0.2", port))
    c.until(lambda: connected(c))
    c.propose(c.wait_leader(), b"behind")
    c.wait_level()


def test_an_unresolved_name_is_logged_and_tried_again(c: Engines, names: Names) -> None:
    host, port = by_name(c)
    names.book["db3.test"] = UNKNOWN
    c.start(1, 2)
    c.start(3, bind=(host, port))
    words = (
        f"node 3 at db3.test:{port} cannot be reached: "
        "the name does not resolve (Name or service not known); trying again"
    )
    c.until(lambda: words in c.logs(1) and words in c.logs(2))
    assert not c.running[1].group(0).status().bootstrapped
    names.book["db3.test"] = ["127.0.0.1"]
    c.wait_leader()
    c.until(lambda: connected(c))


@pytest.mark.parametrize("lost", [UNKNOWN, None], ids=["unknown", "no answer"])
def test_without_an_answer_the_last_known_address_is_used(c: Engines, names: Names, lost: OSError | None) -> None:
    host, port = by_name(c)
    names.book["db3.test"] = ["127.0.0.1"]
    c.start(1, 2)
    c.start(3, bind=(host, port))
    c.wait_leader()
    c.until(lambda: connected(c))
    names.book["db3.test"] = lost or threading.Event()
    c.stop(3)
    c.until(lambda: not connected(c, 1) and not connected(c, 2))
    c.start(3, bind=(host, port))
    c.until(lambda: connected(c))


def test_each_attempt_tries_the_next_address(c: Engines, names: Names) -> None:
    host, port = by_name(c)
    names.book["db3.test"] = ["::1", "127.0.0.3", "127.0.0.1"]
    c.start(1, 2)
    c.start(3, bind=(host, port))
    c.until(lambda: connected(c))
    c.wait_leader()


def test_a_hanging_name_lookup_delays_neither_work_nor_shutdown(c: Engines, names: Names) -> None:
    c.start()
    c.wait_leader()
    c.stop()
    by_name(c)
    hanging = names.book["db3.test"] = threading.Event()
    c.start(1, 2)
    c.until(lambda: "does not resolve (no answer within 1 s)" in c.logs(1) + c.logs(2))
    c.propose(c.wait_leader(), b"v")
    assert names.asked == ["db3.test"] * 2, "each node asks once, and keeps waiting for the answer"
    c.stop()
    hanging.set()  # only now can the lookups end


def test_a_lookup_leaves_no_descriptor_behind(c: Engines, names: Names) -> None:
    c.start()
    c.wait_leader()
    c.stop()
    gc.collect()  # objects of earlier tests must not close their files in between
    before = len(os.listdir("/proc/self/fd"))
    names.book["db3.test"] = ["127.0.0.1"]
    own = by_name(c)
    for _ in range(3):
        c.start(1, 2)
        c.start(3, bind=own)
        c.until(lambda: connected(c))
        c.stop()
    assert len(names.asked) >= 6
    end = time.monotonic() + PATIENCE_SECONDS
    while len(os.listdir("/proc/self/fd")) != before:
        assert time.monotonic() < end
        threading.Event().wait(0.01)


def test_the_system_resolves_names_as_well(c: Engines) -> None:
    own = by_name(c, name="localhost")
    c.start(1, 2)
    c.start(3, bind=own)
    c.until(lambda: connected(c))
    c.stop(2, 3)
    c.addresses[2] = ("no-such-host.invalid", 7)
    c.stop(1)
    c.start(1)
    c.until(lambda: "node 2 at no-such-host.invalid:7 cannot be reached: the name does not resolve (" in c.logs(1))


# ---- addresses in the membership ----


@pytest.mark.parametrize("name", ["127.0.0.2", "db3.test"])
def test_the_address_in_the_membership_is_used(c: Engines, names: Names, name: str) -> None:
    """The address may also be a name, and the running node may have started without any."""
    names.book["db3.test"] = ["127.0.0.2"]
    (port,) = free_ports(1)
    c.start()
    c.wait_leader()
    old = c.addresses[3]
    c.stop(3)
    change(c, address_of(3, f"{name}:{port}"))
    c.start(3, bind=("127.0.0.2", port))
    c.until(lambda: connected(c))
    c.wait_level()
    # The address also counts after a restart. The log says that cluster= names another one.
    c.stop(1)
    c.start(1)
    c.until(lambda: connected(c))
    words = (
        f"node 3 has the address {name}:{port} in the membership, "
        f"which takes precedence over {old[0]}:{old[1]} in cluster="
    )
    c.until(lambda: words in c.logs(1))
    c.addresses[3] = (name, port)
    c.stop(2)
    c.start(2)
    c.until(lambda: connected(c))
    assert "the membership has" not in c.logs(2)


def test_a_node_with_a_wrong_address_in_the_membership_is_still_found(c: Engines) -> None:
    """Node 3 stays where it is. The membership names an address where nobody listens, one that every node finds at
    itself, and text that is no address. The right address is in cluster= of the other nodes."""
    c.start()
    c.wait_leader()
    real = f"127.0.0.1:{c.addresses[3][1]}"
    for wrong in (f"127.0.0.1:{free_ports(1)[0]}", f"0.0.0.0:{c.addresses[1][1]}", "elsewhere"):
        change(c, address_of(3, wrong), 1, 2)
        words = f"node 3 does not answer at {wrong}, its address in the membership. This node has found it at {real}"
        c.until(lambda words=words: words in c.logs(1) and words in c.logs(2))  # type: ignore[misc]
        c.until(lambda: connected(c))
        c.propose(c.wait_leader(), b"v")
    c.wait_level()


def test_a_node_without_an_address_is_not_dialled_where_it_says(c: Engines) -> None:
    """Rule 29. The cluster= of node 1 names only some of the members, and a copy of node 3 runs elsewhere."""
    c.start()
    c.wait_leader()
    own, three = incarnation(c, 3), c.addresses[3]
    c.stop(1, 3)
    c.addresses = {node: c.addresses[node] for node in (1, 2)}
    c.start(1)
    with socket.create_server(("127.0.0.1", 0)) as elsewhere, connect(c) as s:
        elsewhere.setblocking(False)
        s.sendall(hello(c, sender=3, inc=own, address=f"127.0.0.1:{elsewhere.getsockname()[1]}".encode()))
        assert s.recv(ANSWER_BYTES, socket.MSG_WAITALL)[13] == HELLO
        c.propose(c.wait_leader(), b"v")
        c.wait_level()
        with pytest.raises(BlockingIOError):
            elsewhere.accept()
    c.addresses[3] = three
    c.start(3)
    c.running[1].add_address(3, f"{three[0]}:{three[1]}")
    c.until(lambda: connected(c))
    change(c, address_of(3, "elsewhere"), 1, 2)  # the new address counts like one in cluster=
    c.until(lambda: f"This node has found it at {three[0]}:{three[1]}" in c.logs(1))


def test_a_copy_that_names_its_own_address_is_not_dialled(c: Engines) -> None:
    """Rule 29. Node 2 is down, and a copy of its data directory runs elsewhere."""
    c.start()
    c.wait_leader()
    own = incarnation(c, 2)
    c.stop(2)
    with socket.create_server(("127.0.0.1", 0)) as elsewhere, connect(c) as s:
        elsewhere.setblocking(False)
        claimed = f"127.0.0.1:{elsewhere.getsockname()[1]}"
        s.sendall(hello(c, inc=own, address=claimed.encode()))
        assert s.recv(ANSWER_BYTES, socket.MSG_WAITALL)[13] == HELLO
        c.until(lambda: f"node 2 at 127.0.0.1:{c.addresses[2][1]} cannot be reached" in c.logs(1))
        assert f"Only if you have moved the node there: paxos member move 2 {claimed}" in c.logs(1)
        with pytest.raises(BlockingIOError):
            elsewhere.accept()


@pytest.mark.parametrize("impostor", ["silent", "of another cluster", "for another node"])
def test_only_a_hello_is_sent_before_the_right_answer(c: Engines, impostor: str) -> None:
    """Rule 29. Another process has taken over the address of node 2."""
    c.start()
    c.wait_leader()
    cluster_token = int(c.running[1].group(0).status().cluster_token, 16)
    c.stop(2)
    c.wait_leader([1, 3])
    c.until(lambda: not c.running[1].group(0).status().peers[2])  # the connection below may be that of node 3
    with socket.create_server(c.addresses[2]) as listening:
        listening.settimeout(PATIENCE_SECONDS)
        s, _ = listening.accept()
        with s:
            s.settimeout(PATIENCE_SECONDS)
            got = s.recv(ANSWER_BYTES, socket.MSG_WAITALL)
            to = int.from_bytes(got[20:24], "little")
            if impostor == "of another cluster":
                s.sendall(answering(to=to, token=cluster_token + 1, state=2))
            elif impostor == "for another node":
                s.sendall(answering(to=to + 1, token=cluster_token, state=2))
            assert (got[13], s.recv(1)) == (HELLO, b""), "the node ends the connection and sends nothing more"
    assert not c.running[1].group(0).status().peers[2]


def test_a_new_node_is_reached_at_its_address_in_the_membership(c: Engines) -> None:
    c.start()
    c.propose(c.wait_leader(), b"v")
    own = ("127.0.0.1", free_ports(1)[0])
    change(c, lambda row: row, new=(4, OBSERVER, 0, 0, 0, 0, ""))
    change(c, address_of(4, f"{own[0]}:{own[1]}"))
    c.addresses[4] = own
    c.start(4)
    c.until(lambda: c.values(4) == [b"v"])
    c.until(lambda: connected(c))


def test_a_removed_node_is_disconnected_and_told_why(c: Engines) -> None:
    c.start()
    gone = next(node for node in (1, 2, 3) if node != c.wait_leader())
    stay = [node for node in (1, 2, 3) if node != gone]
    change(c, lambda row: (row[0], LEAVING, *row[2:]) if row[0] == gone else row)
    c.until(lambda: all(gone not in c.running[node].group(0).status().peers for node in stay))
    words = f"node {gone} is not a member of this cluster"
    c.until(lambda: all(f"node {node} refused this node: {words}" in c.logs(gone) for node in stay))
    c.until(lambda: all(c.running[node].group(0).status().frames_refused["not_member"] > 0 for node in stay))
    assert [c.running[node].group(0).status().frames_refused["not_admitted"] for node in stay] == [0, 0], (
        "its connections were closed"
    )
    c.propose(c.wait_leader(stay), b"v")
    c.wait_level(*stay)


def test_differences_between_cluster_option_and_membership_are_logged(c: Engines) -> None:
    """It is normal that cluster= names only some of the members."""
    c.start()
    c.wait_leader()
    three = c.addresses
    for told, level in (({1: three[1], 2: three[2]}, 20), ({**three, 9: ("127.0.0.1", 9)}, 30)):
        c.stop(1)
        c.addresses = told
        c.start(1)
        words = f"the members are the nodes [1, 2, 3]. cluster= names {list(told)}, but is used for"
        c.until(lambda words=words: words in c.logs(1))  # type: ignore[misc]
        assert [e.level for e in c.events[1] if isinstance(e, LogMessage) and words in e.text] == [level]


# ---- refused nodes ----


def test_a_node_refused_before_it_was_added_becomes_a_member(c: Engines) -> None:
    """One of the nodes that refused node 4 is down."""
    c.start()
    c.wait_leader()
    own = c.addresses[4] = ("127.0.0.1", free_ports(1)[0])
    c.start(4)
    c.until(lambda: all(f"node {node} refused this node" in c.logs(4) for node in (1, 2, 3)))
    c.stop(3)
    change(c, lambda row: row, 1, 2, new=(4, LEARNER, 0, 0, 0, 0, f"127.0.0.1:{own[1]}"))
    mine = int(c.running[4].group(0).status().incarnation[16:], 16)
    c.until(lambda: any(row[0] == 4 and row[3] == mine for row in rows(c.running[4])[1]))
    assert not c.running[4].group(0).status().replaced


def test_refusals_by_another_cluster_do_not_prove_a_removal(c: Engines) -> None:
    """Rule 30. Node 3 may have the last copy of the data, and processes of another cluster answer at the addresses of
    the other nodes."""
    c.start()
    c.wait_leader()
    c.stop(1, 2)
    text = b"node 3 is not a member of\x1b[2J\nthis cluster"
    for node in (1, 2):
        with socket.create_server(c.addresses[node]) as listening:
            listening.settimeout(PATIENCE_SECONDS)
            s, _ = listening.accept()
            with s:
                s.recv(ANSWER_BYTES, socket.MSG_WAITALL)
                s.sendall(frame(REFUSE, struct.pack("<II", 3, len(text)) + text, sender=node))
                s.settimeout(PATIENCE_SECONDS)
                assert s.recv(1) == b""
        told = rf"node {node} refused this node: node 3 is not a member of\x1b[2J\nthis cluster"
        c.until(lambda told=told: told in c.logs(3))  # type: ignore[misc]
    status = c.running[3].group(0).status()
    assert (status.replaced, status.votes) == (False, True)


@pytest.mark.parametrize("newer", [0, 1])
def test_only_a_newer_table_of_members_proves_a_removal(c: Engines, newer: int) -> None:
    """Rule 30. Node 3 is alone. A member that may be an old copy says that node 3 is not a member."""
    c.start()
    change(c, address_of(1, f"127.0.0.1:{c.addresses[1][1]}"))
    cluster_token = int(c.running[3].group(0).status().cluster_token, 16)
    c.stop(1, 2)
    table = membership([row(1), row(2), bytes(40)], 1 + newer)
    bootstrap = struct.pack("<QQII", cluster_token >> 64, cluster_token & (2**64 - 1), 64, 0)
    answer = answering(to=3, token=cluster_token, state=2) + frame(MEMBERS, bootstrap + table) + frame(REFUSE, bytes(8))
    with socket.create_server(c.addresses[2]) as listening:
        listening.settimeout(PATIENCE_SECONDS)
        for _ in range(4):  # node 3 believes the table after it has heard from no majority for an election timeout
            s, _ = listening.accept()
            with s:
                s.settimeout(PATIENCE_SECONDS)
                s.recv(ANSWER_BYTES, socket.MSG_WAITALL)
                s.sendall(answer)
                while s.recv(65536):
                    pass
    if newer:
        c.until(lambda: c.running[3].group(0).status().replaced)
    assert c.running[3].group(0).status().replaced == bool(newer)


def test_members_from_a_node_that_has_dialled_are_ignored(c: Engines) -> None:
    """Rule 30. Node 1 is alone, and seeks newer members. A copy of node 2 and an unknown node bring some."""
    c.start()
    c.wait_leader()
    own, token = incarnation(c, 2), int(c.running[1].group(0).status().cluster_token, 16)
    c.stop(2, 3)
    bootstrap = struct.pack("<QQII", token >> 64, token & (2**64 - 1), 64, 0)
    table = bootstrap + membership([row(1), row(2), row(9)], 5)

    def has_alarm() -> bool:
        for sender, inc in ((2, own), (9, (1, 2))):
            with connect(c) as s:
                s.sendall(hello(c, sender=sender, inc=inc, config=5) + frame(MEMBERS, table, sender=sender) + bytes(64))
                until_closed(s)
        return "knows no live member" in c.logs(1)

    c.until(has_alarm)
    assert "An unknown node 9 says that it has newer members" in c.logs(1)
    assert c.running[1].group(0).status().membership_version == 0


def next_type(s: socket.socket) -> int | None:
    """Reads one frame, and returns its type. Returns None at the end of the connection."""
    if not (head := s.recv(16, socket.MSG_WAITALL)):
        return None
    s.recv(int.from_bytes(head[4:8], "little") - len(head), socket.MSG_WAITALL)
    return head[13]


def test_a_non_member_in_cluster_is_asked_only_while_no_leader_is_known(c: Engines) -> None:
    """Rule 30. Node 9 knows no newer members yet, so node 1 asks again. It sends nothing but HELLOs."""
    c.start()
    c.wait_leader()
    c.stop()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(PATIENCE_SECONDS)
        three, c.addresses = c.addresses, c.addresses | {9: listening.getsockname()}
        c.start(1)
        s, _ = listening.accept()
        with s:
            s.settimeout(PATIENCE_SECONDS)
            assert next_type(s) == HELLO
            s.sendall(hello(c, sender=9, inc=(1, 2)))
            assert [next_type(s), next_type(s)] == [HELLO, HELLO]
            assert c.running[1].group(0).status().peers == {2: False, 3: False}
            c.addresses = three
            c.start(2, 3)
            c.wait_leader()
            while (sent := next_type(s)) is not None:
                assert sent == HELLO


def test_a_non_member_is_believed_only_if_its_id_is_known_to_be_new(c: Engines) -> None:
    """Rule 30. The engine has not been told the former members yet; then node 9 is one of them; then it is not."""
    c.start()
    c.wait_leader()
    token = int(c.running[1].group(0).status().cluster_token, 16)
    c.stop()
    bootstrap = struct.pack("<QQII", token >> 64, token & (2**64 - 1), 64, 0)
    table = frame(MEMBERS, bootstrap + membership([row(9)], 5), sender=9)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(PATIENCE_SECONDS)
        c.addresses = c.addresses | {9: listening.getsockname()}
        c.start(1)
        s, _ = listening.accept()
        with s:
            s.settimeout(PATIENCE_SECONDS)
            assert next_type(s) == HELLO
            s.sendall(hello(c, sender=9, inc=(1, 2)))
            for former in [2, 9], [2, 8]:
                s.sendall(table)
                assert next_type(s) == HELLO
                assert not c.running[1].group(0).status().replaced
                c.running[1].set_former_members(former)
            assert next_type(s) == HELLO
            s.sendall(table)
            c.until(lambda: c.running[1].group(0).status().replaced)


def test_each_hello_with_older_members_gets_the_newer_ones(c: Engines) -> None:
    """Rule 30. Node 2 may have ignored the first answer, because it still hoped for a leader."""
    c.start()
    change(c, address_of(3, f"127.0.0.1:{c.addresses[3][1]}"))
    c.wait_level()
    own = incarnation(c, 2)
    c.stop(2)
    with connect(c) as s:
        s.sendall(hello(c, inc=own) * 2 + hello(c, inc=own, config=1) + bytes(64))
        assert [next_type(s) for _ in range(3)] == [HELLO, MEMBERS, MEMBERS]
        assert until_closed(s) == b""


def test_a_removed_node_gets_the_members_with_the_refusal(c: Engines) -> None:
    """Rule 30. Node 3 was stopped while it was removed."""
    c.start()
    c.wait_leader()
    c.stop(3)
    change(c, lambda row: (row[0], LEAVING, *row[2:]) if row[0] == 3 else row)
    c.until(lambda: all(3 not in c.running[node].group(0).status().peers for node in (1, 2)))
    c.start(3)
    c.until(lambda: c.running[3].group(0).status().replaced)
    assert [row[0] for row in rows(c.running[3])[1]] == [1, 2, 0]


# ---- the first start, and idle connections ----


def test_the_first_start_names_the_missing_nodes(c: Engines) -> None:
    c.start(1, 2)
    c.until(lambda: all("It waits for node 3. Start the missing nodes" in c.logs(node) for node in (1, 2)))
    c.start(3)
    c.wait_leader()


def test_idle_connections_are_probed_every_second(c: Engines) -> None:
    """Otherwise a firewall forgets the connections between followers, and the next election has to wait."""
    c.start()
    c.until(lambda: connected(c))
    ports = {port for _, port in c.addresses.values()}
    probed = 0
    for fd in map(int, os.listdir("/proc/self/fd")):
        try:
            if not stat.S_ISSOCK(os.fstat(fd).st_mode):
                continue
            with socket.socket(fileno=os.dup(fd)) as s:
                ends = {s.getsockname()[1], s.getpeername()[1]}
                if ends & ports:
                    assert s.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
                    assert s.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 1
                    probed += 1
        except OSError, IndexError:
            continue  # not a connection
    assert probed == 12, "two connections for each pair of nodes, with two ends each"


# ---- where to listen ----


def test_the_listening_address_may_be_a_name_that_resolves(tmp_path: Path, names: Names) -> None:
    (port,) = free_ports(1)
    names.book["here.test"] = ["127.0.0.2"]
    names.book["nowhere.test"] = UNKNOWN
    address = {1: ("10.99.99.99", port), 2: ("nowhere.test", 7)}
    engine = Engine(str(tmp_path / "1"), 1, address, bind=("here.test", port), **SMALL)
    socket.create_connection(("127.0.0.2", port), PATIENCE_SECONDS).close()
    engine.stop()
    with pytest.raises(ConfigError, match=r"nowhere.test.*Name or service not known.*bind="):
        Engine(str(tmp_path / "2"), 1, address, bind=("nowhere.test", port))
    with pytest.raises(ConfigError, match=r"nowhere.test.*Name or service not known.*cluster="):
        Engine(str(tmp_path / "2"), 2, address)
    assert not (tmp_path / "2").exists()


def test_a_node_waits_until_its_own_name_resolves(
    tmp_path: Path, names: Names, caplog: pytest.LogCaptureFixture
) -> None:
    names.book["db1.test"] = UNKNOWN
    cluster = {1: f"db1.test:{free_ports(1)[0]}"}

    async def main() -> None:
        opening = asyncio.create_task(
            paxos.Node.open(
                tmp_path / "1", node_id=1, cluster=cluster, state_machine=Journal, insecure=True, auto_init=True
            )
        )
        await until(
            lambda: "its own name 'db1.test' does not resolve (Name or service not known)" in caplog.text, "it says so"
        )
        names.book["db1.test"] = ["127.0.0.1"]
        async with await opening as node:
            await node.wait_ready(PATIENCE_SECONDS)

    asyncio.run(main())


def test_a_node_opens_although_names_of_others_do_not_resolve(tmp_path: Path, names: Names) -> None:
    names.book["db2.test"] = UNKNOWN
    first, second = free_ports(2)
    cluster = {1: f"127.0.0.9:{first}", 2: "db2.test:7"}
    options: dict[str, Any] = {"state_machine": Journal, "insecure": True, "require_mount": mount_of(tmp_path)}

    async def main() -> None:
        async with await paxos.Node.open(
            tmp_path / "1", node_id=1, cluster=cluster, bind=f"127.0.0.1:{first}", **options
        ) as node:
            socket.create_connection(("127.0.0.1", first), PATIENCE_SECONDS).close()
            assert not (await node.status()).leader_id

    asyncio.run(main())
    with paxos.SyncNode.open(tmp_path / "2", node_id=1, cluster=cluster, bind=f"127.0.0.1:{second}", **options):
        socket.create_connection(("127.0.0.1", second), PATIENCE_SECONDS).close()
