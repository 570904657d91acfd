"""Explores the vote on a conversion (rule 38), with the stories and faults of ``explore_votes``.

The conversion succeeds ("a"), raises ("K"), or meets an error of the host ("M"), depending on the node. Writes arrive
meanwhile, so some lie between the conversion and its verdict. Each leaves the name of its code in the state.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import paxos
from paxos.group.system.deploy.code_in_force import CodeInForce
from proof.explore_votes import KINDS, NODES, RAISES, Scope, Votes, all_outcomes, require


class Old(paxos.Replicated):
    emits = str
    writes: paxos.Table[int, str]
    compute: paxos.Transient[Callable[[], str]] = str
    CODE = "o"

    def __init__(self, compute: Callable[[], str] = str) -> None:
        self.compute = compute

    @paxos.command
    def other(self) -> str:
        self.writes[len(self.writes)] = self.CODE
        return "".join(self.writes.values())

    @paxos.query
    def show(self) -> str:
        return "".join(self.writes.values()) + self.CODE.upper()


class New(Old):
    CODE = "n"

    def upgrade_from_1(self, old: Any) -> None:
        self.emit("converted", "N")
        if (outcome := self.compute()) in RAISES:
            raise RAISES[outcome]


class ThreadOld(Old):
    own_thread = True


class ThreadNew(New):
    own_thread = True


class Conversions(Votes):
    """One run."""

    CODES = Old, ThreadOld

    async def play(self, steps: list[str]) -> None:
        self.patches.enter_context(patch.object(CodeInForce, "needs_trial", return_value=False))
        # So restarts replay.
        self.patches.enter_context(patch("paxos.node.cluster.deploy.deployment.CHECKPOINTS_PER_SECOND", 0))
        await super().play(["deploy", *steps])

    async def see(self, call: Callable[[], Awaitable[str]], *, answer: bool = False) -> str | None:
        try:
            self.shown.add(state := await call())
        except paxos.PaxosError:
            return None
        proved = any(any(self.majorities(nodes & self.computed["a"])) for nodes in self.heard.values())
        require(proved or "n" not in state.lower(), "the new state is shown, but no majority has converted")
        return state

    async def judge(self) -> None:
        self.ended = True
        members = self.tables[-1] | {4}
        await self.do("hear", "start 1234", "wait 2")
        stopped = {node for node in members if self.failed(node, self.name)}
        # The cause of each failure is gone now. That must change no verdict.
        await self.do(f"restart {''.join(map(str, stopped))} aaaa" if stopped else "")
        before = await self.states()
        await self.do("restart 1234 aaaa")
        await asyncio.gather(*self.tasks)
        require((after := await self.states()).keys() == before.keys() == members, f"nodes have stopped: {after}")
        final = str(after[1])
        converted = final.endswith("N")
        require(all(final.startswith(each.rstrip("ON!")) for each in self.shown), f"{final} lacks some of {self.shown}")
        require(str(before[1])[-1] == final[-1], "a replay has changed the outcome")
        require(("!" if converted else "N") not in self.shown, f"{self.shown} was reported, but the state is {final}")
        require(converted or self.computed["K"] & set().union(*self.tables), "it has failed on no voter")
        excused = self.computed["M"] | (self.computed["K"] if converted else set())
        require(stopped <= excused, f"the nodes {stopped} have stopped")

    async def do_deploy(self) -> None:
        for node in NODES:
            new = partial(ThreadNew if self.code.own_thread else New, partial(self.compute, node))
            await (self.deploy(node, kinds=self._kinds[node] | {"shop": new}) if self.name else self.deploy(node, new))
        await self.sleep(2)
        if (leader := (await self[1].status()).leader_id) != 1:
            await self[leader].admin.transfer(1)

    async def do_upgrade(self, node: str) -> None:
        async def upgrade() -> str:
            try:
                await self.node(int(node)).admin.upgrade(timeout=5)
            except paxos.VersionRefused as error:
                require("the conversion has failed" in str(error), str(error))
                return "!"
            return "N"

        async def write(node: int) -> None:
            while not any(self.computed.values()):
                self.begin(self.see(partial(self[node].execute, Old.other())))
                await self.sleep(0.001)

        self.taker, self.tables = int(node), self.tables[-1:]
        self.begin(self.see(upgrade))
        await self.sleep(0.045)  # the upgrade first collects reports
        with contextlib.suppress(paxos.NotAvailable):
            await asyncio.wait_for(write(3), 2)
        await self.sleep(0.4)

    async def do_silence(self, node: str) -> None:
        """No verdict is possible, so this node must reveal nothing."""
        reads = [partial(self[node].read, Old.show(), consistency=way) for way in ("linearizable", "stale")]
        for call in self[node].admin.checkpoint, partial(self[node].execute, Old.other()), *reads:
            with contextlib.suppress(TimeoutError, paxos.PaxosError):
                require(False, f"node {node} gives {await asyncio.wait_for(call(), 1)!r} before the verdict")


# fmt: off
SMALL = (
    Scope("conversion", "a conversion fails on some nodes, and its verdict may be late", "verdict", (
        "first, outcomes aKKa|aaaK|MMMM, upgrade 1",
        "named, outcomes aKKa, subscribe 1, deafen 1234, upgrade 2, silence 1",
        "thread, outcomes aKKa, deafen 23, upgrade 1",
        "first, outcomes aaaK, deafen 23, upgrade 1",
    ), votes=Conversions),
)
PROOFS = (
    Scope("conversion-all", "it fails on each set of nodes, with two, three or four voters", "verdict", (
        f"first, change 2|4?, {all_outcomes('aK')}, upgrade 1",
        f"{KINDS}, outcomes aaaa|KKKK|aKKa|MaKa|aMMa, subscribe 1, deafen 1234?, upgrade 3",
        "named, crowd, outcomes aaaa|KKKK|aKKa, deafen 1234, upgrade 1, cut 1234",
        "named, crowd, outcomes aaaa|KKKK, deafen 1234, upgrade 1, cut 1234, restart 2|1234",
    ), votes=Conversions),
    Scope("conversion-faults", "each fault at each moment of the verdict on a conversion", "verdict", (
        "first|named, outcomes aKKa, upgrade 3, wait 3",
    ), "restart 1|2|1234, restart 1234 aaaa, deafen 1|2, change 4", Conversions),
)
# fmt: on
CI = SMALL + PROOFS
SCOPES = {scope.name: scope for scope in CI}
