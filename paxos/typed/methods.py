"""Turns a call of a ``@command`` or ``@query`` method into bytes, and back into a call: the stubs of an RPC system.

    caller     Method.maker()     checks the arguments against the annotations, and encodes the call
    node       CallDecoder        finds the method, decodes and checks the arguments, and supplies the defaults
    caller     Method.result      decodes the outcome (outcomes.py)

declarations.py builds these objects once for each state machine class. The frequent cases run in _calls.pyx, which falls back on
the general code here. A *shape* is an annotation in a form that can check a value.

A call is a *head* such as ``transfer(source,target,amount)``, followed by an encoded value for each name in the head. The bytes
do not depend on the class that made the call. So another release of the class accepts the call if the names and the values fit.
It supplies its own default for a parameter that the call lacks. It ignores an unknown parameter only if the caller has left
that at its default. A command begins with such a parameter, whose name identifies the caller's schema (tables/old_callers.py).
"""

import functools
import inspect
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextvars import Context
from enum import Enum
from types import GenericAlias
from typing import Any, ClassVar, Final, NamedTuple, get_args, get_origin

from msgspec import Struct

from paxos.errors import Applied, DuplicateKey, InvalidValue
from paxos.machine.calls import BUILT_IN_MARK, split_user
from paxos.machine.inspection import signature_of
from paxos.typed import outcomes
from paxos.typed._call_context import IN_CALL
from paxos.typed._calls import CallPlan, Decoder, usual_maker, usual_reader
from paxos.typed.codec._shapes import SchemaViolation, Shape, first_violation
from paxos.typed.codec.annotations import Annotations, AnnotationSite
from paxos.typed.codec.call_codec import CallCodec
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.classes import is_immutable, type_name
from paxos.typed.codec.errors import Malformed, Undeclared, Unknown, Unstorable
from paxos.typed.codec.hints import annotations_of, is_unpacked
from paxos.typed.codec.texts import brief, path_text, path_to, with_class
from paxos.typed.tables._transaction import TRANSACTIONS

_NO_DEFAULT: Final = inspect.Parameter.empty
_RECIPES: Final = "paxos.recipes."
#: The name of a caller's schema begins with this. No parameter does, because Python mangles such a name in a class.
CALLER_MARK: Final = "__"
#: The value of that parameter: None, at its default. So a fingerprint leaves it out.
_CALLER_VALUE: Final = b"\x91\x01\x80"


def in_transaction(function: Callable[..., object], *, is_query: bool) -> Callable[..., object]:
    """Wraps a method so that it runs in a transaction. An object of a mixin alone, as in a unit test, has none."""

    @functools.wraps(function)
    def method(machine: object, /, *args: Any, **kwargs: Any) -> object:
        if (transaction := TRANSACTIONS.get(id(machine))) is None:
            return function(machine, *args, **kwargs)
        run = transaction.ask if is_query else transaction.call
        if IN_CALL.get():  # another method of a state machine is the caller, so the call has its context already
            return run(function, machine, args, kwargs)
        context = transaction.contexts.new()
        result = context.run(run, function, machine, args, kwargs)
        return _items_in(context, result) if is_query and isinstance(result, Iterator) else result

    return method


def _items_in(context: Context, items: Iterator[object]) -> Iterator[object]:
    """Yields the items of a query's iterator. Its code runs after the query has returned, but needs that call's context."""
    end = object()
    while (item := context.run(next, items, end)) is not end:
        yield item


class Declaration:
    """A method with ``@command`` or ``@query``."""

    is_query: ClassVar[bool]
    #: Whether a query may run in the process of its caller. None: as ``local_queries`` of the class says.
    is_local: bool | None = None

    def __init__(self, function: Callable[..., object], raises: tuple[type[BaseException], ...]) -> None:
        self.function = self.__wrapped__ = function
        self.in_transaction = in_transaction(function, is_query=self.is_query)
        self.raises = raises
        self.__doc__ = function.__doc__


class Parameter(Struct, frozen=True):
    name: str
    shape: Shape
    default: object
    by_name: bool
    """Whether the parameter has no position of its own: it is keyword-only, ``*args`` or ``**kwargs``."""

    @property
    def required(self) -> bool:
        return self.default is _NO_DEFAULT


class Signature:
    """The parameters and the result of a method. It declares their classes in ``annotations``. Raises TypeError."""

    def __init__(self, owner: type, name: str, declaration: Declaration, annotations: Annotations) -> None:
        self.what = what = f"{owner.__name__}.{name}"
        function = inspect.unwrap(declaration.function)
        if not inspect.isfunction(function):
            raise TypeError(f"{what} must be a plain method, not a {type(declaration.function).__name__}")
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{what} must be a plain method, not `async def`")
        if inspect.isgeneratorfunction(declaration.function) and not declaration.is_query:
            raise TypeError(f"{what} must be a plain method, not a generator. Return a list")
        hints = annotations_of(function, owner)
        everything = list(signature_of(function).parameters.values())
        written = everything[1:]  # without self
        self.binding = inspect.Signature(written)
        self.parameters: dict[str, Parameter] = {}
        #: The names of ``*args`` and of ``**kwargs``, or None. In a call, each is one argument: a tuple, or a dict.
        self.more_values: str | None = None
        self.more_named: str | None = None
        for each in written:
            if each.name not in hints:
                raise TypeError(f"{what}: annotate the parameter {each.name!r}, for example {each.name}: int")
            hint, default = hints[each.name], each.default
            site = AnnotationSite(f"the parameter {each.name} of {what}", False, in_command=not declaration.is_query)
            if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD) and is_unpacked(hint):
                raise TypeError(f"{what}: {each} is not possible here: name each parameter, and annotate it")
            if each.kind is each.VAR_POSITIONAL:
                self.more_values, default = each.name, ()
                shape = annotations.shape(GenericAlias(tuple, (hint, ...)), site)
            elif each.kind is each.VAR_KEYWORD:
                self.more_named, default = each.name, {}
                shape = _without_names(annotations.shape(GenericAlias(dict, (str, hint)), site), everything)
            else:
                shape = annotations.shape(hint, site)
            if default is None:  # `note: str = None`
                shape = annotations.or_none(shape)
            by_name = each.kind in (each.VAR_POSITIONAL, each.KEYWORD_ONLY, each.VAR_KEYWORD)
            self.parameters[each.name] = Parameter(each.name, shape, default, by_name)
        if "return" not in hints:
            raise TypeError(f"{what}: annotate the result, for example -> None")
        result = hints["return"]
        if declaration.is_query and (get_origin(result) or result) in (Iterator, Generator):
            result = GenericAlias(list, get_args(result)[:1] or Any)  # the node sends the items
        self.result = annotations.shape(result, AnnotationSite(f"the result of {what}", False))


def _without_names(shape: Shape, parameters: Sequence[inspect.Parameter]) -> Shape:
    """Makes the shape of ``**kwargs`` reject parameter names: a key such as "self" would make the call fail."""
    taken = sorted(each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY))
    if not taken:
        return shape
    return Shape(f"{shape.text} without {', '.join(taken)}").limited(shape, frozenset(taken).isdisjoint)


class _Form(NamedTuple):
    """The data shared by all calls of a method that pass the same parameters."""

    head: bytes
    names: tuple[str, ...]
    shapes: tuple[Shape, ...]
    defaults: tuple[bytes | None, ...] | None
    """The encoded default of each parameter, by which the encoder recognizes an argument that is at its default."""


class Method:
    """A command or a query of a class. ``codec`` is for its arguments, and ``readers`` are for its result."""

    def __init__(
        self,
        owner: type,
        name: str,
        declaration: Declaration,
        signature: Signature,
        codec: CallCodec,
        readers: Sequence[ClassCodec],
    ) -> None:
        self.owner: type = owner
        self.name: str = name
        #: Names the method in messages, as in ``Bank.transfer``.
        self.what = signature.what
        self.owner_name = type_name(owner)
        self.function = declaration.function
        self.is_of_recipe = any(name in vars(base) for base in owner.__mro__ if base.__module__.startswith(_RECIPES))
        #: Whether this is a query that may run in the process of its caller. One that replaces a recipe's is the user's.
        self.is_local = declaration.is_local
        if self.is_local is None:
            is_own = self.function.__module__.startswith(_RECIPES) or name.startswith(BUILT_IN_MARK.decode())
            self.is_local = declaration.is_query and (is_own or getattr(owner, "local_queries", None) is True)
        self.raises = (*declaration.raises, DuplicateKey)
        self._in_transaction = declaration.in_transaction
        self._declared = None if declaration.is_query else self.raises  # a query may raise any exception
        self.signature = signature
        self.codec = codec
        self._readers = readers
        #: Decodes an outcome of this method. If the outcome is an exception, raises it.
        self.result = usual_reader(readers[0].decode_result, self._decode_outcome)

    def _form(self, names: tuple[str, ...], caller: str) -> _Form:
        given = [self.signature.parameters[name] for name in names]
        defaults = tuple(None if each.required else self.codec.encoded_default(each.default) for each in given)
        head = f"{self.name}({','.join((caller, *names) if caller else names)})".encode()
        head += _CALLER_VALUE if caller else b""
        return _Form(head, names, tuple(each.shape for each in given), defaults if any(defaults) else None)

    def maker(self, makes: type, caller: str = "") -> Callable[..., Any]:
        """Returns a function that takes the arguments of a call, and returns a Command or a Query of the schema ``caller``.

        It raises TypeError if the call does not fit the signature, and InvalidValue for a bad argument.
        """
        parameters = self.signature.parameters
        encode = self.codec.encode_call
        owner = self.owner
        form_of = functools.cache(functools.partial(self._form, caller=caller))
        # The compiled fast path takes the calls with exactly `count` positional arguments. No call has -1, which turns it off.
        count = -1 if any(each.by_name for each in parameters.values()) else len(parameters)
        # Binding arguments is slow. So this caches _order(), by the number of positional arguments and the keywords.
        orders: dict[tuple[object, ...], tuple[_Form, list[int]]] = {}
        is_variadic = self.signature.more_values or self.signature.more_named

        def general(*values: Any, **named: Any) -> object:
            if values and isinstance(values[0], owner):  # a subclass calls the method of its base
                return self._in_transaction(*values, **named)
            if is_variadic:
                bound = self._bound(values, named)
                form, values = form_of(tuple(bound)), tuple(bound.values())
            else:
                key = (len(values), *named)
                if key not in orders:
                    indexes = self._order(len(values), tuple(named))
                    orders[key] = form_of(tuple(indexes)), list(indexes.values())
                form, order = orders[key]
                values += tuple(named.values())
                values = tuple([values[index] for index in order])
            try:
                data = encode(form.head, values, form.defaults)
            except Unstorable as error:
                raise self._invalid(self._explain_unstorable_call(form, values, error)) from None
            if (violation := first_violation(form.shapes, values, len(data))) is not None:
                raise self._invalid(_violation_text(form.names, violation))
            return makes(self, data)

        make = usual_maker(self, makes, encode, form_of(tuple(parameters)), count, general)
        make.__name__, make.__qualname__, make.__doc__ = self.name, self.what, self.function.__doc__
        make.__module__, returns = self.function.__module__, f"{makes.__name__}[{self.signature.result.text}]"
        vars(make)["__signature__"] = self.signature.binding.replace(return_annotation=returns)  # for help()
        return make

    def _order(self, count: int, names: tuple[str, ...]) -> Mapping[str, int]:
        """Returns the index of each parameter in a call with ``count`` positional values and the keywords ``names``."""
        return self._bound(range(count), {name: count + at for at, name in enumerate(names)})

    def _bound(self, values: Sequence[object], named: Mapping[str, object]) -> Mapping[str, Any]:
        try:
            return self.signature.binding.bind(*values, **named).arguments
        except TypeError as error:
            raise TypeError(f"{self.what}: {error}") from None

    def _explain_unstorable_call(self, form: _Form, values: tuple[object, ...], error: Unstorable) -> str:
        """Explains why a call cannot be encoded. It encodes each argument alone, to find the one that is to blame."""
        for name, shape, value in zip(form.names, form.shapes, values, strict=True):
            try:
                self.codec.encode_call(b"", (value,), None)
            except Unstorable as own:
                return f"the argument {name}{path_to(own.value, value)} {self._explain_unstorable_argument(own, shape)}"
        return f"the call {error}"

    def _explain_unstorable_argument(self, error: Unstorable, shape: Shape) -> str:
        """Explains why an argument cannot be stored. The advice differs for a recipe, whose annotations users cannot change."""
        if not isinstance(error, Undeclared):
            return str(error)
        name = error.cls.__name__
        base = next(each for each in self.owner.__mro__ if self.name in vars(each))
        if shape.text == "Any" and vars(base).get("__parameters__"):  # a generic base, such as Queue[T]
            return (
                f"needs the class {name}, which {self.owner.__name__} does not name. Name it in a subclass, as in "
                f"`class Mine({base.__name__}[{name}])`, and use that subclass for the nodes and for the call"
            )
        return f"{error}, or give the `.value` of the member" if isinstance(error.value, Enum) else str(error)

    def _invalid(self, why: str) -> InvalidValue:
        return InvalidValue(f"{self.what}: {why}. Nothing was written")

    def _decode_outcome(self, data: object) -> Any:
        if type(data) is not bytes:
            error_type = TypeError if self._declared is None else Applied
            raise error_type(f"{self.what} got the result {brief(data)}, which does not come from a paxos.Replicated")
        return outcomes.decoded(data, self.what, self._readers, self._declared)

    def arguments(self, data: bytes) -> dict[str, Any]:
        """Returns copies of the arguments in a valid call, by name."""
        plan, values = CallDecoder("method", {self.name: self}, self.codec).decode(data, logged=True)
        return dict(zip(plan.names, values, strict=True))

    def shown(self, data: bytes) -> str:
        """Returns a call as Python code."""
        return f"{self.what}({', '.join(f'{name}={_shown(value)}' for name, value in self.arguments(data).items())})"


def _shown(value: object) -> str:
    try:
        return repr(value)
    except ValueError:  # repr() refuses integers of more than 4,300 digits
        return brief(value)


def _violation_text(names: Sequence[str], violation: SchemaViolation) -> str:
    index, *steps = violation.path
    return f"the argument {names[index]}{path_text(steps)} must be {violation.expected}, but is {with_class(violation.value)}"


class NoCall(Malformed):
    """The bytes are no call of any class, so no other release would accept them."""


def parsed_head(head: bytes) -> tuple[str, list[str]]:
    """Returns the name of the method and the names of the parameters. Raises Malformed."""
    name, _, inner = head.decode("utf-8", "replace").removesuffix(")").partition("(")
    names = inner.split(",") if inner else []
    name, _ = split_user(name)
    plain = name.removeprefix(BUILT_IN_MARK.decode())
    if not all(map(str.isidentifier, (plain, *names))) or len(set(names)) < len(names) or b"(" not in head:
        raise NoCall("it does not begin with the name of a method")
    return name, names


class CallDecoder(Decoder):
    """Decodes the calls of the commands of a class, or of its queries. ``noun`` says which."""

    def __init__(self, noun: str, methods: Mapping[str, Method], codec: CallCodec) -> None:
        self.methods = methods
        #: The methods of :mod:`paxos.typed.table_calls`.
        self.built_in: dict[str, Method] = {}
        self._noun = noun
        self.codec = codec.logged

    @staticmethod
    def refusal(plan: CallPlan, violation: SchemaViolation) -> Malformed:
        return Malformed(_violation_text(plan.names, violation))

    def new_plan(self, head: bytes) -> CallPlan:
        """Returns how to decode and run the calls with this head. Raises Unknown if they do not fit this release."""
        name, given = parsed_head(head)
        if (method := self.methods.get(name) or self.built_in.get(name)) is None:
            raise Unknown(f"there is no {self._noun} {name:.80}")
        parameters, caller = method.signature.parameters, ""
        if given and given[0].startswith(CALLER_MARK) and given[0] not in parameters:
            head, caller = head + _CALLER_VALUE, given.pop(0)
        if missing := [each.name for each in parameters.values() if each.required and each.name not in given]:
            raise Unknown(f"the argument {missing[0]} is missing")
        names = tuple(each for each in given if each in parameters)
        # None: decode the argument. A text: this release lacks the parameter, so the argument must be at its default.
        wanted = tuple(None if each in parameters else f"parameter {each:.80}" for each in given)
        direct = names == tuple(parameters) and not any(each.by_name for each in parameters.values())
        run = method.function if direct else self._with_defaults(method, names)
        return CallPlan(head, method, wanted, names, tuple(parameters[each].shape for each in names), run, caller)

    def _with_defaults(self, method: Method, names: tuple[str, ...]) -> Callable[..., object]:
        """Returns a function that calls a method with the values of the parameters ``names``, and defaults for the others."""
        parameters = method.signature.parameters.values()
        codec = self.codec
        defaults = {each.name: each.default for each in parameters if each.name not in names}
        # A command may put a default such as [] into the state. So each call gets a copy.
        copied = {
            name: codec.encode_arguments(b"", (default,), None)
            for name, default in defaults.items()
            if not is_immutable(default) or type(default) is frozenset
        }
        ordered = [each.name for each in parameters if not each.by_name]
        more_values, more_named = method.signature.more_values, method.signature.more_named

        def run(machine: object, *values: object) -> object:
            named: dict[str, Any] = defaults | dict(zip(names, values, strict=True))
            for name, data in copied.items():
                (named[name],) = codec.decode_arguments(data, 0, (None,))
            positional = [named.pop(name) for name in ordered]
            if more_values is not None:
                positional += named.pop(more_values)
            if more_named is not None:
                named |= named.pop(more_named)
            return method.function(machine, *positional, **named)

        return run
