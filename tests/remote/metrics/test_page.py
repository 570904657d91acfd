"""The status page shows the cluster in a real browser. It shows no values, and costs the node little."""

import asyncio
import json
import re
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from browser import chromium
from nodes import DEADLINE, Journal, book
from paxos.config import parse_address
from paxos.node.status.overview import AlarmView, GroupView, MemberView, Overview, Problem
from paxos.remote.metrics import page, trends
from paxos.remote.metrics.server import MetricsServer
from process_cluster import Cluster, Node, wait_until
from scraping import get

HOSTILE = "<img src=x onerror=alert(1)>" + "W" * 30


class Quoting(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        raise ValueError(value)


@pytest.fixture(autouse=True)
def patient_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.remote.server.unauthenticated.MOST_SECONDS", 1000)


def facts(at: str) -> Any:
    return json.loads(get(at, "/status.json")[1])


def alone(path: Path, **options: Any) -> Any:
    return paxos.SyncNode.open(
        path, node_id=1, cluster=book(1), state_machine=Journal, kinds={"quoting": Quoting}, mirror=False, **options
    )


def fail_a_group(node: paxos.SyncNode, name: str) -> None:
    group = node.create_group(name, kind="quoting", timeout=DEADLINE)
    with pytest.raises(paxos.PaxosError, match="private"):
        group.propose(b"private", timeout=DEADLINE)


def test_the_page_has_a_past_and_no_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page, "POINT_EVERY_SECONDS", 0.05)
    at = book(1)[1]
    with alone(tmp_path, metrics=at) as node:
        node.propose(b"private", timeout=DEADLINE)
        wait_until(lambda: any(point[2] for point in facts(at)["points"]), "the plots have the write")
        fail_a_group(node, "shop")
        node._runtime.first.alarms.sound("callback-failed", "on_leader raised %r", KeyError("private"))
        seen = wait_until(
            lambda: "callback-failed" in (text := get(at, "/status.json")[1]) and text, "the alarm is shown"
        )
        assert "private" not in seen


@dataclass
class Login:
    until: float


class Logins(paxos.Replicated):
    logins: paxos.Table[str, Login]
    ends = paxos.Expiry("logins", "until", then="release")

    def release(self, token: str, login: Login) -> None:
        raise RuntimeError

    @paxos.command
    def log_in(self, token: str) -> None:
        self.logins[token] = Login(self.paxos.steady)


def test_only_a_reader_sees_the_key_of_a_row_that_is_set_aside(tmp_path):
    at, serve, users = book(1)[1], book(1)[1], tmp_path / "users.acl"
    users.write_text("user default on nopass ~* +@all\nuser monitor on >secret ~* +paxos.status\n")
    options = {
        "state_machine": Logins,
        "kinds": {"logins": Logins},
        "serve": serve,
        "access": paxos.Access(acl_file=users),
    }
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), metrics=at, mirror=False, **options) as node:
        for group in node, node.create_group("shop", kind="logins", timeout=DEADLINE):
            group.execute(Logins.log_in("private"), timeout=DEADLINE)
        seen = wait_until(lambda: (now := facts(at))["groups"] and len(now["problems"]) > 1 and now, "both rows")
        assert "expiring rows" in str(seen)
        assert "private" not in str(seen)
        (password := tmp_path / "password").write_text("secret")
        status = [sys.executable, "-m", "paxos", "status", "--json", "--at", serve]
        for user, may_see in ([], True), (["--user", "monitor", "--password-file", password], False):
            shown = subprocess.run([*status, *user], capture_output=True, text=True, check=False).stdout
            assert ("expiring rows" in shown, "private" in shown) == (True, may_see)


def test_the_files_are_there_while_the_node_starts() -> None:
    at = book(1)[1]
    with closing(MetricsServer(at, 1)), socket.create_connection(parse_address(at), DEADLINE) as sock:
        assert get(at, "/status.json") == (503, "the node is starting\n")
        assert [get(at, path)[0] for path in ("/", "/page.css", "/page.js", "/page.py")] == [200, 200, 200, 404]
        sock.sendall(b"HEAD / HTTP/1.1\r\n\r\n")
        head = sock.recv(10_000)
        assert b"Content-Security-Policy: default-src 'none'; script-src 'self';" in head
        assert head.endswith(b"\r\n\r\n")


def test_all_clients_share_one_overview_and_no_health_check_waits_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    at, calls, go, take = book(1)[1], [], threading.Event(), page.take_overview
    monkeypatch.setattr(page, "take_overview", lambda runtime: calls.append(1) or (go.wait() and take(runtime)))
    monkeypatch.setattr(page, "REUSE_FACTOR", 10**9)
    with alone(tmp_path, metrics=at, stuck_limit=600), socket.create_connection(parse_address(at), DEADLINE) as first:
        try:
            first.sendall(b"GET /status.json HTTP/1.1\r\n\r\n")
            wait_until(lambda: calls, "the overview has begun")
            assert get(at, "/healthz")[0] == 200
        finally:
            go.set()
        assert [facts(at)["node_id"] for _ in range(3)] == [1, 1, 1]
        assert (first.recv(1000).split()[1], calls) == (b"200", [1])


def test_the_page_draws_the_facts_of_paxos_status() -> None:
    script = (Path(page.__file__).parent / "page.js").read_text()
    views = {"facts": Overview, "m": MemberView, "g": GroupView, "a": AlarmView, "p": Problem}  # by their names there
    fields = {f"{name}.{field}" for name, view in views.items() for field in view.__struct_fields__}
    only_for_scripts = {"facts.version", "facts.pending", "g.id", "m.archive_id", "m.schemas"}
    assert fields - set(re.findall(r"\b\w+\.\w+", script)) == only_for_scripts


def test_answers_are_paced() -> None:
    async def main() -> float:
        served, begun = page.MetricsPage(), asyncio.get_running_loop().time()
        await asyncio.gather(*[served.answer(b"/") for _ in range(5)])
        return asyncio.get_running_loop().time() - begun

    assert asyncio.run(main()) > 4 * page.PACE_SECONDS  # a busy machine only makes it longer


def test_a_point_looks_at_few_groups_and_keeps_the_worst_in_view(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trends, "GROUPS_PER_POINT", 2)
    groups = {id_: SimpleNamespace(applied=9, engine=Mock(**{"backlog.return_value": (10, 0, 0)})) for id_ in range(8)}
    for group in groups.values():
        group.state = SimpleNamespace(outside=None)
    groups[4].applied = 2
    meter = SimpleNamespace(values=0, histograms=lambda: (None, ([(1.0, meter.values)], meter.values / 4)))
    node = SimpleNamespace(
        groups=SimpleNamespace(running=groups, snapshot=groups.copy), slow=Mock(measure=lambda: meter)
    )
    made = trends.Trends(node)
    for meter.values in (0, 8, 8, 8):
        made.add_point()
    del groups[4]
    made.add_point()
    assert [point.lag for point in made.points] == [0, 0, 7, 7, 0]
    assert [point.latency for point in made.points] == [None, 0.25, None, None, None]
    assert [point.writes > 0 for point in made.points] == [False, True, False, False, False]


class WithPage(Node):
    def arguments(self) -> list[str]:
        self.page = book(1)[1]
        return [*super().arguments(), f"--set=metrics={self.page}"]


class WithPages(Cluster):
    node_class = WithPage


@pytest.mark.programs
@pytest.mark.processes
def test_a_browser_sees_the_leader_die_and_then_its_own_node(tmp_path: Path) -> None:
    with chromium(tmp_path) as browser, closing(WithPages(tmp_path / "cluster")) as cluster:
        cluster.start()
        with paxos.connect_sync(cluster.wait_ready().serve) as client:  # the summary is about the first group
            leader = cluster.nodes[wait_until(client.leader, "a leader is known").node_id]
        own = next(node for node in cluster if node is not leader)
        browser.open(f"http://{own.page}/")
        browser.wait_for("#members", "leader")
        browser.wait_for("#links", "KiB")
        before = wait_until(lambda: re.match(r"Node (\d) is the leader", browser.text("#summary")), "a leader is shown")
        browser.wait_for("#plots", "highest")
        leader.kill()
        browser.wait_for("#problems", f"Node {leader.id} is down or cut off")
        browser.wait_for("#health", "The cluster is degraded")
        browser.wait_for("#members", "unreachable")
        wait_until(
            lambda: re.match(f"Node [^{leader.id}] is the leader", browser.text("#summary")), "another one leads"
        )
        if int(before[1]) == leader.id:  # a busy machine may have caused an election earlier
            browser.wait_for("#summary", "It took over from node")
        own.pause()  # no connection is refused, so only the time limit of the page can tell
        browser.wait_for("#health", f"Node {own.id} does not answer")
        own.resume()
        browser.wait_for("#health", "The cluster is")
        own.kill()
        browser.wait_for("#health", f"Node {own.id} does not answer")


@pytest.mark.programs
def test_a_phone_shows_a_hostile_name_as_text(tmp_path: Path) -> None:
    at = book(1)[1]
    with chromium(tmp_path) as browser, alone(tmp_path / "data", metrics=at) as node:
        fail_a_group(node, HOSTILE)
        browser.become(360, 740)
        browser.open(f"http://{at}/")
        browser.wait_for("#groups", HOSTILE)
        browser.wait_for("#alarms", HOSTILE)
        assert browser.run("return [document.images.length, document.documentElement.scrollWidth]") == [0, 360]
        assert not [line for line in browser.complaints() if "Policy" in line]
        background = "return getComputedStyle(document.body).backgroundColor"
        light = browser.run(background)
        browser.become(360, 740, dark=True)
        assert browser.run(background) != light


@pytest.mark.programs
def test_each_alarm_is_shown_once_and_no_fact_is_cut_off(tmp_path: Path) -> None:
    cluster, pages = book(3), book(3)
    (secret := tmp_path / "secret").write_text("5e" * 32)
    with chromium(tmp_path) as browser, ExitStack() as stack:
        for id_ in cluster:
            node = paxos.SyncNode.open(
                tmp_path / str(id_), node_id=id_, cluster=cluster, state_machine=Journal, kinds={"quoting": Quoting},
                mirror=False, metrics=pages[id_], secret=secret, insecure=True, build=HOSTILE,
            )  # fmt: skip
            stack.enter_context(node)
        fail_a_group(node, "shop")
        browser.open(f"http://{pages[1]}/")
        browser.wait_for("#alarms", "apply-failed on nodes 1, 2, 3")
        browser.wait_for("#alarms", "insecure on nodes 1, 2, 3")
        browser.wait_for("#members", HOSTILE)
        alarms = browser.text("#alarms")
        assert [alarms.count(words) for words in ("lets anybody in", "Read it with `paxos status`", "private")] == [
            1,
            1,
            0,
        ]
        cut_off = "[...document.querySelectorAll('html, section')].filter(e => e.scrollWidth > e.clientWidth).length"
        for width in 360, 840, 1280:
            browser.become(width, 740)
            assert browser.run(f"return [document.images.length, {cut_off}]") == [0, 0]
