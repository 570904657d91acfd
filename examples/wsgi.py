"""A guest book as a plain WSGI app, for gunicorn with several processes and threads.

    cd examples
    ME=1 gunicorn -c python:wsgi wsgi:app      in three terminals: 1, 2 and 3

    curl -d "Ada was here" localhost:27191
    curl localhost:27192

This file is also the configuration of gunicorn. The first process of gunicorn opens the node, and its workers connect to it.

Behind a load balancer, also set METRICS=HOST:PORT and STOP_DELAY=10, and let the balancer poll /readyz at that address.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import paxos
from paxos.metrics import announce_stop

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIEnvironment

ME = int(os.environ.get("ME", 1))
# With the addresses of real machines, bootstrap the cluster once, by hand: see `paxos init --help`.
CLUSTER = {1: "127.0.0.1:27174", 2: "127.0.0.1:27175", 3: "127.0.0.1:27176"}
SERVE = f"unix:{os.getcwd()}/wsgi-{ME}.sock"
node: paxos.SyncNode  # in the first process
client: paxos.SyncClient  # in each worker


class GuestBook(paxos.Replicated):
    lines: paxos.Table[int, str]

    @paxos.command
    def sign(self, line: str) -> int:
        self.lines[len(self.lines)] = line
        return len(self.lines)

    @paxos.query
    def read_all(self) -> list[str]:
        return list(self.lines.values())


def app(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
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


# -- the configuration of gunicorn

bind = f"127.0.0.1:{27190 + ME}"
workers = 2
threads = 8


def on_starting(server: object) -> None:
    """Opens the node in the first process."""
    global node
    node = paxos.SyncNode.open(
        f"wsgi-{ME}", node_id=ME, cluster=CLUSTER, state_machine=GuestBook, serve=SERVE,
        metrics=os.environ.get("METRICS"), stop_delay=float(os.environ.get("STOP_DELAY", 0)),
    )  # fmt: skip


def when_ready(server: object) -> None:
    """Passes SIGTERM on to gunicorn only after the delay. Meanwhile /readyz fails, and the workers serve as before."""
    stop_gunicorn: Any = signal.getsignal(signal.SIGTERM)

    def on_signal(number: int, frame: object) -> None:
        timer = threading.Timer(announce_stop(node), stop_gunicorn, (number, None))
        timer.daemon = True
        timer.start()

    signal.signal(signal.SIGTERM, on_signal)


def post_worker_init(worker: object) -> None:
    """Connects a worker. All of its threads share the client."""
    global client
    client = paxos.connect_sync(SERVE, timeout=30)


def on_exit(server: object) -> None:
    node.close()
