"""Compares the fast path of the service with the general path. Tests and the fuzzer call these functions."""

from collections.abc import Iterator, Sequence
from types import SimpleNamespace

from paxos.kv import KvStateMachine, machine, resp_replies
from paxos.kv._fast_path import apply_sets, fast_path_commands, fast_path_replies, read_gets
from paxos.kv.access import RedisGate
from paxos.kv.client_state import Session
from paxos.kv.command_table import dispatch
from paxos.kv.machine import UnsupportedValue
from paxos.kv.values import OP_GET, READ_ONLY, encode_key
from paxos.remote.server._resp_parser import RequestReader

SESSION = Session(SimpleNamespace(gate=RedisGate(), node=None), 1, "")


def compare_commands(data: bytes) -> bool:
    """Returns whether the fast path takes these bytes of a client."""
    found = fast_path_commands(data, SESSION.user.unchecked, 100, len(data))
    if found is not None:
        reader = RequestReader(len(data))
        reader.feed(data)
        commands = [dispatch(SESSION, words) for words in reader.commands(100)]
        assert not reader.held
        assert found == (commands, sum(map(len, commands)), *{one[1] not in READ_ONLY for one in commands})
    return found is not None


def compare_replies(outcomes: Sequence[object], protocol: int) -> bool:
    """Returns whether the fast path takes these replies."""
    out = bytearray()
    for reply in outcomes:
        resp_replies.encode(reply, protocol, out)
    found = fast_path_replies(outcomes, protocol, len(out))
    assert found in (None, out)
    assert not fast_path_replies(outcomes, protocol, len(out) - 1)
    return found is not None


def _apply_none(
    commands: Iterator[bytes], results: object, data: object, ends: object, used: int, *_: object
) -> object:
    return next(commands, None), used


def _applied(values: Sequence[bytes]) -> object:
    one = KvStateMachine()
    try:
        results = one.apply_batch(0, values)
    except UnsupportedValue as error:
        results = str(error)
    for key in [*one._data, b"missing"]:
        query = encode_key(OP_GET, key)
        fast = read_gets([query], one._data, one._deadlines)
        assert fast is None or (key not in one._deadlines and fast == [one._get(query)])
    return results, one._state, one._used, list(one._data), one._by_position.page(0, len(one))


def compare_machines(values: Sequence[bytes]) -> None:
    """The fast path and the general path must get the same state from the same log."""
    machine.apply_sets = _apply_none
    try:
        general = _applied(values)
    finally:
        machine.apply_sets = apply_sets
    assert _applied(values) == general
