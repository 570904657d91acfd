"""The seats of one show. Each show is a group of its own. README.md says how to run the service, and how to deploy a release."""

from collections.abc import Iterator
from dataclasses import dataclass

from opentelemetry import propagate, trace

import paxos

tracer = trace.get_tracer("tickets")


@dataclass
class Seat:
    euros: int
    guest: str | None = None
    held_until: float | None = None  # a seat with a guest and without this deadline is sold


class NotYours(Exception):
    pass


class Show(paxos.Replicated):
    local_queries = True
    seats: paxos.Table[int, Seat]
    hold_ends = paxos.Expiry("seats", "held_until", then="release")

    @paxos.around
    def traced(self, name: str, context: dict[str, str]) -> Iterator[None]:
        with tracer.start_as_current_span(name, propagate.extract(context)):
            yield

    @paxos.command
    def add_seats(self, count: int, euros: int) -> None:
        for number in range(1, count + 1):
            self.seats.setdefault(number, Seat(euros))

    @paxos.command(raises=(KeyError, NotYours))
    def hold(self, number: int, guest: str, seconds: float) -> None:
        seat = self.seats[number]
        if seat.guest is not None:
            raise NotYours(f"seat {number} is taken")
        seat.guest, seat.held_until = guest, self.paxos.steady + seconds

    def release(self, number: int, seat: Seat) -> None:
        seat.guest = None

    @paxos.command(raises=(KeyError, NotYours))
    def buy(self, number: int, guest: str) -> int:
        """Returns the price in cents."""
        seat = self.seats[number]
        if seat.guest != guest or seat.held_until is None:
            raise NotYours(f"you do not hold seat {number}")
        seat.held_until = None
        return 100 * seat.euros

    @paxos.query
    def seat_map(self) -> dict[int, str]:
        return {
            number: "free" if seat.guest is None else "sold" if seat.held_until is None else "held"
            for number, seat in self.seats.items()
        }
