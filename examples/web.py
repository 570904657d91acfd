"""A booking service with FastAPI. Each machine has one node of the cluster, and two workers that use this node.

Start the node and the workers in the folder examples, for each ME of 1, 2 and 3:

    export ME=1 PAXOS_CLUSTER=1=127.0.0.1:27171,2=127.0.0.1:27172,3=127.0.0.1:27173
    paxos run --node-id $ME --path web-$ME --set kinds=venue=web:Venue &
    uvicorn web:app --workers 2 --port 2718$ME --timeout-graceful-shutdown 2

    curl -X PUT localhost:27181/opera
    curl -N localhost:27182/opera/tosca/events
    curl localhost:27183/opera/tosca/bookings --json '{"seat": "12A", "email": "ada@example.com"}'

Each venue is a tenant with a group of its own. A browser follows the seats of a show with server-sent events. If its connection
breaks, it continues at any worker of any machine, and misses nothing. Each booking gets an e-mail, even if its worker dies.

The same pydantic model is the body of a request, the argument of a command, and a row of a table. A stream of events never
ends by itself, so uvicorn needs the timeout for its shutdown.

With the addresses of real machines, bootstrap the cluster once, by hand: see `paxos init --help`.
"""

import asyncio
import contextlib
import os
import pathlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated

from fastapi import FastAPI, Header, Path, Request
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from pydantic import BaseModel, Field

import paxos
from paxos.recipes import Effect, Outbox, run_outbox

KEEP_ALIVE = float(os.environ.get("KEEP_ALIVE", "10"))  # seconds
node: paxos.Client  # how a worker uses the node of its machine

# -- the state of one venue


class Booking(BaseModel):
    seat: str = Field(max_length=10)
    email: str = Field(max_length=200, pattern=r"^\S+@\S+$")


@dataclass
class Booked:
    seat: str


@dataclass
class Mail:
    to: str
    text: str


class SeatTaken(Exception):
    pass


class Venue(Outbox[Mail]):
    local_queries = True
    emits = Booked
    bookings: paxos.Table[tuple[str, str], Booking]  # by show and seat

    @paxos.command(raises=SeatTaken)
    def book(self, show: str, booking: Booking) -> None:
        """The booking, its event and its e-mail are one transaction. So there are all three, or none."""
        if (show, booking.seat) in self.bookings:
            raise SeatTaken(f"the seat {booking.seat} is taken")
        self.bookings[show, booking.seat] = booking
        self.emit(f"shows/{show}/", Booked(booking.seat))
        self.add_effect(Mail(booking.email, f"You have the seat {booking.seat} for {show}."))

    @paxos.query
    def taken(self, show: str) -> list[str]:
        return [seat for _, seat in self.bookings.keys(prefix=(show,))]


# -- a worker


async def send(effect: Effect[Mail]) -> None:
    """A folder stands in for a provider of e-mail. An effect may come twice, so give the provider its id as well."""
    file = pathlib.Path("mails", f"{effect.id}.eml")
    await asyncio.to_thread(file.write_text, f"From: {effect.group}\nTo: {effect.item.to}\n\n{effect.item.text}\n")


@contextlib.asynccontextmanager
async def connected(app: FastAPI) -> AsyncIterator[None]:
    """Connects a worker to the node of its machine. All workers share the e-mails of all venues."""
    global node
    await asyncio.to_thread(os.makedirs, "mails", exist_ok=True)
    async with paxos.connect(f"unix:web-{os.environ['ME']}.sock", timeout=30) as node, asyncio.TaskGroup() as tasks:
        mailer = tasks.create_task(run_outbox(node, Venue, send))
        yield
        mailer.cancel()


app = FastAPI(lifespan=connected)
Name = Annotated[str, Path(pattern=r"^[a-z0-9-]{1,50}$")]


@app.put("/{venue}", status_code=204)
async def add_venue(venue: Name) -> None:
    await node.create_group(venue, kind="venue")


@app.post("/{venue}/{show}/bookings", status_code=204)
async def book(
    venue: Name,
    show: Name,
    booking: Booking,
    idempotency_key: Annotated[str | None, Header(min_length=1, max_length=100)] = None,
) -> None:
    """A request that is repeated with the same header Idempotency-Key gets the first answer, also at another machine."""
    await node.group(venue).execute(Venue.book(show, booking), key=idempotency_key)


@app.get("/{venue}/{show}/bookings")
async def taken(venue: Name, show: Name) -> list[str]:
    return await node.group(venue).read(Venue.taken(show))


@app.get("/{venue}/{show}/events", response_class=EventSourceResponse)
async def follow(
    venue: Name, show: Name, last_event_id: Annotated[str | None, Header()] = None
) -> AsyncIterator[ServerSentEvent]:
    """Sends the seats that are taken, and then each booking. A browser that connects again sends the last id by itself."""
    group, cursor = node.group(venue), last_event_id
    while True:
        try:
            if cursor is None:
                seats, cursor = await group.read(Venue.taken(show), with_cursor=True)
                yield ServerSentEvent(event="taken", data=seats, id=cursor)
            async with group.events(f"shows/{show}/", after=cursor) as events:
                while True:
                    if event := await events.get(KEEP_ALIVE):
                        yield ServerSentEvent(event="booked", data=event.value, id=event.cursor)
                    else:  # this id keeps up with the other shows, so it does not become too old
                        yield ServerSentEvent(id=events.cursor)
        except paxos.EventsLost, paxos.ConfigError:  # the id is too old, or garbled
            cursor = None
        except paxos.Refused as error:  # such as a node that is cut off; the browser connects again
            yield ServerSentEvent(event="failed", data=str(error))
            return


STATUS: dict[type, int] = {SeatTaken: 409, paxos.UnknownGroup: 404, paxos.KeyReused: 422, paxos.ResultNotKept: 410}


@app.exception_handler(SeatTaken)
@app.exception_handler(paxos.Refused)
@app.exception_handler(paxos.OutcomeUnknown)
@app.exception_handler(paxos.ResultNotKept)
async def failed(request: Request, error: Exception) -> JSONResponse:
    """After the status 503, the caller repeats its request with the same key."""
    return JSONResponse({"error": str(error)}, STATUS.get(type(error), 503))
