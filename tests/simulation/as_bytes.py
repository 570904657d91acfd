"""Lets a workload with typed calls use a state machine of bytes. So the same callers and checkers serve both kinds.

A value or a query has the name and the arguments of a method. These, the results and the events are in MessagePack.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, Final, cast, get_type_hints

from msgspec import msgpack

from paxos.api.events import Subscription
from paxos.api.group import Group
from paxos.errors import PartialOutcome, VersionRefused
from paxos.machine.statemachine import StateMachine

__all__ = ["TOO_EARLY", "BytesMethods", "as_bytes"]

#: The result of a method that the version in force lacks.
TOO_EARLY: Final = "too early"

_hints: Final = cache(get_type_hints)


class BytesMethods(StateMachine):
    """A state machine of bytes that answers each value and each query with one of its methods."""

    def apply(self, instance: int, value: bytes) -> bytes:
        return self.read(value)

    def read(self, query: bytes) -> bytes:
        name, arguments = msgpack.decode(query)
        return msgpack.encode(getattr(self, name)(**arguments))


def _encoded(call: Any) -> bytes:
    return msgpack.encode((call.method.name, call.method.arguments(call.data)))


def _decoded(call: Any, outcome: Any) -> Any:
    if isinstance(outcome, BaseException):
        return outcome
    if outcome == msgpack.encode(TOO_EARLY):
        raise VersionRefused(f"the version in force lacks {call.method.name}")
    return msgpack.decode(outcome, type=_hints(call.method.function)["return"])


class _Handle:
    def __init__(self, group: Any) -> None:
        self._group = group

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)

    async def execute(self, call: Any, **options: Any) -> Any:
        return _decoded(call, await self._group.execute(_encoded(call), machine=0, **options))

    async def propose(self, call: Any, **options: Any) -> Any:
        return _decoded(call, await self._group.propose(_encoded(call), machine=0, **options))

    async def execute_many(self, calls: Sequence[Any], **options: Any) -> list[Any]:
        try:
            return [
                *map(
                    _decoded,
                    calls,
                    await self._group.execute_many([*map(_encoded, calls)], machine=0, **options),
                    strict=False,
                )
            ]
        except PartialOutcome as error:
            error.outcomes = [*map(_decoded, calls, error.outcomes, strict=False)]
            raise

    async def read(self, call: Any, **options: Any) -> Any:
        answer = await self._group.read(_encoded(call), machine=0, **options)
        return (_decoded(call, answer[0]), answer[1]) if options.get("with_cursor") else _decoded(call, answer)

    async def read_many(self, calls: Sequence[Any], **options: Any) -> list[Any]:
        return [
            *map(
                _decoded,
                calls,
                await self._group.read_many([*map(_encoded, calls)], machine=0, **options),
                strict=False,
            )
        ]

    def events(self, prefix: str, machine: object = None, **options: Any) -> Subscription:
        return cast("Subscription", self._group.events(prefix, machine=None if machine is None else 0, **options))


def as_bytes(group: Group) -> Group:
    """Returns a handle that takes typed calls for a group whose first state machine is a :class:`BytesMethods`."""
    return cast("Group", _Handle(group))
