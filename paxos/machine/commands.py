"""Commands and queries: the typed calls of a :class:`paxos.Replicated`.

A method with ``@paxos.command`` changes the state, and a method with ``@paxos.query`` reads it. On the class, such a method
makes a typed value for :meth:`paxos.Node.propose` or :meth:`paxos.Node.read`. On an instance, it is the plain method. So
commands can call each other, and unit tests need no node.

Arguments and results are encoded with `msgspec <https://jcristharif.com/msgspec/>`_. The log has a msgpack array for each
command: the name of the method, and its arguments in order. The name of a command with ``since=2`` ends with ``@2``. So
code that does not know the command can refuse it in the same way as code that does.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar, Concatenate, Final, Generic, ParamSpec, Protocol, TypeVar, overload

import msgspec

from paxos.errors import InvalidValue, PartialOutcome, StateMachineFailed, VersionRefused
from paxos.machine.statemachine import StateMachine

__all__ = ["Command", "Query", "command", "method_for", "query", "typed", "typed_many"]

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S")
R_co = TypeVar("R_co", covariant=True)

_ENCODER: Final = msgspec.msgpack.Encoder()
_encode: Final = _ENCODER.encode
#: The first byte of a result that is an exception. No msgpack data begins with it.
RAISED: Final = b"\xc1"
#: A value with fewer bytes is not nested so deeply that `apply` could exceed the recursion limit of Python.
_SHALLOW: Final = 400
#: A larger value must still be decodable inside these 200 lists. So 200 levels of the recursion limit are left to `apply`.
_DEEPER: Final = b"\x91" * 200
_skip: Final = msgspec.msgpack.Decoder(msgspec.Raw).decode
_parts: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class _Completion(Protocol):
    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...


class Command(Generic[R_co]):
    """A call of a command, ready to be proposed: ``node.propose(Bank.transfer("alice", "bob", 10))``."""

    __slots__ = ("data", "method")

    def __init__(self, method: Method, data: bytes) -> None:
        self.method = method
        self.data = data
        """The bytes that are proposed. You may also propose them yourself, for example after another process has sent
        them. The result then is the encoded one."""

    def __repr__(self) -> str:
        return self.method.shown(self.data)


class Query(Generic[R_co]):
    """A call of a query, ready for ``node.read(Bank.balance("alice"))``."""

    __slots__ = ("data", "method")

    def __init__(self, method: Method, data: bytes) -> None:
        self.method = method
        self.data = data

    def __repr__(self) -> str:
        return self.method.shown(self.data)


def hints_of(annotated: Any, what: str) -> dict[str, Any]:
    """Returns the annotations of a class or a method. Raises TypeError if one cannot be used."""
    try:
        hints = typing.get_type_hints(annotated, include_extras=True)
    except NameError as error:
        raise TypeError(
            f"an annotation of {what} cannot be read: {error}. Define or import it at the top of the module, also outside "
            "`if TYPE_CHECKING:`"
        ) from None
    for name, hint in hints.items():
        if _has_variable(hint):
            raise TypeError(
                f"the annotation of {name!r} in {what} has a type variable, so its type is not known: name it"
            )
    return hints


def _has_variable(hint: Any) -> bool:
    return isinstance(hint, TypeVar) or any(map(_has_variable, typing.get_args(hint)))


class Method:
    """A command or a query of a class: how its arguments and its result are encoded."""

    def __init__(
        self, owner: type, name: str, function: Callable[..., object], raises: tuple[type[Exception], ...], since: int
    ) -> None:
        self.since = since
        self.owner, self.name, self.function, self.raises = owner, name, function, raises
        self.what = f"{owner.__name__}.{name}"
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError(f"{self.what} must be a plain method, not `async def` or a generator")
        hints = hints_of(function, self.what)
        fields: list[Any] = []
        self.keywords = 0  # number of parameters that the method takes only by name
        for parameter in list(inspect.signature(function).parameters.values())[1:]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
                raise TypeError(f"{self.what}: {parameter} is not possible here: name each parameter, and annotate it")
            if parameter.name not in hints:
                raise TypeError(
                    f"{self.what}: annotate the parameter {parameter.name!r}, for example {parameter.name}: int"
                )
            self.keywords += parameter.kind is parameter.KEYWORD_ONLY
            default = () if parameter.default is parameter.empty else (parameter.default,)
            fields.append((parameter.name, hints[parameter.name], *default))
        if "return" not in hints:
            raise TypeError(f"{self.what}: annotate the result, for example -> None")
        self.names = [field[0] for field in fields]
        tag = name if since == 1 else f"{name}@{since}"
        self.arguments = msgspec.defstruct(name, fields, tag=tag, array_like=True, forbid_unknown_fields=True)
        try:
            self.decode = msgspec.msgpack.Decoder(self.arguments).decode
            self._result = msgspec.msgpack.Decoder(hints["return"]).decode
            self._nests = contains(msgspec.inspect.type_info(self.arguments), (msgspec.inspect.AnyType,), set(), True)
        except TypeError as error:
            raise TypeError(f"{self.what}: {error}") from error

    def maker(self, makes: Callable[[Method, bytes], object]) -> Callable[..., Any]:
        """Returns a function that takes the arguments of a call, and returns a Command or a Query.

        It raises TypeError if the call does not fit the signature, and InvalidValue if an argument has a wrong type.
        """
        arguments, decode, nests = self.arguments, self.decode, self._nests

        def make(*args: Any, **kwargs: Any) -> object:
            try:
                data = _encode(arguments(*args, **kwargs))
                decode(data)  # checks the types
                if nests and len(data) > _SHALLOW:
                    _skip(_DEEPER + data)
            except RecursionError:
                raise InvalidValue(f"{self.what}: an argument is nested too deeply. Nothing was proposed") from None
            except msgspec.ValidationError as error:
                raise InvalidValue(f"{self.what}: {self._named(str(error))}. Nothing was proposed") from None
            except (TypeError, OverflowError, UnicodeError) as error:
                raise TypeError(f"{self.what}: {error}") from None
            return makes(self, data)

        make.__name__, make.__qualname__, make.__doc__ = self.name, self.what, self.function.__doc__
        return make

    def _named(self, message: str) -> str:
        """Names the argument in a message such as "Expected `int`, got `str` - at `$[3]`"."""
        text, _, where = message.partition(" - at `$[")
        index = where.partition("]")[0]
        return f"argument {self.names[int(index) - 1]!r}: {text}" if index.isdigit() else message

    def call(self, machine: object, arguments: Any) -> object:
        values = msgspec.structs.astuple(arguments)
        if self.keywords:
            first = len(values) - self.keywords
            return self.function(machine, *values[:first], **dict(zip(self.names[first:], values[first:], strict=True)))
        return self.function(machine, *values)

    def raised(self, error: Exception) -> bytes:
        """Encodes an exception that the command declares. The caller gets an exception of the same class.

        The arguments and attributes of the exception become plain data: numbers, texts, lists and dicts.
        """
        kind = type(error).__qualname__
        try:
            return RAISED + _encode((kind, error.args, vars(error)))
        except Exception:  # an argument cannot be encoded
            return RAISED + _encode((kind, (str(error),), {}))

    def result(self, data: object) -> Any:
        """Decodes a result of :meth:`Replicated.apply`. Raises the exception that it may contain."""
        if not isinstance(data, bytes):
            raise TypeError(f"{self.what} got the result {data!r}, which does not come from a paxos.Replicated")
        if data[:1] == RAISED:
            kind, args, state = msgspec.msgpack.decode(data[1:])
            if kind == "":
                raise TypeError(f"{self.what} was applied, but {args[0]}")
            if kind == "@":
                raise VersionRefused(
                    f"{self.what} needs version {self.since} of the rules, but version {args[0]} is in force. Nothing was "
                    "changed. When all nodes have the new code, call upgrade() at one of them"
                )
            found = _subclass(self.raises, kind)
            if found is None:
                raise StateMachineFailed(f"{self.what} raised {kind}{tuple(args)}, which this process does not know")
            error = found.__new__(found, *args)
            error.args = tuple(args)
            error.__dict__.update(state)
            raise error
        try:
            return self._result(data)
        except msgspec.ValidationError as wrong:
            raise TypeError(f"{self.what} was applied, but its result does not fit its annotation: {wrong}") from None

    def shown(self, data: bytes) -> str:
        given = zip(self.names, msgspec.structs.astuple(self.decode(data)), strict=True)
        return f"{self.what}({', '.join(f'{name}={value!r}' for name, value in given)})"


def since_of(value: bytes) -> int:
    """Returns the version that an encoded command needs, even if this code does not know the command."""
    try:
        return int(msgspec.msgpack.decode(_parts(value)[0], type=str).partition("@")[2] or 1)
    except (ValueError, IndexError):
        return 1


def too_early(version: int) -> bytes:
    """Returns the result of a command that needs a higher version than the one in force."""
    return RAISED + _encode(("@", (version,), {}))


def _subclass(classes: Iterable[type[Exception]], name: str) -> type[Exception] | None:
    """Returns the class with this name among the classes and their subclasses."""
    for each in classes:
        if each.__qualname__ == name:
            return each
        if (found := _subclass(each.__subclasses__(), name)) is not None:
            return found
    return None


class _Descriptor(Generic[S, P, R]):
    """A method that makes a typed value on the class, and is the plain method on an instance."""

    _makes: ClassVar[type]

    def __init__(
        self, function: Callable[Concatenate[S, P], R], raises: tuple[type[Exception], ...] = (), since: int = 1
    ) -> None:
        self._function = self.__wrapped__ = function
        self._since = since
        self._raises = raises
        self.__doc__ = function.__doc__
        self._methods: dict[type, Method] = {}
        self._made: dict[type, Callable[..., Any]] = {}
        self._name = function.__name__

    def method(self, owner: type) -> Method:
        """Returns how calls for this class are encoded. Annotations are read at the first call, so that they may name
        classes that are defined later."""
        method = self._methods.get(owner)
        if method is None:
            method = self._methods[owner] = Method(owner, self._name, self._function, self._raises, self._since)
        return method

    def _make(self, owner: type) -> Callable[..., Any]:
        """Returns the function that makes a typed value, for calls such as ``Bank.transfer("alice", "bob", 10)``."""
        made = self._made[owner] = self.method(owner).maker(self._makes)
        return made


class CommandMethod(_Descriptor[S, P, R]):
    _makes = Command

    @overload
    def __get__(self, machine: None, owner: type) -> Callable[P, Command[R]]: ...
    @overload
    def __get__(self, machine: object, owner: type) -> Callable[P, R]: ...
    def __get__(self, machine: Any, owner: type) -> Any:
        return (self._made.get(owner) or self._make(owner)) if machine is None else self._function.__get__(machine)


class QueryMethod(_Descriptor[S, P, R]):
    _makes = Query
    only_reads = True

    @overload
    def __get__(self, machine: None, owner: type) -> Callable[P, Query[R]]: ...
    @overload
    def __get__(self, machine: object, owner: type) -> Callable[P, R]: ...
    def __get__(self, machine: Any, owner: type) -> Any:
        return (self._made.get(owner) or self._make(owner)) if machine is None else self._function.__get__(machine)


class _Typed:
    """The completion of a command. It decodes the result for the caller."""

    __slots__ = ("_method", "passes_to")

    def __init__(self, completion: _Completion, method: Method) -> None:
        self.passes_to = completion  # engine/_wakeups.pyx reads this
        self._method = method

    def done(self) -> bool:
        return self.passes_to.done()

    def set_result(self, data: object, /) -> None:
        try:
            result = self._method.result(data)
        except Exception as error:
            self.passes_to.set_exception(error)
        else:
            self.passes_to.set_result(result)

    def set_exception(self, error: BaseException, /) -> None:
        self.passes_to.set_exception(error)


class _TypedMany:
    """The completion of a ``propose_many`` call with commands. ``methods`` has None for values that are bytes."""

    def __init__(self, completion: _Completion, methods: Sequence[Method | None]) -> None:
        self._completion = completion
        self._methods = methods

    def done(self) -> bool:
        return self._completion.done()

    def set_result(self, results: Sequence[object], /) -> None:
        outcomes, errors = self._decoded(results)
        if errors:
            text = f"{errors} of {len(outcomes)} commands have raised an error; .outcomes has each result"
            self._completion.set_exception(PartialOutcome(text, outcomes))
        else:
            self._completion.set_result(outcomes)

    def set_exception(self, error: BaseException, /) -> None:
        if isinstance(error, PartialOutcome):
            error = PartialOutcome(str(error), self._decoded(error.outcomes)[0])
        self._completion.set_exception(error)

    def _decoded(self, results: Sequence[object]) -> tuple[list[object], int]:
        """Decodes the results. Returns them, and how many of them are exceptions of commands."""
        outcomes: list[object] = []
        errors = 0
        for method, result in zip(self._methods, results, strict=True):
            if method is not None and not isinstance(result, BaseException):
                try:
                    result = method.result(result)
                except Exception as error:
                    result = error
                    errors += 1
            outcomes.append(result)
        return outcomes, errors


def method_for(call: Command[Any] | Query[Any], machine: StateMachine | None) -> Method:
    """Returns the method of a command. Raises TypeError if the state machine does not take this command."""
    if not isinstance(call, Command):
        raise TypeError(f"{call!r} is a query: give it to read(), not to propose()")
    if machine is None:
        return call.method  # the group knows which state machines there are, and refuses the call
    owner = machine.commands_of
    if owner is None or not issubclass(owner, call.method.owner):
        what = "takes bytes" if owner is None else f"is a {owner.__name__}"
        raise TypeError(f"{call!r} was proposed, but the state machine {what}. Nothing was proposed")
    return call.method


def typed(completion: _Completion, call: Command[Any] | Query[Any], machine: StateMachine | None) -> _Typed:
    """Returns a completion that gives ``completion`` the decoded result of a command.

    Raises TypeError if the state machine does not take this command.
    """
    return _Typed(completion, method_for(call, machine))


def typed_many(
    completion: _Completion, values: Sequence[bytes | Command[Any]], machine: StateMachine | None
) -> tuple[_TypedMany, list[bytes]]:
    """Does for ``propose_many`` what :func:`typed` does for ``propose``. Returns the encoded values as well."""
    calls = [value if isinstance(value, Command | Query) else None for value in values]
    methods = [None if call is None else method_for(call, machine) for call in calls]
    return _TypedMany(completion, methods), [value.data if isinstance(value, Command) else value for value in values]


@overload
def command(function: Callable[Concatenate[S, P], R], /) -> CommandMethod[S, P, R]: ...
@overload
def command(
    *, raises: type[Exception] | tuple[type[Exception], ...] = (), since: int = 1
) -> Callable[[Callable[Concatenate[S, P], R]], CommandMethod[S, P, R]]: ...
def command(function: Any = None, /, *, raises: Any = (), since: int = 1) -> Any:
    """Makes a method of a :class:`Replicated` a command, which changes the state.

    The parameters and the result need annotations. A command may only use the state and its arguments; see
    :class:`StateMachine`.

    :param raises: exceptions of your domain. If the command raises one of them, the caller of ``propose`` gets it, and the
        nodes continue. The changes that the command has made before stay. Any other exception stops the nodes; see
        :class:`StateMachine`.
    :param since: the version of the rules that has added this command. Before this version is in force, the command changes
        nothing, and its caller gets :exc:`VersionRefused`. Never change this number later.
    """
    if type(since) is not int or since < 1:
        raise TypeError(f"since={since!r} must be a version of the rules: a whole number from 1 on")
    if function is not None:
        return CommandMethod(function)
    declared = raises if isinstance(raises, tuple) else (raises,)
    return lambda function: CommandMethod(function, declared, since)


def query(function: Callable[Concatenate[S, P], R], /) -> QueryMethod[S, P, R]:
    """Makes a method of a :class:`Replicated` a query, which reads the state and must not change it.

    The parameters and the result need annotations. The caller of ``read`` gets a copy of the result.
    """
    return QueryMethod(function)


def contains(info: object, kinds: tuple[type, ...], seen: set[int], again: bool = False) -> bool:
    """Whether a type contains one of the ``kinds`` of types. ``again`` is the answer for a type that was seen before, for
    example because it contains itself."""
    if isinstance(info, kinds):
        return True
    if isinstance(info, list | tuple):
        return any(contains(each, kinds, seen, again) for each in info)
    if isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        if id(info) in seen:
            return again
        seen.add(id(info))
        return any(contains(getattr(info, name), kinds, seen, again) for name in info.__struct_fields__)
    return False
