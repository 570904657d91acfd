"""A part of the workload ``events``: watches of a dict. Each one keeps a copy of its keys."""

import asyncio
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from paxos.api.group import Group
from paxos.errors import EventsLost
from paxos.recipes import Change, Dict
from paxos.recipes.dictionary import LARGEST_IN_EVENT_BYTES, PAGE_KEYS
from paxos.typed.commands import command
from simulation.callers import Caller, Callers
from simulation.scene import Scene

__all__ = ["Board", "Watchers"]

PREFIXES: Final = "", "a", "a/", "b/"
KEYS: Final = "a/1", "a/2", "a/3", "ab", "b/1", "b/2"
#: Each prefix has one of these keys. They change only after the faults.
MARKS: Final = "a/mark", "b/mark"


class Board(Dict[Any]):
    """Its values begin with numbers that rise. So a watch can see the order of the changes."""

    count: int

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    @command
    def post(self, keys: list[str], padding: int, ttl: float | None) -> int:
        for key in keys:
            self.count += 1
            self.set(key, (self.count, bytes(padding)), ttl)
        return self.count


@dataclass(slots=True, eq=False)
class _Watcher:
    """A process keeps all this on its disk."""

    caller: Caller
    prefix: str
    copy: dict[str, int] = field(default_factory=dict)
    newest: int = 0
    is_loaded: bool = False
    cursor: str | None = None


class Watchers(Scene):
    """Each caller has a watch that goes on with its stored cursor after errors and restarts."""

    def __init__(self, callers: Callers, group: str) -> None:
        super().__init__(callers, group)
        self._watchers = [_Watcher(caller, self.dice.choice(PREFIXES)) for caller in callers.all]
        self._many = self.dice.random() < 0.2  # whether the present values will need several pages

    def begin(self, caller: Caller) -> None:
        for each in self._watchers:
            if each.caller is caller:
                self.lasting(caller, partial(self._watch, each), each)

    async def operate(self, caller: Caller) -> None:
        dice, handle = self.dice, self.handle(caller)
        if self._many:
            self._many = False
            await handle.execute(Board.post([f"a/1/{number}" for number in range(PAGE_KEYS + 10)], 0, None), timeout=1)
        elif dice.random() < 0.25:
            await Board.on(handle, timeout=1).delete(dice.choice(KEYS))
        else:
            padding = LARGEST_IN_EVENT_BYTES if dice.random() < 0.1 else 0
            post = Board.post(dice.sample(KEYS, dice.choice([1, 1, 3])), padding, dice.choice([None, None, 0.1, 0.5]))
            await handle.execute(post, timeout=1)

    async def _watch(self, each: _Watcher, handle: Group) -> None:
        dice = self.dice
        if self.restless and dice.random() < 0.15:
            each.cursor = None
        if each.cursor is None:
            each.copy, each.newest, each.is_loaded = {}, 0, False
        async with Board.on(handle, timeout=dice.choice([0.5, 3])).watch(each.prefix, after=each.cursor) as watch:
            try:
                while not (self.restless and dice.random() < 0.03):
                    try:
                        async with asyncio.timeout(dice.choice([None, None, 0.001, 0.2]) if self.restless else None):
                            change = await anext(watch)
                    except TimeoutError:
                        self.hits["waits for changes cancelled"] += 1
                    else:
                        self._take(each, change)
            except EventsLost as error:
                self.check_loss(None, error)
                each.cursor = None
            else:
                each.cursor = watch.cursor

    def _take(self, each: _Watcher, change: Change[Any]) -> None:
        self.hits[f"changes of the kind {change.kind}"] += 1
        each.cursor = change.cursor
        if each.is_loaded and change.kind in ("present", "loaded"):
            raise self.violation(f"a watch has got {change} after its present values were complete")
        if change.kind == "loaded":
            each.is_loaded = True
            return
        if change.value is None:
            each.copy.pop(change.key, None)
            return
        number = change.value[0]
        if change.key in each.copy if change.kind == "present" else number <= each.newest:
            raise self.violation(f"a watch has got {change.key!r} = {number} ({change.kind}) again or out of order")
        each.copy[change.key], each.newest = number, max(number, each.newest)

    async def probe(self, within: float) -> None:
        last = await self.surely("a command", lambda handle: handle.execute(Board.post([*MARKS], 0, None)))

        def lagging() -> str:
            late = [e for e in self._watchers if e.caller in self.served() and e.newest <= last - len(MARKS)]
            return f"the watch of {late[0].caller.name} does not have the newest change" if late else ""

        await self.until(lagging, within)

    async def check(self) -> None:
        async def has_converged(each: _Watcher) -> bool:
            items = await self.surely("a read", lambda handle: Board.on(handle).items(each.prefix))
            return each.is_loaded and each.copy == {key: value[0] for key, value in items}

        for each in self._watchers:
            if each.caller in self.served():  # a late request may still change a key, and this key may expire
                await self.until_true(partial(has_converged, each), f"the copy of {each.caller.name} is wrong", 2)
