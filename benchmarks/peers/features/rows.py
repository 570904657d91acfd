"""The rows of all systems. A row follows from its number, so each system gets the same ones."""

import enum
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

CUSTOMERS = 4999
#: Writes take their values from a list that is made beforehand. The length is a prime, so a row rarely gets its own value again.
POOL_ROWS = 211
#: Multiplying by this prime visits all keys of a table, out of order.
STRIDE_FACTOR = 104_729
WORDS = ("tea", "rice", "Zürich", "parcel", "gift,", "the", "fragile", '"urgent"', "door", "and", "tomorrow", "café")


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"
    SENT = "sent"


@dataclass
class Order:
    customer: str
    total: Decimal
    placed: datetime
    token: UUID
    status: Status
    quantity: int
    note: str | None = None


@dataclass
class Line:
    article: str
    price: Decimal
    count: int


@dataclass
class Cart:
    placed: datetime
    quantity: int
    lines: list[Line]


@dataclass
class Letter:
    quantity: int
    text: str


@dataclass
class Member:
    email: str
    joined: datetime
    balance: Decimal
    points: int = 0


@dataclass
class Notice:
    to: str
    number: int


def customer(number: int) -> str:
    return f"customer {number % CUSTOMERS}"


def email(number: int) -> str:
    return f"member.{number}@example.org"


def order(number: int) -> Order:
    noise = pow(0x9E3779B97F4A7C15, 3) * (number + 1) % 2**128
    placed = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(milliseconds=noise % 30_000_000_000)
    note = None if number % 4 else f"{WORDS[noise % 11]} {WORDS[noise % 7]} {WORDS[noise % 5]}"
    total, status = Decimal(noise % 99_989).scaleb(-2), (Status.OPEN, Status.PAID, Status.SENT)[number % 3]
    return Order(customer(number), total, placed, UUID(int=noise), status, noise % 13, note)


def cart(number: int) -> Cart:
    lines = [Line(f"article {number + at}", order(number + at).total, at) for at in range(10)]
    return Cart(order(number).placed, number, lines)


def letter(number: int) -> Letter:
    return Letter(number, " ".join(random.Random(number).choices(WORDS, k=2000))[:10_000])


def member(number: int) -> Member:
    return Member(email(number), order(number).placed, order(number).total)


def notice(number: int) -> Notice:
    return Notice(email(number), number)


def key_of(number: int, size: int) -> int:
    return number * STRIDE_FACTOR % size
