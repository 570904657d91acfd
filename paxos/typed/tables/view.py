"""The schema that a state has recorded, and the view that one class has of it (rule 85).

A state records the union of all classes that have held it. So the record depends only on the versions that its group has had.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from paxos.typed.declarations import rules_of
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.names import ROOT, Names, names_of
from paxos.typed.tables.row_codec import Form, RowCodec


class Recorded(msgspec.Struct, frozen=True, array_like=True):
    """The recorded schema of a state."""

    forms: dict[str, Form]
    names: Names
    """The names of the class that holds the state."""
    earlier: Names
    """The names that only earlier classes have had, each with its last type."""
    has_changed: bool = False
    """Whether any class has had other names. A row may then have other bytes than its object would get now."""

    @staticmethod
    def decode(data: bytes) -> Recorded:
        """Raises ValueError."""
        try:
            recorded = msgspec.msgpack.decode(data, type=Recorded)
        except msgspec.DecodeError as error:
            raise ValueError(f"the schema in the checkpoint is not valid: {error}") from None
        if ROOT not in recorded.names or any(b"" in each.fields.values() for each in recorded.forms.values()):
            raise ValueError("the schema in the checkpoint is not complete")
        return recorded

    def all_names(self) -> Names:
        """Returns the present and the earlier names together."""
        found = self.earlier | self.names
        for name in self.earlier.keys() & self.names.keys():
            found[name] = replace(found[name], parts=self.earlier[name].parts | found[name].parts)
        return found


class View:
    """How the class ``owner`` holds a state with a ``recorded`` schema. No bytes stand for a new state.

    Raises TypeError if the class gives a recorded name an incompatible type, and ValueError if the bytes are not valid.
    """

    def __init__(self, owner: type, recorded: bytes) -> None:
        names = names_of(owner)
        old = Recorded.decode(recorded) if recorded else Recorded({}, names, {})
        #: The classes whose stored objects need a check, and the attributes and tables in which each value needs one.
        self.narrowed_classes, self.narrowed_parts = set[str](), set[str]()
        #: See :meth:`Changes.validated_fields`.
        self.validated_fields: dict[str, list[str]] = {}
        #: The attributes and tables that the class before has lacked.
        self.added = names[ROOT].parts.keys() - old.names[ROOT].parts.keys()
        #: What to do if a class or a member is missing only because of a rename.
        self.advice: list[str] = []
        if old.names != names:
            from_any = Changes(old.all_names(), owner)
            from_any.check_types()
            changes = Changes(old.names, owner)
            self.narrowed_classes = changes.narrowed_classes(old.forms)
            self.validated_fields = from_any.validated_fields()
            self.narrowed_parts, self.advice = changes.narrowed_parts(self.narrowed_classes), [*changes.renames()]
        self.codec = RowCodec(rules_of(owner).rows, old.forms)
        self.has_changed = old.has_changed or old.names != names or bool(self.codec.hiding)
        earlier = _without(old.all_names(), names)
        #: The schema after this class has taken the state.
        self.recorded = msgspec.msgpack.encode(Recorded(self.codec.forms, names, earlier, self.has_changed))


#: All groups with the same history share a view.
view_of: Callable[[type, bytes], View] = functools.lru_cache(maxsize=256)(View)


def _without(names: Names, present: Names) -> Names:
    left = {}
    for name, each in sorted(names.items()):
        if name not in present:
            left[name] = each
        elif gone := sorted(each.parts.keys() - present[name].parts.keys()):
            left[name] = replace(present[name], parts={part: each.parts[part] for part in gone})
    return left
