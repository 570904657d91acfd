"""The group through which the job of ``run_on_leader`` writes. No write takes effect after the next job has begun (rule 52).

The fence is the expiry of rule 39, which the group checks where it orders a write. Here a write expires ``lease`` after a steady
time that its node has applied while it led. The next job begins only after the log has passed all these times.
"""

from collections.abc import Sequence
from typing import Any

from paxos.api.backend import use_context
from paxos.api.group import Group, SyncGroup, parts_of
from paxos.api.waiting import blocking
from paxos.errors import Fenced
from paxos.group.calls.retry import OneCall
from paxos.group.system.records import ASK_TIME
from paxos.group.tasks.completion import Completion, Then, complete, nanoseconds
from paxos.machine.calls import required_key
from paxos.node.calls import execute
from paxos.node.calls.attempts import NodeWrite
from paxos.node.calls.local_group import LocalGroup, all_encoded, encoded
from paxos.status import Leader


class _Single(OneCall):
    """A call of ``execute`` that shares its batch with no other, because they would share its expiry."""

    def set_result(self, results: list[object], /) -> None:
        complete(self.completions[0], results[0])

    def set_results_at(self, indexes: Sequence[int], results: list[object], /) -> None:
        self.set_result(results)


class Tenure(LocalGroup):
    """The calls of one run of a job, on the node that is ``leader`` of ``group``. The job gets ``handle()``."""

    def __init__(self, group: Group | SyncGroup, leader: Leader, lease: float) -> None:
        backend, self._waiter = parts_of(group)
        calls = backend.rpcs
        super().__init__(calls.runtime, calls._applying, calls.group, None)
        self._is_sync, self._context = isinstance(group, SyncGroup), getattr(backend, "context", None)
        self._leadership, self._lease_ns = (leader.node_id, leader.version), nanoseconds(lease)
        self._is_over = False

    def handle(self) -> Group | SyncGroup:
        return use_context(SyncGroup(self) if self._is_sync else Group(self, self._waiter), self._context)

    def end(self) -> None:
        self._is_over = True

    def logged_time(self) -> Any:
        """Puts the present steady time into the log, and returns it in ns. With asyncio, await the result."""
        return blocking(Tenure._log_time)(self) if self._is_sync else self._log_time()

    async def _log_time(self) -> int:
        group, done = self.group, self._waiter.expect(timeout := self._lease_ns / 1e9)
        group.proposals.submit_record(Then(done, lambda _: group.agreed.times.steady), ASK_TIME, timeout)
        steady: int = await done
        return steady

    def leads(self) -> bool:
        """Asks the engine, because it learns of a new leader before this node applies any of that leader's instances."""
        status = self.group.engine.status()
        return not self._is_over and status.role == "leader" and status.leadership == self._leadership

    def _lifetime(self) -> int:
        if not self.leads():
            raise Fenced(
                "this run of the job is over, or its node no longer leads, so the value was not executed. Let the job return"
            )
        return self._lease_ns

    def execute(
        self, done: Completion, value: Any, key: str | bytes | None, timeout: float, machine: int | None
    ) -> None:
        group = self.group
        into, until = group.proposals.choice.of((value,), machine), (group.engine.now() + nanoseconds(timeout)) / 1e9
        data, form = encoded(group, value, into)
        keys = None if key is None else [(required_key(key), data)]
        values = execute.checked(group, [data], into, execute.KEYED_HEAD_BYTES if keys else execute.HEAD_BYTES)
        call = _Single(done if form is None else Then(done, form), until, values, keys)
        watcher = execute.sender_of(self.runtime, group).watcher
        NodeWrite(self.runtime, group, watcher, call, into, lifetime=self._lifetime).start()

    def execute_many(self, done: Completion, values: Sequence[Any], timeout: float, machine: int | None) -> None:
        group, values = self.group, list(values)
        into = group.proposals.choice.of(values, machine)
        execute.execute_many(
            self.runtime, group, *all_encoded(group, done, values, into), timeout, into, self._lifetime
        )

    # A plain proposal has no expiry.
    def propose(self, done: Completion, value: Any, timeout: float, machine: int | None) -> None:
        self.execute(done, value, None, timeout, machine)

    propose_many = execute_many
