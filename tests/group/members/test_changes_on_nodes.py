"""Members that join, leave, move and change their role, on real engines: what the API promises, refuses and reports."""

import asyncio
import contextlib
import functools
import logging
import threading
from pathlib import Path
from typing import Any

import pytest

import paxos
from fleets import Fleet, Kept, run
from marks import long_cases
from nodes import DEADLINE, book, leader_of, until
from paxos.group.tasks.messages import ChangeDenied, ChangeDone, Message, RequestChange, decode, encode
from paxos.kv import KvStateMachine
from ports import free_port
from process_cluster import wait_until

pytestmark = pytest.mark.slow


def story(test: Any) -> Any:
    """Runs an asynchronous test within the time limit of ``run``."""
    return functools.wraps(test)(lambda **fixtures: run(lambda: test(**fixtures)))


@pytest.mark.long
@story
async def test_a_cluster_grows_to_five_and_shrinks_while_clients_write(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f, f.written():
        for new in (4, 5):
            await f.more()
            members = await f.nodes[1].admin.add(new, f.address(new), timeout=DEADLINE)
            assert new in members.ids
            await f.open(new)
            await f.votes(*range(1, new + 1))
            f.usable.add(new)
        await f.more()
        for old in (1, 2):
            members = await f.remove(old)
            assert old not in members.ids
            await f.nodes.pop(old).close()
            await f.more()
        await f.votes(3, 4, 5)
        assert (await f.nodes[5].members()).version == 8, (
            "two nodes were added, came and were promoted, and two were removed"
        )


@pytest.mark.long
@story
async def test_all_nodes_are_replaced_while_clients_write(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f, f.written():
        for old, new in ((1, 4), (2, 5), (3, 6)):
            await f.more()
            await f.leave(old)
            members = await f.nodes[old].admin.replace(old, new, f.address(new), timeout=DEADLINE)
            learner = members.get(new)
            assert learner is not None
            assert (learner.role, learner.replaces, learner.address) == ("learner", old, f.address(new))
            await f.open(new)
            await f.votes(*sorted({*members.voters, new} - {old}))
            f.usable.add(new)
            await f.nodes.pop(old).close()
        assert (await f.nodes[6].members()).ids == (4, 5, 6)


@story
async def test_a_dead_node_is_replaced(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        leader = await leader_of(f.nodes)
        dead = await f.other_than_leader()
        await f.nodes.pop(dead).close()
        await leader.admin.replace(dead, 7, f.address(7), timeout=DEADLINE)
        await f.open(7)
        await f.votes(*sorted(f.nodes))
        await f.nodes[7].propose(b"x", timeout=DEADLINE)


@story
async def test_a_node_may_start_before_it_is_added(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        early = await f.open(4)
        await until(
            lambda: sum(n.status().result().frames_refused["not_member"] for n in f.nodes.values()),
            "the node asks to join",
        )
        assert (await early.members()).members == ()
        assert (await early.status()).member_role == "none"
        await f.nodes[1].admin.add(4, f.address(4), timeout=DEADLINE)
        await f.votes(1, 2, 3, 4)
        assert await early.propose(b"x", timeout=DEADLINE) == 0
        assert (await early.status()).member_role == "voter"


@story
async def test_a_cluster_of_one_moves_to_another_node(tmp_path: Path) -> None:
    """At the end no node of those that bootstrapped the cluster is left."""
    async with Fleet(tmp_path, 1) as f:
        await f.nodes[1].propose(b"x", timeout=DEADLINE)
        await f.nodes[1].admin.add(2, f.address(2), timeout=DEADLINE)
        await f.open(2)
        await f.votes(1, 2)
        members = await f.nodes[1].admin.remove(1, timeout=DEADLINE)
        assert members.voters == (2,)
        await f.nodes.pop(1).close()
        await f.votes(2)
        assert await f.nodes[2].propose(b"y", timeout=DEADLINE) == 1
        await f.nodes[2].admin.add(3, f.address(3), timeout=DEADLINE)
        await f.open(3, known=(2,))  # it has never heard of node 1
        await f.votes(2, 3)
        assert await f.nodes[3].read(None, timeout=DEADLINE) == 2


# ---- removing the leader, and being removed ----


@story
async def test_a_leader_hands_over_before_it_is_removed(tmp_path: Path) -> None:
    # An election by timeout would take longer than this test may.
    async with Fleet(tmp_path, 5, election_timeout=60, tuning=paxos.Tuning(heartbeat=0.05)) as f, f.written():
        for own in (True, False):
            leader = await f.wait_leader()
            await f.leave(leader)
            version = (await f.nodes[leader].status()).leadership
            at = leader if own else await f.other_than_leader()
            members = await f.nodes[at].admin.remove(leader, timeout=DEADLINE)
            assert leader not in members.ids
            await f.nodes.pop(leader).close()
            await f.more()
            successor = await leader_of(f.nodes)
            assert (await successor.status()).leadership == version + 1, "the leadership was handed over once"


@story
async def test_a_removed_node_raises_an_alarm_and_refuses_all_calls(tmp_path: Path) -> None:
    alarms: list[paxos.Alarm] = []
    async with Fleet(tmp_path, on_alarm=alarms.append) as f:
        old = await f.other_than_leader()
        await f.nodes[old].propose(b"x", timeout=DEADLINE)
        node = f.nodes[old]
        waiting = node.read(None, timeout=0.001)
        await node.admin.remove(old, timeout=DEADLINE)
        await until(lambda: [a.kind for a in alarms] == ["removed"], "the node raises the alarm")
        with contextlib.suppress(paxos.NotAvailable):
            await waiting
        assert alarms[0].node_id == old
        assert "removed from the cluster" in alarms[0].text
        assert (await node.status()).alarms == {"removed": 1}
        assert (await node.status()).member_role == "none"
        for call in (
            lambda: node.propose(b"y"),
            lambda: node.propose_many([b"y"]),
            lambda: node.read(None),
            lambda: node.read(None, consistency="stale"),
        ):
            with pytest.raises(paxos.NotAvailable, match=f"node {old} has been removed from the cluster"):
                call()
        with pytest.raises(paxos.NotAvailable, match="ask at another node"):
            await node.admin.add(9, "127.0.0.1:9")
        await f.nodes.pop(old).close()
        # It also finds out after a restart, because no member lets it in.
        again = await f.open(old, known=(1, 2, 3))
        await until(lambda: again.status().result().alarms == {"removed": 1}, "it finds out again")
        with pytest.raises(paxos.NotAvailable, match="removed"):
            again.propose(b"y")


@story
async def test_a_node_removed_while_it_was_down_learns_of_it_after_its_start(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        leader = await leader_of(f.nodes)
        old = await f.other_than_leader()
        await f.nodes.pop(old).close()
        members = await leader.admin.remove(old, timeout=DEADLINE)
        assert old not in members.ids
        back = await f.open(old, known=(1, 2, 3))
        await until(lambda: back.status().result().alarms == {"removed": 1}, "the node knows that it was removed")
        with pytest.raises(paxos.NotAvailable, match="has been removed"):
            back.propose(b"x")


@story
async def test_a_removed_learner_frees_its_id_and_address(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        await f.nodes[1].admin.add(4, f.address(4), timeout=DEADLINE)  # this node never starts
        assert (await f.nodes[2].admin.remove(4, timeout=DEADLINE)).ids == (1, 2, 3)
        # Its place, id and address are free again.
        await f.nodes[3].admin.add(5, f.address(4), timeout=DEADLINE)
        assert (await f.nodes[1].admin.remove(5, timeout=DEADLINE)).ids == (1, 2, 3)
        await f.nodes[1].admin.add(4, f.address(4), timeout=DEADLINE)
        await f.open(4)
        await f.votes(1, 2, 3, 4)


# ---- requests for a change ----


@story
async def test_repeated_and_concurrent_changes_take_effect_once(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        wanted = [(f.nodes[1 + i % 3], 4 + i % 3) for i in range(18)]
        for members in await asyncio.gather(
            *(node.admin.add(i, f.address(i), observer=True, timeout=DEADLINE) for node, i in wanted)
        ):
            assert members.version <= 3
        await until(lambda: f.nodes[1].members().result().observers == (4, 5, 6), "all three are members")
        assert (await f.nodes[1].members()).version == 3, "each change was chosen once"
        gone = await asyncio.gather(*(node.admin.remove(i, timeout=DEADLINE) for node, i in wanted))
        assert gone[-1].version <= 6


class Losing:
    """An engine that drops the next `losses` requests to change the members, or answers to them."""

    def __init__(self, engine: Any, losses: int) -> None:
        self.engine, self.losses = engine, losses

    def __getattr__(self, name: str) -> Any:
        return getattr(self.engine, name)

    def send(self, node: int, data: bytes) -> bool:
        if self.losses and isinstance(decode(data), RequestChange | ChangeDone | ChangeDenied):
            self.losses -= 1
            return True
        return bool(self.engine.send(node, data))


@story
async def test_lost_requests_and_answers_are_sent_again(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        leader = await leader_of(f.nodes)
        asking = f.nodes[await f.other_than_leader()]
        for ends in (asking, leader):  # first the request is lost, then the answer
            peers = ends._calls.group.peers
            peers._engine = losing = Losing(peers._engine, 2)  # type: ignore[assignment]
            before = (await asking.members()).version
            observers = (await asking.admin.add(4, f.address(4), observer=True, timeout=DEADLINE)).observers
            assert observers == (4,)
            assert losing.losses == 0
            # The answer is lost, so the node asks again when node 4 is not a member any more.
            losing.losses = 2
            assert (await asking.admin.remove(4, timeout=DEADLINE)).observers == ()
            assert losing.losses == 0
            assert (await leader.members()).version == before + 2
            peers._engine = losing.engine


@story
async def test_the_leader_removes_a_member_that_the_asking_node_never_saw(tmp_path: Path) -> None:
    """The asking node may lag, and may never have heard of the node that it wants to remove."""
    async with Fleet(tmp_path) as f:
        leader = await leader_of(f.nodes)
        await leader.admin.add(4, f.address(4), observer=True, timeout=DEADLINE)
        peers, other = leader._calls.group.peers, await f.other_than_leader()
        sent: list[tuple[int, Message]] = []
        peers._engine = engine = Losing(peers._engine, 0)  # type: ignore[assignment]
        engine.send = lambda node, data: sent.append((node, decode(data)))  # type: ignore[method-assign]

        def answers() -> dict[int, tuple[int, type]]:
            return {m.number: (node, type(m)) for node, m in sent if isinstance(m, ChangeDone | ChangeDenied)}

        for number, node_id in ((7, 4), (8, 9)):
            peers.receive(other, encode(RequestChange(number, 30_000, 3, False, node_id, 0, "")))
        # Malformed messages have no effect.
        peers.receive(other, encode(RequestChange(9, 30_000, 3, False, 4, 0, ""))[:-1])
        peers.receive(other, encode(RequestChange(9, 30_000, 99, False, 4, 0, "")))
        peers.receive(other, encode(ChangeDone(0, 0, b"\x07")))
        await until(lambda: 7 in answers(), "the request is answered")
        assert answers() == {7: (other, ChangeDone), 8: (other, ChangeDenied)}
        peers._engine = engine.engine


@story
async def test_a_change_that_times_out_has_an_unknown_outcome(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        asking = f.nodes.pop(await f.other_than_leader())
        others = dict(f.nodes)
        for node in others.values():
            await f.nodes.pop(next(i for i, n in f.nodes.items() if n is node)).close()
        f.nodes[0] = asking
        with pytest.raises(
            paxos.OutcomeUnknown, match=r"adding node 4 was not finished within 0\.3 s, but may still happen"
        ):
            await asking.admin.add(4, f.address(4), timeout=0.3)
        waiting = asyncio.create_task(asking.admin.add(4, f.address(4), timeout=DEADLINE))
        await asyncio.sleep(0)
        with pytest.raises(paxos.OutcomeUnknown):  # requests begin in order, so `waiting` has begun after this one
            await asking.admin.add(4, f.address(4), timeout=0.01)
        await asking.close()
        with pytest.raises(paxos.OutcomeUnknown, match="may still happen"):
            await waiting
        with pytest.raises(paxos.NodeClosed):
            await asking.admin.add(4, f.address(4))


@story
async def test_impossible_membership_changes_are_refused(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        at = f.nodes[await f.other_than_leader()]
        addresses = f.addresses
        for call, why in (
            (at.admin.remove(9), "node 9 is not a member; there are nodes 1, 2, 3"),
            (at.admin.promote(9), "node 9 is not a member"),
            (at.admin.move(9, f.address(9)), "node 9 is not a member"),
            (at.admin.replace(9, 10, f.address(10)), "node 9 is not a member"),
            (at.admin.add(1, f.address(9)), f"node 1 is a member already, at {addresses[1]}, not at .*use move"),
            (at.admin.add(9, addresses[2]), f"node 2 is at {addresses[2]} already"),
            (at.admin.move(1, addresses[2]), "give node 1 an address of its own"),
            (at.admin.replace(1, 2, addresses[2]), "node 2 is a voter already: remove node 1"),
            (at.admin.add(1, addresses[1], observer=True), "a voter already, no observer"),
        ):
            with pytest.raises(paxos.ChangeRefused, match=why):
                await call
        for bad in (0, -1, 1 << 32, "4", True, 1.5, None):
            with pytest.raises(paxos.ConfigError, match="node id"):
                await at.admin.add(bad, f.address(9))  # type: ignore[arg-type]
            with pytest.raises(paxos.ConfigError, match="node id"):
                await at.admin.remove(bad)  # type: ignore[arg-type]
        for address in (
            "",
            "x",
            "127.0.0.1",
            "127.0.0.1:0",
            "::1:7101",
            "a b:1",
            "0.0.0.0:7101",
            7101,
            "h" * 255 + ":1",
        ):
            with pytest.raises(paxos.ConfigError, match="address"):
                await at.admin.add(9, address)  # type: ignore[arg-type]
        with pytest.raises(paxos.ConfigError, match="cannot replace itself"):
            await at.admin.replace(1, 1, addresses[1])
        assert (await at.members()).version == 0, "none of these changes was proposed"


@story
async def test_a_removal_that_would_lose_the_majority_is_refused(tmp_path: Path) -> None:
    async with Fleet(tmp_path) as f:
        leader = await leader_of(f.nodes)
        down = await f.other_than_leader()
        up = await f.other_than_leader(down)
        await f.nodes.pop(down).close()
        await until(lambda: not leader.status().result().peers[down], "the leader knows that it is down")
        for victim in (up, await f.wait_leader()):  # of the other two nodes, one is down
            with pytest.raises(paxos.ChangeRefused, match=f"no connection to node {down}"):
                await f.nodes[up].admin.remove(victim, timeout=DEADLINE)
        # The node that is down may be removed: then two members remain, and both are connected.
        await leader.admin.remove(down, timeout=DEADLINE)
        await f.votes(*sorted(f.nodes))
        await f.nodes.pop(up).close()
        await until(lambda: not leader.status().result().peers[up], "the leader knows that it is down")
        # Its removal would have to be chosen by two of two voters.
        with pytest.raises(paxos.OutcomeUnknown, match="may still happen"):
            await leader.admin.remove(up, timeout=0.3)


@story
async def test_force_removes_a_node_without_a_connected_majority(tmp_path: Path) -> None:
    async with Fleet(tmp_path, 4) as f:
        leader = await leader_of(f.nodes)
        down = await f.other_than_leader()
        await f.nodes.pop(down).close()
        await leader.admin.add(5, f.address(5), timeout=DEADLINE)
        await f.open(5)
        await until(
            lambda: len(leader.members().result().voters) == 5 and not leader.members().result().pending,
            "node 5 has a vote",
        )
        gone = await f.other_than_leader()
        await f.nodes.pop(gone).close()
        await until(lambda: not leader.status().result().peers[gone], "the leader knows that it is down")
        victim = await f.other_than_leader()
        with pytest.raises(paxos.ChangeRefused, match=f"no connection to nodes {min(down, gone)}, {max(down, gone)}"):
            await leader.admin.remove(victim, timeout=DEADLINE)
        at = leader
        forced = asyncio.create_task(at.admin.remove(victim, force=True, timeout=DEADLINE))
        await until(lambda: at.members().result().leaving == (victim,), "the removal is chosen by the old voters")
        assert not forced.done(), "it is not in force: only two of the four remaining voters are up"
        with pytest.raises(paxos.OutcomeUnknown, match="a change is chosen but not in force yet"):
            await at.admin.move(1, f.address(9), timeout=0.1)
        await f.open(gone)
        assert victim not in (await forced).ids


@story
async def test_the_only_voter_cannot_be_removed(tmp_path: Path) -> None:
    async with Fleet(tmp_path, 1) as f:
        for force in (False, True):
            with pytest.raises(paxos.ChangeRefused, match=r"node 1 is the only voter.*Add a node"):
                await f.nodes[1].admin.remove(1, force=force, timeout=DEADLINE)


# ---- reports of changes ----


def test_a_move_stores_the_new_address_and_no_other(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with Fleet(tmp_path) as f:
            assert [m.address for m in (await f.nodes[1].members()).members] == [""] * 3
            moved = f"127.0.0.1:{free_port()}"
            at = await f.other_than_leader(2)  # no other node reaches node 2 meanwhile
            members = await f.nodes[at].admin.move(2, moved, timeout=DEADLINE)
            assert {m.node_id: m.address for m in members.members} == {1: "", 2: moved, 3: ""}
            assert members.voters == (1, 2, 3)
            assert (await f.nodes[at].admin.move(2, moved, timeout=DEADLINE)).version == 1, (
                "node 2 already has this address"
            )
            await f.nodes[at].admin.move(2, f.addresses[2], timeout=DEADLINE)
            await f.nodes[1].propose(b"x", timeout=DEADLINE)

    with caplog.at_level(logging.INFO, "paxos"):
        run(main)
    assert "node 2 is at" in caplog.text


def test_membership_changes_are_reported_in_order_and_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with Fleet(tmp_path) as f:
            watcher = f.nodes[await f.other_than_leader()]
            heard: list[paxos.Members] = []
            iterated: list[paxos.Members] = []

            def broken(members: paxos.Members) -> None:
                raise RuntimeError("a bug in the user's callback")

            async def listen() -> None:
                async for members in watcher.admin.memberships():
                    iterated.append(members)

            watcher.admin.on_members_change(broken)
            stop = watcher.admin.on_members_change(heard.append)
            task = asyncio.create_task(listen())
            await until(lambda: iterated, "the present members are reported")
            assert iterated[0].voters == (1, 2, 3)
            await f.nodes[1].admin.add(4, f.address(4), timeout=DEADLINE)
            await f.open(4)
            await f.votes(1, 2, 3, 4)
            await until(
                lambda: heard and not heard[-1].pending and heard[-1].voters == (1, 2, 3, 4),
                "the last change is reported",
            )
            assert [m.version for m in heard] == sorted(m.version for m in heard)
            assert heard[-1].version == 3, "a busy node may hear of two changes at once"
            await until(lambda: iterated[-1] == heard[-1], "the iterator yields the last change")
            stop()
            count = len(heard)
            await f.nodes[1].admin.remove(4, timeout=DEADLINE)
            await until(lambda: iterated[-1].ids == (1, 2, 3), "the iterator continues")
            assert len(heard) == count
            await watcher.close()
            await asyncio.wait_for(task, DEADLINE)
            assert [members async for members in watcher.admin.memberships()] == []

    with caplog.at_level(logging.INFO, "paxos"):
        run(main)
    for line in (
        "node 4 is a member now, as a learner, at 127.0.0.1:",
        "node 4 has joined (change ",  # a busy node skips steps; tests/group/members/test_known.py has the line of each step
        "node 4 is a voter now, and was a learner (change 3)",
        "node 4 is not a member any more (change 4)",
    ):
        assert line in caplog.text
    assert "has a new data directory" not in caplog.text


# ---- SyncNode ----


def test_a_sync_node_has_the_same_membership_calls(tmp_path: Path) -> None:
    addresses = book(4)
    three = {i: addresses[i] for i in (1, 2, 3)}

    def start(i: int, told: dict[int, str], **options: Any) -> paxos.SyncNode:
        return paxos.SyncNode.open(tmp_path / str(i), node_id=i, cluster=told, state_machine=Kept, **options)

    nodes = {i: start(i, three) for i in three}
    try:
        nodes[1].wait_ready(DEADLINE)
        heard: list[paxos.Members] = []
        stop = nodes[1].admin.on_members_change(heard.append)
        assert nodes[1].admin.add(4, addresses[4], observer=True, timeout=DEADLINE).observers == (4,)
        nodes[4] = start(4, addresses)
        nodes[2].admin.promote(4, timeout=DEADLINE)
        for members in nodes[3].admin.memberships():
            if members.voters == (1, 2, 3, 4) and not members.pending:
                break
        with pytest.raises(paxos.ChangeRefused, match="not a member"):
            nodes[3].admin.remove(9)
        with pytest.raises(paxos.ConfigError):
            nodes[3].admin.move(1, "nowhere")
        assert nodes[3].admin.move(1, addresses[1], timeout=DEADLINE).voters == (1, 2, 3, 4)
        ended = threading.Event()

        def follow() -> None:
            for _ in nodes[4].admin.memberships():
                pass
            ended.set()

        thread = threading.Thread(target=follow)
        thread.start()
        assert nodes[1].admin.remove(4, timeout=DEADLINE).ids == (1, 2, 3)
        nodes[4].close()
        assert ended.wait(DEADLINE), "the iteration ends when the node is closed"
        thread.join()
        assert nodes[1].admin.replace(2, 5, f"127.0.0.1:{free_port()}", timeout=DEADLINE).learners == (5,)
        assert heard[-1].learners == (5,)
        stop()
    finally:
        for node in nodes.values():
            node.close()


@pytest.mark.parametrize("named_group", [False, *long_cases(True)])
def test_a_finished_replacement_or_removal_may_be_repeated(tmp_path: Path, named_group: bool) -> None:
    addresses = book(2)
    options = {"kinds": {"keys": KvStateMachine}, "mirror": False}
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster={1: addresses[1]}, **options) as old:
        old.wait_ready(DEADLINE)
        if named_group:
            old.create_group("keys", kind="keys", timeout=DEADLINE)
        old.admin.replace(1, 2, addresses[2], timeout=DEADLINE)
        with paxos.SyncNode.open(tmp_path / "2", node_id=2, cluster=addresses, **options) as new:
            wait_until(lambda: new.members().ids == (2,), "node 1 has left")
            assert new.admin.replace(1, 2, addresses[2], timeout=DEADLINE).voters == (2,)
            assert new.admin.remove(1, timeout=DEADLINE).voters == (2,)
            with pytest.raises(paxos.ChangeRefused, match="node 9 is not a member"):
                new.admin.replace(9, 2, addresses[2], timeout=DEADLINE)
