"""Three real processes, each with a node. A case gives the user's module as text; its class is called App.

Each release of the module is a new file of the same name, and each process has another seed of hash(), as in production.
Run as a program, this file is such a process: it evaluates the expressions that arrive on its standard input.
"""

import ast
import asyncio
import importlib
import inspect
import itertools
import json
import logging
import os
import random
import shutil
import socket
import sys
import tempfile
import textwrap
import traceback
from pathlib import Path

HEAD = """\
import asyncio, bisect, collections, dataclasses, datetime, decimal, enum, functools, heapq, itertools, json, logging
import os, random, secrets, time, uuid
from dataclasses import dataclass, field
import paxos, paxos.recipes
"""
IDS = (1, 2, 3)
_numbers, _processes, _folders = itertools.count(1), [], []
_ports = iter(random.sample(range(21000, 21500), 500))


def nested(options):
    """Moves plain keys into tuning= and access=."""
    import dataclasses
    import paxos

    options = dict(options)
    tuning = {each.name: options.pop(each.name) for each in dataclasses.fields(paxos.Tuning) if each.name in options}
    if "acl_file" in options:
        options["access"] = paxos.Access(acl_file=options.pop("acl_file"))
    return options | {"tuning": paxos.Tuning(**tuning)}


class Wrong(Exception):
    """The product has behaved wrongly."""


class Failed:
    """An exception in a node's process."""

    def __init__(self, classes, text):
        self.classes, self.text = classes, text

    def __repr__(self):
        return f"{self.classes[0]}({self.text[:150]!r})"


def need(reply):
    """Returns the reply of a step that only prepares the case."""
    if isinstance(reply, Failed):
        raise RuntimeError(f"a step that should work has failed: {reply.classes[0]}: {reply.text}")
    return reply


def free_port():
    for port in _ports:
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
                return port
            except OSError:
                continue
    raise RuntimeError("no free port")


class Process:
    @classmethod
    async def start(cls, **env):
        self = cls()
        env = os.environ | {"PYTHONHASHSEED": str(next(_numbers)), "PYTHONDONTWRITEBYTECODE": "1"} | env
        self.child = await asyncio.create_subprocess_exec(sys.executable, __file__, stdin=-1, stdout=-1, env=env, limit=1 << 24)
        _processes.append(self.child)
        self.waiting = {}
        self.reader = asyncio.create_task(self._read())
        return self

    async def _read(self):
        async for line in self.child.stdout:
            number, value, error = json.loads(line)
            self.waiting.pop(number).set_result(Failed(*error) if error else value)
        for each in self.waiting.values():
            each.done() or each.set_result(Failed(["ProcessEnded"], "the process has ended"))

    async def ask(self, file, code):
        if self.reader.done():
            return Failed(["ProcessEnded"], "the process has ended")
        reply = self.waiting[number := next(_numbers)] = asyncio.get_running_loop().create_future()
        self.child.stdin.write(json.dumps([number, str(file), code]).encode() + b"\n")
        return await reply

    async def end(self, kill=False):
        self.child.kill() if kill else self.child.stdin.close()
        await self.child.wait()


class Cluster:
    """The nodes of one service. Several clusters may share their processes."""

    def __init__(self, source, ids=IDS, **options):
        self.folder = Path(tempfile.mkdtemp())
        _folders.append(self.folder)
        self.module, self.ids = f"app{next(_numbers)}", ids
        self.addresses = {i: f"127.0.0.1:{free_port()}" for i in ids}
        self.options = {"heartbeat": 0.2, "election_timeout": 1.0} | options
        self.processes, self.files = {}, {}
        self.release(source)

    def release(self, source, **options):
        """The next start of a node uses this code."""
        self.file = self.folder / f"release{next(_numbers)}" / f"{self.module}.py"
        self.file.parent.mkdir()
        self.file.write_text(HEAD + textwrap.dedent(source))
        self.options |= options

    async def start(self, i, process=None, **env):
        """Returns None, or Failed if the import or `open` has refused the code."""
        self.processes[i], self.files[i] = process or await Process.start(**env), self.file
        where = f"{str(self.folder / str(i))!r}, node_id={i}, cluster={self.addresses}"
        return await self.ask(i, f"await open_node(globals(), {where}, state_machine=App, **{self.options})")

    async def start_all(self, processes=None):
        replies = await asyncio.gather(*(self.start(i, processes and processes[i]) for i in self.ids))
        if not any(replies):
            await asyncio.gather(*(self.ask(i, "await node.wait_ready(timeout=15)") for i in self.ids))
        return next(filter(None, replies), None)

    async def stop(self, *ids, kill=False):
        await asyncio.gather(*(self.processes[i].end(kill) for i in ids or self.ids))

    async def restart(self, i):
        """One step of a rolling restart."""
        await self.stop(i)
        if not (refused := await self.start(i)):
            await self.ask(i, "await node.wait_ready(timeout=6)")
        return refused

    async def ask(self, i, code):
        return await self.processes[i].ask(self.files[i], code)

    async def execute(self, i, call, timeout=8):
        return await self.ask(i, f"await node.execute(App.{call}, timeout={timeout})")

    async def read(self, i, call, timeout=8):
        return await self.ask(i, f"await node.read(App.{call}, timeout={timeout})")

    async def read_all(self, call, timeout=8):
        return await asyncio.gather(*(self.read(i, call, timeout) for i in self.ids))

    async def checkpoint(self, i):
        return await self.ask(i, "await asyncio.wait_for(node.admin.checkpoint(), 20)")

    async def stopped(self):
        """Returns the error of each node that applies no more values."""
        errors = {i: await self.ask(i, "(await node.status()).state_machine_error") for i in self.ids}
        return {i: str(error) for i, error in errors.items() if error}

    async def compared(self):
        """Waits until the nodes have had the time to compare their states."""
        await asyncio.sleep(5)


async def side_by_side(jobs):
    """Awaits the values of a dict. Each returns None or what was wrong. Raises Wrong if any was wrong."""
    found = dict(zip(jobs, await asyncio.gather(*jobs.values())))
    for name, wrong in found.items():
        print(f"{name}: {wrong or 'right'}")
    if found.get("control"):
        raise RuntimeError(f"the control has failed: {found['control']}")
    if wrong := [name for name in found if found[name]]:
        raise Wrong(f"{', '.join(wrong)}: {found[wrong[0]]}")


async def three_processes():
    return {i: await Process.start() for i in IDS}


def run(main):
    async def guarded():
        try:
            await asyncio.wait_for(main(), 88)
        finally:
            for child in _processes:
                if child.returncode is None:
                    child.kill()
                await child.wait()
            for folder in _folders:
                shutil.rmtree(folder, ignore_errors=True)

    try:
        asyncio.run(guarded())
    except Wrong as wrong:
        print("WRONG:", " ".join(str(wrong).split()))
        sys.exit(1)
    except Exception:
        traceback.print_exc()
        sys.exit(2)
    print("right")


# -- the process of a node


async def _serve():
    replies, nodes, tasks = os.fdopen(os.dup(1), "w"), [], set()
    os.dup2(2, 1)
    if not os.environ.get("VERBOSE"):
        logging.getLogger().addHandler(logging.NullHandler())
        logging.getLogger("paxos").addHandler(logging.NullHandler())
        logging.getLogger("paxos").propagate = False
    import paxos

    async def open_node(names, *args, **options):
        alarms = names["alarms"] = []
        names["node"] = await paxos.Node.open(*args, on_alarm=alarms.append, **nested(options))
        nodes.append(names["node"])

    async def answer(number, file, code):
        value = error = None
        try:
            if (folder := os.path.dirname(file)) not in sys.path:
                sys.path.insert(0, folder)
            names = vars(importlib.import_module(Path(file).stem))
            names["open_node"] = open_node
            value = eval(compile(code, "<case>", "eval", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
            value = await value if inspect.iscoroutine(value) else value
        except Exception as failure:
            error = [kind.__name__ for kind in type(failure).__mro__], str(failure)
        print(json.dumps([number, value, error], default=repr), file=replies, flush=True)

    lines = asyncio.StreamReader(1 << 24)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        tasks.add(asyncio.create_task(answer(*json.loads(line))))
    await asyncio.gather(*(node.close() for node in nodes), return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(_serve())
