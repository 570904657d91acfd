"""Answers the kernel's questions about the calls of one class; see :class:`paxos.machine.calls.TypedCalls`."""

from functools import partial
from typing import Any

from paxos.machine.calls import Command
from paxos.typed.codec._canonical import canonical_forms
from paxos.typed.codec.classes import type_name
from paxos.typed.commands import command_in
from paxos.typed.events import event_value
from paxos.typed.fingerprints import Labels


class ClassCalls:
    def __init__(self, owner: type) -> None:
        self._owner = owner
        labels = Labels()
        self.canonical_forms = partial(canonical_forms, labels.head_of, labels.layout_of)
        self.name = type_name(owner)
        self.accepted_names = frozenset(map(type_name, owner.__mro__))

    def command_in(self, data: bytes) -> Command[Any]:
        return command_in(self._owner, data)

    def event_value(self, data: bytes) -> object:
        return event_value(self._owner, data)
