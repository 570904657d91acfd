"""With a shared lease, a query beside any voter makes no call (rules 69 and 96)."""

import contextlib
import signal
from pathlib import Path

import pytest

import paxos.sql
from paxos.sql.session import SqlSession
from process_cluster import DEADLINE, wait_until
from sql_nodes import SqlNodes


@pytest.mark.slow
@pytest.mark.processes
def test_a_query_beside_a_follower_is_local_and_sees_each_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def locate(session: SqlSession, *arguments: bool) -> object:
        calls.append(arguments)
        return real(session, *arguments)

    def is_local() -> bool:
        calls.clear()
        reader.execute("select count(*) from t").fetchall()
        return not calls

    real, calls = SqlSession.locate, list[object]()
    monkeypatch.setattr(SqlSession, "locate", locate)
    with SqlNodes(tmp_path, "--set=databases=shop") as nodes, contextlib.ExitStack() as stack:
        stack.callback(paxos.sql.disconnect)
        writer = stack.enter_context(contextlib.closing(paxos.sql.connect(nodes.address(1), "shop")))
        writer.executescript("create table t (v)")
        leader = stack.enter_context(paxos.connect_sync(nodes.address(1))).group("shop").status().leader_id
        follower = leader % 3 + 1
        stack.enter_context(paxos.connect_sync(nodes.address(leader))).group("shop").admin.set_lease(
            60, DEADLINE, shared=True
        )
        reader = stack.enter_context(
            contextlib.closing(paxos.sql.connect(nodes.address(follower), "shop", reads="lease"))
        )
        for count in range(1, 6):
            wait_until(is_local, "a query makes no call")
            writer.executescript("insert into t values (1)")
            assert reader.execute("select count(*) from t").fetchall() == [(count,)]
        # A voter that stops gives its share back. Otherwise this write would wait for a minute.
        spare = next(node for node in (3, 2) if node != leader)
        nodes.running[spare].send_signal(signal.SIGTERM)
        nodes.running.pop(spare).wait(DEADLINE)
        writer.executescript("insert into t values (1)")
