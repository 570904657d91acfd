"""Finds the queries that may read a clock of the machine, as with ``datetime.now()``. No tracker sees such a read (rule 102).

The search goes by the names in the code. A wrong yes only makes a watched query run once a second, and a wrong no once a minute.
"""

import dis
import inspect
import sys
import time
from collections.abc import Iterator
from functools import partial
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Final

from paxos.typed.codec.caching import cached
from paxos.typed.methods import Declaration

_CLOCK_NAMES: Final = frozenset({"now", "utcnow", "today", "time_ns", "monotonic", "monotonic_ns"})


@cached
def clock_readers(owner: type) -> frozenset[bytes]:
    """Returns the names of these queries of a class."""
    queries = inspect.getmembers_static(owner, lambda each: isinstance(each, Declaration) and each.is_query)
    return frozenset(name.encode() for name, query in queries if _reads_clock(query, owner, set()))


def _reads_clock(member: object, owner: type, seen: set[FunctionType]) -> bool:
    """Follows each name into the class, the module of the function, and the classes and modules that this one knows."""
    member = member.fget if isinstance(member, property) else member
    member = member.func if isinstance(member, partial) else member
    while isinstance(member, Declaration | staticmethod | classmethod | FunctionType) and hasattr(
        member, "__wrapped__"
    ):
        member = member.__wrapped__
    if isinstance(member, BuiltinFunctionType):
        return member.__module__ == "time" or member.__name__ in _CLOCK_NAMES
    if not isinstance(member, FunctionType) or member in seen or not _is_foreign(member.__module__):
        return member is time
    seen.add(member)
    names, known = {*_names_in(member.__code__)}, member.__globals__
    scopes = [known, *(vars(each) for each in (*owner.__mro__, *known.values()) if isinstance(each, type | ModuleType))]
    found = [*(scope[name] for scope in scopes for name in names if name in scope), *(member.__defaults__ or ())]
    return bool(names & _CLOCK_NAMES) or any(_reads_clock(each, owner, seen) for each in found)


def _names_in(code: CodeType) -> Iterator[str]:
    for step in dis.get_instructions(code):
        if step.opcode in dis.hasname and (step.opname, step.argval) != (
            "LOAD_ATTR",
            "time",
        ):  # many rows have this field
            yield step.argval
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _names_in(each)


def _is_foreign(module: str | None) -> bool:
    """Whether a module belongs neither to this library nor to Python."""
    return (package := (module or "").partition(".")[0]) != "paxos" and package not in sys.stdlib_module_names
