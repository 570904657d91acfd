"""What callers see while the voters of their group change (rules 6 and 8)."""

import asyncio

import pytest

import paxos
from marks import long_cases
from paxos.recipes import Lock, run_on_leader
from paxos.testing import Link, SimCluster

LAN = Link(round_trip=0.0005)


class Account(Lock):
    balance: int = 0

    @paxos.command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @paxos.query
    def total(self) -> int:
        return self.balance


async def make_bank(sim: SimCluster) -> tuple[int, int, int]:
    """Makes a group on the nodes 1 to 3. Returns them, the leader first."""
    await sim.settle()
    await sim.node(1).create_group("bank", kind="account", voters=[1, 2, 3])
    await sim.sleep(2)
    for node in 1, 2, 3:
        await sim.node(node).group("bank").execute(Account.deposit(0))
    leader = (await sim.node(1).group("bank").leader()).node_id
    second, third = {1, 2, 3} - {leader}
    return leader, second, third


@pytest.mark.parametrize("seed", [5, 11, *long_cases(*range(12, 30))])  # the first two showed the fault
def test_a_proposal_is_applied_once_although_its_node_leaves_and_returns(seed: int) -> None:
    async def story() -> None:
        leader, other, cut = await make_bank(sim)
        rest, admin = [leader, other, 4], sim.node(leader).admin
        sim.partition(rest, [cut], both=False)  # the deposit reaches the leader, and its answer is lost
        call = asyncio.ensure_future(sim.node(cut).group("bank").propose(Account.deposit(100), timeout=30))
        await sim.sleep(0.02)
        sim.partition(rest, [cut])
        await sim.sleep(1)  # the first group may need another leader
        await admin.set_voters("bank", rest)
        back = asyncio.ensure_future(admin.set_voters("bank", [1, 2, 3]))
        await sim.sleep(4)
        sim.heal()
        await asyncio.gather(call, return_exceptions=True)  # its outcome may be unknown
        await back
        assert await sim.node(leader).group("bank").read(Account.total()) == 100

    with SimCluster(kinds={"account": Account}, nodes=4, seed=seed, links=Link(round_trip=0.002)) as sim:
        sim.run(story())


async def move_under_load(sim: SimCluster) -> tuple[list[float], list[BaseException], list[int], bool]:
    """Replaces a follower and takes it back. Returns the latencies and the errors of the writes, the tokens with which a job of
    the leader has begun, and whether a lock is still held."""
    leader, other, third = await make_bank(sim)
    latencies: list[float] = []
    errors: list[BaseException] = []
    tokens: list[int] = []

    async def write(node: int) -> None:
        while True:
            began = sim.now
            try:
                await sim.node(node).group("bank").propose(Account.deposit(1))
            except paxos.PaxosError as error:
                errors.append(error)
            latencies.append(sim.now - began)
            await sim.sleep(0.002)

    async def job(token: int) -> None:
        tokens.append(token)
        await asyncio.Event().wait()

    tasks = [asyncio.create_task(run_on_leader(sim.node(leader).group("bank"), job, lease=1))]
    async with (lock := Lock.on(sim.node(other).group("bank"), "door")):
        await sim.sleep(1.5)
        tasks += [asyncio.create_task(write(node)) for node in (leader, other) * 3]
        for voters in [leader, other, 4], [leader, other, third]:
            await sim.node(leader).admin.set_voters("bank", voters)
        await sim.sleep(0.5)
        is_held = lock.is_held()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    return latencies, errors, tokens, is_held


@pytest.mark.parametrize("seed", [0, *long_cases(*range(1, 10))])
def test_a_change_of_the_voters_disturbs_no_caller(seed: int) -> None:
    """This is why a leader keeps its ballot across a change. An election would cost an unknown outcome, or the job."""
    with SimCluster(kinds={"account": Account}, nodes=4, seed=seed, links=LAN) as sim:
        latencies, errors, tokens, is_held = sim.run(move_under_load(sim))
    assert len(latencies) > 500
    assert (errors, len(tokens), is_held) == ([], 1, True)
    assert max(latencies) < 0.2, "simulated seconds: no write waits for an election timeout"
