"""Wrong input on a node's port: the node counts it by reason, answers or closes the connection, and continues."""

import contextlib
import os
import re
import socket
import stat
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from descriptors import no_free_descriptors
from engines import PATIENCE_SECONDS, Engines
from model_checking._bare_core import check_frame
from paxos.native.engine.engine_events import LogMessage
from paxos.native.protocol._codec import checksum
from raw_peer import (
    ACCEPT,
    ANSWER_BYTES,
    BOOTSTRAP,
    HEARTBEAT,
    HELLO,
    PIECE,
    REFUSE,
    answering,
    cluster_token,
    connect,
    frame,
    hello,
    incarnation,
    refused,
    still_works,
    until_closed,
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engines]:
    c = Engines(tmp_path_factory.mktemp("engines"))
    c.start()
    c.wait_leader()
    yield c
    c.stop()


GARBAGE = {
    "magic": b"GET / HTTP/1.1\r\n" * 8,
    "version": frame(BOOTSTRAP, bytes(48), version=1),
    "length": frame(HELLO, bytes(40), length=0x7FFFFFFF),
    "crc": frame(HELLO, bytes(392))[:-1] + b"\1",
    "type": frame(99, bytes(32)),
    "body": frame(BOOTSTRAP, bytes(33)),
    "no_hello": frame(BOOTSTRAP, bytes(20) + b"\1\0\0\0" + bytes(24)),
}


@pytest.mark.parametrize("reason", GARBAGE)
def test_garbage_is_counted_and_ends_the_connection(cluster: Engines, reason: str) -> None:
    before = refused(cluster, reason)
    with connect(cluster) as s:
        s.sendall(GARBAGE[reason])
        assert until_closed(s) == b""
    cluster.until(lambda: refused(cluster, reason) == before + 1)
    still_works(cluster)


@pytest.mark.parametrize("reason", GARBAGE)
def test_garbage_after_a_good_handshake_ends_the_connection_too(cluster: Engines, reason: str) -> None:
    """The member whose id was used gets its connection back."""
    name = "sender" if reason == "no_hello" else reason
    before = refused(cluster, name)
    with connect(cluster) as s:
        data = GARBAGE[reason] if name != "sender" else frame(HEARTBEAT, bytes(64), sender=3)
        s.sendall(hello(cluster) + data)
        assert until_closed(s) == b""
    cluster.until(lambda: refused(cluster, name) == before + 1)
    still_works(cluster)


@pytest.mark.parametrize("kind", ["hello", "piece", "heartbeat"])
def test_a_node_takes_nothing_from_an_unknown_node(cluster: Engines, kind: str) -> None:
    """The unknown node says that it knows a newer membership. The node keeps nothing of a large frame from it."""
    unknown = {"sender": 9, "inc": (1, 2)}
    first = hello(cluster, **unknown, config=7)  # type: ignore[arg-type]
    head = struct.pack("<III", 0x31465850, 1 << 20, 0) + struct.pack("<BBHII", 13, ACCEPT, 0, 0, 9) + bytes(40)
    data = {
        "hello": first,
        "piece": frame(PIECE, struct.pack("<QII", 1, 1 << 20, 0) + head + bytes(1000), sender=9),
        "heartbeat": frame(HEARTBEAT, bytes(64), sender=9),
    }[kind]
    before = cluster.running[1].group(0).status().frames_refused
    with connect(cluster) as s:
        s.sendall(first + data)
        assert b"node 1 has missed the change that added node 9" in until_closed(s)
    cluster.until(lambda: refused(cluster, "not_member") == before["not_member"] + 1)
    assert cluster.running[1].group(0).status().frames_refused == {**before, "not_member": before["not_member"] + 1}
    still_works(cluster)


REFUSALS = {
    "not_for_me": ({"to": 3}, "this is node 1"),
    "other_cluster": ({"token": 12345 << 64 | 678}, "another cluster"),
    "not_member": ({"sender": 9, "inc": (1, 2)}, "node 9 is not a member"),
    "other_incarnation": ({"inc": (1, 2)}, "another incarnation"),
    "no_common_version": (
        {"versions": (14, 15), "named": 15},
        "versions 13 to 13 of the protocol, and node 2 speaks versions 14 to 15",
    ),
    "no_common_version:older": (
        {"versions": (12, 12), "named": 12},
        "versions 13 to 13 of the protocol, and node 2 speaks versions 12 to 12",
    ),
}


@pytest.mark.parametrize("reason", REFUSALS)
def test_a_refused_handshake_is_answered_with_the_reason(cluster: Engines, reason: str) -> None:
    options, text = REFUSALS[reason]
    reason = reason.partition(":")[0]
    if reason == "other_incarnation":  # the node whose id is used must be heard, so it is the leader or answers it
        leader = cluster.wait_leader()
        options = {"sender": leader if leader != 1 else 2, **options}
    before = refused(cluster, reason)
    with connect(cluster) as s:
        s.sendall(hello(cluster, **options))  # type: ignore[arg-type]
        s.shutdown(socket.SHUT_WR)
        said = until_closed(s)
    assert said[13] == REFUSE
    assert checksum(said[12:]) == struct.unpack("<I", said[8:12])[0]
    assert struct.unpack("<I", said[68:72])[0] == len(said) - 72
    assert text in said[72:].decode()
    cluster.until(lambda: refused(cluster, reason) == before + 1)
    still_works(cluster)


def test_a_peer_of_a_later_release_learns_the_common_version(cluster: Engines) -> None:
    """The peer names its newest version in the header, and its HELLO has unknown fields. Both then use version 13."""
    before = cluster.running[1].group(0).status().frames_refused
    beat = {"cluster_token": cluster_token(cluster) & (2**64 - 1), "incarnation": incarnation(cluster, 2)}
    beats = [frame(HEARTBEAT, bytes(64), version=version, **beat) for version in (13, 14)]  # type: ignore[arg-type]
    greeting = hello(cluster, versions=(13, 14), named=14, more=b"a field of a later release")
    cluster.stop(2)  # otherwise it connects again, which ends the connection of this test
    with connect(cluster) as s:
        s.sendall(greeting + b"".join(beats))
        answer = s.recv(ANSWER_BYTES, socket.MSG_WAITALL)
        assert check_frame(answer) == (0, ANSWER_BYTES)
        assert answer[13] == HELLO
        assert struct.unpack("<I", answer[80:84]) == (2,), "the answer is meant for node 2"
        assert struct.unpack("<II", answer[96:104]) == (13, 13)
        assert until_closed(s) == b""
    cluster.until(lambda: refused(cluster, "version") == before["version"] + 1)
    assert cluster.running[1].group(0).status().frames_refused == {**before, "version": before["version"] + 1}
    cluster.start(2)
    still_works(cluster)


def test_frames_of_another_cluster_after_the_handshake_are_refused(cluster: Engines) -> None:
    before = refused(cluster, "not_admitted")
    with connect(cluster) as s:
        s.sendall(hello(cluster) + frame(HEARTBEAT, bytes(64), cluster_token=1, incarnation=incarnation(cluster, 2)))
        assert until_closed(s) == b""
    cluster.until(lambda: refused(cluster, "not_admitted") == before + 1)
    still_works(cluster)


def test_frames_of_an_unknown_group_are_refused(cluster: Engines) -> None:
    before = refused(cluster, "group")
    with connect(cluster) as s:
        s.sendall(
            hello(cluster)
            + frame(
                HEARTBEAT,
                bytes(64),
                group=7,
                cluster_token=cluster_token(cluster) & (2**64 - 1),
                incarnation=incarnation(cluster, 2),
            )
        )
        assert until_closed(s) == b""
    cluster.until(lambda: refused(cluster, "group") == before + 1)
    still_works(cluster)


def test_a_frame_may_arrive_byte_by_byte(cluster: Engines) -> None:
    before = cluster.running[1].group(0).status()
    with connect(cluster) as s:
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in hello(cluster, to=3):  # a refusal shows that the frame was understood
            s.sendall(bytes([byte]))
        said = until_closed(s)
    assert said[13] == REFUSE
    assert cluster.running[1].group(0).status().frames_refused["length"] == before.frames_refused["length"]


def test_a_silent_connection_is_closed(cluster: Engines) -> None:
    before = refused(cluster, "no_hello")
    with connect(cluster) as s:
        assert until_closed(s) == b""
    cluster.until(lambda: refused(cluster, "no_hello") == before + 1)


def test_many_unknown_connections_do_not_keep_members_out(cluster: Engines) -> None:
    crowd = [connect(cluster) for _ in range(100)]
    try:
        cluster.until(lambda: refused(cluster, "too_many") > 0)
        cluster.stop(2)
        cluster.start(2)
        cluster.until(lambda: all(cluster.running[2].group(0).status().peers.values()))
        cluster.until(lambda: all(cluster.running[1].group(0).status().peers.values()))
        still_works(cluster)
    finally:
        for s in crowd:
            s.close()


def test_refusals_are_logged_at_a_limited_rate(cluster: Engines) -> None:
    seen = len(cluster.events[1])
    before = refused(cluster, "magic")
    started = time.monotonic()
    for _ in range(50):
        with connect(cluster) as s:
            s.sendall(b"x" * 64)
            until_closed(s)
    cluster.until(lambda: refused(cluster, "magic") == before + 50)
    seconds = time.monotonic() - started
    lines = [e for e in cluster.events[1][seen:] if isinstance(e, LogMessage) and "bad magic" in e.text]
    assert len(lines) <= seconds + 2


@settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_no_input_ends_the_node(cluster: Engines, data: st.DataObject) -> None:
    """Random bytes, and valid frames with a few changed bytes, before and after the handshake."""
    good = hello(cluster) + frame(HEARTBEAT, bytes(64), sender=2, incarnation=incarnation(cluster, 2))
    stream = bytearray(data.draw(st.one_of(st.just(good), st.binary(max_size=300)), label="stream"))
    for _ in range(data.draw(st.integers(0, 4), label="changes")):
        if stream:
            at = data.draw(st.integers(0, len(stream) - 1))
            stream[at] = data.draw(st.integers(0, 255))
    with connect(cluster) as s:
        with contextlib.suppress(ConnectionResetError, BrokenPipeError):
            s.sendall(bytes(stream))
            s.shutdown(socket.SHUT_WR)
        until_closed(s)
    cluster.pump(0.0)
    assert cluster.running[1].group(0).status().bootstrapped


def test_the_cluster_still_chooses_after_all_bad_input(cluster: Engines) -> None:
    still_works(cluster)
    assert cluster.chosen(1) == cluster.chosen(3)


def test_a_dialled_node_answers_with_one_hello_and_perhaps_a_refusal(tmp_path: Path) -> None:
    text = b"node 2 speaks versions 13 to 14"
    answer = answering(versions=(13, 14), more=b"of a later release", version=14)
    refusal = frame(REFUSE, struct.pack("<II", 6, len(text)) + text + b", and more of a later release", version=14)
    with Engines(tmp_path) as c:
        with socket.create_server(c.addresses[2]) as listening:
            listening.settimeout(PATIENCE_SECONDS)
            c.start(1)
            for said, reason in ((answer + refusal, ""), (answer + answer, "direction"), (answer, "")):
                s, _ = listening.accept()
                with s:
                    greeting = s.recv(ANSWER_BYTES, socket.MSG_WAITALL)
                    assert struct.unpack("<II", greeting[96:104]) == (13, 13)
                    s.sendall(said)
                    if said != answer:
                        assert s.recv(1) == b"", "the node closes the connection"
                if reason:
                    c.until(lambda reason=reason: refused(c, reason) == 1)  # type: ignore[misc]
                c.pump()
        c.until(lambda: "node 2 refused this node: node 2 speaks versions 13 to 14" in c.logs(1))
        assert "later release" not in c.logs(1)
        assert sum(c.running[1].group(0).status().frames_refused.values()) == 1


def test_a_node_that_receives_its_own_hello_as_the_answer_ends_the_connection(tmp_path: Path) -> None:
    """While a peer on the same machine is down, the kernel may connect the dialling socket to itself."""
    with Engines(tmp_path) as c:
        with socket.create_server(c.addresses[2]) as listening:
            listening.settimeout(PATIENCE_SECONDS)
            c.start(1)
            s, _ = listening.accept()
        with s:
            s.settimeout(PATIENCE_SECONDS)
            while data := s.recv(65536):
                s.sendall(data)
        c.until(lambda: refused(c, "direction") == 1)
        c.until(lambda: not c.running[1].group(0).status().peers[2])


def test_a_refusal_right_after_the_hello_is_logged_even_if_the_peer_sends_nothing_more(tmp_path: Path) -> None:
    text = b"node 1 is not a member\nERROR a line that the peer has made up"
    answer = answering()
    refusal = frame(REFUSE, struct.pack("<II", 3, len(text)) + text)
    with Engines(tmp_path) as c:
        with socket.create_server(c.addresses[2]) as listening:
            listening.settimeout(PATIENCE_SECONDS)
            c.start(1)
            s, _ = listening.accept()
        with s:
            s.settimeout(PATIENCE_SECONDS)
            s.recv(ANSWER_BYTES, socket.MSG_WAITALL)
            # With MSG_MORE, the kernel waits for the shutdown, and sends both frames and the end in one packet.
            s.send(answer + refusal, socket.MSG_MORE)
            s.shutdown(socket.SHUT_WR)
            assert s.recv(1) == b"", "the node closes the connection"
        c.until(lambda: r"node 2 refused this node: node 1 is not a member\nERROR a line" in c.logs(1))


def test_a_node_accepts_connections_without_free_descriptors(tmp_path: Path) -> None:
    with Engines(tmp_path) as c:
        c.start()
        c.wait_leader()
        with no_free_descriptors() as taken:
            os.close(taken.pop())  # for the socket of this test
            with connect(c) as s:
                s.sendall(hello(c))
                assert s.recv(ANSWER_BYTES, socket.MSG_WAITALL)[13] == HELLO
        still_works(c)


def test_a_wiped_node_returns_once_its_old_incarnation_is_silent(tmp_path: Path) -> None:
    with Engines(tmp_path) as c:
        c.start()
        c.wait_leader()
        c.propose(1, b"v")
        c.stop(3)
        (c.directory / "3").rename(c.directory / "3.gone")
        c.start(3)
        c.until(lambda: "empty data directory" in c.logs(3))
        c.wait_leader([1, 2])  # if node 3 was the leader, a proposal made meanwhile may have an unknown outcome
        c.propose(1, b"w")
        c.until(lambda: c.values(3) == c.values(1) and c.running[3].group(0).status().votes)
        assert c.running[3].group(0).status().membership_version == 1
        # The new node 3 votes, so it and one other node are a majority.
        c.stop(2)
        c.wait_leader([1, 3])
        c.propose(3, b"x")


def test_a_cluster_option_that_differs_from_the_membership_is_logged(tmp_path: Path) -> None:
    with Engines(tmp_path) as c:
        c.start()
        c.wait_leader()
        c.stop()
        c.addresses[4] = ("127.0.0.1", 1)
        c.start(1, 2, 3)
        c.until(lambda: "the members are the nodes [1, 2, 3]" in c.logs(1))
        c.propose(c.wait_leader(), b"v")


def test_empty_nodes_with_different_cluster_lists_bootstrap_no_cluster(tmp_path: Path) -> None:
    with Engines(tmp_path, 2) as c:
        c.start(1)
        c.addresses[3] = ("127.0.0.1", 1)
        c.start(2)
        c.until(lambda: c.running[1].group(0).status().frames_refused["other_config"] > 0)
        c.until(lambda: "refused this node: node 1 was given other members" in c.logs(2))
        assert not c.running[1].group(0).status().bootstrapped


def _watched() -> set[int]:
    """The files that the epoll instances of this process watch, by inode."""
    found = set()
    for fd in os.listdir("/proc/self/fdinfo"):
        with contextlib.suppress(OSError):
            text = Path("/proc/self/fdinfo", fd).read_text()
            found |= {int(ino, 16) for ino in re.findall(r"^tfd:.* ino:(\w+)", text, re.MULTILINE)}
    return found


def _mode(fd: int) -> int:
    with contextlib.suppress(OSError):
        return os.fstat(fd).st_mode
    return 0


@pytest.mark.linux_calls
def test_a_closed_socket_gets_no_events_even_if_a_child_holds_it(tmp_path: Path) -> None:
    """A process that starts holds copies of all sockets for a moment. Events would then name a freed connection."""
    c = Engines(tmp_path, 2)
    copies = []
    try:
        c.start()
        c.wait_leader()
        for fd in map(int, os.listdir("/proc/self/fd")):
            if not stat.S_ISSOCK(_mode(fd)):
                continue
            with socket.socket(fileno=os.dup(fd)) as one, contextlib.suppress(OSError):
                to = one.getpeername()  # fails if the socket only listens
                if to == c.addresses[2] or one.getsockname() == c.addresses[1]:
                    copies.append(one.dup())  # node 1 has dialled node 2, or has accepted its connection
        held = {os.fstat(copy.fileno()).st_ino for copy in copies}
        assert len(held & _watched()) == 2
        c.stop(2)
        c.until(lambda: not held & _watched())
    finally:
        for copy in copies:
            copy.close()
        c.stop()
