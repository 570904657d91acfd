"""Makes docs/how-to/status-page.png from a real cluster that loses its leader. It takes a minute, and needs Chromium.

Run it after a change of the status page: ``.venv/bin/python .ci/picture.py``.
"""

import asyncio
import math
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(TOP / "tests/support"))

import paxos  # noqa: E402
from browser import chromium  # noqa: E402
from paxos.recipes import Counter  # noqa: E402
from ports import free_port  # noqa: E402


async def main(folder: Path) -> None:
    cluster, pages = ({i: f"127.0.0.1:{free_port()}" for i in (1, 2, 3)} for _ in range(2))
    async with AsyncExitStack() as stack:
        nodes = {}
        for i in cluster:
            opening = paxos.Node.open(
                folder / str(i), node_id=i, cluster=cluster, state_machine=Counter, metrics=pages[i]
            )
            nodes[i] = await stack.enter_async_context(opening)
        await nodes[1].wait_ready(60)
        leader = (await nodes[1].status()).leader_id
        shown, begun = leader % 3 + 1, time.monotonic()

        async def write(until: float) -> None:
            while (now := time.monotonic() - begun) < until:
                calls = round(60 + 25 * math.sin(now / 5))
                await asyncio.gather(
                    asyncio.sleep(0.1), *[nodes[shown].execute(Counter.add("n", 1)) for _ in range(calls)]
                )

        await write(35)
        await nodes[leader].close()
        writing = asyncio.create_task(write(60))
        await asyncio.sleep(10)
        await asyncio.to_thread(photograph, folder, pages[shown])
        await writing


def photograph(folder: Path, address: str) -> None:
    with chromium(folder) as browser:
        browser.become(960, 640)
        browser.open(f"http://{address}/")
        browser.wait_for("#health", "degraded")
        browser.become(960, browser.run("return document.body.offsetHeight"))
        (TOP / "docs/how-to/status-page.png").write_bytes(browser.picture())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        asyncio.run(main(Path(made)))
