"""The client's side of :mod:`paxos.remote.rpc.rpcs`: single calls, and the wait for changes of the leader or the members."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from paxos.alarm import ends_process
from paxos.errors import ConfigError, NodeClosed, NotAvailable, Overloaded, PaxosError, UnknownGroup
from paxos.group.members.member_table import Members
from paxos.group.tasks.completion import NOBODY, Completion, Then, complete, complete_with, nanoseconds
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future, run_call
from paxos.group.tasks.subscriptions import ENDED
from paxos.group.tasks.verdict import Verdict, verdict_of
from paxos.logger import logger
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind, Way
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc.rights import FOR_PROGRAMS
from paxos.remote.rpc.rpcs import RPCS, Created, RpcEffect
from paxos.status import Leader

#: ``post(begin, done, *arguments)`` calls ``begin(link, done, *arguments)`` in the event loop of a link.
Post = Callable[..., None]

#: Seconds within which a watch must reach a node. After this timeout, the client reports the leader as None.
_REACH_SECONDS: Final = 1.0
#: Seconds before a watch asks again, after no node could answer.
_PAUSE_SECONDS: Final = 0.25


def ask(link: ClientLink, done: Completion, group: TargetGroup, name: str, timeout: float, arguments: bytes) -> None:
    """Sends the call ``RPCS[name]``. Raises ConfigError if the client cannot tell which node the caller means."""
    rpc, addresses = RPCS[name], link.dialer.addresses
    if rpc.effect is RpcEffect.NODE and len(addresses) > 1:
        raise ConfigError(
            f"this call concerns one node, but the client may use any of {addresses}. Nothing was sent. Connect "
            "another client with only the address of the node that you mean"
        )
    if rpc.effect is RpcEffect.REPEATABLE:
        run_call(_Steps(link, group, name, timeout).ask(name, arguments), done)
        return
    way = Way.GIVEN if rpc.effect is RpcEffect.NODE else Way.OWN
    if name == "STATUS":  # it describes a node, so the node that the user gave should answer
        way = Way.GIVEN if not group.name and len(addresses) == 1 else Way.HOME
    done, kind = Then(done, rpc.decode), Kind.READ if rpc.effect is RpcEffect.NONE else Kind.ONCE
    link.begin(Call(done, group, name, timeout, (arguments,), kind, _moves_for(link, name), way=way, hold=rpc.hold))


def _moves_for(link: ClientLink, name: str) -> int | None:
    """If the client moves to another cluster, an operator's call must not follow, even if it was not sent yet (rule 47)."""
    return None if RPCS[name].right in FOR_PROGRAMS else link.cluster_identity.moves


class _Steps:
    """The requests of one change that is safe to repeat. They share a deadline, and all go to one cluster (rule 92)."""

    def __init__(self, link: ClientLink, group: TargetGroup, name: str, timeout: float) -> None:
        self._link, self._group, self._moves = link, group, _moves_for(link, name)
        self.retry = Retry(link.loop.time() + nanoseconds(timeout) / 1e9)

    async def ask(self, name: str, arguments: bytes) -> Any:
        """Sends ``RPCS[name]`` until its outcome is known, and returns its result."""
        link, rpc = self._link, RPCS[name]
        while True:
            reply: Future[bytes] = Future()
            kind = Kind.READ if rpc.effect is RpcEffect.NONE else Kind.REPEATABLE
            left = max(self.retry.until - link.loop.time(), 0)
            link.begin(call := Call(reply, self._group, name, left, (arguments,), kind, self._moves))
            try:
                return rpc.decode(await reply)
            except PaxosError as error:
                is_final = verdict_of(error) is not Verdict.UNKNOWN or link.closed
                pause = self.retry.after(error, link.loop.time(), final=is_final)
            finally:
                self._moves = call.moves
            await link.pause(pause)


def create_group(
    link: ClientLink, done: Completion, first: TargetGroup, timeout: float, name: str, kind: str, voters: list[int] | None
) -> None:  # fmt: skip
    """Begins a call of ``create_group``. Its result is the id of the group."""

    async def create() -> int:
        steps, since = _Steps(link, first, "CREATEGROUP", timeout), 0
        while True:
            arguments = RPCS["CREATEGROUP"].encode({"name": name, "kind": kind, "voters": voters, "since": since})
            created: Created = await steps.ask("CREATEGROUP", arguments)
            if created.group:
                return created.group
            if link.loop.time() >= steps.retry.until:
                late = NotAvailable(
                    f"group {name!r} was not made in time, while other groups were made and dropped. Try again"
                )
                raise steps.retry.for_caller(late)
            since = created.since

    run_call(create(), done)


def drop_group(link: ClientLink, done: Completion, first: TargetGroup, timeout: float, name: str, force: bool) -> None:
    """Begins a call of ``drop_group``. Each attempt names the id, so none drops a later group with the same name."""

    async def drop() -> None:
        steps = _Steps(link, first, "DROPGROUP", timeout)
        id_ = await steps.ask("FINDGROUP", RPCS["FINDGROUP"].encode({"name": name}))
        await steps.ask("DROPGROUP", RPCS["DROPGROUP"].encode({"name": name, "force": force, "group": id_}))

    run_call(drop(), done)


class Watch:
    """Watches the leader, the members or the groups, for one iteration or callback. The call ``name`` waits for a change.

    While no node answers, the leader is None, and the members stay as they are.
    """

    def __init__(self, group: TargetGroup, name: str) -> None:
        self._group, self._name = group, name
        self._newest = 0, 0  # the client's count of cluster moves, and the newest version seen

    def next_change(self, post: Post, done: Completion, known: object) -> Callable[[], None]:
        """With ``post`` bound, this method is a :data:`paxos.group.tasks.subscriptions.NextChange`."""
        values: list[object] = [known] if isinstance(known, Leader | Members | int | None) else []
        return _start(post, lambda link: self._next(link, values, may_refuse=not values), done)

    def on_change(self, post: Post, call: Callable[[Any], object]) -> Callable[[], None]:
        """Calls ``call`` after each change, in the event loop of the link. Returns a function that ends these calls."""
        return _start(post, lambda link: self._call_after_changes(link, call), NOBODY)

    async def _call_after_changes(self, link: ClientLink, call: Callable[[Any], object]) -> None:
        try:
            value = await self._next(link, [])  # as at a node, the first value is not reported as a change
            while value is not ENDED and (value := await self._next(link, [value])) is not ENDED:
                try:
                    call(value)
                except BaseException as error:
                    if ends_process(error):
                        raise
                    logger.exception("a callback for changes has raised an error. The client continues")
        except Exception as error:
            logger.error("a client no longer calls %r after changes: %s", call, error)

    async def _next(self, link: ClientLink, known: list[object], *, may_refuse: bool = False) -> object:
        """Asks nodes until the value is not in ``known``. Returns the new value, or ENDED.

        ``known`` has the last value, or is empty at first. It is a list because None is a value, too: there is no leader.
        With ``may_refuse``, raises the refusal of the last node, for example of one that does not hold the group.
        """
        rpc, last_seen, failed = RPCS[self._name], known, False
        while True:
            reply: Future[Any] = Future()
            done, args = Then(reply, rpc.decode), (rpc.encode({"known": last_seen}),)
            link.begin(call := Call(done, self._group, self._name, _REACH_SECONDS, args, Kind.POLL, hold=rpc.hold))
            try:
                value, failed = await reply, False
            except PaxosError as error:
                if link.closed or (known and isinstance(error, UnknownGroup)):
                    return ENDED
                if not isinstance(error, NotAvailable | NodeClosed | Overloaded) or (may_refuse and call.refused):
                    raise
                if not failed and self._name != "NEXTLEADER":  # only that watch shows an outage, as None
                    logger.warning("a client misses changes of the groups or members until a node answers: %s", error)
                value, failed = None, True
            if (fresh := self._unless_stale(value, link.cluster_identity.moves)) and fresh != known:
                return fresh[0]
            last_seen = known if failed else [value]
            if failed:
                pause: Future[None] = Future()
                link.later(_PAUSE_SECONDS, partial(complete, pause, None))
                await pause

    def _unless_stale(self, value: Leader | Members | int | None, moves: int) -> list[object]:
        """Filters out stale values. Returns a list of at most one value to report. ``value`` is None if no node reported one.

        The client may switch to a node that lags behind, but within one cluster the reported versions must never decrease.
        """
        if isinstance(value, int):  # the hashes of the groups have no order
            return [value]
        if value is not None and (moves, value.version) >= self._newest:
            self._newest = moves, value.version
            return [value]
        return [None] if self._name == "NEXTLEADER" else []


def _start(
    post: Post, watch: Callable[[ClientLink], Coroutine[Any, Any, object]], done: Completion
) -> Callable[[], None]:
    """Runs ``watch`` in the event loop of the link. Returns a function that cancels it, on any thread."""
    outcome: Future[object] = Future()
    stopped: Future[None] = Future()

    async def report() -> None:
        try:
            complete(done, await outcome)
        except NodeClosed:
            complete(done, ENDED)
        except Exception as error:
            complete_with(done, error.with_traceback(None))

    post(lambda link, _: run_call(watch(link), outcome), outcome)
    run_call(report(), stopped)
    return partial(complete, stopped, None)
