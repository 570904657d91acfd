"""Inputs for the targets that run the state machines of ``app``. Those named ``large_`` have up to a megabyte."""

import array
import enum
import io
import struct
import tempfile
import zlib
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import zstandard
from msgspec import inspect

import frames as f
import paxos
from drawn_values import LEAVES
from fuzz import seeds
from fuzz.app import CUT, Box, Color, Holder, Key, Model, Order, Packed, Pair, Rights, Shop, Sorted, Text, Unique
from fuzz.backups import FILE, GROUP, KINDS, sealed
from fuzz.connections import OPTIONS, SECRETS, SPACE
from lone_leader import LoneLeader
from paxos.group.backups.backup_format import BackupHead, GroupHead
from paxos.group.tasks import messages
from paxos.kv.command_table import RIGHTS
from paxos.kv.values import encode_append
from paxos.machine.context import Context
from paxos.offline.backups.backup_reader import groups_in_backup
from paxos.remote.metrics.page import PATHS
from paxos.remote.rpc.events import Added, Request
from paxos.remote.rpc.replies import NAME, VERSION
from paxos.remote.rpc.rpcs import RPCS
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.declarations import rules_of
from paxos.typed.tables.enum_keys import written_key_type
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tables.row_codec import BareCodec
from paxos.typed.tables.stored import Stored, held_by
from paxos.typed.tables.view import Recorded, view_of
from paxos.typed.tentative import Tentative
from ports import free_port

DECLARED = [Color.RED, Rights(3), Pair(1), Packed((1,)), Model(inner=1, more=2), Text("a"), Key(), Order(1, Key(2))]
PEER_MESSAGE = 31


def _values() -> list[Any]:
    shared, cycle, deep = [1], [], ()
    cycle.append((cycle, Order(cycle)))
    for _ in range(105):
        deep = (deep,)
    return [
        *(each for each in LEAVES if type(each) is not int or each.bit_length() < 99), *DECLARED, [shared, shared], cycle, deep,
        {Key(): 1, (1, "a"): 2, Packed(): 3, Pair(2): 4}, OrderedDict(a=1), Counter("ab"), deque([1], 3), bytearray(b"ab"),
        defaultdict(list, a=[]), defaultdict(partial(defaultdict, int)), set([1, frozenset("a")]),
        array.array("d", [1.5]), SimpleNamespace(a=1), Random(1), pydantic.HttpUrl("http://a.b/c"),
    ]  # fmt: skip


def _wide() -> Order:
    vars(order := Order()).update({f"{number:x}": 0 for number in range(100_000)})
    return order


def _large_values() -> list[Any]:
    lists = [[] for _ in range(500_000)]
    return [
        "é" * 500_000,
        1 << 8_000_000,
        lists,
        {(n,): 0 for n in range(100_000)},
        [*map(Key, range(90_000))],
        _wide(),
    ]


def _calls(values: list[Any]) -> list[bytes]:
    """A result has the bytes of an argument, but its writer accepts more."""
    return [b"put(value)" + rules_of(Box).results.encode_result(each) for each in values]


def arguments() -> list[bytes]:
    return _calls(_values()) + [Box.typed(each, many).data for each in DECLARED for many in ({"a": [1]}, (1.5,))]


def large_arguments() -> list[bytes]:
    return [*_calls(_large_values()), b"put(value)" + _unknown_fields()]


def _unknown_fields() -> bytes:
    """Returns an object whose writer knows many more fields, all at their defaults."""
    names = {f"{number:x}": 0 for number in range(80_000)}
    layout = rules_of(Box).results.encode_result(msgspec.msgpack.encode(("Order", names, None)))[1:]
    return b"\x8b\0" + layout + b"\x91\1\0" * len(names)


def _rows(values: list[Any]) -> list[bytes]:
    return [*map(view_of(Holder, b"").codec.encode_row, values)]


def values() -> list[bytes]:
    results = [rules_of(Box).results.encode_result(each) for each in [*_values(), {1, frozenset({(2,)})}]]
    results += [b"\xc1%c\x89\1\x8f\x88\2\1\x90\0" % letter for letter in b"ikwpmd"]  # views
    return [*results, *Box().apply_batch(0, [Box.put("fail").data, b"lacking()"]), *_rows(_values())]


def large_values() -> list[bytes]:
    return [*_rows(_large_values()), _unknown_fields()]


def _tables(rows: list[Any], hidden: str = "", **defaults: bytes) -> bytes:
    """Other ``defaults`` for the class Order make a restore decode the rows. Each object gets a value in the ``hidden`` field."""
    shop = Shop()
    shop.orders.update(enumerate(rows))
    if not rows:
        first = "a\0", b"b", 1.5, date.min, datetime(2026, 1, 1, tzinfo=UTC), time(1), UUID(int=1), (-1, 1 << 70)
        shop.keys[*first, True, Decimal("-1.5"), Color.RED] = shop.keys[*first, False, Decimal(100), None] = 1
    state = held_by(shop)
    recorded, orders = Recorded.decode(state.recorded), state.tables["orders"]
    if defaults:
        recorded.forms["Order"].fields.update(defaults)
        parts = recorded.names["Order"].parts
        parts["notes"] = msgspec.structs.replace(parts["notes"], allows="list[int | str] | Literal['a', 1]")
    if hidden:
        _hide(hidden, recorded, orders)
    heads = {name: (written_key_type(each.key_type), 0) for name, each in state.tables.items()}
    first = map(msgspec.msgpack.encode, (recorded, ({"old": b"\1"}, state.defaults, heads)))
    return CUT.join([*first, *(b"".join(each.rows.pieces()) for each in state.tables.values())])


def _hide(field: str, recorded: Recorded, table: Stored) -> None:
    for name in "Order", "Key", "Pair", "Packed", "Model", "Text":
        recorded.forms[name].fields[field] = b"\0"
    codec = BareCodec(recorded.forms)
    for key, data in [*table.encoded()]:
        row = codec.decode_row(data, objects := [])
        for each in objects:
            if stands_for(each) and not isinstance(each, type | enum.Enum):
                setattr(each, field, (1, "a"))
        table.rows.swap(key, codec.encode_row(row))


def changes() -> list[bytes]:
    leader = LoneLeader(Sorted())
    made = [leader.changes]
    for numbers in [1], [2, 300, 300], [0, 1]:
        leader.run(*map(Sorted.visit, numbers))
        made.append(leader.changes)
    filling = Tentative(leader.root, None, Context(), print)
    filling.lay_out(extended_layout(leader.applied.pinned(), Unique, "unique"))
    return [*made, made[2] + filling.journal.take(), leader.lead(Shop)]


def tables() -> list[bytes]:
    order = b"\x8b\4" + struct.pack("<I", zlib.crc32(b"Order")) + b"\x93"
    made = [_tables([]), _tables(DECLARED), _tables([Text("x" * 700)] * 4), _tables([Order()], inner=order)]
    made += [_tables([Order(), Order(1, Key(3)), *DECLARED], hidden) for hidden in ("gone", "withdrawn")]
    return made + [_tables([Order(each), Order()], inner=b"\x86\5other") for each in _values()[-24:]]


def large_tables() -> list[bytes]:
    fields = {f"{number:x}": b"\0" for number in range(100_000)}
    return [_tables([None] * 140_000), _tables([Order()] * 70_000, inner=b"\1"), _tables([Order()], **fields)]


def _backup(kinds: list[str], rows: int = 2, compressed: bool = False) -> bytes:
    """Returns the backup of a real node, in the form that ``sealed`` takes."""
    options = {"cluster": {1: f"127.0.0.1:{free_port()}"}, "kinds": {kind: KINDS[kind] for kind in kinds}, **OPTIONS}
    with (
        tempfile.TemporaryDirectory() as folder,
        paxos.SyncNode.open(folder, node_id=1, state_machine=Box, **options) as node,
    ):
        node.execute(Box.typed(Order()), key="key", timeout=60)
        node.execute(Box.put([*range(rows)]), timeout=60)
        for kind in kinds:
            group = node.create_group(kind, kind=kind, timeout=60)
            if value := {"shop": Shop.place(1, Order()), "kv": encode_append(b"k", b"v")}.get(kind):
                group.execute(value, timeout=60)
        node.admin.backup(file := io.BytesIO())
    made = [msgspec.json.encode(BackupHead("0" * 32, 1, 0, len(kinds)))]
    for group in groups_in_backup(io.BytesIO(file.getvalue()), ["", *kinds]):
        (manifest,) = group.checkpoints
        parts = [msgspec.json.encode(GroupHead(group.row.id if group.row else 0, group.name, "saved"))]
        parts.append(struct.pack("<Q", manifest.instance) + manifest.membership)
        for entry in manifest.entries:
            with group.store.open_stream(manifest, entry.machine, entry.path) as stream:
                body = stream.read()
            head = FILE.pack(entry.machine, entry.path.encode(), len(body) * compressed)
            parts.append(head + (zstandard.compress(body) if compressed else body))
        made.append(CUT.join(parts))
    return GROUP.join(made)


def backups() -> list[bytes]:
    return [sealed(small := _backup([], compressed=True)), small, *(_backup([kind]) for kind in KINDS)]


def large_backups() -> list[bytes]:
    return [_backup([], 120_000)]


def _example(info: inspect.Type) -> Any:
    """Returns a value of a type. So each new message and each new RPC gets a seed."""
    match info:
        case inspect.StructType() | inspect.DataclassType():
            return info.cls(**{each.name: _example(each.type) for each in info.fields})
        case inspect.UnionType():
            return _example(info.types[0])
        case inspect.TupleType():
            return [*map(_example, info.item_types)]
        case inspect.CollectionType():
            return [_example(info.item_type)]
        case inspect.DictType():
            return {_example(info.key_type): _example(info.value_type)}
        case inspect.LiteralType():
            return info.values[0]
        case inspect.StrType():
            return "" if info.pattern else "shop"
    return {inspect.BytesType: b"data", inspect.BoolType: False}.get(type(info), 1)


def _session(*commands: list[bytes]) -> bytes:
    return CUT.join([b"AUTH u password\n", *(SPACE.join(each) if each[1:] else each[0] + b"\n" for each in commands)])


def _call(name: bytes, *words: bytes, group: bytes = b"", header: bytes = b"1.0") -> list[bytes]:
    return [b"CALL", b"1", group, name, header, *words]


def serve() -> list[bytes]:
    put, expiry = Box.typed(Order()).data, b"%d" % (100 * 10**9)
    calls = [
        [b"PING"], [b"ACL", b"LOAD"], _call(b"AUTH", b"u", b"password"), _call(b"HELLO", b"%d" % VERSION), _call(b"LIMITS"),
        _call(b"PROPOSE", b"0", b"Box", put), _call(b"PROPOSEMANY", b"", b"", put, put), _call(b"ABANDON", expiry, b"key"),
        _call(b"PROPOSE", b"", b"Shop", Shop.place(1, Order()).data, group=b"shop"),
        _call(b"KEYED", expiry, b"", b"Box", b"key", put), _call(b"BATCH", expiry, b"", b"", NAME.pack(b"", 1, 0), put),
        _call(b"BATCH", expiry, b"", b"", NAME.pack(b"", 2, 0), put, put, header=b"1.0 x2.0 g0 a0:1 M B"),
        _call(b"READ", b"", b"Box", b"linearizable", b"", b"1", Box.echo([1]).data),
        _call(b"READ", b"0", b"", b"stale", b"1.5", b"3", Box.echo(Key()).data),
        _call(b"EVENTS", msgspec.msgpack.encode(Request(1, True, [Added(1, b"t", None, 0, ("Box",))], [2]))),
        _call(b"BACKUP", b"1", b"BEGIN"), _call(b"BACKUP", b"1", b"LOG", b"", b"0", b"5"),
    ]  # fmt: skip
    for name, rpc in RPCS.items():
        named = {each: _example(inspect.type_info(annotation)) for each, annotation in rpc.arguments.items()}
        named |= {each: value for each, value in {"name": "other", "voters": None}.items() if each in named}
        calls.append(_call(name.encode(), msgspec.json.encode(named)))
    return [*map(_session, calls)]


def large_serve() -> list[bytes]:
    return [
        _session() + b"PING\n" * 50_000,
        _session(_call(b"PROPOSEMANY", b"", b"", *[Box.put(1).data] * 60_000)),
        _session(_call(b"READ", b"", b"", b"stale", b"", b"1", Box.echo("x" * 10**6).data)),
        _session(_call(b"NEXTMEMBERS", b'{"known":[{"a":' + b"[" * 10**6)),
    ]


def redis() -> list[bytes]:
    fill = [b"SET", b"k", b"1", b"EX", b"9"], [b"RPUSH", b"l", b"1", b"2"]
    made = [_session([b"WATCH", b"k"], [b"MULTI"], *fill, [b"SCAN", b"0", b"MATCH", b"*[a-k]?"], [b"EXEC"])]
    for name, spec in RIGHTS.items():
        words = [*name.split(b"|"), b"l" if "list" in spec.categories else b"k", b"1", b"1"]
        made.append(_session(*fill, words[: spec.least]))
    return made


def large_redis() -> list[bytes]:
    words = [b"%x" % number for number in range(60_000)]
    return [
        _session(*[[b"SET", b"k", b"1"]] * 20_000, *[[b"GET", b"k"]] * 20_000),
        _session([b"MSET", *words], [b"KEYS", b"*"], [b"DEL", *words]),
        _session([b"RPUSH", b"l", *[b"1"] * 60_000], [b"LREM", b"l", b"0", b"1"]),
    ]


def metrics() -> list[bytes]:
    return [b"GET %b?a HTTP/1.1\r\nHost: localhost:1\r\n\r\n" % path for path in (*PATHS, b"/metrics", b"/readyz")]


def _from_node_2(frame: bytes, kind: int = 0) -> bytes:
    return (
        frame[:8] + bytes(4) + bytes([frame[12], kind or frame[13]]) + frame[14:24] + b"".join(SECRETS[1:]) + frame[48:]
    )


def _hello() -> bytes:
    high, low = struct.unpack("<QQ", b"".join(SECRETS[:2]))
    return _from_node_2(
        f.frame(f.HELLO, 2, token_hi=high, token_lo=low, to=1, restart_count=1, state=2, oldest=13, newest=13)
    )


def _with_body(kind: int, body: bytes) -> bytes:
    return _from_node_2(_hello()[: f.HEAD.size] + body, kind)


def peers() -> list[bytes]:
    frames = [*map(_from_node_2, seeds.frames()), _with_body(f.ALIVE, struct.pack("<3Q", 10**9, 0, 1))]
    frames += [
        _with_body(PEER_MESSAGE, bytes(8) + messages.encode(_example(inspect.type_info(each)))) for each in messages.ALL
    ]
    whole = f.frame(f.LEARNED, 2)
    frames.append(_from_node_2(f.frame(f.PIECE, 2, lane=1, total=len(whole), data=whole)))
    non_members = [f.frame(f.HELLO, 3, oldest=13, newest=13, address=address) for address in (b"init/", b"127.0.0.1:1")]
    return [_hello() + CUT + each for each in frames] + [each[:8] + bytes(4) + each[12:] for each in non_members]


def large_peers() -> list[bytes]:
    bodies = messages.encode(messages.MemberTable(bytes(10**6))), b"\x92\xaaAskMembers" + b"\x91" * 10**6
    return [_hello() + CUT + _with_body(PEER_MESSAGE, bytes(8) + body) for body in bodies]
