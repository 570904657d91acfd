"""A guest book as a plain WSGI app, for gunicorn with several processes and threads.

Each machine runs a node and a web server. Start both in the folder examples, for each ME of 1, 2 and 3:

    export ME=1 PAXOS_CLUSTER=1=127.0.0.1:27174,2=127.0.0.1:27175,3=127.0.0.1:27176
    paxos run --node-id $ME --path wsgi-$ME --app wsgi:GuestBook &
    gunicorn --workers 2 --threads 8 --bind 127.0.0.1:2719$ME 'wsgi:make_app()'

    curl -d "Ada was here" localhost:27191
    curl localhost:27192

The node has a process of its own. In the first process of gunicorn, it would keep the old rules after a SIGHUP.
After a change of GuestBook, restart the nodes one by one. Then send SIGHUP to gunicorn.

With the addresses of real machines, bootstrap the cluster once, by hand: see `paxos init --help`.
"""

import functools
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

import paxos

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


class GuestBook(paxos.Replicated):
    lines: paxos.Table[int, str]

    @paxos.command
    def sign(self, line: str) -> int:
        self.lines[len(self.lines)] = line
        return len(self.lines)

    @paxos.query
    def read_all(self) -> list[str]:
        return list(self.lines.values())


def app(client: paxos.SyncClient, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    try:
        if environ["REQUEST_METHOD"] == "POST":
            line = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0)).decode(errors="replace")
            key = environ.get("HTTP_IDEMPOTENCY_KEY")  # with this header, a repeated request signs only once
            answer = f"You are guest {client.execute(GuestBook.sign(line), key=key)}"
        else:
            answer = "\n".join(client.read(GuestBook.read_all()))
    except paxos.Refused as error:
        start_response("503 Service Unavailable", [("Content-Type", "text/plain; charset=utf-8")])
        return [f"Please try again: {error}\n".encode()]
    start_response("200 OK", [("Content-Type", "text/plain; charset=utf-8")])
    return [answer.encode(), b"\n"]


def make_app() -> WSGIApplication:
    """Connects a worker to the node of its machine. All threads of the worker share the client."""
    return functools.partial(app, paxos.connect_sync(f"unix:wsgi-{os.environ['ME']}.sock", timeout=30))
