"""Recorded backfills (rule 101)."""

import functools
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.native.engine import formats
from paxos.node.status.overview import take_overview
from paxos.offline.backups.restore_group import GroupRestore
from paxos.offline.rehearsal import Rehearsal, rehearse
from paxos.testing import SimCluster
from paxos.typed.bookkeeping import applied_state
from paxos.typed.tables import recorded_backfills
from ports import free_port
from priced_shop import FILLS, LATER, OLD, RELIES, REVERTED, WITHOUT_CENTS, WITHOUT_PRICE, roll_out, shop
from process_cluster import wait_until
from simulation.brought_back import call, newest_checkpoint

KEYS = [*range(40)]


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorded_backfills, "PAGE_ROWS", 4)


def play(first: Any, story: Callable[[SimCluster], Awaitable[None]]) -> list[paxos.Alarm]:
    alarms: list[paxos.Alarm] = []
    with SimCluster(first, kinds={"shop": first}, seed=1, limit=1000, on_alarm=alarms.append) as cluster:
        cluster.run(story(cluster))
    return alarms


async def deploy(cluster: SimCluster, *releases: int) -> None:
    for release in releases:
        await roll_out(cluster, shop(release))
        await cluster.sleep(2)


async def row_of(cluster: SimCluster, release: int, key: int) -> Any:
    return await cluster.node(1).tables(shop(release)).get("orders", key)


async def rehearsed(cluster: SimCluster, code: Any) -> Rehearsal:
    await cluster.node(1).admin.checkpoint()
    with newest_checkpoint(cluster, 1, "") as source:
        return rehearse(source, code)


async def waiting(cluster: SimCluster, node: int) -> list[str]:
    take_overview(cluster.node(node)._runtime, 0)  # asks the other members
    await cluster.sleep(0.1)
    overview = take_overview(cluster.node(node)._runtime, 0)
    assert overview is not None
    return [each for each in overview.waiting if "backfill" in each]


def test_idle_groups_are_filled() -> None:
    async def story(cluster: SimCluster) -> None:
        for group in cluster.node(1), await cluster.node(1).create_group("a", kind="shop"):
            await group.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES)
        for group in cluster.node(1), cluster.node(2).group("a"):
            assert await group.read(shop(RELIES).stale()) == 0

    assert not play(shop(OLD), story)


@pytest.mark.parametrize("between", [OLD, REVERTED])
def test_it_runs_again_after_a_release_without_it(between: int) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, between)
        await cluster.execute(shop(between).set_prices([7], 25))
        assert "fill_cents has not run" in str((await rehearsed(cluster, shop(RELIES))).problem)
        with pytest.raises(paxos.SchemaDiffers, match="fill_cents has not run"):
            await roll_out(cluster, shop(RELIES), 3)
        await roll_out(cluster, shop(FILLS), 1, 2)
        await cluster.sleep(3)
        await cluster.node(3).wait_ready(10)  # by itself
        assert await cluster.node(3).read(shop(RELIES).stale()) == 0

    play(shop(OLD), story)


def test_a_node_that_relies_on_it_stops_when_an_old_release_leads() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES)
        await roll_out(cluster, shop(OLD), 1, 2)
        cluster.partition([1, 2], [3])
        await cluster.sleep(5)
        await cluster.node(1).execute(shop(OLD).set_prices([7], 25))
        cluster.heal()
        await cluster.sleep(5)
        with pytest.raises(paxos.Refused):
            await cluster.node(3).read(shop(RELIES).stale(), consistency="stale", timeout=1)
        assert await cluster.node(3).execute(shop(RELIES).remove(1)) == 0

    assert {each.kind for each in play(shop(OLD), story)} >= {"wrong-code"}


def test_a_later_release_keeps_the_record_also_in_its_new_groups() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES, LATER)
        await (await cluster.node(1).create_group("a", kind="shop")).execute(shop(LATER).set_prices(KEYS, 5))
        await deploy(cluster, RELIES)
        assert await cluster.node(1).group("a").read(shop(RELIES).stale()) == 0

    assert not play(shop(OLD), story)


@pytest.mark.parametrize("revert", [REVERTED, WITHOUT_CENTS])
@pytest.mark.parametrize("before", [[RELIES], [RELIES, LATER]])
def test_it_runs_again_after_a_late_revert(before: list[int], revert: int) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, *before, revert)
        await cluster.execute(shop(revert).set_prices([7], 25))
        if revert == WITHOUT_CENTS:
            with pytest.raises(paxos.SchemaDiffers, match="fill_cents has not run"):
                await roll_out(cluster, shop(RELIES), 3)
            await roll_out(cluster, shop(FILLS), 3)
        await deploy(cluster, FILLS, RELIES)
        assert await cluster.node(1).read(shop(RELIES).stale()) == 0

    play(shop(OLD), story)


def test_a_revert_that_follows_the_method_inherits_nothing() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES, FILLS, REVERTED)
        await cluster.execute(shop(REVERTED).set_prices([7], 25))
        with pytest.raises(paxos.SchemaDiffers, match="fill_cents has not run"):
            await roll_out(cluster, shop(RELIES), 3)

    play(shop(OLD), story)


def test_a_release_may_remove_the_field_later_and_be_taken_back() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES, LATER, WITHOUT_CENTS, LATER)

    assert not play(shop(OLD), story)


def test_no_rollback_computes_the_field_from_a_removed_one() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES, WITHOUT_PRICE)
        await cluster.execute(shop(WITHOUT_PRICE).set_prices([7], 25))
        await deploy(cluster, RELIES, FILLS)
        assert (await row_of(cluster, FILLS, 7)).value.cents == 2500

    assert not play(shop(OLD), story)


@pytest.mark.parametrize("last", [LATER, WITHOUT_PRICE])
def test_a_later_release_refuses_a_group_that_has_skipped_it(last: int) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.node(1).create_group("a", kind="shop", voters=[3])
        await cluster.node(3).group("a").execute(shop(OLD).set_prices(KEYS, 10))
        for release in FILLS, RELIES:
            await roll_out(cluster, shop(release), 1, 2)
            await cluster.sleep(3)
        with pytest.raises(paxos.SchemaDiffers, match="fill_cents has not run"):
            await roll_out(cluster, shop(last), 3)
        with pytest.raises(paxos.Refused):
            await cluster.node(3).group("a").read(shop(last).stale_seen(), consistency="stale", timeout=1)
        await deploy(cluster, FILLS, last)

    play(shop(OLD), story)


def test_a_rollback_repeats_it_only_after_an_edit() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await deploy(cluster, FILLS, RELIES, FILLS)
        await roll_out(cluster, shop(RELIES), 3)
        assert visits == KEYS
        await cluster.node(1).tables(shop(FILLS)).change((await row_of(cluster, FILLS, 7)).to_update(price=25))
        await deploy(cluster, FILLS)
        assert await cluster.node(1).read(shop(FILLS).stale()) == 0

    visits: list[int] = []
    fill = shop(FILLS).fill_cents.function
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shop(FILLS).fill_cents, "function", lambda *each: visits.append(each[1]) or fill(*each))
        assert not play(shop(OLD), story)


def test_it_follows_a_change_from_the_shell() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(FILLS).set_prices(KEYS, 10))
        tables = cluster.node(1).tables(shop(FILLS))
        row = await tables.get("orders", 7)
        assert row is not None
        await tables.change(row.to_update(price=25), tables.to_insert("orders", -1, type(row.value)(3)))
        await cluster.sleep(2)
        assert await cluster.node(1).read(shop(FILLS).stale()) == 0
        await deploy(cluster, RELIES)

    assert not play(shop(FILLS), story)


def test_a_restored_group_keeps_its_record_or_its_lack() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(shop(OLD).set_prices(KEYS, 10))
        await cluster.node(1).admin.checkpoint()
        with newest_checkpoint(cluster, 1, "") as before:
            await deploy(cluster, FILLS)
            await GroupRestore(functools.partial(call, await cluster.connect(1)), before, "paused", "shop").run(
                shop(FILLS)
            )
            await cluster.sleep(2)
            await deploy(cluster, RELIES)
            for release in LATER, RELIES:
                await deploy(cluster, release)
                ask = functools.partial(call, await cluster.connect(1))
                with pytest.raises(paxos.ConfigError, match="fill_cents has not run"):
                    await GroupRestore(ask, before, "before", "shop").run(shop(release))
        await cluster.node(1).admin.checkpoint()
        with newest_checkpoint(cluster, 1, "") as after:
            await GroupRestore(ask, after, "after", "shop").run()
        assert await cluster.node(1).group("after").read(shop(RELIES).stale()) == 0

    play(shop(OLD), story)


def test_an_older_cluster_restores_no_record(monkeypatch: pytest.MonkeyPatch) -> None:
    async def restore(cluster: SimCluster) -> None:
        await cluster.node(1).wait_ready()
        monkeypatch.undo()  # the tool is new
        with pytest.raises(paxos.ConfigError, match="paxos admin upgrade"):
            await GroupRestore(functools.partial(call, await cluster.connect(1)), source, "a", "shop").run(shop(OLD))

    with SimCluster(shop(FILLS), seed=1) as newer:
        newer.run(newer.execute(shop(FILLS).set_prices(KEYS, 10)))
        newer.run(newer.node(1).admin.checkpoint())
        monkeypatch.setattr(formats, "NEWEST_FORMAT", 7)
        with newest_checkpoint(newer, 1, "") as source:
            play(shop(OLD), restore)


# -- methods that fail, mixins and renamed tables


class Numbers(paxos.Replicated):
    numbers: paxos.Table[int, int]
    inverses: paxos.Table[int, float]
    squares: paxos.Table[int, int]

    @paxos.command
    def put(self, numbers: list[int]) -> None:
        self.numbers.update({each: each for each in numbers})

    @paxos.query
    def counts(self) -> tuple[int, int]:
        return len(self.inverses), len(self.squares)


class Squaring:
    @paxos.backfill("numbers")
    def square(self: Any, key: int, number: int) -> None:
        self.squares[key] = number**2


class Failing(Squaring, Numbers):
    @paxos.backfill("numbers")
    def invert(self, key: int, number: int) -> None:
        self.inverses[key] = 1 / number


class Corrected(Failing):
    @paxos.backfill("numbers")
    def invert(self, key: int, number: int) -> None:
        assert key >= -2, "it goes on with the page that has failed"
        self.inverses[key] = number and 1 / number


class Relying(Squaring, Numbers):
    invert = paxos.filled()


def test_a_row_that_raises_stops_only_its_backfill_until_a_correction() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.node(1).execute(Numbers.put([*range(-10, 10)]))
        assert "invert will run over 20 rows" in (await rehearsed(cluster, Failing)).warnings[0]
        await roll_out(cluster, Failing)  # readiness does not wait
        await cluster.sleep(5)
        await cluster.execute(Failing.put([10]))
        assert await cluster.node(1).read(Failing.counts()) == (8, 20)
        for node in 1, 2, 3:
            [sentence] = await waiting(cluster, node)
            assert "invert has done 8 of 21 rows" in sentence
        assert "invert has done 8 of 21 rows" in str((await rehearsed(cluster, Relying)).problem)
        await roll_out(cluster, Corrected)
        await cluster.sleep(2)
        assert await cluster.node(1).read(Corrected.counts()) == (21, 20)
        assert not await waiting(cluster, 1)
        await roll_out(cluster, Relying)

    alarms = play(Numbers, story)
    assert {(each.kind, type(each.error)) for each in alarms} == {("command-failed", ZeroDivisionError)}
    assert "Failing.numbers[0]" in alarms[0].text
    assert "raises=" not in alarms[0].text
    assert len(alarms) < 15


def test_a_stuck_one_keeps_no_deleted_key_and_soon_goes_on() -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(Numbers.put([*range(-9, 10)]))
        await roll_out(cluster, Forgetting)
        await cluster.sleep(260)
        for deleted in -1, 0:
            state = applied_state(cluster.machine(1)).present()
            assert state.tables["numbers"].rows.get(state.position("invert")[1]) is not None
            await cluster.node(1).execute(Forgetting.forget(deleted))
        await cluster.sleep(12)  # the pause has stayed short
        assert await cluster.node(1).read(Forgetting.counts()) == (17, 19)

    class Forgetting(Failing):
        @paxos.command
        def forget(self, key: int) -> None:
            del self.numbers[key]

    play(Numbers, story)


def _note(machine: Any, key: int) -> None:
    machine.inverses[key] = machine.squares.get(0, 0)


class Reading(Numbers):
    @paxos.backfill("numbers")
    def note(self, key: int, number: int) -> None:
        self.inverses[key] = self.squares.get(0, 0)


class Delegating(Numbers):
    @paxos.backfill("numbers")
    def note(self, key: int, number: int) -> None:
        _note(self, key)


class Unrelated(Numbers):
    @paxos.backfill("numbers")
    def note(self, key: int, number: int) -> None:
        self.inverses[key] = 0


@pytest.mark.parametrize(("code", "runs"), [(Reading, True), (Delegating, True), (Unrelated, False)])
def test_an_edit_restarts_it_only_if_the_method_may_use_that_table(code: Any, runs: bool) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(code.put(KEYS))
        tables = cluster.node(1).tables(code)
        await tables.change(tables.to_insert("squares", 0, 5))
        await cluster.sleep(2)
        assert await tables.count("inverses") == (len(KEYS) if runs else 0)

    assert not play(code, story)


@functools.cache
def lettered(tables: str, declares: str = "", command: str = "nothing") -> Any:
    """Returns a release with a table for each letter. "a" is the table of the backfill, which notes its runs in "r"."""

    def fill(self: Any, key: int, row: int) -> None:
        self.r[len(self.r)] = key

    body = {"__annotations__": dict.fromkeys(f"ar{tables}", paxos.Table[int, int])}
    body |= {"method": {"fill": paxos.backfill("a")(fill)}, "filled": {"fill": paxos.filled()}, "": {}}[declares]

    def put(self: Any) -> None:
        self.a[0] = 0

    put.__name__ = command
    release = type("Lettered", (paxos.Replicated,), body | {command: paxos.command(put)})
    retired = {*"oxy"} - {*tables} if (tables, command) != ("o", "nothing") else ()
    return paxos.retired(*retired)(release) if retired else release


BEFORE, WITH_METHOD, WITH_FILLED = ("o",), ("oxy", "method"), ("oxy", "filled")


@pytest.mark.parametrize(
    ("later", "is_refused", "runs"),
    [
        ([("ox",)], False, 2),
        ([("xy",), ("xy", "", "other")], False, 1),
        ([("oxy",), ("xy",)], False, 2),
        ([("xy",), ("",), ("", "", "other")], True, 2),
        ([("oxy", "filled", "other"), ("o", "", "other")], True, 2),
        ([("oxy",), ("o", "", "other"), ("oxy",)], True, 2),
    ],
    ids=["one new name", "an old name", "an old name, later", "all new names, later", "all new names", "and back"],
)
def test_the_removed_names_decide_what_heirs_leave(later: list[tuple[str, ...]], is_refused: bool, runs: int) -> None:
    async def story(cluster: SimCluster) -> None:
        await cluster.execute(lettered(*BEFORE).nothing())
        for release in WITH_METHOD, WITH_FILLED, *later:
            await roll_out(cluster, lettered(*release))
            await cluster.sleep(2)
        assert ("has not run" in str((await rehearsed(cluster, lettered(*WITH_FILLED))).problem)) == is_refused
        assert (await rehearsed(cluster, lettered(*WITH_METHOD))).warnings.count(
            "the backfill fill will run over 1 rows"
        ) == runs - 1
        await roll_out(cluster, lettered(*WITH_METHOD))
        await cluster.sleep(2)
        assert await cluster.node(1).tables(lettered(*WITH_METHOD)).count("r") == runs

    assert {each.cause for each in play(lettered(*BEFORE), story)} <= {"schema-refused"}


def test_a_release_that_differs_only_in_a_default_has_the_same_role() -> None:
    def variant(default: int) -> Any:
        class Variant(Numbers):
            invert = paxos.filled()

            @paxos.command
            def echo(self, number: int = default) -> int:
                return number

        return Variant

    async def story(cluster: SimCluster) -> None:
        for default in 1, 2, 1:
            await roll_out(cluster, code := variant(default))
            assert await cluster.execute(code.echo(7)) == 7

    assert not play(Failing, story)


def test_a_new_release_with_the_old_name_gets_a_warning() -> None:
    async def story(cluster: SimCluster) -> None:
        for release in WITH_METHOD, WITH_FILLED:
            assert not any("rename it" in each for each in (await rehearsed(cluster, lettered(*release))).warnings)
            await roll_out(cluster, lettered(*release))
            await cluster.sleep(2)
        assert "rename it" in (await rehearsed(cluster, lettered(*WITH_METHOD, "other"))).warnings[0]

    play(lettered(*BEFORE), story)


def test_a_returned_row_is_a_mistake() -> None:
    class Returning(Numbers):
        @paxos.backfill("numbers")
        def double(self, key: int, number: int) -> Any:
            return 2 * number

    async def story(cluster: SimCluster) -> None:
        await cluster.execute(Numbers.put([1]))
        await roll_out(cluster, Returning)

    assert "assign self.numbers[key]" in str(play(Numbers, story)[0].error)


def test_a_renamed_table_keeps_the_record_and_another_table_does_not() -> None:
    def counting(table: str) -> Any:
        @paxos.stored_as("Numbers", renamed="numbers")
        class Counting(paxos.Replicated):
            renamed: paxos.Table[int, int]
            inverses: paxos.Table[int, float]
            squares: paxos.Table[int, int]
            visits: int = 0

            @paxos.backfill(table)
            def square(self, key: int, number: int) -> None:
                self.visits += 1

            @paxos.command
            def visited(self) -> int:
                return self.visits

        return Counting

    class Squared(Squaring, Numbers): ...

    async def story(cluster: SimCluster) -> None:
        await cluster.execute(Numbers.put(KEYS))
        for code, visits in (Squared, None), (counting("renamed"), 0), (counting("squares"), len(KEYS)):
            await roll_out(cluster, code)
            await cluster.sleep(2)
            assert visits is None or await cluster.execute(code.visited()) == visits

    assert not play(Numbers, story)


def test_a_new_group_starts_complete_even_with_first_rows() -> None:
    class Seeded(Failing):
        def __init__(self) -> None:
            self.numbers[0] = 0

    async def story(cluster: SimCluster) -> None:
        await cluster.execute(Seeded.put([1]))
        await cluster.sleep(2)
        assert await cluster.node(1).read(Seeded.counts()) == (0, 0)
        await roll_out(cluster, Relying)
        await (await cluster.node(1).create_group("a", kind="shop")).execute(Relying.put([1]))

    assert not play(Seeded, story)


def test_a_slow_method_gets_short_pages(tmp_path: Path) -> None:
    class Slow(Numbers):
        @paxos.backfill("numbers")
        def note_time(self, key: int, number: int) -> None:
            time.sleep(0.005)
            self.inverses[key] = self.paxos.steady

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster={1: f"127.0.0.1:{free_port()}"}, state_machine=Slow) as node:
        node.execute(Slow.put([*range(1, 8)]), timeout=30)
        tables = node.tables(Slow)
        tables.change(tables.to_insert("numbers", 0, 0))
        wait_until(lambda: tables.count("inverses") == 8, "the end of the backfill")
        assert len({row.value for row in tables.scan("inverses")}) == 8


# -- without a node


def test_a_unit_test_calls_the_method() -> None:
    machine = Failing()
    machine.invert(4, 4)
    with pytest.raises(ZeroDivisionError):
        machine.invert(0, 0)
    assert dict(machine.inverses) == {4: 0.25}
    Relying().put([1])


def test_a_method_may_call_itself_through_its_closure() -> None:
    def depth(self: object, left: int) -> int:
        return left and 1 + depth(self, left - 1)

    assert type("Recursive", (Numbers,), {"depth": depth})().depth(3) == 3


def test_wrong_declarations_are_refused() -> None:
    @dataclass
    class Misspelt(Numbers):
        @paxos.backfill("number")
        def fill(self, key: int, number: int) -> None: ...

    async def waits(self: object, key: int, row: int) -> None: ...

    def yields(self: object, key: int, row: int) -> Any:
        yield row

    def logged(method: Any) -> Any:
        return lambda *arguments: method(*arguments)

    def having(value: object) -> Any:
        return lambda: type("Having", (Numbers,), {"fill": value})

    declare: Any = paxos.backfill
    method = declare("numbers")(lambda self, key, row: None)
    for mistake, text in (
        (Misspelt, "no such table"),
        (lambda: type("Hiding", (Failing,), {"invert": waits}), "hides a backfill"),
        (lambda: declare(waits), "name of its table"),
        (lambda: declare("numbers")(waits), "without async"),
        (lambda: declare("numbers")(functools.wraps(waits)(logged(waits))), "without async"),
        (lambda: declare("numbers")(yields), "or yield"),
        (having(paxos.filled), "with brackets"),
        (lambda: paxos.filled()(yields), "no decorator"),
        (having(logged(logged(method))), "above all its decorators"),
        (having(functools.cache(method)), "above all its decorators"),
        (having(staticmethod(method)), "above all its decorators"),
        (lambda: declare("numbers")(lambda self, row: None), "plain method"),
    ):
        with pytest.raises(TypeError, match=text):
            mistake()
