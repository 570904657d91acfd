"""``paxos status`` against real nodes. ``tests/node/status/test_overview.py`` has the verdicts."""

import asyncio
import contextlib
import json
import logging
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from commands import printed, session
from nodes import DEADLINE, book
from paxos.cli import main, status
from paxos.node.status import overview
from paxos.remote.server import rpc_handlers
from process_cluster import wait_until

pytestmark = pytest.mark.slow

AT = "status", "--at", "unix:socket"


class Blocking(paxos.StateMachine):
    release = threading.Event()

    def apply(self, instance: int, value: bytes) -> None:
        if value == b"raise":
            raise ValueError("\x1b[2J\ud800")
        self.release.wait(2 * DEADLINE)


@pytest.fixture(autouse=True)
def short_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    monkeypatch.setattr(overview, "SLOW_DISK_SECONDS", float("inf"))  # the machine may be busy
    Blocking.release.clear()


def opened(nodes: int = 1, **more: Any) -> paxos.SyncNode:
    options: Any = {"cluster": book(nodes), "state_machine": Blocking, "serve": "unix:socket", "mirror": False}
    return paxos.SyncNode.open("data", node_id=1, **options, **more)


def test_a_cluster_that_is_not_bootstrapped_is_down() -> None:
    with opened(2):
        assert "sees it\n\nproblem: node 1 does not belong to a cluster yet" in printed(4, *AT)


def test_callers_share_one_thread_of_the_application(monkeypatch: pytest.MonkeyPatch) -> None:
    all_ask = threading.Event()
    monkeypatch.setattr(
        rpc_handlers, "take_overview", take := Mock(side_effect=lambda *_, **__: all_ask.wait(DEADLINE) and 7)
    )
    node = Mock()

    def ask() -> asyncio.Future[Any]:
        rpc_handlers._overview(node, done := asyncio.Future(), False, DEADLINE)
        return done

    async def story() -> None:
        calls = [ask() for _ in range(50)]
        await asyncio.sleep(0)
        all_ask.set()
        calls[0].cancel()
        assert (await asyncio.gather(*calls[1:]), take.call_count) == ([7] * 49, 1)
        assert (await ask(), take.call_count) == (7, 2)

    asyncio.run(story())


def test_a_failed_group_is_named_with_its_alarm_until_it_is_dropped(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL + 1, "paxos")  # a worker of pytest-xdist cannot send a traceback with a surrogate
    with opened(kinds={"k": Blocking}) as node:
        node.create_group("calm", kind="k", timeout=DEADLINE).wait_ready(DEADLINE)
        with pytest.raises(paxos.StateMachineFailed):
            node.create_group("shop", kind="k", timeout=DEADLINE).propose(b"raise", timeout=DEADLINE)
        wait_until(lambda: node.status().alarms, "the alarm")
        said = printed(3, *AT)
        assert "has failed on node 1" in said
        assert "alarm apply-failed at node 1" in said
        assert "what to do: Do what the alarm says" in said
        words = " ".join(said.split())
        assert "The exception: ValueError(" in words
        assert "node.group('shop').admin.skip(" in words
        assert ("calm" in said, "\x1b" in said) == (False, False)
        assert main([*AT, "--all", "--json"]) == 3
        assert [group["name"] for group in json.loads(capsys.readouterr().out)["groups"]] == ["shop", "calm"]
        node.drop_group("shop", timeout=DEADLINE)
        wait_until(lambda: main(AT) == 0, "the cluster is healthy")
        assert "ago, has ended" in capsys.readouterr().out


def test_the_whole_screen(monkeypatch: pytest.MonkeyPatch) -> None:
    def rows(names: str, *values: tuple[Any, ...], **same: Any) -> list[dict[str, Any]]:
        return [same | dict(zip(names.split(), each, strict=False)) for each in values]

    day, limit = 86400, "name group used allowed"
    members = rows(
        "node_id answers connected certificate_expires log_write archive_lag comparison_lag replaces",
        (1, True, True, 1 + 2 * day, 0.5, 7, 60), (2, True, True, 1, None, None, 59), (3, True, True, 7201, 0, 0, 120, 4),
        (4, False, True, 1 + status.SOON_SECONDS), (5, False, False, None),
        role="voter", address="", incarnation="", replaces=None, release="1", lag=6, leads=8, disk_free=3 << 29,
        limits=None, links=None, zone="",
    )  # fmt: skip
    members[0]["links"] = rows("to round_trip queued", (2, 0.4, 3072), (3, None, 0))
    members[0]["limits"] = rows(
        limit, ("keys", "", 2, 50), ("groups", "", 10, 101), ("database-bytes", "", 3 << 20, 1 << 30)
    )
    members[1] |= {"limits": rows(limit, ("keys", "a", 100, 1000)), "address": "b:1", "incarnation": "0123456789"}
    members[1]["zone"] = "b"  # the default needs no column
    told = {
        "health": "degraded", "node_id": 1, "leader": 2, "cluster_id": "c1", "unused": [],
        "cluster_age": 2 * day - 1, "members": members,
        "problems": rows("text advice", ("it is bad", "Fix it")), "waiting": ["for node 3"], "group_count": 9, "attention": 4,
        "slow": rows("text advice", ("s1", "Hurry"), ("s2", "Wait"), ("s3", "Hurry"), ("s4", "Wait")),
        "groups": rows("name leader here", ("a", 2, True), ("b", 0, True), ("c", 0, False), ("d", 1, True),
                       voters=[1, 2], problems=["lags"], changes=["moves"]),
        "alarms": rows("node_id cause text active", (3, "x", "over", False), (2, "x", "first", True), (1, "x", "first", True),
                       (1, "x", "second", True), (1, "y", "other", True), kind="certificate", age=119, advice="Renew it"),
    }  # fmt: skip
    for name, value in {
        "_ask": lambda *_: told,
        "time": Mock(time=lambda: 1),
        "GROUPS_SHOWN": 3,
        "SLOW_CALLS_SHOWN": 3,
        "ALARMS_SHOWN": 2,
    }.items():
        monkeypatch.setattr(status, name, value)
    session("""
        $ status --at unix:socket  # 3
        the cluster is degraded, as node 1 sees it
        its id is c1, and it was made 47 h ago

        node  role           address ... lag  free     log write  leads  certificate  archive lag  comparison lag
        1     voter          as in cluster=  not joined yet  1 ... 6    1.5 GiB  500.0 ms   8      2 d left     7 s          60 s
        2     voter, leader  b:1             01234567        1              6    1.5 GiB  idle       8      EXPIRED
        3     voter, for 4   as in cluster=  not joined yet  1 ... 6    1.5 GiB  0.0 ms     8      2 h left     0 s          2 min
        4     voter          as in cluster=  not joined yet  NO ANSWER
        5     voter          as in cluster=  not joined yet  NO CONNECTION

        round trip, queue  to 1  to 2             to 3  to 4  to 5
        from 1             -     400.0 ms, 3 KiB  -     -     -

        limit           full  used     allowed      fullest at
        keys            10 %  100      1,000        node 2, group 'a'
        database-bytes  0 %   3.0 MiB  1,024.0 MiB  node 1
        note: databases may use less than the disk has free, because most of a volume is reserved for the log and for full ...

        note: a certificate of node 3 expires in 2 h
          what to do: Unless a tool renews it, replace it before then; see `paxos help security`

        problem: it is bad
          what to do: Fix it
        waiting: for node 3

        slow in the last 5 minutes:
        s1
        s3
          what to do: Hurry
        s2
          what to do: Wait
        … and 1 more: paxos status --all shows them

        groups besides the first one: 9, of which need attention: 4
        group  leader       voters  attention
        a      2            1,2     lags; moves
        b      none         1,2     lags; moves
        c      ask a voter  1,2     lags; moves
        … and 1 more: paxos status --all shows them

        alarm certificate at nodes 1, 2, 119 s ago
          first
          what to do: Renew it

        alarm certificate at node 1, 119 s ago
          other
          what to do: Renew it
        … and 2 more alarms: paxos status --all shows them
    """)
    short, whole = (printed(3, *AT, *more).splitlines() for more in ([], ["--all"]))
    assert [line.split()[0] for line in whole if line not in short] == ["groups", "s4", "d", "second", "alarm", "over"]
    assert [line[0] for line in short if line not in whole] == ["…"] * 3


@pytest.mark.long
def test_a_node_whose_applying_thread_hangs_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    def propose() -> None:
        with contextlib.suppress(paxos.PaxosError):
            node.propose(b"block", timeout=DEADLINE)

    with opened(stuck_limit=0.5) as node:
        node.wait_ready(DEADLINE)
        (thread := threading.Thread(target=propose)).start()
        try:
            wait_until(
                lambda: main(AT) and "the main state machine has blocked" in capsys.readouterr().out, "it is named"
            )
        finally:
            Blocking.release.set()
            thread.join()
        wait_until(lambda: main(AT) == 0, "the alarm has ended")


@pytest.mark.parametrize("form", [[], ["--json"]])
def test_watch_outlasts_its_node_and_ends_with_ctrl_c(
    form: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with opened() as node:
        steps = iter([node.close, interrupt])
        clock = SimpleNamespace(sleep=lambda _: next(steps)(), time=time.time, strftime=time.strftime)
        monkeypatch.setattr(status, "time", clock)
        assert main([*AT, "--watch", *form]) == 130
    first, *_, last = capsys.readouterr().out.splitlines()
    assert "health" in json.loads(first) if form else "as node 1 sees it" in first
    assert "Name the address" in (json.loads(last)["error"] if form else last)
    assert main([*AT, "--watch"]) == 1
