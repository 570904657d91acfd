"""One node in a process of its own: ``python -m harness.worker SETTINGS``. It uses only the public API.

The process writes one line when the node is open. Then it reads requests from stdin. A request names a function of this
package, and the process calls that function with the node. Requests and results are lines of JSON. The process closes
the node when stdin ends. An error ends the process, with a traceback on stderr.
"""

import asyncio
import importlib
import inspect
import json
import logging
import pkgutil
import sys
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import paxos


def full_name(named: Any) -> str:
    return f"{named.__module__}:{named.__qualname__}"


def settings(
    node_id: int,
    cluster: Mapping[int, str],
    data: Path,
    machine: type,
    *,
    threads: bool = False,
    loop: str = "asyncio",
    kinds: Mapping[str, type] | None = None,
    **options: object,
) -> str:
    """Returns the argument of the program. With ``threads``, the node is a ``SyncNode``."""
    return json.dumps({
        "data": str(data), "node_id": node_id, "cluster": cluster, "machine": full_name(machine), "threads": threads,
        "loop": loop, "kinds": {kind: full_name(each) for kind, each in (kinds or {}).items()}, "options": options,
    }, default=asdict)  # fmt: skip


def request(function: Callable[..., object], **arguments: object) -> bytes:
    """Returns the line that makes the process call ``function(node, **arguments)``."""
    return json.dumps([full_name(function), arguments]).encode() + b"\n"


async def resolved(result: Any) -> Any:
    """Awaits the result of a method of ``Node``. The result of a method of ``SyncNode`` is already there."""
    return await result if inspect.isawaitable(result) else result


def client_settings(address: str | list[str], threads: bool = False, loop: str = "asyncio", **options: object) -> str:
    """Returns the argument of a program that has a client of the node at ``address``, in place of a node."""
    return json.dumps({"connect": address, "threads": threads, "options": options, "loop": loop})


async def open_node(given: dict[str, Any]) -> Any:
    options = given["options"]
    if "tuning" in options:  # JSON carries it as a dict
        options["tuning"] = paxos.Tuning(**options["tuning"])
    if "access" in options:
        options["access"] = paxos.Access(**options["access"])
    if given["kinds"]:
        options["kinds"] = {kind: pkgutil.resolve_name(name) for kind, name in given["kinds"].items()}
    return await resolved(
        (paxos.SyncNode if given["threads"] else paxos.Node).open(
            given["data"],
            node_id=given["node_id"],
            cluster={int(number): address for number, address in given["cluster"].items()},
            state_machine=pkgutil.resolve_name(given["machine"]),
            **options,
        )
    )


async def answer_requests(subject: object) -> None:
    """Says that the process is ready. Then calls each requested function with ``subject``, until stdin ends."""
    requests = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    print("null", flush=True)
    while line := await requests.readline():
        name, arguments = json.loads(line)
        print(json.dumps(await resolved(pkgutil.resolve_name(name)(subject, **arguments))), flush=True)


async def serve(given: dict[str, Any]) -> None:
    connect = paxos.connect_sync if given["threads"] else paxos.connect
    node = await resolved(connect(given["connect"], **given["options"]) if "connect" in given else open_node(given))
    try:
        await answer_requests(node)
    finally:
        await resolved(node.close())


if __name__ == "__main__":
    # Otherwise the first nodes to start would log warnings, because the other nodes do not run yet.
    logging.basicConfig(level=logging.ERROR)
    told = json.loads(sys.argv[1])
    importlib.import_module(told["loop"]).run(serve(told))  # asyncio and uvloop both have a function run()
