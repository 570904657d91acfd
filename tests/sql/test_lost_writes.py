"""A running node finds the writes that its store has lost, and repairs itself."""

import asyncio
from contextlib import closing
from pathlib import Path

from paxos import Tuning
from paxos.sql.database import Database
from paxos.sql.page_store import PAGES_AT_ONCE, PageReader
from paxos.sql.protocol import PAGE_BYTES, ZEROS, Locate, Write, WriteLock, pack, read_located
from paxos.testing import SimCluster


def test_the_scrub_finds_corruption_and_repairs_keep_one_old_store() -> None:
    async def locate() -> tuple[Path, WriteLock]:
        path, lock, _ = read_located(await sim.node(1).read(Locate().encode()))
        return Path(path.decode()), lock

    async def story() -> None:
        for first in range(0, 300, 100):
            packed = pack([(number, ZEROS, b"x" * PAGE_BYTES) for number in range(first, first + 100)])
            await sim.node(1).execute(Write(1, (await locate())[1].base, packed, first + 100, False).encode())
        path, _ = await locate()
        await sim.crash(1)
        path.write_bytes(b"nobody knows what this store had, so it stays")
        await sim.start(1)
        for repairs in 1, 2, 3:
            path, _ = await locate()
            with closing(PageReader(path)) as reader, path.open("r+b") as file:
                slots = 0, *reader.path(reader.look()[3], PAGES_AT_ONCE)[1:]  # the head, an inner block, a page
                file.seek(slots[repairs - 1] * PAGE_BYTES)
                file.write(ZEROS)
            await asyncio.sleep(5)
            assert (await sim.node(1).status()).scrub_corruptions == repairs
            old = sim.cluster.replicas[0].folder.path.glob("set-aside/*/state/*.db")
            assert sorted(int(each.parents[1].name) for each in old) == [1, 1 + repairs]
        with closing(PageReader((await locate())[0])) as reader:
            assert reader.read(reader.look()[3], 0, 300) == b"x" * 300 * PAGE_BYTES

    with closing(SimCluster(Database, nodes=1, tuning=Tuning(scrub_rate=4 << 20))) as sim:
        sim.run(story())
