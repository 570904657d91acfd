"""A state machine with watched queries, and its writers. The functions run in the process of a node or a client."""

import asyncio
import itertools
import time
from collections import Counter

import paxos

_runs: Counter[int] = Counter()  # of the queries at this node, by the account
_shown: dict[int, int] = {}  # the last answer of each watch of this process
_tasks: list[asyncio.Task[None]] = []
_numbers = itertools.count(1)


class Accounts(paxos.Replicated):
    balances: paxos.Table[int, int]
    changes: int = 0

    @paxos.command
    def set(self, account: int, balance: int) -> None:
        self.changes += 1
        self.balances[account] = balance

    @paxos.query
    def balance(self, account: int) -> int:
        _runs[account] += 1
        return self.balances.get(account, 0)

    @paxos.query
    def total(self, account: int) -> int:
        """Like ``balance``, but reads a range."""
        _runs[account] += 1
        return sum(self.balances.values(start=account, stop=account + 1))


async def watch(node: paxos.Node, accounts: int, query: str) -> None:
    """Watches each account, and waits for the first answers."""

    async def show(account: int) -> None:
        async for balance in node.watch(getattr(Accounts, query)(account)):
            _shown[account] = balance

    _tasks.extend([asyncio.create_task(show(account)) for account in range(accounts)])
    while len(_shown) < accounts and not any(task.done() for task in _tasks):
        await asyncio.sleep(0.05)


async def unwatch(node: paxos.Node, timeout: float) -> None:
    """Waits until each watch shows the last balance, and ends them."""
    rows = {row.key: row.value async for row in node.tables(Accounts).scan("balances")}
    async with asyncio.timeout(timeout):
        while any(balance != rows.get(account, 0) for account, balance in _shown.items()):
            await asyncio.sleep(0.05)
    assert all([task.cancel() for task in _tasks])
    await asyncio.wait(_tasks)
    _tasks.clear()
    _shown.clear()


async def take_runs(node: paxos.Node) -> dict[str, int]:
    """Returns how many queries this node has run since the last call, and the highest account among them."""
    runs = {"count": _runs.total(), "highest": max(_runs, default=0)}
    _runs.clear()
    return runs


async def write(node: paxos.Node, accounts: int, seconds: float, clients: int, pause: float = 0.0) -> dict[str, float]:
    """Changes the accounts in turn. Each client begins at most one write in ``pause`` seconds."""
    began, cpu, first = time.monotonic(), time.thread_time(), next(_numbers)

    async def client(due: float) -> None:
        while time.monotonic() < began + seconds:
            if pause:
                await asyncio.sleep((due := due + pause) - time.monotonic())
            await node.execute(Accounts.set((number := next(_numbers)) % accounts, number))

    await asyncio.gather(*[client(began + pause * each / clients) for each in range(clients)])
    count, cpu, seconds = next(_numbers) - first - 1, time.thread_time() - cpu, time.monotonic() - began
    return {"count": count, "per_s": count / seconds, "per_cpu_s": count / cpu, "busy": cpu / seconds}
