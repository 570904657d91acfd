"""One row with a Decimal, a datetime, a UUID and an enum, in each style of class, and a table for it."""

import dataclasses
import enum
import typing
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec
import pydantic

import paxos


class State(enum.Enum):
    OPEN = "open"
    PAID = "paid"


VALUES: Final = {
    "amount": 1000, "name": "twenty-four letters here", "price": Decimal("1234.56"),
    "at": datetime(2026, 1, 2, 3, 4, 5, 678, UTC), "id": UUID(int=3**80), "state": State.PAID,
}  # fmt: skip
STYLES: Final[dict[str, Any]] = {
    "dataclass": dataclasses.make_dataclass,
    "slots": lambda name, fields: dataclasses.make_dataclass(name, fields, slots=True),
    "Struct": msgspec.defstruct,
    "NamedTuple": typing.NamedTuple,
    "pydantic": lambda name, fields: pydantic.create_model(name, **{each: (hint, ...) for each, hint in fields}),
}
ROWS_PER_CALL: Final = 20  # rows


def row_class(style: str) -> Any:
    cls = STYLES[style]("Row", [(name, type(value)) for name, value in VALUES.items()])
    cls.__module__ = __name__
    return cls


def filled_store(cls: Any, rows: int) -> Any:
    is_tuple = issubclass(cls, tuple)

    class Store(paxos.Replicated):
        __annotations__ = {"rows": paxos.Table[tuple[int, int], cls]}

        @paxos.command
        def change(self: Any, keys: list[tuple[int, int]]) -> None:
            for key in keys:
                row = self.rows[key]
                if is_tuple:
                    self.rows[key] = row._replace(amount=row.amount + 1)
                else:
                    row.amount += 1

        @paxos.query
        def scan(self: Any, first: int) -> None:
            for _ in self.rows.values(prefix=(first,)):
                pass

    store: Any = Store()
    store.rows.update((divmod(number, ROWS_PER_CALL), cls(**VALUES)) for number in range(rows))
    return store
