"""A node of ``paxos bench`` in a process of its own: ``python -m paxos.cli.bench_worker OPTIONS``.

Messages are JSON objects, one in each line. The process reads ``{"do": "status"}`` and ``{"do": "load", …}`` from
stdin, and writes ``{"event": …}`` to stdout. It stops when stdin ends.

After the warm-up of a load, the process writes the event ``opened``. It starts measuring when it receives ``{"do": "measure"}``.
So the parent process can first ask all nodes for their status, which is slow if they have many groups.
"""

import asyncio
import dataclasses
import importlib
import json
import logging
import os
import sys
from collections.abc import Sequence
from typing import Any

import paxos
from paxos.cli.bench_load import LoadOptions, run_load


class Echo(paxos.StateMachine):
    """A state machine that does almost nothing, so that the benchmark measures the library."""

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        """Returns the lengths of the values."""
        return [len(value) for value in values]

    def read(self, query: bytes) -> object:
        """Returns the length of the query."""
        return len(query)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        """Writes nothing. Without this method, a long benchmark could not truncate its log."""

    def restore(self, reader: paxos.SnapshotReader) -> None:
        """Reads nothing."""


def say(event: str, **fields: object) -> None:
    """Sends an event to the parent process."""
    print(json.dumps({"event": event, **fields}), flush=True)


async def work(options: dict[str, Any]) -> None:
    """Runs the node until stdin ends."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    stdin = os.fdopen(os.dup(sys.stdin.fileno()), "rb", buffering=0)
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), stdin)
    node = await paxos.Node.open(
        options["data"],
        node_id=options["node_id"],
        cluster={int(number): address for number, address in options["cluster"].items()},
        state_machine=Echo,
        kinds={"echo": Echo},
        tuning=paxos.Tuning(**options["more"].pop("tuning", {})),
        **options["more"],
    )
    load: asyncio.Task[None] | None = None
    measure = asyncio.Event()
    try:
        say("open")
        while line := await reader.readline():
            message = json.loads(line)
            if message["do"] == "load":
                measure.clear()
                load = asyncio.create_task(_load(node, LoadOptions(**message["options"]), measure))
            elif message["do"] == "measure":
                measure.set()
            elif message["do"] == "groups":
                await _make_groups(node, message["count"])
                say("groups")
            elif message["do"] == "status":
                say("status", status=_status(node))
    finally:
        if load is not None:
            load.cancel()
            await asyncio.gather(load, return_exceptions=True)
        transport.close()
        await node.close()


async def _make_groups(node: paxos.Node, count: int) -> None:
    """Makes ``count`` groups, a hundred at a time."""
    for first in range(0, count, 100):
        names = [f"group {i}" for i in range(first, min(first + 100, count))]
        await asyncio.gather(*(node.create_group(name, kind="echo", timeout=30) for name in names))
    for group in await node.groups():
        await node.group(group.name).wait_ready(30)


def _status(node: paxos.Node) -> dict[str, object]:
    """The status of the node. The counts of its groups are added up."""
    status = dataclasses.asdict(node.status().result())
    for row in node.groups().result():
        group = node.group(row.name).status().result()
        for name in ("commits", "proposed_values", "rounds", "elections"):
            status[name] += getattr(group, name)
    return status


async def _load(node: paxos.Node, options: LoadOptions, measure: asyncio.Event) -> None:
    async def opened() -> None:
        say("opened", status=_status(node))
        await measure.wait()

    try:
        result = await run_load(
            node,
            options,
            opened=opened,
            closed=lambda: say("closed", status=_status(node)),
        )
    except paxos.PaxosError as error:
        say("failed", error=f"{type(error).__name__}: {error}")
    else:
        loop = type(asyncio.get_running_loop()).__module__.partition(".")[0]
        say("result", result=dataclasses.asdict(result) | {"loop": loop, "groups": len(await node.groups())})


def main() -> int:
    """Runs the node with the options in the first argument, a JSON object. Returns the exit status."""
    options = json.loads(sys.argv[1])
    # Log only errors. Otherwise the first nodes to start would log warnings, because the other nodes do not run yet.
    logging.basicConfig(level=logging.ERROR, format="%(message)s")
    try:
        # Both asyncio and uvloop have a function run().
        importlib.import_module(options["loop"]).run(work(options))
    except (paxos.PaxosError, OSError) as error:
        say("failed", error=f"{type(error).__name__}: {error}")
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
