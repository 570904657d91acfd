"""Clients that propose values with tokens. They repeat each proposal until they know its outcome, and sometimes send
extra copies of it.

``Workload.judge`` checks all answers: the answers for one token must have the same result, a value reported as not
applied must never be applied, and a value reported as applied must be applied.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

from paxos.errors import Fenced, PaxosError, ResultNotKept, SessionExpired
from paxos.group.tokens import Outcome, Session, Token, open_session, outcome, propose
from paxos.system.records import SYSTEM
from paxos.system.system_machine import SystemMachine
from paxos.testing.cluster import MS, Callback, Replica, Violation
from paxos.testing.workload import Client, Workload

__all__ = ["TokenClient", "judge_sessions"]


class TokenClient(Client):
    """Calls one operation at a time, each with its own token. Repeats each operation until its outcome is known."""

    def __init__(self, workload: Workload, number: int, dice: random.Random) -> None:
        super().__init__(workload)
        self.dice = dice
        self.key = b"t%d" % number
        self.machine = self.key[-1] % workload.machines
        self.lifetime = dice.choice([30, 300, 10**6])
        self.session: Session | None = None
        self.token: Token | None = None
        self.value = b""
        self.fencing = False  # whether this client has asked for the outcome of the token, which fences the token
        self.unsaid: list[Token] = []  # tokens that have a known outcome, but are not acknowledged yet

    def _call(
        self, do: Callable[[Any, Callback], None], then: Callable[[Any], None], failed: Callable[[Any], None]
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
            do(self.to.side(self.workload.group), call)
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
        if self.session is None:
            self._call(
                lambda group, call: open_session(group.proposals, call, self.lifetime, self.timeout),
                self._opened,
                lambda error: self.later(workload.pause()),
            )
            return
        if len(self.unsaid) > 20 or (self.unsaid and self.dice.random() < 0.3):
            for token in self.unsaid:
                self.session.acknowledge(token)
            self.unsaid = []
        self.token = Token.parse(str(self.session.token()))
        self.value = b"tok:%b:+%d:%b" % (self.key, workload.next_number(), b"." * self.dice.choice(workload.paddings))
        self.fencing = False
        self.attempt()

    def _opened(self, session: Session) -> None:
        self.session, self.unsaid = session, []
        self.later(self.workload.pause())

    def attempt(self) -> None:
        """Proposes the value, for the first time or again."""
        if self.token is None:
            return  # the operation has ended
        token, value, timeout = self.token, self.value, self.timeout
        if self.dice.random() < 0.15:
            self._echo(token, value)
        self._call(
            lambda group, call: propose(group.proposals, call, value, token, timeout, self.machine),
            self._known,
            self._failed,
        )

    def _echo(self, token: Token, value: bytes) -> None:
        """Sends a copy of the proposal without waiting for the answer. ``Workload.judge`` checks the answer later."""
        to = self.workload.running(self.dice)
        if to is None or (side := to.side(self.workload.group)) is None:
            return
        call = Callback(lambda result: self.workload.told.append((value, result)))
        try:
            propose(side.proposals, call, value, token, self.timeout, self.machine)
        except PaxosError as error:
            call.set_exception(error)

    def _ask(self) -> None:
        if self.token is None:
            return
        token, timeout = self.token, self.timeout
        self.fencing = True
        self._call(lambda group, call: outcome(group.proposals, call, token, timeout), self._settled, self._failed)

    def _settled(self, found: Outcome) -> None:
        if found.applied:
            self._known(found.result)
            return
        if self.dice.random() < 0.5 and self.token is not None:
            self._echo(self.token, self.value)  # this copy must not be applied
        self._fenced()

    def _fenced(self) -> None:
        self.workload.refused.append(self.value)
        self._next("fenced")

    def _known(self, result: bytes | None) -> None:
        if result is None:
            self.workload.applied.append(self.value)
            self._next("applied, not kept")
        else:
            self.workload.answered(self.value, result, int(result.split()[0]))
            self._next("answered under tokens")

    def _failed(self, error: PaxosError) -> None:
        if isinstance(error, SessionExpired):
            self.session = None
            self._next("expired")
        elif isinstance(error, ResultNotKept):
            self._known(None)
        elif isinstance(error, Fenced):
            if not self.fencing:
                raise Violation(f"token {self.token} was fenced, although no client had asked for its outcome")
            self._fenced()
        else:
            again = self._ask if self.dice.random() < 0.3 else self.attempt
            self.later(self.workload.pause(), again)

    def _next(self, what: str) -> None:
        """Counts the outcome of the operation, and begins the next one later."""
        self.workload.outcomes[what] += 1
        token, self.token = self.token, None
        if self.session is not None and token is not None:
            self.unsaid.append(token)
        self.later(self.workload.pause())

    # -- the world

    def interrupted(self) -> None:
        self.later(self.workload.pause(), self.step if self.token is None else self.attempt)

    def finish(self) -> None:
        if self.token is not None:
            self._next("unknown under tokens")
        self.call.give_up()


def judge_sessions(replicas: Iterable[Replica], group: int = 0) -> None:
    """Checks that the session tables of these nodes agree. The nodes must have caught up."""
    first: tuple[int, object] | None = None
    for replica in replicas:
        side = replica.side(group)
        table = side.applier.by_id.get(SYSTEM) if side is not None else None
        if isinstance(table, SystemMachine):
            decided = table.sessions.decided(), table.parts.decided()
            if first is None:
                first = (replica.id, decided)
            elif first[1] != decided:
                raise Violation(
                    f"the sessions of node {replica.id} and node {first[0]} differ: {decided!r}, {first[1]!r}"
                )
