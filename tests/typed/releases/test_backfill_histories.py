"""Generated histories of releases with a backfill: no release that relies on its field ever sees a stale one (rule 101).

``HISTORY_SEEDS`` has the first seeds of the nightly test, which plays 100 histories from each.
"""

import asyncio
import os
from contextlib import suppress

import pytest

import paxos
from marks import nightly
from paxos.testing import SimCluster
from paxos.typed.tables import recorded_backfills
from priced_shop import FILLS, LATER, OLD, RELIES, REVERTED, WITHOUT_CENTS, roll_out, shop

pytestmark = pytest.mark.slow

STEPS, ROWS, NODES = 16, 40, (1, 2, 3)
#: A history takes about two seconds, so 100 of them would come too close to the time limit of one test.
HISTORIES_PER_TEST = 20


class History:
    def __init__(self, cluster: SimCluster) -> None:
        self.cluster, self.dice, self.groups = cluster, cluster.random, [""]
        self.releases = dict.fromkeys(NODES, OLD)
        self.stale_seen = 0
        self.steps = ["deploy"] * 3 + ["restart", "cut off", "checkpoint", "new group", "edit"]
        self.choices = [OLD, REVERTED, WITHOUT_CENTS, FILLS, FILLS, RELIES, RELIES]

    def at(self, node: int, name: str) -> paxos.Group:
        return self.cluster.node(node).group(name) if name else self.cluster.node(node)

    async def call(self) -> None:
        """Writes or reads at any node. Each call returns the stale rows on which its release has relied."""
        dice, node = self.dice, self.dice.choice(NODES)
        with suppress(paxos.Refused, paxos.OutcomeUnknown, paxos.NodeClosed):
            code, group = shop(self.releases[node]), self.at(node, dice.choice(self.groups))
            if dice.random() < 0.5:
                stale = await group.read(code.stale_seen(), consistency="stale", timeout=0.2)
            elif dice.random() < 0.2:
                stale = await group.execute(code.remove(dice.randrange(ROWS)), timeout=0.2)
            else:
                stale = await group.execute(code.set_prices([dice.randrange(ROWS)], dice.randrange(99)), timeout=0.2)
            self.stale_seen += stale

    async def calls(self) -> None:
        while True:
            await self.cluster.sleep(self.dice.choice([0.005, 0.05, 0.3]))
            await self.call()

    async def deploy(self, release: int, *nodes: int) -> None:
        """Goes on after a refusal, and often does not wait: operators make mistakes."""
        for node in nodes:
            await self.cluster.crash(node)
            self.releases[node] = release
            started = await self.cluster.deploy(node, shop(release), kinds={"shop": shop(release)})
            with suppress(paxos.SchemaDiffers, paxos.NotAvailable):
                await started.wait_ready(self.dice.choice([0.1, 3]))

    async def edit(self, node: int) -> None:
        """Changes a price from the shell. Where a release may rely on ``cents``, the operator must set that, too."""
        is_relied_on = bool({RELIES, LATER} & {*self.releases.values()})
        if is_relied_on and self.releases[node] in (OLD, WITHOUT_CENTS):
            return
        with suppress(paxos.Refused, paxos.OutcomeUnknown, paxos.RowChanged, paxos.SchemaDiffers):
            tables = self.at(node, self.dice.choice(self.groups)).tables(shop(self.releases[node]))
            if (row := await tables.get("orders", self.dice.randrange(ROWS))) is not None:
                await tables.change(row.to_update(price=100, **{"cents": 10_000} if is_relied_on else {}))

    async def roll_out(self, *releases: int) -> None:
        """Deploys each release to all nodes. None may be refused."""
        for release in releases:
            await self.cluster.sleep(3)
            for node in NODES:
                await self.cluster.crash(node)
                self.releases[node] = release
                await roll_out(self.cluster, shop(release), node)

    async def revert_late(self) -> None:
        """New releases follow RELIES, and inherit its record. LATER then skips FILLS wherever the dice want it."""
        revert = self.dice.choice([REVERTED, WITHOUT_CENTS])
        await self.roll_out(FILLS, RELIES, LATER, RELIES)
        if revert == REVERTED:  # It looks like LATER, beside which RELIES must serve. So RELIES stops first.
            for node in NODES:
                await self.cluster.crash(node)
            await self.deploy(REVERTED, *NODES)
        await self.roll_out(revert)
        await self.cluster.sleep(2)
        await self.roll_out(FILLS)
        await self.cluster.sleep(3)
        # Nothing tells a REVERTED that has inherited from LATER, so only FILLS may follow it.
        self.choices = [OLD, FILLS, FILLS, RELIES, LATER, LATER]

    async def step(self) -> None:
        dice, cluster = self.dice, self.cluster
        what = dice.choice(self.steps)
        node = dice.choice([*NODES, *(each for each in NODES * 2 if cluster.node(each) is cluster.leader())])
        if what == "deploy":
            await self.deploy(dice.choice(self.choices), *dice.sample(NODES, dice.randint(1, 3)))
        elif what == "edit":
            await self.edit(node)
        elif what == "restart":
            await cluster.crash(node, power=True)
            await cluster.sleep(dice.choice([0, 2]))
            await cluster.start(node)
        elif what == "cut off":
            cluster.partition([node], [each for each in NODES if each != node])
            await cluster.sleep(2)
            cluster.heal()
        else:
            with suppress(paxos.Refused, paxos.OutcomeUnknown, paxos.SchemaDiffers):
                if what == "checkpoint":
                    await cluster.node(node).admin.checkpoint()
                elif len(self.groups) < 3:
                    await cluster.node(node).create_group(name := f"g{len(self.groups)}", kind="shop", timeout=2)
                    self.groups.append(name)

    async def play(self) -> None:
        cluster = self.cluster
        await cluster.execute(shop(OLD).set_prices([*range(ROWS)], 1))
        callers = asyncio.create_task(self.calls())
        if self.dice.random() < 0.5:
            await self.revert_late()
        else:
            for release in REVERTED, WITHOUT_CENTS:  # so that they are recorded before RELIES, and inherit nothing
                await self.deploy(release, 1)
        for _ in range(STEPS):
            await self.step()
        # Each history can end well, and no rollback from a later release is refused.
        await self.deploy(FILLS, *NODES)
        await self.roll_out(RELIES, LATER, RELIES)
        assert not callers.done(), callers.result()
        callers.cancel()
        for name in self.groups:
            self.stale_seen += await self.at(1, name).read(shop(RELIES).stale_seen())
        assert not self.stale_seen
        await cluster.settle()


def play(seed: int) -> None:
    alarms: list[paxos.Alarm] = []
    with SimCluster(shop(OLD), kinds={"shop": shop(OLD)}, seed=seed, limit=2000, on_alarm=alarms.append) as cluster:
        cluster.run(History(cluster).play())
    assert not [each for each in alarms if each.kind in ("command-failed", "bug", "diverged")]


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorded_backfills, "PAGE_ROWS", 2)


@pytest.mark.parametrize("seed", range(4))
def test_a_history(seed: int) -> None:
    play(seed)


@pytest.mark.parametrize("offset", range(0, 100, HISTORIES_PER_TEST))
@pytest.mark.parametrize("first", nightly(*map(int, os.environ.get("HISTORY_SEEDS", "100 200 300").split())))
def test_many_histories(first: int, offset: int) -> None:
    for seed in range(first + offset, first + offset + HISTORIES_PER_TEST):
        try:
            play(seed)
        except BaseException as error:
            error.add_note(f"the seed is {seed}")
            raise
