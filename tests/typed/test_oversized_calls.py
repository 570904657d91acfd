"""A call stops soon after it has passed a limit, and not when the memory is full."""

import contextlib
import functools
import itertools
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest

import paxos
from lone_leader import LoneLeader
from paxos.testing import SimCluster
from paxos.typed import tentative
from paxos.typed.tables._transaction import store_of

ACTIONS: list[Callable[[Any], object]] = []
MEBIBYTE = bytes(1 << 20)
LIMIT = 1_000_000


class Depot(paxos.Replicated):
    time_limit = None
    rows: paxos.Table[int, Any]
    more: paxos.Table[int, Any]
    named: paxos.Table[str, int]

    @paxos.command
    def act(self) -> Any:
        return ACTIONS.pop()(self)

    @paxos.query
    def look(self) -> Any:
        return ACTIONS.pop()(self)


def act(leader, action):
    ACTIONS[:] = [action]
    [outcome] = leader.run(Depot.act())
    return Depot.act().method.result(outcome)


@contextlib.contextmanager
def taking_less_than(most_bytes):
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < most_bytes
    finally:
        tracemalloc.stop()


@pytest.fixture
def leader(monkeypatch):
    monkeypatch.setattr(tentative, "MOST_CALL_BYTES", LIMIT)
    return LoneLeader(Depot())


def swallowing(depot, at):
    try:
        depot.rows[at] = bytes(1000)
    except OverflowError:
        if at > 2100:
            raise


#: Each step stores 1,000 bytes.
STEPS = {
    "plain rows": lambda depot, at: depot.rows.update({at: bytes(1000)}),
    "mutable rows": lambda depot, at: depot.rows.update({at: [bytes(1000)]}),
    "two tables": lambda depot, at: (depot.rows, depot.more)[at % 2].update({at: bytes(1000)}),
    "keys": lambda depot, at: depot.named.setdefault(f"{at:1000}", 1),
    "a loop that catches the error": swallowing,
}


@pytest.mark.parametrize("step", STEPS.values(), ids=STEPS)
def test_a_command_stops_soon_after_its_rows_have_passed_the_limit(leader, step):
    steps = itertools.count()
    with pytest.raises(paxos.CommandFailed, match="OverflowError"):
        act(leader, lambda depot: [step(depot, at) for at in itertools.islice(steps, 100_000)])
    assert 1000 < next(steps) < 4000
    assert act(leader, lambda depot: len(depot.rows) + len(depot.more) + len(depot.named)) == 0


def test_rows_that_grow_in_place_are_counted_while_they_are_encoded(leader):
    act(leader, lambda depot: depot.rows.update({at: [] for at in range(500)}))

    def grow(depot):
        for row in depot.rows.values():
            row.append(MEBIBYTE)

    with taking_less_than(20 * LIMIT), pytest.raises(paxos.CommandFailed):
        act(leader, grow)
    assert act(leader, lambda depot: depot.rows[0]) == []


def test_only_the_last_version_of_a_row_counts(leader):
    act(leader, lambda depot: [depot.rows.update({at % 900: b"%1000d" % at}) for at in range(9000)] and None)
    assert act(leader, lambda depot: (len(depot.rows), int(depot.rows[899]))) == (900, 8999)


def test_a_command_may_pass_the_limit_a_little_before_it_deletes(leader):
    def sort_out(depot):
        depot.rows.update({at: bytes(1000) for at in range(1400)})
        for at in range(1, 1400):
            del depot.rows[at]

    act(leader, sort_out)
    assert [*leader.root.rows] == [0]


@pytest.mark.parametrize(
    "action", [lambda _: [MEBIBYTE] * 10**6, lambda depot: depot.rows.update({1: [MEBIBYTE] * 10**6})]
)
def test_a_huge_result_or_row_is_never_encoded_whole(action):
    leader = LoneLeader(Depot())
    with taking_less_than(150 << 20), pytest.raises(paxos.CommandFailed, match="134,217,728"):
        act(leader, action)


HUGE = {
    "a list": lambda _: [MEBIBYTE] * 10**6,
    "a generator": lambda _: (bytes(1 << 16) for _ in itertools.count()),
    "a view": lambda _: dict.fromkeys(range(10**4), MEBIBYTE).items(),
}


@pytest.mark.parametrize("action", HUGE.values(), ids=HUGE)
@pytest.mark.parametrize("is_remote", [False, True])
def test_a_huge_answer_is_refused_and_the_node_goes_on(action, is_remote):
    with SimCluster(Depot) as sim:
        group = sim.run(sim.connect()) if is_remote else sim.node(1)
        ACTIONS[:] = [lambda _: 1, action]
        with taking_less_than(450 << 20), pytest.raises(paxos.InvalidValue):
            sim.run(group.read(Depot.look()))
        assert sim.run(group.read(Depot.look())) == 1


@pytest.mark.parametrize("count", [0, 15, 16, 17, 256, 5000])
def test_a_generator_and_a_table_arrive_whole(count):
    (depot := Depot()).rows.update({at: at for at in range(count)})
    ACTIONS[:] = [lambda depot: depot.rows, lambda depot: (at for at in depot.rows)]
    assert [*depot.read(Depot.look())] == [*range(count)]
    assert depot.read(Depot.look()) == {at: at for at in range(count)}


def chain(levels):
    return functools.reduce(lambda inner, _: [inner], range(levels - 1), [])


def test_a_new_key_and_a_new_row_have_a_limit(leader):
    act(leader, lambda depot: (depot.named.update({"k" * 65_536: 1}), depot.rows.update({1: chain(100_000)})))
    for action, message in (
        (lambda depot: depot.named.update({"k" * 65_537: 1}), "65,537 bytes"),
        (lambda depot: depot.named.setdefault("k" * 65_537, 1), "65,537 bytes"),
        (lambda depot: depot.rows.update({2: chain(100_001)}), "100,000 levels"),
        (lambda depot: depot.rows.update({1: [depot.rows[1]]}), "100,000 levels"),
    ):
        with pytest.raises(paxos.CommandFailed, match=message):
            act(leader, action)
    assert act(leader, lambda depot: ("k" * 65_537 in depot.named, len(depot.named), len(depot.rows))) == (False, 1, 1)


def test_keys_and_rows_beyond_the_limits_stay_usable_if_they_are_stored():
    depot, key = Depot(), "k" * 70_000
    store_of(depot.named).put(key, 1)
    store = store_of(depot.rows)
    store.rows.swap(store.encoded(1), store.codec.encode_row([7, chain(120_000)]))
    leader = LoneLeader(depot)

    def change(depot):
        depot.named[key] += 1
        depot.rows[1][0] += 1

    act(leader, change)
    assert act(leader, lambda depot: (depot.named.pop(key), depot.rows.pop(1)[0])) == (2, 8)


@pytest.mark.parametrize("name", ["n" * 10**6, "two\nlines"], ids=["long", "not printable"])
def test_a_client_refuses_the_name_of_a_group_without_a_node(name):
    with SimCluster(Depot) as sim:
        client = sim.run(sim.connect())
        for node in 1, 2, 3:
            sim.run(sim.crash(node))
        for call in (
            client.create_group(name, kind="depot"),
            client.create_group("fine", kind=name),
            client.drop_group(name),
            client.admin.set_voters(name, [1]),
        ):
            with pytest.raises(paxos.ConfigError) as refusal:
                sim.run(call)
            assert len(str(refusal.value)) < 200
