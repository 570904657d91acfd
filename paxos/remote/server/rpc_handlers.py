"""Runs the calls of :mod:`paxos.remote.rpc.rpcs` at a node. Most of them are methods of the node's backend."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec

from paxos.errors import ConfigError, NodeClosed, NotAvailable, PaxosError
from paxos.group.members.wait_reasons import waits_for
from paxos.group.tasks.background import in_thread
from paxos.group.tasks.completion import Completion, Then, complete, complete_raised, complete_with, nanoseconds
from paxos.group.tasks.subscriptions import ENDED
from paxos.node.calls.local_group import LocalGroup, LocalNode
from paxos.node.node_runtime import RUNTIMES
from paxos.node.status.overview import Problem, take_overview
from paxos.remote.rpc.rpcs import HOLD_SECONDS, Place, Rpc, Scope
from paxos.remote.server.new_groups import created
from paxos.remote.server.permits import shown_to
from paxos.remote.server.users import User

#: The overviews in progress, keyed by node and then by ``every_group``.
_overviews: Final[WeakKeyDictionary[LocalNode, dict[bool, asyncio.Future[Any]]]] = WeakKeyDictionary()


def serve_rpc(rpc: Rpc, user: User, calls: LocalGroup, reply: Completion, timeout: float, data: bytes) -> None:
    """Begins a call. ``data`` is the output of ``rpc.encode``. Raises errors that it can detect immediately."""
    if rpc.scope is Scope.NODE and not isinstance(calls, LocalNode):
        raise ConfigError("this call concerns all groups, so it must name none")
    group = calls.group.name

    def encode(result: object) -> bytes:
        # If the RPC declares no result type, send None: the backend may return anything, and the public method ignores it.
        return msgspec.json.encode(None if rpc.result is None else shown_to(user, rpc.method, group, result))

    run = _HANDLERS.get(rpc.method) or getattr(type(calls), rpc.method)
    run(calls, _Encoding(reply, encode), **rpc.parse(data), timeout=timeout)


class _Encoding(Then):
    """Encodes the result. If the user's code, such as ``snapshot``, raises an error, the client gets a copy of that error."""

    __slots__ = ()

    def set_exception(self, error: BaseException, /) -> None:
        (complete_with if isinstance(error, PaxosError) else complete_raised)(self.passes_to, error)


def _create_group(calls: LocalNode, done: Completion, **arguments: Any) -> None:
    calls.runtime.cluster.create_group(Then(done, created), **arguments)


def _find_group(calls: LocalNode, done: Completion, name: str, timeout: float) -> None:
    tasks = calls.runtime.tasks
    tasks.start(
        calls.runtime.cluster.find_group(name, tasks.now() + nanoseconds(timeout)), Then(done, lambda row: row.id)
    )


def _count_local_reads(calls: LocalNode, done: Completion, counts: dict[str, int], timeout: float) -> None:
    for outcome, count in counts.items():
        calls.runtime.survey.local_reads[outcome] += count
    complete(done, None)


def _watch(method: str, calls: LocalGroup, done: Completion, known: list[object], timeout: float) -> None:
    group, last = calls.group, known[0] if known else object()
    if method == "group_changes" and group.state.outside is not None:
        raise NotAvailable(f"{group.state.outside}, so it learns of no new group: ask another node")
    first: Future[object] = Future()  # two threads may race to answer
    stops = [getattr(calls, method)()(first, last)]

    def answer(ended: Future[object]) -> None:
        stops.pop()()  # a future keeps its callbacks, so this one must let go of all that refers to `first`
        if ended.result() is ENDED:  # the error tells the client whether to retry at another node
            complete_with(done, group.state.gone())
        else:
            complete(done, ended.result())

    if not first.done():
        calls.runtime.tasks.background.later(HOLD_SECONDS, partial(complete, first, last))
    first.add_done_callback(answer)


def _locate(calls: LocalNode, done: Completion, name: str, timeout: float) -> None:
    calls.runtime.tasks.start(calls.runtime.cluster.locator.locate(name), Then(done, lambda found: Place(*found)))


def _catch_up(calls: LocalNode, done: Completion, timeout: float) -> None:
    calls.group.reads.submit(done, (), False, calls.group.proposals.machine, "linearizable", None, timeout)


def _next_failure(calls: LocalNode, done: Completion, name: str, before: int, timeout: float) -> None:
    found = calls.runtime.groups.get(name) if name else calls.group
    found.tasks.start(found.skip_vote.next_failure(before, found.tasks.now() + nanoseconds(timeout)), done)


def _waiting(calls: LocalNode, done: Completion, timeout: float) -> None:
    engine = calls.runtime.engine
    reached = {engine.node_id, *(peer for peer, up in engine.peers().items() if up)}
    complete(done, waits_for(calls.group.members.present(), calls.runtime.groups.infos(), reached))


def _archived(calls: LocalNode, done: Completion, timeout: float) -> None:
    archiver, ids = calls.runtime.archiver, calls.runtime.groups.table.rows.copy()
    complete(done, [(id_, archiver.backlog.of(id_).end) for id_ in ids] if archiver else [])


def problems_of(node: object) -> list[Problem]:
    """Returns the problems in the answer to OVERVIEW, for a node of this process. Blocks."""
    seen = take_overview(runtime) if (runtime := RUNTIMES.get(node)) is not None else None
    return [] if seen is None else seen.problems


def _overview(calls: LocalNode, done: Completion, every_group: bool, timeout: float) -> None:
    # Use a worker: the event loop may be the applying thread, which must receive the other members' answers. Callers
    # share one worker, because it may wait for a silent member.
    in_progress = _overviews.setdefault(calls, {})
    if every_group not in in_progress:
        take = partial(take_overview, calls.runtime, every_group=every_group)
        in_progress[every_group] = in_thread(take)
        in_progress[every_group].add_done_callback(lambda _: in_progress.pop(every_group))

    def answer(made: asyncio.Future[Any]) -> None:
        if made.exception() or made.result() is None:
            complete_with(done, made.exception() or NodeClosed("the node has been closed"))
        else:
            complete(done, made.result())

    in_progress[every_group].add_done_callback(answer)


def _restore_step(step: str, calls: LocalNode, done: Completion, timeout: float, **arguments: Any) -> None:
    cluster, tasks = calls.runtime.cluster, calls.runtime.tasks
    cluster.steps.expect_groups()
    tasks.start(getattr(cluster.restorer, step)(**arguments, deadline=tasks.now() + nanoseconds(timeout)), done)


#: Handlers for the methods that the backend lacks, or that take different arguments in the backend.
_HANDLERS: Final[dict[str, Callable[..., None]]] = {
    "create_group": _create_group,
    "find_group": _find_group,
    "locate": _locate,
    "count_local_reads": _count_local_reads,
    "catch_up": _catch_up,
    "next_failure": _next_failure,
    "archived": _archived,
    "waiting": _waiting,
    "overview": _overview,
    **{
        f"restore_{step}": partial(_restore_step, step)
        for step in ("plan", "begin", "offer", "put", "finish", "cancel")
    },
    **{method: partial(_watch, method) for method in ("leaders", "memberships", "group_changes")},
}
