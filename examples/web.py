"""A poll on the web, with FastAPI. Each machine has one node of the cluster, and two workers that use this node.

    ME=1 python examples/web.py      in three terminals: 1, 2 and 3

    curl -X POST localhost:27181/votes/tea
    curl localhost:27182/votes

The first process of a machine opens the node. The workers are processes of their own, and connect to this node.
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

import paxos

CLUSTER = {1: "127.0.0.1:27171", 2: "127.0.0.1:27172", 3: "127.0.0.1:27173"}
node: paxos.Client  # how a worker uses the node of its machine


class Poll(paxos.Replicated):
    votes: dict[str, int]

    def __init__(self) -> None:
        self.votes = {}

    @paxos.command
    def vote(self, choice: str) -> int:
        self.votes[choice] = self.votes.get(choice, 0) + 1
        return self.votes[choice]

    @paxos.query
    def result(self) -> dict[str, int]:
        return self.votes


@contextlib.asynccontextmanager
async def connected(app: FastAPI) -> AsyncIterator[None]:
    """Connects a worker to the node of its machine."""
    global node
    async with paxos.connect(os.environ["PAXOS_NODE"], timeout=30) as node:
        yield


app = FastAPI(lifespan=connected)


@app.post("/votes/{choice}")
async def vote(choice: str, idempotency_key: Annotated[str | None, Header(min_length=1, max_length=200)] = None) -> int:
    """A request that is repeated with the same header Idempotency-Key counts once, also at another machine."""
    return await node.execute(Poll.vote(choice), key=idempotency_key)


@app.get("/votes")
async def result() -> dict[str, int]:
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
