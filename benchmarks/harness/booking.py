"""The booking of the README behind FastAPI, with a node or with PostgreSQL.

``python -m harness.booking FOLDER`` uses the server that has its socket in FOLDER. It prints its port, and ends with stdin.
"""

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable

import uvicorn
import uvloop
from fastapi import FastAPI

import paxos

#: One prepared statement in autocommit, so a booking takes one round trip to the server.
BOOK = "INSERT INTO seats VALUES ($1, $2) ON CONFLICT (seat) DO UPDATE SET name = seats.name RETURNING name"
CONNECTIONS = 32

_servers: list[asyncio.Task[None]] = []


class Seats(paxos.Replicated):
    owners: paxos.Table[str, str]

    @paxos.command
    def book(self, seat: str, name: str) -> str:
        return self.owners.setdefault(seat, name)


def serve(book: Callable[[str, str], Awaitable[str]]) -> int:
    """Starts a web server, and returns its port."""
    app = FastAPI()

    @app.put("/seats/{seat}/{name}")
    async def put(seat: str, name: str) -> str:
        return await book(seat, name)

    listener = socket.create_server(("127.0.0.1", 0))
    server = uvicorn.Server(uvicorn.Config(app, http="httptools", access_log=False, log_level="error", lifespan="off"))
    _servers.append(asyncio.create_task(server.serve([listener])))
    return listener.getsockname()[1]


def with_node(node: paxos.Node) -> int:
    return serve(lambda seat, name: node.execute(Seats.book(seat, name)))


async def with_postgresql(sockets: str) -> None:
    import asyncpg  # only `make peers` installs it, and a test reads the class of this module

    async def no_reset(connection: asyncpg.Connection) -> None:
        """The default would cost each booking a second round trip."""

    pool = await asyncpg.create_pool(
        host=sockets, port=1, user="postgres", min_size=CONNECTIONS, max_size=CONNECTIONS, reset=no_reset
    )
    await pool.execute("CREATE TABLE seats (seat text PRIMARY KEY, name text NOT NULL)")
    while await pool.fetchval("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'") < 2:
        await asyncio.sleep(0.05)
    print(serve(lambda seat, name: pool.fetchval(BOOK, seat, name)), flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    uvloop.run(with_postgresql(sys.argv[1]))
