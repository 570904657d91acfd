"""The smallest service: a line typed at one node is printed by all nodes, in the same order.

python examples/echo.py 1            in three terminals: 1, 2 and 3; then type lines
python examples/echo.py --demo       all three nodes in this process
"""

import argparse
import asyncio
import contextlib
import sys
import tempfile
from functools import partial
from pathlib import Path

import paxos

CLUSTER = {1: "127.0.0.1:27151", 2: "127.0.0.1:27152", 3: "127.0.0.1:27153"}


class Echo(paxos.StateMachine):
    """Prints each value. After a restart it gets all values again, from the log."""

    def __init__(self, me: int) -> None:
        self.me = me
        self.lines: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> int:
        self.lines.append(value)
        print(f"node {self.me}: {value.decode(errors='replace')}", flush=True)
        return len(self.lines)


async def talk(me: int, data: Path) -> None:
    """Writes each typed line."""
    async with await paxos.Node.open(
        data / str(me), node_id=me, cluster=CLUSTER, state_machine=lambda: Echo(me)
    ) as node:
        await node.wait_ready()
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                await node.execute(line.strip().encode())
            except paxos.Refused as error:
                print(f"not sent: {error}")
            except paxos.OutcomeUnknown as error:
                print(f"perhaps sent: {error}")


async def demo(data: Path) -> None:
    """Each node writes a line, and all nodes print the same lines."""
    machines = {me: Echo(me) for me in CLUSTER}
    async with contextlib.AsyncExitStack() as stack:
        nodes = {}
        for me in CLUSTER:
            opening = paxos.Node.open(
                data / str(me), node_id=me, cluster=CLUSTER, state_machine=partial(machines.__getitem__, me)
            )
            nodes[me] = await stack.enter_async_context(await opening)
        for me, node in nodes.items():
            await node.wait_ready(30)
            await node.execute(b"node %d was here" % me)
        while any(len(machine.lines) < len(CLUSTER) for machine in machines.values()):
            await asyncio.sleep(0.01)
    assert len({tuple(machine.lines) for machine in machines.values()}) == 1, "the same lines, in the same order"


async def main() -> None:
    parser = argparse.ArgumentParser(description="A line typed at one node is printed by all nodes.")
    parser.add_argument("node", type=int, nargs="?", choices=list(CLUSTER))
    parser.add_argument("--data", type=Path, default=Path(tempfile.gettempdir(), "paxos-echo"))
    parser.add_argument("--demo", action="store_true", help="run all three nodes in this process for a moment")
    options = parser.parse_args()
    if options.demo:
        with tempfile.TemporaryDirectory() as data:
            await demo(Path(data))
    elif options.node is None:
        parser.error("name a node: 1, 2 or 3; or use --demo")
    else:
        await talk(options.node, options.data)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
