"""Finds the fields that an older caller does not know, where the arguments of its call do not show that (rule 85).

An object in the arguments describes its class. But a dict does not, and neither does an omitted parameter. So each command names
the fields of its caller's schema by a checksum, and the leader looks that up among the recorded schemas. lacked_fields.py then
refuses the call if it resets such a field.
"""

import functools
import zlib
from collections.abc import Callable

from paxos.typed._calls import CallPlan
from paxos.typed.codec.annotations import ITEMS
from paxos.typed.codec.caching import cached
from paxos.typed.codec.call_codec import LACKED
from paxos.typed.codec.classes import EXTRA
from paxos.typed.codec.containers import DICTS
from paxos.typed.methods import CALLER_MARK
from paxos.typed.tables.lacked_fields import Lacked, Omitted, default_of, parts_in
from paxos.typed.tables.names import ATTRIBUTE, FIELD, Names, decode_names, field_in_code, names_of

#: By the name of a caller's schema: a function that takes a call's plan and arguments, and returns more ``Lacked`` fields.
OldCallers = dict[str, Callable[[CallPlan, list[object]], Lacked]]


def _fields(names: Names) -> set[tuple[str, str]]:
    parts = [(class_name, name, part) for class_name, each in names.items() for name, part in each.parts.items()]
    return {(cls, name) for cls, name, part in parts if part.sort in (ATTRIBUTE, FIELD) and name not in (ITEMS, EXTRA)}


def caller_name(names: Names) -> str:
    """Returns the name of a schema in the head of a call. Schemas with the same fields share it."""
    text = " ".join(sorted(map(".".join, _fields(names))))
    return f"{CALLER_MARK}{zlib.crc32(text.encode()):08x}"


@cached
def old_caller(owner: type, machine: int, description: str) -> OldCallers:
    """Returns the entry for the callers with a recorded schema. It is empty if their classes have all fields of ``owner``."""
    theirs = decode_names(description).get(machine, {})
    lacked = [field_in_code(owner, *each) for each in _fields(names_of(owner)) - _fields(theirs) if each[0] in theirs]
    return {caller_name(theirs): functools.partial(_omitted, lacked)} if lacked else {}


def _omitted(lacked: list[tuple[type, str]], plan: CallPlan, values: list[object]) -> Lacked:
    defaults = {name: each.default for name, each in plan.method.signature.parameters.items() if name not in plan.names}
    dicts = [each for each in parts_in([*values, *defaults.values()]) if isinstance(each, DICTS)]
    found = []
    for cls, name in lacked:
        if name in defaults:
            found.append(Omitted(cls, name, defaults[name]))
        elif name not in plan.names and any(name not in each for each in dicts):
            found.append(Omitted(cls, name, default_of(cls, name)))
    return LACKED.omit(found)
