"""Watched queries under faults, as a part of the workload ``reads`` (rule 102).

A watch of a counter must never go back, and must show each write that was acknowledged before its wait began. When all is calm,
the last answer of each watch must be that of a fresh read, long before a node releases a poll by itself.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from paxos import Group
from paxos.testing.cluster import Violation
from simulation.callers import FIRST, Callers
from simulation.scene import PASSING

__all__ = ["Watchers"]

#: For a client that has to leave a dead node, and for its pauses.
FRESH_WITHIN_SECONDS: Final = 12.0


class Watchers:
    """Watches each query at a client and at a node. The first one returns a counter, whose highest known value is ``counted``."""

    def __init__(self, callers: Callers, group: str, queries: Sequence[Any]) -> None:
        self._callers, self._sim, self._group, self._queries = callers, callers.sim, group, queries
        self.counted = 0
        self._shown: dict[tuple[int, bool], str] = {}
        self._client: Any = None
        self._task = callers.start(callers.at_nodes, self._run())

    async def _run(self) -> None:
        ids = [replica.id for replica in self._sim.cluster.replicas]
        connect = partial(self._sim.connect, *self._sim.random.sample(ids, len(ids)), breaks=0.01)
        self._client = await self._callers.repeat("connect()", connect)
        await asyncio.gather(
            *[self._watch(index, each) for index in range(len(self._queries)) for each in (True, False)]
        )

    def _handle(self, at_client: bool) -> Group:
        if not at_client:
            return self._callers.handle(self._callers.at_nodes, self._group)
        group: Group = self._client if self._group == FIRST else self._client.group(self._group)
        return group

    async def _watch(self, index: int, at_client: bool) -> None:
        while True:
            with suppress(*PASSING):
                watch = self._handle(at_client).watch(self._queries[index], timeout=3)
                while True:
                    least = self.counted
                    self._shown[index, at_client] = answer = await _text_of(anext(watch))
                    self._callers.hits["answers of watches"] += 1
                    if index == 0:
                        if int(answer) < least:
                            raise Violation(f"at {self._sim.now:.3f} s, a watch has gone back from {least} to {answer}")
                        self.counted = max(self.counted, int(answer))
            await asyncio.sleep(0.2)

    async def check(self) -> None:
        """Call this after the last fault. It reads again and again, because a write in doubt may land late. Raises Violation."""

        async def read(query: Any) -> str:
            return await _text_of(self._handle(False).read(query))

        until = self._sim.now + FRESH_WITHIN_SECONDS
        while True:
            fresh = [await self._callers.repeat("read()", partial(read, query)) for query in self._queries]
            if self._shown == {(index, each): answer for index, answer in enumerate(fresh) for each in (True, False)}:
                return
            if self._sim.now > until:
                raise Violation(f"the watches of {self._queries} show {self._shown}, but reads give {fresh}")
            await asyncio.sleep(0.3)

    def stop(self) -> None:
        self._task.cancel()


async def _text_of(answer: Any) -> str:
    try:
        return repr(await answer)
    except KeyError, TypeError:
        return "an error of the query"
