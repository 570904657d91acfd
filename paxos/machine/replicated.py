"""State machines with typed methods instead of bytes; see :mod:`paxos.machine.commands`."""

from __future__ import annotations

import contextlib
import io
import struct
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar, cast

from paxos.errors import ConfigError, InvalidValue, VersionRefused
from paxos.logger import replay_filter
from paxos.machine import outcomes
from paxos.machine._call_limit import CallClock
from paxos.machine._calls import ANSWERING, Answerer, Emitting
from paxos.machine._checksums import checksum_of
from paxos.machine.codec.errors import Malformed, MissingResource, NotInForce, Unknown
from paxos.machine.codec.hints import annotated_names, signature_of
from paxos.machine.codec.texts import brief
from paxos.machine.commands import Command, Query, takes_calls_of
from paxos.machine.context import attach
from paxos.machine.declarations import ClassRules, rules_of
from paxos.machine.deploy.arguments import new_like
from paxos.machine.deploy.imported import note_files
from paxos.machine.events import Record, encoded, event_value
from paxos.machine.hooks import check_hooks
from paxos.machine.inspection import NEWEST_VERSION
from paxos.machine.methods import Declaration, name_in
from paxos.machine.state import StateSpec, next_piece, state_of, write_pieces
from paxos.machine.statemachine import (
    SnapshotReader,
    SnapshotWriter,
    StateMachine,
    read_exactly,
)
from paxos.machine.tables._rows import Rows
from paxos.machine.tables._transaction import TRANSACTIONS, TableTransaction
from paxos.machine.tables.binding import bind
from paxos.machine.tables.declared import check_state
from paxos.machine.tables.loading import load, scans_rows
from paxos.machine.tables.stored import StoredState, checksums_in, pinned, read_state, stores_in, tables_in, write_state
from paxos.machine.topics import Unfit

M = TypeVar("M", bound=StateMachine)
T = TypeVar("T")

_FORMAT: Final = 4  # of the snapshots
_HEAD: Final = struct.Struct("<I")  # the format


class Replicated(StateMachine):
    """The base class of state machines with typed methods.

    The state consists of tables and of immutable attributes, such as numbers and tuples. Annotate each in the class body. Mark
    the methods that change the state with :func:`command`, and those that read it with :func:`query`:

    >>> from paxos import Table, command
    >>> class Bank(Replicated):
    ...     accounts: Table[str, int]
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

    **A command that raises has changed nothing.** So a dict, a list or another mutable attribute is refused: use a
    :class:`Table`, whose rows may have them. To store a state yourself, derive your class from :class:`StateMachine` instead.

    **Hooks.** To replace a method of this class, such as ``validate``, mark yours with
    ``typing_extensions.override`` or ``typing.override``. Otherwise the definition of the class raises TypeError.

    **New code.** The cluster records a checksum of the code, and only the code in force applies values. For a rolling deployment,
    ``paxos freeze`` keeps a copy of that code. A release may add to the schema, and gives no stored value another meaning.
    A rename needs :func:`stored_as`, and a removal needs :func:`retired`. See docs/how-to/change-your-code.md.
    """

    emits: ClassVar[Any] = ()
    """The classes of the events that :meth:`emit` takes, as in ``emits = Booked | Cancelled``. They belong to the schema. A class
    inherits the events of its bases."""

    own_packages: ClassVar[tuple[str, ...]] = ()
    """Installed packages that count as your own code, as in ``own_packages = ("shop_models",)``. The checksum and the frozen
    copies then have all that the class uses of them. So a release can change their classes."""

    time_limit: ClassVar[float | None] = 10.0
    """The seconds after which a node interrupts a command or a query, or None for no limit. The command
    is undone, and fails with :exc:`CommandFailed`. The query raises TimeoutError. Frozen copies use the live value."""

    # The versions of the rules of all recipes together (rule 84). CONTRIBUTING.md shows how to add one.
    # Each typed class has them, because a user's release may add or remove a recipe.
    _paxos_versions = (1,)

    if not TYPE_CHECKING:
        # Lets a pydantic model reach its refusal. Pydantic would first ask for annotations of the commands.
        model_config = MappingProxyType({"ignored_types": (Declaration,)})

        def __new__(cls, /, *args, **kwargs):
            machine = super().__new__(cls)
            if args or kwargs:
                if cls.__init__ is object.__init__:
                    raise TypeError(f"{cls.__name__}() takes no arguments")
                _arguments[id(machine)] = args, kwargs
                weakref.finalize(machine, _arguments.pop, id(machine)).atexit = False
            bind(machine)
            return machine

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.commands_of = cls
        note_files(cls)
        check_state(cls)
        check_hooks(cls, Replicated)
        has_numbers = isinstance(vars(cls).get("versions"), tuple | range)
        if has_numbers and "versions" not in annotated_names(cast("type", cls)):
            raise TypeError(
                f"{cls.__name__} needs no `versions`, because the cluster notices changed code by itself. Remove the line; see "
                "docs/how-to/change-your-code.md"
            )

    def emit(self, topic: str, event: object) -> None:
        """Tells the subscribers of a topic about a change; see :meth:`Group.events`. Call it in a command, or in ``wake``.

        The subscribers get a copy of ``event``, after the instance has been applied. Without a node, the event goes to
        ``self.paxos.emitted``. A command that raises emits nothing.

        :param topic: text of up to 8 KiB, such as ``f"seats/{seat}"``. Subscribers select topics by prefix.
        :param event: an object of a class in :attr:`emits`, of up to 256 KiB.
        :raises TypeError: the topic or the event is bad, or the call is outside a command and ``wake``.
        """
        running = _running.get(id(self))
        if running is not None and running.record is not None:
            if not running.emitting.allowed:
                raise _not_in_command(self, event)
            running.transaction.defer(partial(running.record, *_encoded_event(running.state.rules, topic, event)))
        elif id(self) in ANSWERING:
            raise _not_in_command(self, event)
        else:
            _, data = _encoded_event(rules_of(type(self)), topic, event)
            TRANSACTIONS[id(self)].defer(partial(self.paxos.emitted.append, (topic, event_value(type(self), data))))

    def _paxos_check(self) -> None:
        """Raises ConfigError if the class has a mistake, or if checkpoints would lose a part of this new object."""
        super()._paxos_check()
        try:
            _check_time_limit(self)
            if id(self) not in _running:
                _start(self, newest=True)
        except TypeError as error:
            raise ConfigError(str(error)) from error

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if not values:
            return []
        running = _running.get(id(self))
        if running is not None and running.server is None and not running.replayed:  # the usual case
            results = running.apply(self, self, values)
        else:
            running = _running_of(machine := serving(self))
            results = _quiet_in_replay(self, running.apply, self, machine, values)
        if running.has_tables:
            running.report_writes(instance)
        return results

    def _paxos_refuse(self, value: bytes) -> None:
        """Raises an error if neither this class nor a frozen copy accepts ``value`` as a command."""
        if (error := _misfit(rules_of(type(self)), value)) is None:
            return
        in_force = serving(self).commands_of
        if in_force is not None and in_force is not type(self) and _misfit(rules_of(in_force), value) is None:
            return
        # Accept calls for older code too: a caller may retry a key from before the upgrade, and must get the stored outcome.
        with contextlib.suppress(InvalidValue, ConfigError):
            Command.decode(type(self), value)
            return
        name = type(self).__name__
        if isinstance(error, Unknown):
            raise VersionRefused(
                f"the call of {name_in(value)} does not fit the code of {name} on this node: {error}. The caller may run "
                "the code of another version. Nothing was written"
            )
        raise _no_command(name, value, error)

    def read(self, query: Any) -> object:
        return self.read_batch((query,))[0]

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        running = _running.get(id(self))
        if running is not None and running.server is None:  # the usual case
            return running.answerer.answer(self, self, queries)
        machine = serving(self)
        return _running_of(machine).answerer.answer(self, machine, queries)

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], object] | None:
        _snapshot(self, writer)()
        return None

    def restore(self, reader: SnapshotReader) -> None:
        TRANSACTIONS[id(self)].take_written()  # of an instance that has stopped half way
        _free_rows(self)  # first, so that the old and the new rows need no memory at the same time
        try:
            load(self, _read_snapshot(reader, type(self)))
        except (TypeError, Malformed, OverflowError, RecursionError) as error:  # all but the first need forged bytes
            raise ValueError(f"the state in the checkpoint does not fit {type(self).__name__}: {error}") from None

    def digest(self) -> str:
        """Returns a checksum of the attributes and the tables. It reads no row. The nodes compare it every few seconds."""
        machine = serving(self)
        return f"{checksum_of(checksums_in(machine)) ^ checksum_of_tables(machine):016x}"


def checksum_of_tables(machine: StateMachine) -> int:
    """Returns a 64-bit checksum of all rows of a state machine, without scanning them. Returns 0 if there are no rows."""
    return TRANSACTIONS[id(machine)].checksum() if id(machine) in TRANSACTIONS else 0


def begin_snapshot(root: StateMachine, writer: SnapshotWriter) -> Callable[[], object] | None:
    """Takes a snapshot of the object that stores the state. Tables are only pinned: the returned function writes them."""
    machine = serving(root)
    return _snapshot(cast("Replicated", machine), writer) if tables_in(machine) else machine.snapshot(writer)


def _snapshot(machine: Replicated, writer: SnapshotWriter) -> Callable[[], object]:
    running = _running_of(machine)
    running.state.check_class_values(running.class_values)
    writer.write(_HEAD.pack(_FORMAT))
    return partial(write_state, pinned(machine), partial(write_pieces, writer))


def _read_snapshot(reader: SnapshotReader, kind: type) -> StoredState:
    (number,) = _HEAD.unpack(read_exactly(reader, _HEAD.size, f"the values of {kind.__name__}"))
    if number != _FORMAT:
        raise ValueError(f"the state in the checkpoint has format {number}; this release knows {_FORMAT}")
    return read_state(partial(next_piece, reader, kind.__name__))


class _Running:
    """The library's bookkeeping for one state machine. It is stored outside the object, whose attributes are the state."""

    __slots__ = (
        "answerer", "apply", "class_values", "emitting", "has_tables", "limit", "record", "replayed", "report", "server", "state",
        "transaction", "used",
    )  # fmt: skip

    def __init__(self, state: StateSpec, transaction: TableTransaction) -> None:
        self.state, self.transaction, self.has_tables = state, transaction, bool(transaction.tables)
        codec = state.rules.results
        raised = partial(outcomes.raised, codec=codec)
        unsendable = partial(outcomes.of_command, codec=codec)
        #: Called with an instance and the checksum of its table writes. None if this object has no node.
        self.report: Callable[[int, int], object] | None = None
        self.emitting = Emitting()
        self.limit = transaction.limit
        #: Records the events. None: this object has no node.
        self.record: Record | None = None
        self.apply = partial(
            state.rules.commands.apply,
            codec.encode_result,
            _unknown_command,
            raised,
            unsendable,
            self.emitting,
            transaction,
        )
        self.answerer = Answerer(state.rules.queries, state.rules.results, _check_query, _unknown_query, transaction)
        self.class_values = state.class_values()
        #: The object that holds the state in place of this one, or None.
        self.server: StateMachine | None = None
        #: Whether this object has held the state of a group, and so is not new any more.
        self.used = False
        #: The number of instances in the log when the node started, or 0 once they have been replayed.
        self.replayed = 0

    def report_writes(self, instance: int) -> None:
        if self.report is not None and (written := self.transaction.take_written()):
            self.report(instance, written)


_running: Final[dict[int, _Running]] = {}  # by the id of the object
#: Maps id(object) to the arguments of its ``__init__``, if any. They are reused to construct objects of frozen classes.
_arguments: Final[dict[int, tuple[tuple[Any, ...], dict[str, Any]]]] = {}


def _start(machine: Replicated, *, newest: bool) -> _Running:
    """Checks and prepares a state machine. Raises TypeError."""
    kind = type(machine)
    bind(machine)
    TRANSACTIONS[id(machine)].accept_attributes(machine)
    state = state_of(kind, newest=newest)
    if not state.rules.commands.methods:
        raise TypeError(f"{kind.__name__} has no commands: mark the methods that change its state with @paxos.command")
    running = _running[id(machine)] = _Running(state, TRANSACTIONS[id(machine)])
    weakref.finalize(machine, _running.pop, id(machine), None).atexit = False
    return running


def _running_of(machine: Replicated) -> _Running:
    return _running.get(id(machine)) or _start(machine, newest=False)


def _check_time_limit(machine: Replicated) -> None:
    name, seconds = type(machine).__name__, getattr(type(machine), "time_limit", 0)
    if "time_limit" in rules_of(type(machine)).hints:
        raise TypeError(f"{name}.time_limit limits the time of calls. Annotate it as ClassVar, or use another name")
    if seconds is not None and not (type(seconds) in (int, float) and seconds > 0):
        raise TypeError(f"{name}.time_limit is {seconds!r}. Give the seconds that a call may take (above 0), or None")


def limit_calls(root: StateMachine, clock: CallClock) -> None:
    """Puts the ``time_limit`` of a state machine in force. Only a node does so."""
    if isinstance(root, Replicated) and root.time_limit is not None:
        _running_of(root).limit.enforce(clock, root.time_limit)


def expect_replay(root: StateMachine, end: int) -> None:
    """Suppresses the time limit, and logging by commands and timers, while the instances below ``end`` are replayed."""
    if end and isinstance(root, Replicated):
        _running_of(root).replayed, _running_of(root).limit.replays = end, True
        replay_filter.install()


def _quiet_in_replay(root: StateMachine, call: Callable[..., T], *arguments: object) -> T:
    running = _running_of(cast("Replicated", root))
    if running.replayed and root.paxos.instance >= running.replayed:
        running.replayed, running.limit.replays = 0, False
    return replay_filter.run(call, *arguments) if running.replayed else call(*arguments)


def report_writes_to(machine: StateMachine, report: Callable[[int, int], object] | None) -> None:
    """Makes a state machine report checksums of its table writes (rule 77). Afterwards, tables change only through the log."""
    if isinstance(machine, Replicated):
        running = _running_of(machine)
        running.report = report
        running.transaction.join_node()
        if running.server is not None:
            report_writes_to(running.server, report)


# -- events


def emit_into(machine: StateMachine, record: Record) -> None:
    """Makes a state machine give its events to ``record``."""
    if isinstance(machine, Replicated):
        running = _running_of(machine)
        running.record = record
        if running.server is not None:
            emit_into(running.server, record)


def wake(root: StateMachine, call: Callable[[], object] | None = None) -> None:
    """Calls ``wake`` of the object that runs the code in force, or calls ``call`` in its place."""
    machine = serving(root)
    if not isinstance(machine, Replicated):
        machine.wake()
        return
    running, call = _running_of(machine), call or machine.wake
    running.emitting.allowed = True
    try:
        _quiet_in_replay(root, running.transaction.run, machine, call)
    finally:
        running.emitting.allowed = False
    running.report_writes(machine.paxos.instance)


def _encoded_event(rules: ClassRules, topic: str, event: object) -> tuple[bytes, bytes]:
    try:
        return encoded(rules, topic, event)
    except Unfit as why:
        raise TypeError(f"the event {brief(event)} of {rules.owner.__name__} {why}") from None


def _not_in_command(machine: Replicated, event: object) -> TypeError:
    query = ANSWERING.get(id(machine))
    who = f"code outside the commands of {type(machine).__name__}" if query is None else f"the query {query.what}"
    return TypeError(
        f"{who} emits {brief(event)}. All nodes must have the same events, so only a command or wake() may call emit()"
    )


# -- the code in force


class _Unread(StateMachine):
    """Holds a snapshot whose code this node lacks, until a later version takes it."""

    data = b""

    def snapshot(self, writer: SnapshotWriter) -> None:
        writer.write(self.data)

    def restore(self, reader: SnapshotReader) -> None:
        self.data = b"".join(iter(partial(reader.read, 1 << 20), b""))


def state_in(machine: StateMachine) -> StateSpec:
    """Returns the description of the state of a typed state machine."""
    assert isinstance(machine, Replicated)
    return _running_of(machine).state


def serving(machine: M) -> M:
    """Returns the object that holds the state in the version in force. This may be an object of a frozen class."""
    running = _running.get(id(machine))
    return machine if running is None or running.server is None else running.server  # type: ignore[return-value]


def new_object(root: StateMachine, kind: type) -> Replicated:
    """Returns a new object of a live or frozen class, with the arguments of ``root``. Raises TypeError."""
    new: Any = new_like(kind, type(root), *_named_arguments(root))
    _start(new, newest=False)
    return cast("Replicated", new)


def _named_arguments(root: StateMachine) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns the arguments of an object, by name if possible. Another release may have them in another order."""
    args, kwargs = _arguments.get(id(root), ((), {}))
    parameters = list(signature_of(type(root).__init__).parameters.values())[1 : len(args) + 1] if args else []
    if any(each.kind is not each.POSITIONAL_OR_KEYWORD for each in parameters):
        return args, kwargs
    return (), {each.name: value for each, value in zip(parameters, args, strict=True)} | kwargs


def _object_for(root: Replicated, kind: type, *, new: bool) -> Replicated:
    """Returns an object for the group of ``root``. That is ``root`` itself if possible, because the program may hold it."""
    running = _running_of(root)
    if kind is type(root) and not (new and running.used):
        running.used = True
        return root
    machine = new_object(root, kind) if new else _empty_object(kind)
    attach(machine, root.paxos)
    _running_of(machine).record = running.record
    TRANSACTIONS[id(machine)].limit = _running_of(machine).limit = running.limit
    report_writes_to(machine, running.report)
    return machine


def serve_with(root: StateMachine, kind: type | None, *, new: bool = False) -> None:
    """Makes an object of ``kind`` hold the state (None: the node lacks the code). The caller must restore it unless ``new``."""
    assert isinstance(root, Replicated)
    machine = _Unread() if kind is None else _object_for(root, kind, new=new)
    _running_of(root).server = None if machine is root else machine


def serve_new(root: StateMachine) -> None:
    """Lets the object of the live class answer reads for a group that has no version in force yet."""
    assert isinstance(root, Replicated)
    _running_of(root).server = None


def prepare_state(root: StateMachine, kind: type) -> Callable[[], None]:
    """Checks the stored data against ``kind``, and changes nothing. Raises TypeError. The returned function switches."""
    assert isinstance(root, Replicated)
    load(trial := _empty_object(kind), _stored_state(root))
    state = pinned(trial)  # with the new indexes

    def switch() -> None:
        old, machine = serving(root), _object_for(root, kind, new=False)
        _free_rows(old)
        load(machine, state)
        _running_of(root).server = None if machine is root else machine

    return switch


def reads_rows(root: StateMachine, kind: type) -> bool:
    """Whether :func:`prepare_state` may take long."""
    try:
        return scans_rows(_empty_object(kind), _stored_state(root))
    except TypeError:
        return False  # the class is refused by its types alone


def _empty_object(kind: type[Replicated]) -> Replicated:
    """Returns an object for a stored state. Its ``__init__`` does not run."""
    bind(machine := object.__new__(kind))
    return machine


def _stored_state(root: StateMachine) -> StoredState:
    old = serving(root)
    return _read_snapshot(io.BytesIO(old.data), type(root)) if isinstance(old, _Unread) else pinned(old)


def _free_rows(machine: StateMachine) -> None:
    """Empties the tables of an object that does not hold the state. The program may keep that object for ever."""
    if id(machine) in TRANSACTIONS:
        TRANSACTIONS[id(machine)].hidden.tables.clear()
    for table in stores_in(machine).values():
        # Freeing a gigabyte in one step would keep the GIL from the event loop. Loops in Python let other threads run.
        shares = [each for rows in (table.rows, *(index.rows for index in table.indexes)) for each in rows.shares()]
        table.load(Rows())
        table.build_indexes()
        while shares:
            shares.pop()


def _not_in_force(root: StateMachine, error: Exception, outcome: str) -> str:
    if type(serving(root)) is not type(root) or isinstance(error, NotInForce):
        advice = "When all nodes have the new code, `paxos admin upgrade` or admin.upgrade() puts it in force"
    else:
        advice = "The caller may run the code of another version"
    return f"does not fit the code in force: {error}. {outcome}. {advice}"


def refusal(root: StateMachine, kind: type, value: bytes, version: int) -> Exception | None:
    """Returns the error for a value that the class in force does not accept in this version of the recipes, or None."""
    if (error := _misfit(rules_of(kind), value, version)) is None:
        return None
    own = _misfit(rules_of(type(root)), value)
    if own is not None and not isinstance(own, Unknown):
        return _no_command(type(root).__name__, value, own)
    return VersionRefused(f"{name_in(value)} {_not_in_force(root, error, 'Nothing was changed')}")


def _no_command(name: str, value: bytes, error: Exception) -> InvalidValue:
    return InvalidValue(f"{value[:40]!r} is not a command of {name}: {error}. Make a command with {name}.method(...)")


def misfits(kind: type, values: list[bytes], version: int = NEWEST_VERSION) -> set[int]:
    """Returns the indexes of the commands that a class does not accept in this version of the recipes."""
    rules = rules_of(kind)
    try:
        deque(map(rules.commands.decode, values), 0)  # usually all fit, and this needs no loop in Python
        if rules.commands.since <= version:
            return set()
    except (Malformed, MissingResource):
        pass
    return {at for at, value in enumerate(values) if _misfit(rules, value, version) is not None}


def _misfit(rules: ClassRules, value: bytes, version: int = NEWEST_VERSION) -> Exception | None:
    try:
        rules.commands.decode(value)[0].method.check_version(version)
    except (Malformed, MissingResource) as error:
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
    if serving(root) is root:
        if not isinstance(error, Unknown):
            raise InvalidValue(f"{type(root).__name__} refuses the query: {error}. Nothing was read") from None
        raise TypeError(f"{type(root).__name__} has no such query: {error}") from None
    return outcomes.refused(_not_in_force(root, error, "Nothing was read"))
