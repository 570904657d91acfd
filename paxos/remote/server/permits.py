"""Decides which groups a user may reach, and which data it may see in statuses and errors (rule 65)."""

import dataclasses
from typing import Any, Final

import msgspec

from paxos.errors import (
    CheckpointFailed,
    ConfigError,
    InvalidValue,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    group_title,
)
from paxos.remote.rpc.rights import READ
from paxos.remote.rpc.rpcs import RPCS, Scope
from paxos.remote.server.users import User
from paxos.status import NodeStatus

_HIDDEN: Final = "the text may quote data that this user has no right to read: see the log of the node"
#: Any user may make these calls about the node. After `shown_to`, their results have no data and name no foreign group.
_SHARED: Final = frozenset(
    {"HELLO", "READY", "STATUS", "LEADER", "NEXTLEADER", "MEMBERS", "NEXTMEMBERS", "GROUPS", "NEXTGROUPS", "CATCHUP"}
) | {"LOCALREADS"}
#: As in the ACLs of Redis, the right ``~pattern`` admits a user to the groups whose names match. ``~*`` admits to all.
#: These calls concern only the group in their argument ``name``. Any other call about the whole node needs the right ``~*``.
_BY_ARGUMENT: Final = frozenset({"CREATEGROUP", "FINDGROUP", "DROPGROUP", "SETVOTERS", "LOCATE"})


def lacking_group(user: User, call: str, group: str, arguments: dict[str, Any]) -> str | None:
    """Returns the right that a user without ``~*`` lacks for a call, or None. Checks only names, so it reveals no group."""
    if not group:
        if call in _SHARED:
            return None
        if call in _BY_ARGUMENT and arguments.get("name"):
            group = arguments["name"]
        elif call == "BACKUP" or (call in RPCS and RPCS[call].scope is Scope.NODE):
            return "the right ~*"
    return None if user.reaches(group) else f"a pattern (~) for {group_title(group[:300])}"


def shown_to(user: User, method: str, group: str, result: Any) -> Any:
    """Returns the part of the result of an RPC that a user may see."""
    if method == "groups":
        return [info for info in result if user.reaches(info.name)]
    if method == "status" and not (READ in user.commands and user.reaches(group)):
        return status_without_data(result)
    if method == "overview" and not user.reads_all:
        alarms = [msgspec.structs.replace(alarm, text=_HIDDEN) for alarm in result.alarms]
        return msgspec.structs.replace(result.without_keys(), alarms=alarms)
    return result


def status_without_data(status: NodeStatus) -> NodeStatus:
    """Returns a status that says whether the state machine has raised an exception, but does not quote it."""
    failed, unsaved = status.state_machine_error and _HIDDEN, status.checkpoint_error and _HIDDEN
    return dataclasses.replace(status, state_machine_error=failed, checkpoint_error=unsaved)


def error_without_data(error: BaseException) -> BaseException:
    """Returns an equivalent error that quotes no exception of a state machine. The exception may come from another group."""
    if not isinstance(error, PaxosError | TypeError):
        return hidden(PaxosError, error)
    if isinstance(error, InvalidValue | TypeError) or type(error) is ConfigError:  # these quote only the call itself
        return error
    cause = error if isinstance(error, CheckpointFailed) else error.__cause__
    while isinstance(cause, NotAvailable | OutcomeUnknown):
        cause = cause.__cause__
    return error if cause is None else hidden(type(error), cause)


def hidden(error_type: type[PaxosError], cause: BaseException) -> PaxosError:
    """Returns an error that names only the class of its cause."""
    return error_type(f"the call has failed because of {type(cause).__name__}; {_HIDDEN}")
