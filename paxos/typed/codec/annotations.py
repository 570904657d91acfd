"""Reads annotations: which classes they declare, which values they allow, and how a schema writes them.

Each annotation becomes a *shape*, which checks values against it and has a text for the schema; see _shapes.pyx. To *declare* a
class is to put it on the allowlist of the codecs. A *leaf* is an immutable value with a fixed encoding, such as a date.
A *foreign* class belongs to Python or to a library that the codec knows, and not to the user.
"""

import collections
import collections.abc as abc
import contextlib
import datetime
import enum
import inspect
import operator
import re
import types
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

from paxos.typed.codec._shapes import Shape
from paxos.typed.codec.classes import MISPLACED_TABLE, Description, describe, is_foreign, is_table, type_name
from paxos.typed.codec.containers import FROZEN_DICTS
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.hints import (
    alias_value,
    annotations_of,
    base_arguments,
    bounds_of,
    default_of,
    extra_items_of,
    is_alias,
    is_typed_dict,
    is_unpacked,
    written_value,
)
from paxos.typed.codec.leaves import leaf_of, real_class
from paxos.typed.codec.sentinels import as_member, is_sentinel
from paxos.typed.codec.stored_names import retired_of
from paxos.typed.codec.texts import exact

_SETS: Final = (set, frozenset)
#: Classes whose objects the codec writes without a layout.
_PLAIN: Final = (type(None), bool, int, float, str, bytes, list, tuple, dict)
#: Annotations that also accept values of other classes.
_ALLOWED: Final[dict[type, tuple[type, ...]]] = {
    float: (float, int), complex: (complex, float, int), set: _SETS, frozenset: _SETS,
}  # fmt: skip
#: Annotations of pydantic that are classes, although their values have another class.
_STANDS_FOR: Final = {
    "pydantic.EmailStr": str, "pydantic.PastDate": datetime.date, "pydantic.FutureDate": datetime.date,
    **dict.fromkeys([f"pydantic.{each}Datetime" for each in ("Aware", "Naive", "Past", "Future")], datetime.datetime),
}  # fmt: skip
#: The base classes of all pydantic and msgspec models. The set of loaded subclasses differs between processes.
MODEL_BASES: Final = ("pydantic.BaseModel", "pydantic.RootModel", "msgspec.Struct")
#: Each name begins with the empty text; see :meth:`Shape.keys`.
ANY_NAME: Final = ("",)
#: Without brackets, these annotations allow objects of any class.
_OPEN: Final = re.compile(
    r"Any|list|tuple|dict|(frozen)?set|frozendict|collections\.\w+|paxos\.\w+Set|types\.SimpleNamespace"
)
_WRAPPERS: Final = (Final, typing.Required, typing.NotRequired, typing.ReadOnly)
#: These annotations allow any value. A name in quotes is left only within a recursive alias.
_ANY_VALUE: Final = (Any, object, typing.Self, typing.TypeAlias, Final)
_ANY_VALUE_CLASSES: Final = (
    str, typing.ForwardRef, typing.TypeVarTuple, typing.ParamSpec, typing.ParamSpecArgs, typing.ParamSpecKwargs,
)  # fmt: skip
_ANY_VALUE_ORIGINS: Final = (typing.Unpack, typing.Concatenate, typing.TypeGuard, typing.TypeIs)
_NO_VALUE: Final = (typing.Never, typing.NoReturn)
#: Stands for the ``extra_items`` of a TypedDict, and for the type arguments of a state machine's bases, as in ``Queue[Mail]``.
ITEMS: Final = "[items]"
#: The limits in ``Annotated``, by the attribute that msgspec, pydantic and annotated-types use for them.
_LIMITS: Final[dict[str, Callable[[Any, Any], object]]] = {
    "gt": operator.gt,
    "ge": operator.ge,
    "lt": operator.lt,
    "le": operator.le,
    "multiple_of": lambda value, factor: value % factor == 0,
    "min_length": lambda value, least: len(value) >= least,
    "max_length": lambda value, most: len(value) <= most,
    "pattern": lambda value, pattern: re.search(pattern, value),
    "tz": lambda value, aware: (value.tzinfo is not None) == aware,
}


class AnnotationSite(NamedTuple):
    """Where an annotation appears."""

    text: str
    """Such as ``Bank.accounts``."""
    in_state: bool
    fields: tuple[str, ...] = ()
    """The path of fields from the place named by ``text`` to the annotation."""
    in_command: bool = False
    """Whether it is a parameter of a command."""

    def __str__(self) -> str:
        return f"{self.fields[-1]} (in {self.text})" if self.fields else self.text

    @property
    def use(self) -> tuple[bool, bool]:
        """Whether the site is in the state or in a command. The rules differ, so an annotation is read once for each use."""
        return self.in_state, self.in_command

    def within(self, field: str) -> AnnotationSite:
        return self._replace(fields=(*self.fields, field))


def class_of_values(cls: type) -> type:
    """Returns the class of the values that an annotated class stands for."""
    return real_class(_STANDS_FOR.get(type_name(cls), cls))


def _limits(extras: tuple[Any, ...]) -> Iterator[tuple[str, Any]]:
    for extra in extras:
        if type(extra).__module__.partition(".")[0] in ("msgspec", "annotated_types", "pydantic"):
            yield from _limits(tuple(getattr(extra, "metadata", ())))
            yield from ((name, limit) for name in _LIMITS if (limit := getattr(extra, name, None)) is not None)


def _allows(limits: list[tuple[str, Any]]) -> Callable[[Any], bool]:
    def allows(value: object) -> bool:
        try:
            for name, limit in limits:  # all() would take twice as long, in each call of a recipe
                if value is not None and not _LIMITS[name](value, limit):
                    return False
        except TypeError, AttributeError, ArithmeticError:
            return False
        return True

    return allows


class Annotations:
    """The annotations of a state machine, and all types that they reach. The methods raise TypeError for invalid ones."""

    further: tuple[str, ...] = ()  # how the keys without an annotation may begin in a TypedDict

    def __init__(self) -> None:
        #: The classes of the objects and of the enums, in the order in which they were found.
        self.classes: dict[type, None] = {}
        #: The classes that the state may contain.
        self.in_state: dict[type, AnnotationSite] = {}
        #: The shapes of the fields of each class, and of the keys of each TypedDict.
        self.fields: dict[type, dict[str, Shape]] = {}
        #: The type behind each alias from a ``type`` statement, by the name of the alias.
        self.aliases: dict[str, str] = {}
        #: The user's protocols and abstract classes, and ``MODEL_BASES``, with their sites. No value has exactly these types.
        self.abstract: list[tuple[type, AnnotationSite]] = []
        #: The classes that the arguments of commands may contain, each with the first such site.
        self.in_commands: dict[type, AnnotationSite] = {}
        self._checked: dict[type, Shape] = {}  # the fields that are checked in arguments
        self._named: dict[tuple[object, bool, bool], Shape] = {}  # memoized: a named annotation may be recursive

    def copy(self) -> Annotations:
        """Returns a copy, to which more annotations can be added."""
        other = Annotations()
        vars(other).update({name: getattr(self, name).copy() for name in vars(other)})
        return other

    def classes_in(self, shapes: Iterable[Shape], *, any_is_all: bool = True) -> set[type]:
        """Returns the classes with fields whose objects may be in values of these shapes. ``any_is_all``: Any allows each one."""
        # Search the texts, because only they name all classes. For example, the shape of Page[Line] checks nothing about Line.
        texts, others, aliases = [each.text for each in shapes], dict(self.fields), dict(self.aliases)
        protocols = {type_name(cls) for cls, _ in self.abstract if getattr(cls, "_is_protocol", False)}
        for word in (word for text in texts for word in re.findall(r"[\w.]+\[?", text)):  # the loop appends to `texts`
            if (name := word.removesuffix("[")) in protocols or (any_is_all and _OPEN.fullmatch(word)):
                return {*self.fields}
            texts.append(aliases.pop(name, ""))
            for cls in [each for each in others if name in map(type_name, each.__mro__)]:
                texts += [shape.text for shape in others.pop(cls).values()]
        return self.fields.keys() - others.keys()

    def or_none(self, shape: Shape) -> Shape:
        """Returns a shape with the same text that also allows None."""
        return Shape(shape.text).union((shape, Shape("None").literal((None,))))

    def shape(self, hint: Any, site: AnnotationSite) -> Shape:
        """Returns the shape of an annotation, and declares its classes."""
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if hint is None:
            hint = type(None)
        if origin is Annotated:
            return self._limited(self.shape(arguments[0], site), list(_limits(arguments[1:])))
        if origin in _WRAPPERS:
            return self.shape(arguments[0], site)
        if origin is typing.Union:
            return self._union([self.shape(each, site) for each in arguments])
        if origin is Literal:
            for each in arguments:
                self.shape(type(as_member(each)), site)
            return Shape(f"Literal[{', '.join(sorted(map(exact, arguments)))}]").literal(arguments)
        if is_sentinel(hint):
            return Shape(self.shape(type(as_member(hint)), site).text).literal((hint,))
        if hint in _NO_VALUE:
            return Shape("Never").literal(())
        if isinstance(hint, typing.NewType):
            return self.shape(hint.__supertype__, site)
        if isinstance(hint, TypeVar):
            self._declare_default(hint, site)
            return self._union([self.shape(each, site) for each in bounds_of(hint)])
        cls = str if hint is typing.LiteralString else origin or hint
        if is_alias(cls):
            return self._alias(hint, site)
        if cls in _ANY_VALUE or origin in _ANY_VALUE_ORIGINS or isinstance(hint, _ANY_VALUE_CLASSES):
            return Shape("Any")
        if not isinstance(cls, type):
            raise TypeError(
                f"{site} has {_unknown_text(hint)} in its annotation, which is no type that the library can check. Write a "
                "type there, or typing.Any to allow any value"
            )
        return self._of_class(class_of_values(cls), arguments, site)

    def _declare_default(self, variable: TypeVar, site: AnnotationSite) -> None:
        """Lets a bare ``Box`` name the classes that ``Box[Order]`` would. ``Box[int]`` works even with an unusable default."""
        if variable.has_default() and (variable, *site.use) not in self._named:
            self._named[variable, *site.use] = Shape("Any")
            with contextlib.suppress(TypeError):
                self.declare_if_valid(default_of(variable), site)

    def declare_if_valid(self, hint: Any, site: AnnotationSite) -> None:
        """Declares the classes of an annotation. If it is invalid, changes nothing."""
        with contextlib.suppress(TypeError):
            self.copy().shape(hint, site)
            self.shape(hint, site)

    def declare_defaults(self, description: Description, site: AnnotationSite) -> None:
        """A frozendict as a default names its class, as in ``tags: Mapping[str, str] = frozendict()``."""
        for make in description.defaults.values():
            if type(default := make()) in FROZEN_DICTS:
                self.declare(type(default), site)

    @staticmethod
    def _limited(inner: Shape, limits: list[tuple[str, Any]]) -> Shape:
        if not limits:
            return inner
        text = ", ".join(sorted(f"{name}={exact(getattr(limit, 'pattern', limit))}" for name, limit in limits))
        return Shape(f"{inner.text} with {text}").limited(inner, _allows(limits))

    @staticmethod
    def _union(choices: list[Shape]) -> Shape:
        text = " | ".join(sorted({each.text for each in choices}, key=lambda text: (text == "None", text)))
        return choices[0] if len(choices) == 1 else Shape(text).union(tuple(choices))

    def _alias(self, hint: Any, site: AnnotationSite) -> Shape:
        """A generic alias has the text of its value, in which an inner use of itself is Any."""
        alias = typing.get_origin(hint) or hint
        if not alias.__type_params__:
            return self._plain_alias(alias, site)
        arguments = [each for each in typing.get_args(hint) if not isinstance(each, list | tuple) and each is not ...]
        key = (alias, *(self._argument_text(each, site) for each in arguments)), *site.use
        if key not in self._named:
            inner_use = self._named[key] = Shape("Any")
            self._named[key] = self.shape(alias_value(hint), site)
            inner_use.union((self._named[key],))
        return self._named[key]

    def _argument_text(self, hint: Any, site: AnnotationSite) -> str:
        return f"*{hint}" if is_unpacked(hint) else self.shape(hint, site).text

    def _plain_alias(self, alias: Any, site: AnnotationSite) -> Shape:
        if (alias, *site.use) not in self._named:
            shape = self._named[alias, *site.use] = Shape(alias.__name__)
            inner = self.shape(written_value(alias), site)
            shape.union((inner,))
            self.aliases[alias.__name__] = inner.text
        return self._named[alias, *site.use]

    def _of_class(self, cls: type, arguments: tuple[Any, ...], site: AnnotationSite) -> Shape:
        if cls is abc.Callable or issubclass(cls, abc.Iterator | abc.Awaitable):  # type: ignore[comparison-overlap]
            instead = "a list" if issubclass(cls, abc.Iterator) else "plain data"
            raise TypeError(f"{site} is a {cls.__name__}, which cannot be stored. Use {instead}")
        if is_table(cls):
            raise TypeError(f"{site} {MISPLACED_TABLE}")
        if any(map(is_unpacked, arguments)):  # the items have no fixed positions, so only their classes are declared
            for each in arguments:
                self.shape(
                    each if isinstance(each, types.GenericAlias) or not is_unpacked(each) else each.__args__[0], site
                )
            arguments = ()
        inner = [self.shape(each, site) for each in arguments if each is not ... and not isinstance(each, list | tuple)]
        texts = [each.text for each in inner]
        if ... in arguments:
            texts.append("...")
        name = "None" if cls is type(None) else type_name(cls)
        shape = Shape(f"{name}[{', '.join(texts)}]" if texts else name)
        if (getattr(cls, "_is_protocol", False) or inspect.isabstract(cls)) and not is_foreign(cls):
            self.abstract.append((cls, site))
        if name in MODEL_BASES:
            self.abstract.append((cls, site))
            return shape.instance((cls,), self._checked)
        if getattr(cls, "_is_protocol", False) or cls is type:
            return shape
        if is_typed_dict(cls):
            return shape.union((self._typed_dict(cls, site),))
        self.declare(cls, site)
        classes = _ALLOWED.get(cls, (cls,))
        if issubclass(cls, tuple) and self.fields.get(cls):
            return shape.positions(classes, tuple(self.fields[cls].values()))
        if not inner or not is_foreign(cls):
            return shape.instance(classes, self._checked)
        if cls is tuple and ... not in arguments:
            return shape.positions(classes, tuple(inner))
        if issubclass(cls, abc.Mapping):
            return shape.mapping(classes, inner[0], Shape("Any") if cls is collections.Counter else inner[-1])
        return shape.items(classes, inner[0]) if issubclass(cls, abc.Iterable) else shape.instance(classes, {})

    def _typed_dict(self, cls: Any, site: AnnotationSite) -> Shape:
        if (cls, *site.use) not in self._named:
            shape = self._named[cls, *site.use] = Shape(type_name(cls))
            hints = annotations_of(cls, cls)
            items = {key: self.shape(hint, site.within(f"{cls.__name__}.{key}")) for key, hint in hints.items()}
            # With `from __future__ import annotations`, the class itself cannot see Required and NotRequired.
            qualifiers = {key: _required_qualifier(hint) for key, hint in hints.items()}
            required = [key for key in hints if qualifiers[key] is typing.Required or key in cls.__required_keys__]
            required = [key for key in required if qualifiers[key] is not typing.NotRequired]
            extra = extra_items_of(cls)
            rest = None if extra in _NO_VALUE else self.shape(extra, site.within(f"an extra item of {cls.__name__}"))
            shape.keys(dict.fromkeys(retired_of(cls), Shape("Any")) | items, tuple(required), self.further, rest)
            if rest is not None:
                items[ITEMS] = rest
            self.fields[cls] = {
                key: item if key in required else Shape(f"NotRequired[{item.text}]") for key, item in items.items()
            }
        return self._named[cls, *site.use]

    def declare(self, cls: type, site: AnnotationSite) -> None:
        """Declares a class, and the classes of its fields."""
        seen = self.in_state if site.in_state else self.in_commands if site.in_command else self.classes
        # A codec must know the classes of URLs, although they are leaves.
        if cls in seen or cls in _PLAIN or (_is_leaf(cls) and not type_name(cls).startswith("pydantic.")):
            return
        if is_foreign(cls) and (inspect.isabstract(cls) or _is_base_of_leaves(cls) or cls is enum.Enum):
            return  # such as Sequence, Path or tzinfo
        self.classes[cls] = None
        if site.in_state:
            self.in_state[cls] = site
        if site.in_command:
            self.in_commands[cls] = site
        if issubclass(cls, enum.Enum):
            return
        try:
            description = describe(cls)
        except Unstorable as error:
            raise TypeError(f"{site} {error}") from None
        _check_class(description, site)
        # class Orders(dict[str, Order])
        for each in base_arguments(next((base for base in cls.__mro__ if "__orig_bases__" in vars(base)), cls)):
            self.shape(each, site)
        self.declare_defaults(description, site)
        for hint in description.private:
            self.shape(hint, site)
        self.fields[cls] = {name: self._field(description, name, site) for name in description.fields}
        if not issubclass(cls, tuple) and not _is_leaf(cls):
            self._check_attributes(description)

    def _check_attributes(self, description: Description) -> None:
        if not description.validates:
            self._checked[description.cls] = Shape("").keys(self.fields[description.cls], (), ANY_NAME)

    def _field(self, description: Description, name: str, site: AnnotationSite) -> Shape:
        shape = self.shape(description.fields[name], site.within(f"{description.cls.__name__}.{name}"))
        if name in description.defaults and description.defaults[name]() is None:  # `note: str = None`
            return self.or_none(shape)
        return shape


def _unknown_text(hint: object) -> str:
    if isinstance(hint, types.ModuleType):
        return f"the module {hint.__name__}"
    return f"the function {hint.__name__}" if inspect.isroutine(hint) else f"{hint!r:.80}"


def _required_qualifier(hint: Any) -> object:
    """Returns Required or NotRequired if the annotation of a key has this qualifier, even inside other qualifiers."""
    origin = typing.get_origin(hint)
    if origin in (typing.Required, typing.NotRequired):
        return origin
    return _required_qualifier(typing.get_args(hint)[0]) if origin in (Annotated, *_WRAPPERS) else None


def _is_leaf(cls: type) -> bool:
    return leaf_of(cls) is not None


def _is_base_of_leaves(cls: type) -> bool:
    return not _is_leaf(cls) and any(map(_is_leaf, cls.__subclasses__()))


def _check_class(description: Description, site: AnnotationSite) -> None:
    cls, name = description.cls, description.cls.__name__
    if is_foreign(cls):
        return
    if site.in_state and not description.frozen and description.cached:
        raise TypeError(
            f"{name}.{min(description.cached)} is a cached_property, which would be out of date after a change. Use a "
            f"property, or make {name} frozen"
        )
