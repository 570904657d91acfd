"""With TLS, only a node that has proved itself gets or sends a frame (rule 40). Python's own TLS plays the attacker."""

import contextlib
import random
import select
import socket
import ssl
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from attacker import client_context, client_hello
from engines import HOUR_NS, PATIENCE_SECONDS, Engines
from marks import long_cases
from paxos import Options
from paxos.group.members.member_table import HEAD, ROW, VOTER
from paxos.native.network.credentials import Credentials, Sources
from paxos.offline.authority import Authority
from raw_peer import (
    HELLO,
    REFUSE,
    cluster_token,
    connect,
    frame,
    hello,
    incarnation,
    refused,
    still_works,
    until_closed,
)

pytestmark = pytest.mark.slow

OLD, NEW = b"o" * 32, b"n" * 32


def certified(folder: Path, secret: bytes | None = None) -> Credentials:
    found = Sources(Options(tls=folder, secret=secret)).read()
    assert found is not None
    return found


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "certs")


@pytest.fixture
def c(tmp_path: Path) -> Iterator[Engines]:
    engines = Engines(tmp_path)
    yield engines
    engines.stop()


def bootstrap(c: Engines, authority: Authority) -> None:
    for node in c.addresses:
        c.start(node, credentials=certified(authority.issue(node, 1)))
    c.wait_leader()


def peers(c: Engines, node: int) -> dict[int, bool]:
    return {other: c.running[node].group(0).status().peers.get(other, False) for other in c.addresses if other != node}


def all_connected(c: Engines) -> None:
    c.until(lambda: all(all(peers(c, node).values()) for node in c.running))


def answer(c: Engines, context: ssl.SSLContext, said: bytes) -> bytes:
    """Returns the first frame that node 1 answers with, or nothing if it ends the connection."""
    with contextlib.suppress(ssl.SSLError, ConnectionError), connect(c) as plain, context.wrap_socket(plain) as s:
        s.sendall(said)
        return s.recv(4096)
    return b""


def test_only_the_certificate_of_a_member_gets_an_answer(c: Engines, authority: Authority, tmp_path: Path) -> None:
    bootstrap(c, authority)
    perfect = hello(c)  # the attacker even knows the cluster token, and the incarnation of node 2
    c.stop(2)
    elsewhere = Authority(tmp_path / "certs")
    elsewhere.cluster = "cluster2"
    old_tls = client_context(authority.issue(2, 1))
    old_tls.maximum_version = ssl.TLSVersion.TLSv1_2
    attackers = {
        "no certificate": client_context(None),
        "another authority": client_context(Authority(tmp_path / "other").issue(2, 1)),
        "another cluster": client_context(elsewhere.issue(2, 1)),
        "another member": client_context(authority.issue(3, 1)),
        "no member": client_context(authority.issue(9, 1)),
        "an id that wraps around": client_context(authority.issue(2 + (1 << 32), 1)),
        "two names": client_context(authority.issue(9, 1, [x509.UniformResourceIdentifier("paxos://cluster/node/2")])),
        "expired": client_context(authority.issue(2, -0.01)),
        "TLS 1.2": old_tls,
    }
    for who, context in attackers.items():
        assert answer(c, context, perfect) == b"", who
    with connect(c) as plain, contextlib.suppress(ConnectionResetError):
        plain.sendall(perfect)
        assert plain.makefile("rb").read() == bytes.fromhex("1503030002020a")  # only an alert of TLS
    c.until(lambda: refused(c, "tls") == len(attackers) + 1)
    assert answer(c, client_context(authority.issue(2, 1)), perfect)[13] == HELLO


def test_a_certificate_does_not_make_a_member(c: Engines, authority: Authority) -> None:
    bootstrap(c, authority)
    said = answer(c, client_context(authority.issue(9, 1)), hello(c, sender=9, token=0, state=0, inc=(9, 9)))
    assert said[13] == REFUSE
    assert said[24:48] == bytes(24)  # cluster token and incarnation
    assert cluster_token(c).to_bytes(16, "little")[:8] not in said


@pytest.mark.parametrize("secret", [False, True])
def test_a_node_tells_nothing_to_an_impostor_at_the_address_of_a_member(
    c: Engines, authority: Authority, secret: bool
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    folder = authority.issue(2 if secret else 9, 1)
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    with socket.create_server(c.addresses[2]) as listening:
        listening.settimeout(PATIENCE_SECONDS)
        c.start(1, credentials=Credentials((OLD,)) if secret else certified(authority.issue(1, 1)))
        for _ in range(3):
            with listening.accept()[0] as s:
                assert s.recv(4096)[:1] == b"\x16"
                s.sendall(b"PXF1")  # the answer of a node without TLS
        with (
            pytest.raises((ssl.SSLError, ConnectionError)),
            context.wrap_socket(listening.accept()[0], server_side=True),
        ):
            pass


def test_a_wrong_secret_keeps_a_node_out_until_it_gets_the_right_one(c: Engines, authority: Authority) -> None:
    c.start(1, 2, credentials=Credentials((OLD,)))
    c.start(3, credentials=Credentials((NEW,)))
    c.until(lambda: peers(c, 1)[2] and "compare tls= and secret=" in c.logs(3))
    assert answer(c, client_context(authority.issue(3, 1)), hello(c, sender=3)) == b""
    assert c.running[3].group(0).status().frames_received == c.running[3].group(0).status().frames_sent == 0
    c.running[3].renew(Credentials((OLD,)))
    still_works(c)


@pytest.mark.parametrize("change", ["secret", *long_cases("authority", "secret to certificates")])
def test_credentials_change_without_a_restart_and_the_old_ones_stop_working(
    c: Engines, authority: Authority, tmp_path: Path, change: str
) -> None:
    other = Authority(tmp_path / "other")

    def steps(node: int) -> list[Credentials]:
        if change == "secret":
            return [Credentials(secrets) for secrets in ((OLD,), (OLD, NEW), (NEW, OLD), (NEW,))]
        old, new = authority.issue(node, 1), other.issue(node, 1)
        first, last = certified(old), certified(new)
        if change == "secret to certificates":
            return [Credentials((OLD,)), certified(new, OLD), certified(new, OLD), last]
        both = (old / "ca.crt").read_bytes() + (new / "ca.crt").read_bytes()
        for folder in (old, new):
            (folder / "ca.crt").write_bytes(both)
        return [first, certified(old), certified(new), last]

    plan = {node: steps(node) for node in c.addresses}
    for node in plan:
        c.start(node, credentials=plan[node][0])
    all_connected(c)
    for step in (1, 2, 3):
        for node in (1, 2):  # node 3 stands for a thief of the old credentials
            c.running[node].renew(plan[node][step])
            c.stop(3 - node)  # this shows that new connections work at each step
            c.start(3 - node, credentials=plan[3 - node][step if node == 2 else step - 1])
            c.until(lambda: peers(c, 1)[2] and peers(c, 2)[1])
    for node in plan:
        c.running[node].renew(plan[node][0])
    all_connected(c)
    for node in (1, 2):
        c.running[node].renew(plan[node][3])
    c.until(lambda: not any(peers(c, 3).values()) and peers(c, 1) == {2: True, 3: False})


def test_an_insecure_node_gives_up_tls_only_if_the_peer_says_that_it_has_none(c: Engines) -> None:
    with socket.create_server(c.addresses[2]) as listening:
        listening.settimeout(PATIENCE_SECONDS)
        c.start(1, credentials=Credentials((OLD,)), insecure=True)
        for first, said in ((b"\x16", b""), (b"\x16", b"PXF1"), (b"P", b""), (b"\x16", b"")):
            with listening.accept()[0] as s:
                assert s.recv(4096)[:1] == first
                s.sendall(said)


def test_a_running_cluster_changes_to_tls(c: Engines) -> None:
    c.start()
    still_works(c)
    for insecure in (True, False):
        for node in c.addresses:
            c.stop(node)
            c.start(node, credentials=Credentials((OLD,)), insecure=insecure)
            all_connected(c)
            still_works(c)


@pytest.mark.long
def test_many_large_values_pass_a_slow_link_encrypted(c: Engines) -> None:
    """The socket is often full, and the key of the connection is replaced on the way."""
    del c.addresses[3]
    c.options |= {"credentials": Credentials((OLD,)), "segment_size": 1 << 24, "max_value": 1 << 21}
    c.options |= {"election_min_ns": 2 * 10**9, "election_max_ns": 4 * 10**9}
    carried = bytearray()
    hidden = ("127.0.0.2", c.addresses[2][1])

    def relay(listening: socket.socket) -> None:
        with listening.accept()[0] as a, socket.create_connection(hidden) as b, contextlib.suppress(ConnectionError):
            while data := (source := select.select([a, b], [], [])[0][0]).recv(7001):
                carried.extend(data)
                (b if source is a else a).sendall(data)

    with socket.create_server(c.addresses[2]) as listening:
        thread = threading.Thread(target=relay, args=(listening,), daemon=True)
        thread.start()
        c.start(2, bind=hidden, priority=0)
        c.start(1)
        c.wait_leader()
        dice = random.Random(1)
        values = [b"private" + dice.randbytes(dice.choice([10, 16384, (1 << 21) - 7])) for _ in range(110)]
        for value in values:
            c.running[1].group(0).submit(0, [value], c.running[1].now() + HOUR_NS)
        c.until(lambda: len(c.values(2)) == len(values))  # the relay takes no second connection
        c.stop()
        thread.join()
    assert c.values(2) == values
    assert len(carried) > 4096 * 16384
    assert b"private" not in carried


def test_a_handshake_byte_by_byte_is_ended(c: Engines) -> None:
    c.start(1, credentials=Credentials((OLD,)))
    with connect(c) as s, contextlib.suppress(ConnectionError):
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in b"\x16\x03\x01\x03\x00" + bytes(0x300):
            s.send(bytes([byte]))
            select.select([s], [], [], 0.002)
        until_closed(s)
    c.until(lambda: refused(c, "no_hello") + refused(c, "tls") == 1)
    assert refused(c, "tls") == 0, "the node has read the whole record"


def test_unauthenticated_peers_use_up_only_their_own_budget(c: Engines, authority: Authority) -> None:
    bootstrap(c, authority)
    costly = client_hello()

    def served(*sources: str) -> list[bool]:
        """The handshakes come at once. On a busy machine, one after the other would not use up the budget."""
        answered = [False] * len(sources)
        with contextlib.ExitStack() as stack:
            ends = [
                stack.enter_context(socket.create_connection(c.addresses[1], PATIENCE_SECONDS, (at, 0)))
                for at in sources
            ]
            for s in ends:
                with contextlib.suppress(ConnectionError):
                    s.sendall(costly)
            for i, s in enumerate(ends):
                with contextlib.suppress(ConnectionError):
                    answered[i] = s.recv(1) != b""
        return answered

    attackers = ["127.0.0.2"] * 25
    c.until(lambda: not any(served(*attackers)))  # they are closed, and do not wait in front of a member
    for _ in range(5):
        assert served(*attackers, "127.0.0.1", *attackers)[len(attackers)]
    c.until(lambda: "too many connections arrive that prove nothing" in c.logs(1))
    c.until(lambda: all(served("127.0.0.2")))
    still_works(c)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_silent_connections_do_not_push_out_a_far_member(c: Engines, authority: Authority, tls: bool) -> None:
    for node in c.addresses:
        c.start(node, credentials=certified(authority.issue(node, 1)) if tls else None)
    c.wait_leader()
    said = client_hello() if tls else hello(c)
    c.stop(2)
    with connect(c) as member, contextlib.ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(socket.create_connection(c.addresses[1], PATIENCE_SECONDS, ("127.0.0.2", 0)))
        c.until(lambda: refused(c, "too_many") > 30)
        member.sendall(said)
        assert member.recv(1)


@pytest.mark.parametrize("kind", ["many", "curve"])
def test_costly_certificates_are_not_decoded(c: Engines, authority: Authority, tmp_path: Path, kind: str) -> None:
    """If OpenSSL decoded them, the log would say that they are not trusted."""
    field = x509.RegisteredID(x509.ObjectIdentifier("1.2.840.10045.1.1"))
    folder = Authority(tmp_path / "other").issue(2, 1, [field] if kind == "curve" else [])
    (folder / "tls.crt").write_bytes((folder / "tls.crt").read_bytes() * (5 if kind == "many" else 1))
    c.start(1, credentials=certified(authority.issue(1, 1)))
    assert answer(c, client_context(folder), b"x") == b""
    c.until(lambda: "closed the connection" in c.logs(1))
    assert "more than 4 certificates, or a curve without a name" in c.logs(1)


@pytest.mark.long
def test_a_lonely_node_believes_no_node_that_dials_it(c: Engines, authority: Authority) -> None:
    """Both have a certificate, and know the cluster token. The configuration even names node 8 (rule 30)."""
    bootstrap(c, authority)
    c.stop()
    c.addresses[8] = ("127.0.0.8", c.addresses[2][1])
    c.start(1, credentials=certified(authority.issue(1, 1)))
    high, low = divmod(cluster_token(c), 1 << 64)

    def believed() -> bool:
        for node in (9, 8):
            rows = ROW.pack(1, VOTER, *incarnation(c, 1), 0, 0, 0) + ROW.pack(node, VOTER, 9, 9, 0, 0, 0)
            table = struct.pack("<QQII", high, low, 64, 0) + HEAD.pack(50, 2, 0, 0, 0, 0, 0, 0, 0, 3) + rows
            members = frame(9, table, sender=node, cluster_token=low, incarnation=(9, 9))
            answer(c, client_context(authority.issue(node, 1)), hello(c, sender=node, inc=(9, 9), config=50) + members)
        c.pump(1)
        return bool({8, 9} & set(c.running[1].group(0).status().peers))

    for _ in range(12):
        assert not believed()
