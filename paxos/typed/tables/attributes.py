"""The attributes of a typed state machine, as one class sees them (rule 85).

Releases with different classes share one state. It keeps each attribute under its *stored name*, which survives a rename. An
attribute that nobody has assigned has its *recorded default*: the first one that any release has had. If this class cannot read
or hold a value, the attribute is *withheld*: each call that reads it is refused.
"""

import contextlib
from collections.abc import Container
from typing import Any

from paxos.errors import error_text
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import describe
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.tables._journal import INIT_MARK
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.names import ROOT
from paxos.typed.tables.row_codec import RowCodec
from paxos.typed.tables.view import View


@cached
def attribute_names(owner: type) -> dict[str, str]:
    """Returns the name in the code for the stored name of each attribute that is not a table."""
    return {stored_name(owner, name): name for name in rules_of(owner).hints if name not in describe(owner).tables}


def defaults_of(owner: type, codec: RowCodec) -> dict[str, bytes]:
    """Returns the constant defaults of the attributes of a class, by stored name."""
    defaults, makers = {}, describe(owner).defaults
    for stored, name in attribute_names(owner).items():
        if name in makers:
            with contextlib.suppress(Unstorable):  # such a default is a placeholder, which __init__ replaces
                default = getattr(owner, name) if hasattr(owner, name) else makers[name]()
                defaults[stored] = codec.encode_default(owner, name, default)
    return defaults


def attribute_violation(owner: type, view: View, stored: str, data: bytes | None) -> str:
    """Says why a class cannot hold an attribute, or returns an empty text. None: the attribute has no value."""
    name = attribute_names(owner)[stored]
    if data is None:
        if view.names[ROOT].parts[stored].may_lack:
            return f"this group has no value for {owner.__name__}.{name}, which has no default"
    elif name in view.checks and (why := view.checks[name].violation(data)):
        return f"{owner.__name__}.{name}{why}"
    return ""


def is_absent(stored: str, assigned: Container[str]) -> bool:
    """Whether no command or import has assigned an attribute. ``assigned`` has the keys of the section of the attributes."""
    return stored not in assigned or INIT_MARK + stored in assigned


class Attributes:
    """Gives stored attributes to an object. It has no reference to the object itself, which would keep it alive for ever."""

    __slots__ = ("_defaults", "_names", "_own", "_owner", "_transaction", "_view", "failures")

    def __init__(self, machine: object, view: View, defaults: dict[str, bytes]) -> None:
        self._owner: type = type(machine)
        self._own, self._transaction = vars(machine), TRANSACTIONS[id(machine)]
        self._names, self._view, self._defaults = attribute_names(self._owner), view, defaults
        #: Why this machine cannot read an attribute, by its name. Another machine may be able to.
        self.failures: dict[str, str] = {}

    def update(self, stored: str, assigned: bytes | None) -> None:
        """Gives an attribute its assigned value, or else its recorded default. It raises nothing, so write sets still apply."""
        if (name := self._names.get(stored)) is None:
            return
        if assigned:  # the checksum of a paxos.Row needs the stored bytes
            self._transaction.hidden.assigned[stored] = assigned
        else:
            self._transaction.hidden.assigned.pop(stored, None)
        self.failures.pop(name, None)
        try:
            self._set(stored, name, assigned or self._defaults.get(stored))
        except Exception as error:  # for example, this host lacks a time zone
            self.failures[name] = f"this node cannot read {self._owner.__name__}.{name}: {error_text(error)}"
            self._withhold(name, self.failures[name])

    def load(self, machine: object, assigned: dict[str, bytes]) -> None:
        """Sets all attributes of an object that will run commands. Raises Malformed and MissingResource."""
        codec, transaction = self._view.codec, self._transaction
        own_defaults, kept, fallbacks = defaults_of(self._owner, codec), {}, {}
        for stored, name in self._names.items():
            first = self._defaults.get(stored)
            self._set(stored, name, data := assigned.get(stored, first))
            is_in_class = hasattr(self._owner, name) and own_defaults.get(stored) == first
            if is_in_class and stored not in assigned:
                self._own.pop(name, None)
            if first is not None and not is_in_class:
                fallbacks[name] = own_defaults.get(stored, first)
            if data is not None and any(mark in data for mark in codec.hiding):
                kept[name] = data
        transaction.kept, transaction.fallbacks = {}, {}
        transaction.accept_attributes(machine)
        transaction.kept, transaction.fallbacks = kept, fallbacks

    def _set(self, stored: str, name: str, data: bytes | None) -> None:
        if self._view.has_changed and (why := attribute_violation(self._owner, self._view, stored, data)):
            self._withhold(name, why)
            return
        if data is None:
            self._own.pop(name, None)
        else:
            self._own[name] = self._view.codec.decode_row(data)
        self._transaction.unreadable.pop(name, None)
        if self._view.codec.hiding:
            self._transaction.unknown_in_attributes[name] = self._view.codec.unknown_in(data or b"")

    def _withhold(self, name: str, why: str) -> None:
        _watch_reads(self._owner)
        self._transaction.unreadable[name] = why
        self._own.pop(name, None)


@cached
def _watch_reads(owner: Any) -> None:
    """Lets a class refuse each read of a withheld attribute. The default in its body would otherwise pass for the value."""
    plain = owner.__getattribute__

    def read(machine: object, name: str) -> object:
        transaction = TRANSACTIONS.get(id(machine))
        why = None if transaction is None else transaction.unreadable.get(name)
        if transaction is not None and why and name not in vars(machine):
            raise transaction.refuse(why)
        return plain(machine, name)

    owner.__getattribute__ = read
