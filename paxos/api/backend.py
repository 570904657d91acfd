"""The protocols of the backends. The public classes use them for a node in this process, and for one in another process.

:mod:`paxos.node.calls.local` and :mod:`paxos.remote.client.remote` implement these protocols. Each method begins a call, and
never waits, unless ``done`` is that of a thread which would wait next. ``done`` later gets the result or the error. A method
may also raise an error that is certain at once. The meaning of a method is that of the public method with its name. Timeouts
are in seconds.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Protocol

from paxos.group.events.feeds import Feed
from paxos.group.members.member_table import Members, MembershipChange
from paxos.group.tasks.callbacks import NextChange
from paxos.group.tasks.completion import Completion
from paxos.machine.commands import Command
from paxos.status import Leader


class GroupCalls(Protocol):
    """The calls of one group."""

    in_process: ClassVar[bool]

    def refuse_own_thread(self) -> None:
        """Raises RuntimeError on a thread that must not wait, because it ends the calls."""

    def execute(
        self,
        done: Completion,
        value: bytes | Command[Any],
        key: str | bytes | None,
        timeout: float,
        machine: int | None,
    ) -> None: ...
    def execute_many(
        self, done: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int | None
    ) -> None: ...
    def abandon(self, done: Completion, key: str | bytes, timeout: float) -> None: ...
    def propose(self, done: Completion, value: bytes | Command[Any], timeout: float, machine: int | None) -> None: ...
    def propose_many(
        self, done: Completion, values: Sequence[bytes | Command[Any]], timeout: float, machine: int | None
    ) -> None: ...
    def read(
        self,
        done: Completion,
        queries: Sequence[Any],
        single: bool,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        machine: int | None,
        with_cursor: bool,
    ) -> None:
        """With ``single``, the result is the answer to the only query. Otherwise it is a list."""

    def subscribe(self, done: Completion, feed: Feed) -> None:
        """Attaches a feed to its source. The feed gets the later errors."""

    def wait_ready(self, done: Completion, timeout: float | None) -> None: ...
    def status(self, done: Completion, timeout: float) -> None: ...
    def leader(self, done: Completion, timeout: float) -> None: ...
    def on_leader_change(self, call: Callable[[Leader | None], object]) -> Callable[[], None]: ...
    def leaders(self) -> NextChange: ...

    # -- the calls of `admin`

    def checkpoint(self, done: Completion) -> None: ...
    def skip(self, done: Completion, instance: int, index: int, checksum: str, timeout: float) -> None: ...
    def transfer(self, done: Completion, node_id: int, timeout: float) -> None: ...
    def set_lease(self, done: Completion, seconds: float, timeout: float) -> None: ...
    def set_event_limit(self, done: Completion, size: int, timeout: float) -> None: ...
    def set_quota(self, done: Completion, size: int, timeout: float) -> None: ...
    def set_key_limit(self, done: Completion, keys: int, timeout: float) -> None: ...
    def set_key_lifetime(self, done: Completion, seconds: float, timeout: float) -> None: ...
    def resume(self, done: Completion, timeout: float) -> None: ...
    def reset_time(self, done: Completion, timeout: float) -> None: ...


class NodeCalls(GroupCalls, Protocol):
    """The calls of the first group, and those that concern the whole node or cluster."""

    def named(self, name: str) -> GroupCalls:
        """Returns the calls for ``group(name)``."""

    def create_group(
        self, done: Completion, name: str, kind: str, voters: Sequence[int] | None, timeout: float
    ) -> None:
        """The result is the :class:`GroupCalls` of the group."""

    def groups(self, done: Completion, timeout: float) -> None: ...
    def drop_group(self, done: Completion, name: str, force: bool, timeout: float) -> None: ...
    def members(self, done: Completion, timeout: float) -> None: ...

    # -- the calls of `admin`

    def on_members_change(self, call: Callable[[Members], object]) -> Callable[[], None]: ...
    def memberships(self) -> NextChange: ...
    def group_changes(self) -> NextChange: ...
    def change_members(self, done: Completion, change: MembershipChange, timeout: float) -> None: ...
    def set_voters(self, done: Completion, name: str, voters: Sequence[int] | None, timeout: float) -> None: ...
    def upgrade(self, done: Completion, kind: str | None, timeout: float) -> None: ...
    def rollback(self, done: Completion, drop: list[str], timeout: float) -> None: ...
    def transfer_all(self, done: Completion, node_id: int, timeout: float) -> None: ...
    def open_backup(self, partial: bool, timeout: float) -> io.RawIOBase: ...
