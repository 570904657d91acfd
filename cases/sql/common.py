"""What the cases share: three processes of `paxos sql node`, and a verdict."""

import contextlib
import os
import random
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

import paxos
import paxos.sql

PAXOS = [sys.executable, "-m", "paxos"]
CONTROL = "control" in sys.argv[1:]  # the same steps without the fault


def free_ports(count):
    found = []
    for port in random.sample(range(22000, 22500), 500):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            found.append(port)
        if len(found) == count:
            return found
    raise RuntimeError("no free ports")


def until(check, seconds, pause=0.2):
    """Returns the first true result of `check`, or None. Errors of the database count as false."""
    end = time.monotonic() + seconds
    while True:
        with contextlib.suppress(sqlite3.Error, paxos.PaxosError, OSError):
            if result := check():
                return result
        if time.monotonic() > end:
            return None
        time.sleep(pause)


class Cluster:
    def __init__(self, databases=("shop",), options=(), count=3):
        self.root = Path(tempfile.mkdtemp(prefix="sql"))
        self.ids, self.databases, self.options = list(range(1, count + 1)), databases, options
        self.members = ",".join(f"{n}=127.0.0.1:{port}" for n, port in zip(self.ids, free_ports(count)))
        self.nodes, self.children, self.mounts = {}, [], []

    def at(self, n):
        return f"unix:{self.root}/{n}.sock"

    def data(self, n):
        return self.root / "data" / str(n)

    def start(self, *ids, extra=()):
        for n in ids or self.ids:
            words = ["run", "--node-id", str(n), "--cluster", self.members, "--path", self.data(n), f"--set=serve={self.at(n)}"]
            words += ["--set=databases=" + ",".join(self.databases)]
            words += [word for option in ("election_timeout=1.5", *self.options) for word in ("--set", option)]
            with open(self.root / f"{n}.log", "a") as log:
                self.nodes[n] = subprocess.Popen([*PAXOS, *words, *extra], stdout=log, stderr=log)
        return self

    def ready(self, *ids, seconds=40):
        for n in ids or self.ids:
            for name in self.databases:
                if not until(lambda: self.ask(n, "select 1, count(*) from sqlite_master", name), seconds):
                    raise RuntimeError(f"node {n} is not ready: {self.log(n)[-600:]}")
        return self

    def stop(self, n, how=signal.SIGTERM):
        self.nodes[n].send_signal(how)
        self.nodes[n].wait(30)

    def connect(self, n, name="shop", **keywords):
        return paxos.sql.connect(self.at(n), name, **{"isolation_level": None, **keywords})

    def ask(self, n, statement, name="shop", **keywords):
        with contextlib.closing(self.connect(n, name, **keywords)) as db:
            return db.execute(statement).fetchall()

    def outcome(self, n, statement, name="shop", **keywords):
        """The rows, or the text of the error."""
        try:
            return self.ask(n, statement, name, **keywords)
        except sqlite3.Error as error:
            return f"{type(error).__name__}: {error}".replace(str(self.root), "")

    def tool(self, *words, timeout=60):
        return subprocess.run([*PAXOS, *map(str, words)], capture_output=True, text=True, timeout=timeout)

    def child(self, code, *words):
        """Runs Python code in another process, with pipes for its input and output."""
        command = [sys.executable, "-c", "import os, sys, time, sqlite3, paxos.sql\n" + code, *map(str, words)]
        self.children.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        return self.children[-1]

    def alarms(self, n):
        with paxos.connect_sync(self.at(n)) as client:
            return dict(client.status().alarms)

    def log(self, n):
        return (self.root / f"{n}.log").read_text()

    def state_files(self, n):
        """All files of a node but its log, its checkpoints and what it has set aside."""
        other = {"log", "checkpoints", "set-aside", "quarantine", "LOCK"}
        return [p for p in self.data(n).rglob("*") if p.is_file() and p.relative_to(self.data(n)).parts[0] not in other]

    def small_disks(self, megabytes):
        for n in self.ids:
            self.data(n).mkdir(parents=True)
            if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={megabytes}m,mode=700", "tmpfs", self.data(n)]).returncode:
                raise RuntimeError("this case must be able to mount a tmpfs")
            self.mounts.append(self.data(n))
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in [*self.children, *self.nodes.values()]:
            process.kill()
            process.wait()
        if os.environ.get("SHOW_LOGS"):
            for n in self.nodes:
                print(f"--- node {n}\n{self.log(n)[-5000:]}")
        for mount in self.mounts:
            subprocess.run(["umount", "-l", mount])
        shutil.rmtree(self.root, ignore_errors=True)


def megabytes(paths):
    """The room that files take on the disk."""
    total = 0
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return round(total / 2**20, 1)


def with_a_stale_block(cluster):
    """Node 3 loses one write of 4 KiB. Account 1 had 'balance-0100', and an acknowledged commit has made it 'balance-0900'."""
    with contextlib.closing(cluster.connect(1)) as db:
        db.executescript("""create table report (balance); create table before as select zeroblob(100000);
            create table account (id integer primary key, balance text, note); create table after as select zeroblob(100000)""")
        db.execute("insert into account values (1, 'balance-0100', ?)", ["x" * 3900])
    cluster.ask(3, "select * from account")
    cluster.stop(3)
    old = {path: path.read_bytes() for path in cluster.state_files(3)}
    cluster.start(3).ready(3)
    cluster.ask(1, "update account set balance = 'balance-0900'")
    for number in range(5):  # later commits, which the node does not lose
        cluster.ask(1, f"create table later{number} (x)")
    cluster.ask(3, "select * from account")
    cluster.stop(3)
    lost = 0
    for path in old.keys() & cluster.state_files(3):
        new = path.read_bytes()
        for at in range(0, min(len(new), len(old[path])), 4096):
            if b"balance-0900" in new[at : at + 4096]:
                lost += 1
                with open(path, "r+b") as file:
                    file.seek(at)
                    file.write((new if CONTROL else old[path])[at : at + 4096])
    if not lost:
        raise RuntimeError("found no block with the changed row")
    print(f"blocks of 4 KiB that are set back at node 3: {0 if CONTROL else lost}")
    cluster.start(3)
    until(lambda: cluster.ask(3, "select count(*) from report"), 20)


def run(case):
    """`case` returns what was wrong: a list of texts."""
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("the case took too long"))
    signal.alarm(int(os.environ.get("LIMIT", 88)))
    try:
        wrong = case()
    except BaseException:
        traceback.print_exc()
        print("the case could not run", flush=True)
        os._exit(2)
    print("WRONG: " + "; ".join(wrong) if wrong else "right", flush=True)
    os._exit(1 if wrong else 0)
