"""The calls of clients. ``CALLS`` has a handler for each name, and the right that it needs.

A handler gets the call, its group, its completion, its timeout, and the words of its arguments. It completes ``reply``, now or
later, or it raises the error. :mod:`paxos.remote.rpc.rpcs` describes the calls that carry no values, and the modules
``repeated_writes``, ``backups`` and ``events`` beside this one describe theirs.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from paxos.errors import AccessDenied, ConfigError, NotAvailable, Overloaded, PaxosError, ValueTooLarge
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.tasks.completion import Completion, Then
from paxos.machine.calls import Permitted, has_built_in
from paxos.node.cluster.lookups import Reference
from paxos.remote.rpc.cluster_identity import node_tag
from paxos.remote.rpc.replies import VERSION, Outcomes, final, size_of
from paxos.remote.rpc.rights import ANY_USER, BACKUP, CREATE, EVERYBODY, READ, WRITE
from paxos.remote.rpc.rpcs import RPCS, Rpc
from paxos.remote.server import _dispatch, repeated_writes
from paxos.remote.server._dispatch import ServedCall, large_answers, machine_of
from paxos.remote.server.endpoint import ShareGate
from paxos.remote.server.rpc_handlers import serve_rpc

#: The argument ``shape`` of READ. ``read_many`` without a cursor sends b"0". A batch consists of separate calls of ``read``.
_ONE_QUERY, _BATCH_OF_READS, _MANY_WITH_CURSOR = b"1", b"2", b"3"


class Handler(NamedTuple):
    right: bytes
    run: Callable[..., None]


def _propose(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, machine: bytes, classes: bytes, value: bytes
) -> None:  # fmt: skip
    into = machine_of(group, machine, classes, (value,))
    group.proposals.check_commands((value,), into)
    group.proposals.submit(reply, value, timeout, into)


def _propose_many(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, machine: bytes, classes: bytes, *values: bytes
) -> None:  # fmt: skip
    if len(values) > MOST_VALUES:
        raise ValueTooLarge(f"a request may have {MOST_VALUES} values, but this one has {len(values)}: send several")
    into = machine_of(group, machine, classes, values)
    group.proposals.check_commands(values, into)
    group.proposals.submit_many(Then(reply, Outcomes.of_results), values, timeout, into)


def _add_answers(most: int, size: int, answers: Sequence[object]) -> int:
    """Adds the bytes of further answers of one read to ``size``. Raises ValueTooLarge above ``most`` bytes."""
    size += size_of(list(answers))
    if size > most:
        raise large_answers(size)
    return size


def _read(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, machine: bytes, classes: bytes,
    consistency: bytes, staleness: bytes, shape: bytes, *queries: bytes,
) -> None:  # fmt: skip
    if call.header.after is not None:
        id_, instances = call.header.after
        if id_ > group.id:
            call.refer_to(Reference("", 0))  # or the refusal would bind a new handle to the old group
            raise NotAvailable("this node has not yet learned that the group was made again, so ask another one")
        if id_ == group.id and group.applier.visible_instances() < instances:
            # This shows all that the leader has shown, and it also ends if a client has forged the number.
            consistency, staleness = b"linearizable", b""
            timeout /= 2  # if this node is cut off or its disk hangs, the client still has time for another one
    into = machine_of(group, machine, classes, queries)
    if has_built_in(group.proposals.machines.get(into), queries):
        call.connection.authorize_built_in(BACKUP, group, classes)
        queries = tuple(map(Permitted, queries))
    if group.state.waits_for is not None and group.agreed.has_begun and group.applier.readable() < 0:
        raise group.state.explain(NotAvailable("this node answers no queries now, so ask another one"))
    if consistency == b"watch":
        _poll(call, group, reply, timeout, into, shape, *queries)
        return
    # If a batch's answers are too large, the client retries each call alone, and the retries wait for buffer space.
    most = _dispatch.REPLY_BYTES if shape == _BATCH_OF_READS else _dispatch.RESULT_BYTES
    done = reply
    if shape == _MANY_WITH_CURSOR:
        done = Then(reply, lambda answers: [final(answers), group.publisher.cursor().encode()])
    group.reads.submit(
        done, queries, shape == _ONE_QUERY, into, consistency.decode(), float(staleness) if staleness else None,
        timeout, call.connection.server.here and not group.applier.applying,
        partial(_add_answers, most) if len(queries) > 1 else None, shape != _BATCH_OF_READS,
    )  # fmt: skip


def _poll(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, machine: int, name: bytes, query: bytes
) -> None:
    """Serves the form of READ that waits for another answer. ``name`` is a number, a colon, and the digest of the last one."""
    client = call.connection
    # Waiting polls use up the budgets for calls in flight. Other calls need the second half.
    if client.outbox.asked > _dispatch.CALL_BYTES // 2 or client.account.share.short_of_bytes:
        raise Overloaded(
            f"this client waits for {len(client.polls):,} watches, and it or its user has reached the limit of this node. Watch "
            "fewer queries, or use several clients and nodes"
        )
    client.polls[name] = call
    known = name.partition(b":")[2]
    client.server.runtime.watches.poll(group, reply, machine, query, known, timeout, lambda: call.is_withdrawn)


def _events(call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, request: bytes) -> None:
    call.connection.channels.call(group, reply, request)


def _rpc(rpc: Rpc) -> Handler:
    """Returns the call for an entry of :mod:`paxos.remote.rpc.rpcs`."""

    def run(call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, arguments: bytes) -> None:
        client = call.connection
        if rpc.right == CREATE and not group.id and not client.user.operator:
            share = client.account.share
            client.server.spawn(client.server.new_groups.create(reply, share, timeout, **rpc.parse(arguments)))
            return
        if rpc.method == "locate" and isinstance(client.gate, ShareGate):
            raise AccessDenied("a shared socket does not lead to other sockets, which would give more rights")
        serve_rpc(rpc, client.user, client.server.calls.of(group), reply, timeout, arguments)

    return Handler(rpc.right, run)


def _backup(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, catch_up: bytes, *args: bytes
) -> None:
    if group is not call.connection.server.runtime.first:
        raise ConfigError("a backup has all groups, so the call must name none")

    async def send() -> None:
        try:
            reply.set_result(await call.connection.backup.run(args, float(catch_up)))
        except Exception as error:
            reply.set_exception(error)

    call.connection.server.spawn(send())


def _hello(call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, version: bytes) -> None:
    if int(version) != VERSION:  # a client of any version tries its next node after this error
        raise PaxosError(f"the client speaks version {int(version)}, and the node speaks version {VERSION}")
    if group.closed:
        raise group.state.gone()
    reply.set_result(call.connection.greet())


def _ping(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, asks: bytes = b"", number: bytes = b""
) -> None:
    """Serves the requests that concern only this connection, and need no right."""
    if asks in (b"WITHDRAW", b"UNWATCH"):
        waiting = call.connection.polls if asks == b"UNWATCH" else call.connection.signs.attempts
        if (attempt := waiting.get(number)) is not None:
            attempt.is_withdrawn = True
        reply.set_result(None)
    elif asks == b"LEADER":  # before the bootstrap, no other node has a leader either
        reply.set_result(int(group.leadership.now is not None or not group.engine.node.bootstrapped()))
    else:
        reply.set_result(node_tag(call.connection.identity().cluster_token, group.node_id) if asks else None)


def _auth(
    call: ServedCall, group: GroupRuntime, reply: Completion, timeout: float, name: bytes, password: bytes
) -> None:
    if not call.connection.authenticate(name, password):
        raise AccessDenied("the user name or the password is wrong, or the user is disabled")
    reply.set_result(None)


CALLS: Final[dict[bytes, Handler]] = {
    b"PING": Handler(EVERYBODY, _ping),
    b"AUTH": Handler(EVERYBODY, _auth),
    b"HELLO": Handler(ANY_USER, _hello),
    b"PROPOSE": Handler(WRITE, _propose),
    b"PROPOSEMANY": Handler(WRITE, _propose_many),
    b"LIMITS": Handler(WRITE, repeated_writes.limits),
    b"KEYED": Handler(WRITE, repeated_writes.begin_keyed),
    b"ABANDON": Handler(WRITE, repeated_writes.abandon),
    b"BATCH": Handler(WRITE, repeated_writes.begin_batch),
    b"READ": Handler(READ, _read),
    b"EVENTS": Handler(READ, _events),
    b"BACKUP": Handler(BACKUP, _backup),
    **{name.encode(): _rpc(rpc) for name, rpc in RPCS.items()},
}
