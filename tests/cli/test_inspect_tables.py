"""The tools that look at a state, with tables."""

import asyncio
import json
import math
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import paxos
from nodes import book, cluster
from paxos.cli import main
from paxos.offline.json_data import part_of, state_of, to_json
from paxos.typed.tables._transaction import store_of
from releases import named

KEYS: list[tuple[Any, list[Any]]] = [
    (str, ["", "1", '["a"]', "ä \\x41"]),
    (bytes, [b"", b"\0a", "ä\\".encode(), b"\xff\xfe"]),
    (int, [-3, 0, 10**30, 1 << 20_000]),
    (float, [-math.inf, 0.0, 0.1, 1e300]),
    (date, [date.min, date(2026, 12, 27)]),
    (datetime, [datetime.min, datetime.max]),
    (datetime, [datetime(2026, 12, 27, 9, tzinfo=UTC)]),
    (time, [time(9), time.max]),
    (bool, [False, True]),
    (Decimal, [Decimal("-Infinity"), Decimal("0.5"), Decimal("1E+999")]),
    (HTTPStatus | None, [None, HTTPStatus.OK, HTTPStatus(422)]),
    (tuple[str | None, bool, HTTPStatus], [(None, True, HTTPStatus.OK), ("null", True, HTTPStatus.OK)]),
    (UUID, [UUID(int=7)]),
    (tuple[str, int, float], [("1", 1, math.inf), ('a"', -1, 2.0)]),
    (tuple[tuple[date, bytes], UUID], [((date.min, b"\xff"), UUID(int=1))]),
    (tuple[str, ...], [(), ("a",), ("a", "b", "c")]),
]


@pytest.mark.parametrize(("hint", "keys"), KEYS, ids=[str(hint) for hint, _ in KEYS])
def test_each_printed_key_selects_its_row(hint: Any, keys: list[Any]) -> None:
    machine = type("Keyed", (paxos.Replicated,), {"__annotations__": {"rows": paxos.Table[hint, int]}})()
    assert to_json(state_of(machine)) == {"rows": {}}
    machine.rows.update({key: place for place, key in enumerate(keys)})
    shown: Any = to_json(state := state_of(machine))
    assert [part_of(state, ["rows", text]) for text in shown["rows"]] == [*range(len(keys))]
    for text in "nothing", "77", "[1]", "None" if None in keys else "null":
        with pytest.raises(paxos.ConfigError, match=r"the state rows has no .* Its keys begin with '"):
            part_of(state, ["rows", text])


@dataclass
class Product:
    stock: int


class Shop(paxos.Replicated):
    products: paxos.Table[str, Product]
    deliveries: int = 0

    @paxos.command(raises=ValueError)
    def deliver(self, name: str, count: int) -> None:
        self.products.setdefault(name, Product(0)).stock += count
        self.deliveries += 1
        if count < 0:
            raise ValueError(count)


class Indexed(Shop):
    by_stock = paxos.Index[Product]("products", "stock", unique=True)


@named("Product")
@dataclass
class PricedProduct:
    stock: int
    price: int


class Priced(Shop):
    products: paxos.Table[str, PricedProduct]  # type: ignore[assignment]


def test_only_the_printed_rows_are_decoded() -> None:
    (shop := Shop()).deliver("a", 1)
    for key in b"b", b"c":
        store_of(shop.products).rows.swap(key, b"\xff")  # no codec can read this
    state = state_of(shop)
    assert part_of(state, ["products", "a", "stock"]) == 1
    assert to_json(state, depth=1) == to_json(state, rows=0) == {"deliveries": 1, "products": "<3 items>"}
    assert to_json(shop.products, rows=1) == {"a": {"stock": 1}, "<further rows>": "<2 items>"}


@pytest.mark.long
@pytest.mark.parametrize("name", ["", "europe"])
def test_the_tools_see_the_rows(tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    at, data, backup = book(1)[1], tmp_path / "1", tmp_path / "backup"
    in_group = ["--group", name] if name else []

    def run(*words: object, status: int = 0) -> str:
        capsys.readouterr()
        found, (out, err) = main([*map(str, words)]), capsys.readouterr()
        assert found == status, out + err
        return out + err if status else out

    def inspect(what: str, code: type, *words: object, status: int = 0) -> str:
        return run("inspect", what, "--app", f"{__name__}:{code.__name__}", *in_group, *words, status=status)

    def look(*place: object) -> None:
        for code in Shop, Indexed:
            state = json.loads(inspect("state", code, *place, "--rows", 1))
            assert state == {"deliveries": 2, "products": {"hat": {"stock": 2}, "<further rows>": "<1 item>"}}
        assert inspect("state", Shop, *place, "products", "tea", "stock") == "1\n"
        assert "2 of 2 rows of Priced.products would not fit" in inspect("rehearse", Priced, *place, status=1)

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=Shop, kinds={"shop": Shop}, serve=at, mirror=False) as nodes:
            group = await nodes[1].create_group(name, kind="shop") if name else nodes[1]
            await group.execute(Shop.deliver("tea", 1))
            await group.admin.checkpoint()
            await group.execute(Shop.deliver("hat", 2))
            with pytest.raises(ValueError, match="-5"):
                await group.execute(Shop.deliver("tea", -5))
            await asyncio.to_thread(look, "--at", at)
            await asyncio.to_thread(run, "backup", "create", "--at", at, backup)

    asyncio.run(story())
    look("--path", data)
    look("--backup", backup)
    run("backup", "restore", backup, "--copy", "--cluster", f"1={at}", "--to", tmp_path / "new")
    look("--path", tmp_path / "new" / "1")
    assert "the schema is new" in inspect("rehearse", Indexed, "--path", data)
    run("inspect", "verify", "--trial", data)
