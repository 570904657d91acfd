"""State machines with typed methods instead of bytes; see :mod:`paxos.machine.commands`."""

from __future__ import annotations

import io
import struct
import sys
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar

from paxos.codec._checksum import Walk
from paxos.codec.caching import cached
from paxos.codec.classes import describe
from paxos.codec.errors import Malformed, Unavailable, Unknown
from paxos.codec.texts import brief
from paxos.errors import ConfigError, EventRefused, InvalidValue, VersionRefused
from paxos.hints import signature_of
from paxos.logs import logger
from paxos.machine import outcomes
from paxos.machine._calls import ANSWERING, Answerer, Emitting
from paxos.machine.commands import Command, Query, takes_calls_of
from paxos.machine.context import attach, read_without_node
from paxos.machine.events import LONGEST_TOPIC, Record, Unfit, encoded, event_value, topic_bytes
from paxos.machine.hooks import check_attributes, check_hooks
from paxos.machine.imported import note_files
from paxos.machine.inspection import Span
from paxos.machine.methods import Declaration, name_in
from paxos.machine.old_conversion import convert, rehearse
from paxos.machine.rules import CONVERT, Rules, rules_of
from paxos.machine.state import State, state_of
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine, has_marks, read_exactly

__all__ = ["Replicated", "convert_files", "emit_into", "misfits", "serving", "states_of", "wake", "why_refused"]

M = TypeVar("M", bound=StateMachine)

_FORMAT: Final = 2  # of the snapshots
_HEAD: Final = struct.Struct("<I?")  # the format, and whether the state was ever changed


class Replicated(StateMachine):
    """The base class of state machines with typed methods.

    The attributes of the object are its state, and checkpoints give them back exactly. Annotate them in the class body, and set
    them in ``__init__``. Mark the methods that change the state with :func:`command`, and those that read it with :func:`query`:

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

    All nodes call the same commands in the same order. So a command takes the time, random numbers and ids from
    ``self.paxos``; see :class:`Context`.

    **Hooks.** To replace a method of this class, such as ``validate`` or ``after_restore``, mark yours with
    ``typing_extensions.override`` or ``typing.override``. Otherwise the definition of the class raises TypeError.

    **State on disk.** With :meth:`open_files`, the attributes are no state, and may hold anything, such as a connection. The
    class then writes its own snapshots. In a new version, only the newest class opens, commits and restores the files, and
    the old object shares its attributes. ``open_files`` makes the tables of the oldest version. ``upgrade_from`` changes them,
    in the transaction of its instance.

    **New versions.** The cluster stores the *schema* of the class: its state, its commands, and all classes in them. To change
    the schema, keep the old class as ``BankV1``. Give the new class ``versions = (1, 2)``, and a method
    ``def upgrade_from(self, old: BankV1) -> None``. An object of the old class serves until version 2 is in force. Then each node
    calls this method on a new object, which already has the attributes whose annotations are the same in both classes.
    """

    emits: ClassVar[Any] = ()
    """The classes of the events that :meth:`emit` takes, as in ``emits = Booked | Cancelled``. They belong to the schema. A class
    also has the events of its bases. In a pydantic model, write ``emits: ClassVar = Booked``."""

    if not TYPE_CHECKING:
        # A subclass may also be a pydantic model. Pydantic would take its commands for fields without annotations.
        model_config = MappingProxyType({"ignored_types": (Declaration,)})

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.commands_of = cls
        note_files(cls)
        check_hooks(cls, Replicated)

    def emit(self, topic: str, event: object) -> None:
        """Tells the subscribers of a topic about a change; see :meth:`Group.events`. Call it in a command, in ``wake``, or in
        ``upgrade_from``.

        The subscribers get a copy of ``event``, after the instance has been applied. As with changes of the state, they also
        get it if the command raises an exception afterwards. Without a node, the event goes to ``self.paxos.emitted``.

        A bad event does not interrupt the command, which would leave half of a change. The command runs to its end. Its caller
        then gets :exc:`EventRefused`, and the subscribers of the topic get :exc:`EventsLost`.

        :param topic: text of up to 8 KiB, such as ``f"seats/{seat}"``. Subscribers name its beginning.
        :param event: an object of a class in :attr:`emits`, of up to 256 KiB.
        :raises TypeError: none of these methods runs now.
        :raises EventRefused: the event is bad, and this object has no node.
        """
        running = _running.get(id(self))
        if running is None or running.record is None:
            _emit_without_node(self, topic, event)
            return
        if not running.emitting.allowed:
            raise _not_in_command(self, event)
        try:
            name, data = encoded(running.state.rules, topic, event)
        except Unfit as why:
            name, data = _beginning(topic), b""
            if running.emitting.refusal is None:
                running.emitting.refusal = outcomes.event_refused(_why_refused(event, why))
        running.record(name, data)

    def after_restore(self) -> None:
        """Sets the :data:`Transient` attributes again, for example an index. Override it if you have such attributes.

        The node calls it after a checkpoint or an upgrade has replaced the state. Transient attributes still have their old
        values then. It must not change the state.
        """

    def _paxos_check(self) -> None:
        """Raises ConfigError if the class has a mistake, or if checkpoints would lose a part of this new object."""
        super()._paxos_check()
        try:
            check_attributes(self)
            if id(self) not in _running:
                _start(self, self, newest=True)
        except TypeError as error:
            raise ConfigError(str(error)) from error

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if not values:
            return []
        running = _running.get(id(self))
        if running is not None and running.state.rules.older is None:  # the usual case
            running.changed = True
            return running.apply(self, self, values)
        machine = serving(self, changes=True)
        return _running_of(machine).apply(self, machine, values)

    def _paxos_refuse(self, value: bytes) -> Span:
        """Raises an error if no version of this class takes a value. Otherwise returns the versions that take it."""
        chain = rules_of(type(self)).chain
        if len(chain) == 1 and _misfit(chain[0], value) is None:  # the usual case
            return chain[0].versions.start, chain[0].versions[-1]
        errors = [_misfit(rules, value) for rules in chain]
        spans: list[Span] = []  # the oldest first
        for rules, error in zip(chain[::-1], errors[::-1], strict=True):
            if error is None:
                joins = spans and spans[-1][1] + 1 == rules.versions.start
                spans.append((spans.pop()[0] if joins else rules.versions.start, rules.versions[-1]))
        if spans:
            return (
                spans[0]
                if len(spans) == 1
                else next((each for each in spans if self.paxos.version <= each[1]), spans[-1])
            )
        name = type(self).__name__
        if isinstance(errors[0], Unknown):
            raise VersionRefused(
                f"the call of {name_in(value)} does not fit the code of {name} on this node: {errors[0]}. The caller may run "
                "the code of another version. Nothing was proposed"
            )
        raise InvalidValue(
            f"{value[:40]!r} is no command of {name}: {errors[0]}. Make a command with {name}.method(...)"
        )

    def read(self, query: Any) -> object:
        return self.read_batch((query,))[0]

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        running = _running.get(id(self))
        if running is not None and running.state.rules.older is None:  # the usual case
            return running.answerer.answer(self, self, queries)
        machine = serving(self)
        return _running_of(machine).answerer.answer(self, machine, queries)

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], object] | None:
        machine = serving(self)
        running = _running_of(machine)
        running.state.check_class_values(running.class_values)
        writer.write(_HEAD.pack(_FORMAT, running.changed))
        running.state.write(machine, writer)
        return None

    def restore(self, reader: SnapshotReader) -> None:
        number, changed = _HEAD.unpack(read_exactly(reader, _HEAD.size, f"the values of {type(self).__name__}"))
        if number != _FORMAT:
            raise ValueError(f"the state in the checkpoint has format {number}; this release knows {_FORMAT}")
        _running_of(self).old = None
        machine = serving(self)
        running = _running_of(machine)
        running.changed = changed
        running.state.read(machine, reader)
        machine.after_restore()

    def digest(self) -> str:
        """Returns a checksum of the whole state. :func:`paxos.testing.simulate` compares it between the nodes.

        Running nodes compare samples of the state instead. If you override this method, they compare its result, and writes
        wait while it runs. A state on disk is compared only if you override it.
        """
        if has_marks(self):
            return ""
        machine = serving(self)
        return f"{Walk(machine, sys.maxsize, exact=True).whole(machine):016x}"


class _Running:
    """The library's own data for one state machine. It is kept apart, because the attributes are the state."""

    __slots__ = ("answerer", "apply", "changed", "class_values", "emitting", "new", "old", "record", "state")

    def __init__(self, state: State, new: bytes) -> None:
        self.state = state
        table = state.rules.results
        raised, unsendable = partial(outcomes.raised, table=table), partial(outcomes.of_command, table=table)
        self.emitting = Emitting()
        #: Takes the events. None: no node has this object.
        self.record: Record | None = None
        self.apply = partial(
            state.rules.commands.apply, table.encode_result, _unknown_command, raised, unsendable, self.emitting
        )
        self.answerer = Answerer(state.rules.queries, state.rules.results, _check_query, _unknown_query)
        #: The bytes of the new object, with which a conversion begins. Empty if the class has no older one.
        self.new = new
        self.class_values = state.class_values()
        #: Whether a command or ``wake`` has ever run, also in an older version.
        self.changed = False
        #: The object of the older class, while it serves.
        self.old: Replicated | None = None


_running: Final[dict[int, _Running]] = {}  # by the id of the object


def _start(machine: Replicated, new: Replicated, *, newest: bool) -> _Running:
    """Checks a ``new`` object, and prepares ``machine``, which has the same class. Raises TypeError."""
    kind = type(machine)
    state = state_of(new, newest=newest)
    if not state.rules.commands.methods:
        raise TypeError(f"{kind.__name__} has no commands: mark the methods that change its state with @paxos.command")
    if any([rules.on_disk for rules in state.rules.chain]):
        _check_on_disk(kind, state.rules)
    else:
        _check_transients(new)
    if state.rules.events and kind.last_applied is not StateMachine.last_applied:
        raise TypeError(
            f"{kind.__name__} has last_applied(), so a replay would not bring its events back. Define open_files(), "
            "close_files(), commit_instance() and marks() in its place"
        )
    written = io.BytesIO()
    older = None if state.rules.on_disk else state.rules.older  # a conversion of files cannot be tried out
    if older is not None:
        state.write(new, written)
    running = _running[id(machine)] = _Running(state, written.getvalue())
    weakref.finalize(machine, _running.pop, id(machine), None).atexit = False
    if older is not None:
        try:
            _rehearse(machine, running, older)
        except TypeError:
            del _running[id(machine)]
            raise
    return running


def _running_of(machine: Replicated) -> _Running:
    running = _running.get(id(machine))
    if running is None:  # no node has this object, and it may not be new any more
        running = _start(machine, type(machine)() if _needs_no_arguments(type(machine)) else machine, newest=False)
    return running


def _check_on_disk(kind: type[Replicated], rules: Rules) -> None:
    if not all([each.on_disk for each in rules.chain]):
        raise TypeError(
            f"{kind.__name__}.{CONVERT} cannot move a state between memory and disk. Make a group of a new kind, and copy the "
            "data with commands"
        )
    if any([describe(each.owner).slots for each in rules.chain]) and rules.older is not None:
        raise TypeError(f"{kind.__name__} shares its attributes with its old class, so neither may have __slots__")
    if kind.snapshot is Replicated.snapshot or kind.restore is Replicated.restore:
        raise TypeError(
            f"{kind.__name__} has open_files(), so its attributes are not its state. Define snapshot() and restore()"
        )


def _check_transients(machine: Replicated) -> None:
    kind = type(machine)
    for name in sorted(describe(kind).transient) if kind.after_restore is Replicated.after_restore else ():
        if isinstance(getattr(machine, name, None), dict | list | set):
            raise TypeError(
                f"{kind.__name__}.{name} is Transient, so it would not fit a restored state. Give {kind.__name__} a method "
                "after_restore(self) that sets it again, with @override"
            )


@cached
def _needs_no_arguments(kind: type) -> bool:
    try:
        signature_of(kind).bind()
    except TypeError:
        return False
    return True


# -- events


def emit_into(machine: StateMachine, record: Record) -> None:
    """Makes a state machine give its events to ``record``."""
    if isinstance(machine, Replicated):
        running = _running_of(machine)
        running.record = record
        if running.old is not None:
            emit_into(running.old, record)


def wake(root: StateMachine) -> None:
    """Calls ``wake`` of the object that serves the version in force."""
    machine = serving(root, changes=True)
    if not isinstance(machine, Replicated):
        machine.wake()
        return
    _call_without_caller(machine, "wake", machine.wake)


def _call_without_caller(machine: Replicated, name: str, call: Callable[[], object]) -> None:
    """Calls a method that may emit, but is no command. All nodes must call it at the same place of the log."""
    emitting = _running_of(machine).emitting
    emitting.allowed, emitting.refusal = True, None
    try:
        call()
    finally:
        emitting.allowed = False
    if emitting.refusal is not None:
        try:
            outcomes.decoded(emitting.refusal, f"{type(machine).__name__}.{name}", (), ())
        except EventRefused as error:  # no caller can get it
            logger.error("%s", error)


def _why_refused(event: object, why: Unfit) -> str:
    return f"its event {brief(event)} was not emitted, because it {why}"


def _beginning(topic: object) -> bytes:
    """Returns as much of a bad topic as any prefix can have."""
    if not isinstance(topic, str):
        return b""
    return topic_bytes(topic[:LONGEST_TOPIC])


def _not_in_command(machine: Replicated, event: object) -> TypeError:
    query = ANSWERING.get(id(machine))
    who = f"code outside the commands of {type(machine).__name__}" if query is None else f"the query {query.what}"
    return TypeError(
        f"{who} emits {brief(event)}. All nodes must have the same events, so only a command or wake() "
        f"or {CONVERT}() may call emit()"
    )


def _emit_without_node(machine: Replicated, topic: str, event: object) -> None:
    if id(machine) in ANSWERING:
        raise _not_in_command(machine, event)
    try:
        _, data = encoded(rules_of(type(machine)), topic, event)
    except Unfit as why:
        raise EventRefused(f"{type(machine).__name__} has called emit(), but {_why_refused(event, why)}") from None
    machine.paxos.emitted.append((topic, event_value(type(machine), data)))


# -- older versions


def _new_old(rules: Rules) -> Replicated:
    """Returns a new object of an older class. Raises TypeError."""
    name = rules.owner.__name__
    if not _needs_no_arguments(rules.owner):
        raise TypeError(
            f"the node makes the old state machine as {name}(): give the parameters of {name}.__init__ defaults"
        )
    old: Replicated = rules.owner()
    if read_without_node(old):
        raise TypeError(f"{name}.__init__ reads self.paxos, but the node sets it only afterwards")
    StateMachine._paxos_check(old)
    _start(old, old, newest=False)
    return old


_rehearsed: Final[set[State]] = set()


def _rehearse(machine: Replicated, running: _Running, older: Rules) -> None:
    """Tries the conversion on new objects, once for each class. A mistake at the upgrade would stop all nodes."""
    if running.state in _rehearsed:
        return
    old, trial = _new_old(older), object.__new__(type(machine))
    for name in describe(type(machine)).transient:
        if hasattr(machine, name):
            value = getattr(machine, name)
            object.__setattr__(trial, name, value.copy() if isinstance(value, dict | list | set) else value)
    running.state.read(trial, io.BytesIO(running.new))
    rehearse(old, _running_of(old).state, trial, running.state)
    _rehearsed.add(running.state)


def states_of(machine: StateMachine) -> list[State]:
    """Returns the state of a typed state machine, and then those of its older classes."""
    assert isinstance(machine, Replicated)
    return _states(_running_of(machine).state)


@cached
def _states(state: State) -> list[State]:
    older = state.rules.older
    return [state] if older is None else [state, *states_of(_new_old(older))]


def serving(machine: M, *, changes: bool = False) -> M:
    """Returns the object that has the state in the version in force. This may be an object of an older class.

    Converts the state if a later class has come into force. ``changes`` says that the caller is going to change the state.
    """
    if not isinstance(machine, Replicated):
        return machine
    running = _running.get(id(machine)) or _running_of(machine)
    rules = running.state.rules
    if rules.older is not None:
        if machine.paxos.version < rules.versions.start:
            return serving(_old_of(machine, running), changes=changes)  # type: ignore[return-value]
        if running.old is not None and not rules.on_disk:
            _take_over(machine, running, serving(running.old))
    if changes:
        running.changed = True
    return machine


def _old_of(machine: Replicated, running: _Running) -> Replicated:
    """Returns the object of the next older class."""
    if running.old is None:
        rules = running.state.rules
        assert rules.older is not None
        running.old = old = _new_old(rules.older)
        attach(old, machine.paxos)
        _running_of(old).record = running.record
        if rules.on_disk:  # only the newest object opens the files
            vars(machine).update(vars(old) | vars(machine))
            object.__setattr__(old, "__dict__", vars(machine))
    return running.old


def convert_files(machine: StateMachine, before: int) -> None:
    """Converts a state on disk, in the transaction of the instance that has raised the version from ``before``."""
    if not isinstance(machine, Replicated):
        return
    running = _running_of(machine)
    rules = running.state.rules
    if rules.on_disk and rules.older is not None and before < rules.versions.start:
        convert_files(old := _old_of(machine, running), before)
        if rules.versions.start <= machine.paxos.version:
            _call_without_caller(machine, CONVERT, partial(getattr(machine, CONVERT), old))


def _take_over(machine: Replicated, running: _Running, old: Replicated) -> None:
    before = _running_of(old)
    # The object may not be new, because a checkpoint may have taken this node back to the old version.
    running.state.read(machine, io.BytesIO(running.new))
    # Code that has retired the old class begins such a group with a new object. So all nodes must.
    if before.changed:
        _call_without_caller(machine, CONVERT, partial(convert, old, before.state, machine, running.state))
    running.old, running.changed = None, before.changed
    machine.after_restore()


def _not_in_force(machine: Replicated, error: Malformed, outcome: str) -> str:
    version = machine.paxos.version
    if version < rules_of(type(machine)).versions.start:
        advice = "When all nodes have the new code, call admin.upgrade() at one of them"
    else:
        advice = "The caller may run the code of another version"
    return f"does not fit version {version} of the rules, which is in force: {error}. {outcome}. {advice}"


def why_refused(owner: type, version: int, value: bytes) -> str:
    """Returns the name of a command, and the part of it that a version of a class does not take."""
    serves = [rules for rules in rules_of(owner).chain if version in rules.versions]
    error = _misfit(serves[0], value) if serves else None
    return name_in(value) if error is None else f"{name_in(value)}: {error}"


def misfits(owner: type, version: int, values: list[bytes]) -> set[int]:
    """Returns the indexes of the commands that a version of a class does not take."""
    for rules in rules_of(owner).chain:
        if version in rules.versions:
            try:
                deque(map(rules.commands.decode, values), 0)  # usually all fit, and this needs no loop in Python
            except (Malformed, Unavailable):
                return {at for at, value in enumerate(values) if _misfit(rules, value) is not None}
            return set()
    return set(range(len(values)))


def _misfit(rules: Rules, value: bytes) -> Exception | None:
    try:
        rules.commands.decode(value)
    except (Malformed, Unavailable) as error:
        return error
    return None


# -- queries


def _check_query(root: Replicated, query: object) -> None:
    name = type(root).__name__
    if isinstance(query, Command):
        raise TypeError(f"{query!r} is a command: give it to execute(), not to read()")
    if not isinstance(query, Query):
        raise TypeError(f"{name} answers queries such as {name}.method(...), not a {type(query).__name__}")
    if not takes_calls_of(type(root), query.method.owner):
        raise TypeError(f"{query!r} was asked, but the state machine is a {name}")


def _unknown_command(root: Replicated, error: Malformed) -> bytes:
    return outcomes.refused(_not_in_force(root, error, "Nothing was changed"))


def _unknown_query(root: Replicated, error: Malformed) -> bytes:
    if len(rules_of(type(root)).chain) == 1:
        raise TypeError(f"{type(root).__name__} has no such query: {error}") from None
    return outcomes.refused(_not_in_force(root, error, "Nothing was read"))
