"""The calls of a client; see :mod:`paxos.api.backend`. They go to a node in another process."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, ClassVar, Final, Protocol

from paxos.config import CATCH_UP_SECONDS, voter_ids
from paxos.errors import InvalidValue, ValueTooLarge
from paxos.group.events.feed import Feed
from paxos.group.members.member_table import Members
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.system.group_names import checked_name
from paxos.group.tasks.completion import Completion, Then, ThenEach, nanoseconds
from paxos.group.tasks.subscriptions import NextChange
from paxos.machine._calls import Query, encoded_by_method
from paxos.machine.calls import BUILT_IN_MARK, NOT_AS_BYTES, Command, method_for, required_key, value_bytes
from paxos.machine.choice import class_names, machine_id
from paxos.machine.statemachine import check_consistency
from paxos.remote.client import writes
from paxos.remote.client.admin_calls import Watch, ask
from paxos.remote.client.backups import FetchedBackup
from paxos.remote.client.events import subscribe
from paxos.remote.client.link import Call, TargetGroup
from paxos.remote.rpc.replies import MAX_VALUE_BYTES
from paxos.remote.rpc.rpcs import RPCS
from paxos.status import Leader

_CALLS: Final = Command, Query
_MOST_VALUES: Final = 90_000  # values in one call
_RPC_OF_METHOD: Final = {rpc.method: name for name, rpc in RPCS.items()}

_Value = bytes | Command[Any]


class ClientConnection(Protocol):
    """Passes calls to a link, which runs in the event loop of the caller or on a thread of its own.

    The link ends when nothing refers to this object any more, and its last call has ended.
    """

    def begin(self, call: Call) -> None:
        """Sends a call."""

    def post(self, begin: Callable[..., None], done: Completion, /, *arguments: object) -> None:
        """Calls ``begin(link, done, *arguments)`` in the event loop of the link."""

    def post_from_threads(self) -> Callable[..., None]:
        """Returns a function like :meth:`post` that every thread may call."""

    def refuse_own_thread(self) -> None:
        """Raises RuntimeError on the thread of the link."""


def _encoded(value: object) -> bytes:
    """Returns the bytes of a value or a command."""
    return value.data if isinstance(value, _CALLS) else value_bytes(value)


def _query_bytes(query: object) -> bytes:
    """Returns the bytes of a query. Raises TypeError if it cannot be sent to another process."""
    if isinstance(query, Command):
        raise TypeError(f"{query!r} is a command: give it to execute(), not to read()")
    if not isinstance(query, Query | bytes | bytearray | memoryview):
        raise TypeError(
            f"read() of a client takes bytes or a query of a paxos.Replicated, not {query!r:.80}: nothing else is sent to "
            "another process"
        )
    return _encoded(query)


def _form(value: object) -> Callable[[Any], object]:
    """Returns the function that decodes the result of a proposal. Raises TypeError for a query."""
    return method_for(value, None).result if isinstance(value, _CALLS) else lambda result: result


def _encoded_with_form(value: object) -> tuple[bytes, Callable[[Any], object]]:
    return _encoded(value), _form(value)


def _machine(machine: int | None) -> int | str:
    """The argument for the id of a state machine."""
    return "" if machine is None else machine_id(machine)


def _receiver(machine: int | None, values: Sequence[object]) -> tuple[int | str, str]:
    """The arguments by which the node finds and checks the state machine: its id if it is known, and the classes of the calls."""
    names = class_names(values)
    if names and {*map(type, values)} - {Command, Query}:  # beside typed calls, the node cannot tell plain bytes
        plain = [value_bytes(each) for each in values if not isinstance(each, Command | Query)]
        if any(each.startswith(BUILT_IN_MARK) for each in plain):
            raise InvalidValue(NOT_AS_BYTES)
    return _machine(machine), " ".join(sorted(names))


def _sized(values: Sequence[bytes]) -> Sequence[bytes]:
    # Each value after the first one also needs some bytes for its length.
    if len(values) > _MOST_VALUES or sum(map(len, values)) + 16 * (len(values) - 1) > MAX_VALUE_BYTES:
        raise ValueTooLarge(
            f"{len(values)} values with {sum(map(len, values))} bytes are too much for one call of another process: the "
            f"limits are {_MOST_VALUES} values and {MAX_VALUE_BYTES} bytes"
        )
    return values


class _Rpcs:
    """Has a method for each entry of ``RPCS``. Each sends its call to the node, which runs the method of the same name."""

    def __init__(self, connection: ClientConnection, target: TargetGroup) -> None:
        self._connection, self._target = connection, target

    def __getattr__(self, method: str) -> Callable[..., None]:
        if method not in _RPC_OF_METHOD:
            raise AttributeError(f"a client cannot call {method}(), because it has no entry in RPCS")
        return partial(self._send, _RPC_OF_METHOD[method])

    def _send(self, name: str, done: Completion, timeout: float, /, **arguments: object) -> None:
        nanoseconds(timeout)
        self._connection.post(ask, done, self._target, name, timeout, RPCS[name].encode(arguments))


class RemoteGroup:
    """The calls of one group. The first group has no name."""

    in_process: ClassVar[bool] = False

    def __init__(self, connection: ClientConnection, target: TargetGroup) -> None:
        self._connection = connection
        self._target = target
        self._begin, self._post = connection.begin, connection.post

    def refuse_own_thread(self) -> None:
        self._connection.refuse_own_thread()

    # -- writes

    def execute(
        self, done: Completion, value: _Value, key: str | bytes | None, timeout: float, machine: int | None
    ) -> None:
        if type(value) is Command:
            data, form, owner = value.data, value.method.result, value.method.owner
        elif isinstance(value, _CALLS):
            method = method_for(value, None)
            data, form, owner = value.data, method.result, method.owner
        else:
            data, form, owner = _encoded(value), None, None
        if len(data) > MAX_VALUE_BYTES:
            _sized((data,))
        key = None if key is None else required_key(key)
        self._post(writes.execute, done, self._target, data, key, form, owner, timeout, _machine(machine))

    def execute_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would exhaust an iterator
        data, forms, distinct = encoded_by_method(values, _encoded_with_form)
        _sized([max(data, key=len, default=b"")])
        self._post(
            writes.execute_many, ThenEach(done, forms), self._target, data, timeout, _receiver(machine, distinct)
        )

    def abandon(self, done: Completion, key: str | bytes, timeout: float) -> None:
        self._post(writes.abandon, done, self._target, required_key(key), timeout)

    def propose(self, done: Completion, value: _Value, timeout: float, machine: int | None) -> None:
        if type(value) is bytes and len(value) <= MAX_VALUE_BYTES:  # the fast path
            args = _machine(machine), "", value
        else:
            (data,) = _sized((_encoded(value),))
            done, args = Then(done, _form(value)), (*_receiver(machine, [value]), data)
        self._begin(Call(done, self._target, "PROPOSE", timeout, args, True))

    def propose_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would exhaust an iterator
        machine_arg, classes = _receiver(machine, values)
        data = [_encoded(value) for value in values]
        if classes:
            done = ThenEach(done, [_form(value) for value in values])
        if len(_sized(data)) > MOST_VALUES:
            self._post(writes.propose_in_batches, done, self._target, data, timeout, (machine_arg, classes))
            return
        args: tuple[Any, ...] = machine_arg, classes, *data
        self._begin(Call(Then(done, writes.proposed_results), self._target, "PROPOSEMANY", timeout, args, True))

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
        check_consistency(consistency, max_staleness)
        staleness = "" if max_staleness is None else float(max_staleness)
        args: tuple[Any, ...]
        fast_path = single and not with_cursor
        if fast_path and type(query := queries[0]) is Query and len(query.data) <= MAX_VALUE_BYTES:
            options = consistency, staleness, timeout, _machine(machine)
            self._post(writes.read, done, self._target, query.data, query.method.result, query.method.owner, *options)
            return
        if fast_path and type(query) is bytes and len(query) <= MAX_VALUE_BYTES:  # the fast path
            args = _machine(machine), "", consistency, staleness, 1, query
            self._begin(Call(done, self._target, "READ", timeout, args, False))
            return
        queries = tuple(queries)  # the checks would exhaust an iterator
        data = _sized([_query_bytes(query) for query in queries])
        forms = [query.method.result if isinstance(query, Query) else None for query in queries]

        def formed(results: Any) -> object:
            pairs = zip(forms, [results] if single else results, strict=True)
            answers = [result if form is None else form(result) for form, result in pairs]
            return answers[0] if single else answers

        if with_cursor:
            done = Then(done, lambda pair: (formed(pair[0][0] if single else pair[0]), pair[1].decode()))
        else:
            done = Then(done, formed)
        args = *_receiver(machine, queries), consistency, staleness, 3 if with_cursor else int(single), *data
        self._begin(Call(done, self._target, "READ", timeout, args, False, forms=forms))

    def subscribe(self, done: Completion, feed: Feed) -> None:
        self._post(subscribe, done, self._target, feed)

    # -- the calls without values

    @property
    def rpcs(self) -> Any:
        return _Rpcs(self._connection, self._target)

    def on_leader_change(self, call: Callable[[Leader | None], object]) -> Callable[[], None]:
        return Watch(self._target, "NEXTLEADER").on_change(self._post, call)

    def leaders(self) -> NextChange:
        return self._changes("NEXTLEADER")

    def _changes(self, name: str) -> NextChange:
        watch = Watch(self._target, name)
        return lambda done, known: watch.next_change(self._post, done, known)  # `self` keeps the connection alive


class RemoteNode(RemoteGroup):
    """The calls of the first group, and those that concern the whole node or cluster."""

    def __init__(self, connection: ClientConnection) -> None:
        super().__init__(connection, TargetGroup())

    def named(self, name: str) -> RemoteGroup:
        return RemoteGroup(self._connection, TargetGroup(checked_name("group", name)))

    def create_group(
        self, done: Completion, name: str, kind: str, voters: Sequence[int] | None, timeout: float
    ) -> None:
        def made(id_: int) -> RemoteGroup:
            target = TargetGroup(name, self._target.moves)  # the call has updated `_target.moves`
            target.bind(id_)
            return RemoteGroup(self._connection, target)

        self.rpcs.create_group(Then(done, made), timeout, name=name, kind=kind, voters=voter_ids(voters))

    # -- the calls of `admin`

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        return Watch(self._target, "NEXTMEMBERS").on_change(self._post, call)

    def memberships(self) -> NextChange:
        return self._changes("NEXTMEMBERS")

    def group_changes(self) -> NextChange:
        return self._changes("NEXTGROUPS")

    def open_backup(self, partial: bool, timeout: float) -> io.RawIOBase:
        nanoseconds(timeout)
        args = ("BEGIN", "PARTIAL") if partial else ("BEGIN",)
        return FetchedBackup(self._connection.post_from_threads(), self.refuse_own_thread, args, timeout)

    def open_values(self, group: str, first: int, end: int) -> io.RawIOBase:
        args = "LOG", group, str(first), str(end)
        return FetchedBackup(self._connection.post_from_threads(), self.refuse_own_thread, args, CATCH_UP_SECONDS)
