"""The state machine of the key-value service, and the values that it applies."""

import random
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kv_fakes import FakeNode
from paxos.kv import KvServer, KvStateMachine
from paxos.kv import values as v
from paxos.kv.client_state import Session
from paxos.kv.command_table import dispatch
from paxos.kv.elements import Elements
from paxos.kv.machine import MALFORMED, WRONGTYPE, UnsupportedValue, parse_int64
from paxos.kv.resp_replies import OK, ErrorReply, Local, Part
from paxos.recipes import Outbox


def plain(reply: object) -> object:
    """A reply with copies in place of the parts of strings and lists that it refers to."""
    if isinstance(reply, Part):
        return bytes(reply.whole[reply.start : reply.stop])
    return [plain(item) for item in reply] if isinstance(reply, list | Elements) else reply


class Shell:
    """Applies commands as a client would type them, one instance each."""

    def __init__(self) -> None:
        self.machine = KvStateMachine()
        self.session = Session(KvServer(FakeNode()), 1, "test:1")

    def __call__(self, *words: bytes | int) -> object:
        entry = dispatch(self.session, [word if isinstance(word, bytes) else b"%d" % word for word in words])
        if isinstance(entry, Local):
            return entry.reply
        assert isinstance(entry, bytes)
        if entry[1] in v.READ_ONLY:
            return plain(self.machine.read(entry))
        return plain(self.machine.apply(self.machine.applied + 1, entry))


@pytest.fixture
def run() -> Shell:
    return Shell()


def test_a_value_may_be_empty(run: Shell) -> None:
    assert run(b"SET", b"k", b"") == OK
    assert run(b"GET", b"k") == b""


def test_append_does_not_change_earlier_replies(run: Shell) -> None:
    assert run(b"APPEND", b"k", b"ab") == 2
    assert run(b"APPEND", b"k", b"cd") == 4
    read = run.machine.read
    before = read(v.encode_key(v.OP_GET, b"k"))
    old = run.machine.apply(9, v.encode_set(b"k", b"x", v.SET_NX | v.SET_GET))
    assert run(b"APPEND", b"k", b"e") == 5
    many = read(v.encode_many(v.OP_MGET, [b"k"]))
    assert run(b"APPEND", b"k", b"f") == 6
    assert [plain(reply) for reply in (before, old, many)] == [b"abcd", b"abcd", [b"abcde"]]
    assert run(b"GET", b"k") == b"abcdef"
    assert run(b"STRLEN", b"k") == 6
    assert run(b"STRLEN", b"none") == 0


def test_numbers_are_counted_within_64_bits(run: Shell) -> None:
    assert run(b"DECRBY", b"n", 9) == -9
    assert run(b"APPEND", b"n", b"0") == 3
    assert run(b"INCR", b"n") == -89
    run(b"SET", b"n", v.INT64_MAX)
    overflow = ErrorReply("ERR increment or decrement would overflow")
    assert run(b"INCR", b"n") == overflow
    assert run(b"GET", b"n") == b"%d" % v.INT64_MAX
    run(b"SET", b"n", v.INT64_MIN)
    assert run(b"DECR", b"n") == overflow
    not_integer = ErrorReply("ERR value is not an integer or out of range")
    for text in (b"x", b"", b"1.0", b" 1", b"+1", b"01", b"9223372036854775808", b"-"):
        run(b"SET", b"n", text)
        assert run(b"INCR", b"n") == not_integer, text
        assert run(b"INCRBY", b"m", text) == not_integer, text


def test_a_list_behaves_like_one_of_python(run: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.kv.elements.BLOCK_ELEMENTS", 3)
    dice, model = random.Random(0), []
    for _ in range(3000):
        n, m, items = dice.randint(-9, 9), dice.randint(-9, 9), dice.choices([b"a", b"b", b""], k=dice.randint(1, 9))
        assert [run(b"LRANGE", b"l", n, m), run(b"LLEN", b"l")] == [model[n : m + 1 or None], len(model)]
        match word := dice.choice([b"RPUSH", b"RPUSH", b"LPOP", b"RPOP", b"LTRIM", b"LREM"]):
            case b"RPUSH":
                model += items
                assert run(word, b"l", *items) == len(model)
            case b"LTRIM":
                assert run(word, b"l", n, m) == OK
                model = model[n : m + 1 or None]
            case b"LREM":
                gone = sorted((at for at, each in enumerate(model) if each == b"a"), reverse=n < 0)[: abs(n) or None]
                assert run(word, b"l", n, b"a") == len(gone)
                model = [each for at, each in enumerate(model) if at not in gone]
            case _ if model:
                end = 0 if word == b"LPOP" else -1
                assert run(word, b"l", abs(n)) == [model.pop(end) for _ in model[: abs(n)]]
                assert run(word, b"l") == (model.pop(end) if model else None)
        assert [run(b"LRANGE", b"l", 0, -1), run(b"EXISTS", b"l")] == [model, bool(model)]


def test_a_long_list_shrinks_without_a_copy_in_a_full_cluster(run: Shell) -> None:
    items = [b"%d" % number for number in range(100_000)]
    run(b"RPUSH", b"l", *items)
    assert run(b"CONFIG", b"SET", b"maxmemory", 1) == OK
    tracemalloc.start()
    try:
        before = run.machine.read(v.encode_range(v.OP_LRANGE, b"l", 0, -1))
        assert [run(b"LPOP", b"l"), run(b"RPOP", b"l"), run(b"LREM", b"l", 1, 777)] == [b"0", b"99999", 1]
        assert run(b"LTRIM", b"l", 1, -2) == OK
        assert tracemalloc.get_traced_memory()[1] < len(items)
    finally:
        tracemalloc.stop()
    assert [plain(before), run(b"LRANGE", b"l", 300, -2)] == [items, items[302:777] + items[778:-3]]
    assert [run(b"LTRIM", b"l", 1, 0), run.machine.digest()] == [OK, (0, 0, 1)], "no key and no memory are left"


def test_last_applied_counts_empty_instances_too() -> None:
    machine = KvStateMachine()
    assert machine.applied == -1
    assert machine.apply_batch(0, []) == []
    assert machine.applied == 0
    assert machine.apply_batch(1, [v.encode_set(b"a", b"1", 0), v.encode_append(b"a", b"2")]) == [OK, 2]
    assert machine.applied == 1


def test_an_unknown_value_encoding_stops_the_node() -> None:
    with pytest.raises(UnsupportedValue, match="encoding 2, this release knows 1"):
        KvStateMachine().apply(0, b"\x02\x01key")


def test_an_unknown_operation_stops_the_node_before_it_changes_anything() -> None:
    """Another node may know and execute the operation."""
    newer = bytes((v.VERSION, v.NEWEST_CODE + 1))
    machine = KvStateMachine()
    for value in (newer, v.encode_exec(bytes(16), True, {}, [v.encode_set(b"k", b"v", 0), newer])):
        with pytest.raises(UnsupportedValue, match=f"operation {v.NEWEST_CODE + 1}, this release knows those up to"):
            machine.apply(0, value)
    assert len(machine) == 0


@given(st.binary(max_size=64))
def test_random_bytes_are_applied_alike_and_never_raise(tail: bytes) -> None:
    one, two = KvStateMachine(), KvStateMachine()
    for operation in [*range(v.OP_EXEC), *range(v.OP_EXEC + 1, v.NEWEST_CODE + 1)]:
        value = bytes((v.VERSION, operation)) + tail
        assert one.apply(operation, value) == two.apply(operation, value)


@pytest.mark.parametrize("value", [b"", b"\x01", b"\x01\x00", b"\x01\x02", b"\x01\x02\x00\xff\xff\xff\xff", b"\x01\x07",
                                   b"\x01\x03\xff\xff\xff\xff", b"\x01\x03\x01\x00\x00\x00\x05\x00\x00\x00abc",
                                   b"\x01\x03\x01\x00\x00\x00\x01\x00\x00\x00abc"])  # fmt: skip
def test_malformed_values_get_an_error_reply(value: bytes) -> None:
    assert KvStateMachine().apply(0, value) == MALFORMED


@given(*[st.integers(v.INT64_MIN, v.INT64_MAX)] * 2, st.lists(st.binary(max_size=20), min_size=2, max_size=20))
def test_encoded_commands_decode_to_the_same(one: int, two: int, items: list[bytes]) -> None:
    key, data, *rest = items
    flush, keyed, both = v.encode_bare(v.OP_FLUSHDB), {"key": key}, {"key": key, "value": data}
    inner = [flush, b"1", v.encode_bare(v.OP_EXEC)]
    for name, value, arguments in (
        ("SET", v.encode_set(key, data, v.SET_NX | v.SET_GET), both | {"nx": True, "get": True}),
        ("SET", v.encode_set(key, data, v.AT, one), both | {"pxat": one}),
        ("EXPIRE", v.encode_timed(v.OP_EXPIRE, key, v.EXPIRE_LT | v.AFTER, one), keyed | {"lt": True, "px": one}),
        ("APPEND", v.encode_append(key, data), both),
        ("INCRBY", v.encode_incrby(key, one), keyed | {"delta": one}),
        ("GETDEL", v.encode_key(v.OP_GETDEL, key), keyed),
        ("DEL", v.encode_many(v.OP_DEL, rest), {"keys": rest}),
        ("MSET", v.encode_many(v.OP_MSET, [key, data, b"k", b"v", b"odd"]), {"pairs": [(key, data), (b"k", b"v")]}),
        ("RPUSH", v.encode_many(v.OP_RPUSH, items), keyed | {"elements": [data, *rest]}),
        ("LTRIM", v.encode_range(v.OP_LTRIM, key, one, two), keyed | {"start": one, "stop": two}),
        ("LREM", v.encode_removal(v.OP_LREM, key, one, data), keyed | {"count": one, "element": data}),
        ("RPOP", v.encode_removal(v.OP_RPOP, key, -1), keyed | {"count": 1}),
        ("LPOP", v.encode_removal(v.OP_LPOP, key, 0), keyed | {"count": 0}),
        ("MAXMEMORY", v.encode_maxmemory(abs(one), True), {"limit": abs(one), "fixed": True}),
        ("ADDRESS", v.encode_address(7, b":"), {"node": 7, "address": b":"}),
        ("EXEC", v.encode_exec(bytes(16), True, {key: 3}, inner), {"commands": [{"FLUSHDB": {}}]}),
    ):
        assert v.described(value) == (name, arguments)
        for wrong in value[:1], b"\xff" + value[1:], value[:1] + b"\xff", value[: 0 if name == "GETDEL" else 5]:
            with pytest.raises(v.MalformedValue):
                v.described(wrong)
    assert v.decode_scan(v.encode_scan(1, 2, 3, key)) == (1, 2, 3, key)
    assert parse_int64(b"%d" % one) == one


def test_reads_change_nothing_and_in_the_log_do_nothing() -> None:
    machine = KvStateMachine()
    machine.apply_batch(
        0, [v.encode_set(b"k", b"1", 0), v.encode_many(v.OP_RPUSH, [b"l", b"a", b"b"]), v.encode_append(b"k", b"2")]
    )
    queries = [
        v.encode_key(v.OP_GET, b"k"),
        v.encode_key(v.OP_GET, b"l"),
        v.encode_key(v.OP_STRLEN, b"k"),
        v.encode_key(v.OP_LLEN, b"l"),
        v.encode_range(v.OP_LRANGE, b"l", 0, -1),
        v.encode_many(v.OP_MGET, [b"k", b"l"]),
        v.encode_many(v.OP_EXISTS, [b"k", b"l", b"m"]),
        v.encode_bare(v.OP_DBSIZE),
    ]
    answers = machine.read_batch(queries)
    assert plain(list(answers)) == [b"12", WRONGTYPE, 2, 2, [b"a", b"b"], [b"12", None], 2, 2]
    assert [machine.read(query) for query in queries] == answers
    assert machine.applied == 0
    assert machine.apply_batch(1, queries) == [MALFORMED] * len(queries), "queries do not belong in the log"
    # Earlier replies do not change.
    machine.apply_batch(2, [v.encode_append(b"k", b"3"), v.encode_many(v.OP_RPUSH, [b"l", b"c"])])
    assert plain(list(answers)) == [b"12", WRONGTYPE, 2, 2, [b"a", b"b"], [b"12", None], 2, 2]


@pytest.mark.parametrize(
    "query",
    [
        b"",
        b"\x01",
        v.encode_set(b"k", b"1", 0),
        v.encode_bare(v.OP_FLUSHDB),
        b"\x02\x01k",
        b"\x01\xffk",
        b"\x01\x0b\xff",
    ],
)
def test_a_read_refuses_commands_that_write(query: bytes) -> None:
    machine = KvStateMachine()
    machine.apply_batch(0, [v.encode_set(b"k", b"1", 0)])
    with pytest.raises(ValueError, match=r"only reads|shorter"):
        machine.read(query)
    assert len(machine) == 1


def test_a_read_refuses_a_typed_query():
    with pytest.raises(TypeError, match="Redis"):
        KvStateMachine().read(Outbox.count_jobs("mails"))
