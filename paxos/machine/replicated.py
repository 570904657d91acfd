"""State machines with typed methods instead of bytes; see :mod:`paxos.machine.commands`."""

from __future__ import annotations

import hashlib
import inspect
import struct
import typing
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, Final

import msgspec
from msgspec.structs import astuple

from paxos.errors import ConfigError, InvalidValue, VersionRefused
from paxos.machine.commands import (
    RAISED,
    CommandMethod,
    Method,
    Query,
    QueryMethod,
    contains,
    hints_of,
    since_of,
    too_early,
)
from paxos.machine.inspection import NEWEST, UNVERSIONED, Span, known_versions
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine, read_exactly

__all__ = ["Replicated", "Since"]

_encode: Final = msgspec.msgpack.Encoder().encode
#: The state of these types is written to checkpoints in pieces.
_PIECEWISE: Final = (dict, list, set, frozenset)
_SETS: Final = msgspec.inspect.SetType, msgspec.inspect.FrozenSetType
#: Results of these types cannot change, so they need no copy.
_FIXED: Final = frozenset({int, str, bytes, float, bool, type(None)})
_VERSION: Final = 1  # of the snapshots
_HEAD: Final = struct.Struct("<II")  # version, number of attributes
_PIECE: Final = 4096  # items of a dict or list that are written to a snapshot together


@dataclass(frozen=True, slots=True)
class Since:
    """Marks an attribute of the state that a later version of the rules has added: ``fees: Annotated[int, Since(2)]``.

    Checkpoints contain it only after this version is in force, so that the old code can still read them. Until then,
    commands must not change it.
    """

    version: int


class _Rules:
    """The commands, the queries and the state of a class, in the form in which its objects use them."""

    def __init__(self, owner: type) -> None:
        self.queries: dict[str, Method] = {}
        self.commands: dict[type, Method] = {}
        for name in dir(owner):
            found = inspect.getattr_static(owner, name)
            if isinstance(found, CommandMethod):
                method = found.method(owner)
                self.commands[method.arguments] = method
            elif isinstance(found, QueryMethod):
                self.queries[name] = found.method(owner)
        if not self.commands:
            raise TypeError(
                f"{owner.__name__} has no commands: mark the methods that change its state with @paxos.command"
            )
        self.decode = msgspec.msgpack.Decoder(typing.Union[tuple(self.commands)]).decode  # noqa: UP007
        asked = tuple(method.arguments for method in self.queries.values())
        self.decode_query = msgspec.msgpack.Decoder(typing.Union[asked]).decode if asked else None  # noqa: UP007
        self.state: dict[str, tuple[type, Callable[[bytes], Any]]] = {}
        #: The versions that have added attributes of the state.
        self.since: dict[str, int] = {}
        known = known_versions(owner)
        for name, hint in hints_of(owner, owner.__name__).items():
            if typing.get_origin(hint) is ClassVar or hint is ClassVar or name in StateMachine.__annotations__:
                continue
            if name == "versions" and known != UNVERSIONED:
                continue
            for mark in getattr(hint, "__metadata__", ()):
                if isinstance(mark, Since):
                    self.since[name], hint = mark.version, typing.get_args(hint)[0]
            kind = typing.get_origin(hint) or hint
            inner = typing.get_args(hint) if kind in (set, frozenset) else (hint,)
            if any(contains(msgspec.inspect.type_info(each), _SETS, set()) for each in inner if each is not ...):
                raise TypeError(
                    f"{owner.__name__}.{name} contains sets, whose order differs between the nodes. Use a dict with None as "
                    "its values"
                )
            self.state[name] = kind, msgspec.msgpack.Decoder(hint).decode
        if isinstance(version := getattr(owner, "version", None), int) and "version" not in self.state:
            raise TypeError(
                f"{owner.__name__} has `version = {version}`. List all versions instead, as in `versions = (1, 2)`"
            )
        for name, since in {**self.since, **{method.name: method.since for method in self.commands.values()}}.items():
            if since > known[1]:
                raise TypeError(
                    f"{owner.__name__}.{name} belongs to version {since}: write `versions = "
                    f"{tuple(range(known[0], since + 1))}` into the body of {owner.__name__}"
                )


class Replicated(StateMachine):
    """The base class of state machines with typed methods.

    Annotate each attribute of the state in the class body, and set it in ``__init__``. Then checkpoints work by themselves.
    Mark the methods that change the state with :func:`command`, and those that read it with :func:`query`:

    >>> from paxos import command
    >>> class Bank(Replicated):
    ...     accounts: dict[str, int]
    ...
    ...     def __init__(self) -> None:
    ...         self.accounts = {}
    ...
    ...     @command
    ...     def deposit(self, account: str, amount: int) -> int:
    ...         self.accounts[account] = self.accounts.get(account, 0) + amount
    ...         return self.accounts[account]
    >>> Bank.deposit("alice", 10)
    Bank.deposit(account='alice', amount=10)
    >>> Bank().deposit("alice", 10)
    10

    All nodes call the same commands in the same order. So a command must not use clocks, random numbers or the order of a
    set.
    """

    _own_rules: ClassVar[dict[type, _Rules]] = {}

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.commands_of = cls
        if own := {"apply", "apply_batch", "read", "read_batch"} & set(vars(cls)):
            raise TypeError(
                f"{cls.__name__} defines {sorted(own)[0]}(), which a paxos.Replicated has already: use methods with "
                "@paxos.command and @paxos.query, or derive the class from paxos.StateMachine"
            )
        for name, found in vars(cls).items():
            if (
                isinstance(found, CommandMethod | QueryMethod)
                and hasattr(Replicated, name)
                and (name != "wake" or cls.wake_at is not StateMachine.wake_at)
            ):
                raise TypeError(
                    f"{cls.__name__}.{name}: every paxos.Replicated has a method {name}(). Use another name"
                )

    @classmethod
    def _rules(cls) -> _Rules:
        """Returns the compiled commands, queries and state. Raises TypeError if the class has a mistake."""
        rules = Replicated._own_rules.get(cls)
        if rules is None:
            rules = Replicated._own_rules[cls] = _Rules(cls)
        return rules

    def check(self) -> None:
        """Raises ConfigError if the class has a mistake, or if its attributes are not the annotated ones."""
        super().check()
        name = type(self).__name__
        try:
            declared = self._rules().state
        except TypeError as error:
            raise ConfigError(str(error)) from error
        for attribute in vars(self).keys() - declared.keys():
            if isinstance(getattr(type(self), attribute, None), cached_property):
                raise ConfigError(
                    f"{name}.{attribute} is a cached_property, which a command may make wrong: use a property"
                )
            raise ConfigError(
                f"{name}.{attribute} is not annotated, so checkpoints would lose it: write `{attribute}: ...` with its type "
                f"into the body of {name}"
            )
        for attribute, (kind, _) in declared.items():
            if attribute not in vars(self) and type(getattr(self, attribute, self)) not in _FIXED:
                raise ConfigError(f"{name}.{attribute} is annotated, but has no value of its own: set it in __init__")
            value = getattr(self, attribute)
            if kind in _PIECEWISE and type(value) is not kind:
                raise ConfigError(
                    f"{name}.{attribute} is a {type(value).__name__}, but annotated as {kind.__name__}. After a restart it "
                    f"would be a {kind.__name__}, and commands could behave differently"
                )

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        rules = self._rules()
        results = []
        for value in values:
            try:
                arguments = rules.decode(value)
            except msgspec.DecodeError as error:
                if since_of(value) > (version := self.paxos.version):
                    results.append(too_early(version))
                    continue
                # Another node knows the command, so leaving it out would make the states differ.
                raise ValueError(
                    f"this node runs code of {type(self).__name__} that does not know the command {value[:60]!r} ({error}). "
                    "Install the code that has proposed it, and start the node again"
                ) from None
            method = rules.commands[type(arguments)]
            if method.since > 1 and method.since > self.paxos.version:
                results.append(too_early(self.paxos.version))
                continue
            try:
                result = method.call(self, arguments) if method.keywords else method.function(self, *astuple(arguments))
            except method.raises as error:
                results.append(method.raised(error))
                continue
            try:
                results.append(_encode(result))
            except Exception as error:
                results.append(RAISED + _encode(("", (f"its result cannot be sent: {error}",), {})))
        return results

    def refuse(self, value: bytes) -> Span:
        """Raises InvalidValue if bytes are no command of this class. Otherwise returns the versions that take the command."""
        rules = self._rules()
        try:
            return rules.commands[type(rules.decode(value))].since, NEWEST
        except msgspec.DecodeError as error:
            name = type(self).__name__
            if (since := since_of(value)) > known_versions(type(self))[1]:
                raise VersionRefused(
                    f"the command needs version {since} of the rules, but this node has older code of {name}. Nothing was "
                    "proposed"
                ) from None
            raise InvalidValue(f"{value[:40]!r} is no command of {name}: {error}. Propose {name}.method(...)") from None

    def read(self, query: Any) -> object:
        if isinstance(query, bytes):
            return self._read_encoded(query)
        if not isinstance(query, Query):
            name = type(self).__name__
            raise TypeError(f"{name} answers queries such as {name}.method(...), not a {type(query).__name__}")
        method = self._rules().queries.get(query.method.name)
        if method is None:
            raise TypeError(f"{type(self).__name__} has no query {query.method.name!r}")
        result = method.call(self, method.decode(query.data))
        return result if type(result) in _FIXED else method.result(_encode(result))

    def _read_encoded(self, query: bytes) -> bytes:
        """Answers a query of another process: takes :attr:`Query.data`, and returns the encoded result."""
        rules = self._rules()
        if rules.decode_query is None:
            raise TypeError(f"{type(self).__name__} has no queries")
        try:
            arguments = rules.decode_query(query)
        except msgspec.DecodeError as error:
            raise TypeError(f"{type(self).__name__} has no such query: {error}") from None
        return _encode(rules.queries[type(arguments).__name__].call(self, arguments))

    def snapshot(self, writer: SnapshotWriter) -> None:
        self.check()
        rules = self._rules()
        later = [name for name, since in rules.since.items() if since > self.paxos.version]
        state = {name: each for name, each in rules.state.items() if name not in later}
        writer.write(_HEAD.pack(_VERSION, len(state)))
        for name, (kind, decode) in state.items():
            value = getattr(self, name)
            parts: Iterable[Any]
            if kind is dict:
                items = list(value.items())
                parts = (dict(items[i : i + _PIECE]) for i in range(0, len(items), _PIECE))
            elif kind is list:
                parts = (value[i : i + _PIECE] for i in range(0, len(value), _PIECE))
            else:
                parts = [value]
            self._write(writer, name.encode())
            for part in parts:
                data = (
                    msgspec.msgpack.encode(part, order="deterministic") if kind in (set, frozenset) else _encode(part)
                )
                self._same(name, part, data, decode)
                self._write(writer, data)
            self._write(writer, b"")

    def _same(self, name: str, value: object, data: bytes, decode: Callable[[bytes], object]) -> None:
        """Raises TypeError if a restored node would not get the same value."""
        try:
            same = decode(data) == value
            why = "the values do not fit the annotation, or their class does not compare them"
        except msgspec.ValidationError as error:
            same, why = False, str(error)
        if not same:
            raise TypeError(
                f"{type(self).__name__}.{name} cannot be in a checkpoint, because it would be restored differently: {why}. "
                "Correct the annotation or the values"
            )

    def digest(self) -> str:
        """Returns a checksum of the whole state. :func:`paxos.testing.simulate` compares it between the nodes."""
        checksum = hashlib.blake2b(digest_size=16)

        class Writer:
            write = checksum.update

        self.snapshot(Writer())
        return checksum.hexdigest()

    @staticmethod
    def _write(writer: SnapshotWriter, data: bytes) -> None:
        writer.write(len(data).to_bytes(8, "little"))
        if data:
            writer.write(data)

    def restore(self, reader: SnapshotReader) -> None:
        def take(size: int) -> bytes:
            return read_exactly(reader, size, f"the values of {type(self).__name__}")

        def piece() -> bytes:
            size = int.from_bytes(take(8), "little")
            return take(size) if size else b""

        version, count = _HEAD.unpack(take(_HEAD.size))
        if version != _VERSION:
            raise ValueError(f"the state in the checkpoint has format {version}; this release knows {_VERSION}")
        rules = self._rules()
        found: dict[str, Any] = {}
        for _ in range(count):
            name = piece().decode()
            if name not in rules.state:
                raise ValueError(
                    f"the checkpoint has a value for {name!r}, which {type(self).__name__} does not declare. If newer code has "
                    "added this attribute, run that code here. Mark new attributes with paxos.Since"
                )
            kind, decode = rules.state[name]
            value: Any = {} if kind is dict else [] if kind is list else None
            while part := piece():
                if kind is dict:
                    value.update(decode(part))
                elif kind is list:
                    value += decode(part)
                else:
                    value = decode(part)
            found[name] = value
        self.__dict__.update(found)
