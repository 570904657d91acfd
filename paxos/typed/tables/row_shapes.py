"""Which rows fit the annotation of their table (rule 77).

An argument comes from a constructor, but a row changes in place. So this check also finds missing and misspelt attributes, and
looks into pydantic models. It runs no validator, so it must allow whatever a validator may have made.
"""

from __future__ import annotations

import enum
import functools
import inspect
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from paxos.typed.codec._shapes import SchemaViolation, Shape, row_violation
from paxos.typed.codec.annotations import ANY_NAME, Annotations, AnnotationSite
from paxos.typed.codec.classes import Description, describe, is_foreign, type_name
from paxos.typed.codec.urls import with_url_class

_SITE: Final = AnnotationSite("a row", False)
_ANY: Final = Shape("Any")
#: How the names of the classes end that take part in pydantic's validation, but are known to keep the annotated type.
_KEEP_THE_TYPE: Final = (
    "BeforeValidator", "Serializer", "Discriminator", "Tag", "UuidVersion", "SecretStr",
    "Url", "Dsn", "UrlConstraints",
)  # fmt: skip


class RowShapes(Annotations):
    """The shapes of rows with the classes of ``stored``.

    The settings of a pydantic class also hold for the plain classes within it. So each set of settings has its own object.
    """

    def __init__(
        self, stored: Annotations, settings: tuple[bool, bool] | None = None, family: dict[object, RowShapes] | None = None
    ) -> None:  # fmt: skip
        super().__init__()
        self._stored, self._family, self._in_pydantic = stored, family or {}, settings is not None
        self._enums_as_values, allows_extras = settings or (False, False)
        self.further = ANY_NAME if allows_extras else ()
        self._family[settings], self._of_objects = self, dict[type, list[Shape]]()
        #: ``annotated(kind, name)`` returns the shape of a field, as if it had no validator.
        self.annotated = functools.cache(self._as_annotated)
        for kind in stored.classes:
            self.declare(kind, _SITE)

    def object_violation(self, value: object) -> SchemaViolation | None:
        """Checks an object against its own class. Its place is not known, so the settings of any class may hold."""
        if (kind := type(value)) not in self._of_objects:
            self._of_objects[kind] = [each.shape(kind) for each in [*self._family.values()]]
        found = [row_violation(each, value) for each in self._of_objects[kind]]
        return found[0] if all(found) else None

    def _within(self, kind: type) -> RowShapes:
        config = getattr(kind, "model_config", getattr(kind, "__pydantic_config__", None))
        if not isinstance(config, dict):
            return self
        settings = bool(config.get("use_enum_values")), config.get("extra") == "allow"
        return self._family.get(settings) or RowShapes(self._stored, settings, self._family)

    def shape(self, hint: Any, site: AnnotationSite = _SITE) -> Shape:
        if get_origin(hint) is Annotated:  # limits such as ge=0 are left to validators
            hint, extras = with_url_class(get_args(hint)[0], get_args(hint)[1:])
            return _ANY if any(map(_may_replace, extras)) else self.shape(hint, site)
        shape = super().shape(hint, site)
        if self._enums_as_values and (isinstance(hint, enum.EnumType) or get_origin(hint) is Literal):
            members = [each for each in get_args(hint) or hint if isinstance(each, enum.Enum)]
            is_flag = any(isinstance(each, enum.Flag) for each in members)
            values = self.shape(int) if is_flag else Shape("").literal(tuple(each.value for each in members))
            return Shape(shape.text).union((shape, values))
        return shape

    def _of_class(self, kind: type, arguments: tuple[Any, ...], site: AnnotationSite) -> Shape:
        return _ANY if self._in_pydantic and _may_replace(kind) else super()._of_class(kind, arguments, site)

    def _typed_dict(self, kind: Any, site: AnnotationSite) -> Shape:
        return super()._typed_dict(kind, site) if (own := self._within(kind)) is self else own.shape(kind, site)

    def _field(self, description: Description, name: str, site: AnnotationSite) -> Shape:
        return _ANY if _has_validator(description.kind, name) else self._as_annotated(description.kind, name)

    def _as_annotated(self, kind: type, name: str) -> Shape:
        description = describe(kind)
        shape = self._within(kind).shape(description.fields[name])
        if name in description.defaults and shape.violation(default := description.defaults[name]()) is not None:
            return Shape(shape.text).union((shape, Shape("").literal((default,))))  # `price: Decimal = 0`
        return shape

    def _check_attributes(self, description: Description) -> None:
        kind, slots = description.kind, description.slots
        unannotated = [*slots, *(each.name for each in getattr(kind, "__attrs_attrs__", ()))]
        # A default or a property in the class stands in for an attribute of the object.
        required = tuple(name for name in description.fields if name in slots or name not in dir(kind))
        # No release could check, hide or keep an attribute that its class does not declare.
        further = ANY_NAME if is_foreign(kind) else self._within(kind).further
        if description.validates:  # pydantic allows private attributes without a declaration
            further += ("_",)
        self._checked[kind] = Shape("").keys(dict.fromkeys(unannotated, _ANY) | self.fields[kind], required, further)


def _may_replace(part: Any) -> bool:
    """Whether pydantic may store any type for a class, or for an extra of ``Annotated``."""
    kind = part if isinstance(part, type) else type(part)
    if (name := type_name(kind)) == "pydantic.FieldInfo":
        return any(map(_may_replace, part.metadata))
    is_known = name.startswith("pydantic.") and name.endswith(_KEEP_THE_TYPE)
    return hasattr(part, "__get_pydantic_core_schema__") and not is_known and not hasattr(kind, "model_config")


def _has_validator(kind: Any, name: str) -> bool:
    """Whether a validator gets a field after pydantic has checked its type. That of a whole model gets each field."""
    # In a class that is not of pydantic, the decorated methods are still wrapped.
    found = [getattr(each, "decorator_info", None) for _, each in inspect.getmembers_static(kind)]
    for group in "field_validators", "model_validators", "validators", "root_validators":
        found += [each.info for each in getattr(getattr(kind, "__pydantic_decorators__", None), group, {}).values()]
    late = [each for each in found if "Validator" in type(each).__name__ and getattr(each, "mode", "") != "before"]
    fields = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})
    return _may_replace(fields.get(name)) or any({name, "*"} & {*getattr(each, "fields", "*")} for each in late)
