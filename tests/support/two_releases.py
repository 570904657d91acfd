"""Two releases of a class ``M`` from one text, in which ``«old→new»`` marks the changes. They need no files and no cluster."""

import io
import itertools
import re
import sys
import types
from typing import Any

from lone_leader import LoneLeader
from paxos.typed.bookkeeping import applied_state, join_node
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.loading import extended_layout, load_alone
from paxos.typed.tables.names import names_of
from paxos.typed.tables.state_check import check_rows
from paxos.typed.tables.view import view_of

HEAD = """
import collections, copy, datetime, enum, functools, http, uuid, attrs, msgspec, paxos, pydantic
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import *
from typing_extensions import TypeAliasType
from paxos.recipes import Dict, Queue
"""
MUTABLE = [
    "@dataclass\nclass Order:",
    "@dataclass(slots=True)\nclass Order:",
    "@attrs.define\nclass Order:",
    "class Order(pydantic.BaseModel):",
    "class Order(msgspec.Struct):",
]
FROZEN = [
    "@dataclass(frozen=True)\nclass Order:",
    "@attrs.frozen(cache_hash=True)\nclass Order:",
    "class Order(pydantic.BaseModel, frozen=True):",
    "class Order(msgspec.Struct, frozen=True):",
    "class Order(NamedTuple):",
]
_NUMBERS = itertools.count()


def machine_text(classes: str, body: str) -> str:
    """Returns a release whose class has the method :func:`run`."""
    rest = "    from tests.support.two_releases import run\n    @paxos.command\n    def nothing(self) -> None: ...\n"
    return f"{classes}\nclass M(paxos.Replicated):\n    {body}\n{rest}"


def run(machine: Any, code: str) -> None:
    """Executes statements as a command. They see ``self``, and the classes of its release."""
    names = vars(sys.modules[type(machine).__module__]) | {"self": machine}
    TRANSACTIONS[id(machine)].run(machine, lambda: exec(code, names))


def module(text: str) -> dict[str, Any]:
    """Returns the globals of one release."""
    # Tests import this file under two names, and each copy has its own counter.
    name = next(each for each in map("release_{}".format, _NUMBERS) if each not in sys.modules)
    sys.modules[name] = types.ModuleType(name)
    exec(HEAD + text, vars(sys.modules[name]))
    return vars(sys.modules[name])


def modules(text: str) -> list[dict[str, Any]]:
    """Returns the globals of both releases."""
    return [module(re.sub("«(.*?)→(.*?)»", side, text, flags=re.S)) for side in (r"\1", r"\2")]


def releases(text: str) -> list[Any]:
    return [each["M"] for each in modules(text)]


def moved(machine: Any, cls: Any) -> Any:
    """Returns a new object of ``cls`` with the state of ``machine``. The state passes a node that lacks its code."""
    root, new = cls.__new__(cls), cls.__new__(cls)
    machine.snapshot(before := io.BytesIO())
    join_node(root)
    root.restore(io.BytesIO(before.getvalue()))
    leader = LoneLeader(root)
    assert leader.lead(cls) == b"", "the next leader has nothing left to change"
    load_alone(new, leader.applied.pinned())
    assert new.digest() == root.digest()
    return new


def upgraded(machine: Any, cls: Any) -> Any:
    """Like :func:`moved`, but with the rules for a new release. A rollback needs none of them."""
    Changes(names_of(type(machine)), cls).check_release()
    state = applied_state(machine).pinned()
    layout = extended_layout(state, cls, "") or state.layout()
    list(check_rows(AppliedState(state.laid_out(layout)), cls))
    return moved(machine, cls)


def reads_rows(machine: Any, cls: Any) -> bool:
    """Whether a class would have to check the values of this state."""
    return bool(view_of(cls, applied_state(machine).pinned().recorded).checks)
