"""This module is the :class:`paxos.node.cluster.extension.Extension` through which the kernel reaches typed classes."""

import decimal
from collections.abc import Callable

from paxos.group.applying.applier import Applier
from paxos.group.calls._run_queue import RunQueue
from paxos.group.calls.proposals import Proposals
from paxos.machine.context import QueryContext, attach
from paxos.native.engine._node_engine import GroupEngine
from paxos.node.cluster.extension import GroupHost
from paxos.typed._call_context import CallContexts
from paxos.typed._call_limit import CallClock
from paxos.typed.bookkeeping import limit_calls, use_contexts
from paxos.typed.releases.schema import schema_of as schema_of
from paxos.typed.tables.pins import pins_of
from paxos.typed.watches import QueryTracker as QueryTracker
from paxos.typed.write_sets.write_set_maker import WriteSetMaker
from paxos.typed.write_sets.write_set_replication import WriteSetReplication
from paxos.typed.write_sets.write_set_sender import WriteSetSender

replication_class = WriteSetReplication


def new_call_clock(later: Callable[[float, Callable[[], object]], object] | None) -> CallClock:
    return CallClock(later)


def new_leader_work(
    host: GroupHost,
    engine: GroupEngine,
    applier: Applier,
    proposals: Proposals,
    salt: bytes,
    call_clock: CallClock,
    decimal_context: decimal.Context,
    run_queue: RunQueue,
) -> WriteSetMaker:
    sender, unique = WriteSetSender(engine, proposals, host.node_id), proposals.unique().encode() + salt
    maker = WriteSetMaker(host, engine, applier, sender, run_queue, unique)
    queries = QueryContext(host.agreed.context, maker.present_times, unique)
    for machine in host.agreed.machines.values():
        attach(machine, queries)
        pins_of(machine).watch_with(host.tasks)
        limit_calls(machine, call_clock)
        use_contexts(machine, CallContexts(decimal_context, host.node_id), maker.report)
    return maker
