"""Which rows fit the annotation of their table (rule 77).

An argument comes from a constructor, but a row changes in place. So this check also finds missing and misspelt attributes, and
looks into pydantic models. It runs no validator, so it must allow whatever the validator of a field may have made.
"""

import enum
import functools
import inspect
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from paxos.typed.codec._shapes import SchemaViolation, Shape, row_violation
from paxos.typed.codec.annotations import ANY_NAME, Annotations, AnnotationSite
from paxos.typed.codec.classes import Description, describe, is_foreign, type_name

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
        #: ``annotated(cls, name)`` returns the shape of a field, as if it had no validator.
        self.annotated = functools.cache(self._as_annotated)
        for cls in stored.classes:
            self.declare(cls, _SITE)

    def object_violation(self, value: object) -> SchemaViolation | None:
        """Checks an object against its own class. Its place is not known, so the settings of any class may hold."""
        if (cls := type(value)) not in self._of_objects:
            self._of_objects[cls] = [each.shape(cls) for each in [*self._family.values()]]
        found = [row_violation(each, value) for each in self._of_objects[cls]]
        return found[0] if all(found) else None

    def _within(self, cls: type) -> RowShapes:
        config = getattr(cls, "model_config", getattr(cls, "__pydantic_config__", None))
        if not isinstance(config, dict):
            return self
        settings = bool(config.get("use_enum_values")), config.get("extra") == "allow"
        return self._family.get(settings) or RowShapes(self._stored, settings, self._family)

    def shape(self, hint: Any, site: AnnotationSite = _SITE) -> Shape:
        if get_origin(hint) is Annotated:  # limits such as ge=0 are left to validators
            hint, *extras = get_args(hint)
            return _ANY if any(map(_may_replace, extras)) else self.shape(hint, site)
        shape = super().shape(hint, site)
        if self._enums_as_values and (isinstance(hint, enum.EnumType) or get_origin(hint) is Literal):
            members = [each for each in get_args(hint) or hint if isinstance(each, enum.Enum)]
            is_flag = any(isinstance(each, enum.Flag) for each in members)
            values = self.shape(int) if is_flag else Shape("").literal(tuple(each.value for each in members))
            return Shape(shape.text).union((shape, values))
        return shape

    def _of_class(self, cls: type, arguments: tuple[Any, ...], site: AnnotationSite) -> Shape:
        return _ANY if self._in_pydantic and _may_replace(cls) else super()._of_class(cls, arguments, site)

    def _typed_dict(self, cls: Any, site: AnnotationSite) -> Shape:
        return super()._typed_dict(cls, site) if (own := self._within(cls)) is self else own.shape(cls, site)

    def _field(self, description: Description, name: str, site: AnnotationSite) -> Shape:
        return _ANY if _has_validator(description.cls, name) else self._as_annotated(description.cls, name)

    def _as_annotated(self, cls: type, name: str) -> Shape:
        description = describe(cls)
        shape = self._within(cls).shape(description.fields[name])
        if name in description.defaults and shape.violation(default := description.defaults[name]()) is not None:
            return Shape(shape.text).union((shape, Shape("").literal((default,))))  # `price: Decimal = 0`
        return shape

    def _check_attributes(self, description: Description) -> None:
        cls, slots = description.cls, description.slots
        unannotated = [*slots, *(each.name for each in getattr(cls, "__attrs_attrs__", ()))]
        # A default or a property in the class stands in for an attribute of the object.
        required = tuple(name for name in description.fields if name in slots or name not in dir(cls))
        # No release could check, hide or keep an attribute that its class does not declare.
        further = ANY_NAME if is_foreign(cls) else self._within(cls).further
        if description.validates:  # pydantic allows private attributes without a declaration
            further += ("_",)
        self._checked[cls] = Shape("").keys(dict.fromkeys(unannotated, _ANY) | self.fields[cls], required, further)


def _may_replace(part: Any) -> bool:
    """Whether pydantic may store any type for a class, or for an extra of ``Annotated``."""
    cls = part if isinstance(part, type) else type(part)
    if (name := type_name(cls)) == "pydantic.FieldInfo":
        return any(map(_may_replace, part.metadata))
    is_known = name.startswith("pydantic.") and name.endswith(_KEEP_THE_TYPE)
    return hasattr(part, "__get_pydantic_core_schema__") and not is_known and not hasattr(cls, "model_config")


def _has_validator(cls: Any, name: str) -> bool:
    """Whether a validator gets a field after pydantic has checked its type. That of a whole model does not count."""
    # In a class that is not of pydantic, the decorated methods are still wrapped.
    found = [getattr(each, "decorator_info", None) for _, each in inspect.getmembers_static(cls)]
    for group in "field_validators", "validators":
        found += [each.info for each in getattr(getattr(cls, "__pydantic_decorators__", None), group, {}).values()]
    late = [each for each in found if "Validator" in type(each).__name__ and getattr(each, "mode", "") != "before"]
    fields = getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", {})
    return _may_replace(fields.get(name)) or any({name, "*"} & {*getattr(each, "fields", ())} for each in late)
