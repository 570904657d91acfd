"""The schema that a state has recorded, and the view that one class has of it (rule 85).

A state records the union of all its classes. Any of them may have written a row, and may write the next one.
"""

import functools
from collections.abc import Callable

import msgspec

from paxos.typed.declarations import rules_of
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.names import ENUM, ROOT, Names, names_of, union_of
from paxos.typed.tables.narrowing import Narrowing, RowCheck
from paxos.typed.tables.row_codec import Form, RowCodec


class Recorded(msgspec.Struct, frozen=True, array_like=True):
    """The recorded schema of a state."""

    forms: dict[str, Form]
    names: Names
    """The union of the names of all classes."""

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


class View:
    """How the class ``owner`` holds a state with a ``recorded`` schema. No bytes stand for a new state.

    Raises TypeError if the class gives a recorded name an incompatible type, and ValueError if the bytes are not valid.
    """

    def __init__(self, owner: type, recorded: bytes) -> None:
        own = names_of(owner)
        old = Recorded.decode(recorded) if recorded else Recorded({}, own)
        if old.names != own:
            Changes(old.names, owner).check_types()
        self.names = union_of(old.names, own)
        unbound = {name for name, each in self.names.items() if not each.in_state and each.sort != ENUM}
        self.codec = RowCodec(rules_of(owner).rows, old.forms, unbound)
        #: Whether a row may have other bytes than its object would get from this class.
        self.has_changed = self.names != own or bool(self.codec.hiding)
        #: For each attribute and table in which another class can store more than this one allows, by its name in the code.
        self.checks: dict[str, RowCheck] = {}
        if self.names != own:
            self.checks = Narrowing(self.names, owner, self.codec).checks()
        new = Recorded(self.codec.forms, self.names)
        #: The schema with this class in it.
        self.recorded = recorded if new == old else msgspec.msgpack.encode(new)


#: All groups with the same history share a view.
view_of: Callable[[type, bytes], View] = functools.lru_cache(maxsize=256)(View)
