"""``paxos member`` for a cluster with many groups."""

import concurrent.futures
import contextlib
from pathlib import Path
from typing import Any

import pytest

import paxos
from mirror_machines import Journal
from nodes import DEADLINE, book
from paxos.cli import main, member
from paxos.metrics import Collector
from process_cluster import wait_until

pytestmark = pytest.mark.slow


def missing_voters(node: paxos.SyncNode) -> float:
    return next(
        each.samples[0].value for each in Collector(node).collect() if each.name == "paxos_groups_missing_voters"
    )


def test_an_operator_changes_voters_and_gives_up_a_group(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(member, "POLL_SECONDS", 0.05)
    addresses = book()
    options: Any = {"cluster": addresses, "kinds": {"journal": Journal}, "mirror": False}

    def run(*words: str) -> int:
        return main([*words, "--at", "unix:socket"])

    with contextlib.ExitStack() as stack:
        one, _, three = (
            stack.enter_context(
                paxos.SyncNode.open(str(id_), node_id=id_, serve="unix:socket" if id_ == 1 else None, **options)
            )
            for id_ in addresses
        )
        one.create_group("shop", kind="journal", voters=[1], timeout=DEADLINE)
        assert run("member", "voters", "shop", "1,9") == 1
        assert "must name different voters" in capsys.readouterr().err
        wait_until(lambda: run("member", "voters", "shop", "3") == 0, "node 3 knows the kind, and has the group")
        assert one.groups()[0].voters == (3,)
        three.close()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            waiting = pool.submit(run, "member", "remove", "3", "--force", "--timeout", str(DEADLINE))
            told = "waiting: node 3 still votes in groups, so keep it and its data directory ('shop': no majority"
            wait_until(lambda: told in capsys.readouterr().err, "the command says what it waits for")
            assert run("status") in (3, 4)
            assert told in capsys.readouterr().out
            assert run("member", "remove", "3", "--give-up", "other", "--give-up", "shop") == 0
            assert waiting.result() == 0
        wait_until(lambda: missing_voters(one) == 1, "the metric counts the group")
