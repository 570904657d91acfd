"""The program whose instructions are counted. Tasks call ``propose``, ``execute`` or ``read`` at the leader of three nodes.

The cluster is simulated. It has no threads and no real clock, so the load of the machine cannot change what it does.

With the path of the compiled requests.c as its argument, the program makes callgrind write a profile for each load and
side. Without an argument, it prints the bytecodes of each Python function, because callgrind sees only the interpreter.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import itertools
import json
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from types import FrameType
from typing import Any
from unittest.mock import patch

import paxos
from paxos.testing import SimCluster
from paxos.testing.loop import SimLoop

VALUE = b"v" * 100
#: The number of values for each number of callers. One caller shows the cost of an instance, many that of a value.
LOADS = {1: 300, 1000: 5000}
#: The native threads of all nodes, the event loop of the leader, and that of one other node.
SIDES = ("native", "leader", "follower")
#: The sides that are counted for each call. The native threads do the same work for all calls.
CALLS = {"propose": SIDES, "execute": SIDES[1:], "keyed": SIDES[1:], "read": ("leader",)}

Counted = Callable[[Callable[[], Any]], Any]


class Machine(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return b"done"


class Store(paxos.Replicated):
    items: paxos.Table[int, bytes]

    @paxos.command
    def put(self, key: int, value: bytes) -> bytes:
        self.items[key] = value
        return b"done"

    @paxos.query
    def get(self, key: int) -> bytes:
        return self.items.get(key, VALUE)


async def load(
    node: paxos.Node, call: str, callers: int, counting: AbstractContextManager[object], end: Callable[[], object]
) -> None:
    """Counts the middle of a steady load. Before it, buffers grow and the interpreter specializes its code."""
    rounds = LOADS[callers] // callers

    async def propose(calls: int) -> None:
        for _ in range(calls):
            assert await node.propose(VALUE) == b"done"

    async def execute(calls: int) -> None:
        for key in range(calls):
            assert await node.execute(Store.put(key, VALUE)) == b"done"

    async def read(calls: int) -> None:
        for key in range(calls):
            assert await node.read(Store.get(key)) == VALUE

    async def keyed(calls: int) -> None:
        for key in range(calls):
            assert await node.execute(Store.put(key, VALUE), key=f"order-{next(orders)}") == b"done"

    orders = itertools.count()
    caller = {"propose": propose, "execute": execute, "keyed": keyed, "read": read}[call]
    others = [asyncio.create_task(caller(2 * rounds + 1)) for _ in range(callers - 1)]
    await asyncio.sleep(0)  # so this task is the last caller of each round
    await caller(rounds)
    with counting:
        await caller(rounds)
    await asyncio.sleep(0)  # ends the last callback that is counted
    end()
    await asyncio.gather(*others)


def play(call: str, callers: int, side: str, counted: Counted, end: Callable[[], object] = lambda: None) -> None:
    """Runs a load, and passes all work of one side to ``counted``. Calls ``end`` after the last of it."""
    options = {"tuning": paxos.Tuning(window=8, batch_bytes=1 << 20, segment_bytes=1 << 22, direct_io=True)}
    with (
        patch.object(SimLoop, "add_reader", autospec=True, side_effect=SimLoop.add_reader) as add_reader,
        # The simulator's wrapper has a method `validate`. With it, proposals would not take the path of a real node.
        patch("paxos.testing.cluster.watched", lambda replica, key, machine: machine),
    ):
        cluster = SimCluster(Machine if call == "propose" else Store, **options)
    readers = {node: call.args[2] for node, call in zip((1, 2, 3), add_reader.call_args_list, strict=True)}
    with cluster:
        cluster.run(cluster.settle())
        leader = cluster.leader()
        del readers[leader.status().result().node_id]
        followers = list(readers.values())
        run, select = asyncio.Handle._run, cluster.loop._selector.select

        def callback(handle: asyncio.Handle) -> None:
            wanted = handle._callback is followers[0] if side == "follower" else handle._callback not in followers
            return counted(partial(run, handle)) if wanted else run(handle)

        if side == "native":  # the simulated threads run while the event loop waits
            counting = patch.object(cluster.loop._selector, "select", lambda timeout: counted(partial(select, timeout)))
        else:
            counting = patch.object(asyncio.Handle, "_run", callback)
        cluster.run(load(leader, call, callers, counting, end))


def runs() -> list[tuple[str, int, str]]:
    """Returns the call, the number of callers, and the side of each run."""
    return [(call, callers, side) for call, sides in CALLS.items() for callers in LOADS for side in sides]


def count_instructions(library: str) -> None:
    requests = ctypes.PyDLL(library)
    requests.counted.argtypes, requests.counted.restype = [ctypes.py_object], ctypes.py_object
    for call, callers, side in runs():
        play(call, callers, side, requests.counted, partial(requests.dump, f"{call} {callers} {side}".encode()))


def count_bytecodes(call: str, callers: int, side: str) -> Counter[str]:
    counts: Counter[str] = Counter()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        frame.f_trace, frame.f_trace_opcodes = trace, True
        if event == "opcode":
            counts[f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"] += 1
        return trace

    def counted(function: Callable[[], Any]) -> Any:
        sys._getframe().f_trace_opcodes = True  # Python 3.12 needs this before settrace
        sys.settrace(trace)
        try:
            return function()
        finally:
            sys.settrace(None)

    play(call, callers, side, counted)
    return counts


if __name__ == "__main__":
    gc.disable()  # the cost of a collection depends on all objects of the process
    if sys.argv[1:]:
        count_instructions(sys.argv[1])
    else:
        print(json.dumps({" ".join(map(str, run)): count_bytecodes(*run) for run in runs() if "native" not in run}))
