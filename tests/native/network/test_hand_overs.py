"""When the engine and Python wake each other. Where a test sets a delay to an hour, a wrong delay ends at the deadline."""

import asyncio
import os
import random
import re
import select
import struct
import tempfile
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import frames
import paxos
from banks import Bank
from engines import HOUR_NS, Engines, MakeEngines
from nodes import DEADLINE, Journal, cluster
from paxos.group.checks.checksum_vote import ChecksumVote
from paxos.group.members.leadership import LEASE_SHARED
from paxos.group.tasks.messages import AskResults, ResultChecksums
from paxos.native.engine._sharing import BOARD_BYTES, SharedGroup
from paxos.native.engine.engine_events import PeerMessage, ReadAnswer
from paxos.native.network._engine import Engine
from paxos.native.protocol._codec import checksum
from paxos.typed.write_sets.write_set_sender import WriteSetSender
from raw_peer import cluster_token, connect, hello, incarnation

pytestmark = pytest.mark.slow


def started(make: MakeEngines, count: int, **options: int) -> tuple[Engines, int]:
    c = make(count, election_min_ns=1_500_000_000, election_max_ns=2_000_000_000, **options)
    c.start()
    leader = c.wait_leader()
    c.propose(leader, b"first")
    c.wait_level()
    return c, leader


def wakes_for_a_value(c: Engines, at: int, node: int, within: float = 0.1) -> bool:
    """Proposes at one node. Returns whether the event of the value wakes Python at another node, or at the same one."""
    engine = c.running[node]
    engine.drain(1000)
    before = engine.group(0).status().delivered
    c.running[at].group(0).submit(0, [b"v"], engine.now() + HOUR_NS)
    c.until(lambda: engine.group(0).status().delivered > before, silent=[node])
    return bool(select.select([engine], [], [], within)[0])


def test_only_awaited_values_wake_python_at_once(make_engines: MakeEngines) -> None:
    c, leader = started(make_engines, 3, wake_every_ns=HOUR_NS)
    other = leader % 3 + 1
    # The engine also wakes Python after a second without a drain(), so a single attempt could go either way.
    c.until(lambda: not wakes_for_a_value(c, leader, other))
    c.until(lambda: wakes_for_a_value(c, other, other))
    c.until(lambda: wakes_for_a_value(c, leader, leader))


def test_all_values_wake_python_at_once_under_a_lease(make_engines: MakeEngines) -> None:
    c, leader = started(make_engines, 3, wake_every_ns=HOUR_NS)
    c.running[leader].group(0).set_lease(10**9)
    c.until(lambda: all(wakes_for_a_value(c, leader % 3 + 1, leader) for _ in range(4)))


def test_values_below_a_read_index_wake_python_at_once(make_engines: MakeEngines) -> None:
    """The test plays node 2, so that the read index arrives before its values."""
    c, _ = started(make_engines, 2, wake_every_ns=HOUR_NS)
    engine, greeting = c.running[1], hello(c)
    frame = partial(frames.frame, sender=2, cluster_token=cluster_token(c) % 2**64, inc=incarnation(c, 2))
    engine.group(0).allow_leading(False)
    c.until(lambda: c.leader() == 2)
    c.stop(2)

    def wakes(instance: int) -> bool:
        engine.drain(1000)
        noop = frames.VALUE.pack(0, 0, frames.NOOP, 0)
        peer.sendall(frame(frames.LEARNED, chosen=1 << 20, first=instance, count=1, data=noop))
        c.until(lambda: engine.group(0).status().delivered > instance, silent=[1])
        return bool(select.select([engine], [], [], 0.1)[0])

    def wakes_only_below_the_index() -> bool:
        index, tag = engine.group(0).status().chosen + 3, incarnation(c, 1)[1] % 2**32
        engine.group(0).ask_read(index)

        def answered() -> bool:
            peer.sendall(frame(frames.READ_INDEX_REPLY, token=index, restart_count=1, incarnation_tag=tag, index=index))
            return ReadAnswer(0, index, index) in c.events[1]

        c.until(answered)
        return [wakes(instance) for instance in range(index - 3, index + 1)] == [True, True, True, False]

    with connect(c) as peer:
        peer.sendall(greeting)
        c.until(wakes_only_below_the_index)  # other events also wake Python, so a single attempt may fail


def test_other_values_wake_python_a_little_later(make_engines: MakeEngines) -> None:
    """The delay ends after the seal of the log, whose timer would also wake the engine."""
    c, leader = started(make_engines, 3, wake_every_ns=200_000_000, heartbeat_ns=700_000_000)
    c.until(lambda: all(wakes_for_a_value(c, leader, leader % 3 + 1, 0.22) for _ in range(4)))


def test_a_patient_follower_wakes_later_but_not_for_its_own_values(make_engines: MakeEngines) -> None:
    c, leader = started(make_engines, 3, wake_every_ns=50_000_000)
    other = leader % 3 + 1
    for engine in c.running.values():
        engine.group(0).deliver_to_disk(True)
    c.until(lambda: not wakes_for_a_value(c, leader, other, 0.2))
    for at, node in (other, other), (other, leader):
        c.until(lambda at=at, node=node: all(wakes_for_a_value(c, at, node) for _ in range(4)))
    c.running[other].group(0).deliver_to_disk(False)
    c.until(lambda: all(wakes_for_a_value(c, leader, other) for _ in range(4)))


@pytest.mark.parametrize("lease_ns", [0, 10**9 + LEASE_SHARED], ids=["no lease", "shared lease"])
def test_a_follower_with_workers_wakes_later_unless_somebody_waits(make_engines: MakeEngines, lease_ns: int) -> None:
    c, leader = started(make_engines, 3, wake_every_ns=50_000_000)
    other = leader % 3 + 1
    engine = c.running[other]
    if lease_ns:
        c.running[leader].group(0).set_lease(lease_ns)
        c.until(lambda: engine.group(0).lease() >= 0)

    def wakes_for_a_seat() -> bool:
        if wakes_for_a_value(c, leader, other, 0):
            return False
        line.send(struct.pack("<qq", 0, engine.group(0).status().chosen))
        return bool(select.select([engine], [], [], 0.1)[0])

    with tempfile.TemporaryFile() as file:
        file.truncate(BOARD_BYTES)
        with closing(SharedGroup(engine.group(0), file.fileno())) as shared, shared.add_seat() as line:
            shared.allow_delay(True)
            # A read under the lease needs the instance, and gets it from drain().
            c.until(
                lambda: (
                    not wakes_for_a_value(c, leader, other, 0.2)
                    and engine.group(0).lease() == (engine.group(0).status().chosen if lease_ns else -1)
                )
            )
            c.until(lambda: all(wakes_for_a_value(c, other, other) for _ in range(4)))
            c.until(wakes_for_a_seat)
            shared.allow_delay(False)
            c.until(lambda: all(wakes_for_a_value(c, leader, other) for _ in range(4)))
            shared.allow_delay(True)
    c.until(lambda: all(wakes_for_a_value(c, leader, other) for _ in range(4)))


def test_the_proposals_of_a_burst_share_an_instance(make_engines: MakeEngines) -> None:
    c, _ = started(make_engines, 1, gather_ns=HOUR_NS)
    engine = c.running[1]
    engine.gather(True)
    for value in (b"a", b"b", b"c"):
        engine.group(0).submit(0, [value], engine.now() + HOUR_NS)
        c.pump()  # the engine has time to take the value
    engine.gather(False)
    c.until(lambda: b"c" in c.values(1))
    assert c.chosen(1)[-1][1] == [(0, [b"a", b"b", b"c"])]


@pytest.mark.parametrize(("gather_ns", "size"), [(1_000_000, 1), (HOUR_NS, 70_000)], ids=["time", "bytes"])
def test_a_task_that_blocks_does_not_hold_back_proposals(make_engines: MakeEngines, gather_ns: int, size: int) -> None:
    c, _ = started(make_engines, 1, gather_ns=gather_ns)
    engine = c.running[1]
    engine.gather(True)
    engine.group(0).submit(0, [bytes(size)], engine.now() + HOUR_NS)
    c.propose(1, bytes(size))


@pytest.mark.parametrize("gather_ns", [20_000_000, HOUR_NS], ids=["timer", "end"])
def test_a_burst_waits_for_no_other_timer(make_engines: MakeEngines, gather_ns: int) -> None:
    c, _ = started(make_engines, 1, gather_ns=gather_ns, heartbeat_ns=700_000_000)
    engine = c.running[1]

    def late() -> bool:
        engine.gather(True)
        seq = engine.group(0).submit(0, [b"v"], engine.now() + HOUR_NS)
        if gather_ns == HOUR_NS:
            c.pump(0.002)  # the engine has time to fall asleep
            engine.gather(False)
        begun = time.monotonic()
        c.until(lambda: seq in c.settled(1))
        return time.monotonic() - begun > 0.06  # the seal of the log wakes the engine after 0.1 s

    c.until(lambda: not any(late() for _ in range(4)))  # a slow machine needs more attempts


def test_an_order_does_not_overtake_a_burst(make_engines: MakeEngines) -> None:
    c, _ = started(make_engines, 1, gather_ns=HOUR_NS)
    engine = c.running[1]
    engine.gather(True)
    engine.group(0).submit(0, [b"a"], engine.now() + HOUR_NS)
    engine.group(0).ask_chain(0)
    c.until(lambda: b"a" in c.values(1))


def messages(c: Engines, node: int) -> list[bytes]:
    return [event.data for event in c.events[node] if isinstance(event, PeerMessage)]


def test_the_messages_of_a_burst_leave_together(make_engines: MakeEngines) -> None:
    c, _ = started(make_engines, 2, gather_ns=HOUR_NS)
    engine = c.running[1]
    engine.gather(True)
    for data in (b"a", b"b"):
        engine.group(0).send(2, data)
        c.propose(2, b"needs a frame of node 1, which would come after the message")
    assert messages(c, 2) == []
    engine.gather(False)
    c.until(lambda: messages(c, 2) == [b"a", b"b"])


@pytest.mark.parametrize(("gather_ns", "size"), [(1_000_000, 1), (HOUR_NS, 140_000)], ids=["time", "bytes"])
def test_a_method_that_blocks_does_not_hold_back_messages(make_engines: MakeEngines, gather_ns: int, size: int) -> None:
    c, _ = started(make_engines, 2, gather_ns=gather_ns)
    c.running[1].gather(True)
    c.running[1].group(0).send(2, bytes(size))
    c.until(lambda: messages(c, 2))


def test_the_next_values_of_several_groups_are_one_burst(tmp_path: Path) -> None:
    """Without the burst, the first of these values would get a log write alone."""
    order: list[object] = []

    async def client(group: paxos.Group) -> None:
        await group.propose(b"a")
        order.append("woken")

    async def main() -> None:
        async with cluster(tmp_path, 1, kinds={"journal": Journal}) as nodes:
            node = nodes[1]
            groups = [await node.create_group(name, kind="journal") for name in "abc"]
            node._calls.group.proposals.gather = order.append
            async with asyncio.timeout(DEADLINE):
                while order != [True, "woken", "woken", "woken", False]:  # the values must arrive in one drain
                    order.clear()
                    await asyncio.gather(*map(client, groups))

    asyncio.run(main())


@pytest.mark.parametrize("sort", [AskResults, ResultChecksums])
def test_the_checks_of_several_groups_are_one_burst(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sort: type
) -> None:
    """The regular work sends the questions, and the handling of events sends the answers."""
    steps: list[str] = []
    tell_all = ChecksumVote._broadcast

    class Watched(Engine):
        def gather(self, begin: bool) -> None:
            steps.append("(" if begin else ")")
            super().gather(begin)

    def tell(checks: ChecksumVote, message: ResultChecksums) -> None:
        steps.append("m" if type(message) is sort else "-")
        tell_all(checks, message)

    async def main() -> None:
        async with cluster(tmp_path, 2, kinds={"journal": Journal}) as nodes:
            groups = [await nodes[1].create_group(name, kind="journal") for name in "abcdef"]
            for node in nodes.values():
                node._calls.group.proposals.gather = lambda begin: None  # such a burst lasts into the next turn
            async with asyncio.timeout(DEADLINE):
                while not re.search(r"\(mm+\)", "".join(steps)):
                    for group in groups:  # one after the other, so that the callers make no burst
                        await group.propose(b"a")
                    await asyncio.sleep(0.1)  # the checks come only once in a second

    monkeypatch.setattr("paxos.node.open_node.Engine", Watched)
    monkeypatch.setattr(ChecksumVote, "_broadcast", tell)
    asyncio.run(main())


@pytest.mark.parametrize("wanted", ["(www held)", "(bbb)"], ids=["write sets", "the next batches"])
def test_the_writes_of_several_groups_are_one_burst(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wanted: str
) -> None:
    """The steps are the brackets of a burst, each write set, and each moment at which a caller's next batch would leave."""
    steps: list[str] = []
    send = WriteSetSender.send

    class Watched(Engine):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options, gather_ns=HOUR_NS)

        def gather(self, begin: bool) -> None:
            if begin:
                self.writes_before = self.group(0).status().log_writes
            elif steps[-1] == "w":
                time.sleep(0.02)  # the engine has time to take the write sets
                steps.append(" held" if self.group(0).status().log_writes == self.writes_before else " taken")
            steps.append("(" if begin else ")")
            super().gather(begin)

    def watched_send(*arguments: Any) -> None:
        steps.append("w")
        send(*arguments)

    async def client(group: paxos.Group) -> None:
        await group.execute(Bank.deposit(1))
        asyncio.get_running_loop().call_soon(steps.append, "b")

    async def main() -> None:
        async with cluster(tmp_path, 1, kinds={"bank": Bank}) as nodes, asyncio.timeout(DEADLINE):
            groups = [await nodes[1].create_group(name, kind="bank") for name in "abc"]
            # After a request has come through the engine, the next ones go straight to Python, and leave the engine asleep.
            rounds: list[bool] = []
            while rounds[-2:] != [True, True]:
                steps[:] = ["-"]
                await asyncio.gather(*map(client, groups))
                await asyncio.sleep(0.01)
                rounds.append(wanted in "".join(steps))
            steps[:] = ["-"]
            await groups[0].execute(Bank.deposit(1))
            assert "(w" not in "".join(steps), "a lone write set has waited for others"

    monkeypatch.setattr("paxos.node.open_node.Engine", Watched)
    monkeypatch.setattr(WriteSetSender, "send", watched_send)
    asyncio.run(main())


def test_the_kept_crc_of_a_value_gives_the_checksums_of_the_format(make_engines: MakeEngines) -> None:
    """The receiver checks a frame, and recovery checks a record, by reading all bytes. This test does so for the chain."""
    c, leader = started(make_engines, 3, max_value=1 << 20)
    engine = c.running[leader]
    for seq, size in enumerate([8155, 8156, 8157, 65_500, 65_501, 131_072, 777_777], 2):
        status, value = engine.group(0).status(), random.Random(size).randbytes(size)
        tag = int(status.incarnation[-8:], 16)
        chunk = struct.pack("<IIIIQIII", size + 4, 1, leader, status.restart_count, seq, 0, tag, size) + value
        c.propose(leader, value)
        c.wait_level()
        assert engine.group(0).status().chain == checksum(
            struct.pack("<QII", status.chosen, len(chunk), 1) + chunk, status.chain
        )
    assert not any(sum(each.group(0).status().frames_refused.values()) for each in c.running.values())
    values = c.values(leader)
    c.stop()
    c.start(quarantine=False)
    c.until(lambda: all(c.values(node) == values for node in c.running))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.linux_calls
def test_a_child_that_was_forked_in_a_burst_leaves_the_queues_alone(make_engines: MakeEngines) -> None:
    """The engine may have held their mutex at the fork. A test cannot arrange that, but it can see the child's signal."""

    def signals() -> int:
        with os.scandir("/proc/self/fd") as entries:
            own = [e.name for e in entries if "eventfd" in str(Path(e).resolve()) and int(e.name) != engine.fileno()]
        return sum(int(Path("/proc/self/fdinfo", fd).read_text().split("count:")[1].split()[0], 16) for fd in own)

    c, _ = started(make_engines, 1, gather_ns=HOUR_NS)
    engine = c.running[1]
    engine.gather(True)
    engine.group(0).submit(0, [b"a"], engine.now() + HOUR_NS)

    def forks_without_a_signal() -> bool:
        c.pump()  # the engine has time to fall asleep
        before = signals()
        if (child := os.fork()) == 0:
            engine.gather(False)
            os._exit(0)
        os.waitpid(child, 0)
        return signals() == before

    c.until(forks_without_a_signal)  # the end of a background write is a signal, too


def test_bursts_that_overlap_are_one_burst(make_engines: MakeEngines) -> None:
    c, _ = started(make_engines, 1, gather_ns=HOUR_NS)
    engine = c.running[1]
    engine.gather(True)
    for value in (b"a", b"b"):
        engine.gather(True)
        engine.group(0).submit(0, [value], engine.now() + HOUR_NS)
        engine.gather(False)
        c.pump()  # the engine has time to take the value
    engine.gather(False)
    c.until(lambda: b"b" in c.values(1))
    assert c.chosen(1)[-1][1] == [(0, [b"a", b"b"])]
