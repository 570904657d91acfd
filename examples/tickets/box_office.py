"""The web workers of the ticket service. STORE has the addresses of the nodes."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Header, Query, Request
from fastapi.responses import FileResponse, JSONResponse
from fastapi.sse import EventSourceResponse
from opentelemetry import propagate
from show import NotYours, Show

import paxos

HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "20"))

store: paxos.Client
Guest = Annotated[str, Query(max_length=100)]
Key = Annotated[str | None, Header(max_length=100)]


def present_trace() -> dict[str, str]:
    propagate.inject(context := dict[str, str]())
    return context


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    global store
    async with paxos.connect(os.environ["STORE"].split(","), context=present_trace, timeout=30) as store:
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/shows/{name}")
async def add_show(name: str, seats: Annotated[int, Query(le=1000)], euros: int) -> None:
    show = await store.create_group(name, kind="show")
    await show.execute(Show.add_seats(seats, euros))


@app.get("/shows/{name}/")
async def page(name: str) -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.get("/shows/{name}/live", response_class=EventSourceResponse)
async def live(name: str) -> AsyncIterator[dict[int, str]]:
    async for seat_map in store.group(name).watch(Show.seat_map()):
        yield seat_map


@app.post("/shows/{name}/hold/{number}")
async def hold(name: str, number: int, guest: Guest, idempotency_key: Key = None) -> None:
    await store.group(name).execute(Show.hold(number, guest, HOLD_SECONDS), key=idempotency_key)


@app.post("/shows/{name}/buy/{number}")
async def buy(name: str, number: int, guest: Guest, idempotency_key: Key = None) -> dict[str, int]:
    return {"cents": await store.group(name).execute(Show.buy(number, guest), key=idempotency_key)}


STATUS = {
    NotYours: 409,
    KeyError: 404,
    paxos.UnknownGroup: 404,
    paxos.ConfigError: 422,
    paxos.KeyReused: 422,
    paxos.ResultNotKept: 410,
}


@app.exception_handler(NotYours)
@app.exception_handler(KeyError)
@app.exception_handler(paxos.PaxosError)
async def failed(request: Request, error: Exception) -> JSONResponse:
    if status := STATUS.get(type(error)):
        return JSONResponse({"detail": str(error)}, status)
    if not isinstance(error, paxos.Refused | paxos.OutcomeUnknown):
        raise error  # a retry would not help, so the status is 500
    return JSONResponse({"detail": "try again, with the same Idempotency-Key"}, 503)
