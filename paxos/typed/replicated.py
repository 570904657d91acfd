"""State machines with typed methods instead of bytes; see :mod:`paxos.typed.commands`."""

from collections.abc import Callable, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, cast

import paxos.machine.build  # noqa: F401  (it notes the start of the process that imports the user's class, before any fork)
from paxos.errors import ConfigError, InvalidValue
from paxos.machine.calls import TypedCalls
from paxos.machine.inspection import annotated_names
from paxos.machine.statemachine import (
    SnapshotReader,
    SnapshotWriter,
    StateMachine,
)
from paxos.machine.topics import Unfit
from paxos.typed._calls import ANSWERING, CommandRunner, first_without_head
from paxos.typed.base_timers import merge_timers
from paxos.typed.bookkeeping import BOOKKEEPING, applied_state, bookkeeping_of, prepare, unknown_command
from paxos.typed.class_calls import ClassCalls
from paxos.typed.codec.errors import Malformed
from paxos.typed.codec.texts import brief
from paxos.typed.declarations import ClassRules, rules_of
from paxos.typed.events import encoded, event_value
from paxos.typed.hooks import check_hooks
from paxos.typed.methods import Declaration
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.binding import bind
from paxos.typed.tables.declared import check_state
from paxos.typed.tables.loading import load_alone
from paxos.typed.tables.state_check import check_rows

if TYPE_CHECKING:
    from paxos.node.cluster.extension import Extension

# Each query calls this. A method of an imported object would be bound anew each time.
_find_bookkeeping = BOOKKEEPING.get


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

    The leader runs the commands, and all nodes store their changes. So a command may use the clock, chance and any library. It
    may run again, and only one run counts; see :func:`command`.

    **A command that raises has changed nothing.** So a dict, a list or another mutable attribute is refused: use a
    :class:`Table`, whose rows may have them. To store a state yourself, derive your class from :class:`StateMachine` instead.

    **Hooks.** To replace a method of this class, such as ``validate``, mark yours with
    ``typing.override``. Otherwise the definition of the class raises TypeError.

    **New code.** Restart the nodes one by one. A release may add to the schema, and gives no stored value another meaning.
    A rename needs :func:`stored_as`, and a removal needs :func:`retired`. See ``paxos help change-your-code``.
    """

    emits: ClassVar[Any] = ()
    """The classes of the events that :meth:`emit` takes, as in ``emits = Booked | Cancelled``. They belong to the schema. A class
    inherits the events of its bases."""

    time_limit: ClassVar[float | None] = 10.0
    """The seconds after which a node interrupts a command, a query or a timer, or None for no limit. The command
    is undone, and fails with :exc:`CommandFailed`. The query raises TimeoutError."""

    local_queries: ClassVar[bool] = False
    """Set this to True if your queries are short, and depend only on the state, their arguments and ``self.paxos``. A client on
    the machine of a node of ``paxos run`` then runs them itself, on the rows in shared memory. A query may run more than once
    there. Subclasses inherit the setting. See :func:`query` for a single query."""

    if not TYPE_CHECKING:
        # Lets a pydantic model reach its refusal. Pydantic would first ask for annotations of the commands.
        model_config = MappingProxyType({"ignored_types": (Declaration,)})

        def __new__(cls, /, *args, **kwargs):
            machine = super().__new__(cls)
            if (args or kwargs) and cls.__init__ is object.__init__:
                raise TypeError(f"{cls.__name__}() takes no arguments")
            bind(machine)
            return machine

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.commands_of = cls
        check_state(cls)
        check_hooks(cls, Replicated)
        merge_timers(cls)
        has_numbers = isinstance(vars(cls).get("versions"), tuple | range)
        if has_numbers and "versions" not in annotated_names(cast("type", cls)):
            raise TypeError(
                f"{cls.__name__} needs no `versions`, because only the leader runs its commands. Remove the line; see "
                "`paxos help change-your-code`"
            )

    def emit(self, topic: str, event: object) -> None:
        """Tells the subscribers of a topic about a change; see :meth:`Group.events`. Call it in a command, or in ``wake``.

        The subscribers get a copy of ``event``, after the instance has been applied. Without a node, the event goes to
        ``self.paxos.emitted``. A command that raises emits nothing.

        :param topic: text of up to 8 KiB, such as ``f"seats/{seat}"``. Subscribers select topics by prefix.
        :param event: an object of a class in :attr:`emits`, of up to 256 KiB.
        :raises TypeError: the topic or the event is bad, or the call is outside a command and ``wake``.
        """
        transaction = TRANSACTIONS[id(self)]
        if id(self) in ANSWERING or (transaction.has_node and not transaction.is_open()):
            raise _not_in_command(self, event)
        name, data = _encoded_event(rules_of(type(self)), topic, event)
        if transaction.has_node:
            transaction.emit(name, data)
        else:
            transaction.defer(partial(self.paxos.emitted.append, (topic, event_value(type(self), data))))

    @staticmethod
    def _paxos_extension() -> Extension:
        from paxos.typed import extension  # it needs the code of a node, which a client does not load

        return extension

    @classmethod
    def _paxos_calls(cls) -> TypedCalls:
        return ClassCalls(cls)

    def _paxos_check(self) -> None:
        """Raises ConfigError if the class has a mistake, or if checkpoints would lose a part of this new object."""
        super()._paxos_check()
        try:
            _check_time_limit(self)
            _check_local_queries(type(self))
            _check_own_thread(self)
            if id(self) not in BOOKKEEPING:
                prepare(self, for_node=True)
        except TypeError as error:
            raise ConfigError(str(error)) from error

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        """Runs encoded commands on an object without a node, and returns their encoded outcomes."""
        if not values:
            return []
        books = bookkeeping_of(self)
        if books.applied is not None:
            return books.applied.apply_batch(instance, values)
        return CommandRunner(self, books.state.rules, books.transaction, partial(unknown_command, self), None).run(
            values
        )

    def _paxos_refuse(self, values: Sequence[bytes]) -> None:
        # The leader may have another class than this node. So only the leader decodes and validates a call.
        if (value := first_without_head(values)) is not None:
            name = type(self).__name__
            raise InvalidValue(
                f"{bytes(value[:40])!r} is not a command of {name}: it does not begin with the name of a method. Make a command "
                f"with {name}.method(...)"
            )

    def read(self, query: Any) -> object:
        return self.read_batch((query,))[0]

    def read_batch(self, queries: Sequence[Any]) -> Sequence[object]:
        books = _find_bookkeeping(id(self)) or bookkeeping_of(self)
        applied = books.applied
        if applied is not None and not applied.is_shown and applied.has_layout:
            return applied.read_batch(queries)
        return books.answerer.answer(self, queries)

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], object] | None:
        books = bookkeeping_of(self)
        books.state.check_class_values(books.class_values)
        write = applied_state(self).snapshot(writer)
        if books.applied is not None:
            return write
        write()  # a unit test has no other thread for this
        return None

    def restore(self, reader: SnapshotReader) -> None:
        if (applied := bookkeeping_of(self).applied) is not None:
            applied.restore(reader)
            return
        (state := AppliedState()).restore(reader)
        try:
            for _ in check_rows(state, type(self)):
                pass
            load_alone(self, state.pinned())
        except (TypeError, Malformed, OverflowError, RecursionError) as error:  # all but the first need forged bytes
            raise ValueError(f"the state in the checkpoint does not fit {type(self).__name__}: {error}") from None

    def digest(self) -> str:
        """Returns a checksum of the attributes and the tables. It reads no row. The nodes compare it every few seconds."""
        return applied_state(self).digest()


def _check_time_limit(machine: Replicated) -> None:
    name, seconds = type(machine).__name__, getattr(type(machine), "time_limit", 0)
    if "time_limit" in rules_of(type(machine)).hints:
        raise TypeError(f"{name}.time_limit limits the time of calls. Annotate it as ClassVar, or use another name")
    if seconds is not None and not (type(seconds) in (int, float) and seconds > 0):
        raise TypeError(f"{name}.time_limit is {seconds!r}. Give the seconds that a call may take (above 0), or None")


def _check_local_queries(cls: type[Replicated]) -> None:
    if "local_queries" in rules_of(cls).hints or type(cls.local_queries) is not bool:
        raise TypeError(
            f"{cls.__name__}.local_queries says where queries run. Write `local_queries = True` without an annotation, or use "
            "another name"
        )


def _check_own_thread(machine: Replicated) -> None:
    if machine.own_thread:
        raise TypeError(
            f"{type(machine).__name__} sets own_thread, but commands run on the thread of the node. Remove the line, and do "
            "slow work outside of commands, for example through an outbox"
        )


# -- events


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
