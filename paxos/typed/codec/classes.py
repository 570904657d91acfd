"""Finds out where the objects of a class keep their content, without instantiating the class or calling its methods."""

import copy
import dataclasses
import enum
import functools
import inspect
import logging
import pathlib
import re
import struct
import sys
import types
import typing
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Final

import msgspec

from paxos.typed.codec.caching import cached
from paxos.typed.codec.containers import CONTAINERS, FROZEN_DICTS, Container, pairs_of
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.hints import alias_value, annotations_of, is_alias, resolved
from paxos.typed.codec.leaves import leaf_of, real_class
from paxos.typed.codec.sentinels import is_sentinel, is_sentinel_class
from paxos.typed.codec.urls import core_name

#: The slot in which a pydantic model has the names of the fields that were given.
FIELDS_SET: Final = "__pydantic_fields_set__"
#: The other slots of a pydantic model. Each holds None or a dict.
EXTRA, PRIVATE = "__pydantic_extra__", "__pydantic_private__"
#: ``paxos.stored_as`` sets these attributes of a class.
STORED_NAME, STORED_FIELDS = "__paxos_name__", "__paxos_fields__"
#: Attributes that typing, attrs and msgspec add. They are not stored; cached hashes, for example, differ between processes.
_NO_CONTENT: Final = frozenset({"__orig_class__", "__msgspec_cached_hash__", "_attrs_cached_hash"})
#: Classes whose objects no command changes.
_UNCHANGING: Final = (
    type(None), bool, int, float, str, bytes, enum.Enum, type, types.FunctionType, types.MappingProxyType, re.Pattern,
    struct.Struct, logging.Logger,
)  # fmt: skip
#: The objects of these classes cannot change, though their items may.
IMMUTABLE_BASES: Final = (tuple, frozenset, str, bytes, int, float, *FROZEN_DICTS)
#: A stored name must not change with the Python. So a package that came after 3.14 counts as the user's, whose name it may have.
_STANDARD_PACKAGES: Final = sys.stdlib_module_names - {"profiling"}
#: The table class is identified by name, because it is defined in a layer above the codec.
TABLE: Final = "paxos.Table"
MISPLACED_TABLE: Final = (
    "has a table, which can only be an attribute of the state machine itself. For rows within rows, give one table a key of "
    "two parts. For a recipe, derive your class from it. Elsewhere, use a dict"
)
_HEAP_TYPE_FLAG, _IMMUTABLE_TYPE_FLAG = 1 << 9, 1 << 8  # flags of classes
#: Python 3.13 renamed these members of HTTPStatus. Encodings and checksums use the old names, which all versions support.
OLD_MEMBER_NAMES: Final = {
    "CONTENT_TOO_LARGE": "REQUEST_ENTITY_TOO_LARGE",
    "URI_TOO_LONG": "REQUEST_URI_TOO_LONG",
    "RANGE_NOT_SATISFIABLE": "REQUESTED_RANGE_NOT_SATISFIABLE",
    "UNPROCESSABLE_CONTENT": "UNPROCESSABLE_ENTITY",
}


class Description(msgspec.Struct, frozen=True):
    """The fields of a class, and where its objects keep their content."""

    cls: type
    style: str
    """Such as "a dataclass". It is a part of the schema."""
    container: Container | None
    slots: Mapping[str, Any]
    """The descriptors of the attributes that are not in ``__dict__``."""
    fields: Mapping[str, Any]
    """The annotations of the stored attributes, or of the items of a named tuple. An object may have more attributes."""
    defaults: Mapping[str, Callable[[], object]]
    """For each field, a function that returns its default. The user's factories are left out: only a constructor may run them."""
    cached: frozenset[str]
    """The names of cached properties, which are not stored."""
    frozen: bool
    validates: bool = False
    """Whether the class checks its fields itself, and may store other types than the annotated ones."""
    private: tuple[Any, ...] = ()
    """The annotations of the private attributes of a pydantic model."""
    tables: frozenset[str] = frozenset()
    """The fields that are tables. A checkpoint stores them after the other attributes."""

    @property
    def skipped(self) -> frozenset[str]:
        """The attributes that the codec leaves out."""
        return self.cached | self.tables | _NO_CONTENT


def is_foreign(cls: type) -> bool:
    """Whether a class belongs to Python or to a library that the codec knows. Its internals may change with a release."""
    package = cls.__module__.partition(".")[0]
    if package in _STANDARD_PACKAGES:
        # Check that the module really holds the class: make_dataclass, for example, gives user classes a standard module name.
        found = getattr(sys.modules.get(cls.__module__), cls.__name__, None)
        return package == "builtins" or (isinstance(found, type) and real_class(found) is cls)
    if package == "pydantic" and "__pydantic_core_schema__" in vars(cls):
        return getattr(sys.modules[cls.__module__], cls.__name__, None) is cls
    return package in ("pydantic", "pydantic_core", "msgspec") or cls.__module__ == "paxos.typed.tables.table"


@cached
def type_name(cls: type) -> str:
    """Returns the name that identifies a class in schemas and encoded values. For a user's class, it omits the module."""
    if cls is re.error:
        return "re.error"  # Python 3.13 has renamed it
    if is_foreign(cls := real_class(cls)):
        package = cls.__module__.partition(".")[0].lstrip("_")
        return cls.__name__ if package == "builtins" else f"{package}.{cls.__name__}"
    name: str = vars(cls).get(STORED_NAME) or cls.__qualname__.rpartition("<locals>.")[2]
    for each in _generic_parts(cls):
        if STORED_NAME in vars(each):
            name = re.sub(rf"\b{each.__name__}\b", type_name(each), name)
    return name


def _generic_parts(hint: Any) -> Iterator[type]:
    """Yields the classes after which pydantic has named a model such as ``Page[Line]``."""
    generic = getattr(hint, "__pydantic_generic_metadata__", {})
    for each in filter(None, (generic.get("origin"), *generic.get("args", ()), *typing.get_args(hint))):
        if isinstance(each, type):
            yield each
        yield from _generic_parts(each)


def name_in_checksums(cls: type) -> str:
    """Like :func:`type_name`, but for the class of a value. All wrappers of a URL have one name."""
    return f"pydantic_core.{name}" if (name := core_name(cls)) else type_name(cls)


def name_of_member(member: enum.Enum) -> str:
    """Returns the name that identifies an enum member in schemas and encoded values, regardless of the Python version."""
    name: str = getattr(type(member), STORED_FIELDS, {}).get(member._name_, member._name_)
    return OLD_MEMBER_NAMES[name] if name in OLD_MEMBER_NAMES and is_foreign(type(member)) else name


# -- annotations


def is_table(hint: Any) -> bool:
    """Whether an annotation is ``paxos.Table[...]``."""
    if is_alias(hint):
        return is_table(alias_value(hint))
    if (cls := typing.get_origin(hint) or hint) in (Annotated, Final):
        return any(map(is_table, typing.get_args(hint)[:1]))
    return isinstance(cls, type) and type_name(cls) == TABLE


def own_classes(cls: type) -> list[type]:
    """Returns the user's classes among a class and its bases, the bases first."""
    library = ("paxos.machine.statemachine", "paxos.typed.replicated")
    return [each for each in cls.__mro__[::-1] if not is_foreign(each) and each.__module__ not in library]


def _inherited_annotations(cls: type) -> dict[str, Any]:
    return {name: hint for each in own_classes(cls) for name, hint in annotations_of(each, each).items()}


def object_annotations(cls: type) -> dict[str, Any]:
    """Returns the annotations of the attributes that the objects of a class have."""
    excluded = class_constants(cls)
    return {
        name: hint
        for name, hint in _inherited_annotations(cls).items()
        if not (name in excluded or isinstance(hint, dataclasses.InitVar) or hint is dataclasses.KW_ONLY)
    }


def class_constants(cls: type) -> frozenset[str]:
    """Returns the names that are annotated as ClassVar, or as Final with a value in the class body."""
    if _is_model(cls):
        return frozenset(cls.__class_vars__)  # type: ignore[attr-defined]
    fields = getattr(cls, "__dataclass_fields__", ())
    return frozenset(
        name
        for name, hint in _inherited_annotations(cls).items()
        if (origin := typing.get_origin(hint) or hint) is ClassVar
        or (origin is Final and name not in fields and not hasattr(getattr(cls, name, property), "__get__"))
    )


# -- descriptions


def _container_of(cls: type) -> Container | None:
    """Returns the built-in base that has the content. Raises Unstorable if a base keeps content that Python cannot see."""
    if issubclass(cls, pathlib.PurePath) and not is_foreign(cls):
        raise Unstorable(
            cls,
            f"is of the class {cls.__name__}, which is derived from a class of pathlib. Its inner parts differ between "
            "versions of Python. Use the class of pathlib itself",
        )
    if is_table(cls):
        raise Unstorable(cls, MISPLACED_TABLE)
    for each in cls.__mro__[:-1]:
        if each in CONTAINERS:
            return CONTAINERS[each]
        compiled = not each.__flags__ & _HEAP_TYPE_FLAG or each.__flags__ & _IMMUTABLE_TYPE_FLAG
        makes_itself = isinstance(vars(each).get("__new__"), types.BuiltinFunctionType)
        if makes_itself or (compiled and each.__basicsize__ > object.__basicsize__ and each is not typing.Generic):
            break
    else:
        if cls is not object:
            return None
    if cls in (types.FunctionType, types.MethodType, types.BuiltinFunctionType):
        raise Unstorable(
            cls,
            "is a function, which cannot be stored. As the factory of a defaultdict in the state, use a class, or "
            "functools.partial with a class, as in defaultdict(partial(defaultdict, int)) or defaultdict(partial(float, 1.0))",
        )
    if cls is object:
        raise Unstorable(
            cls,
            "is of the class object, so a copy would be another marker. Use None, or a sentinel or a member of an enum "
            "that an annotation names",
        )
    raise Unstorable(cls, f"is of the class {cls.__name__}, whose content cannot be stored. Use plain data")


def slots_in(classes: Sequence[type]) -> dict[str, Any]:
    """Returns the descriptors of the slots in a class and its bases, by name."""
    return {
        name: each
        for base in classes[::-1]
        for name, each in sorted(vars(base).items(), key=lambda item: item[0])
        if isinstance(each, types.MemberDescriptorType) and each.__objclass__ is base
    }


class _UnlessFalse:
    """A slot descriptor that treats the value False as unset."""

    def __init__(self, slot: Any) -> None:
        self._slot = slot

    def __get__(self, target: object, cls: type | None = None) -> object:
        if (value := self._slot.__get__(target)) is False:
            raise AttributeError(self._slot.__name__)
        return value

    def __set__(self, target: object, value: object) -> None:
        self._slot.__set__(target, value)


def _slots(cls: type, container: Container | None) -> dict[str, Any]:
    found = slots_in([base for base in cls.__mro__ if "__slots__" in vars(base) and base not in CONTAINERS])
    if container is not None and "default_factory" in vars(container.cls):
        found["default_factory"] = vars(container.cls)["default_factory"]
    if "_keep_empty" in found and is_foreign(found["_keep_empty"].__objclass__):
        found["_keep_empty"] = _UnlessFalse(found["_keep_empty"])  # parsed URLs have this slot only since Python 3.15
    return found


def _constant(value: object) -> Callable[[], object]:
    return lambda: value


def written_defaults(cls: Any, fields: Mapping[str, Any]) -> Iterator[tuple[str, Any, Any, object]]:
    """Yields the name, the default and the factory of each field, and the sentinel for "no default"."""
    if dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            if type(field.default).__name__ == "FieldInfo" and hasattr(cls, "__pydantic_fields__"):
                yield _pydantic_default(field.name, field.default)
            else:
                yield field.name, field.default, field.default_factory, dataclasses.MISSING
    elif hasattr(cls, "__attrs_attrs__"):
        for each in cls.__attrs_attrs__:
            factory, nothing = getattr(each.default, "factory", None), sys.modules["attr"].NOTHING
            yield each.name, nothing if factory or each.converter else each.default, factory, nothing
    elif issubclass(cls, msgspec.Struct):
        for name, default in zip(cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], strict=False):
            factory = getattr(default, "factory", None)
            yield name, msgspec.NODEFAULT if factory else default, factory, msgspec.NODEFAULT
    elif tuple_fields(cls):
        yield from (
            (name, default, None, dataclasses.MISSING) for name, default in getattr(cls, "_field_defaults", {}).items()
        )
    elif _is_model(cls):
        for name, info in cls.model_fields.items():
            yield _pydantic_default(name, info)
    else:
        for name in fields:
            default = inspect.getattr_static(cls, name, dataclasses.MISSING)
            yield name, dataclasses.MISSING if hasattr(default, "__get__") else default, None, dataclasses.MISSING


def _pydantic_default(name: str, info: Any) -> tuple[str, Any, Any, object]:
    return name, info.default, info.default_factory, sys.modules["pydantic_core"].PydanticUndefined


def _makes_empty(factory: object) -> bool:
    """Whether a default factory makes an empty container. That counts as a constant."""
    return factory in (list, dict, tuple, set, frozenset, deque, Counter, OrderedDict, *FROZEN_DICTS)


def _defaults(cls: type, fields: Mapping[str, Any]) -> dict[str, Callable[[], object]]:
    found: dict[str, Callable[[], object]] = {}
    for name, default, factory, nothing in written_defaults(cls, fields):
        if type(default) in (list, dict, set) and not default:
            factory = type(default)
        if name in fields and (_makes_empty(factory) or default is not nothing):
            found[name] = factory if _makes_empty(factory) else _constant(default)
    return found


def _is_model(cls: type) -> bool:
    return hasattr(cls, FIELDS_SET)


def model_slots(cls: type) -> list[str]:
    """Returns the attributes that pydantic adds to each object of a class. A root model has only one."""
    return [each for each in (EXTRA, PRIVATE, FIELDS_SET) if getattr(cls, each) is not None] if _is_model(cls) else []


def private_defaults(cls: type) -> dict[str, Callable[[], object]]:
    """Returns the constant defaults of the private attributes of a pydantic model."""
    found = {}
    for name, each in getattr(cls, "__private_attributes__", {}).items():
        if _makes_empty(each.default_factory):
            found[name] = each.default_factory
        elif each.default is not type(each)().default:
            found[name] = functools.partial(copy.deepcopy, each.default)
    return found


def tuple_fields(cls: type) -> tuple[str, ...]:
    """Returns the fields of a named tuple, and none for any other class."""
    return tuple(getattr(cls, "_fields", ())) if issubclass(cls, tuple) else ()


def _style(cls: Any) -> tuple[str, bool]:
    """Returns the style of a class, and whether its objects are frozen."""
    if _is_model(cls):
        return "a pydantic model", bool(cls.model_config.get("frozen"))
    if dataclasses.is_dataclass(cls):
        return "a dataclass", cls.__dataclass_params__.frozen  # type: ignore[union-attr]
    if hasattr(cls, "__attrs_attrs__"):
        return "an attrs class", cls.__setattr__.__name__ == "_frozen_setattrs"
    if issubclass(cls, msgspec.Struct):
        return "a msgspec.Struct", cls.__struct_config__.frozen
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return f"a named tuple of {', '.join(cls._fields)}", True
    return "a class", False


def _model_annotations(cls: Any) -> tuple[dict[str, Any], tuple[Any, ...]]:
    """Returns the annotations of the fields of a pydantic model, and those of its private attributes."""
    if not cls.__pydantic_complete__:
        cls.model_rebuild(raise_errors=False)
    fields = {
        name: resolved(info.annotation, cls.__module__, {cls.__name__: cls}, cls.__name__)
        for name, info in cls.model_fields.items()
    }
    if not cls.__private_attributes__:
        return fields, ()
    private = tuple(hint for name, hint in _inherited_annotations(cls).items() if name in cls.__private_attributes__)
    return fields, private


@cached
def describe(cls: type) -> Description:
    """Describes a class that is not an enum.

    Raises Unstorable if its objects cannot be stored, and TypeError if its annotations cannot be read.
    """
    assert not issubclass(cls, enum.Enum)
    container = _container_of(cls)
    slots = _slots(cls, container)
    style, frozen = _style(cls)
    fields, private = _model_annotations(cls) if _is_model(cls) else (object_annotations(cls), ())
    caches = {
        name for each in cls.__mro__ for name, found in vars(each).items() if isinstance(found, functools.cached_property)
    }  # fmt: skip
    if hasattr(cls, "__attrs_attrs__") and hasattr(cls, "__getattr__"):  # attrs moves cached properties into slots
        caches |= slots.keys() - {each.name for each in cls.__attrs_attrs__} - _NO_CONTENT
    if container is not None and not issubclass(cls, tuple):
        style += f" derived from {container.cls.__name__}"
    if not cls.__dictoffset__ and container is None and not issubclass(cls, msgspec.Struct):
        style += " with slots"
    validates = _is_model(cls) or hasattr(cls, "__pydantic_validator__")
    slots = {name: slots[name] for name in (*fields, *slots) if name in slots}  # so a rename keeps their order
    defaults = _defaults(cls, dict.fromkeys(tuple_fields(cls)) | fields)
    tables = frozenset(name for name, hint in fields.items() if is_table(hint))
    return Description(
        cls,
        style,
        container,
        slots,
        fields,
        defaults,
        frozenset(caches),
        frozen,
        validates,
        private,
        tables,
    )


def is_value(cls: type) -> bool:
    """Whether objects of this class are interchangeable with their copies. They cannot change, though their parts may."""
    if issubclass(cls, IMMUTABLE_BASES) or is_sentinel_class(cls) or leaf_of(cls) is not None:
        return True
    description = describe(cls)
    is_frozen = description.frozen or (is_foreign(cls) and description.container is None and bool(cls.__hash__))
    return is_frozen and cls.__eq__ is not object.__eq__


def is_immutable(value: Any) -> bool:
    """Whether several objects may share a value, because nobody can change it or its parts."""
    cls = type(value)
    if isinstance(value, _UNCHANGING) or cls is object or is_sentinel(value) or leaf_of(cls) is not None:
        return True
    if isinstance(value, tuple | frozenset):
        return all(map(is_immutable, value))
    if isinstance(value, FROZEN_DICTS):
        return all(map(is_immutable, pairs_of(value)))
    if _is_model(cls) and (value.__pydantic_private__, value.__pydantic_extra__) != (None, None):
        return False  # these dicts can change, even in a frozen model
    return _style(cls)[1] and all(is_immutable(getattr(value, name, None)) for name in describe(cls).fields)
