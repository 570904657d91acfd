"""The client's backend: turns the calls of the public API into RPCs to a node in another process.

:class:`RemoteGroup` and :class:`RemoteNode` implement the protocols of :mod:`paxos.api.backend`. Their methods run on the
caller's thread. They check and encode the arguments, and pass the call on. ``done`` receives the result or the error.

A call that is a single RPC goes to ``begin`` of the link (:mod:`paxos.remote.client.link`). A call that needs batching or retries
goes to ``post``, which runs a function such as those of :mod:`paxos.remote.client.writes` in the event loop of the link.

A value is either plain bytes, or a *typed* call: a command or a query of a ``paxos.Replicated`` class. The *form* of a typed
call is the function that decodes its result.
"""

import io
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, ClassVar, Final, Protocol

from paxos.config import CATCH_UP_SECONDS, voter_ids
from paxos.errors import InvalidValue, NotAvailable, ValueTooLarge
from paxos.group.events.feed import Feed
from paxos.group.members.member_table import Members
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.system.group_names import checked_name
from paxos.group.tasks._pending import SEEN
from paxos.group.tasks.completion import NOBODY, Completion, Then, ThenEach, nanoseconds
from paxos.group.tasks.subscriptions import NextChange
from paxos.machine._calls import Query, encoded_by_method
from paxos.machine.calls import BUILT_IN_MARK, NOT_AS_BYTES, Command, method_for, required_key, value_bytes
from paxos.machine.choice import class_names, machine_id
from paxos.machine.statemachine import check_consistency
from paxos.remote.client import writes
from paxos.remote.client._session import Call
from paxos.remote.client.admin_calls import Watch, ask, create_group, drop_group
from paxos.remote.client.backups import FetchedBackup
from paxos.remote.client.events import subscribe
from paxos.remote.client.failures import Kind, Way, read_way
from paxos.remote.client.handles import LeaseClasses, TargetGroup, class_argument
from paxos.remote.client.link import ClientLink
from paxos.remote.client.watches import RemotePoll
from paxos.remote.rpc.replies import MAX_VALUE_BYTES, listed
from paxos.remote.rpc.rpcs import BAD_REPLY, RPCS
from paxos.status import Leader

_CALLS: Final = Command, Query
_MOST_VALUES: Final = 90_000  # values in one call
# The argument of READ that says how the node shapes its reply:
_LIST_FORMAT: Final = 0  # a list of the answers
_SINGLE_FORMAT: Final = 1  # the answer to the only query
_WITH_CURSOR_FORMAT: Final = 3  # a list of the answers, and the cursor of the group's events
_RPC_OF_METHOD: Final = {rpc.method: name for name, rpc in RPCS.items()}

_Value = bytes | Command[Any]


class ClientConnection(Protocol):
    """Passes calls to a link, which runs in the event loop of the caller or on a thread of its own.

    The link ends when nothing refers to this object any more, and its last call has ended.
    """

    offers: dict[str, str]  # those of its ``ClusterIdentity``
    is_blocking: ClassVar[bool]

    @property
    def link(self) -> ClientLink | None:
        """The link of this process. None: the client is closed, or has made no call since a fork."""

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


def _machine_and_classes(machine: int | None, values: Sequence[object]) -> tuple[int | str, str]:
    """The arguments by which the node finds and checks the state machine: its id if it is known, and the classes of the calls."""
    names = class_names(values)
    # In a request with typed calls, the node cannot tell which values were plain bytes. So the client checks those.
    if names and not set(map(type, values)).issubset(_CALLS):
        plain = [value_bytes(each) for each in values if not isinstance(each, Command | Query)]
        if any(each.startswith(BUILT_IN_MARK) for each in plain):
            raise InvalidValue(NOT_AS_BYTES)
    return _machine(machine), " ".join(sorted(names))


def _checked_size(values: Sequence[bytes]) -> Sequence[bytes]:
    """Returns the values. Raises ValueTooLarge if they do not fit into one request."""
    # Each value after the first one also needs some bytes for its length.
    if len(values) > _MOST_VALUES or sum(map(len, values)) + 16 * (len(values) - 1) > MAX_VALUE_BYTES:
        raise ValueTooLarge(
            f"{len(values)} values with {sum(map(len, values))} bytes are too much for one call of another process: the "
            f"limits are {_MOST_VALUES} values and {MAX_VALUE_BYTES} bytes"
        )
    return values


def _start_local_reads(link: ClientLink, is_blocking: bool) -> Any:
    from paxos.remote.client.local_reads import LocalReads  # lazy: a client of bytes or of SQL needs no tables

    return link.use_local_reads(LocalReads(link, is_blocking))


class _Rpcs:
    """Has a method for each entry of ``RPCS``. Each sends its call to the node, which runs the method of the same name."""

    def __init__(self, connection: ClientConnection, target: TargetGroup) -> None:
        self._connection, self._target = connection, target

    def __getattr__(self, method: str) -> Callable[..., None]:
        if method not in _RPC_OF_METHOD:
            raise AttributeError(f"a client cannot call {method}(), because it has no entry in RPCS")
        return partial(self._send, _RPC_OF_METHOD[method])

    def _send(self, name: str, done: Completion, timeout: float, /, **arguments: object) -> None:
        nanoseconds(timeout)  # raises if the timeout is not valid
        self._connection.post(ask, done, self._target, name, timeout, RPCS[name].encode(arguments))


class RemoteGroup:
    """The calls of one group. The first group has no name."""

    in_process: ClassVar[bool] = False

    def __init__(self, connection: ClientConnection, target: TargetGroup) -> None:
        self._connection = connection
        self._target = target
        self._begin, self._post = connection.begin, connection.post
        self.refuse_own_thread = connection.refuse_own_thread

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
            _checked_size((data,))  # raises
        key, into = None if key is None else required_key(key), "" if machine is None else machine_id(machine)
        self._post(writes.execute, done, self._target, data, key, form, owner, timeout, into)

    def execute_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would exhaust an iterator
        data, forms, distinct = encoded_by_method(values, _encoded_with_form)
        # The values go in several batches, so each must only fit into a request alone.
        _checked_size([max(data, key=len, default=b"")])
        into, classes = _machine_and_classes(machine, distinct)
        owners = [each.method.owner for each in distinct if isinstance(each, _CALLS)]
        if any(type(class_argument(owner)) is LeaseClasses for owner in owners):
            classes = LeaseClasses(classes)
        self._post(writes.execute_many, ThenEach(done, forms), self._target, data, timeout, (into, classes), owners)

    def abandon(self, done: Completion, key: str | bytes, timeout: float) -> None:
        self._post(writes.abandon, done, self._target, required_key(key), timeout)

    def propose(self, done: Completion, value: _Value, timeout: float, machine: int | None) -> None:
        if type(value) is bytes and len(value) <= MAX_VALUE_BYTES:  # the fast path
            args = _machine(machine), "", value
        else:
            (data,) = _checked_size((_encoded(value),))
            done = Then(done, _form(value))
            args = *_machine_and_classes(machine, [value]), data
        self._begin(Call(done, self._target, "PROPOSE", timeout, args, Kind.ONCE))

    def propose_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would exhaust an iterator
        machine_arg, classes = _machine_and_classes(machine, values)
        data = [_encoded(value) for value in values]
        if classes:
            done = ThenEach(done, [_form(value) for value in values])
        if len(_checked_size(data)) > MOST_VALUES:
            self._post(writes.propose_in_batches, done, self._target, data, timeout, (machine_arg, classes))
            return
        args: tuple[Any, ...] = machine_arg, classes, *data
        done = Then(done, partial(writes.proposed_results, len(data)))
        self._begin(Call(done, self._target, "PROPOSEMANY", timeout, args, Kind.ONCE))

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
        at_node: bool = False,
    ) -> None:
        queries, connection = tuple(queries), self._connection  # the checks would exhaust an iterator
        if connection.offers and not at_node and queries and type(queries[0]) is Query and (link := connection.link):
            local = link.local_reads or _start_local_reads(link, connection.is_blocking)
            if local.read(self, done, queries, single, consistency, max_staleness, timeout, machine, with_cursor):
                return
        check_consistency(consistency, max_staleness)
        if consistency is SEEN and not self._has_seen():
            consistency = "linearizable"
        staleness = "" if max_staleness is None else float(max_staleness)
        args: tuple[Any, ...]
        if single and not with_cursor:  # the two fast paths
            query = queries[0]
            if type(query) is Query and len(query.data) <= MAX_VALUE_BYTES:  # it may share a request with other reads
                options = consistency, staleness, timeout, "" if machine is None else machine_id(machine)
                self._post(
                    writes.read, done, self._target, query.data, query.method.result, query.method.owner, *options
                )
                return
            if type(query) is bytes and len(query) <= MAX_VALUE_BYTES:
                args = _machine(machine), "", consistency, staleness, _SINGLE_FORMAT, query
                self._begin(Call(done, self._target, "READ", timeout, args, Kind.QUERY, way=read_way(consistency)))
                return
        data = _checked_size([_query_bytes(query) for query in queries])
        forms = [query.method.result if isinstance(query, Query) else None for query in queries]

        def decode(results: Any) -> object:
            pairs = zip(forms, [results] if single else listed(results, len(forms), NotAvailable), strict=True)
            answers = [result if form is None else form(result) for form, result in pairs]
            return answers[0] if single else answers

        if with_cursor:

            def decode_with_cursor(reply: Any) -> tuple[object, str]:
                results, cursor = listed(reply, 2, NotAvailable)
                if type(cursor) is not bytes or not cursor.isascii():
                    raise NotAvailable(f"{BAD_REPLY}: it has no cursor")
                return decode(listed(results, 1, NotAvailable)[0] if single else results), cursor.decode()

            done = Then(done, decode_with_cursor)
            reply_format = _WITH_CURSOR_FORMAT
        else:
            done = Then(done, decode)
            reply_format = _SINGLE_FORMAT if single else _LIST_FORMAT
        args = *_machine_and_classes(machine, queries), consistency, staleness, reply_format, *data
        way = read_way(consistency) if queries else Way.OWN  # a read without queries makes the own node catch up
        self._begin(Call(done, self._target, "READ", timeout, args, Kind.QUERY, way=way, forms=forms))

    def watch(
        self, done: Completion, query: Query[Any], known: bytes, timeout: float, machine: int | None
    ) -> Callable[[], object]:
        _checked_size((query.data,))
        poll = RemotePoll(done, self._target, (_machine(machine), query.method.owner_name), query, known, timeout)
        post = self._connection.post_from_threads() if self._connection.is_blocking else self._post
        post(poll.send, done)
        return lambda: poll.has_ended or post(poll.withdraw, NOBODY)

    def identity(self) -> tuple[str, object]:
        return self._target.name, self._connection

    def _has_seen(self) -> bool:
        """Whether the client has a position in the group of this handle, which a ``SEEN`` read can name."""
        link, target = self._connection.link, self._target
        if link is None or (seen := link.router.route(target.name).seen) is None:
            return False
        return seen[0] == link.cluster_identity.moves and target.id in (0, seen[1])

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
        name = checked_name("group", name)
        if kind:
            checked_name("kind", kind)

        def made(id_: int) -> RemoteGroup:
            target = TargetGroup(name, id_, self._target.moves)  # the call has updated `_target.moves`
            return RemoteGroup(self._connection, target)

        self._post(create_group, Then(done, made), self._target, timeout, name, kind, voter_ids(voters))

    def drop_group(self, done: Completion, timeout: float, *, name: str, force: bool) -> None:
        self._post(drop_group, done, self._target, timeout, checked_name("group", name), force)

    # -- the calls of `admin`

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        return Watch(self._target, "NEXTMEMBERS").on_change(self._post, call)

    def memberships(self) -> NextChange:
        return self._changes("NEXTMEMBERS")

    def group_changes(self) -> NextChange:
        return self._changes("NEXTGROUPS")

    def open_backup(self, partial: bool, timeout: float) -> io.RawIOBase:
        nanoseconds(timeout)  # raises if the timeout is not valid
        args = ("BEGIN", "PARTIAL") if partial else ("BEGIN",)
        return FetchedBackup(self._connection.post_from_threads(), self.refuse_own_thread, args, timeout)

    def open_values(self, group: str, first: int, end: int) -> io.RawIOBase:
        args = "LOG", group and checked_name("group", group), str(first), str(end)
        return FetchedBackup(self._connection.post_from_threads(), self.refuse_own_thread, args, CATCH_UP_SECONDS)
