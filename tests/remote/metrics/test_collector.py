"""The metrics count what has happened, on each way that a value can take."""

import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import paxos
from commands import shows
from handles import leads
from nodes import DEADLINE, book, cluster, leader_of, story, until
from paxos.metrics import Collector, Health
from paxos.remote.metrics.catalog import OF_GROUP, OF_NODE
from paxos.remote.metrics.collector import _state
from paxos.remote.metrics.health import MAX_LAG_INSTANCES, _is_awaited, _why_not_ready
from process_cluster import wait_until
from scraping import figure

pytestmark = pytest.mark.slow


class Slow(paxos.StateMachine):
    """A value is the time in seconds that it takes to apply."""

    def apply(self, instance: int, value: bytes) -> None:
        time.sleep(float(value))


class OwnThread(Slow):
    own_thread = True


def alone(path: Path, **options: Any) -> Any:
    kinds = {"slow": Slow, "threaded": OwnThread}
    return paxos.Node.open(path, node_id=1, cluster=book(1), state_machine=Slow, kinds=kinds, **options)


@pytest.mark.parametrize("kind", [None, "slow", "threaded"])
@pytest.mark.parametrize("early", [True, False], ids=["collector first", "group first"])
@story
async def test_proposals_are_counted_and_timed(tmp_path: Path, kind: str | None, early: bool) -> None:
    async with alone(tmp_path, check_results=False) as node:  # a record of the checks would add an instance
        collector = Collector(node) if early else None
        made = await node.create_group("g", kind=kind or "slow")
        group = node if kind is None else made
        for each in (made, node):  # otherwise the instances of an election could be timed, too
            await each.propose(b"0", timeout=DEADLINE)
        collector = collector or Collector(node)

        def read() -> list[float]:
            found = [
                figure(collector, "proposals_total", outcome="applied"),
                figure(collector, "applied_values_total"),
                figure(collector, "apply_duration_seconds_count"),
            ]
            for name in ("proposal_duration_seconds", "apply_duration_seconds"):
                slow = figure(collector, f"{name}_count") - figure(collector, f"{name}_bucket", le="0.01")
                found += [slow, figure(collector, f"{name}_sum")]
            return found

        begun, before = time.monotonic(), read()
        await group.propose(b"0.011", timeout=DEADLINE)
        await group.propose_many([b"0.011", b"0", b"0"], timeout=DEADLINE)
        proposals, values, applies, slow, whole, slow_applies, applying = (
            a - b for a, b in zip(read(), before, strict=True)
        )
        assert (proposals, values, applies, slow, slow_applies) == (2, 4, 2, 2, 2)
        assert 0.022 <= applying < whole < time.monotonic() - begun


class Sleeper(paxos.Replicated):
    @paxos.command
    def nap(self, seconds: float) -> None:
        time.sleep(seconds)

    @paxos.command
    def blink(self) -> None:
        pass


@story
async def test_each_command_is_timed_and_a_slow_one_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    options: Any = {"state_machine": Sleeper, "kinds": {"sleeper": Sleeper}, "slow_call": 0.01}
    async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), **options) as node:
        collector, name = Collector(node), Sleeper.__name__
        for group in (node, await node.create_group("g", kind="sleeper")):
            await group.execute_many([Sleeper.nap(0.02), Sleeper.blink(), Sleeper.blink()], timeout=DEADLINE)
        assert [figure(collector, "commands_total", command=f"{name}.{each}") for each in ("nap", "blink")] == [2, 4]
        assert figure(collector, "command_seconds_total", command=f"{name}.nap") >= 0.04
        assert any("a slow write" in line for line in caplog.messages)


class Shelf(paxos.Replicated):
    books: paxos.Table[int, str]

    @paxos.command(raises=KeyError)
    def lend(self, number: int) -> str:
        return self.books.pop(number)

    @paxos.command
    def fill(self, count: int) -> None:
        self.books.update((number, "x" * (1000 // count)) for number in range(count))

    @paxos.query
    def title(self, number: int) -> str:
        time.sleep(0.002)
        return self.books[number]


@story
async def test_failures_queries_and_tables_are_summed_over_the_groups(tmp_path: Path) -> None:
    options: Any = {"state_machine": Shelf, "kinds": {"shelf": Shelf}, "serve": (served := f"unix:{tmp_path}/s")}
    async with paxos.Node.open(tmp_path / "d", node_id=1, cluster=book(1), **options) as node:
        collector = Collector(node, max_groups=0)
        async with paxos.connect(served) as client:
            for group in node, await client.create_group("g", kind="shelf"):
                await group.execute_many([Shelf.fill(10), Shelf.lend(0)], timeout=DEADLINE)
                await group.read_many([Shelf.title(1), Shelf.title(2)], timeout=DEADLINE)
                with pytest.raises(paxos.PartialOutcome):
                    await group.execute_many([Shelf.lend(0), Shelf.fill(0), Shelf.lend(0)], timeout=DEADLINE)
                with pytest.raises(KeyError):
                    await group.read(Shelf.title(0), timeout=DEADLINE)
                await group.execute(b"unknown()", timeout=DEADLINE)
                with pytest.raises(paxos.VersionRefused):
                    await group.read(b"unknown()", timeout=DEADLINE)
        names = "commands_total", "command_failures_total"
        commands = [figure(collector, name, command=f"Shelf.{each}") for each in ("lend", "fill") for name in names]
        assert commands == [6, 4, 4, 0]
        assert [figure(collector, name, query="Shelf.title") for name in ("queries_total", "query_failures_total")] == [
            6,
            2,
        ]
        assert figure(collector, "query_seconds_total", query="Shelf.title") >= 0.012
        assert figure(collector, "table_rows", table="Shelf.books") == 18
        assert 1800 < figure(collector, "table_bytes", table="Shelf.books") < 2200
        labels = [each.labels for family in collector.collect() for each in family.samples]
        assert {each.get("command") or each.get("query") for each in labels} == {
            None,
            "Shelf.lend",
            "Shelf.fill",
            "Shelf.title",
        }


@story
async def test_the_names_of_commands_are_bounded(tmp_path: Path) -> None:
    def fail(self: object) -> None:
        raise KeyError

    many: Any = type(
        "Many", (paxos.Replicated,), {f"c{each}": paxos.command(raises=KeyError)(fail) for each in range(300)}
    )
    async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=many) as node:
        with pytest.raises(paxos.PartialOutcome):
            await node.execute_many([getattr(many, f"c{each}")() for each in range(300)], timeout=DEADLINE)
        names = "commands_total", "command_failures_total"
        assert [figure(Collector(node), name, command="other") for name in names] == [300 - 256] * 2


@story
async def test_a_typed_group_counts_its_calls_as_values(tmp_path: Path) -> None:
    async with paxos.Node.open(tmp_path, node_id=1, cluster=book(1), state_machine=Sleeper) as node:
        collector = Collector(node)
        await node.execute(Sleeper.blink(), timeout=DEADLINE)
        before = figure(collector, "applied_values_total")
        await node.execute_many([Sleeper.blink()] * 7, timeout=DEADLINE)
        await node.execute(Sleeper.blink(), timeout=DEADLINE)
        assert figure(collector, "applied_values_total") - before == 8


@story
async def test_proposals_without_results_are_counted_by_outcome(tmp_path: Path) -> None:
    async with alone(tmp_path / "a", tuning=paxos.Tuning(max_pending=1)) as node:
        await node.create_group("g", kind="slow")
        collector = Collector(node)
        fails = node.propose(b"no number", timeout=DEADLINE)
        assert (figure(collector, "pending_proposals"), figure(collector, "pending_bytes")) == (1, 4 + 9)
        for call, value in ((node.propose, b"0"), (node.propose, bytearray(b"0")), (node.propose_many, [b"0"])):
            with pytest.raises(paxos.Overloaded):
                call(value)
        with pytest.raises(paxos.StateMachineFailed):
            await fails
        with pytest.raises(paxos.NotAvailable):
            node.propose(b"0")
        for outcome, count in {"overloaded": 3, "failed": 1, "unavailable": 1, "unknown": 0, "applied": 0}.items():
            assert figure(collector, "proposals_total", outcome=outcome) == count, outcome
        assert figure(collector, "alarms_total", kind="apply-failed") == 1
        assert figure(collector, "alarms_total", kind="disk-full") == 0
        assert figure(collector, "lag_instances", group="") == figure(collector, "max_lag_instances") >= 1
        assert "stopped applying" in Health.of(node).reason
        assert "no number" not in Health.of(node).reason, "the pages need no password"
    async with paxos.Node.open(tmp_path / "b", node_id=1, cluster=book(3), state_machine=Slow) as node:
        collector = Collector(node)
        with pytest.raises(paxos.NotAvailable):
            await node.propose(b"0", timeout=0.01)
        assert figure(collector, "proposals_total", outcome="unavailable") == 1


@story
async def test_three_nodes_share_a_registry(tmp_path: Path) -> None:
    async with cluster(tmp_path) as nodes:
        leader = await leader_of(nodes)
        at = str((await leader.status()).node_id)
        registry = CollectorRegistry()
        registry.register(collector := Collector(*nodes.values()))
        begun, names = time.monotonic(), ("round_trip_duration_seconds", "log_write_duration_seconds")
        before = {name: figure(collector, f"{name}_sum", node_id=at) for name in names}
        for _ in range(10):
            await leader.propose(b"x", timeout=DEADLINE)
        for name in names:
            assert figure(collector, f"{name}_count", node_id=at) >= 10
            assert 0 < figure(collector, f"{name}_sum", node_id=at) - before[name] < time.monotonic() - begun + 1
        assert figure(collector, "role", role="leader", node_id=at) == figure(collector, "led_groups", node_id=at) == 1
        assert figure(collector, "applied_instances", node_id=at) == (await leader.status()).applied
        await until(lambda: b"paxos_limit_used" in generate_latest(registry), "the limits are measured")
        page = generate_latest(registry).decode()
        assert [name for name in OF_NODE | OF_GROUP if f"# TYPE paxos_{name} " not in page] == [
            "commands_total",
            "command_seconds_total",
            "command_failures_total",
            "queries_total",
            "query_seconds_total",
            "query_failures_total",
            "table_rows",
            "table_bytes",
            "state_statistic",
        ]

        await until(lambda: all(Health.of(node).ready for node in nodes.values()), "all nodes are ready")
        others = [id_ for id_, node in nodes.items() if node is not leader]
        for id_ in others:
            await nodes[id_].close()
        await until(lambda: str(others) in Health.of(leader).reason, "a leader without a majority is not ready")
        assert Health.of(leader) == Health(
            True, False, f"this node knows no leader, and has no connection to the nodes {others}"
        )
        assert figure(collector, "peer_connected", node_id=at, peer=str(others[0])) == 0
        assert figure(collector, "healthy", node_id=str(others[0])) == 0


@story
async def test_only_the_oldest_groups_and_some_in_trouble_have_series(tmp_path: Path) -> None:
    async with alone(tmp_path) as node:
        collector = Collector(node, max_groups=2)

        def shown() -> list[str]:
            return [s.labels["group"] for f in collector.collect() if f.name == "paxos_failed" for s in f.samples]

        for name in "abcdef":
            await (await node.create_group(name, kind="slow")).wait_ready(DEADLINE)
        assert shown() == ["", "a", "b"]
        for name in "def":
            with pytest.raises(paxos.StateMachineFailed):
                await node.group(name).propose(b"no number", timeout=DEADLINE)
        assert shown() == ["", "a", "b", "d", "e"]
        assert [figure(collector, "groups", state=state) for state in ("ok", "failed")] == [4, 3]
        assert figure(collector, "omitted_groups") == 2
        await until(lambda: Health.of(node).ready, "the other groups still serve")
        await node.drop_group("a")
        assert shown() == ["", "b", "c", "d", "e"]

        for wrong in ((), (node.group("b"),), (node, node)):
            with pytest.raises(paxos.ConfigError, match="Collector"):
                Collector(*wrong)


@story
async def test_a_node_is_not_ready_while_it_lags(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.remote.metrics.health.MAX_LAG_INSTANCES", 0)
    async with alone(tmp_path) as node:
        await until(lambda: Health.of(node).ready, "the node is ready")
        answer = node.propose(b"0", timeout=DEADLINE)
        wait_until(lambda: "catching up" in Health.of(node).reason, "the lag shows")  # blocks the event loop
        await answer
        await until(lambda: Health.of(node).ready, "the node has caught up")


@story
async def test_a_learner_is_not_ready_but_an_observer_is(tmp_path: Path) -> None:
    both = book(2)
    async with cluster(tmp_path, addresses={1: both[1]}, machine=Slow) as nodes:
        await nodes[1].admin.add(2, both[2], observer=True)
        async with paxos.Node.open(tmp_path / "2", node_id=2, cluster=both, state_machine=Slow) as node:
            await until(lambda: Health.of(node).ready, "the observer is ready")
            with pytest.MonkeyPatch.context() as patch:  # a real learner gets its vote within milliseconds
                patch.setattr(node._calls.group.members, "now", Mock(get=lambda node_id: Mock(role="learner")))
                assert Health.of(node).reason == "this node has no vote yet"


@pytest.mark.parametrize("recovers", [True, False])
@story
async def test_a_node_waits_once_for_its_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recovers: bool
) -> None:
    async with alone(tmp_path) as node:
        group = await node.create_group("g", kind="slow")

        async def lead(allowed: bool) -> None:
            group._calls.group.engine.allow_leading(allowed)
            await until(lambda: leads(group) == allowed, "the leader has changed")

        await lead(True)
        await lead(False)
        await until(lambda: "in 1 of its groups" in Health.of(node).reason, "the node waits for the group")
        if recovers:
            await lead(True)
        else:
            monkeypatch.setattr("paxos.remote.metrics.health.STARTUP_SECONDS", 0)
        await until(lambda: Health.of(node).ready, "the node is ready")
        await lead(False)
        assert Health.of(node).ready
        assert figure(Collector(node), "groups", state="no_leader") == 1


@pytest.mark.parametrize(
    ("change", "state", "awaited", "reason"),
    [
        ({}, "ok", False, ""),
        ({"failed": True, "has_leader": False}, "failed", False, "this node has stopped applying values: ..."),
        ({"disk_full": True}, "ok", True, "the log cannot grow: ..."),
        ({"bootstrapped": False}, "ok", True, "this node does not belong ..."),
        ({"outside": True, "has_leader": False}, "ok", False, "this node is not a member of the cluster"),
        ({"has_leader": False}, "no_leader", True, ""),
        ({"leader_id": 0, "peers": {2: True}}, "ok", True, "this node knows no leader"),
        ({"established": False, "peers": {2: True, 3: False}}, "ok", True, "... no connection to the nodes [3]"),
        ({"lag": MAX_LAG_INSTANCES + 1}, "behind", True, f"... it is {MAX_LAG_INSTANCES + 1} instances behind"),
        ({"needs_checkpoint": True}, "behind", True, "this node is catching up: ..."),
        ({"checkpoint_failed": True}, "checkpoint_failed", False, ""),
        ({"hangs": True}, "behind", False, "the state machine has been blocked ..."),
        ({"votes": False, "members": {}}, "ok", True, "this node has no vote yet"),
    ],
)
def test_each_trouble_of_a_group_has_its_verdicts(change: Any, state: str, awaited: bool, reason: str) -> None:
    fine = dict.fromkeys(["failed", "hangs", "disk_full", "outside", "needs_checkpoint", "checkpoint_failed"], False)
    group = Mock(**fine | {"lag": MAX_LAG_INSTANCES} | change, engine_status=lambda: group)
    assert (_state(group), _is_awaited(group)) == (state, awaited)
    shows(_why_not_ready(group), reason)
