"""This module is the :class:`paxos.group.system.extension.Extension` through which the kernel reaches typed classes."""

from __future__ import annotations

import decimal
from collections.abc import Callable, Mapping

from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import StateMachine, unwrapped
from paxos.typed._call_context import CallContexts
from paxos.typed._call_limit import CallClock
from paxos.typed.releases.schema import class_of as class_of
from paxos.typed.replicated import limit_calls, use_contexts
from paxos.typed.write_sets._write_set_applier import WriteSetApplier
from paxos.typed.write_sets.write_set_maker import WriteSetMaker
from paxos.typed.write_sets.write_set_sender import WriteSetSender


def new_state(machines: Mapping[int, StateMachine], system: SystemMachine) -> WriteSetApplier:
    return WriteSetApplier(machines, system)


def new_call_clock(later: Callable[[float, Callable[[], object]], object] | None) -> CallClock:
    return CallClock(later)


def new_leader(
    group: GroupRuntime, salt: bytes, call_clock: CallClock, decimal_context: decimal.Context
) -> WriteSetMaker:
    proposals = group.proposals
    for machine in proposals.machines.values():
        limit_calls(unwrapped(machine), call_clock)
        use_contexts(unwrapped(machine), CallContexts(decimal_context, group.node_id))
    sender = WriteSetSender(group.engine, proposals, group.node_id)
    return WriteSetMaker(group, sender, proposals.unique().encode() + salt)
