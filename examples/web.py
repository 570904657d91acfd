"""A poll on the web, with FastAPI. Each machine has one node of the cluster, and two workers that use this node.

    ME=1 python examples/web.py      in three terminals: 1, 2 and 3

    curl localhost:27181/votes --json '{"choice": "tea", "comment": "with milk"}'
    curl localhost:27182/votes

The first process of a machine opens the node. The workers are processes of their own, and connect to this node. The same
pydantic models are the bodies of the requests, the arguments and results of the commands, and the state.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

import uvicorn
from fastapi import FastAPI, Header, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

import paxos

CLUSTER = {1: "127.0.0.1:27171", 2: "127.0.0.1:27172", 3: "127.0.0.1:27173"}
node: paxos.Client  # how a worker uses the node of its machine


class Vote(BaseModel):
    choice: str = Field(max_length=100)
    comment: str = Field("", max_length=1000)


class Choice(BaseModel):
    count: int
    last: Vote


class Poll(paxos.Replicated):
    choices: dict[str, Choice]

    def __init__(self) -> None:
        self.choices = {}

    @paxos.command
    def vote(self, vote: Vote) -> Choice:
        choice = self.choices.setdefault(vote.choice, Choice(count=0, last=vote))
        choice.count += 1
        choice.last = vote
        return choice

    @paxos.query
    def result(self) -> dict[str, Choice]:
        return self.choices


@contextlib.asynccontextmanager
async def connected(app: FastAPI) -> AsyncIterator[None]:
    """Connects a worker to the node of its machine."""
    global node
    async with paxos.connect(os.environ["PAXOS_NODE"], timeout=30) as node:
        yield


app = FastAPI(lifespan=connected)


@app.post("/votes")
async def vote(
    vote: Vote, idempotency_key: Annotated[str | None, Header(min_length=1, max_length=200)] = None
) -> Choice:
    """A request that is repeated with the same header Idempotency-Key counts once, also at another machine."""
    return await node.execute(Poll.vote(vote), key=idempotency_key)


@app.get("/votes")
async def result() -> dict[str, Choice]:
    return await node.read(Poll.result())


@app.exception_handler(paxos.Refused)
async def refused(request: Request, error: Exception) -> JSONResponse:
    """This request has counted no vote, and never will."""
    return JSONResponse({"error": str(error)}, 422 if isinstance(error, paxos.KeyReused) else 503)


def main(me: int) -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")  # also for the node
    os.environ["PAXOS_NODE"] = serve = f"unix:{Path(f'web-{me}.sock').absolute()}"
    with paxos.SyncNode.open(f"web-{me}", node_id=me, cluster=CLUSTER, state_machine=Poll, serve=serve):
        uvicorn.run("web:app", app_dir=str(Path(__file__).parent), port=27180 + me, workers=2)


if __name__ == "__main__":
    main(int(os.environ["ME"]))
