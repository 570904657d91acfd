"""A node says what it waits for: the other nodes of a new cluster, or a state machine that hangs."""

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

import paxos
from paxos.group.leader_work import NO_LEADER_WORK
from paxos.node.hangs import Hangs
from support.failing import Sum
from support.nodes import DEADLINE, book, until

pytestmark = pytest.mark.slow

CALLS = 5


def has_few_tasks(node: paxos.Node | paxos.SyncNode) -> bool:
    return len(node._calls.group.tasks) < CALLS


def test_wait_ready_names_the_nodes_that_a_new_cluster_lacks(tmp_path: Path) -> None:
    """A call that has ended leaves no task behind. A probe may repeat the call for as long as the cluster waits."""
    cluster, address = book(3), f"unix:{tmp_path}/node.sock"
    said = r"A new cluster waits for all its nodes.*no connection to the nodes \[3\]"

    async def main() -> None:
        async with (
            paxos.Node.open(tmp_path / "1", node_id=1, cluster=cluster, state_machine=Sum, serve=address) as node,
            paxos.connect(address) as client,
        ):
            await until(lambda: node.status().result().peers.get(2), "nodes 1 and 2 are connected")
            await until(lambda: other.status().peers.get(1), "node 2 knows this, too")
            with await asyncio.to_thread(paxos.connect_sync, address) as sync_client:
                for call in (
                    node.wait_ready,
                    client.wait_ready,
                    lambda timeout: asyncio.to_thread(other.wait_ready, timeout),
                    lambda timeout: asyncio.to_thread(sync_client.wait_ready, timeout),
                ):
                    for _ in range(CALLS):
                        with pytest.raises(paxos.NotAvailable, match=said):
                            await call(0.01)
                for each in (node, other):
                    await until(partial(has_few_tasks, each), "the tasks of the calls have ended")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "paxos.remote.client.failures.GRACE_SECONDS", DEADLINE
        )  # on a busy machine, the node may answer late
        patch.setattr("paxos.api.waiting.GRACE_SECONDS", DEADLINE)
        with paxos.SyncNode.open(tmp_path / "2", node_id=2, cluster=cluster, state_machine=Sum) as other:
            asyncio.run(main())


@pytest.mark.parametrize("method", ["apply", "read"])
def test_an_alarm_names_the_group_that_blocks_the_applying_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    """The method is not interrupted: it returns after the alarm, and its caller gets the result."""
    named = threading.Event()

    class Hanging(Sum):
        pass

    def hang(self: Hanging, *arguments: object) -> bool:
        return named.wait(DEADLINE)

    def on_alarm(alarm: paxos.Alarm) -> None:
        if (alarm.kind, alarm.group) == ("stuck", "slow"):
            named.set()

    setattr(Hanging, method, hang)
    monkeypatch.setattr("paxos.node.hangs.USUAL_PAUSE_SECONDS", 0)
    kinds = {"sum": Sum, "hanging": Hanging}
    with paxos.SyncNode.open(
        tmp_path, node_id=1, cluster=book(1), kinds=kinds, stuck_limit=0.2, on_alarm=on_alarm
    ) as node:
        node.create_group("other", kind="sum", timeout=DEADLINE)
        group = node.create_group("slow", kind="hanging", timeout=DEADLINE)
        assert (group.propose if method == "apply" else group.read)(b"1", timeout=DEADLINE) is True


def test_a_second_group_that_blocks_right_after_the_first_is_named_too() -> None:
    """The regular work does not run between the two."""
    groups = {id_: Mock(closed=False, leader_work=NO_LEADER_WORK) for id_ in range(3)}
    for group in groups.values():
        group.applier.by_id = {}
    due: list[Callable[[], None]] = []
    background = Mock(watch=lambda _, check: due.append(check))
    hangs = Hangs(Mock(stuck=lambda: (False, True)), Mock(first=groups[0], snapshot=groups.copy), background, 1, Mock())
    hangs.note_progress()
    for blocking in 1, 1, None, 2, 1, 2:
        for id_, group in groups.items():
            group.applier.applying = id_ == blocking
        if due:
            due.pop()()
    assert [group.alarms.sound.call_count for group in groups.values()] == [0, 1, 1]
