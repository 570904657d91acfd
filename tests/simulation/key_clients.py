"""Clients that execute values with keys. They repeat each call until they know its outcome, abandon some keys, and
sometimes make the same call at two nodes.

``Workload.check`` checks all answers: the answers for one key must have the same result, a value reported as not
applied must never be applied, and a value reported as applied must be applied.
"""

import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from paxos.errors import Fenced, KeyReused, PaxosError, ResultNotKept
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.records import SYSTEM_ID
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.calls import Outcome, required_key
from paxos.node.calls.execute import abandon, execute
from paxos.testing.cluster import MS, SimReplica, Violation
from simulation.callback import Callback
from simulation.workload import Client, Workload

__all__ = ["KeyClient", "check_tables"]


class _InLoop:
    """Makes a call share its batch, as a call with asyncio does. The callbacks of the node stand for the event loop."""

    def __init__(self, call: Callback, at: SimReplica) -> None:
        self.done, self.set_result, self.set_exception = call.done, call.set_result, call.set_exception
        self.call_soon = at.runtime.tasks.background.soon

    def get_loop(self) -> _InLoop:
        return self


class KeyClient(Client):
    """Calls one operation at a time, each with its own key. Repeats each operation until its outcome is known."""

    def __init__(self, workload: Workload, number: int, dice: random.Random) -> None:
        super().__init__(workload)
        self.dice = dice
        self.register = b"t%d" % number
        self.machine = self.register[-1] % workload.machines
        self.key: bytes | None = None  # of the operation that is in progress
        self.value = b""
        self.abandoning = False  # whether this client has begun to abandon the key

    def _call(
        self, do: Callable[[SimReplica, Callback], None], then: Callable[[Any], None], failed: Callable[[Any], None]
    ) -> None:
        """Begins a call at a random running node. If no node runs, tries again later."""
        if self.workload.over:
            return
        self.to = self.workload.running(self.dice)
        if self.to is None:
            self.later(20 * MS, lambda: self._call(do, then, failed))
            return
        self.call = call = Callback(then, failed)
        try:
            do(self.to, call)
        except PaxosError as error:
            call.set_exception(error)

    @property
    def timeout(self) -> float:
        return self.dice.choice(self.workload.timeouts)

    # -- the operations

    def step(self) -> None:
        workload = self.workload
        if workload.over:
            return
        number = workload.next_number()
        self.key = required_key(b"%d" % number)
        self.value = b"key:%b:+%d:%b" % (self.register, number, b"." * self.dice.choice(workload.paddings))
        self.abandoning = False
        self.attempt()

    def _side(self, at: SimReplica) -> GroupRuntime:
        side = at.side(self.workload.group)
        assert side is not None, "the caller has chosen a node that runs the group"
        return side

    def _execute(self, key: bytes, value: bytes, at: SimReplica, call: Callback) -> None:
        execute(at.runtime, self._side(at), _InLoop(call, at), value, None, key, self.timeout, self.machine)

    def _abandon(self, key: bytes, at: SimReplica, call: Callback) -> None:
        abandon(at.runtime, self._side(at), call, key, self.timeout)

    def attempt(self) -> None:
        """Executes the value, for the first time or again."""
        if self.key is None:
            return  # the operation has ended
        if self.dice.random() < 0.15:
            self._echo(self.key, self.value)
        self._call(partial(self._execute, self.key, self.value), self._known, self._failed)

    def _echo(self, key: bytes, value: bytes) -> None:
        """Makes the same call without waiting for the answer. ``Workload.check`` checks the answer later."""
        if (to := self.workload.running(self.dice)) is None:
            return
        call = Callback(lambda result: self.workload.told.append((value, result)))
        try:
            self._execute(key, value, to, call)
        except PaxosError as error:
            call.set_exception(error)

    def _give_up(self) -> None:
        if self.key is not None:
            self.abandoning = True
            self._call(partial(self._abandon, self.key), self._settled, self._failed)

    def _settled(self, found: Outcome) -> None:
        if found.applied:
            self._known(None)
            return
        if self.dice.random() < 0.5 and self.key is not None:
            self._echo(self.key, self.value)  # this copy must not be applied
        self._fenced()

    def _fenced(self) -> None:
        self.workload.refused.append(self.value)
        self._next("abandoned")

    def _known(self, result: bytes | None) -> None:
        if result is None:
            self.workload.applied.append(self.value)
            self._next("applied, not kept")
        else:
            self.workload.answered(self.value, result, int(result.split()[0]))
            self._next("answered under keys")

    def _failed(self, error: PaxosError) -> None:
        if isinstance(error, KeyReused):
            raise Violation(f"a repeated call was taken for another request: {error}")
        if isinstance(error, ResultNotKept):
            self._known(None)
        elif isinstance(error, Fenced):
            if not self.abandoning:
                raise Violation(f"key {self.key!r} was fenced, although no client had abandoned it")
            self._fenced()
        else:
            again = self._give_up if self.dice.random() < 0.3 else self.attempt
            self.later(self.workload.pause(), again)

    def _next(self, what: str) -> None:
        """Counts the outcome of the operation, and begins the next one later."""
        self.workload.outcomes[what] += 1
        self.key = None
        self.later(self.workload.pause())

    # -- the world

    def interrupted(self) -> None:
        self.later(self.workload.pause(), self.step if self.key is None else self.attempt)

    def finish(self) -> None:
        if self.key is not None:
            self._next("unknown under keys")
        self.call.give_up()


def check_tables(replicas: Iterable[SimReplica], group: int = 0) -> None:
    """Checks that the tables of keys, callers and parts of these nodes agree. The nodes must have caught up."""
    first: tuple[int, object] | None = None
    for replica in replicas:
        side = replica.side(group)
        table = side.applier.by_id.get(SYSTEM_ID) if side is not None else None
        if isinstance(table, SystemMachine):
            decided = len(table.agreed.keys), table.callers.decided(), table.parts.decided()
            if first is None:
                first = (replica.id, decided)
            elif first[1] != decided:
                raise Violation(
                    f"the tables of node {replica.id} and node {first[0]} differ: {decided!r}, {first[1]!r}"
                )
