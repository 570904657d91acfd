"""Answers the kernel's questions about the calls of one class; see :class:`paxos.machine.calls.TypedCalls`."""

from __future__ import annotations

from typing import Any

from paxos.machine.calls import Command, Request
from paxos.typed.codec._canonical import canonical_forms
from paxos.typed.codec.classes import type_name
from paxos.typed.commands import command_in
from paxos.typed.events import event_value
from paxos.typed.fingerprints import Labels


class ClassCalls:
    def __init__(self, owner: type) -> None:
        self._owner = owner
        self._labels = Labels()
        self.name = type_name(owner)
        self.accepted_names = frozenset(map(type_name, owner.__mro__))

    def command_in(self, data: bytes) -> Command[Any]:
        return command_in(self._owner, data)

    def canonical_forms(self, machine: int, requests: list[Request]) -> list[bytes]:
        return canonical_forms(requests, machine, self._labels.head_of, self._labels.layout_of)

    def event_value(self, data: bytes) -> object:
        return event_value(self._owner, data)
