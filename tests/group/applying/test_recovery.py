"""Real nodes that lag, are new or are corrupt recover by themselves: deleted log, checkpoints, a lost disk."""

import asyncio
import logging
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from marks import long_cases
from mirror_machines import Bare, Journal
from nodes import DEADLINE, SMALL, VALUE, Cluster, book, flip, other_than, run, until
from paxos.errors import CorruptLog, WrongDirectory
from paxos.group.tasks.background import Threads
from paxos.group.tasks.messages import AskOffer, Piece
from support.alarm_causes import causes

pytestmark = pytest.mark.slow


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that found no checkpoint asks again sooner."""
    monkeypatch.setattr("paxos.group.applying.fetcher.FETCH_AGAIN_SECONDS", 0.1)


@pytest.mark.long
def test_log_is_deleted_and_a_restart_begins_at_the_checkpoint(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        # 20 MB of values are five times the budget. How much log there is at most depends on timing, so a benchmark
        # measures that.
        await c.write(40_000)
        await c.deleted()
        await c.level()
        before = {id_: list(c.of(id_).values) for id_ in c.nodes}
        assert all(node.status().result().checkpoint for node in c.nodes.values())
        await c.stop()
        await c.start()
        for id_ in c.nodes:
            assert c.of(id_).applied_before > 0, "the node began with the checkpoint"
        await c.level()
        assert {id_: c.of(id_).values for id_ in c.nodes} == before
        await c.write(10)
        await c.level()

    run(tmp_path, story)


@pytest.mark.parametrize("part", [1 << 20, 16])
def test_a_node_that_missed_deleted_log_installs_a_checkpoint(
    tmp_path: Path, part: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The manifest of the checkpoint takes one message or several."""
    monkeypatch.setattr("paxos.group.checkpoints.transfer.PART_BYTES", part)

    async def story(c: Cluster) -> None:
        await c.write(100)
        await c.level()
        away = await c.other_than_leader()
        await c.stop(away)
        await c.deleted()
        await c.start(away)
        await c.level()
        assert (await c.nodes[away].status()).installed >= 1
        assert (await c.nodes[away].status()).first_instance > 0

    run(tmp_path, story)


def test_a_node_that_missed_little_needs_no_checkpoint(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.deleted()
        await c.level()
        away = await c.other_than_leader()
        await c.stop(away)
        await c.write(100)
        await c.start(away)
        await c.level()
        assert (await c.nodes[away].status()).installed == 0

    run(tmp_path, story, tuning=paxos.Tuning(log_hold=100_000))


@pytest.mark.parametrize("was", ["leader", *long_cases("follower")])
def test_a_node_with_an_empty_disk_recovers_while_clients_write(tmp_path: Path, was: str) -> None:
    """No operator acts. No acknowledged value is lost, and the new incarnation has a vote that counts."""

    async def story(c: Cluster) -> None:
        await c.deleted()
        lost = await c.wait_leader() if was == "leader" else await c.other_than_leader()
        cluster_token = c.nodes[lost]._engine.group(0).status().cluster_token  # type: ignore[attr-defined]
        await c.stop(lost)
        shutil.rmtree(tmp_path / str(lost))
        writing = asyncio.create_task(c.write(1500, at=other_than(lost)))
        await c.start(lost)
        await writing
        await c.level()
        assert c.nodes[lost]._engine.group(0).status().cluster_token == cluster_token  # type: ignore[attr-defined]
        # The new incarnation and one other node are a majority.
        gone = other_than(lost)
        await c.stop(gone)
        await c.write(100)
        await c.start(gone)
        await c.level()

    run(tmp_path, story)


@pytest.mark.long
def test_all_disks_can_be_replaced_one_by_one(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(250)
        for lost in (1, 2, 3):
            await c.stop(lost)
            shutil.rmtree(tmp_path / str(lost))
            await c.start(lost)
            await c.write(10)
            await c.level()
        assert {n._engine.group(0).status().membership_version for n in c.nodes.values()} == {3}  # type: ignore[attr-defined]
        await c.stop()
        await c.start()
        await c.write(10)
        await c.level()
        assert len(c.of(1).values) >= 290

    run(tmp_path, story)


def test_a_corrupt_log_is_set_aside_and_the_node_recovers(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def story(c: Cluster) -> None:
        await c.write(700)
        await c.level()
        hurt = await c.other_than_leader()
        await c.stop(hurt)
        first = min((tmp_path / str(hurt) / "log").glob("*.seg"))
        flip(first, 9000)
        with caplog.at_level(logging.CRITICAL, "paxos"):
            await c.start(hurt)
        assert f"{first.name}, offset 8192" in caplog.text
        assert "quarantine" in caplog.text
        aside = tmp_path / str(hurt) / "quarantine" / "001"
        assert (aside / first.name).stat().st_size == first.stat().st_size
        assert first.name in (aside / "why.txt").read_text()
        await c.write(10)
        await c.level()

    run(tmp_path, story, log_budget=8 << 20)  # no checkpoint deletes the first segment


def test_without_quarantine_a_corrupt_log_is_refused_and_kept(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(700)
        await c.level()
        hurt = await c.other_than_leader()
        await c.stop(hurt)
        log = tmp_path / str(hurt) / "log"
        first = min(log.glob("*.seg"))
        flip(first, 9000)
        before = {file.name: file.read_bytes() for file in log.iterdir()}
        with pytest.raises(CorruptLog, match="self_repair=True"):
            await c.start(hurt, self_repair=False)
        assert {file.name: file.read_bytes() for file in log.iterdir()} == before

    run(tmp_path, story)


@pytest.mark.parametrize("how", ["newest", "all"])
def test_a_corrupt_checkpoint_is_not_used(tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture) -> None:
    async def story(c: Cluster) -> None:
        await c.write(250)
        await c.level()
        for node in c.nodes.values():
            await node.admin.checkpoint()
        await c.write(250)
        await c.level()
        for node in c.nodes.values():
            await node.admin.checkpoint()
        await c.level()
        hurt = await c.other_than_leader()
        await c.stop(hurt)
        data = sorted((tmp_path / str(hurt) / "checkpoints").glob("*-0.data"))
        assert len(data) == 2
        for file in data if how == "all" else data[-1:]:
            flip(file, file.stat().st_size // 2)
        await c.write(10)
        with caplog.at_level(logging.CRITICAL, "paxos"):
            await c.start(hurt)
        assert data[-1].name in caplog.text
        await c.level()
        # The log begins at the newest checkpoint. The older one ends before that, so the node fetches one from another
        # node.
        assert (await c.nodes[hurt].status()).installed == 1

    run(tmp_path, story, log_budget=16 << 20)  # no automatic checkpoint comes between


@pytest.mark.parametrize("found", ["at the start", "later"])
@pytest.mark.parametrize("suffix", ["-0.data", ".manifest"])
def test_a_new_checkpoint_replaces_a_corrupt_one_of_the_same_instance(
    tmp_path: Path, suffix: str, found: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.group.checkpoints.checkpoint_manager.READ_AGAIN_SECONDS", 0.1)

    async def story(c: Cluster) -> None:
        await c.write(10)
        await c.level()
        hurt = await c.other_than_leader()
        with monkeypatch.context() as patch:  # as after a crash at that moment, the log still has all instances
            patch.setattr("paxos.group.checkpoints.retention.Retention.trim_log", lambda *_: None)
            made = await c.nodes[hurt].admin.checkpoint()
        (file,) = (tmp_path / str(hurt) / "checkpoints").glob("*" + suffix)
        flip(file, file.stat().st_size // 2)
        if found == "later":
            c.nodes[hurt]._calls.group.checkpoints.on_corruption(made, "the scrub has found it")
        else:
            await c.stop(hurt)
            await c.start(hurt)
            await c.level()
        assert await c.nodes[hurt].admin.checkpoint() >= made
        assert causes(c.nodes[hurt]) == {"checkpoint-corrupt": 1}
        store = c.nodes[hurt]._calls.group.checkpoints.store
        store.verify(store.list()[0])

    run(tmp_path, story)


@pytest.mark.parametrize("suffix", ["-0.data", ".manifest"])
def test_a_fetched_checkpoint_replaces_a_corrupt_one_of_the_same_instance(tmp_path: Path, suffix: str) -> None:
    async def story(c: Cluster) -> None:
        await c.write(250)
        await c.level()
        made = [await node.admin.checkpoint() for node in c.nodes.values()]
        assert len(set(made)) == 1
        hurt = await c.other_than_leader()
        await until(lambda: c.nodes[hurt]._engine.group(0).status().first_instance == made[0], "its log begins there")  # type: ignore[attr-defined]
        await c.stop(hurt)
        (file,) = (f for f in (tmp_path / str(hurt) / "checkpoints").iterdir() if f.name.endswith(suffix))
        flip(file, file.stat().st_size // 2)
        removed: list[tuple[int, int]] = []
        await c.start(hurt)
        node = c.nodes[hurt]
        store = node._calls.group.checkpoints.store  # type: ignore[attr-defined]
        remove = store.remove
        store.remove = lambda instance: (
            removed.append((instance, node.status().result().checkpoint)),
            remove(instance),
        )
        await until(lambda: node.status().result().installed == 1, "the checkpoint has arrived")
        await c.write(10)
        await c.level()
        newer = await node.admin.checkpoint()
        await c.write(10)
        await c.level()
        newest = await node.admin.checkpoint()
        await until(lambda: [m.instance for m in store.list()] == [newest, newer], "the two newest are kept")
        assert removed == [(made[0], newest)], "not before the fetch, but only after two newer ones were made"

    run(tmp_path, story, check_results=False)  # a record of the checks would add an instance


def test_a_checkpoint_can_be_requested(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(100)
        leader = await c.wait_leader()
        node = c.nodes[leader]
        made = await node.admin.checkpoint()
        assert made == (await node.status()).applied == (await node.status()).checkpoint
        assert await node.admin.checkpoint() == made, "nothing has happened since"
        await until(lambda: node.status().result().first_instance == made, "the log begins there")
        await c.write(100)
        both = await asyncio.gather(node.admin.checkpoint(), node.admin.checkpoint())
        assert both[0] == both[1] > made, "a call during the making of a checkpoint waits for that one"
        names = sorted(file.name for file in (tmp_path / str(leader) / "checkpoints").glob("*.manifest"))
        assert len(names) == 2

    run(tmp_path, story)


def test_a_state_machine_without_snapshot_makes_no_checkpoints(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].propose(b"v", timeout=DEADLINE)
        with pytest.raises(paxos.StorageError, match=r"no snapshot\(\) and restore\(\)"):
            await c.nodes[1].admin.checkpoint()
        assert (await c.nodes[1].status()).checkpoint == 0

    run(tmp_path, story, machine=Bare)


def test_a_checkpoint_of_another_cluster_is_refused(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(100)
        for node in c.nodes.values():
            await node.admin.checkpoint()

    run(tmp_path / "a", story)
    run(tmp_path / "b", story)

    async def main() -> None:
        c = Cluster(tmp_path / "b")
        shutil.rmtree(tmp_path / "b" / "1" / "checkpoints")
        shutil.copytree(tmp_path / "a" / "1" / "checkpoints", tmp_path / "b" / "1" / "checkpoints")
        with pytest.raises(WrongDirectory, match="belongs to another cluster"):
            await c.start(1)

    asyncio.run(main())


@pytest.mark.long
def test_an_interrupted_transfer_continues_after_a_restart(tmp_path: Path) -> None:
    """The state has 8 MB and is sent at 2 MB a second. The node is closed meanwhile."""

    async def story(c: Cluster) -> None:
        c.machine = Big
        await c.write(10)
        for node in c.nodes.values():
            await node.admin.checkpoint()
        lost = await c.other_than_leader()
        await c.stop(lost)
        shutil.rmtree(tmp_path / str(lost))
        await c.start(lost, checkpoint_rate=2 << 20)
        checkpoints = tmp_path / str(lost) / "checkpoints"

        def begun() -> bool:
            return any(file.stat().st_size >= 3 << 20 for file in checkpoints.glob("*.part"))

        await until(begun, "three pieces have arrived")
        await c.stop(lost)
        assert begun()
        received = Counting.pieces = 0
        await c.start(lost)
        Counting.watch(c.nodes[lost])
        await c.level()
        received = Counting.pieces
        assert 0 < received <= 8 - 3 + 1, f"{received} pieces were sent again"

    run(tmp_path, story, machine=Big)


class Big(Journal):
    """A state of 8 MB that does not shrink when compressed."""

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        super().snapshot(writer)
        import random

        writer.write((8 << 20).to_bytes(8, "little"))
        dice = random.Random(1)
        for _ in range(8):
            writer.write(dice.randbytes(1 << 20))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        super().restore(reader)
        self.values.pop()


class Counting:
    """Counts the pieces that a node receives."""

    pieces = 0

    @classmethod
    def watch(cls, node: paxos.Node) -> None:
        def counted(source: int, piece: Piece) -> None:
            cls.pieces += len(piece.data) > 1000

        node._calls.group.peers.on(Piece, counted)


def test_a_sync_node_makes_checkpoints(tmp_path: Path) -> None:
    nodes = []
    addresses = book(3)
    try:
        for id_ in addresses:
            nodes.append(
                paxos.SyncNode.open(tmp_path / str(id_), node_id=id_, cluster=addresses, state_machine=Journal, **SMALL)
            )
        for node in nodes:
            node.wait_ready(DEADLINE)
        nodes[0].propose_many([VALUE] * 100, timeout=DEADLINE)
        assert nodes[0].admin.checkpoint() == nodes[0].status().checkpoint
    finally:
        for node in nodes:
            node.close()
    with pytest.raises(paxos.NodeClosed):
        nodes[0].admin.checkpoint()


# ---- rare cases, each with its reason ----


def test_nodes_that_all_have_corrupt_logs_bootstrap_no_new_cluster(tmp_path: Path) -> None:
    """After a faulty disk firmware and a power loss all logs may be corrupt. If each node counted as empty, they would
    bootstrap a new cluster without asking the operator (rule 9). So they wait for a node that still has its log."""

    async def story(c: Cluster) -> None:
        await c.write(250)
        await c.level()
        cluster_token = c.nodes[1]._engine.group(0).status().cluster_token  # type: ignore[attr-defined]
        await c.stop()
        kept = tmp_path / "kept"
        shutil.copytree(tmp_path / "1", kept)  # a backup of a stopped node, which later replaces the original
        for id_ in (1, 2, 3):
            flip(min((tmp_path / str(id_) / "log").glob("*.seg")), 9000)
        await c.start()
        heard = [n._engine.group(0).status() for n in c.nodes.values()]  # type: ignore[attr-defined]
        assert all(s.corruption for s in heard)
        await until(
            lambda: all(all(n.status().result().peers.values()) for n in c.nodes.values()), "all nodes are connected"
        )
        await c.stop(1)
        shutil.rmtree(tmp_path / "1")
        kept.rename(tmp_path / "1")
        await c.start(1)
        await until(
            lambda: all(n.status().result().bootstrapped for n in c.nodes.values()),
            "the node with its log takes the others in",
        )
        assert {n._engine.group(0).status().cluster_token for n in c.nodes.values()} == {cluster_token}  # type: ignore[attr-defined]

    run(tmp_path, story)


@pytest.mark.parametrize("with_follower", [True, False])
def test_a_checkpoint_is_made_for_a_node_that_needs_one(tmp_path: Path, with_follower: bool) -> None:
    """The log of the node begins after its checkpoint, which is lost. The others are idle, so no checkpoint is due
    there."""

    async def story(c: Cluster) -> None:
        await c.write(250)
        await c.level()
        leader = await c.wait_leader()
        lost, other = (id_ for id_ in (1, 2, 3) if id_ != leader)
        made = await c.nodes[lost].admin.checkpoint()
        await until(lambda: c.nodes[lost]._engine.group(0).status().first_instance == made, "its log begins there")  # type: ignore[attr-defined]
        await c.stop(lost, *(() if with_follower else (other,)))
        shutil.rmtree(tmp_path / str(lost) / "checkpoints")
        await c.start(lost)
        node = c.nodes[lost]
        await until(
            lambda: node.status().result().installed == 1 and node.status().result().applied >= made - 1,
            "the node has what it lacked",
        )
        makers = [id_ for id_, each in c.nodes.items() if id_ != lost and (await each.status()).checkpoint]
        # Even if the follower takes long, the leader leaves it to make the checkpoint.
        assert (other if with_follower else leader) in makers

    run(tmp_path, story)


def test_a_leader_makes_a_checkpoint_only_at_the_third_request(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(100)
        await c.level()
        leader = await c.wait_leader()
        asker, other = (id_ for id_ in (1, 2, 3) if id_ != leader)
        manager = c.nodes[leader]._calls.group.checkpoints  # type: ignore[attr-defined]
        needed = (await c.nodes[leader].status()).applied
        for number, makes in ((1, False), (2, False), (3, True)):
            c.nodes[leader]._calls.group.fetcher._send_offer(asker, AskOffer(number, needed))
            assert manager._progress.running == makes, number
        follower = c.nodes[other]._calls.group.checkpoints  # type: ignore[attr-defined]
        c.nodes[other]._calls.group.fetcher._send_offer(asker, AskOffer(1, needed + 1))
        assert not follower._progress.running, "it has not applied so much itself"
        c.nodes[other]._calls.group.fetcher._send_offer(asker, AskOffer(1, needed))
        assert follower._progress.running
        await until(
            lambda: all(c.nodes[id_].status().result().checkpoint == needed for id_ in (other, leader)),
            "both have made a checkpoint",
        )
        c.nodes[leader]._calls.group.fetcher._send_offer(asker, AskOffer(3, needed))
        assert not manager._progress.running, "the leader already has a new enough checkpoint"

    run(tmp_path, story)


@pytest.mark.usefixtures("impatient")
def test_proposals_inside_an_installed_checkpoint_have_an_unknown_outcome(tmp_path: Path) -> None:
    """The state machines of a node wait for a checkpoint while its log continues, and its proposals are chosen there. The
    checkpoint contains their effects, but not their answers. So the proposals must not wait for these."""

    async def story(c: Cluster) -> None:
        await c.write(250)
        await c.level()
        lost = await c.other_than_leader()
        made = await c.nodes[lost].admin.checkpoint()
        await until(lambda: c.nodes[lost]._engine.group(0).status().first_instance == made, "its log begins there")  # type: ignore[attr-defined]
        await c.stop(lost)
        shutil.rmtree(tmp_path / str(lost) / "checkpoints")
        managers = [node._calls.group.checkpoints for node in c.nodes.values()]  # type: ignore[attr-defined]
        numbers: list[int] = []
        handlers = next(iter(c.nodes.values()))._calls.group.peers._handlers  # type: ignore[attr-defined]
        offer = handlers[AskOffer]
        handlers[AskOffer] = lambda node, question: (numbers.append(question.number), offer(node, question))
        for manager in managers:
            manager.supported = False
        await c.start(lost)
        node = c.nodes[lost]
        passed = [node.propose(VALUE, timeout=DEADLINE) for _ in range(10)]
        await until(
            lambda: all(n.status().result().applied > made for id_, n in c.nodes.items() if id_ != lost),
            "the proposals are chosen",
        )
        applied = [(await n.status()).applied for id_, n in c.nodes.items() if id_ != lost]
        await until(lambda: node.status().result().chosen >= max(applied), "the node knows that they are chosen")
        await until(lambda: 3 in numbers, "the node asks for the third time")
        assert numbers == sorted(numbers), "the leader relies on rising numbers"
        for manager in managers:
            manager.supported = True
        await until(lambda: node.status().result().installed == 1, "the checkpoint is installed")
        await asyncio.wait(passed, timeout=DEADLINE)
        assert {type(future.exception()) for future in passed if future.done()} <= {paxos.OutcomeUnknown, type(None)}
        assert isinstance(passed[0].exception(), paxos.OutcomeUnknown)
        assert (await node.status()).pending == 0
        await node.propose(VALUE, timeout=DEADLINE)
        assert node._calls.group.fetcher._fruitless_fetches == 0  # type: ignore[attr-defined]

    run(tmp_path, story)


def test_proposals_above_an_installed_checkpoint_are_answered(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(250)
        await c.level()
        leader = await c.wait_leader()
        lost, other = (id_ for id_ in (1, 2, 3) if id_ != leader)
        made = await c.nodes[lost].admin.checkpoint()
        await until(lambda: c.nodes[lost]._engine.group(0).status().first_instance == made, "its log begins there")  # type: ignore[attr-defined]
        await c.stop(lost)
        shutil.rmtree(tmp_path / str(lost) / "checkpoints")
        assert await c.nodes[other].admin.checkpoint() == made
        handlers = [node._calls.group.peers._handlers for node in c.nodes.values()]  # type: ignore[attr-defined]
        offers = [each.pop(AskOffer) for each in handlers]  # so the fetch takes long
        await c.start(lost)
        node = c.nodes[lost]
        later = [node.propose(VALUE, timeout=DEADLINE) for _ in range(20)]
        await until(lambda: c.nodes[other].status().result().applied > made, "the proposals are chosen")
        await until(
            lambda: node.status().result().chosen == c.nodes[other].status().result().chosen,
            "the node knows that they are chosen",
        )
        for each, offer in zip(handlers, offers, strict=True):
            each[AskOffer] = offer
        assert all(result is not None for result in await asyncio.gather(*later))
        assert (await node.status()).checkpoint == made

    run(tmp_path, story, check_results=False)  # a record of the checks would add an instance


@pytest.mark.usefixtures("impatient")
def test_a_node_that_lacks_deleted_log_counts_its_requests(tmp_path: Path) -> None:
    """The node needs a checkpoint for its log, not for its state machines. Only the leader can make one."""

    async def story(c: Cluster) -> None:
        await c.write(100)
        await c.level()
        leader = await c.wait_leader()
        lost, other = (id_ for id_ in (1, 2, 3) if id_ != leader)
        await c.stop(lost)
        await c.write(1500)
        for id_ in (other, leader):
            made = await c.nodes[id_].admin.checkpoint()
            await until(
                lambda id_=id_, made=made: c.nodes[id_].status().result().first_instance == made, "its log begins there"
            )  # type: ignore[misc]
        await c.write(10)
        for id_ in (other, leader):  # removes the checkpoints of both
            manager = c.nodes[id_]._calls.group.checkpoints  # type: ignore[attr-defined]
            manager.retention.checkpoint_sender.withdraw()
            manager.retention.checkpoint_sender._withdrawn = False
            manager.retention.newest = None
        c.nodes[other]._calls.group.checkpoints.supported = False  # type: ignore[attr-defined]
        await c.start(lost)
        await until(lambda: c.nodes[lost].status().result().installed == 1, "the leader has made a checkpoint")

    run(tmp_path, story, log_budget=1 << 30)  # only the test makes checkpoints


def test_a_failed_state_machine_makes_no_checkpoint(tmp_path: Path) -> None:
    """The state may hold half an instance. Restored from such a checkpoint, a node would apply that instance again."""

    async def story(c: Cluster) -> None:
        await c.write(100)
        node = c.nodes[await c.wait_leader()]
        made = await node.admin.checkpoint()
        with pytest.raises(paxos.PaxosError):
            await node.propose_many([b"good", b"poison"], timeout=DEADLINE)
        await until(lambda: node.status().result().state_machine_error is not None, "the state machine has failed")
        with pytest.raises(paxos.StorageError, match="has failed"):
            await node.admin.checkpoint()
        assert (await node.status()).checkpoint == made

    run(tmp_path, story, machine=Failing, mirror=False)


class Failing(Journal):
    def apply_batch(self, instance: int, values: Any) -> Any:
        for value in values:
            if value == b"poison":
                raise ValueError("poison")
            self.values.append(value)
        return values


def test_closing_a_node_ends_a_call_that_waits_for_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    closing, run = threading.Event(), Threads.run

    def held_back(threads: Threads, work: Callable[[], object], done: Any) -> None:
        run(threads, lambda: closing.wait(DEADLINE) and work(), done)

    async def main() -> None:
        asyncio.get_running_loop().set_debug(True)  # then touching a future from another thread is an error
        node = await paxos.Node.open(
            tmp_path / "1", node_id=1, cluster=book(1), state_machine=Big, **(SMALL | {"checkpoint_rate": 1 << 20})
        )
        async with node, asyncio.timeout(DEADLINE):
            await node.wait_ready(DEADLINE)
            await node.propose(VALUE, timeout=DEADLINE)
            group = node._calls.group
            group.state.watch(lambda _: group.closed and closing.set())
            monkeypatch.setattr(Threads, "run", held_back)  # so that the checkpoint cannot end first
            waiting = asyncio.ensure_future(node.admin.checkpoint())
            while not group.checkpoints._progress.running:
                await asyncio.sleep(0.001)
        with pytest.raises(paxos.NodeClosed):
            await waiting

    asyncio.run(main())


def test_a_checkpoint_found_corrupt_while_sending_is_made_again(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.write(120)
        for node in c.nodes.values():
            await node.admin.checkpoint()
        await c.level()
        lost = await c.other_than_leader()
        await c.stop(lost)
        shutil.rmtree(tmp_path / str(lost))
        others = [id_ for id_ in (1, 2, 3) if id_ != lost]
        before = {}
        for id_ in others:
            (data,) = (tmp_path / str(id_) / "checkpoints").glob("*-0.data")
            flip(data, data.stat().st_size // 2)
            before[id_] = data.read_bytes()
        await c.start(lost)
        await c.level()
        await until(
            lambda: any(
                before[id_] not in [f.read_bytes() for f in (tmp_path / str(id_) / "checkpoints").glob("*-0.data")]
                for id_ in others
            ),
            "one node has made another checkpoint",
        )

    run(tmp_path, story)


def test_a_corrupt_directory_of_another_node_is_not_set_aside(tmp_path: Path) -> None:
    """It is refused like an intact one: a node never takes the place of another node because that one's disk is
    corrupt."""

    async def story(c: Cluster) -> None:
        await c.write(500)
        await c.level()
        mine, other = 1, 2
        await c.stop(mine)
        await c.stop(other)
        flip(min((tmp_path / str(mine) / "log").glob("*.seg")), 9000)
        (tmp_path / str(other)).rename(tmp_path / "own")
        (tmp_path / str(mine)).rename(tmp_path / str(other))
        with pytest.raises(WrongDirectory, match="belongs to node 1, not to node 2, and is also corrupt"):
            await c.start(other)
        assert not (tmp_path / str(other) / "quarantine").exists()
        (tmp_path / str(other)).rename(tmp_path / str(mine))
        (tmp_path / "own").rename(tmp_path / str(other))
        await c.start(other)
        await c.start(mine)
        await c.level()

    run(tmp_path, story)
