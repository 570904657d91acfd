"""The commands for operators. The port ``serve=`` and the port for Redis clients both run them from ``COMMANDS``.

The command line ``paxos`` sends these commands, and so can any Redis client::

    INFO
    BACKUP ...                              see paxos.server.backups
    BACKUP STATE name end                   begins an excerpt of a group; see paxos.calls.excerpt
    BACKUP LOG name first end
    PAXOS.CHECKPOINT [GROUP name]
    PAXOS.SKIP instance place checksum [GROUP name]
    PAXOS.UPGRADE [GROUP name]
    PAXOS.RESETTIME [GROUP name]
    PAXOS.DROP name [FORCE] [TIMEOUT seconds]
    PAXOS.STATUS [ALL]
    PAXOS.MEMBERS
    PAXOS.MEMBER ADD id HOST:PORT [OBSERVER] [TIMEOUT seconds]
    PAXOS.MEMBER REMOVE id [FORCE] [GIVEUP name]... [TIMEOUT seconds]
    PAXOS.MEMBER REPLACE old new HOST:PORT [TIMEOUT seconds]
    PAXOS.MEMBER PROMOTE id [TIMEOUT seconds]
    PAXOS.MEMBER MOVE id HOST:PORT [TIMEOUT seconds]
    PAXOS.MEMBER VOTERS name id,id,...|ALL [TIMEOUT seconds]

The name of the first group is empty. Each command but ``PAXOS.STATUS`` uses only the public methods of a node, and replies
when these methods have returned.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias
from weakref import WeakKeyDictionary

import msgspec

from paxos.config import MAX_MEMBERS
from paxos.errors import (
    CheckpointFailed,
    ConfigError,
    NodeClosed,
    NotAvailable,
    PaxosError,
    UnknownGroup,
    VersionRefused,
    group_title,
    kind_title,
    listed,
)
from paxos.logs import logger
from paxos.members.member_table import Members
from paxos.members.wait_reasons import waits_for
from paxos.node.overview import take_overview
from paxos.node.runtime import RUNTIMES, NodeRuntime
from paxos.rpc.replies import OPERATOR_TIMEOUT
from paxos.server.backups import BackupSender
from paxos.server.users import User
from paxos.status import GroupInfo, NodeStatus
from paxos.tasks._pending import Pending

__all__ = ["COMMANDS", "Operator", "PublicNode", "log_command", "status_fields"]

#: The default and the largest value of ``TIMEOUT``, in seconds.
_TIMEOUT: Final = 10.0
_LONGEST: Final = 86400.0
#: Number of groups that one command asks for a checkpoint at the same time. One slow group then delays no other group.
_AT_ONCE: Final = 4
#: Seconds between two checks whether the state machine of such a group hangs.
_HANG_CHECK: Final = 0.25
_ANY: Final = 1 << 30

Words: TypeAlias = Sequence[bytes]


class PublicGroup(Protocol):
    """The part of a :class:`paxos.Group` in this process that the commands use."""

    @property
    def admin(self) -> Any: ...
    def status(self) -> Pending[NodeStatus]: ...


class PublicNode(PublicGroup, Protocol):
    """The part of a :class:`paxos.Node` that the commands use."""

    def group(self, name: str) -> PublicGroup: ...
    def groups(self) -> Pending[list[GroupInfo]]: ...
    def members(self) -> Pending[Members]: ...
    async def drop_group(self, name: str, *, force: bool, timeout: float) -> None: ...
    def read_many(self, queries: Sequence[Any], *, timeout: float) -> Awaitable[object]: ...


class Operator:
    """Runs the commands of one connection. Use it in the event loop of this connection.

    ``make_map`` turns a list of names and values into the reply that the port sends for a map. ``runtime`` is that of
    the node. The port ``serve=`` gives it; for a public node, it is looked up.
    """

    def __init__(
        self, node: PublicNode, make_map: Callable[[list[tuple[Any, Any]]], object], runtime: NodeRuntime | None = None
    ) -> None:
        self.node = node
        self.runtime = runtime or RUNTIMES.get(node)
        self.backup = BackupSender(lambda partial, timeout: node.admin.open_backup(partial=partial, timeout=timeout))
        self._make_map = make_map

    async def run(self, words: Words, user: User, address: str) -> Any:
        """Runs a command, and returns its reply. The caller has checked the name, the number of words and the right."""
        command = COMMANDS[words[0].upper()]
        if command.admin and [word.upper() for word in words[:2]] != [b"BACKUP", b"NEXT"]:
            log_command(words, user, address)
        return self._reply(await command.run(self, words[1:]))

    def _reply(self, result: object) -> object:
        if isinstance(result, dict):
            return self._make_map([(name.encode(), self._reply(value)) for name, value in result.items()])
        if isinstance(result, list | tuple):
            return [self._reply(each) for each in result]
        return result.encode() if isinstance(result, str) else result

    def close(self) -> None:
        """Gives up an unfinished backup. Call this when the connection has ended."""
        self.backup.close()


def log_command(words: Words, user: User, address: str) -> None:
    """Logs who has asked for the command of an operator. ``repr`` keeps a client from forging further lines."""
    text = " ".join(map(_text, words[:16])) + (" ..." if len(words) > 16 else "")
    logger.info("the user %s at %s asks for %r", user.name.decode(), address, text)


# ---- arguments ----


def _text(word: bytes) -> str:
    return word[:300].decode("utf-8", "backslashreplace")


def _is_number(word: bytes) -> bool:
    return word.isdigit() and len(word) <= 20


def _id(word: bytes) -> int:
    if not _is_number(word):
        raise ConfigError(f"'{_text(word)}' is not a node id: node ids are numbers from 1 on")
    return int(word)


def _voters(word: bytes) -> list[int] | None:
    return None if word.upper() == b"ALL" else [_id(each) for each in word.split(b",", MAX_MEMBERS)]


def _seconds(word: bytes) -> float:
    try:
        seconds = float(word)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds <= _LONGEST:
        raise ConfigError(f"TIMEOUT '{_text(word)}': give seconds, up to {_LONGEST:g}")
    return seconds


def _wrong_arguments(command: str) -> ConfigError:
    return ConfigError(f"wrong number of arguments for '{command}' command")


def _timeout_option(command: str, words: Words) -> float:
    """Returns the seconds in ``TIMEOUT seconds``, or the default if there are no words."""
    if not words:
        return _TIMEOUT
    if len(words) != 2 or words[0].upper() != b"TIMEOUT":
        raise _wrong_arguments(command)
    return _seconds(words[1])


def _group_option(command: str, words: Words) -> str | None:
    """Returns the name in ``GROUP name``, or None if there are no words."""
    if not words:
        return None
    if len(words) != 2 or words[0].upper() != b"GROUP":
        raise _wrong_arguments(command)
    return _text(words[1])


# ---- groups ----


def _group(node: PublicNode, name: str) -> PublicGroup:
    return node.group(name) if name else node


# ---- INFO ----

#: The fields of :class:`paxos.NodeStatus` that ``INFO`` shows as they are, with the prefix ``paxos_``.
_SHOWN: Final = (
    "node_id", "role", "leader_id", "members_version", "member_role", "formed", "chosen", "applied", "commits",
    "log_writes", "log_bytes", "log_records", "log_mode", "log_segments", "first_instance", "checkpoint",
    "votes", "disk_full", "checksum", "elections", "reads", "read_rounds", "pending", "version", "format",
)  # fmt: skip


def status_fields(status: NodeStatus) -> dict[str, object]:
    """Returns the fields of the section ``paxos`` of ``INFO``, by name."""
    shown = {f"paxos_{name}": getattr(status, name) for name in _SHOWN}
    return {
        **{name: int(value) if isinstance(value, bool) else value for name, value in shown.items()},
        **({"paxos_groups": status.groups} if status.groups else {}),
        "paxos_held_back_by": ",".join(map(str, status.held_back_by)),
        "paxos_peers": ",".join(f"{peer}={'up' if up else 'down'}" for peer, up in sorted(status.peers.items())),
        "paxos_state_machine_error": " ".join((status.state_machine_error or "").split()),
        "paxos_checkpoint_error": " ".join((status.checkpoint_error or "").split()),
        "paxos_alarms": ",".join(f"{kind}={count}" for kind, count in sorted(status.alarms.items())),
    }


async def _info(operator: Operator, sections: Words) -> str:
    lines = [f"{name}:{value}" for name, value in status_fields(operator.node.status().result()).items()]
    return "\r\n".join(["# Paxos", *lines, ""])


# ---- PAXOS.STATUS ----

#: The overviews that are being made, by the event loop of the port and the word ALL.
_overviews: Final[WeakKeyDictionary[NodeRuntime, dict[tuple[object, bool], asyncio.Future[Any]]]] = WeakKeyDictionary()


async def _status(operator: Operator, words: Words) -> bytes:
    """Returns the overview of the cluster as JSON."""
    if words and words[0].upper() != b"ALL":
        raise _wrong_arguments("paxos.status")
    overview = None
    if (runtime := operator.runtime) is not None:
        # The event loop may be the applying thread, which must receive the answers of the other members meanwhile. Callers
        # share a thread, because it waits for a silent member, and the application needs the same few threads.
        loop, every, under_way = asyncio.get_running_loop(), bool(words), _overviews.setdefault(runtime, {})
        if (making := under_way.get((loop, every))) is None:
            making = loop.run_in_executor(None, partial(take_overview, runtime, every_group=every))
            if not making.done():  # on Python 3.15 it may be done at once, and the next caller needs a new one
                under_way[loop, every] = making
                making.add_done_callback(lambda _: under_way.pop((loop, every)))
        overview = await asyncio.shield(making)
    if overview is None:
        raise NodeClosed("the node has been closed")
    return msgspec.json.encode(overview)


# ---- BACKUP ----


async def _backup(operator: Operator, words: Words) -> object:
    if not words or (count := {b"STATE": 3, b"LOG": 4}.get(words[0].upper())) is None:
        return await operator.backup.run_with_progress(words)
    if len(words) != count or not all(map(_is_number, words[2:])):
        raise _wrong_arguments(f"backup|{_text(words[0].lower())}")
    first = int(words[2]) if count == 4 else None
    excerpt = operator.node.admin.open_backup().excerpt(_text(words[1]), first, int(words[-1]))
    return await operator.backup.run([b"BEGIN"], instead=excerpt)


# ---- PAXOS.CHECKPOINT ----


async def _checkpoint(operator: Operator, words: Words) -> dict[str, object]:
    """Makes a checkpoint of one group, or of all groups that run on this node.

    The reply has the groups with their old and new checkpoints, and the names of the groups that run on other nodes only.
    """
    node, name = operator.node, _group_option("paxos.checkpoint", words)
    if name is None and (groups := node.groups().result()):
        return await _checkpoint_all(node, groups)
    group = _group(node, name or "")
    try:
        return {"groups": [await _checkpoint_of(group, name or "")], "elsewhere": []}
    except PaxosError:
        raise
    except Exception as error:  # snapshot() of the state machine may raise any exception
        raise CheckpointFailed(f"no checkpoint of {group_title(name or '')} could be made: {error!r}") from error


async def _checkpoint_of(group: PublicGroup, name: str) -> dict[str, object]:
    before = group.status().result()
    # A new group has no state until its first leader has taken over. This is no failure.
    empty = name and not before.applied and before.state_machine_error is None
    return {"name": name, "before": before.checkpoint, "checkpoint": 0 if empty else await group.admin.checkpoint()}


async def _checkpoint_unless_hanging(group: PublicGroup, name: str) -> dict[str, object]:
    """Like :func:`_checkpoint_of`, but raises CheckpointFailed as soon as a method of the state machine hangs."""
    if not group.status().result().hangs:
        making = asyncio.ensure_future(_checkpoint_of(group, name))
        try:
            while not (making.done() or group.status().result().hangs):
                await asyncio.wait([making], timeout=_HANG_CHECK)
            if making.done():
                return making.result()
        finally:
            making.cancel()
    raise CheckpointFailed(
        "a method of its state machine has not returned within stuck_limit. If the method is only slow, --group waits for it"
    )


async def _checkpoint_all(node: PublicNode, groups: Sequence[GroupInfo]) -> dict[str, object]:
    """Tries all groups, also after a failure. Afterwards raises CheckpointFailed if a group has failed."""
    own = node.status().result().node_id
    names = ["", *(info.name for info in groups)]
    held = {"", *(info.name for info in groups if own in info.voters and own not in info.leaving)}
    made: dict[str, object] = {}
    failed: dict[str, str] = {}
    elsewhere: list[str] = []

    async def work_through(waiting: Iterator[str]) -> None:
        for name in waiting:
            try:
                made[name] = await _checkpoint_unless_hanging(_group(node, name), name)
            except NodeClosed:
                raise
            except UnknownGroup:  # the group was dropped meanwhile
                continue
            except Exception as error:  # snapshot() of the state machine may raise any exception
                if isinstance(error, NotAvailable) and name not in held:
                    elsewhere.append(name)
                else:
                    failed[name] = str(error) if isinstance(error, PaxosError) else repr(error)

    waiting = iter(names)
    await asyncio.gather(*(work_through(waiting) for _ in range(_AT_ONCE)))
    if failed:
        reasons = [f"{group_title(name)}: {failed[name]}" for name in names if name in failed]
        raise CheckpointFailed(
            f"{len(made)} of the {len(made) + len(failed)} groups on this node have a checkpoint of their present state. "
            f"The others have failed: {listed(reasons, '; ')}"
        )
    return {"groups": [made[name] for name in names if name in made], "elsewhere": elsewhere}


# ---- PAXOS.SKIP ----


async def _skip(operator: Operator, words: Words) -> dict[str, object]:
    """Skips a value. The reply names the group of this value."""
    instance, index, checksum, *rest = words
    if not (_is_number(instance) and _is_number(index)):
        raise ConfigError("value is not an integer or out of range")
    name = _group_option("paxos.skip", rest)
    node, numbers = operator.node, (int(instance), int(index), _text(checksum))
    try:
        await _group(node, name or "").admin.skip(*numbers, timeout=OPERATOR_TIMEOUT)
    except ConfigError:  # the group has neither failed at this value nor skipped it
        if name is not None or not (name := _failed_group(node)):
            raise
        await _group(node, name).admin.skip(*numbers, timeout=OPERATOR_TIMEOUT)
    return {"group": name or ""}


def _failed_group(node: PublicNode) -> str:
    """Returns the name of the group that ``PAXOS.SKIP`` means without the option ``GROUP``.

    The alarm of the first group advises a command without this option, so the first group comes first, also when that
    command is repeated. Two other groups may fail at values with the same numbers. A skipped value is lost, so this function
    does not choose between them.
    """
    if node.status().result().state_machine_error is not None:
        return ""
    failed = [info.name for info in node.groups().result() if _has_failed(node, info.name)]
    if len(failed) > 1:
        raise ConfigError(
            f"several groups have failed on this node: {listed([*map(repr, failed)])}. Nothing was skipped. Name "
            "the group of the value with --group, as the alarm apply-failed does"
        )
    return failed[0] if failed else ""


def _has_failed(node: PublicNode, name: str) -> bool:
    try:
        return node.group(name).status().result().state_machine_error is not None
    except (NotAvailable, UnknownGroup):  # the group does not run here, so it has failed at no value
        return False


# ---- PAXOS.UPGRADE ----


async def _upgrade(operator: Operator, words: Words) -> dict[str, object]:
    """Raises the versions of all kinds, or of the kind of one group. All groups of a kind share one version.

    The reply has the old and the new format, and the old and the new version of each of these kinds.
    """
    node, name = operator.node, _group_option("paxos.upgrade", words)
    # After this read, the node knows the present groups and versions, even if it has just started.
    with contextlib.suppress(ConfigError):  # the first group has no state machine with the id 0
        await node.read_many((), timeout=OPERATOR_TIMEOUT)
    kinds = {"": ""} | {info.name: info.kind for info in node.groups().result()}
    if name is not None and name not in kinds:
        node.group(name).status().result()  # raises UnknownGroup, with the possible reasons
    kind = None if name is None else kinds[name]
    before = node.status().result()
    try:
        await node.admin.upgrade(kind=kind, timeout=OPERATOR_TIMEOUT)
    except VersionRefused as error:
        raised = [
            f"{kind_title(each)} from version {_version(before, each)} to {version}"
            for each, version in _versions(node.status().result()).items()
            if version != _version(before, each)
        ]
        if raised:
            raise VersionRefused(f"{error}. Raised nevertheless: {', '.join(raised)}") from error
        raise
    after, counts = node.status().result(), Counter(kinds.values())
    rows = [
        {"kind": each, "groups": counts[each], "before": _version(before, each), "version": _version(after, each)}
        for each in (sorted({*counts, *_versions(after)}) if kind is None else [kind])
    ]
    return {"kinds": rows, "format_before": before.format, "format": after.format}


def _versions(status: NodeStatus) -> dict[str, int]:
    return {"": status.version, **status.kind_versions}


def _version(status: NodeStatus, kind: str) -> int:
    return _versions(status).get(kind, 1)


# ---- PAXOS.RESETTIME and PAXOS.DROP ----


async def _reset_time(operator: Operator, words: Words) -> dict[str, object]:
    """Sets the agreed time of one group back. The reply names this group."""
    name = _group_option("paxos.resettime", words) or ""
    await _group(operator.node, name).admin.reset_time(timeout=OPERATOR_TIMEOUT)
    return {"group": name}


async def _drop(operator: Operator, words: Words) -> dict[str, object]:
    """Drops a group. The reply names this group."""
    name, rest = _text(words[0]), words[1:]
    force = bool(rest) and rest[0].upper() == b"FORCE"
    timeout = _timeout_option("paxos.drop", rest[1:] if force else rest)
    await operator.node.drop_group(name, force=force, timeout=timeout)
    return {"group": name}


# ---- PAXOS.MEMBERS and PAXOS.MEMBER ----

#: The subcommands that change the members: the parsers of their arguments, and the name of their flag.
_CHANGES: Final[dict[str, tuple[list[Callable[[bytes], object]], str]]] = {
    "add": ([_id, _text], "observer"),
    "remove": ([_id], "force"),
    "replace": ([_id, _id, _text], ""),
    "promote": ([_id], ""),
    "move": ([_id, _text], ""),
    "voters": ([_text, _voters], ""),
}


async def _members(operator: Operator, words: Words) -> dict[str, object]:
    return _members_reply(operator.node, operator.node.members().result())


async def _change_members(operator: Operator, words: Words) -> dict[str, object]:
    method = _text(words[0].lower())
    if method not in _CHANGES:
        raise ConfigError(f"unknown subcommand '{_text(words[0])}'. Known subcommands: {', '.join(_CHANGES).upper()}")
    parsers, flag = _CHANGES[method]
    given, rest = words[1 : len(parsers) + 1], words[len(parsers) + 1 :]
    options: dict[str, object] = {}
    if flag and rest and rest[0].lower() == flag.encode():
        options[flag] = True
        rest = rest[1:]
    if method == "remove":
        pairs = itertools.takewhile(lambda pair: pair[0].upper() == b"GIVEUP", zip(rest[::2], rest[1::2], strict=False))
        if names := [_text(name) for _, name in pairs]:
            options["give_up"], rest = names, rest[2 * len(names) :]
    options["timeout"] = _timeout_option(f"paxos.member|{method}", rest)
    if len(given) < len(parsers):
        raise _wrong_arguments(f"paxos.member|{method}")
    arguments = [parse(word) for parse, word in zip(parsers, given, strict=True)]
    node = operator.node
    if method == "voters":
        await node.admin.set_voters(*arguments, **options)
        return _members_reply(node, node.members().result())
    return _members_reply(node, await getattr(node.admin, method)(*arguments, **options))


def _members_reply(node: PublicNode, members: Members) -> dict[str, object]:
    groups, status = node.groups().result(), node.status().result()
    rows = [
        {name: getattr(member, name) for name in ("node_id", "role", "address", "incarnation", "replaces")}
        for member in members.members
    ]
    reply: dict[str, object] = {"version": members.version, "pending": int(members.pending), "members": rows}
    if waiting := waits_for(members, groups, {status.node_id, *(peer for peer, up in status.peers.items() if up)}):
        reply["waiting"] = waiting
    return reply


# ---- the table ----


class Command(NamedTuple):
    """A command with ``least`` to ``most`` words, including its name. ``run`` gets the words after the name."""

    least: int
    most: int
    run: Callable[[Operator, Words], Awaitable[object]]
    admin: bool = True
    """Whether the command changes the cluster or copies its data. It is then in the ACL category ``admin``."""

    @property
    def categories(self) -> str:
        """The ACL categories of the command."""
        return "admin slow dangerous" if self.admin else "slow dangerous"


COMMANDS: Final = {
    b"BACKUP": Command(1, _ANY, _backup),
    b"INFO": Command(1, _ANY, _info, admin=False),
    b"PAXOS.CHECKPOINT": Command(1, 3, _checkpoint),
    b"PAXOS.DROP": Command(2, 5, _drop),
    b"PAXOS.MEMBER": Command(2, _ANY, _change_members),
    b"PAXOS.MEMBERS": Command(1, 1, _members, admin=False),
    b"PAXOS.RESETTIME": Command(1, 3, _reset_time),
    b"PAXOS.SKIP": Command(4, 6, _skip),
    b"PAXOS.STATUS": Command(1, 2, _status, admin=False),
    b"PAXOS.UPGRADE": Command(1, 3, _upgrade),
}
