"""A row that :class:`paxos.Tables` has read, and the changes that can be made from it."""

import copy
from dataclasses import dataclass, field
from typing import Any

from paxos.errors import InvalidValue, VersionRefused
from paxos.typed.codec._values import set_attribute
from paxos.typed.codec.class_codec import ClassCodec, setter_of
from paxos.typed.codec.classes import describe, model_slots


@dataclass(frozen=True, slots=True, repr=False)
class PlannedChange:
    """A planned change of one row. It has no effect until you give it to :meth:`Tables.change`."""

    table: str
    key: Any
    _expected: bytes | None
    _deletes: bool
    _value: Any

    def __repr__(self) -> str:
        where = self.table if self.key is None else f"{self.table}[{self.key!r}]"
        what = f"del {where}" if self._deletes else f"{where} = {self._value!r}"
        return f"<a plan for tables.change(...), which applies it: {what}>"


def effect_of(change: PlannedChange) -> tuple[bytes | None, bool, Any]:
    """Returns the checksum of the expected row, whether the change deletes it, and the new row."""
    return change._expected, change._deletes, change._value


@dataclass(frozen=True, slots=True, repr=False)
class Row:
    """A copy of a row or of an attribute. It remembers what was stored, so its changes overwrite no newer write."""

    table: str
    """The name of the table, also if an index has found the row. For an attribute, the name of the attribute."""
    key: Any
    """The key in that table. None for an attribute."""
    _value: Any
    _checksum: bytes
    index_key: Any = field(default=None, compare=False)
    """The key in the index that has found the row, or None."""
    unreadable: str = ""
    """Why the class of the node cannot read the row, or "". Another release has written it. You can replace or delete it."""

    @property
    def value(self) -> Any:
        """The object of your class. Raises :exc:`VersionRefused` if the row is :attr:`unreadable`."""
        if self.unreadable:
            raise VersionRefused(f"{self.unreadable}. Replace the row with to_put(), or delete it with to_delete()")
        return self._value

    def __repr__(self) -> str:
        shown = f"unreadable={self.unreadable!r}" if self.unreadable else f"value={self._value!r}"
        return f"Row(table={self.table!r}, key={self.key!r}, {shown})"

    def to_update(self, /, **fields: Any) -> PlannedChange:
        """Plans to set some fields, even of a frozen object. Raises InvalidValue if the row lacks one of them."""
        value, row_type = self.value, type(self.value)
        if row_type is dict:
            return self.to_put(value | fields)
        # The fields that may be set: those of a storable class, or else those of a named tuple.
        names = describe(row_type).fields if value is not None and ClassCodec.has_layout(row_type) else ()
        names = getattr(row_type, "_fields", ()) if isinstance(value, tuple) else names
        if unknown := [name for name in fields if name not in names]:
            advice = f"It has {', '.join(names)}" if names else "Replace the whole value with to_put()"
            raise InvalidValue(f"the {row_type.__name__} in {self.table} has no field {unknown[0]!r}. {advice}")
        if issubclass(row_type, tuple) and names:
            return self.to_put(value._replace(**fields))
        if model_slots(row_type):
            return self.to_put(value.model_copy(update=fields))
        value = copy.copy(value)
        for name, each in fields.items():
            set_attribute(value, name, setter_of(describe(row_type), name), each)
        return self.to_put(value)

    def to_put(self, value: Any) -> PlannedChange:
        """Plans to replace the whole value. That may be :attr:`value` itself, after you have changed it in place."""
        return PlannedChange(self.table, self.key, self._checksum, False, value)

    def to_delete(self) -> PlannedChange:
        """Plans to delete the row."""
        return PlannedChange(self.table, self.key, self._checksum, True, None)
