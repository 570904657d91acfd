"""A key-value store that keeps working while a minority of its machines fails.

    python examples/kv.py 1          in three terminals: 1, 2 and 3; then type commands
    python examples/kv.py --demo     all three nodes in this process

The commands are: set NAME VALUE, get NAME, add NAME NUMBER. An "add" must not add twice. ``execute`` applies it once,
even if the leader changes meanwhile.
"""

import argparse
import asyncio
import contextlib
import json
import sys
import tempfile
from pathlib import Path

import paxos

CLUSTER = {1: "127.0.0.1:27161", 2: "127.0.0.1:27162", 3: "127.0.0.1:27163"}


class Store(paxos.StateMachine):
    """Names and values."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    def apply(self, instance: int, value: bytes) -> bytes:
        match value.decode(errors="replace").split():
            case ["set", name, word]:
                self.values[name] = word
            case ["add", name, word]:
                try:
                    self.values[name] = str(int(self.values.get(name, "0")) + int(word))
                except ValueError:
                    return b"not a number"  # Errors are results. An exception would stop this node.
            case _:
                return b"unknown command"
        return self.values[name].encode()

    def read(self, query: str) -> str | None:
        return self.values.get(query)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(json.dumps(self.values, sort_keys=True).encode())

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.values = json.loads(b"".join(iter(lambda: reader.read(1 << 16), b"")))


async def execute(node: paxos.Node, line: str) -> str:
    """Executes a typed line and returns the text to print."""
    match line.split():
        case ["get", name]:
            return str(await node.read(name))
        case ["set" | "add", _, _]:
            try:
                return str((await node.execute(line.encode(errors="replace"))).decode())
            except paxos.Refused as error:
                return f"not executed: {error}"
            except paxos.OutcomeUnknown as error:
                return f"perhaps executed: {error}"
    return "known commands: set NAME VALUE, get NAME, add NAME NUMBER"


async def demo(data: Path) -> None:
    """Writes at one node and reads at another."""
    async with contextlib.AsyncExitStack() as stack:
        opening = [paxos.Node.open(data / str(me), node_id=me, cluster=CLUSTER, state_machine=Store) for me in CLUSTER]
        nodes = [await stack.enter_async_context(await one) for one in opening]
        await nodes[0].wait_ready(30)
        for number, line in enumerate(
            ["set answer 40", "add answer 2", "get answer", "get question", "add answer two"]
        ):
            print(f"{line}: {await execute(nodes[number % 3], line)}")


async def main() -> None:
    parser = argparse.ArgumentParser(description="A replicated key-value store.")
    parser.add_argument("node", type=int, nargs="?", choices=list(CLUSTER))
    parser.add_argument("--data", type=Path, default=Path(tempfile.gettempdir(), "paxos-kv"))
    parser.add_argument("--demo", action="store_true", help="run all three nodes in this process for a moment")
    options = parser.parse_args()
    if options.demo:
        with tempfile.TemporaryDirectory() as data:
            await demo(Path(data))
        return
    if options.node is None:
        parser.error("name a node: 1, 2 or 3; or use --demo")
    place = options.data / str(options.node)
    async with await paxos.Node.open(place, node_id=options.node, cluster=CLUSTER, state_machine=Store) as node:
        await node.wait_ready()
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(await execute(node, line))


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
