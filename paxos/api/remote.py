"""The calls of a client; see :mod:`paxos.api.calls`. They go to a node in another process."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final, Protocol

import msgspec

from paxos.errors import PartialOutcome, ValueTooLarge
from paxos.machine.choice import class_names
from paxos.machine.commands import Command, Query, method_for
from paxos.members.membership import Members, MembershipChange
from paxos.remote import calling
from paxos.remote.link import Call, Target
from paxos.remote.replies import LARGEST
from paxos.status import Master, NodeStatus
from paxos.system.group_table import checked_name
from paxos.system.keys import Outcome, required_key
from paxos.tasks.completion import Completion, Then, ThenEach
from paxos.tasks.subscriptions import NextChange

__all__ = ["Connection", "RemoteGroup", "RemoteNode"]

_MOST: Final = 90_000  # values in one call
_FOREVER: Final = 1e7  # seconds

_status: Final = msgspec.json.Decoder(NodeStatus).decode
_master: Final = msgspec.json.Decoder(Master | None).decode
_members: Final = msgspec.json.Decoder(Members).decode

_Value = bytes | Command[Any]


class Connection(Protocol):
    """Brings calls to a link, which runs in the event loop of the caller or on a thread of its own.

    The link ends when nothing refers to this object any more, and its last call has ended.
    """

    def begin(self, call: Call) -> None:
        """Sends a call."""

    def post(self, begin: Callable[..., None], done: Completion, /, *arguments: object) -> None:
        """Calls ``begin(link, done, *arguments)`` in the event loop of the link."""

    def refuse_own_thread(self) -> None:
        """Raises RuntimeError on the thread of the link, if it has one."""


def _outcomes(outcomes: list[object]) -> list[object]:
    """Returns the results of ``propose_many``. Raises PartialOutcome if there are errors among them."""
    failed = sum([isinstance(outcome, Exception) for outcome in outcomes])
    if failed:
        text = f"{failed} of {len(outcomes)} values are not known to be applied; .outcomes has each result"
        raise PartialOutcome(text, outcomes)
    return outcomes


def _encoded(value: object, what: str) -> bytes:
    """Returns the bytes of a value. Raises TypeError if the value cannot be sent to another process."""
    if type(value) is bytes:
        return value
    if isinstance(value, Command | Query):
        return value.data
    if isinstance(value, bytearray | memoryview | bytes):
        return bytes(value)
    raise TypeError(
        f"{what} of a client takes bytes or a call of a paxos.Replicated, not {value!r:.80}: nothing else is sent to "
        "another process"
    )


def _form(value: object) -> Callable[[Any], object]:
    """Returns the function that decodes the result of a proposal. Raises TypeError for a query."""
    return method_for(value, None).result if isinstance(value, Command | Query) else lambda result: result


def _machine(machine: int | None) -> int | str:
    """The word for the id of a state machine."""
    if machine is not None and not isinstance(machine, int):
        raise TypeError(f"machine={machine!r} must be the id of a state machine, or None")
    return "" if machine is None else int(machine)


def _receiver(machine: int | None, values: Sequence[object]) -> tuple[int | str, str]:
    """The words by which the node finds and checks the state machine: its id if it is known, and the classes of the calls."""
    return _machine(machine), " ".join(sorted(class_names(values)))


def _sized(values: Sequence[bytes]) -> Sequence[bytes]:
    # Each value after the first one also needs some bytes for its length.
    if len(values) > _MOST or sum(map(len, values)) + 16 * (len(values) - 1) > LARGEST:
        raise ValueTooLarge(
            f"{len(values)} values with {sum(map(len, values))} bytes are too much for one call of another process: the "
            f"limits are {_MOST} values and {LARGEST} bytes"
        )
    return values


class RemoteGroup:
    """The calls of one group. The first group has no name."""

    in_process: ClassVar[bool] = False

    def __init__(self, connection: Connection, name: str) -> None:
        self._connection = connection
        self._target = Target(name)
        self._begin, self._post = connection.begin, connection.post

    def refuse_own_thread(self) -> None:
        self._connection.refuse_own_thread()

    # -- writes

    def execute(
        self, done: Completion, value: _Value, key: str | bytes | None, timeout: float, machine: int | None
    ) -> None:
        if isinstance(value, Command | Query):
            method = value.method if type(value) is Command else method_for(value, None)
            data, form, owner = value.data, method.result, method.owner
        else:
            data, form, owner = _encoded(value, "execute()"), None, None
        if len(data) > LARGEST:
            _sized((data,))
        key = None if key is None else required_key(key)
        self._post(calling.execute, done, self._target, data, key, form, owner, timeout, _machine(machine))

    def execute_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would use up an iterator
        data = [_encoded(value, "execute_many()") for value in values]
        _sized([max(data, key=len, default=b"")])
        done = ThenEach(done, [_form(value) for value in values])
        self._post(calling.execute_many, done, self._target, data, timeout, _receiver(machine, values))

    def abandon(self, done: Completion, key: str | bytes, timeout: float) -> None:
        self._post(calling.abandon, Then(done, lambda reply: Outcome(*reply)), self._target, required_key(key), timeout)

    def propose(self, done: Completion, value: _Value, timeout: float, machine: int | None) -> None:
        if type(value) is bytes and len(value) <= LARGEST:  # the fast path
            words = _machine(machine), "", value
        else:
            (data,) = _sized((_encoded(value, "propose()"),))
            done, words = Then(done, _form(value)), (*_receiver(machine, [value]), data)
        self._begin(Call(done, self._target, "PROPOSE", timeout, words, True))

    def propose_many(self, done: Completion, values: Sequence[_Value], timeout: float, machine: int | None) -> None:
        values = list(values)  # the checks would use up an iterator
        machine_word, classes = _receiver(machine, values)
        data = [_encoded(value, "propose_many()") for value in values]
        if classes:
            done = ThenEach(done, [_form(value) for value in values])
        words: tuple[Any, ...] = machine_word, classes, *_sized(data)
        self._begin(Call(Then(done, _outcomes), self._target, "PROPOSEMANY", timeout, words, True))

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
    ) -> None:
        staleness = "" if max_staleness is None else max_staleness
        words: tuple[Any, ...]
        if single and type(query := queries[0]) is Query and len(query.data) <= LARGEST:
            options = consistency, staleness, timeout, _machine(machine)
            self._post(calling.read, done, self._target, query.data, query.method.result, query.method.owner, *options)
            return
        if single and type(query) is bytes and len(query) <= LARGEST:  # the fast path
            words = _machine(machine), "", consistency, staleness, 1, query
            self._begin(Call(done, self._target, "READ", timeout, words, False))
            return
        for query in queries:
            if isinstance(query, Command):
                raise TypeError(f"{query!r} is a command: give it to execute(), not to read()")
        data = _sized([_encoded(query, "read()") for query in queries])
        forms = [query.method.result if isinstance(query, Query) else None for query in queries]

        def formed(results: Any) -> object:
            pairs = zip(forms, [results] if single else results, strict=True)
            answers = [result if form is None else form(result) for form, result in pairs]
            return answers[0] if single else answers

        words = *_receiver(machine, queries), consistency, staleness, int(single), *data
        self._begin(Call(Then(done, formed), self._target, "READ", timeout, words, False))

    # -- the master, and the state of the node

    def _fact(self, done: Completion, name: str, decode: Callable[[Any], object], timeout: float) -> None:
        self._begin(Call(Then(done, decode), self._target, name, timeout, (), False))

    def wait_ready(self, done: Completion, timeout: float | None) -> None:
        self._begin(Call(done, self._target, "READY", _FOREVER if timeout is None else timeout, (), False))

    def status(self, done: Completion, timeout: float) -> None:
        self._fact(done, "STATUS", _status, timeout)

    def master(self, done: Completion, timeout: float) -> None:
        self._fact(done, "MASTER", _master, timeout)

    def on_master_change(self, call: Callable[[Master | None], object]) -> Callable[[], None]:
        raise NotImplementedError

    def masters(self) -> NextChange:
        raise NotImplementedError

    # -- the calls of `admin`

    def checkpoint(self, done: Completion) -> None:
        raise NotImplementedError

    def skip(self, done: Completion, instance: int, place: int, checksum: str, timeout: float) -> None:
        raise NotImplementedError

    def transfer(self, done: Completion, node_id: int, timeout: float) -> None:
        raise NotImplementedError

    def set_lease(self, done: Completion, seconds: float, timeout: float) -> None:
        raise NotImplementedError

    def set_key_limit(self, done: Completion, keys: int, timeout: float) -> None:
        raise NotImplementedError

    def set_key_lifetime(self, done: Completion, seconds: float, timeout: float) -> None:
        raise NotImplementedError

    def reset_time(self, done: Completion, timeout: float) -> None:
        self._begin(Call(done, self._target, "RESETTIME", timeout, (), True))


class RemoteNode(RemoteGroup):
    """The calls of the first group, and those that concern the whole node or cluster."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection, "")

    def named(self, name: str) -> RemoteGroup:
        return RemoteGroup(self._connection, checked_name("group", name))

    def create_group(
        self, done: Completion, name: str, kind: str, voters: Sequence[int] | None, timeout: float
    ) -> None:
        raise NotImplementedError

    def groups(self, done: Completion, timeout: float) -> None:
        raise NotImplementedError

    def drop_group(self, done: Completion, name: str, force: bool, timeout: float) -> None:
        raise NotImplementedError

    def members(self, done: Completion, timeout: float) -> None:
        self._fact(done, "MEMBERS", _members, timeout)

    # -- the calls of `admin`

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]:
        raise NotImplementedError

    def memberships(self) -> NextChange:
        raise NotImplementedError

    def change_members(self, done: Completion, change: MembershipChange, timeout: float) -> None:
        raise NotImplementedError

    def set_voters(self, done: Completion, name: str, voters: Sequence[int] | None, timeout: float) -> None:
        raise NotImplementedError

    def upgrade(self, done: Completion, kind: str | None, timeout: float) -> None:
        raise NotImplementedError

    def transfer_all(self, done: Completion, node_id: int, timeout: float) -> None:
        raise NotImplementedError

    def open_backup(self, partial: bool, timeout: float) -> io.RawIOBase:
        raise NotImplementedError
