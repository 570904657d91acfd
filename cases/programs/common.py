"""What the cases share: a cluster of `paxos sql node` processes, the exit codes, and the runner of the tables of programs."""

import atexit
import contextlib
import importlib.util
import os
import shlex
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
TOP = Path(tempfile.mkdtemp(prefix="apps-"))
TOP.chmod(0o755)
_nodes, _pid = [], os.getpid()


@atexit.register
def _clean():
    if os.getpid() == _pid:
        if "paxos.sql" in sys.modules:
            sys.modules["paxos.sql"].disconnect()
        for node in _nodes:
            node.kill()
            node.wait()
        shutil.rmtree(TOP, ignore_errors=True)


def cannot(why):
    print(f"cannot run: {why}")
    sys.exit(2)


def verdict(faults):
    """Ends the case. `faults` is a text or a list of texts; nothing means that all was right."""
    print("WRONG: " + (faults if isinstance(faults, str) else "; ".join(faults)) if faults else "right")
    sys.exit(1 if faults else 0)


def missing(modules):
    return [name for name in modules.split() if importlib.util.find_spec(name) is None]


def need(modules):
    if lacking := missing(modules):
        cannot(f"the package {', '.join(lacking)} is missing; see requirements.txt")


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def cluster(*databases, size=3, serve=None, options=(), **popen):
    """Starts nodes with these databases, and returns the addresses at which they serve."""
    import paxos.sql

    members = ",".join(f"{n}=127.0.0.1:{free_port()}" for n in range(1, size + 1))
    addresses = serve or [f"unix:{TOP}/{n}.sock" for n in range(1, size + 1)]
    for n, address in enumerate(addresses, 1):
        command = [sys.executable, "-m", "paxos", "run", "--node-id", str(n), "--cluster", members, f"--set=serve={address}"]
        command += ["--path", f"{TOP}/data{n}", *options, "--set=databases=" + ",".join(databases)]
        with open(TOP / f"node{n}.log", "w") as log:
            _nodes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=TOP, **popen))
    deadline = time.monotonic() + 45
    while not all("is ready at" in (TOP / f"node{n}.log").read_text() for n in range(1, size + 1)):
        if time.monotonic() > deadline or any(node.poll() is not None for node in _nodes):
            cannot("the nodes did not start: " + last_line((TOP / "node1.log").read_text()))
        time.sleep(0.1)
    return addresses


def rows(address, name, sql):
    import paxos.sql

    with contextlib.closing(paxos.sql.connect(address, name)) as db:
        return db.execute(sql).fetchall()


def last_line(text):
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("(Background")]
    errors = [line for line in lines if "Error" in line.split(" ")[0] or "Exception" in line.split(" ")[0]]
    return (errors or lines or [""])[-1].replace(str(TOP), "")[:230]


def python(code, *arguments, before=(), cwd=None, timeout=60):
    """Runs a script in a new process. Returns its exit code and its output. Its children do not outlive it."""
    cwd = Path(cwd or tempfile.mkdtemp(dir=TOP))
    cwd.mkdir(parents=True, exist_ok=True)
    (cwd / "job.py").write_text(textwrap.dedent(code))
    with tempfile.TemporaryFile("w+", errors="replace") as out:
        command = [*before, sys.executable, "job.py", *map(str, arguments)]
        child = subprocess.Popen(command, cwd=cwd, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True)
        try:
            status, note = child.wait(timeout), ""
        except subprocess.TimeoutExpired:
            status, note = -1, f"\nTimeoutError: no end after {timeout} s"
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.wait()
        out.seek(0)
        return status, out.read() + note


def wrapper(address, file, name):
    """The words before a command that make its `file` the database `name`. SQL_RUN has them, with {address}, {file} and {name}."""
    if not (words := os.environ.get("SQL_RUN")):
        cannot("set SQL_RUN to a wrapper, such as 'paxos sql run --at {address} {file}={name} --', or to 'proto'")
    if words == "proto":
        words = shlex.join([sys.executable, str(HERE / "proto_sql_run.py")]) + " --at {address} {file}={name} --"
    return [word.format(address=address, file=file, name=name) for word in shlex.split(words)]


# What a job of a table of programs can use to name its database. The wrapper gets the same text as a plain file.
_BOTH = """import functools, os, sqlite3, subprocess, sys
def tool(*words): return subprocess.run([sys.executable, "-m", *words], check=True, stdout=subprocess.PIPE, text=True).stdout
"""
_PLAIN = """FILE, KEYWORDS = os.path.abspath({file!r}), {{}}
URL, connect = "sqlite:///" + FILE, functools.partial(sqlite3.connect, FILE)
DJANGO = {{"ENGINE": "django.db.backends.sqlite3", "NAME": FILE}}
"""
_TODAY = """import paxos.sql
AT = {address!r}, {name!r}
FILE, KEYWORDS = paxos.sql.uri(*AT), {{"uri": True, "factory": paxos.sql.Connection}}
connect, DJANGO = functools.partial(paxos.sql.connect, *AT), paxos.sql.django_settings(*AT)
"""
_URL = "URL = paxos.sql.sqlalchemy_url(*AT).render_as_string(hide_password=False)\n"


def _try(mode, addresses, name, needs, job, query, each, file="app.db"):
    """Runs the job at node 1, then in another folder at node 2. Node 3 must have the rows of both runs."""
    if lacking := missing(needs):
        return 2, f"the package {', '.join(lacking)} is missing"
    for n in (0, 1):
        folder = TOP / name / ("0" if mode == "plain" else str(n))
        names = (_TODAY + _URL * ("URL" in job) if mode == "today" else _PLAIN).format(address=addresses[n], name=name, file=file)
        before = wrapper(addresses[n], folder / file, name) if mode == "wrapper" else ()
        status, out = python(_BOTH + names + textwrap.dedent(job), before=before, cwd=folder)
        if status:
            print(out * ("VERBOSE" in os.environ), end="")
            return 1, f"run {n + 1}: {last_line(out)}"
    try:
        found = sqlite3.connect(folder / file).execute(query).fetchall() if mode == "plain" else rows(addresses[2], name, query)
    except sqlite3.Error as error:
        found = error
    strays = [path.name for path in folder.rglob("*") if path.is_file() and path.read_bytes()[:15] == b"SQLite format 3"]
    if found != [(2 * each,)]:
        return 1, f"SILENT: no error, but node 3 answers {found!r}" + (", and the rows are in a local file" if strays else "")
    return 0, "works"


def run_programs(table):
    """Arguments: [today | wrapper | plain] [NAME ...]. The default is `wrapper` if SQL_RUN is set, and else `today`."""
    words = sys.argv[1:]
    mode = words.pop(0) if words[:1] in (["today"], ["wrapper"], ["plain"]) else "wrapper" if os.environ.get("SQL_RUN") else "today"
    chosen = words or list(table)
    if mode == "wrapper":
        wrapper("", "", "")
    addresses = [""] * 3 if mode == "plain" else cluster(*chosen)
    results = {}
    with ThreadPoolExecutor(3) as pool:
        for name, result in zip(chosen, pool.map(lambda name: _try(mode, addresses, name, *table[name]), chosen)):
            results[name] = result
            print(f"{mode:8}{name:18}{result[1]}", flush=True)
    failed = [name for name in chosen if results[name][0] == 1]
    if not failed and (lacking := [text for code, text in results.values() if code]):
        cannot("; ".join(lacking))
    verdict(failed and f"{len(failed)} of {len(chosen)} programs fail ({mode}): {', '.join(failed)}")
