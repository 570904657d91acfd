"""The program whose instructions are counted. Tasks make calls at the leader of three nodes, or at a client of that leader.

The cluster is simulated. It has no threads and no real clock, so the load of the machine cannot change what it does. The work of
the simulator itself is not counted.

With the path of the compiled requests.c as its argument, the program makes callgrind write a profile for each run. Without an
argument, it only plays each load once, which imports all modules.
"""

import asyncio
import ctypes
import gc
import itertools
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, make_dataclass
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

import pydantic

import paxos
from paxos.testing import SimCluster
from paxos.testing.connections import _End
from paxos.testing.simthread import RUNNING
from paxos.typed._call_limit import CallClock

#: The number of calls for each number of callers. One caller shows the cost of an instance, many that of a call.
CALLS_BY_CALLERS = {1: 300, 100: 1000, 1000: 5000}
#: The number of rows. The calls replace them in a scattered order, each with other bytes than it had.
ROW_COUNT = 1009
FIELDS = (
    {"owner": str, "state": str, "rank": int} | {f"n{at}": int for at in range(8)} | {f"s{at}": str for at in range(9)}
)

Counted = Callable[[Callable[[], Any]], Any]
Wide = make_dataclass("Wide", FIELDS.items(), namespace={"__module__": __name__})
Model = pydantic.create_model(
    "Model", __module__=__name__, **{name: (annotation, ...) for name, annotation in FIELDS.items()}
)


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
        return self.items[key]


class IndexedStore(paxos.Replicated):
    items: paxos.Table[int, Wide]
    by_owner = paxos.Index[Wide]("items", "owner")
    by_state = paxos.Index[Wide]("items", "state")
    by_rank = paxos.Index[Wide]("items", "rank")

    @paxos.command
    def put(self, key: int, value: Wide) -> bytes:
        self.items[key] = value
        return b"done"


class ModelStore(paxos.Replicated):
    items: paxos.Table[int, Model]

    @paxos.command
    def put(self, key: int, value: Model) -> bytes:
        self.items[key] = value
        return b"done"


def bytes_row(number: int) -> bytes:
    return b"%0100d" % number


def wide_row(cls: type, number: int) -> object:
    indexed = {"owner": f"owner-{number * 7919 % 10007}", "state": f"state-{number % 5}", "rank": number * 7919}
    return cls(**{name: 1000 if hint is int else "some text" for name, hint in FIELDS.items()} | indexed)


@dataclass(frozen=True)
class Load:
    machine: Any
    call: str
    row: Callable[[int], object] = bytes_row
    at_client: bool = False


LOADS = {
    "propose": Load(Machine, "propose"),
    "execute": Load(Store, "execute"),
    "keyed": Load(Store, "keyed"),
    "read": Load(Store, "read"),
    "client execute": Load(Store, "execute", at_client=True),
    "client read": Load(Store, "read", at_client=True),
    "indexed": Load(IndexedStore, "execute", partial(wide_row, Wide)),
    "pydantic": Load(ModelStore, "execute", partial(wide_row, Model)),
}


class Run(NamedTuple):
    """``side`` is "native" for the engines of all nodes, or the event loop of the "leader", a "follower" or the "client"."""

    load: str
    side: str
    callers: int

    def __str__(self) -> str:
        return f"{self.load} {self.side} {self.callers}"


#: The engines do the same work for all calls, and so does a follower for all callers of a command.
RUNS = [
    Run(load, side, callers)
    for load, sides, counts in (
        ("propose", ("native", "leader", "follower"), (1, 1000)),
        ("execute", ("leader", "follower"), (1, 1000)),
        ("keyed", ("leader", "follower"), (1, 1000)),
        ("read", ("leader",), (1, 1000)),
        ("client execute", ("client", "leader"), (1, 1000)),
        ("client read", ("client", "leader"), (1,)),
        ("indexed", ("leader",), (100,)),
        ("pydantic", ("leader",), (100,)),
    )
    for side in sides
    for callers in counts
]


async def make_calls(
    group: paxos.Group, run: Run, counting: AbstractContextManager[object], end: Callable[[], object]
) -> None:
    """Counts the middle of a steady load. Before it, buffers grow and the interpreter specializes its code."""
    load, callers = LOADS[run.load], run.callers
    rounds = CALLS_BY_CALLERS[callers] // callers
    keys = itertools.cycle([number * 389 % ROW_COUNT for number in range(ROW_COUNT)])
    rows = itertools.cycle([load.row(number) for number in range(ROW_COUNT + 2)])
    orders = map("order-{}".format, itertools.count())

    async def propose(calls: int) -> None:
        for _ in range(calls):
            assert await group.propose(next(rows)) == b"done"

    async def execute(calls: int) -> None:
        for _ in range(calls):
            assert await group.execute(load.machine.put(next(keys), next(rows))) == b"done"

    async def keyed(calls: int) -> None:
        for _ in range(calls):
            assert await group.execute(load.machine.put(next(keys), next(rows)), key=next(orders)) == b"done"

    async def read(calls: int) -> None:
        for _ in range(calls):
            assert await group.read(load.machine.get(next(keys)))

    if load.machine is not Machine:
        await group.execute_many([load.machine.put(next(keys), next(rows)) for _ in range(ROW_COUNT)])
    caller: Callable[[int], Awaitable[None]] = {"propose": propose, "execute": execute, "keyed": keyed, "read": read}[
        load.call
    ]
    # The others send each call before this task does, so one more round of their sending belongs into the count. But a node
    # that answers a client in two parts would also run that round before the count ends.
    further = 0 if load.at_client and run.side == "leader" else 1
    others = [asyncio.create_task(caller(2 * rounds + further)) for _ in range(callers - 1)]
    await asyncio.sleep(0)  # so this task is the last caller of each round
    await caller(rounds)
    with counting:
        await caller(rounds)
    await asyncio.sleep(0)  # ends the last callback that is counted
    end()
    await asyncio.gather(*others)


@contextmanager
def counting_callbacks(is_counted: Callable[[asyncio.Handle], bool], counted: Counted) -> Iterator[None]:
    """Passes callbacks of the event loop to ``counted``, but leaves out the work of the simulated connections."""
    run, write, deliver = asyncio.Handle._run, _End.write, _End._deliver
    written: list[tuple[_End, bytes]] = []
    receives_here = False

    def callback(handle: asyncio.Handle) -> None:
        nonlocal receives_here
        if getattr(handle._callback, "__func__", None) is _End._receive:
            receives_here = is_counted(handle)
            run(handle)
        elif is_counted(handle):
            counted(partial(run, handle))
        else:
            run(handle)
        while written:
            write(*written.pop(0))

    def receive(end: _End, size: int) -> None:
        return counted(partial(end._protocol.buffer_updated, size)) if receives_here else deliver(end, size)

    with (
        patch.object(asyncio.Handle, "_run", callback),
        patch.object(_End, "_deliver", receive),
        patch.object(_End, "write", lambda end, data: written.append((end, data))),
    ):
        yield
    for end, data in written:
        write(end, data)


def play(run: Run, counted: Counted, end: Callable[[], object] = lambda: None) -> None:
    """Runs a load, and passes all work of one side to ``counted``. Calls ``end`` after the last of it."""
    load = LOADS[run.load]
    tuning = paxos.Tuning(window=8, batch_bytes=1 << 20, segment_bytes=1 << 22, direct_io=True)
    with ExitStack() as stack:
        # The simulator's wrapper has a method `validate`. With it, proposals would not take the path of a real node.
        stack.enter_context(patch("paxos.testing.cluster.watched", lambda replica, key, machine: machine))
        stack.enter_context(patch("paxos.testing.cluster.write_sets_of"))  # the simulator compares each write set
        # The simulator's clock traces each line of a command. That of a real node has a timer.
        stack.enter_context(patch("paxos.testing.cluster.CallClock", partial(CallClock, lambda seconds, tick: None)))
        stack.enter_context(patch("paxos.testing.connections.IN_PIECES_SHARE", 0))
        cluster = stack.enter_context(SimCluster(load.machine, tuning=tuning))
        cluster.run(cluster.settle())
        leader_id = cluster.leader().status().result().node_id
        group = cluster.run(cluster.connect(leader_id)) if load.at_client else cluster.leader()
        # The tasks of the callers belong to no node.
        threads: list[object] = [None] if run.side == ("client" if load.at_client else "leader") else []
        if run.side != "client":
            threads.append(cluster._processes[leader_id if run.side == "leader" else leader_id % 3 + 1].thread)
        select = cluster.loop._selector.select
        if run.side == "native":  # the simulated threads run while the event loop waits
            counting = patch.object(cluster.loop._selector, "select", lambda timeout: counted(partial(select, timeout)))
        else:
            counting = counting_callbacks(lambda handle: handle._context.get(RUNNING) in threads, counted)
        cluster.run(make_calls(group, run, counting, end))


def count_instructions(library: str) -> None:
    requests = ctypes.PyDLL(library)
    requests.counted.argtypes, requests.counted.restype = [ctypes.py_object], ctypes.py_object
    for run in RUNS:
        play(run, requests.counted, partial(requests.dump, str(run).encode()))


if __name__ == "__main__":
    gc.disable()  # the cost of a collection depends on all objects of the process
    if sys.argv[1:]:
        count_instructions(sys.argv[1])
    else:
        for each in {run.load: run for run in RUNS if run.callers == 1}.values():
            play(each, lambda function: function())
