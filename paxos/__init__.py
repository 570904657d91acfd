"""A library that replicates the state of your service over several machines, with Multi-Paxos.

>>> import paxos, tempfile
>>> class Seats(paxos.Replicated):
...     owners: paxos.Table[str, str]
...
...     @paxos.command
...     def book(self, seat: str, name: str) -> str:
...         return self.owners.setdefault(seat, name)
>>> options = {"node_id": 1, "cluster": {1: "127.0.0.1:27019"}, "state_machine": Seats}
>>> with tempfile.TemporaryDirectory() as data, paxos.SyncNode.open(data, **options) as node:
...     node.execute(Seats.book("12A", "Ada"))  # returns after a majority of the nodes has the write on disk
'Ada'

This cluster has one node. ``paxos help tutorial`` goes on to three. For a name below, try ``help(paxos.Node)``::

    your state           Replicated, command, query, around, Table, Index, Expiry, Context; for a new release: stored_as, retired,
                         backfill, filled
    a state of bytes     StateMachine, SnapshotWriter, SnapshotReader
    run a node           Node, Options, Access, Tuning, init
    other processes      connect, connect_sync, Client
    write and read       Group (each node and each client is one), Command, Query, Consistency, Outcome, request
    rows and events      Tables, Row, PlannedChange, QueryWatch, Subscription, Event
    operate              Admin, NodeStatus, Alarm, Leader, Member, Members, GroupInfo, BackupInfo, UnusedData
    threads, no asyncio  SyncNode, SyncClient, SyncGroup, SyncTables, SyncQueryWatch, SyncSubscription, SyncAdmin
    errors               PaxosError; after a write: Refused, CommandFailed, Applied, OutcomeUnknown, PartialOutcome
    modules to import    paxos.recipes, paxos.sql, paxos.testing, paxos.metrics, paxos.offline
"""
# ruff: noqa: F403, F405

import atexit
import importlib
import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from paxos import metrics as metrics
    from paxos import sql as sql
    from paxos.alarm import Alarm
    from paxos.api.admin import Admin, SyncAdmin
    from paxos.api.client import Client, SyncClient, connect, connect_sync
    from paxos.api.events import Event, Subscription, SyncSubscription
    from paxos.api.group import Group, SyncGroup
    from paxos.api.node import Node
    from paxos.api.request import request
    from paxos.api.row import PlannedChange, Row
    from paxos.api.sync import SyncNode
    from paxos.api.tables import SyncTables, Tables
    from paxos.api.watches import QueryWatch, SyncQueryWatch
    from paxos.config import Access, Options, Tuning
    from paxos.errors import *
    from paxos.group.members.member_table import Member, Members
    from paxos.machine._calls import Query
    from paxos.machine.calls import Command, Outcome
    from paxos.machine.context import Context
    from paxos.machine.statemachine import Consistency, SnapshotReader, SnapshotWriter, StateMachine
    from paxos.node.bootstrap import init
    from paxos.node.release import __version__ as __version__
    from paxos.status import BackupInfo, GroupInfo, Leader, NodeStatus, UnusedData
    from paxos.typed.around import around
    from paxos.typed.codec.stored_names import retired, stored_as
    from paxos.typed.commands import command, query
    from paxos.typed.replicated import Replicated
    from paxos.typed.tables.index import Expiry, Index
    from paxos.typed.tables.recorded_backfills import backfill, filled
    from paxos.typed.tables.table import Table

_CORE = os.path.join(__path__[0], "_core")
if os.path.exists(_CORE + ".pyx") and not any(os.path.exists(_CORE + suffix) for suffix in EXTENSION_SUFFIXES):
    raise ImportError(
        f"the sources in {os.path.dirname(__path__[0])} are not built: run `make build` there. To import an installed "
        "paxos instead, run Python in another folder"
    )


def _switch_the_gil_on() -> None:
    """The compiled modules need the GIL. Free-threaded Python switches it on when it loads one of them."""
    import warnings

    with warnings.catch_warnings():
        # This warning advises PYTHON_GIL=0, and each command and each child process would print it.
        warnings.filterwarnings("ignore", "The global interpreter lock", RuntimeWarning)
        importlib.import_module(f"{__name__}.machine._command_timer")  # the smallest compiled module
    if not sys._is_gil_enabled():
        raise ImportError("paxos needs the GIL: start Python without PYTHON_GIL=0 and without -X gil=0")


if not sys._is_gil_enabled():
    _switch_the_gil_on()

__all__ = [
    "Access",
    "AccessDenied",
    "Admin",
    "Alarm",
    "Applied",
    "BackupInfo",
    "ChangeRefused",
    "Client",
    "Command",
    "CommandFailed",
    "ConfigError",
    "Consistency",
    "Context",
    "CorruptState",
    "DiskFull",
    "Diverged",
    "DuplicateKey",
    "Event",
    "EventsLost",
    "Expiry",
    "Fenced",
    "Group",
    "GroupInfo",
    "Index",
    "InvalidValue",
    "KeyReused",
    "Leader",
    "Member",
    "Members",
    "Node",
    "NodeClosed",
    "NodeStatus",
    "NotAvailable",
    "Options",
    "Outcome",
    "OutcomeUnknown",
    "Overloaded",
    "PartialOutcome",
    "PaxosError",
    "PlannedChange",
    "Query",
    "QueryWatch",
    "Refused",
    "Replicated",
    "ResultNotKept",
    "Row",
    "RowChanged",
    "SchemaDiffers",
    "SnapshotReader",
    "SnapshotWriter",
    "StateMachine",
    "StateMachineFailed",
    "StorageError",
    "Subscription",
    "SyncAdmin",
    "SyncClient",
    "SyncGroup",
    "SyncNode",
    "SyncQueryWatch",
    "SyncSubscription",
    "SyncTables",
    "Table",
    "Tables",
    "Tuning",
    "UnknownGroup",
    "UnknownVersion",
    "UnusedData",
    "VersionRefused",
    "around",
    "backfill",
    "command",
    "connect",
    "connect_sync",
    "filled",
    "init",
    "query",
    "request",
    "retired",
    "stored_as",
]

#: The modules that define the public names. The others are in paxos.errors. Each is loaded at its first use, for a fast import.
_MODULES = {
    "alarm": ("Alarm",),
    "api.admin": ("Admin", "SyncAdmin"),
    "api.client": ("Client", "SyncClient", "connect", "connect_sync"),
    "api.group": ("Group", "SyncGroup"),
    "api.node": ("Node",),
    "api.watches": ("QueryWatch", "SyncQueryWatch"),
    "api.events": ("Event", "Subscription", "SyncSubscription"),
    "api.sync": ("SyncNode",),
    "api.request": ("request",),
    "api.row": ("PlannedChange", "Row"),
    "api.tables": ("SyncTables", "Tables"),
    "config": ("Access", "Options", "Tuning"),
    "machine._calls": ("Query",),
    "machine.calls": ("Command", "Outcome"),
    "typed.around": ("around",),
    "typed.commands": ("command", "query"),
    "machine.context": ("Context",),
    "typed.codec.stored_names": ("retired", "stored_as"),
    "typed.replicated": ("Replicated",),
    "machine.statemachine": ("Consistency", "SnapshotReader", "SnapshotWriter", "StateMachine"),
    "typed.tables.index": ("Expiry", "Index"),
    "typed.tables.recorded_backfills": ("backfill", "filled"),
    "typed.tables.table": ("Table",),
    "group.members.member_table": ("Member", "Members"),
    "node.bootstrap": ("init",),
    "status": ("BackupInfo", "GroupInfo", "Leader", "NodeStatus", "UnusedData"),
}

if not TYPE_CHECKING:  # if a type checker saw this function, it would accept any misspelt name

    def __getattr__(name: str) -> object:
        if name in __all__:
            module = next((module for module, names in _MODULES.items() if name in names), "errors")
            found = globals()[name] = getattr(importlib.import_module(f"{__name__}.{module}"), name)
            return found
        if name == "__version__":
            return importlib.import_module(f"{__name__}.node.release").__version__
        if name in ("alarm", "config", "errors", "metrics", "sql", "status"):
            return importlib.import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


@atexit.register  # registered early, so that nodes are still open while the program's own exit handlers run
def _at_exit() -> None:
    if (sync := sys.modules.get("paxos.api.sync")) is not None:
        sync.close_at_exit()
