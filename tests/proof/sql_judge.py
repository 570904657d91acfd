"""Judges a history of transactions of the database: is it strictly serializable, and do all nodes have the same bytes?

Each write adds its token to the table ``journal``. So the database itself claims an order of all writes, and each
transaction knows after how many writes it ran. The judge runs the writes again in this order, on a model. If the model
gives each transaction what it has read, and the order fits the real times, then the history is strictly serializable.
"""

from __future__ import annotations

import bisect
import itertools
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

ACCOUNTS = 12
BALANCE = 1000

ACKNOWLEDGED, NOT_COMMITTED, UNKNOWN, BROKEN = "acknowledged", "not committed", "unknown", "broken"


@dataclass
class Transaction:
    """The reads and writes of a caller. Times are those of ``time.monotonic``, which all processes share."""

    token: str
    node: int
    kind: str
    """See ``writes``. ``lone`` and ``failing`` are single statements, which read only the length of the journal."""
    began: float
    ended: float = 0.0
    outcome: str = UNKNOWN
    error: str = ""
    seen: int = -1
    """The number of writes in the journal that the transaction has read. -1: it has failed before that."""
    balances: list[int] = field(default_factory=list)
    lists: list[tuple[int, int]] = field(default_factory=list)
    """The lists that it has read, each with the checksum of its text. A write appends its token to them."""
    blob: int | None = None
    """The checksum of the large value, if the transaction has read it."""
    transfer: tuple[int, int, int] | None = None
    """From which account, to which account, and how much."""
    new_blob: int | None = None
    audit: tuple[str, int, str] | None = None
    """The result of ``integrity_check``, SQLite's schema cookie, which each VACUUM raises, and a hash of the file."""
    own: int = 0
    """The writes that its block of ``request`` has seen or made before. ``began`` is the start of that block."""

    @property
    def writes(self) -> bool:
        return self.kind not in ("stale", "read", "audit", "lease", "request", "failing")


class Model:
    """The database after some writes."""

    def __init__(self) -> None:
        self.balances = [BALANCE] * ACCOUNTS
        self.lists: dict[int, int] = defaultdict(int)
        self.blob = 0

    def write(self, one: Transaction) -> None:
        if one.transfer is not None:
            source, target, amount = one.transfer
            self.balances[source] -= amount
            self.balances[target] += amount
        for key, _ in one.lists:
            self.lists[key] = zlib.crc32(f"{one.token} ".encode(), self.lists[key])
        if one.new_blob is not None:
            self.blob = one.new_blob

    def check(self, one: Transaction) -> None:
        assert sum(one.balances) == ACCOUNTS * BALANCE, f"the sum has changed: {one}"
        assert one.balances == self.balances, f"wrong balances, not {self.balances}: {one}"
        assert all(self.lists[key] == text for key, text in one.lists), f"a wrong list: {one}"
        assert one.blob in (None, self.blob), f"a wrong large value: {one}"


def judge(history: Iterable[Transaction], journal: Sequence[str]) -> None:
    """Raises AssertionError, with the first anomaly. ``journal`` has the tokens that the database has at the end."""
    by_token = {one.token: one for one in history}
    twice = [token for token, count in Counter(journal).items() if count > 1]
    assert not twice, f"committed twice: {twice}"
    place = {token: number for number, token in enumerate(journal)}
    for one in by_token.values():
        assert one.outcome != BROKEN, f"an error that no fault explains: {one}"
        assert one.token in place or not one.writes or one.outcome != ACKNOWLEDGED, f"lost: {one}"
        assert one.token not in place or one.outcome != NOT_COMMITTED, f"visible, but not committed: {one}"
    for token, number in place.items():
        assert token in by_token, f"nobody has committed {token}"
        untold = by_token[token].kind == "lone" and by_token[token].outcome == UNKNOWN
        assert untold or by_token[token].seen == number, (
            f"committed after {number} writes, which it has not read: {by_token[token]}"
        )
    # A function of `run` also sees the earlier functions of its transaction, which fail with it.
    reading = [one for one in by_token.values() if one.seen >= 0 and (one.kind != "run" or one.token in place)]
    _check_reads(reading, [by_token[token] for token in journal])
    _check_times(reading, place)
    _check_audits(reading)


def _check_reads(reading: Sequence[Transaction], committed: Sequence[Transaction]) -> None:
    """A stale read and a transaction that fails later must see a true state, too."""
    model, done = Model(), 0
    for one in sorted(reading, key=lambda one: one.seen):
        assert one.seen <= len(committed), f"it has read writes that are gone: {one}"
        for write in committed[done : one.seen]:
            model.write(write)
        done = one.seen
        if one.kind not in ("lone", "failing"):
            model.check(one)


def _check_times(reading: Sequence[Transaction], place: dict[str, int]) -> None:
    """A transaction sees all that was written or read by those that had ended when it began."""
    ended = sorted((one.ended, one.seen + (one.token in place)) for one in reading if one.outcome == ACKNOWLEDGED)
    known = [0, *itertools.accumulate((count for _, count in ended), max)]
    for one in reading:
        assert one.seen >= one.own, f"it has missed writes of its own block: {one}"
        least = known[bisect.bisect_left(ended, (one.began,))]
        assert one.seen >= least or one.kind == "stale", f"it has missed some of {least} earlier writes: {one}"


def _check_audits(reading: Sequence[Transaction]) -> None:
    first: dict[tuple[int, int], Transaction] = {}
    for one in reading:
        if one.audit is not None:
            assert one.audit[0] == "ok", f"integrity_check has failed: {one}"
            other = first.setdefault((one.seen, one.audit[1]), one)
            assert one.audit == other.audit, f"different bytes: {one} and {other}"
