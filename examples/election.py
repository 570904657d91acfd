"""A job that exactly one node of a cluster does: it prints pages, in order, each once.

    python examples/election.py 1        in three terminals: 1, 2 and 3
    python examples/election.py --demo   all three nodes in this process, with a handover and a close

The printer is outside the cluster and cannot know which node is the leader. It remembers the highest leadership version
that it was given, and refuses a page under a lower one. The version is a fencing token. So a leader that was paused,
and does not know yet that another node is the leader now, can print nothing any more. Here the printer is a file with a
lock; it could as well be a database or a device.

A version repeats if you restore one backup twice. The token of paxos.recipes.run_on_leader rises even then, so prefer it.
"""

import argparse
import asyncio
import contextlib
import fcntl
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import paxos

CLUSTER = {1: "127.0.0.1:27141", 2: "127.0.0.1:27142", 3: "127.0.0.1:27143"}


class Printed(paxos.StateMachine):
    """Counts the printed pages. A value is the number of the next page. The first node to write it may print it."""

    def __init__(self) -> None:
        self.pages = 0

    def apply(self, instance: int, value: bytes) -> bool:
        mine = value == b"%d" % (self.pages + 1)
        self.pages += mine
        return mine

    def read(self, query: object) -> int:
        return self.pages


class Printer:
    """Prints a line only if its version is not lower than the highest version so far."""

    def __init__(self, paper: Path) -> None:
        self.paper = paper

    def print(self, version: int, line: str) -> bool:
        with self.paper.open("a+") as paper:
            fcntl.flock(paper, fcntl.LOCK_EX)
            paper.seek(0)
            lines = paper.read().splitlines()
            if lines and int(lines[-1].split()[0]) > version:
                return False
            paper.write(f"{version} {line}\n")
            return True


async def lead(node: paxos.Node, me: int, version: int, printer: Printer, every: float) -> None:
    """The work of the leader. It runs until it is cancelled."""
    while True:
        page = await node.read(None) + 1
        # The page is chosen first, then printed. If a leader fails in between, a page is missing, but none comes twice.
        if await node.execute(b"%d" % page) and not printer.print(version, f"page {page} by node {me}"):
            return  # another node is the leader already, as the next change will show
        await asyncio.sleep(every)


async def serve(node: paxos.Node, me: int, printer: Printer, every: float) -> None:
    """Does the work of the leader while this node is the leader. Ends when the node is closed."""
    leading: asyncio.Task[None] | None = None
    try:
        async for leader in node.leaders():
            if leading is not None:
                leading.cancel()
                with contextlib.suppress(asyncio.CancelledError, paxos.PaxosError):
                    await leading
                leading = None
            if leader is not None and leader.node_id == me:
                leading = asyncio.create_task(lead(node, me, leader.version, printer, every))
    finally:
        if leading is not None:
            leading.cancel()


@contextlib.asynccontextmanager
async def running(me: int, data: Path, every: float = 1.0) -> AsyncIterator[paxos.Node]:
    """A node that takes part in the printing."""
    async with await paxos.Node.open(data / str(me), node_id=me, cluster=CLUSTER, state_machine=Printed) as node:
        task = asyncio.create_task(serve(node, me, Printer(data / "paper"), every))
        try:
            yield node
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


async def demo(data: Path) -> None:
    """Three nodes: the first leader hands over, the second one is closed, and printing continues."""

    async def pages(count: int) -> list[str]:
        while True:
            lines = (data / "paper").read_text().splitlines() if (data / "paper").exists() else []
            if len(lines) >= count:
                return lines
            await asyncio.sleep(0.01)

    async with contextlib.AsyncExitStack() as stack:
        stacks = {me: await stack.enter_async_context(contextlib.AsyncExitStack()) for me in CLUSTER}
        nodes = {me: await stacks[me].enter_async_context(running(me, data, 0.02)) for me in CLUSTER}
        for node in nodes.values():
            await node.wait_ready(30)
        await pages(5)
        first = await nodes[1].leader()
        assert first is not None
        second = await nodes[first.node_id].admin.resign(timeout=30)
        await pages(len((data / "paper").read_text().splitlines()) + 5)
        await stacks[second.node_id].aclose()
        lines = await pages(len((data / "paper").read_text().splitlines()) + 5)
    print("\n".join(lines))
    versions = [int(line.split()[0]) for line in lines]
    numbers = [int(line.split()[2]) for line in lines]
    assert versions == sorted(versions), "a former leader has printed"
    assert len(set(versions)) >= 3, "fewer than three leaders have printed"
    assert numbers == sorted(set(numbers)), "a page is out of order or was printed twice"


async def main() -> None:
    parser = argparse.ArgumentParser(description="The leader of a cluster prints pages.")
    parser.add_argument("node", type=int, nargs="?", choices=list(CLUSTER))
    parser.add_argument("--data", type=Path, default=Path(tempfile.gettempdir(), "paxos-election"))
    parser.add_argument("--demo", action="store_true", help="run all three nodes in this process for a moment")
    options = parser.parse_args()
    if options.demo:
        with tempfile.TemporaryDirectory() as data:
            await demo(Path(data))
    elif options.node is None:
        parser.error("name a node: 1, 2 or 3; or use --demo")
    else:
        async with running(options.node, options.data) as node:
            async for leader in node.leaders():
                print("no leader" if leader is None else f"node {leader.node_id} is leader, version {leader.version}")


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
