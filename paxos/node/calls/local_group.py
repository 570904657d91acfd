"""The calls of a node in this process; see :mod:`paxos.api.backend`. They may begin on any thread.

Each call ends by completing ``done``. ``execute``, ``propose`` and ``read`` first try a fast path, and fall back to the general
one. ``into`` is the id of the target state machine, and a *form* is the function that decodes the result of a typed call.
"""

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, cast

from paxos.config import CATCH_UP_SECONDS, given_address, reachable_from
from paxos.errors import ConfigError, NodeClosed, NotAvailable, PaxosError, UnknownGroup, no_cluster_advice
from paxos.group.events.feed import Feed
from paxos.group.group_runtime import GroupRuntime
from paxos.group.leader_calls import hand_over, set_lease
from paxos.group.members.leadership import Leader, lease_not_chosen, not_taken_over
from paxos.group.members.member_table import ChangeKind, Members, MembershipChange
from paxos.group.members.placement import GroupMove
from paxos.group.system.records import EVENT_LOG_BYTES, EventLimit, KeyLimit, Lifetime, Quota, Record, ResetTime, Resume
from paxos.group.system.skip_list import value_id
from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.completion import Completion, Then, ThenEach, complete, complete_with, nanoseconds
from paxos.group.tasks.subscriptions import ENDED, NextChange
from paxos.machine._calls import Query, encoded_by_method
from paxos.machine.calls import Command, method_for, required_key, value_bytes
from paxos.native.engine._receiver import raw_size
from paxos.node.calls import execute
from paxos.node.cluster.lookups import Absent, Reference
from paxos.node.node_runtime import NodeRuntime

if TYPE_CHECKING:
    from paxos.node.backups.backup_stream import BackupStream

YEAR_SECONDS: Final = 365 * 86400
MOST_KEYS: Final = 10**9
_CALLS: Final = (Command, Query)

_Value = bytes | Command[Any]


_FORKED: Final = (
    "this process is a forked child, but the node runs in the parent process, which opened it. Start the node with `paxos run`, "
    "and let each worker use paxos.connect or paxos.connect_sync"
)


@dataclass(slots=True)
class Applying(ProcessBound):
    """Where a node applies values. All its handles share this object."""

    thread: threading.Thread
    has_callers: bool
    """Whether the calls begin on that thread, as with asyncio."""


class SimulatedApplying(Applying):
    forked = False  # a simulated node has no threads and no descriptors, so it survives a fork


class LocalGroup:
    """The calls of one group.

    ``reference`` is set while the calls must look the group up by name; see :mod:`paxos.node.cluster.lookups`.
    """

    __slots__ = ("_applying", "_last", "_reference", "_runtime")
    in_process: ClassVar[bool] = True

    def __init__(
        self, runtime: NodeRuntime, applying: Applying, group: GroupRuntime, reference: Reference | None
    ) -> None:
        self._runtime = runtime
        self._applying = applying
        #: May be stale; `reference` may have a newer group. Only fast paths use this directly, since a closed group rejects them.
        self._last = group
        self._reference = reference

    @property
    def group(self) -> GroupRuntime:
        """The group. Raises NotAvailable while only other nodes host the group, and works again once it moves back."""
        group = self._found() or self._last
        if type(group) is GroupRuntime and group.state.moved_away:
            self._last = group = self._runtime.groups.get(group.name, group.id)
        return group

    @property
    def runtime(self) -> NodeRuntime:
        """The node of the group."""
        return self._runtime

    @property
    def id(self) -> int:
        """The id of the group, even if other nodes hold it. 0: the first group, or one that was not found yet."""
        return self._last.id if self._reference is None else self._reference.id

    @property
    def rpcs(self) -> Self:
        return self

    def refuse_fork(self) -> None:
        """Raises NodeClosed in a forked child. The fast paths rely on the caller's waiter to have checked this."""
        if self._applying.forked:
            raise NodeClosed(_FORKED)

    def _found(self) -> GroupRuntime | None:
        """Returns the group that was found last. Raises NodeClosed in a forked child."""
        if self._applying.forked:
            raise NodeClosed(_FORKED)
        reference = self._reference
        return self._last if reference is None else reference.group

    def _call(
        self, done: Completion, timeout: float, begin: Callable[[GroupRuntime, Completion, float], object]
    ) -> None:
        """Begins a call that must see all earlier creates and drops. ``begin`` gets a completion and the seconds left."""
        reference = self._reference
        if reference is not None and (group := reference.group) is not None:
            if group.id == reference.seen and (group.state.tombstoned or group.state.closed):
                reference.bind(group.id)  # the handle belongs to this group, not to a later one with the same name
            if group.id == reference.id:
                self._last = group
                self._reference = reference = None
        if reference is None:
            begin(self.group, done, timeout)
        else:
            self._runtime.lookups.call(reference, done, timeout, begin)

    def _end_after(self, done: Completion, timeout: float, late: Callable[[], PaxosError]) -> None:
        """Adds a timeout to a call that has none of its own."""

        def end() -> None:
            if not done.done():
                complete_with(done, group.state.explain(late()) if (group := self._found()) else late())

        if timeout < math.inf and not done.done():
            self._runtime.tasks.background.later(max(nanoseconds(timeout), 0) / 1e9, end)

    def refuse_own_thread(self) -> None:
        own = group.applier.thread if (group := self._found()) else None
        if threading.current_thread() in (self._applying.thread, own):
            raise RuntimeError(
                "a call in apply() or in a callback would wait for its own thread for ever. Make it on another thread"
            )

    # -- writes

    def execute(
        self, done: Completion, value: _Value, key: str | bytes | None, timeout: float, machine: int | None
    ) -> None:
        attempt: Completion | None = done
        if (reference := self._reference) is not None:
            again = LocalGroup._execute, self, value, key, machine
            attempt = self._runtime.lookups.first_attempt(reference, self._last, done, timeout, again)
        if attempt is None:
            self._call(done, timeout, partial(self._execute, value, key, machine))
            return
        proposals = self._last.proposals
        into = proposals.choice.only if machine is None else machine
        if into is None:
            into = proposals.choice.of((value,), None)
        if not (
            proposals.collector.add(attempt, value, timeout, into)
            if key is None
            else proposals.keyed.add_keyed(attempt, value, key, timeout, into)
        ):
            try:
                self._execute(value, key, into, self.group, attempt, timeout)
            except UnknownGroup as error:
                attempt.set_exception(error)  # a new handle then tries the next group with this name

    def _execute(
        self,
        value: _Value,
        key: str | bytes | None,
        machine: int | None,
        group: GroupRuntime,
        done: Completion,
        timeout: float,
    ) -> None:
        into = group.proposals.choice.of((value,), machine)
        data, form = encoded(group, value, into)
        execute.execute(self._runtime, group, done, data, form, key, timeout, into)

    def execute_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would use up an iterator

        def begin(group: GroupRuntime, done: Completion, left: float) -> None:
            into = group.proposals.choice.of(values, machine)
            execute.execute_many(self._runtime, group, *all_encoded(group, done, values, into), left, into)

        self._call(done, timeout, begin)

    def abandon(self, done: Completion, key: str | bytes, timeout: float) -> None:
        checked = required_key(key)

        def begin(group: GroupRuntime, done: Completion, left: float) -> None:
            execute.abandon(self._runtime, group, done, checked, left)

        self._call(done, timeout, begin)

    def propose(self, done: Completion, value: _Value, timeout: float, machine: int | None) -> None:
        if self._reference is not None:
            self._call(done, timeout, partial(_propose, value, machine))
            return
        proposals = self._last.proposals
        into = proposals.choice.only if machine is None else machine
        if into is None or not proposals.submit_fast_path(done, value, timeout, into):
            _propose(value, machine, self.group, done, timeout)

    def propose_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would use up an iterator

        def begin(group: GroupRuntime, done: Completion, left: float) -> None:
            into = group.proposals.choice.of(values, machine)
            group.proposals.submit_many(*all_encoded(group, done, values, into), left, into)

        self._call(done, timeout, begin)

    # -- reads

    def read(
        self,
        done: Completion,
        queries: Sequence[Any],
        single: bool,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        machine: int | None,
        with_cursor: bool,
    ) -> None:
        reference, group, queries = self._reference, self._last, tuple(queries)  # `choice.of` would use up an iterator
        attempt: Completion | None = done
        if reference is not None:
            again = LocalGroup._read, self, queries, single, consistency, max_staleness, machine, with_cursor
            lookups = self._runtime.lookups
            attempt = None if consistency == "stale" else lookups.first_attempt(reference, group, done, timeout, again)
        if attempt is not None and group.state.serves and not with_cursor:
            into = group.proposals.choice.only if machine is None else machine
            if type(into) is int:
                at_once = self._applying.has_callers and not group.applier.applying
                try:
                    group.reads.submit(attempt, queries, single, into, consistency, max_staleness, timeout, at_once)
                except UnknownGroup as error:  # the applying thread has just ended the group
                    attempt.set_exception(error)
                return
        begin = partial(self._read, queries, single, consistency, max_staleness, machine, with_cursor)
        if reference is not None and consistency == "stale" and max_staleness is None:  # this read needs no other node
            reference.bind(self.group.id)
            begin(self.group, done, timeout)
        else:
            self._call(done, timeout, begin)

    def _read(
        self,
        queries: Sequence[Any],
        single: bool,
        consistency: str,
        max_staleness: float | None,
        machine: int | None,
        with_cursor: bool,
        group: GroupRuntime,
        done: Completion,
        timeout: float,
    ) -> None:
        into = group.proposals.choice.of(queries, machine)
        if with_cursor:  # a read ends before the next instance is applied
            done = Then(done, lambda answer: (answer, group.publisher.cursor()))
        at_once = self._applying.has_callers and not group.applier.applying
        group.reads.submit(done, queries, single, into, consistency, max_staleness, timeout, at_once)

    def watch(
        self, done: Completion, query: Query[Any], known: bytes, timeout: float, machine: int | None
    ) -> Callable[[], object]:
        def begin(group: GroupRuntime, done: Completion, left: float) -> None:
            choice = group.proposals.choice
            into = choice.of_client([query.method.owner_name], True, choice.of((query,), machine))
            self._runtime.watches.poll(group, done, into, query.data, known, left)

        self._call(done, timeout, begin)
        return bool  # the node sees when `done` has ended

    def identity(self) -> tuple[str, object]:
        name = self._last.name if self._reference is None else self._reference.name
        group = self._found()
        return name, (self._runtime, group, group and group.applier.restores)  # a restore may take the state back

    def subscribe(self, done: Completion, feed: Feed) -> None:
        def begin(group: GroupRuntime, done: Completion, left: float) -> None:
            group.publisher.attach(feed, done, left, group.publisher.arrival())

        self._call(done, feed.timeout, begin)

    # -- the leader, and the state of the node

    def wait_ready(self, done: Completion, timeout: float) -> None:
        readiness = self._runtime.cluster.readiness
        nanoseconds(timeout)
        self._call(done, timeout, lambda group, done, _: readiness.wait(group, done))
        self._end_after(done, timeout, lambda: readiness.late(self._last, timeout))

    def status(self, done: Completion, timeout: float) -> None:
        _answer_at_once(done, self._runtime.status(self.group), timeout)

    def leader(self, done: Completion, timeout: float) -> None:
        _answer_at_once(done, self.group.leadership.now, timeout)

    def on_leader_change(self, call: Callable[[Leader | None], object]) -> Callable[[], None]:
        return self.group.leadership.watch(call)

    def leaders(self) -> NextChange:
        group = self.group
        return partial(self._next_change, group, group.leadership.watch, lambda: group.leadership.now)

    def _next_change(
        self,
        group: GroupRuntime,
        watch: Callable[[Callable[[Any], object], Callable[[], object]], Callable[[], None]],
        now: Callable[[], object],
        done: Completion,
        known: object,
    ) -> Callable[[], None]:
        def complete_if_changed(*_: object) -> None:
            if (self._found() or self._last).closed or group.closed:  # in a forked child, the first test raises
                complete(done, ENDED)
            elif (newest := now()) != known:
                complete(done, newest)

        stop = watch(complete_if_changed, complete_if_changed)
        complete_if_changed()
        return stop

    # -- the calls of `admin`

    def checkpoint(self, done: Completion, timeout: float) -> None:
        self._call(done, timeout, lambda group, done, _: group.checkpoint(done))

    def skip(self, done: Completion, timeout: float, *, instance: int, index: int, checksum: str) -> None:
        nanoseconds(timeout)
        self.group.skip_vote.begin(done, value_id(instance, index, checksum), timeout)

    def transfer(self, done: Completion, timeout: float, *, node_id: int) -> None:
        def begin(group: GroupRuntime, done: Completion, _: float) -> None:
            self._runtime.balancer.appoint(group, hand_over(group, node_id, done), node_id)

        nanoseconds(timeout)  # a wrong timeout must fail before the hand-over begins
        self._call(done, timeout, begin)
        self._end_after(done, timeout, lambda: not_taken_over(node_id, timeout))

    def set_lease(self, done: Completion, timeout: float, *, seconds: float, shared: bool) -> None:
        async def share(group: GroupRuntime) -> None:
            await self._runtime.cluster.versions.allow_shared_leases(deadline)
            set_lease(group, seconds, chosen := tasks.future(), shared=True)
            await chosen

        tasks = self._runtime.tasks
        deadline = tasks.now() + nanoseconds(timeout)  # a wrong timeout must fail before the length is proposed
        if shared:
            self._call(done, timeout, lambda group, done, _: tasks.start(share(group), done))
        else:
            self._call(done, timeout, lambda group, done, _: set_lease(group, seconds, done))
        self._end_after(done, timeout, lambda: lease_not_chosen(timeout))

    def set_event_limit(self, done: Completion, timeout: float, *, size: int) -> None:
        low, high = EVENT_LOG_BYTES
        if type(size) is not int or not low <= size <= high:
            raise ConfigError(f"the limit of events must be a whole number of bytes from {low} to {high}, not {size!r}")
        self._set(done, EventLimit(size), timeout)

    def set_quota(self, done: Completion, timeout: float, *, size: int) -> None:
        if type(size) is not int or not 0 <= size < 1 << 63:
            raise ConfigError(f"a quota must be a whole number of bytes, or 0 for none, not {size!r}")
        self._set(done, Quota(size), timeout)

    def set_key_limit(self, done: Completion, timeout: float, *, keys: int) -> None:
        if type(keys) is not int or not 1 <= keys <= MOST_KEYS:
            raise ConfigError(f"the limit of keys must be a whole number from 1 to {MOST_KEYS}, not {keys!r}")
        self._set(done, KeyLimit(keys), timeout)

    def set_key_lifetime(self, done: Completion, timeout: float, *, seconds: float) -> None:
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 1 <= seconds <= YEAR_SECONDS:
            raise ConfigError(f"the lifetime of keys must be from 1 to {YEAR_SECONDS} seconds, not {seconds!r}")
        self._set(done, Lifetime(int(seconds * 1e9)), timeout)

    def _set(self, done: Completion, record: Lifetime | KeyLimit | EventLimit | Quota, timeout: float) -> None:
        def begin(group: GroupRuntime, done: Completion, left: float) -> None:
            if not self._runtime.cluster.versions.bootstrapped:
                advice = no_cluster_advice(self._runtime.engine.knows_cluster())
                raise NotAvailable(
                    f"the cluster has not been bootstrapped yet: call this after wait_ready() has returned. {advice}"
                )
            _submit(record, group, done, left)

        self._call(done, timeout, begin)

    def resume(self, done: Completion, timeout: float) -> None:
        self._call(done, timeout, partial(_submit, Resume()))

    def reset_time(self, done: Completion, timeout: float) -> None:
        self._call(done, timeout, partial(_submit, ResetTime()))


def _submit(record: Record, group: GroupRuntime, done: Completion, timeout: float) -> None:
    group.proposals.submit_record(done, record.encode(), timeout)


def _answer_at_once(done: Completion, fact: object, timeout: float) -> None:
    nanoseconds(timeout)  # refuse a wrong timeout as a client does, although the answer takes no time
    done.set_result(fact)


def encoded(group: GroupRuntime, value: _Value, machine: int) -> tuple[bytes, Callable[[Any], object] | None]:
    """Checks a value or a command. Returns its bytes, and the function that decodes its result, if it needs one."""
    if isinstance(value, _CALLS):
        return value.data, method_for(value, group.proposals.machines.get(machine)).result
    data = value_bytes(value)
    group.proposals.check_commands((data,), machine)  # refuses bytes that are not a command
    return data, None


def all_encoded(
    group: GroupRuntime, done: Completion, values: Sequence[_Value], machine: int
) -> tuple[Completion, Sequence[bytes]]:
    """Like :func:`encoded`, for a list of values. Returns the completion for their results, and their bytes."""
    if raw_size(cast("list[_Value]", values)) >= 0:
        data = cast("list[bytes]", values)
        group.proposals.check_commands(data, machine)
        return done, data
    data, forms, _ = encoded_by_method(list(values), lambda value: encoded(group, value, machine))
    return ThenEach(done, forms), data


def _propose(value: _Value, machine: int | None, group: GroupRuntime, done: Completion, timeout: float) -> None:
    """Begins a proposal that cannot take the fast path."""
    into = group.proposals.choice.of((value,), machine)
    data, form = encoded(group, value, into)
    group.proposals.submit(done if form is None else Then(done, form), data, timeout, into)


class LocalNode(LocalGroup):
    """The calls of the first group, and those that concern the whole node or cluster."""

    def __init__(self, runtime: NodeRuntime, applying: Applying) -> None:
        super().__init__(runtime, applying, runtime.first, None)
        self.process: ProcessBound = applying

    def named(self, name: str, id_: int = 0) -> LocalGroup:
        """Returns the backend of a group. With ``id_``, its calls never reach another group with the same name."""
        self.refuse_fork()
        reference = self._runtime.lookups.reference(name, id_)
        group = reference.group or cast("GroupRuntime", Absent(self._runtime.groups, reference))
        return LocalGroup(self._runtime, self._applying, group, reference)

    def of(self, group: GroupRuntime) -> LocalGroup:
        """Returns the backend of a group that the caller has already looked up."""
        return self if group is self._last else LocalGroup(self._runtime, self._applying, group, None)

    def create_group(
        self, done: Completion, name: str, kind: str, voters: Sequence[int] | None, timeout: float
    ) -> None:
        made = Then(done, lambda row: self.named(name, row.id))
        self._runtime.cluster.create_group(made, name, kind, voters, timeout)

    def groups(self, done: Completion, timeout: float) -> None:
        self.refuse_fork()
        _answer_at_once(done, [info for info in self._runtime.groups.infos() if not info.restoring], timeout)

    def drop_group(self, done: Completion, timeout: float, *, name: str, force: bool, group: int = 0) -> None:
        self._runtime.cluster.drop_group(done, name, timeout, force, group)

    def members(self, done: Completion, timeout: float) -> None:
        _answer_at_once(done, self.group.members.present(), timeout)

    # -- the calls of `admin`

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        return self.group.members.watch(call)

    def memberships(self) -> NextChange:
        group = self.group
        return partial(self._next_change, group, group.members.watch, lambda: group.members.now)

    def group_changes(self) -> NextChange:
        first, cluster = self.group, self._runtime.cluster

        def watch(call: Callable[[Any], object], ended: Callable[[], object]) -> Callable[[], None]:
            stops = cluster.group_changes.add(call), first.members.watch(bool, ended)  # the second only calls `ended`

            def stop() -> None:
                for each in stops:
                    each()

            return stop

        return partial(self._next_change, first, watch, lambda: cluster.groups_hash)

    def change_members(
        self, done: Completion, timeout: float, *, kind: str, node_id: int, other: int, address: str, give_up: list[str]
    ) -> None:
        change = MembershipChange.checked(ChangeKind[kind], node_id, other, address, give_up)
        reach = reachable_from(given_address(address)[0]) if change.address else None
        if reach == "anywhere" and self._runtime.unprotected:  # rule 40
            raise ConfigError(
                f"{address} is not a loopback address, and this node has no TLS, so all data would travel in clear. First "
                "restart the nodes with secret= or tls=, or with insecure=True. See `paxos help security`"
            )
        self._runtime.cluster.changes.request(done, change, timeout)

    def set_voters(self, done: Completion, timeout: float, *, name: str, voters: Sequence[int] | None) -> None:
        self._runtime.cluster.set_voters(done, name, voters, timeout)

    def set_replicas(self, done: Completion, timeout: float, *, replicas: int) -> None:
        tasks = self._runtime.tasks
        tasks.start(self._runtime.cluster.placer.set_replicas(replicas, tasks.now() + nanoseconds(timeout)), done)

    def plan_moves(self, done: Completion, timeout: float, *, replicas: int | None, unpin: list[str]) -> None:
        tasks = self._runtime.tasks
        tasks.start(self._runtime.cluster.placer.plan(replicas, unpin, tasks.now() + nanoseconds(timeout)), done)

    def move_groups(self, done: Completion, timeout: float, *, replicas: int, moves: list[GroupMove]) -> None:
        tasks = self._runtime.tasks
        tasks.start(self._runtime.cluster.placer.step(replicas, moves, tasks.now() + nanoseconds(timeout)), done)

    def upgrade(self, done: Completion, timeout: float, *, kind: str | None) -> None:
        self._runtime.cluster.versions.upgrade(done, timeout, kind)

    def unused_data(self, done: Completion, timeout: float) -> None:
        self._runtime.tasks.start(self._runtime.cluster.versions.classes.drops.count(timeout), done)

    def drop_data(self, done: Completion, timeout: float, *, tickets: list[bytes]) -> None:
        self._runtime.tasks.start(self._runtime.cluster.versions.classes.drops.drop(tickets, timeout), done)

    def tables_left(self, done: Completion, timeout: float) -> None:
        self._runtime.tasks.start(self._runtime.cluster.versions.classes.drops.tables_left(timeout), done)

    def purge(self, done: Completion, timeout: float) -> None:
        async def purge() -> list[str]:
            return await self._runtime.purger.purge(timeout)  # only the applying thread may make the purger

        self._runtime.tasks.start(purge(), done)

    def transfer_all(self, done: Completion, timeout: float, *, node_id: int) -> None:
        self._runtime.balancer.transfer_all(done, node_id, timeout)

    def open_backup(self, partial: bool, timeout: float) -> BackupStream:
        from paxos.node.backups.backup_stream import BackupStream  # lazy: many nodes never make a backup

        self.refuse_fork()
        return BackupStream(self._runtime.groups, partial, timeout, self._applying.thread)

    def open_values(self, group: str, first: int, end: int) -> BackupStream:
        return self.open_backup(False, CATCH_UP_SECONDS).excerpt(group, first, end)
