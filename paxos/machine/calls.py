"""The value and the key of a call, and their checks before the call is proposed.

The kernel sees a command or a query as bytes with a ``method``, which names its class and decodes its result. It learns all other
facts about the class from :class:`TypedCalls`.

A *typed class* is a ``paxos.Replicated``: its methods are *commands*, which write, and *queries*, which read. ``owner`` is always
such a class. A *key* is the caller's idempotency key, and a *fingerprint* detects the reuse of a key for another value.
"""

import re
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from operator import itemgetter
from typing import Any, Final, Protocol

import msgspec

from paxos.alarm import ends_process
from paxos.errors import ConfigError, InvalidValue, error_text
from paxos.machine._calls import EncodedCall, Query, digests, key_bytes
from paxos.machine.agreed_random import VALIDATING
from paxos.machine.statemachine import NoMachine, StateMachine, calls_hook, command_check, unwrapped

#: The key of a call, and its value as it was before ``validate``.
Request = tuple[str | bytes, bytes]
#: An answer has this as the type of a field whose stored value its node cannot send. A client searches for the bytes.
WITHHELD_MARK: Final = b"\x01omitted"
WITHHELD_TYPE: Final = int.from_bytes(WITHHELD_MARK)
#: The built-in calls of a typed class begin with this byte. They reach all rows, so they are never accepted as plain bytes.
BUILT_IN_MARK: Final = b"@"
NOT_AS_BYTES: Final = "the call does not begin with the name of a method. Make it with the class, or with tables()"
_FIRST_BYTE: Final = itemgetter(slice(1))
#: The largest context, as JSON. The trace headers and the baggage of the W3C fit.
MOST_CONTEXT_BYTES: Final = 16_000


class Permitted(bytes):
    """The query of a client that may make built-in queries."""


class Command[R](EncodedCall):
    """A call of a command, ready for ``node.execute(Bank.transfer("alice", "bob", 10))``."""

    __slots__ = ()

    data: bytes
    """The bytes that are proposed. You may also propose them yourself, for example after another process has sent
    them. You then get the result in encoded form."""

    @staticmethod
    def decode(machine_class: type[StateMachine], data: bytes) -> Command[Any]:
        """Returns the command of ``machine_class`` that has these bytes, for example in :meth:`StateMachine.validate`.

        Raises InvalidValue if the bytes are not a command of this class, or if they exceed the limits of arguments.
        """
        return calls_of(machine_class).command_in(data)

    @property
    def name(self) -> str:
        """The name of the method."""
        return str(self.method.name)

    @property
    def arguments(self) -> dict[str, Any]:
        """Copies of the arguments that the caller has given, by name."""
        return dict(self.method.arguments(self.data))


class TypedCalls(Protocol):
    """The calls and events of one typed class, for nodes and clients. Any thread may use it."""

    #: The stored name of the class.
    name: str
    #: The class takes the calls of these classes: itself and its bases.
    accepted_names: frozenset[str]

    def command_in(self, data: bytes) -> Command[Any]:
        """See :meth:`Command.decode`."""

    def canonical_forms(self, machine: int, requests: list[Request]) -> list[bytes]:
        """Returns bytes for each request that only equal requests to this state machine share."""

    def event_value(self, data: bytes) -> object:
        """Decodes an event. Raises VersionRefused or TypeError."""


calls_of: Callable[[type], TypedCalls] = cache(lambda owner: calls_hook(owner)())


def takes_method(owner: type, method: Any) -> bool:
    """Whether a method belongs to the class ``owner``, to a base of it, or to another release of one of them."""
    return method.owner_name in calls_of(owner).accepted_names


def wrong_machine(call: str, machine: StateMachine) -> TypeError:
    """Returns the error for a command or query that a state machine does not accept."""
    owner = machine.commands_of
    why = f"the state machine {'takes bytes' if owner is None else f'is a {owner.__name__}'}"
    if isinstance(unwrapped(machine), NoMachine):
        why = NoMachine.WHY
    return TypeError(f"{call} has done nothing, because {why}")


def value_bytes(value: object) -> bytes:
    """Converts a raw value (not a command) to bytes. Raises TypeError if it has a wrong type."""
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, str):
        raise TypeError(f"a value must be bytes, not the str {value[:40]!r}: encode it, or use a paxos.Replicated")
    raise TypeError(
        f"a value must be bytes or a command, not {value!r:.80}. To get a command, call the method on the class of your "
        "paxos.Replicated, as in Bank.deposit('alice', 1)"
    )


def method_for(call: Command[Any] | Query[Any], machine: StateMachine | None) -> Any:
    """Returns the method of a command. Raises an error if the state machine does not accept this command."""
    if not isinstance(call, Command):
        raise TypeError(f"{call!r} is a query: give it to read(), not to execute()")
    method = call.method
    if machine is None or machine.commands_of is method.owner:
        return method  # without a state machine, the group refuses the call
    owner = machine.commands_of
    if owner is None or not takes_method(owner, method):
        raise wrong_machine(repr(call), machine)
    return method


def name_in(call: bytes) -> str:
    """Returns the name of the method in a valid call."""
    return call[: call.index(b"(")].decode()


def has_built_in(machine: StateMachine | None, calls: Iterable[bytes]) -> bool:
    """Whether one of the calls for a state machine is built in. It runs no Python code for each call."""
    return machine is not None and machine.commands_of is not None and BUILT_IN_MARK in map(_FIRST_BYTE, calls)


def with_user(call: bytes, user: bytes) -> bytes:
    """Adds a user to the name of a built-in command, which the log keeps. It replaces a user that the caller has written."""
    name, bracket, rest = call.partition(b"(")
    return name.partition(b" ")[0] + b" " + user.hex().encode() + bracket + rest  # a user's name may have brackets


def split_user(name: str) -> tuple[str, str | None]:
    """Returns the name of a command without the user of :func:`with_user`, and that user."""
    if found := re.fullmatch(r"(@\w+) ((?:[0-9a-f]{2})+)", name):
        return found[1], bytes.fromhex(found[2]).decode(errors="replace")
    return name, None


def encoded_context(context: object) -> bytes:
    """Returns the value for :func:`with_context`, or b"" for None or an empty context. Raises InvalidValue."""
    try:
        text = msgspec.json.encode(msgspec.convert(context, dict[str, str] | None), enc_hook=str.__str__)  # subclasses
        if len(text) > MOST_CONTEXT_BYTES:
            raise ValueError(f"it has {len(text)} bytes")
    except ValueError as error:
        raise InvalidValue(
            f"the function in context= must return a dict[str, str] of up to {MOST_CONTEXT_BYTES} bytes, but it has returned "
            f"{context!r:.200}: {error}. Nothing was sent"
        ) from None
    size = 1 + len(text)
    # The tag of a default and its size come first. JSON has no zero byte, so that marks its beginning.
    return b"%c%c%c\0%b" % (0x91, 0x80 | size & 0x7F, size >> 7, text) if context else b""


def with_context(call: bytes, context: bytes) -> bytes:
    """Adds a last argument, whose name ``with`` no parameter can have (rule 104).

    It is tagged as being at its default. So a fingerprint leaves it out, and the decoder of each release skips it.
    """
    head, _, arguments = call.partition(b")")
    return b"%b%bwith)%b%b" % (head, b"" if head.endswith(b"(") else b",", arguments, context) if context else call


def context_in(call: object) -> dict[str, str]:
    """Returns the context of a call. It is empty if there is none, or a forged one."""
    data = call.data if isinstance(call, EncodedCall) else call
    if isinstance(data, bytes) and data.endswith((b"(with)", b",with)"), 0, data.find(b")") + 1):
        with suppress(ValueError, RecursionError):
            return msgspec.json.decode(data[-MOST_CONTEXT_BYTES:].rpartition(b"\0")[2], type=dict[str, str])
    return {}


def label_of(owner: type | None, query: object) -> str | None:
    """Returns a name such as ``Bank.balance`` for a query of this class. The name never has arbitrary text from the caller."""
    data = query.data if isinstance(query, Query) else query
    if owner is None or not isinstance(data, bytes):
        return None
    name = data.partition(b"(")[0].decode(errors="replace")
    return f"{owner.__name__}.{name}" if any(name in vars(base) for base in owner.__mro__) else None


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final outcome of a key, as ``abandon`` returns it. Attempts that are still in flight cannot change it.

    To get the result or the exception of a value that was applied, repeat ``execute`` with the key.
    """

    applied: bool
    """True: the value was applied exactly once. A command may have raised an exception then, and so have been undone.
    False: the value was not applied, and it never will be."""


def required_key(key: object) -> bytes:
    """Returns the key of a caller as bytes. Raises ConfigError if it is not valid."""
    if not isinstance(key, (str, bytes)) or not 0 < len(key) <= 1024:
        shown = f"{key[:20]!r}... (length {len(key)})" if isinstance(key, (str, bytes)) and key else f"{key!r:.80}"
        raise ConfigError(f"key={shown} must be a str or bytes with a length of 1 to 1024")
    return key_bytes(key)


def fingerprints(machine: int, owner: type | None, requests: list[Request]) -> bytes:
    """Returns 32 bytes for each request to a state machine: the checksum of the key, and the fingerprint of the value.

    ``owner`` is the class that defines the commands, or None if the state machine takes raw bytes.
    """
    return digests(requests, machine, None if owner is None else calls_of(owner).canonical_forms(machine, requests))


def validated(machine: StateMachine, values: Sequence[bytes]) -> list[bytes]:
    """Calls ``validate`` once for each value, and returns the values to propose.

    Raises InvalidValue for the first value that is refused, or whose replacement is not valid.
    """
    VALIDATING.add(thread := threading.get_ident())
    try:
        return _validated(machine, values)
    finally:
        VALIDATING.discard(thread)


def _validated(machine: StateMachine, values: Sequence[bytes]) -> list[bytes]:
    found, takes_commands = [], machine.commands_of is not None
    for i, value in enumerate(values):
        value = value if type(value) is bytes else memoryview(value).tobytes()
        try:
            other = None if takes_commands and value[:1] == BUILT_IN_MARK else machine.validate(value)
        except BaseException as error:  # an escaping CancelledError would end the caller's task or connection
            if ends_process(error):
                raise
            why = f"{type(error).__name__}: {error_text(error)}"
            raise _invalid(machine, "refused", i, len(values), value, why) from error
        if other is not None:
            if isinstance(other, Command) and machine.commands_of is not None:
                other = other.data
            if not isinstance(other, bytes):
                why = f"its result has the type {type(other).__name__}. Return None to keep the value, or bytes to replace it"
                raise _invalid(machine, "not accepted", i, len(values), value, why)
            other = bytes(memoryview(other))
            if (wrong := _violation(machine, value, other)) is not None:
                raise _invalid(machine, "replaced", i, len(values), value, wrong)
            is_lost = takes_commands and not context_in(other)
            value = with_context(other, encoded_context(context_in(value))) if is_lost else other
        found.append(value)
    return found


def _violation(machine: StateMachine, value: bytes, other: bytes) -> str | None:
    """Returns why ``other`` cannot take the place of a command, or None."""
    if machine.commands_of is None:
        return None
    command_check(machine)([value])  # name_in() below requires a call
    try:
        Command.decode(machine.commands_of, other)
    except InvalidValue as error:
        return str(error)
    if (old := name_in(value)) != (new := name_in(other)):
        return f"it has returned the command {new}, but the caller waits for a result of {old}. Change only arguments"
    return None


def _invalid(machine: StateMachine, did: str, index: int, count: int, value: bytes, why: str) -> InvalidValue:
    which = f"value {index} of {count}" if count > 1 else "the value"
    shown = f"{value[:40]!r}" + (f"... ({len(value)} bytes)" if len(value) > 40 else "")
    name = type(unwrapped(machine)).__name__
    return InvalidValue(f"{name}.validate has {did} {which}, {shown}: {why}. Nothing was written")
