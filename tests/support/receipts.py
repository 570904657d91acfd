"""Customers that buy seats all the time, and keep a receipt for each acknowledged write."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from process_cluster import wait_until

PAUSE_SECONDS = 0.25  # seconds between two writes of a customer

#: The keys that a state has, with their seats.
Sold = Sequence[tuple[str, int]]


class Receipt(NamedTuple):
    key: str
    seat: int
    time: float


def check(receipts: Sequence[Receipt], sold: Sold) -> None:
    """Each acknowledged write must be there once, with the result that its caller got."""
    twice = [key for key, times in Counter(key for key, _ in sold).items() if times > 1]
    assert not twice, f"applied twice: {twice}"
    seats = dict(sold)
    lost = [each.key for each in receipts if each.key not in seats]
    assert not lost, f"lost: {lost}"
    changed = [each.key for each in receipts if seats[each.key] != each.seat]
    assert not changed, f"changed: {changed}"


def without_lost_end(receipts: Sequence[Receipt], sold: Sold, since: float) -> list[Receipt]:
    """The receipts that hold after a restore. It may lose the last writes, but none from before ``since``."""
    kept, seats = list(receipts), dict(sold)
    while kept and kept[-1].time >= since and kept[-1].key not in seats:
        kept.pop()
    return kept


class Customer:
    """Writes on a thread. ``buy`` takes a key, and returns the seat, or None if the customer should try again."""

    def __init__(self, name: str, buy: Callable[[str], int | None]) -> None:
        self.name = name
        self.receipts: list[Receipt] = []
        self._buy = buy
        self._number = 0
        self._leaving = threading.Event()

    def start(self) -> None:
        self._leaving.clear()
        self._thread = ThreadPoolExecutor(1)
        self._buying = self._thread.submit(self._run)

    def _run(self) -> None:
        while not self._leaving.wait(PAUSE_SECONDS):
            key = f"{self.name}-{self._number}"
            if (seat := self._buy(key)) is not None:
                self.receipts.append(Receipt(key, seat, time.monotonic()))
                self._number += 1

    def wait_for(self, count: int) -> None:
        """Waits until the customer has so many receipts."""
        wait_until(lambda: len(self.receipts) >= count or self._buying.done(), f"{self.name} is served")
        if self._buying.done():
            self._buying.result()

    def stop(self) -> None:
        self._leaving.set()
        self._thread.shutdown()
        self._buying.result()
