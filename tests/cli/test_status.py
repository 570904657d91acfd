"""``paxos status`` against real nodes. ``tests/node/test_overview.py`` has the verdicts."""

from __future__ import annotations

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
from nodes import DEADLINE, book
from paxos.cli import main, status
from paxos.node import overview
from paxos.server import verb_handlers
from process_cluster import wait_until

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
    monkeypatch.setattr(overview, "SLOW_DISK", float("inf"))  # the machine may be busy
    Blocking.release.clear()


def opened(nodes: int = 1, **more: Any) -> paxos.SyncNode:
    options: Any = {"cluster": book(nodes), "state_machine": Blocking, "serve": "unix:socket", "mirror": False}
    return paxos.SyncNode.open("data", node_id=1, **options, **more)


def test_a_cluster_that_has_not_formed_is_down(capsys: pytest.CaptureFixture[str]) -> None:
    with opened(2):
        assert main(AT) == 4
    assert "problem: node 1 has not formed or joined a cluster yet" in capsys.readouterr().out


def test_callers_share_one_thread_of_the_application(monkeypatch: pytest.MonkeyPatch) -> None:
    all_ask = threading.Event()
    monkeypatch.setattr(
        verb_handlers, "take_overview", take := Mock(side_effect=lambda *_, **__: all_ask.wait(DEADLINE) and 7)
    )
    node = Mock()

    def ask() -> asyncio.Future[Any]:
        verb_handlers._overview(node, done := asyncio.Future(), False, DEADLINE)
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
        assert main(AT) == 3
        said = capsys.readouterr().out
        assert "has failed on node 1" in said
        assert "alarm apply-failed at node 1" in said
        assert "what to do: Remove the cause" in said
        words = " ".join(said.split())
        assert "The exception: ValueError(" in words
        assert "node.group('shop').admin.skip(" in words
        assert ("calm" in said, "\x1b" in said) == (False, False)
        assert main([*AT, "--all", "--json"]) == 3
        assert [group["name"] for group in json.loads(capsys.readouterr().out)["groups"]] == ["shop", "calm"]
        node.drop_group("shop", timeout=DEADLINE)
        wait_until(lambda: main(AT) == 0, "the cluster is healthy")
        assert "ago, has ended" in capsys.readouterr().out


def test_equal_alarms_are_printed_once_and_each_certificate_that_ends_soon_is_named(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened():
        main([*AT, "--json"])
    told = json.loads(capsys.readouterr().out)
    told["members"] = [
        {
            "node_id": node, "role": "voter", "address": "", "incarnation": "", "replaces": None, "connected": True,
            "answers": True, "release": "1", "lag": 0, "leads": 0, "disk_free": 0, "log_write": None,
            "archive_lag": None,
            "archive_id": None,
            "comparison_lag": 0,
            "limits": [
                {"name": name, "group": group, "used": node % 4 * unit, "allowed": allowed}
                for name, group, unit, allowed in [
                    ("keys", "a", 1, 5), ("groups", "", 1, 99), ("database-bytes", "", 2**20, 2**30),
                ]
            ],
            "certificate_expires": time.time() + days * 86400,
            "links": [{"to": 2, "round_trip": 0.04 if node == 1 else None, "queued": 3072}],
        }
        for node, days in {1: 3, 2: 3, 3: 5.5, 4: 31}.items()
    ]  # fmt: skip
    alarm = {
        "kind": "certificate",
        "cause": "certificate",
        "text": "it ends",
        "age": 1,
        "active": True,
        "advice": "Renew it",
    }
    told["alarms"] = [{**alarm, "node_id": node} for node in (2, 1)]
    monkeypatch.setattr(status, "_ask", lambda at, every: told)
    main(AT)
    said = capsys.readouterr().out
    assert "note: a certificate of node 3 expires in 5 d\n" in said
    assert "alarm certificate at nodes 1, 2, 1 s ago" in said
    assert said.count("it ends") == 1
    assert "queue to 1 to 2 to 3 to 4 from 1 - 40.0 ms, 3 KiB - - limit" in " ".join(said.split())
    assert "keys 60 % 3 5 node 3, group 'a' database-bytes 0 % 3.0 MiB 1,024.0 MiB node 3 note" in " ".join(
        said.split()
    )


@pytest.mark.proof
def test_a_node_whose_applying_thread_hangs_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    def propose() -> None:
        with contextlib.suppress(paxos.PaxosError):
            node.propose(b"block", timeout=DEADLINE)

    with opened(stuck_limit=0.5) as node:
        node.wait_ready(DEADLINE)
        (thread := threading.Thread(target=propose)).start()
        try:
            wait_until(
                lambda: main(AT) and "the first state machine has blocked" in capsys.readouterr().out, "it is named"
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
