"""The declarations of a typed state machine: its commands, its queries and its state.

:class:`ClassRules` reads the annotations of the user's class once, and builds its codecs. A codec makes only objects of the
classes on its allowlist. There are three such lists, each of which includes the one before:

    logged    the classes that the state, the commands and the events name    for the arguments of commands
    stored    and the subclasses that the state may contain                   for rows
    known     and the classes of queries, results and exceptions              for results and queries
"""

import contextlib
import copyreg
import inspect
from collections.abc import Collection, Iterator
from typing import Any

from paxos.typed.around import observer_of
from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.annotations import Annotations, AnnotationSite
from paxos.typed.codec.caching import cached
from paxos.typed.codec.call_codec import CallCodec
from paxos.typed.codec.class_codec import ClassCodec, TolerantCodec, with_frozen_dict
from paxos.typed.codec.classes import describe, is_foreign, is_immutable, type_name
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.hints import annotations_of, base_arguments, choices_of, is_typed_dict
from paxos.typed.methods import CallDecoder, Declaration, Method, Signature
from paxos.typed.tables.declared import SETTINGS, check_indexed_fields, check_state, table_shape


class ClassRules:
    """The commands, the queries and the annotated state of a class. Raises TypeError if the class is invalid."""

    def __init__(self, owner: type) -> None:
        self.owner = owner
        check_state(owner)
        declarations = _declarations(owner)
        #: Begins the hooks around a call. None: the class has none.
        self.observe = observer_of(owner)

        #: The annotations of the state and of the commands, and the classes of the events.
        self.logged = Annotations()
        self.hints, self.attributes = self._state(self.logged)
        commands = {name: each for name, each in declarations.items() if not each.is_query}
        signatures = {name: Signature(owner, name, each, self.logged) for name, each in commands.items()}
        emitted = [cls for base in owner.__mro__[::-1] for cls in own_events(base)]
        #: The classes of the events, with their annotations.
        self.events = {cls: self.logged.shape(cls, AnnotationSite(f"{owner.__name__}.emits", False)) for cls in emitted}
        # A command's validity must depend only on the schema, so the argument codec knows only the schema's classes.
        arguments = ClassCodec(with_frozen_dict(self.logged.classes), self.logged.fields)

        #: Like ``logged``, plus the subclasses that the state may contain.
        self.stored = self.logged.copy()
        _declare_subclasses(self.stored, self.stored.in_state, owner)
        check_indexed_fields(owner, self.stored.classes)
        #: The classes of the rows of tables.
        self.rows = ClassCodec(self.stored.classes, self.stored.fields)

        #: Like ``stored``, plus the classes of queries, results and exceptions.
        self.known = known = self.stored.copy()
        queries = {name: each for name, each in declarations.items() if each.is_query}
        signatures |= {name: Signature(owner, name, each, known) for name, each in queries.items()}
        #: The annotations of the queries alone.
        self.asked = Annotations()
        for name, each in queries.items():
            Signature(owner, name, each, self.asked)
        for error in {error: None for each in commands.values() for error in each.raises}:
            _declare_attributes(known, error)
        _declare_subclasses(known, known.classes, owner)
        #: The codec for results, exceptions and queries.
        self.results = ClassCodec(with_frozen_dict(known.classes), known.fields)
        #: The codecs that a caller tries for an outcome or an event.
        self.readers = self.results, TolerantCodec(self.results, self.stored.in_state)

        def calls(noun: str, found: dict[str, Declaration], codec: CallCodec) -> CallDecoder:
            methods = {
                name: Method(owner, name, each, signatures[name], codec, self.readers) for name, each in found.items()
            }
            for method in methods.values():
                _check_defaults(method)
            return CallDecoder(noun, methods, codec)

        self.commands = calls("command", commands, CallCodec(arguments))
        self.queries = calls("query", queries, CallCodec(self.results))

    def _state(self, annotations: Annotations) -> tuple[dict[str, Any], dict[str, Shape]]:
        name = self.owner.__name__
        try:
            description = describe(self.owner)
        except Unstorable:
            description = None
        if description is None or description.container is not None:
            raise TypeError(f"{name} must not be derived from a built-in class. Keep the content in an attribute")
        for base in self.owner.__mro__:  # class Orders(Store[Order])
            for hint in base_arguments(base):
                annotations.shape(hint, AnnotationSite(name, True))
        annotations.declare_defaults(description, AnnotationSite(name, True))
        hints = {each: hint for each, hint in description.fields.items() if each not in SETTINGS}
        shapes = {each: table_shape if each in description.tables else Annotations.shape for each in hints}
        return hints, {
            each: shapes[each](annotations, hints[each], AnnotationSite(f"{name}.{each}", True)) for each in hints
        }

    def method(self, name: str) -> Method:
        """Returns a command or a query."""
        return self.commands.methods.get(name) or self.queries.methods[name]


@cached
def rules_of(owner: type) -> ClassRules:
    """Returns the rules of a class. Annotations are read at the first call, so they may name classes defined later."""
    return ClassRules(owner)


def _method_of(owner: type, name: str) -> Method:
    return rules_of(owner).method(name)


# The pickle of a command or a query has its bytes, its class and the name of its method.
copyreg.pickle(Method, lambda method: (_method_of, (method.owner, method.name)))


def own_events(owner: type) -> Iterator[type]:
    """Yields the classes of the events that a class declares, without those of its bases."""
    for cls in choices_of(vars(owner).get("emits", ())):
        if not isinstance(cls, type) or cls in (object, Any) or is_typed_dict(cls):
            raise TypeError(
                f"{owner.__name__}.emits must name the classes of the events, as in `emits = Booked | Cancelled`, but it "
                f"has {cls!r:.80}. A dataclass is a good class for an event"
            )
        yield cls


def _declarations(owner: type) -> dict[str, Declaration]:
    """Returns the commands and queries by name. A subclass removes one by setting its name to None."""
    found: dict[str, Declaration] = {}
    for base in owner.__mro__[::-1]:
        for name, each in vars(base).items():
            what = f"{base.__name__}.{name}"
            if isinstance(each, Declaration):
                found[name] = each
            elif inspect.isfunction(each) and isinstance(getattr(each, "__wrapped__", None), Declaration):
                raise TypeError(f"{what}: write @paxos.command or @paxos.query above all other decorators")
            elif each is None:
                found.pop(name, None)
    for name, declaration in found.items():
        if inspect.getattr_static(owner, name) is not declaration:
            noun = "query" if declaration.is_query else "command"
            raise TypeError(
                f"{owner.__name__}.{name} overrides a {noun}, but is none. Write @paxos.{noun} above it, and annotate it"
            )
    return found


def _check_defaults(method: Method) -> None:
    for each in method.signature.parameters.values():
        if not each.required and not is_immutable(each.default):
            try:
                method.codec.logged.encode_arguments(b"", (each.default,), None)
            except Unstorable as error:
                raise TypeError(f"{method.what}: the default of {each.name} {error}") from None


def subclasses(cls: type) -> Iterator[type]:
    """Yields all direct and indirect subclasses of a class."""
    direct: list[type] = type.__subclasses__(cls)
    for each in direct:
        yield each
        yield from subclasses(each)


def unnamed_subclasses(cls: type, named: Collection[type], owner: type) -> Iterator[type]:
    """Yields the subclasses that are not ``named``, only from the modules of ``cls`` and ``owner``: all nodes load those."""
    for each in () if is_foreign(cls) else subclasses(cls):
        # Skip a subclass with a known name (it is from another release), and one that a decorator replaced to add slots.
        new = type_name(each) not in map(type_name, named) and _is_current(each)
        if new and each.__module__ in (cls.__module__, owner.__module__):
            yield each


def _declare_subclasses(annotations: Annotations, bases: Collection[type], owner: type) -> None:
    """Declares the subclasses of ``bases``. That collection belongs to ``annotations``, so it grows during the loop."""
    done: set[type] = set()
    while waiting := [cls for cls in bases if cls not in done]:
        done.update(waiting)
        for cls in waiting:
            site = annotations.in_state.get(cls, AnnotationSite(f"a subclass of {cls.__name__}", False))
            for each in unnamed_subclasses(cls, annotations.classes, owner):
                annotations.declare(each, site.within(each.__name__))


def _is_current(cls: type) -> bool:
    """Whether ``cls`` is the newest class with its name."""
    siblings: list[type] = type.__subclasses__(cls.__bases__[0])
    name = cls.__module__, cls.__qualname__
    return [each for each in siblings if (each.__module__, each.__qualname__) == name][-1] is cls


def _declare_attributes(annotations: Annotations, error: type) -> None:
    """Declares the classes that the annotations of an exception and of its subclasses name."""
    for cls in (error, *(each for each in subclasses(error) if each.__module__ == error.__module__)):
        for annotated in () if is_foreign(cls) else (cls, inspect.getattr_static(cls, "__init__")):
            with contextlib.suppress(TypeError):  # an unsupported attribute reaches the caller as text
                for hint in annotations_of(annotated, cls).values():
                    annotations.declare_if_valid(hint, AnnotationSite(cls.__name__, False))
