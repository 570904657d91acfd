"""The recorded schemas of a kind without a cluster, and the advice in their refusals."""

import re
from typing import Any

import pytest

import paxos
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.records import AddSchema
from paxos.typed.releases.schema import Schema


class Kind:
    """The table of a kind with three members, without a cluster."""

    def __init__(self, *releases: Any) -> None:
        self.known = RecordedSchemas()
        for code in releases:
            self.start(code, 1, 2, 3)

    def start(self, code: Any, *nodes: int) -> None:
        own = Schema({0: code})
        if not self.known.number(own.checksum):
            self.warnings = own.validate("", self.known)
            union = own.union_with(self.known)
            record = AddSchema("", 0, 0, nodes[0], [1, 2, 3], (0,), own.checksum, own.description, union)
            self.known = self.known.with_schema(record)
        for node in nodes:
            self.known = self.known.with_member(node, own.checksum)

    def refusal(self, code: Any) -> str:
        with pytest.raises(paxos.SchemaDiffers) as raised:
            self.start(code, 1)
        return str(raised.value)

    def only_warns_elsewhere(self, code: Any) -> None:
        refusal, own = self.refusal(code), Schema({0: code})
        (alone,), (restored,) = own.validate("", self.known, lone=True), own.validate("", self.known.after_restore())
        assert alone == f"a lone node takes this schema, but a cluster would refuse it. {refusal}"
        assert restored == f"a restored cluster takes this schema, but a deployment would refuse it. {refusal}"


def decorators_in(text: str) -> str:
    return "\n".join(re.findall(r"@paxos\.\w+\(.*?\)", text))
