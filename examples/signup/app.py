"""A sign-up and a periodic job. Start it with `STORE=data uvicorn app:app --reload`."""

import asyncio
import hashlib
import logging
import os
import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from typing import Annotated

from accounts import Accounts, EmailTaken
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from fastapi import FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field
from starlette.types import ASGIApp, Receive, Scope, Send

import paxos
from paxos.recipes import Lock

store: paxos.Group  # a node or a client


def open_store(where: str) -> AbstractAsyncContextManager[paxos.Group]:
    """Connects to the addresses of a cluster, or opens a lone node in a folder."""
    if ":" in where:
        password, tls_ca = os.environ.get("PAXOS_PASSWORD"), os.environ.get("PAXOS_TLS_CA")
        return paxos.connect(where.split(","), password=password, tls_ca=tls_ca, timeout=30)
    with socket.create_server(("127.0.0.1", 0)) as free:  # with any free port, tests can run beside the server
        cluster = {1: f"127.0.0.1:{free.getsockname()[1]}"}
    return paxos.Node.open(where, node_id=1, cluster=cluster, state_machine=Accounts, serve=f"unix:{where}.sock")


async def report() -> None:
    count = await store.read(Accounts.joined_since(datetime.now(UTC) - timedelta(days=1)))
    print(f"worker {os.getpid()}: sign-ups in the last day: {count}", flush=True)


async def run_jobs() -> None:
    """All workers wait for one lock. Its holder runs the scheduler."""
    while True:
        try:
            async with Lock.on(store, "scheduler"):
                scheduler = AsyncIOScheduler(timezone=UTC)
                scheduler.add_job(report, "cron", second="*/10", misfire_grace_time=None)
                scheduler.start()
                try:
                    await asyncio.Event().wait()  # until the worker stops, or loses the lock
                finally:
                    scheduler.shutdown()
        except paxos.PaxosError as error:
            logging.warning("this worker runs no jobs for now: %s", error)
            await asyncio.sleep(1)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    global store
    async with open_store(os.environ["STORE"]) as store, asyncio.TaskGroup() as tasks:
        jobs = tasks.create_task(run_jobs())
        yield
        jobs.cancel()


def share_reads(app: ASGIApp) -> ASGIApp:
    """A middleware: the reads of one request ask the leader only once."""

    async def handle(scope: Scope, receive: Receive, send: Send) -> None:
        with paxos.request() if scope["type"] == "http" else nullcontext():
            await app(scope, receive, send)

    return handle


app = FastAPI(lifespan=lifespan)
app.add_middleware(share_reads)


class Login(BaseModel):
    email: str = Field(max_length=100, pattern=r"^\S+@\S+$")
    password: str = Field(min_length=8, max_length=200)


async def hash_password(password: str, salt: bytes) -> bytes:
    return await asyncio.to_thread(hashlib.scrypt, password.encode(), salt=salt, n=2**14, r=8, p=5)


@app.post("/users", status_code=201)
async def sign_up(login: Login, idempotency_key: Annotated[str, Header(max_length=100)] = "") -> dict[str, datetime]:
    key = f"sign-up {login.email} {idempotency_key or secrets.token_hex()}"
    salt = hashlib.sha256(key.encode()).digest()  # a retry must have the same salt
    password_hash = await hash_password(login.password, salt)
    return {"joined": await store.execute(Accounts.sign_up(login.email, salt, password_hash), key=key)}


@app.post("/login")
async def log_in(login: Login) -> dict[str, datetime]:
    user = await store.read(Accounts.user(login.email))
    if user is None or not secrets.compare_digest(user.password_hash, await hash_password(login.password, user.salt)):
        raise HTTPException(401, "the e-mail address or the password is wrong")
    return {"joined": user.joined}


@app.exception_handler(EmailTaken)
@app.exception_handler(paxos.Refused)
@app.exception_handler(paxos.OutcomeUnknown)
@app.exception_handler(paxos.ResultNotKept)
async def failed(request: Request, error: Exception) -> JSONResponse:
    if isinstance(error, EmailTaken):
        return JSONResponse({"detail": str(error)}, 409)
    if isinstance(error, paxos.KeyReused):
        return JSONResponse({"detail": "this Idempotency-Key belongs to another request"}, 422)
    if isinstance(error, paxos.ResultNotKept):
        return JSONResponse({"detail": "this request has run, but its answer is gone. Try to log in"}, 410)
    logging.warning("%s has failed: %s", request.url.path, error)
    return JSONResponse({"detail": "try again, with the same Idempotency-Key"}, 503)
