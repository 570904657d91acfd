"""Shared by the cases of this folder: the class of the README, a node in a process of its own, and the command line."""

import contextlib
import json
import logging
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

import hiredis

import paxos
import paxos.sql

HERE = Path(__file__).resolve().parent
PAXOS = [sys.executable, "-m", "paxos"]
ENV = {**os.environ, "PYTHONPATH": str(HERE)}


def nested(options):
    """Moves plain keys into tuning= and access=."""
    import dataclasses
    import paxos

    options = dict(options)
    tuning = {each.name: options.pop(each.name) for each in dataclasses.fields(paxos.Tuning) if each.name in options}
    if "acl_file" in options:
        options["access"] = paxos.Access(acl_file=options.pop("acl_file"))
    return options | {"tuning": paxos.Tuning(**tuning)}


class Seats(paxos.Replicated):
    owners: dict[str, str]

    def __init__(self) -> None:
        self.owners = {}

    @paxos.command
    def book(self, seat: str, name: str) -> str:
        return self.owners.setdefault(seat, name)

    @paxos.command
    def release(self, seat: str) -> str:
        return self.owners.pop(seat)  # the usual slip: KeyError is not declared

    @paxos.command
    def clear(self) -> None:
        self.owners.clear()

    @paxos.query
    def count(self) -> int:
        return len(self.owners)


def node_main() -> None:
    """Runs one node until SIGTERM. The options come as JSON."""
    options = json.loads(sys.argv[1])
    if files := options.pop("files", 0):
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    logging.basicConfig(level="INFO", format="%(levelname)s %(message)s")
    options["cluster"] = {int(id_): address for id_, address in options["cluster"].items()}
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    kinds = {"sql": paxos.sql.Database, "seats": Seats}
    with paxos.SyncNode.open(options.pop("data"), state_machine=Seats, kinds=kinds, **nested(options)):
        signal.sigwait([signal.SIGTERM])


_given: set[int] = set()


def address() -> str:
    """Returns a loopback address with a free port."""
    for port in [*range(23000 + os.getpid() * 37 % 450, 23500), *range(23000, 23500)]:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if port not in _given:
                _given.add(port)
                return f"127.0.0.1:{port}"
    raise RuntimeError("no free port")


def until(check, seconds: float = 20):
    """Returns the first true result of check, or None. Exceptions count as false."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with contextlib.suppress(Exception):
            if result := check():
                return result
        time.sleep(0.2)
    return None


def need(value, what: str):
    if not value:
        raise RuntimeError(what)
    return value


class Raw:
    """A connection to the port serve= that sends calls as they are; see docs/reference/client-protocol.md."""

    def __init__(self, tcp: str, user: str) -> None:
        self.socket, self.reader = socket.create_connection(tuple(tcp.split(":")), timeout=30), hiredis.Reader()
        need(self.ask([(b"AUTH", user, user)]) == [b"OK"], "no login")

    def ask(self, commands) -> list:
        """Sends commands, and returns as many replies."""
        self.socket.sendall(b"".join(hiredis.pack_command(tuple(words)) for words in commands))
        replies = []
        while len(replies) < len(commands):
            if (reply := self.reader.gets()) is not False:
                replies.append(reply)
            elif data := self.socket.recv(1 << 20):
                self.reader.feed(data)
            else:
                raise ConnectionError("closed by the node")
        return replies


class Site:
    """A temporary folder with nodes. Each node has Seats as its first group, and the kinds sql and seats."""

    def __init__(self) -> None:
        self.dir = Path(tempfile.mkdtemp(prefix="ops-"))
        self.cluster = {id_: address() for id_ in (1, 2, 3)}
        self.processes: dict[object, subprocess.Popen] = {}

    def at(self, id_) -> str:
        return f"unix:{self.dir}/{id_}.sock"

    def spawn(self, name, words, **more) -> subprocess.Popen:
        with open(self.dir / f"{name}.log", "w") as log:
            process = subprocess.Popen(words, stdout=log, stderr=log, env=ENV, cwd=self.dir, **more)
        self.processes[name] = process
        return process

    def start(self, id_: int, name=None, prefix=(), **options) -> subprocess.Popen:
        name = name or id_
        given = {"data": f"{self.dir}/data{name}", "node_id": id_, "cluster": self.cluster, "serve": self.at(name)}
        words = [sys.executable, "-c", "import common; common.node_main()", json.dumps(given | options, default=str)]
        return self.spawn(name, [*prefix, *words])

    def start_all(self, ids=(1, 2, 3), **options) -> None:
        for id_ in ids:
            self.start(id_, **options)
        need(until(lambda: self.status(ids[0])["health"] == "healthy", 40), "the cluster did not start")

    def stop(self, *names, how=signal.SIGTERM) -> None:
        for name in names:
            self.processes[name].send_signal(how)
        for name in names:
            process = self.processes.pop(name)
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def wipe(self, *names) -> None:
        self.stop(*names, how=signal.SIGKILL)
        for name in names:
            shutil.rmtree(self.dir / f"data{name}")

    def log(self, name) -> str:
        return (self.dir / f"{name}.log").read_text()

    def cli(self, *words, timeout: float = 40, prefix=(), **more) -> subprocess.CompletedProcess:
        """Runs the command paxos. The attribute text has stdout and stderr."""
        done = subprocess.run(
            [*prefix, *PAXOS, *map(str, words)], capture_output=True, text=True, env=ENV, cwd=self.dir, timeout=timeout,
            **{"stdin": subprocess.DEVNULL} | more,
        )
        done.text = done.stdout + done.stderr
        return done

    def status(self, name) -> dict:
        return json.loads(self.cli("status", "--json", "--at", self.at(name)).stdout)

    def client(self, name):
        return paxos.connect_sync(self.at(name))

    def memory(self, name) -> int:
        """Returns the resident memory of a node in MiB."""
        lines = Path(f"/proc/{self.processes[name].pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS")) // 1024


def run(case) -> None:
    """Runs case(site), which returns what is wrong, or nothing."""
    site = Site()
    try:
        wrong, status = case(site), 1
    except Exception as error:
        traceback.print_exc()
        wrong, status = f"the case could not run: {error!r}", 2
    finally:
        site.stop(*list(site.processes), how=signal.SIGKILL)
        shutil.rmtree(site.dir, ignore_errors=True)
    print(wrong or "ok", flush=True)
    os._exit(status if wrong else 0)
