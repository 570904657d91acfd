"""Keys with None, Decimals and enums: their order, and their way through releases (rule 77)."""

import decimal
import enum
import io
import itertools
from datetime import UTC, datetime, tzinfo
from decimal import Decimal
from typing import Annotated, Any, Literal

import pytest

import paxos
from paxos.testing import SimCluster
from two_releases import modules, moved, releases, upgraded


class Size(enum.IntEnum):
    S = 0
    M = 1
    LL = 2
    L = 3


class Base(paxos.Replicated):
    @paxos.command
    def nothing(self) -> None: ...


def keyed(keys: Any) -> Any:
    return type("Keyed", (Base,), {"__annotations__": {"rows": paxos.Table[keys, int]}})()


POSITIVE = [
    f"1E{decimal.MIN_ETINY}",
    "0.01",
    "1",
    f"1.{'0' * 200}1",
    "1.5",
    "1.59",
    "100",
    f"1E+{decimal.MAX_EMAX}",
    "Inf",
]
ORDERS = [
    (bool | None, [None, False, True]),
    (Size, [Size.S, Size.M, Size.LL, Size.L]),
    (Literal[Size.S, Size.M, None], [None, Size.S, Size.M]),
    (Annotated[Literal[True] | None, ""] | Literal[False], [None, False, True]),
    (str | None, [None, "", "\0", *("a" * size for size in range(123, 130))]),
    (tuple[int | None, ...] | None, [None, (), (None,), (None, 0), (-(2**70),), (2**60,) * 40]),
    (Decimal, [*map(Decimal, [*(f"-{each}" for each in reversed(POSITIVE)), "0", *POSITIVE])]),
]


@pytest.mark.parametrize(("hint", "ordered"), ORDERS)
def test_keys_keep_their_order_alone_and_as_parts(hint: Any, ordered: list[Any]) -> None:
    for annotation, keys in (hint, ordered), (tuple[hint, hint], [*itertools.product(ordered, ordered)]):
        machine, restored = keyed(annotation), keyed(annotation)
        with decimal.localcontext(prec=1, Emax=1, capitals=0, clamp=1, traps=[*decimal.getcontext().traps]):
            machine.rows.update((key, 0) for key in reversed(keys))
            machine.snapshot(stream := io.BytesIO())
            restored.restore(io.BytesIO(stream.getvalue()))
            assert repr([*restored.rows]) == repr(keys)
    for first in ordered:
        assert [*restored.rows.keys(prefix=(first,))] == [(first, each) for each in ordered]


def test_equal_decimals_are_one_key() -> None:
    table = keyed(Decimal).rows
    table.update((key, 0) for key in [100, *map(Decimal, ["1E+2", "100.00", "-0", "0E+9", "-0.50", "-5E-1"])])
    assert [*map(str, table)] == ["-0.5", "0", "100"]


def test_an_optional_key_has_the_prefixes_of_its_type() -> None:
    for hint, key in (str, "ab"), (tuple[int, int], (1, 2)):
        (table := keyed(hint | None).rows).update({None: 0, key: 1})
        assert [*table.keys(prefix=key[:1])] == [key]
    with pytest.raises(TypeError, match="has a prefix"):
        keyed(Size | None).rows.keys(prefix=Size.L)


@pytest.mark.parametrize(("good", "bad"), [*itertools.permutations([datetime.max, datetime(2030, 1, 1, tzinfo=UTC)])])
def test_none_does_not_hide_a_mix_of_zones(good: datetime, bad: datetime) -> None:
    table = keyed(tuple[int, datetime | None]).rows
    table.update({(1, None): 0, (1, good): 0, (2, None): 0})
    for use in table.get, table.setdefault, lambda key: table.keys(stop=key):
        with pytest.raises(TypeError, match="has a time zone"):
            use((1, bad))


# -- releases


def prepared(members: str, hint: str, keys: str, base: str = "Enum") -> tuple[Any, Any]:
    """Returns a filled object of each release."""
    old, new = releases(f"""
class Size(enum.{base}): {members}
class M(paxos.Replicated):
 rows: paxos.Table[{hint}, int]
 @paxos.command
 def nothing(self) -> None: ...
 def fill(self): self.rows.update((key, n) for n, key in enumerate([{keys}])); return self""")
    return old().fill(), new().fill()


def check_move(machine: Any, model: Any) -> Any:
    machine = upgraded(machine, type(model))
    assert (dict(machine.rows), machine.digest()) == (dict(model.rows), model.digest())
    return machine


@pytest.mark.parametrize("members", ["A = 1; B = 2«→; C = 3»", "«A = 1; B = 2→B = 1; C = 2; A = 3»"])
def test_a_new_or_reordered_member_touches_no_key(members: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("paxos.typed.tables.state_check._is_key")
    check_move(*prepared(members, "Size", "Size.A, Size.B", base="IntEnum"))


@pytest.mark.parametrize(
    ("members", "hint", "keys"),
    [
        ("A = 1«; B = 2→»", "Size", "Size.A"),
        ("A = 1«→; Z = 1»; B = 2", "tuple[Size, int]", "(Size.A, 1), (Size.B, 1)"),
    ],
)
def test_keys_that_fit_go_forward_and_back(members: str, hint: str, keys: str) -> None:
    old, new = prepared(members, hint, keys)
    check_move(check_move(type(old)().fill(), new), old)


@pytest.mark.parametrize(
    ("members", "hint", "keys", "why"),
    [
        ("«A→B» = 1", "tuple[Size | None, int]", "«(Size.A, 1)→»", r"\('Size.A', 1\)\] has a key with a member"),
        ("A = 1; B = «2→1»", "Size", "Size.A, Size.B", "1 of 2 rows .*'Size.B'"),
        ("«→Z = 1; »A = 1; B = 2", "Size", "Size.A, Size.B", r'1 of 2 rows .*stored_as\(Z="A"\)'),
        ("A = 1", "Size«→ | None»", "Size.A", "the keys `Size`, and cannot become"),
        ("A = 1", "tuple[int, «int→...»]", "(1, 2)", "add another name"),
        ("A = 1", "int« | None→»", "«None→»", "add another name"),
        ("A = 1", "«str→Size»", "«'A'→»", "add another name"),
        ("A = 1", "«int→bool»", "«2→»", "add another name"),
        ("A = 1", "tuple[int, int«→, bool»]", "«(1, 2)→»", "add another name"),
    ],
)
def test_a_key_that_does_not_fit_refuses_the_release(members: str, hint: str, keys: str, why: str) -> None:
    old, new = prepared(members, hint, keys)
    with pytest.raises(TypeError, match=why):
        upgraded(old, type(new))
    assert old.rows == type(old)().fill().rows


def test_a_table_finds_a_member_that_has_become_an_alias() -> None:
    old, new = modules("""
«→@paxos.stored_as(Z="A")»
class Size(enum.Enum): «→Z = 1; »A = 1; B = 2
class M(paxos.Replicated):
 rows: paxos.Table[Size, Size]
 @paxos.command
 def fill(self) -> None: self.rows.update(zip(Size, Size))""")
    (machine := old["M"]()).fill()
    assert moved(machine, new["M"]).rows == {each: each for each in new["Size"]}


@pytest.mark.long
def test_a_renamed_member_keeps_its_place_among_the_keys() -> None:
    old, new = modules("""
«→@paxos.stored_as(Z="A")»
class Size(enum.Enum): «A→Z» = 1; B = 2
class M(paxos.Replicated):
 rows: paxos.Table[tuple[Size, int], int]
 @paxos.command
 def put(self, size: Size) -> None: self.rows[size, 1] = 0
 @paxos.query
 def since(self, size: Size) -> list[Size]: return [key[0] for key in self.rows.keys(after=(size, 0))]""")

    async def restart_and_read() -> Any:
        await cluster.node(1).admin.checkpoint()
        node = await cluster.deploy(1, new["M"])
        await node.execute(new["M"].put(new["Size"].B))
        return await node.read(new["M"].since(new["Size"].B))

    async def main() -> None:
        await cluster.node(1).execute(old["M"].put(old["Size"].A))
        assert await restart_and_read() == [new["Size"].B]
        assert await restart_and_read() == [new["Size"].B]
        assert await cluster.node(1).read(new["M"].since(new["Size"].Z)) == [new["Size"].Z, new["Size"].B]

    with SimCluster(old["M"], nodes=1, seed=1) as cluster:
        cluster.run(main())


def test_a_zone_without_an_offset_counts_as_no_zone() -> None:
    class NoOffset(tzinfo):
        def utcoffset(self, at: datetime | None) -> None:
            return None

    class Diary(Base):
        days: paxos.Table[datetime, int]

    diary = Diary()
    diary.days[datetime(2026, 1, 1, tzinfo=NoOffset())] = 1
    assert list(diary.days) == [datetime(2026, 1, 1)]
