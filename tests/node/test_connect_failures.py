"""Broken clusters, for somebody who has only the status: it names the cause on both sides, and its advice works."""

import asyncio
import contextlib
import shutil
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import frames
import paxos
from nodes import DEADLINE, Journal, book, flip, until
from paxos.cli import main, run_process
from paxos.config import parse_address
from paxos.node.status import overview
from paxos.offline import doctor
from paxos.offline.authority import Authority
from process_cluster import wait_until

pytestmark = pytest.mark.slow

SECRET: dict[str, Any] = {"secret": b"a" * 32}
WRONG = {"secret": b"b" * 32}


class Site:
    """Real nodes in the working directory. Two are enough to have two sides."""

    def __init__(self) -> None:
        self.cluster = book(2)
        self.nodes: dict[int, paxos.SyncNode] = {}
        self.free = 1 << 40

    def start(self, *ids: int, path: str = "", **options: Any) -> None:
        for id_ in ids:
            self.stop(id_)
            given: Any = {
                "node_id": id_,
                "cluster": self.cluster,
                "tuning": paxos.Tuning(segment_bytes=1 << 20),
            } | options
            self.nodes[id_] = paxos.SyncNode.open(path or str(id_), state_machine=Journal, mirror=False, **given)

    def stop(self, *ids: int) -> None:
        for id_ in self.nodes.keys() & ids:
            self.nodes.pop(id_).close()

    def look(self, id_: int) -> overview.Overview:
        seen = overview.take_overview(self.nodes[id_]._local.runtime)
        assert seen is not None
        return seen

    def says(self, id_: int, cause: str, advice: str) -> None:
        wait_until(lambda: any(cause in p.text and advice in p.advice for p in self.look(id_).problems), cause)
        assert not any("replace" in p.advice or "start node" in p.advice for p in self.look(id_).problems)

    def heals(self, *ids: int, **options: Any) -> None:
        self.start(*ids, **options)
        wait_until(lambda: all(self.look(id_).health == "healthy" for id_ in self.nodes), "health")

    def doctor(self, **options: Any) -> str:
        found = doctor.Doctor(Path("1"), paxos.Options(**options)).addresses(1, self.cluster, None)
        return next(f"{one.level}: {one.text}" for one in found if one.check == "handshake")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    made = Site()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(overview, "SLOW_DISK_SECONDS", float("inf"))
    monkeypatch.setattr(doctor, "_CONNECT_SECONDS", DEADLINE)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=made.free))
    yield made
    made.stop(*made.nodes)


@contextlib.contextmanager
def answering(address: str, answer: bytes) -> Iterator[None]:
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                self.request.recv(4096)
                self.request.sendall(answer)

    class Server(socketserver.TCPServer):
        allow_reuse_address = True

    with Server(parse_address(address), Handler) as server:
        (thread := threading.Thread(target=server.serve_forever, args=(0.02,))).start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize(
    ("wrong", "at_good", "at_bad"),
    [(WRONG, "the secret of node 1", "the secret of node 2"), ({}, "it uses no TLS", "it demands TLS")],
)
def test_another_secret_or_none(site: Site, wrong: dict[str, Any], at_good: str, at_bad: str) -> None:
    site.heals(1, 2, **SECRET)
    assert site.doctor(**wrong).startswith("problem")
    site.start(2, **wrong)
    site.says(1, at_good, "same secret=")
    site.says(2, at_bad, "same secret=")
    assert site.doctor(**SECRET).startswith("problem")
    site.heals(2, **SECRET)


@pytest.mark.long
def test_another_authority(site: Site) -> None:
    ours = Authority(Path("ours"))
    site.start(1, tls=(own := ours.issue(1, 100)))
    site.start(2, tls=Authority(Path("theirs")).issue(2, 100))
    for id_ in (1, 2):
        site.says(id_, "its certificate", "same authority")
    assert "is not trusted" in site.doctor(tls=own)
    site.start(2, **SECRET)
    site.says(1, "has only a secret", "own valid certificate")
    site.heals(2, tls=ours.issue(2, 100))
    assert site.doctor(tls=own).startswith("ok")


@pytest.mark.long
def test_another_cluster(site: Site) -> None:
    site.heals(1, 2, **SECRET)
    alone: Any = {"path": "other", "cluster": {2: site.cluster[2]}, **SECRET}  # so it dials nobody
    site.start(2, **alone)
    for id_ in (1, 2):
        site.says(id_, "another cluster", "right directory")
    wait_until(
        lambda: all(any(a.kind == "other-cluster" and a.active for a in site.look(n).alarms) for n in (1, 2)), "alarms"
    )
    site.nodes[2].execute(b"it keeps working", timeout=DEADLINE)
    site.heals(2, **SECRET)


@pytest.mark.long
def test_other_nodes_in_the_configuration(site: Site) -> None:
    site.start(1)
    site.start(2, cluster=book(3) | site.cluster)
    for id_ in (1, 2):
        site.says(id_, "other nodes in cluster=", "same cluster=")
    site.heals(2)


@pytest.mark.long
def test_another_id_at_the_address(site: Site) -> None:
    site.heals(1, 2)
    site.start(2, path="other", node_id=3, cluster={1: site.cluster[1], 3: site.cluster[2]})
    site.says(1, "another id", "node_id=")
    site.says(2, "does not know node 3", "node_id=")
    assert site.doctor().startswith(f"problem: node 2 at {site.cluster[2]} says: this is node 3")
    site.heals(2)


@pytest.mark.long
def test_a_node_that_listens_elsewhere(site: Site) -> None:
    site.heals(1, 2)
    site.start(2, bind=book(1)[1])
    site.says(1, "only its own connections", "bind=")
    site.heals(2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("answer", "cause", "advice"),
    [(frames.frame(frames.REFUSE, 2, reason=6), "its release", "same release"),
     (b"HTTP/1.1 400 Bad Request\r\n" * 4, "another program", "Free that port")],
    ids=["release", "program"],
)  # fmt: skip
def test_something_else_answers(site: Site, answer: bytes, cause: str, advice: str) -> None:
    site.heals(1, 2)
    site.stop(2)
    with answering(site.cluster[2], answer):
        site.says(1, cause, advice)
    site.heals(2)


@pytest.mark.long
def test_a_stopped_node_behind_a_proxy_is_down(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.heals(1, 2, **SECRET)
    site.stop(1, 2)
    with answering(site.cluster[2], b""):
        site.start(1, **SECRET)
        wait_until(lambda: "proxy whose node is down" in caplog.text, "the line in the log")
        assert "node 2 is down" in site.look(1).problems[-1].text
    assert "answer with TLS" not in caplog.text
    site.heals(2, **SECRET)


def test_little_room(site: Site) -> None:
    site.heals(1, cluster=book(1))
    site.free = 200 << 20
    site.says(1, "node 1 has only 200 MiB free", "Free some space")
    site.free = 300 << 20
    site.heals()


def test_an_unauthenticated_peer_cannot_forge_a_cause(site: Site) -> None:
    site.heals(1, cluster={1: site.cluster[1]})
    with socket.create_connection(parse_address(site.cluster[1]), DEADLINE) as sock:
        sock.sendall(frames.frame(frames.HELLO, 2, oldest=13, newest=13, to=1, state=2, token_lo=1))
        assert b"another cluster" in sock.recv(4096)
    assert site.look(1).problems == []


@pytest.mark.long
def test_the_doctor_disturbs_no_node(site: Site) -> None:
    site.heals(1, 2, **SECRET)
    before = site.nodes[2].status().frames_refused
    assert site.doctor(**SECRET).startswith("ok")
    site.nodes[1].execute(b"one", timeout=DEADLINE)
    assert site.nodes[2].status().frames_refused == before


@pytest.mark.long
def test_an_old_copy_is_named_by_the_others(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.cluster = book(3)
    site.heals(1, 2, 3)
    site.stop(3)
    shutil.copytree("3", "copy")
    for _ in range(2):
        site.heals(3)
        site.nodes[3].execute(b"one", timeout=DEADLINE)
    site.stop(1, 2)  # so that the start cannot find out that it has an old copy
    site.start(3, path="copy")
    site.start(1, 2)
    site.says(1, "old copy", "follow its alarm")
    assert not site.look(1).members[2].connected
    wait_until(lambda: any(alarm.cause == "old-copy" for alarm in site.look(3).alarms), "the mark")
    site.stop(1, 2)
    site.start(3, path="copy")
    assert "paxos init" not in site.look(3).problems[0].advice
    site.start(1, 2)
    wait_until(lambda: site.nodes[3].status().votes and not site.look(1).problems, "the node is back")
    assert "empty data directory, but" not in caplog.text


@pytest.mark.long
def test_a_second_process_is_not_told_to_init(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.heals(1, 2)
    site.start(3, node_id=2, bind=book(1)[1], auto_init=False)
    wait_until(lambda: "paxos init" in caplog.text or "Its cluster exists" in caplog.text, "the advice")
    twin = site.nodes[3]
    for call in (twin.propose, twin.read, lambda _, timeout: twin.wait_ready(timeout)):
        with pytest.raises(paxos.NotAvailable, match="Its cluster exists"):
            call(b"a", timeout=0.05)
    assert "paxos init" not in caplog.text + site.look(3).problems[0].advice


@pytest.mark.long
def test_a_first_node_without_its_disk_is_told_to_join(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    places = book(3)
    site.heals(1, cluster={1: places[1]}, **SECRET)
    for id_ in (2, 3):
        site.heals(id_, cluster={id_: places[id_]}, join=places[1], **SECRET)
    wait_until(
        lambda: all(node.status().votes for node in site.nodes.values()) and not site.look(1).pending, "three voters"
    )
    empty: Any = {"path": "empty", "cluster": {1: places[1]}, "auto_init": False, **SECRET}
    site.start(1, **empty)
    site.says(1, "does not belong to a cluster", "the address of one in join=")
    site.says(2, "does not know", "has lost its disk")
    advice = site.look(1).problems[0].advice.removesuffix(". Its log may say more")
    assert "backup" not in advice
    wait_until(lambda: advice in caplog.text, "the same advice in the log")
    site.heals(1, join=places[2], **empty)


@pytest.mark.long
def test_an_expired_certificate_is_called_so_on_both_sides(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    authority, seconds = Authority(Path("certs")), 1
    while 2 not in site.nodes:  # on a slow machine, the certificate may end before the node has started
        seconds *= 2
        assert seconds < DEADLINE
        with contextlib.suppress(paxos.ConfigError):
            site.start(2, tls=authority.issue(2, seconds / 86_400))
    wait_until(lambda: time.time() > site.nodes[2].status().certificate_expires + 1, "the end of the certificate")
    site.start(1, tls=(own := authority.issue(1, 100)))
    site.says(1, (said := "its certificate or its authority has expired"), "renew")
    site.says(2, "of node 2 has expired", "renew")
    assert said in site.doctor(tls=own)
    wait_until(lambda: said in caplog.text and "of this node has expired" in caplog.text, "the same in the logs")
    authority.issue(2, 100)
    site.heals()


@pytest.mark.long
def test_two_corrupt_logs_need_a_recovery(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.cluster = book(3)
    site.heals(1, 2, 3)
    for value in (b"corrupt this", b"two", b"three"):
        for node in site.nodes.values():
            node.execute(value, timeout=DEADLINE)
    site.stop(1, 2, 3)
    for id_ in (1, 2):
        segment = min(Path(f"{id_}/log").glob("*.seg"))
        flip(segment, segment.read_bytes().index(b"corrupt this"))
    site.start(1, 2)

    async def run() -> None:
        async with paxos.Node.open("3", node_id=3, cluster=site.cluster, state_machine=Journal, mirror=False) as third:
            watching = asyncio.create_task(run_process._watch(third))
            await until(lambda: "no leader: no majority can vote" in caplog.text, "`paxos run` logs the status")
            watching.cancel()
            await asyncio.to_thread(site.says, 1, "no majority can vote", "`paxos recover`")

    asyncio.run(run())
    alarm = next(each for each in site.look(1).alarms if each.kind == "data-corrupt")
    assert "`paxos recover`" in alarm.text
    assert "repairs itself" not in alarm.advice
    site.stop(1, 2)
    assert main(["recover", "1", "2", "3", "--new-cluster", "--to", "new", "--yes"]) == 0
    for id_ in (1, 2, 3):
        site.start(id_, path=f"new/{id_}")
    site.heals()
