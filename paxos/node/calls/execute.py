"""Begins the exactly-once writes of this process: ``execute``, ``execute_many`` and ``abandon``.

Calls of ``execute`` that begin together share a batch, a ``Together``. Usually its first attempt succeeds, and the compiled
group/calls/_batches.pyx does all the work. So it does for a short list of ``execute_many``. Any other batch goes to the retry
loop; see :mod:`paxos.group.calls.retry`.

    execute --> CallCollector --> first attempt, compiled --> all results: done
                     |                  |
                Sender.send       Sender.resume
                     +------------------+--> NodeWrite
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from paxos.errors import ValueTooLarge
from paxos.group.calls._batches import FastSender, Together
from paxos.group.calls._caller import Ticket
from paxos.group.calls.deadlines import Deadlines
from paxos.group.calls.retry import OneCall
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer
from paxos.group.system.caller_table import MARGIN_NS, MAX_EXPIRY_NS, MOST_BYTES, MOST_VALUES
from paxos.group.system.records import Calls, KeyedCalls
from paxos.group.tasks.completion import Completion, Then, Uncancellable, in_batches, nanoseconds
from paxos.group.tasks.runner import Future, run_call
from paxos.machine.calls import Outcome, required_key
from paxos.native.engine._receiver import raw_size
from paxos.node.calls.attempts import CallExpiry, NodeWrite, keyed_chunk
from paxos.node.node_runtime import NodeRuntime

#: The bytes that the record adds to a batch without keys, and to a single value with a key.
HEAD_BYTES: Final = Calls.LAYOUT.size
KEYED_HEAD_BYTES: Final = KeyedCalls.LAYOUT.size + KeyedCalls.CALL_BYTES
_ANY_HEAD_BYTES: Final = 128  # an upper bound for the record of any batch, without its keys


def checked(group: GroupRuntime, values: Sequence[bytes], machine: int, head: int = HEAD_BYTES) -> list[bytes]:
    """Returns the values to propose, after ``validate``. Raises an error if the node refuses one of them."""
    if (refusal := group.state.refusal(machine)) is not None:
        raise refusal
    values = list(values)
    if raw_size(values) < 0:  # not all values are plain bytes
        values = [value if type(value) is bytes else memoryview(value).tobytes() for value in values]
    size = max(map(len, values), default=0)
    limit = group.proposals.max_value - head
    if size > limit:
        raise ValueTooLarge(
            f"value of {size} bytes is above the limit of {limit} (option max_value, less {head} bytes for the call)"
        )
    return list(group.proposals.validate(values, machine, head))


def limits(group: GroupRuntime) -> tuple[int, int]:
    """Returns the maximum size in bytes and the maximum number of values of a batch."""
    size, count = group.proposals.chunk_limits
    return min(size - HEAD_BYTES - 4, MOST_BYTES), max(min(count - 1, MOST_VALUES), 1)


def client_limits(group: GroupRuntime) -> tuple[int, int]:
    """Like :func:`limits`, for the batches of a client. They may have keys."""
    size, count = group.proposals.chunk_limits
    keys = (group.proposals.max_value - _ANY_HEAD_BYTES) // KeyedCalls.CALL_BYTES  # the record is a value, too
    return max(min(size - _ANY_HEAD_BYTES, MOST_BYTES), 0), max(min(count - 1, MOST_VALUES, keys), 1)


class Sender(FastSender):
    """Sends the batches of ``execute`` in one group, those with keys or those without. The base class describes the methods."""

    __slots__ = ("client_limits", "group", "keyed_chunk", "node", "watcher")

    def __init__(self, node: NodeRuntime, group: GroupRuntime, has_keys: bool) -> None:
        self.node, self.group, self.client_limits = node, group, client_limits(group)
        self.keyed_chunk = partial(keyed_chunk, group)
        proposals, (size, count) = group.proposals, limits(group)
        self.watcher = Deadlines(lambda: group.engine.now() / 1e9, proposals.background.later)
        sizes = size, count, proposals.max_value - HEAD_BYTES, 0
        if has_keys:  # the record is a value, too
            count = min(count, (proposals.max_value - KeyedCalls.LAYOUT.size) // KeyedCalls.CALL_BYTES)
            sizes = size, count, proposals.max_value - KEYED_HEAD_BYTES, KeyedCalls.CALL_BYTES
        owners = {id_: each.commands_of for id_, each in proposals.machines.items() if not proposals.validates(id_)}
        super().__init__(group, node.cluster.versions.timestamps.bounds, owners, sizes, MARGIN_NS, MAX_EXPIRY_NS)

    def send(self, batch: Together) -> None:
        write = NodeWrite(self.node, self.group, self.watcher, batch, batch.machine)
        if write.is_mixed:  # the batch may have to wait, and each call should then be refused in time
            write.divide_by_deadline()
        else:
            write.start()

    def resume(
        self, batch: Together, ticket: Ticket, lifetime_start: int, expiry: int, proposed_at: int
    ) -> Future[Answer]:
        calls = OneCall(batch.completions[0], batch.deadlines[0], batch.values) if batch.is_list else batch
        write, first = NodeWrite(self.node, self.group, self.watcher, calls, batch.machine), Future[Answer]()
        write.adopt(
            write.results_of(write.noted(first, proposed_at), batch.keys), ticket, CallExpiry(lifetime_start, expiry)
        )
        if isinstance(calls, OneCall):
            self.send_list(calls, batch.machine, begun=write)
            return first
        write.start()
        return first

    def send_list(
        self, call: OneCall, machine: int, lifetime: Callable[[], int] | None = None, begun: NodeWrite | None = None
    ) -> None:
        """Sends the values of ``execute_many`` in batches. ``begun`` has made the first attempt of all of them."""
        (completion,), (until,), group = call.completions, call.deadlines, self.group

        def send(batch: list[bytes], is_rest: bool) -> Awaitable[list[object]]:
            if begun is not None and not is_rest:
                return begun.results()
            part = OneCall(completion, until, batch)
            return NodeWrite(
                self.node, group, self.watcher, part, machine, is_rest=is_rest, lifetime=lifetime
            ).results()

        run_call(in_batches(call.values, *limits(group), send), Uncancellable(completion))


def sender_of(node: NodeRuntime, group: GroupRuntime, has_keys: bool = False) -> Any:
    """Returns the :class:`Sender` of a group. Raises the error of a group that takes no calls."""
    collector = group.proposals.keyed if has_keys else group.proposals.collector
    if (sender := collector.sender) is None:
        if (refusal := group.state.refusal(None)) is not None:
            raise refusal  # a closed group must not get a sender, which refers to it
        sender = collector.sender = Sender(node, group, has_keys)
    return sender


def execute(
    node: NodeRuntime,
    group: GroupRuntime,
    completion: Completion,
    value: bytes,
    form: Callable[[Any], object] | None,
    key: object,
    timeout: float,
    machine: int,
) -> None:
    """The slow path: begins a call that its ``CallCollector`` has declined. ``form`` converts the result for the caller."""
    seconds = nanoseconds(timeout) / 1e9  # a wrong timeout must fail here, and not when the batch is sent
    collector, head, request = group.proposals.collector, HEAD_BYTES, None
    if key is not None:
        # `validate` may replace the value, so the request keeps the original value, which is the same in every retry.
        value = value if type(value) is bytes else memoryview(value).tobytes()
        collector, head, request = group.proposals.keyed, KEYED_HEAD_BYTES, (required_key(key), value)
    (value,) = checked(group, (value,), machine, head)
    collector.add_checked(sender_of(node, group, key is not None), completion, value, form, request, seconds, machine)


def execute_many(
    node: NodeRuntime,
    group: GroupRuntime,
    completion: Completion,
    values: Sequence[bytes],
    timeout: float,
    machine: int,
    lifetime: Callable[[], int] | None = None,
) -> None:
    """Begins a call of ``execute_many``. For ``lifetime``, see :class:`NodeWrite`."""
    length = nanoseconds(timeout)
    until, values = (group.engine.now() + length) / 1e9, checked(group, values, machine)
    sender = sender_of(node, group)
    if lifetime is not None or not sender.attempt_list(completion, values, length / 1e9, machine):
        sender.send_list(OneCall(completion, until, values), machine, lifetime)


def abandon(node: NodeRuntime, group: GroupRuntime, completion: Completion, key: bytes, timeout: float) -> None:
    """Begins a call of ``abandon``."""
    call = OneCall(completion, (group.engine.now() + nanoseconds(timeout)) / 1e9, [], [key])
    write = NodeWrite(node, group, sender_of(node, group).watcher, call, 0, is_ordered=False)
    run_call(write.repeat(partial(write.abandon, key)), Then(completion, Outcome))
