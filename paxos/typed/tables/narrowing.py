"""Finds the stored values that another class may have written, and that this class cannot hold (rule 85).

Releases with different classes share one state, which records the *union* of all their types. A class is *narrowed* if it allows
less than that union, for example ``int`` where another release has ``int | None``. Its reads must then be checked.

To keep that cheap, only rows with a *mark* are checked. A mark is the id by which the bytes of a row name a narrowed or an
unknown class. The empty mark is in all rows. A *shape* is a compiled annotation; see codec/_shapes.pyx.
"""

from collections.abc import Iterator
from typing import Any

from paxos.typed.codec._shapes import ABSENT, Shape, row_violation
from paxos.typed.codec._values import NO_VALUE
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import EXTRA, describe, type_name
from paxos.typed.codec.errors import Malformed, Unstorable
from paxos.typed.codec.hints import annotations_of
from paxos.typed.codec.texts import path_text, path_to, with_class
from paxos.typed.codec.type_texts import ANY, TypeOrder, without_type
from paxos.typed.declarations import rules_of
from paxos.typed.tables.declared import row_hint
from paxos.typed.tables.loose_types import LooseTypes
from paxos.typed.tables.names import ENUM, FLAGS, HASHED, ROOT, TYPED_DICT, Names, StoredPart, names_of, shapes_of
from paxos.typed.tables.row_codec import RowCodec, class_id


class RowCheck:
    """Checks the values of one attribute or table against its ``shape``. Only bytes with one of the ``marks`` need that."""

    def __init__(self, narrowing: Narrowing, shape: Shape, marks: tuple[bytes, ...]) -> None:
        self._narrowing, self.shape, self.marks, self.class_shapes = narrowing, shape, marks, narrowing.class_shapes
        #: A write must not replace a row with one of these marks unchecked, because it could not keep the unknown fields.
        self.marks_of_unknown = narrowing.marks_of_unknown

    def may_violate(self, data: bytes) -> bool:
        return any(map(data.__contains__, self.marks))

    def violation(self, data: bytes) -> str:
        """Returns the path to a part that does not fit, and the reason. Returns an empty text if the value fits."""
        if not self.may_violate(data):
            return ""
        codec, objects = self._narrowing.codec, list[object]()
        try:
            row = codec.decode_row(data, objects)
            codec.encode_row(row)  # finds the stand-ins
        except Malformed as error:
            return f" cannot be read: {error}"
        except Unstorable as error:
            name = stands_for(error.value)
            return path_to(error.value, row) + (f" needs {name}, which this code lacks" if name else f" {error}")
        if (found := row_violation(self.shape, row)) is not None:
            return _reason(found)
        for each in objects:  # the shape does not look into Any
            if why := self._narrowing.object_violation(each):
                return path_to(each, row) + why
        return ""


class Narrowing:
    """The ways in which the class ``owner`` allows less than a ``union`` that includes it."""

    def __init__(self, union: Names, owner: type, codec: RowCodec) -> None:
        stored = rules_of(owner).stored
        self._union, self._own, self._owner, self.codec = union, names_of(owner), owner, codec
        self._types, self._shapes = TypeOrder([*stored.classes, *stored.fields]), shapes_of(owner)
        self._classes = {ROOT: owner} | {type_name(cls): cls for cls in stored.fields}
        self._loose = LooseTypes()
        # Also the classes that only calls name, because a command may store their enum members where Any stands.
        names = [name for name, each in union.items() if name != ROOT and (each.in_state or each.sort != TYPED_DICT)]
        known = [name for name in names if name in self._own]
        self._unknown = [name for name in names if name not in self._own and union[name].sort != TYPED_DICT]
        self._validated = {name: [*self._validated_fields(name)] for name in known}
        self._narrowed = [name for name in known if self._validated[name] or self._is_narrowed(name)]
        self._marks = codec.with_defaults(map(class_id, self._unknown + self._narrowed))
        self.marks_of_unknown = codec.with_defaults(map(class_id, self._unknown))
        if any(union[name].sort == TYPED_DICT for name in self._narrowed):
            self._marks = self.marks_of_unknown = (b"",)  # the bytes of a dict do not show its class
        #: The classes whose objects need no Python code for their check. Each has its shape, or None if all objects fit.
        self.class_shapes = dict(self._class_shapes())

    def _class_shapes(self) -> Iterator[tuple[type, Shape | None]]:
        for name, cls in self.codec.classes.by_name.items():
            if name not in self._narrowed:
                yield cls, None
            elif not self._validated[name] and EXTRA not in self._union[name].parts:
                yield cls, self._shapes.shape(cls)

    def _is_narrower(self, class_name: str, part: StoredPart, union: str, own: str) -> bool:
        """Whether the type ``own`` of a part allows less than the ``union`` of its types, apart from its own loose type."""
        if self._types.widens(union, own):
            return False
        cls = self._classes[class_name]
        hints = annotations_of(cls, cls) if self._own[class_name].sort == TYPED_DICT else describe(cls).fields
        if part.name not in hints:
            return True
        others = without_type(union, self._loose.text(hints[part.name]))
        return bool(others) and not self._types.widens(others, own)

    def _validated_fields(self, class_name: str) -> Iterator[str]:
        """Yields the fields whose annotation is narrower, although their validator lets a command store any type."""
        for name, own in self._own[class_name].parts.items():
            union = self._union[class_name].parts[name]
            if own.allows == ANY and self._is_narrower(class_name, own, union.type, own.type):
                yield own.name

    def _is_narrowed(self, class_name: str) -> bool:
        union, own = self._union[class_name], self._own[class_name]
        lacking = union.parts.keys() - own.parts.keys()
        if union.traits != own.traits or union.is_open != own.is_open:
            return True
        if lacking and HASHED in own.traits:  # two keys of a dict may differ only in a hidden field
            return True
        if lacking and own.sort in (ENUM, FLAGS):
            return True
        if own.sort == TYPED_DICT and lacking.difference(own.retired):
            return True
        for name, part in own.parts.items():
            if self._is_narrower(class_name, part, union.parts[name].allows, part.allows):
                return True
            # An open class that lacks the field may have stored any value under its name.
            if union.parts[name].may_lack and (
                union.is_open or not (part.default or self._has_default(class_name, name))
            ):
                return True
        return False

    def _has_default(self, class_name: str, name: str) -> bool:
        form = self.codec.forms.get(class_name)
        return form is not None and (form.fields | form.fillers).get(name) not in (None, NO_VALUE)

    def checks(self) -> dict[str, RowCheck]:
        """Returns a check for each attribute and table that needs one, by its name in the code."""
        checks = {}
        for stored, part in self._own[ROOT].parts.items():
            is_narrower = self._is_narrower(ROOT, part, self._union[ROOT].parts[stored].allows, part.allows)
            marks = (b"",) if is_narrower else self._marks
            if marks and stored != ITEMS:
                checks[part.name] = RowCheck(self, self._shape(part.name), marks)
        return checks

    def _shape(self, name: str) -> Shape:
        hint = rules_of(self._owner).hints[name]
        if name in describe(self._owner).tables:
            return self._shapes.shape(row_hint(hint))
        shape = self._shapes.shape(hint)
        return self._shapes.or_none(shape) if getattr(self._owner, name, ABSENT) is None else shape

    def object_violation(self, value: Any) -> str:
        """Like :meth:`RowCheck.violation`, for an object in any place."""
        cls: type = type(value)
        if type_name(cls) not in self._narrowed:
            return ""
        if (found := self._shapes.object_violation(value)) is not None:
            return _reason(found)
        for name in self._validated[type_name(cls)]:
            if (found := row_violation(self._shapes.annotated(cls, name), getattr(value, name, ABSENT))) is not None:
                return f".{name}{_reason(found)}"
        if hasattr(cls, EXTRA) and (both := describe(cls).fields.keys() & (getattr(value, EXTRA, None) or ())):
            return f" has the extra {min(both)}, which a field of that name would hide"
        return ""


def _reason(found: Any) -> str:
    if found.expected is None:
        return f"{path_text(found.path)} is not a field of {type(found.value).__name__}"
    if found.value is ABSENT:
        return f"{path_text(found.path)} is missing, and the field has no constant default"
    return f"{path_text(found.path)} is {with_class(found.value)}, but must be {found.expected}"
