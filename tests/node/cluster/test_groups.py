"""Many groups on the nodes of one cluster: each has its own values and leader, and all share a log."""

import asyncio
import contextlib
import math
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from failing import Sum
from mirror_machines import Journal
from nodes import DEADLINE, Cluster, book, run, until
from paxos.cli import main
from paxos.errors import RecoveryRefused
from paxos.node.backups import backup_stream
from paxos.offline import Recovery, restore
from paxos.offline.log_records import value_checksum
from support.alarm_causes import causes

pytestmark = pytest.mark.slow

KINDS: dict[str, Any] = {"sum": Sum, "journal": Journal}


async def total(cluster: Cluster, name: str, node: int) -> int:
    """Waits until the group has a leader, and returns the sum that the node reads."""
    answer: int = await cluster.nodes[node].group(name).read(None, timeout=DEADLINE)
    return answer


def test_a_group_is_made_and_dropped_without_a_time_limit(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("patient", kind="sum", timeout=math.inf)
        assert await group.propose(b"1", timeout=math.inf) == 1
        await c.nodes[1].drop_group("patient", timeout=math.inf)
        assert await c.nodes[1].groups() == []

    run(tmp_path, story, kinds=KINDS)


def test_a_group_is_made_as_soon_as_the_cluster_is_bootstrapped(tmp_path: Path) -> None:
    """The call must not fail because the node knows no voters yet."""

    async def main() -> None:
        c = Cluster(tmp_path, kinds=KINDS)
        await c.start(1)
        with pytest.raises(
            paxos.NotAvailable, match=r"'a': this node has not bootstrapped .* no connection to the nodes \[2, 3\]"
        ):
            await c.nodes[1].create_group("a", kind="sum", timeout=0.1)
        early = asyncio.create_task(c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE))
        await asyncio.sleep(0)
        await c.start(2, 3)
        assert await (await early).propose(b"1", timeout=DEADLINE) == 1
        await c.stop()

    asyncio.run(main())


def test_a_group_that_waits_for_the_cluster_ends_with_its_node(tmp_path: Path) -> None:
    async def main() -> None:
        c = Cluster(tmp_path, kinds=KINDS)
        await c.start(1)
        early = asyncio.create_task(c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE))
        await asyncio.sleep(0)
        await c.stop()
        with pytest.raises(paxos.NodeClosed):
            await asyncio.wait_for(early, DEADLINE / 2)

    asyncio.run(main())


def test_kinds_are_in_the_log_only_if_a_group_is_wanted(tmp_path: Path) -> None:
    """Otherwise ``kinds=`` would change the checkpoints and the removal of members in clusters without groups."""

    async def story(c: Cluster) -> None:
        for _ in range(3):
            for node in c.nodes.values():
                await node.propose(b"value", timeout=DEADLINE)
        assert all(node._runtime.groups.table.unused for node in c.nodes.values())
        await c.nodes[2].create_group("a", kind="sum", timeout=DEADLINE)
        assert len(c.nodes[2]._runtime.groups.table.kinds) == 3

    run(tmp_path, story, kinds=KINDS)


def test_each_group_has_its_own_values_on_all_nodes(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        groups = [await c.nodes[i % 3 + 1].create_group(f"g{i}", kind="sum", timeout=DEADLINE) for i in range(5)]
        for i, group in enumerate(groups):
            assert await group.propose(b"%d" % (i + 1), timeout=DEADLINE) == i + 1
        for i in range(5):
            assert [await total(c, f"g{i}", node) for node in c.nodes] == [i + 1] * 3
        assert [row.name for row in await c.nodes[1].groups()] == [f"g{i}" for i in range(5)]

    run(tmp_path, story, kinds=KINDS)


def test_a_node_can_make_a_group_that_only_others_hold(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        away = await c.nodes[3].create_group("a", kind="sum", voters=[1, 2], timeout=DEADLINE)
        for call in (lambda: away.propose(b"1"), lambda: away.read(None), away.status, away.leaders):
            with pytest.raises(
                paxos.NotAvailable, match=r"'a' is not on this node, but on the nodes \[1, 2\]: call them"
            ):
                call()
        await until(lambda: bool(c.nodes[1].groups().result()), "node 1 knows the group")
        assert await c.nodes[1].group("a").propose(b"1", timeout=DEADLINE) == 1
        # A node gets the group before it gets a vote there. Its status must not say that it votes already.
        (row,), engine = c.nodes[3]._runtime.groups.table.rows.values(), c.nodes[3]._engine
        engine.make_group(row.id, row.first_members())
        await until(lambda: engine.group(row.id).status().outsider, "the group is made")
        assert not engine.group(row.id).status().votes
        assert (await c.nodes[3].status()).votes
        await c.nodes[1].drop_group("a", timeout=DEADLINE)
        await until(lambda: not c.nodes[3].groups().result(), "node 3 knows that the group was dropped")
        await c.nodes[3].create_group("a", kind="sum", timeout=DEADLINE)
        with pytest.raises(paxos.UnknownGroup, match="'a' has been dropped"):
            away.propose(b"1")

    run(tmp_path, story, kinds=KINDS)


def test_groups_and_their_values_survive_a_restart_of_all_nodes(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        for name in ("a", "b"):
            group = await c.nodes[1].create_group(name, kind="sum", timeout=DEADLINE)
            await group.propose_many([b"1"] * 100, timeout=DEADLINE)
        await c.stop()
        await c.start()
        await until(
            lambda: all(len(node.groups().result()) == 2 for node in c.nodes.values()), "the nodes know the groups"
        )
        assert [await total(c, "b", node) for node in c.nodes] == [100] * 3
        assert await c.nodes[2].group("a").propose(b"5", timeout=DEADLINE) == 105

    run(tmp_path, story, kinds=KINDS)


def test_groups_that_are_newer_than_the_checkpoint_survive_a_restart(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        for node in c.nodes.values():
            await node.propose(b"old", timeout=DEADLINE)
            await node.admin.checkpoint()
        group = await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)
        assert await group.propose(b"7", timeout=DEADLINE) == 7
        await c.stop()
        await c.start()
        await until(lambda: all(node.groups().result() for node in c.nodes.values()), "the nodes know the group")
        assert [await total(c, "a", node) for node in c.nodes] == [7] * 3

    run(tmp_path, story, kinds=KINDS)


def test_a_dropped_group_is_gone_and_its_name_is_free(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)
        await group.propose(b"7", timeout=DEADLINE)
        await c.nodes[2].drop_group("a", timeout=DEADLINE)
        await until(
            lambda: not any(node.groups().result() for node in c.nodes.values()), "all nodes have dropped the group"
        )
        with pytest.raises(paxos.UnknownGroup, match="'a' has been dropped"):
            await group.propose(b"7")
        with pytest.raises(paxos.UnknownGroup, match="'a'"):
            await c.nodes[1].group("a").read(None, timeout=DEADLINE)
        await c.stop()
        await c.start()
        again = await c.nodes[3].create_group("a", kind="sum", timeout=DEADLINE)
        assert await again.propose(b"1", timeout=DEADLINE) == 1

    run(tmp_path, story, kinds=KINDS)


def test_all_nodes_delete_the_files_of_a_dropped_group(tmp_path: Path) -> None:
    def files(*ids: int) -> list[Path]:
        return [file for id_ in ids for file in (tmp_path / str(id_) / "checkpoints").glob("g1-*")]

    async def story(c: Cluster) -> None:
        await (await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)).propose(b"7", timeout=DEADLINE)
        for node in c.nodes.values():
            await until(lambda node=node: bool(node.groups().result()), "the node knows the group")
            await node.group("a").admin.checkpoint()
        await c.stop(3)
        await c.nodes[1].drop_group("a", timeout=DEADLINE)
        await until(lambda: not files(1, 2), "the running nodes delete the files")
        assert files(3)
        await c.start(3)
        await until(lambda: not files(3), "the node that was stopped deletes the files")
        # A crash may leave files of a group that the newest checkpoint of the first group does not know any more.
        await c.nodes[3].admin.checkpoint()
        await c.stop(3)
        (tmp_path / "3" / "checkpoints" / f"g1-{5:016x}-0.data").touch()
        (tmp_path / "3" / "group-1" / "snapshot").mkdir(parents=True)
        await c.start(3)
        left = tmp_path / "3" / "group-1"
        await until(lambda: not files(3) and not left.exists(), "the next start deletes what a crash has left")

    run(tmp_path, story, kinds=KINDS)


def test_a_log_with_wrong_values_of_one_group_is_set_aside(tmp_path: Path) -> None:
    """Rule 28. The mark says which group has the wrong value, but all groups share the log."""

    async def story(c: Cluster) -> None:
        await (await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)).propose(b"7", timeout=DEADLINE)
        await until(lambda: bool(c.nodes[3].groups().result()), "node 3 knows the group")
        c.nodes[3].group("a")._calls.group.engine.distrust(0, "a wrong value")
        await c.stop(3)
        await c.start(3)
        assert "log-set-aside" in causes(c.nodes[3])
        await until(lambda: bool(c.nodes[3].groups().result()), "node 3 knows the group again")
        await until(lambda: c.nodes[3].group("a").status().result().votes, "node 3 votes in the group")
        assert await total(c, "a", 3) == 7

    run(tmp_path, story, kinds=KINDS)


def test_groups_go_on_after_the_death_of_their_leaders_node(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        names = [f"g{i}" for i in range(6)]
        for name in names:
            await (await c.nodes[1].create_group(name, kind="sum", timeout=DEADLINE)).propose(b"1", timeout=DEADLINE)
        gone = await c.wait_leader()
        await c.stop(gone)
        for name in names:
            while True:
                with contextlib.suppress(paxos.NotAvailable):
                    assert await c.nodes[min(c.nodes)].group(name).propose(b"1", timeout=DEADLINE) == 2
                    break
        await c.start(gone)
        await until(lambda: len(c.nodes[gone].groups().result()) == 6, "the node knows the groups")
        assert [await total(c, name, gone) for name in names] == [2] * 6

    run(tmp_path, story, kinds=KINDS)


def test_a_wiped_node_gets_all_groups_back(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        for name in ("a", "b", "c"):
            await (await c.nodes[1].create_group(name, kind="sum", timeout=DEADLINE)).propose(b"3", timeout=DEADLINE)
        await c.stop(3)
        (tmp_path / "3").rename(tmp_path / "gone")
        await c.start(3)
        await until(lambda: len(c.nodes[3].groups().result()) == 3, "the node knows the groups")
        for name in ("a", "b", "c"):
            group = c.nodes[3].group(name)
            await until(lambda group=group: group.status().result().votes, f"node 3 votes in group {name}")
            assert await total(c, name, 3) == 3

    run(tmp_path, story, kinds=KINDS)


@pytest.mark.long
def test_the_log_is_deleted_when_all_groups_have_checkpoints(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("a", kind="journal", timeout=DEADLINE)
        idle = await c.nodes[1].create_group("idle", kind="sum", timeout=DEADLINE)
        await idle.propose(b"1", timeout=DEADLINE)

        async def write() -> None:
            with contextlib.suppress(paxos.PaxosError):
                await group.propose_many([b"x" * 500] * 500, timeout=2)

        while not all(node.group("a").status().result().first_instance for node in c.nodes.values()):
            await write()
            await c.checkpoints_made()
        await c.stop()
        await c.start()
        await until(
            lambda: all(len(node.groups().result()) == 2 for node in c.nodes.values()), "the nodes know the groups"
        )
        assert [await total(c, "idle", node) for node in c.nodes] == [1] * 3
        assert await c.nodes[1].group("idle").propose(b"1", timeout=DEADLINE) == 2

    run(tmp_path, story, kinds=KINDS)


def test_a_kind_that_raises_on_one_node_leaves_the_others_alone(tmp_path: Path) -> None:
    broken = False

    def fragile() -> Sum:
        if broken:
            raise RuntimeError("no room")
        return Sum()

    async def story(c: Cluster) -> None:
        nonlocal broken
        await (await c.nodes[1].create_group("a", kind="fragile", timeout=DEADLINE)).propose(b"3", timeout=DEADLINE)
        await c.stop(3)
        broken = True
        await c.start(3)
        await until(lambda: "group-failed" in causes(c.nodes[3]), "node 3 reports the kind")
        with pytest.raises(paxos.NotAvailable, match=r"group 'a'.*no room"):
            await c.nodes[3].group("a").status()
        assert await c.nodes[1].group("a").propose(b"1", timeout=DEADLINE) == 4
        broken = False

    run(tmp_path, story, kinds={"fragile": fragile})


def test_a_group_without_majority_is_named_while_others_go_on(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        other = await c.nodes[1].create_group("other", kind="sum", timeout=DEADLINE)
        group = await c.nodes[1].create_group("a", kind="sum", voters=[1, 2], timeout=DEADLINE)
        assert await group.propose(b"1", timeout=DEADLINE) == 1
        await c.stop(2)
        await until(lambda: group.leader().result() is None, "the group has no leader any more")
        calls: list[Callable[[], Awaitable[object]]] = [
            lambda: group.propose(b"1", timeout=0.1), lambda: group.read(None, timeout=0.1),
            lambda: group.wait_ready(0.1), lambda: group.admin.set_lease(1), lambda: group.admin.transfer(2),
        ]  # fmt: skip
        for call in calls:
            with pytest.raises(
                paxos.NotAvailable, match=r"group 'a': .* but the nodes \[2\] do not answer: start them"
            ):
                await call()
        assert await other.propose(b"1", timeout=DEADLINE) == 1
        await c.stop(3)
        with pytest.raises((paxos.NotAvailable, paxos.OutcomeUnknown), match=r"group 'b': .* may repeat this call"):
            await c.nodes[1].create_group("b", kind="sum", timeout=1.5)

    run(tmp_path, story, kinds=KINDS)


def test_every_call_to_a_dropped_group_names_it(tmp_path: Path) -> None:
    """NodeClosed would say that the whole node is closed."""

    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)
        await c.nodes[1].drop_group("a", timeout=DEADLINE)

        async def status() -> object:
            return await group.status()

        calls: list[Callable[[], Awaitable[object]]] = [
            status, group.admin.checkpoint, group.wait_ready, group.admin.resign, lambda: group.admin.set_lease(1),
            lambda: group.read(None), lambda: group.propose(b"1"), lambda: group.propose_many([b"1"]),
            lambda: group.execute(b"1"), lambda: group.execute(b"1", key="k"), lambda: group.abandon("k"),
        ]  # fmt: skip
        for call in calls:
            with pytest.raises(paxos.UnknownGroup, match="group 'a' has been dropped"):
                await call()

    run(tmp_path, story, kinds=KINDS)


def test_values_that_no_node_can_apply_outlive_the_log(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ill = True

    class Picky(Sum):
        def apply(self, instance: int, value: bytes) -> int:
            if ill and value == b"100":
                raise ValueError(value)
            return super().apply(instance, value)

    async def story(c: Cluster) -> None:
        nonlocal ill
        group = await c.nodes[1].create_group("a", kind="picky", timeout=DEADLINE)
        await group.propose(b"3", timeout=DEADLINE)
        with pytest.raises(paxos.StateMachineFailed):
            await group.propose(b"100", timeout=DEADLINE)
        (row,) = await c.nodes[1].groups()
        file = tmp_path / "1" / "checkpoints" / f"g{row.id}-unapplied-{0:016x}"
        segment = max((tmp_path / "1" / "log").glob("*.seg"))  # no later one has the value
        while not file.exists() or segment.exists():
            await c.write(500)
        await c.stop()
        assert main(["inspect", "verify", str(tmp_path / "1")]) == 0
        assert "values that no checkpoint has" in capsys.readouterr().out
        assert main(["inspect", "history", "--path", str(tmp_path / "1"), "--group", "a", "--json"]) == 0
        assert f'"checksum": "{value_checksum(b"100")}"' in capsys.readouterr().out
        with (
            pytest.raises(RecoveryRefused, match=r"unapplied.*Correct the state machine"),
            Recovery([tmp_path / "1"]),
        ):
            pass
        ill = False
        await c.start()
        await until(lambda: bool(c.nodes[1].groups().result()), "the node knows the group")
        assert await total(c, "a", 1) == 103

    run(tmp_path, story, kinds={"picky": Picky}, count=1)


def test_an_old_handle_of_a_client_says_that_the_cluster_may_be_restored(tmp_path: Path) -> None:
    async def main() -> None:
        at = book(1)[1]
        options: dict[str, Any] = {"node_id": 1, "cluster": book(1), "kinds": KINDS, "serve": at, "mirror": False}
        async with contextlib.AsyncExitStack() as stack:
            async with await paxos.Node.open(tmp_path / "old", **options) as node:
                await node.create_group("a", kind="sum", timeout=DEADLINE)
                client = await stack.enter_async_context(await paxos.connect(at))
                old = client.group("a")
                assert await old.propose(b"1", timeout=DEADLINE) == 1
                await node.admin.backup(tmp_path / "backup", timeout=DEADLINE)
            await asyncio.to_thread(restore, tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
            async with await paxos.Node.open(tmp_path / "new" / "1", **options):
                assert await client.group("a").execute(b"1", timeout=DEADLINE) == 2
                with pytest.raises(paxos.UnknownGroup, match=r"the cluster was restored.* Call group\('a'\)"):
                    await old.execute(b"1", timeout=DEADLINE)

    asyncio.run(main())


def test_a_backup_says_that_a_state_machine_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entered, release = threading.Event(), threading.Event()
    catch_up = backup_stream._Taking._catch_up

    def with_own_limit(taking: Any, group: Any) -> None:
        """Only the group that hangs gets a short time limit. On a busy machine, the first group may be slow."""
        taking._timeout = 0.05 if group.name else DEADLINE
        catch_up(taking, group)

    monkeypatch.setattr(backup_stream._Taking, "_catch_up", with_own_limit)

    class Hanging(Sum):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> int:
            entered.set()
            release.wait(DEADLINE)
            return super().apply(instance, value)

    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("a", kind="hanging", timeout=DEADLINE)
        call = group.propose(b"1", timeout=DEADLINE)
        try:
            await until(entered.is_set, "the state machine hangs")
            with pytest.raises(paxos.PaxosError, match="group 'a': a method of its state machine has not returned"):
                await c.nodes[1].admin.backup(tmp_path / "backup")
        finally:
            release.set()
        assert await call == 1

    run(tmp_path, story, kinds={"hanging": Hanging}, count=1)


def test_a_group_whose_values_fill_the_queue_leaves_room_for_others(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        full, other = [await c.nodes[1].create_group(name, kind="journal", timeout=DEADLINE) for name in "ab"]
        await c.stop(2, 3)  # so all proposals wait
        calls = [full.propose(b"0" * 60000, timeout=DEADLINE) for _ in range((1 << 20) // 60004)]
        with pytest.raises(paxos.Overloaded, match=r"writes of \d+ bytes"):
            full.propose(b"0" * 60000, timeout=DEADLINE)
        small = other.propose(b"1", timeout=DEADLINE)
        with pytest.raises(paxos.Overloaded, match=r"writes of \d+ bytes"):
            other.propose(b"0" * 60000, timeout=DEADLINE)
        await c.start(2, 3)
        assert await small == b"1"
        assert {await call for call in calls} == {b"0" * 60000}

    run(tmp_path, story, kinds=KINDS, tuning=paxos.Tuning(max_pending_bytes=1 << 20))


def test_bad_requests_name_the_group(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        await node.create_group("a", kind="sum", timeout=DEADLINE)
        with pytest.raises(paxos.ChangeRefused, match="group 'a': it exists already, with the kind 'sum'"):
            await node.create_group("a", kind="journal", timeout=DEADLINE)
        with pytest.raises(paxos.ConfigError, match=r"'b'.*'nothing'"):
            await node.create_group("b", kind="nothing")
        with pytest.raises(paxos.ConfigError, match=r"'b'.*voters"):
            await node.create_group("b", kind="sum", voters=[1, 9])
        with pytest.raises(paxos.ConfigError, match=r"'bbbbb.*at most 128"):
            await node.create_group("b" * 200, kind="sum")
        with pytest.raises(paxos.UnknownGroup, match="'b'"):
            await node.drop_group("b")
        await c.stop(3)
        await c.start(3, kinds={"journal": Journal})
        with pytest.raises(
            paxos.NotAvailable, match=r"group 'a' does not run .* no 'sum' on this node.* start this node"
        ):
            await until(
                lambda: bool(c.nodes[3].groups().result()) and c.nodes[3].group("a").status() is None,
                "node 3 knows the group",
            )
        await until(
            lambda: c.nodes[1]._runtime.groups.table.kinds[3] == ("", "journal"), "node 3 has reported its kinds"
        )
        with pytest.raises(paxos.ChangeRefused, match=r"group 'b': the nodes \[3\] do not know .* kinds=, and restart"):
            await node.create_group("b", kind="sum", timeout=1.5)

    run(tmp_path, story, kinds=KINDS)


def test_an_observer_reads_and_proposes_in_all_groups(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await (await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)).propose(b"1", timeout=DEADLINE)
        await c.nodes[1].admin.add(4, c.address(4), observer=True, timeout=DEADLINE)
        await c.start(4)
        await until(lambda: bool(c.nodes[4].groups().result()), "the observer knows the group")
        await c.nodes[4].group("a").wait_ready(DEADLINE)
        assert await total(c, "a", 4) == 1
        assert await c.nodes[4].group("a").propose(b"1", timeout=DEADLINE) == 2
        assert (await c.nodes[1].groups())[0].voters == (1, 2, 3)

    run(tmp_path, story, kinds=KINDS)


@pytest.mark.long
def test_the_members_of_groups_follow_those_of_the_cluster(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        names = ["a", "b", "c"]
        for name in names:
            await (await c.nodes[1].create_group(name, kind="sum", timeout=DEADLINE)).propose(b"1", timeout=DEADLINE)
        new = c.address(4)
        await c.nodes[1].admin.replace(3, 4, new, timeout=DEADLINE)
        await c.start(4)

        def moved() -> bool:
            return c.nodes[1].members().result().ids == (1, 2, 4) and all(
                row.voters == (1, 2, 4) for row in c.nodes[1].groups().result()
            )

        await until(moved, "node 4 has taken the place of node 3 in all groups")
        await c.stop(3)
        assert [await total(c, name, 4) for name in names] == [1] * 3
        await c.nodes[1].admin.remove(4, timeout=DEADLINE)
        assert all(row.voters == (1, 2) for row in c.nodes[1].groups().result())
        assert await c.nodes[2].group("a").propose(b"1", timeout=DEADLINE) == 2

    run(tmp_path, story, kinds=KINDS)


def test_the_list_of_groups_shows_what_this_node_knows(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        here = await c.nodes[1].create_group("here", kind="sum", timeout=DEADLINE)
        await c.nodes[1].create_group("away", kind="sum", voters=[2], timeout=DEADLINE)
        await here.execute(b"1", timeout=DEADLINE)
        covered = await here.admin.checkpoint()
        await c.nodes[1].admin.transfer_all(2)
        first, second = await c.nodes[1].groups()
        assert (first.name, first.voters, first.leader) == ("here", (1, 2, 3), await here.leader())
        assert (first.instance or 0) >= covered
        assert first.size
        assert second == paxos.GroupInfo("away", "sum", 2, (2,), wanted=1)

    run(tmp_path, story, kinds=KINDS)


def test_a_sync_node_makes_a_group_for_other_nodes(tmp_path: Path) -> None:
    cluster = book(2)
    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(paxos.SyncNode.open(tmp_path / str(id_), node_id=id_, cluster=cluster, kinds=KINDS))
            for id_ in cluster
        ]
        far = nodes[0].create_group("far", kind="sum", voters=[2], timeout=DEADLINE)
        with pytest.raises(paxos.NotAvailable, match="is not on this node"):
            far.propose(b"1")


def test_a_drop_ends_the_iteration_over_leaders(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        group = await c.nodes[1].create_group("a", kind="sum", timeout=DEADLINE)
        await group.propose(b"1", timeout=DEADLINE)

        async def watch() -> list[object]:
            return [leader async for leader in group.leaders()]

        watching = asyncio.create_task(watch())
        await c.nodes[1].drop_group("a", timeout=DEADLINE)
        assert await asyncio.wait_for(watching, DEADLINE)

    run(tmp_path, story, count=1, kinds=KINDS)
