"""Commands and queries: the typed calls of a :class:`paxos.Replicated`.

A method with ``@paxos.command`` changes the state, and a method with ``@paxos.query`` reads it. On the class, such a method
makes a typed value for :meth:`paxos.Group.execute` or :meth:`paxos.Node.read`. On an instance, it is the plain method. So
commands can call each other, and unit tests need no node.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, overload

from paxos.errors import InvalidValue
from paxos.machine._calls import Query
from paxos.machine.calls import BUILT_IN_MARK, Command
from paxos.machine.statemachine import StateMachine
from paxos.typed._calls import ANSWERING, MethodOrMaker
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.declarations import rules_of
from paxos.typed.methods import Declaration
from paxos.typed.tables.binding import bind
from paxos.typed.tables.names import names_of
from paxos.typed.tables.old_callers import caller_name


def command_in(machine_class: type[StateMachine], data: bytes) -> Command[Any]:
    """Like :meth:`Command.decode`."""
    try:
        if data.startswith(BUILT_IN_MARK):
            raise Malformed("it does not begin with the name of a method")
        return Command(rules_of(machine_class).commands.decode(data)[0].method, data)
    except (Malformed, MissingResource) as error:
        raise InvalidValue(f"{data[:40]!r} is not a command of {machine_class.__name__}: {error}") from None


class _Descriptor[**P, R](Declaration, MethodOrMaker):
    """Called on the class, this method returns a description of the call. Called on an object, it runs as a plain method."""

    _makes: ClassVar[type]

    def __init__(
        self, function: Callable[Concatenate[Any, P], R], raises: tuple[type[BaseException], ...] = ()
    ) -> None:
        super().__init__(function, raises)

    def _maker(self, owner: type) -> Callable[..., Any]:
        """Returns the function that makes a typed value, for calls such as ``Bank.transfer("alice", "bob", 10)``."""
        name = next(name for base in owner.__mro__ for name, found in vars(base).items() if found is self)
        # Nodes recognise the urgent calls of recipes by their first bytes, also if a subclass overrides them. They carry no rows.
        urgent = [each for base in owner.__mro__ for each in vars(base).get("_paxos_urgent", ())]
        is_urgent = any(each.startswith(f"{name}(".encode()) for each in urgent)
        caller = "" if self.is_query or is_urgent else caller_name(names_of(owner))
        return rules_of(owner).method(name).maker(self._makes, caller)

    def _bound(self, machine: object) -> object:
        if ANSWERING and not self.is_query and id(machine) in ANSWERING:
            raise TypeError(
                f"the query {ANSWERING[id(machine)].what} calls the command {self.function.__name__}. A query "
                "must not change the state. Make it a command"
            )
        bind(machine)  # a state machine in a row is decoded without __new__, and must behave the same
        return self.in_transaction.__get__(machine)


class CommandMethod[**P, R](_Descriptor[P, R]):
    _makes = Command
    is_query = False

    if TYPE_CHECKING:

        @overload
        def __get__(self, machine: None, owner: type | None = None, /) -> Callable[P, Command[R]]: ...
        @overload
        def __get__(self, machine: object, owner: type | None = None, /) -> Callable[P, R]: ...
        def __get__(self, machine: Any, owner: type | None = None, /) -> Any: ...


class QueryMethod[**P, R](_Descriptor[P, R]):
    _makes = Query
    is_query = True

    if TYPE_CHECKING:

        @overload
        def __get__(self, machine: None, owner: type | None = None, /) -> Callable[P, Query[R]]: ...
        @overload
        def __get__(self, machine: object, owner: type | None = None, /) -> Callable[P, R]: ...
        def __get__(self, machine: Any, owner: type | None = None, /) -> Any: ...


@overload
def command[**P, R](function: Callable[Concatenate[Any, P], R], /) -> CommandMethod[P, R]: ...
@overload
def command[**P, R](
    *, raises: type[Exception] | tuple[type[Exception], ...] = ()
) -> Callable[[Callable[Concatenate[Any, P], R]], CommandMethod[P, R]]: ...
def command(function: Any = None, /, *, raises: Any = ()) -> Any:
    """Makes a method of a :class:`Replicated` a command, which changes the state.

    The parameters and the result need annotations. The command gets exact copies of the arguments, but a part that occurs
    twice arrives as two objects.

    The leader runs the command, and the log holds its changes. It may run again after a change of the leader, and only one run
    counts. So it may use the clock and chance, but must have no effect outside the state. It must not wait for I/O, or call a
    node or a client. It sees no ``ContextVar`` of other code, so pass such values as arguments.

    :param raises: your domain exceptions, which the caller gets. For any other exception, the caller gets
        :exc:`CommandFailed`, and the leader raises an alarm. A command that raises has changed nothing.
    """
    declared = raises if isinstance(raises, tuple) else (raises,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in declared):
        raise TypeError(f"raises={raises!r} must be a class of exceptions, or a tuple of such classes")
    for each in declared:  # a signal can raise these in any command
        if each is BaseException or issubclass(each, KeyboardInterrupt | SystemExit):
            raise TypeError(
                f"raises={each.__name__}: KeyboardInterrupt and SystemExit end a process, so they cannot be the outcome of a "
                "command. Declare a class that is derived from Exception"
            )
    if function is not None:
        return CommandMethod(function, declared)
    return lambda function: CommandMethod(function, declared)


@overload
def query[**P, R](function: Callable[Concatenate[Any, P], R], /) -> QueryMethod[P, R]: ...
@overload
def query[**P, R](*, local: bool | None = None) -> Callable[[Callable[Concatenate[Any, P], R]], QueryMethod[P, R]]: ...
def query(function: Any = None, /, *, local: bool | None = None) -> Any:
    """Makes a method of a :class:`Replicated` a query, which reads the state and must not change it.

    The parameters and the result need annotations. The caller of ``read`` gets a copy of the result.

    :param local: replaces :attr:`Replicated.local_queries` for this query. Give False to keep a slow one at the node.
    """
    if not isinstance(local, bool | None):
        raise TypeError(f"local={local!r:.80} must be True or False")
    if function is None:
        return partial(query, local=local)
    method: QueryMethod[..., Any] = QueryMethod(function)
    method.is_local = local
    return method
