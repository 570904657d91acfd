"""The classes whose queries a client runs itself. They must be the very classes of its node.

The node describes a group, and the client looks for the same classes among those that it has imported. It imports none.
"""

import decimal
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from paxos.errors import ConfigError
from paxos.logger import NODE_ID
from paxos.machine.build import hash_of_sources, of_user
from paxos.machine.calls import calls_of
from paxos.machine.choice import Choice
from paxos.machine.statemachine import StateMachine
from paxos.node.release import __version__
from paxos.typed._call_context import CallContexts
from paxos.typed.bookkeeping import bookkeeping_of
from paxos.typed.codec.caching import cached
from paxos.typed.codec.classes import type_name
from paxos.typed.declarations import rules_of, subclasses
from paxos.typed.local_modules import modules_of_node
from paxos.typed.releases.schema import Schema
from paxos.typed.replicated import Replicated
from paxos.typed.table_calls import add_table_calls


@cached
def _sources_of(cls: type) -> str | None:
    return hash_of_sources([cls]) if any(map(of_user, cls.__mro__)) else ""


def read_sources() -> None:
    """Call this at the start of a node. Later, a deployment for its workers may have replaced the files."""
    modules_of_node()
    for cls in subclasses(Replicated):
        _sources_of(cls)


@cached
def fingerprint(cls: type) -> str | None:
    """Names the code of a class. None: it is unknown."""
    sources = _sources_of(cls)
    return None if sources is None else f"{__version__} {sys.version_info[:2]} {sources} {Schema({0: cls}).checksum}"


@cached
def local_queries(cls: type[Replicated]) -> frozenset[str]:
    """Returns the names of the queries that may run in a client."""
    if cls.read_batch is not Replicated.read_batch:  # all queries pass through this hook of the user
        return frozenset()
    add_table_calls(cls)
    queries = rules_of(cls).queries
    methods = [*queries.methods.values(), *queries.built_in.values()]
    # The other queries of a recipe may call one that the user has replaced.
    has_replaced = any(each.is_of_recipe and not each.is_local for each in methods)
    return frozenset(each.name for each in methods if each.is_local and not (has_replaced and each.is_of_recipe))


class GroupDescription(msgspec.Struct, frozen=True):
    """The typed state machines of a group at one node."""

    cluster_token: str
    group_id: int
    build: str | None
    """The option of the node."""
    classes: dict[int, tuple[str, str | None]]
    """The name and the fingerprint of each class, by the id of its state machine."""
    chosen: dict[str, int]
    """The state machine for a call without ``machine``, by the name of its class."""
    node_id: int
    decimals: dict[str, Any]
    """The arguments of the decimal context. Signals are given by name."""
    modules: dict[str, str | None]

    def own_classes(self) -> dict[int, type[Replicated]]:
        """Returns the classes that this process shares with the node, by the id of their state machine."""
        found: dict[int, type[Replicated]] = {}
        if self.build in (None, os.environ.get("PAXOS_BUILD")):
            for id_, (name, code) in self.classes.items():
                for cls in subclasses(Replicated):
                    with suppress(TypeError):  # another class of this name has a mistake
                        if code is not None and type_name(cls) == name and fingerprint(cls) == code:
                            found[id_] = cls
        return found

    def contexts(self) -> CallContexts:
        """Returns contexts like those in which the node runs its calls."""
        signals: dict[str, Any] = {
            part: [getattr(decimal, name) for name in self.decimals[part]] for part in ("traps", "flags")
        }
        return CallContexts(decimal.Context(**self.decimals | signals), self.node_id)


def describe(cluster_token: str, group_id: int, machines: Mapping[int, StateMachine], build: str | None) -> bytes:
    """Returns the encoded :class:`GroupDescription` of a group that has a typed state machine."""
    owners = {id_: owner for id_, each in machines.items() if (owner := each.commands_of) is not None}
    choice, chosen = Choice(machines), {}
    for name in {name for owner in owners.values() for name in calls_of(owner).accepted_names}:
        with suppress(ConfigError):  # several state machines take its calls
            chosen[name] = choice.of_client([name], True, None)
    context = bookkeeping_of(machines[min(owners)]).transaction.contexts.new()
    numbers = context.run(decimal.getcontext)
    decimals = {name: getattr(numbers, name) for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")}
    for part in "traps", "flags":
        decimals[part] = [signal.__name__ for signal, is_set in getattr(numbers, part).items() if is_set]
    classes = {id_: (type_name(owner), fingerprint(owner)) for id_, owner in owners.items()}
    return msgspec.json.encode(
        GroupDescription(cluster_token, group_id, build, classes, chosen, context[NODE_ID], decimals, modules_of_node())
    )
