"""The records of the library: their bytes, and what a node does with bytes that are no known record."""

import io
from types import SimpleNamespace
from typing import Any, get_args

import pytest

import paxos
from paxos.group.system import records as r
from paxos.group.system.answers import MALFORMED
from paxos.group.system.group_table import GroupTable
from paxos.group.system.system_machine import SystemMachine

MEMBER = 1, "01" * 16


def fixed(*words: str) -> bytes:
    return bytes.fromhex("".join(words))


def tagged(text: str) -> bytes:
    return b"\x01\x11\0\0" + text.encode()


#: Logs contain these bytes. A change needs a new format; see "A change of stored bytes" in CONTRIBUTING.md.
WRITTEN: list[tuple[r.Record, bytes]] = [
    (r.Stamp(2, 3, 4, 5, 6, 7), fixed("01100000", "02000000", *[f"0{n}00000000000000" for n in range(3, 8)])),
    (r.KeyedCalls(1, 2, 3, 5, 6, 7, b"v"), fixed(
        "01120000", "01000000", "02000000", "03000000", "0500000000000000", "0600000000000000", "07000000", "76")),
    (r.ValuePart(1, 2, 3, b"v"), fixed("01050000", "01000000", "0200000000000000", "03000000", "76")),
    (r.JoinParts(1, 2, 3, 4, b"v"), fixed("01060000", "01000000", "0200000000000000", "03000000", "04000000", "76")),
    (r.Knows(1, "ab", {"": (1, 2)}, {"": "c"}), tagged(
        '{"type":"Knows","node":1,"incarnation":"ab","spans":{"":[1,2]},"schemas":{"":"c"}}')),
    (r.AddSchema("k", 4, 3, 1, [2], (0,), "c", "d", "u"), tagged(
        '{"type":"AddSchema","kind":"k","revision":4,"instance":3,"node":1,"members":[2],"machines":[0],"checksum":"c",'
        '"description":"d","union":"u"}')),
    (r.DropNames("k", 4, (r.Drop(b"id", 0, "A.b", 2, ("c",)),), ["d"], "u"), tagged(
        '{"type":"DropNames","kind":"k","revision":4,"drops":[{"id":"aWQ=","machine":0,"name":"A.b","last_group":2,'
        '"kept":["c"]}],"forgotten":["d"],"union":"u"}')),
    (r.Raise([(1, "ab")], 3), tagged('{"type":"Raise","members":[[1,"ab"]],"format":3,"kind":null}')),
    (r.Lifetime(5), tagged('{"type":"Lifetime","ns":5}')),
    (r.Skip(1, 2, "0000abcd"), tagged('{"type":"Skip","instance":1,"index":2,"checksum":"0000abcd"}')),
    (r.CreateGroup("a", "k", [(1, "ab")], True, 4), tagged(
        '{"type":"CreateGroup","name":"a","kind":"k","members":[[1,"ab"]],"everywhere":true,"seen":4,"wanted":0,'
        '"epoch":0,"first_epoch":null,"creator":0,"owner":"","pinned":false,"since":null}')),
    (r.RestoreGroup("a", "k", [(1, "ab")], True, start=9), tagged(
        '{"type":"RestoreGroup","name":"a","kind":"k","members":[[1,"ab"]],"everywhere":true,"seen":null,"wanted":0,'
        '"epoch":0,"first_epoch":null,"creator":0,"owner":"","pinned":false,"since":null,"start":9,"restoring":true}')),
    (r.EndRestore(7, True), tagged('{"type":"EndRestore","group":7,"keep":true}')),
    (r.DropGroup("a", 7), tagged('{"type":"DropGroup","name":"a","group":7}')),
    (r.BeginDrop("a", 2), tagged('{"type":"BeginDrop","name":"a","group":2}')),
    (r.NewEpoch(7), tagged('{"type":"NewEpoch","least":7}')),
    (r.NewEpoch(7, "ab"), tagged('{"type":"NewEpoch","least":7,"parent":"ab"}')),
    (r.Tombstone(7), tagged('{"type":"Tombstone","group":7}')),
    (r.KnownKinds(1, ("k",)), tagged('{"type":"KnownKinds","node":1,"kinds":["k"],"zone":"","never_leads":false}')),
    (r.SetReplicas(3), tagged('{"type":"SetReplicas","replicas":3}')),
    (r.NodeLeaving(1, None), tagged('{"type":"NodeLeaving","node":1,"instead":null}')),
    (r.NodeRemoved(1), tagged('{"type":"NodeRemoved","node":1}')),
    (r.SetHosts(1, [2]), tagged('{"type":"SetHosts","group":1,"hosts":[2],"placement":0}')),
    (r.SetVoters(1, None), tagged('{"type":"SetVoters","group":1,"voters":null,"wanted":0,"placement":null}')),
    (r.NewEpoch(7, "", True, "cd"), tagged('{"type":"NewEpoch","least":7,"paused":true,"cluster":"cd"}')),
    (r.SchemaStep(b"b", {3: b"l"}, r.SchemasSeen(("c",), 4, 5, ("u",))),
     fixed("011c0000", "93c40162", "8103c4016c", "9491a163040591a175")),
    (r.CheckAgain(), tagged('{"type":"CheckAgain"}')),
    (r.Resume(), tagged('{"type":"Resume"}')),
    (r.ResetTime(), tagged('{"type":"ResetTime"}')),
    (r.NodeJoining(1, 2, 3), tagged('{"type":"NodeJoining","group":1,"version":2,"node":3}')),
    (r.ReportVoters(1, 2, [3], [4]), tagged('{"type":"ReportVoters","group":1,"version":2,"voters":[3],"learners":[4]}')),
    (
        r.Check(4, 1, 7, [r.Checksums(0, 4, 7, 8, None)]),
        tagged('{"type":"Check","first":4,"revision":1,"scope":7,"checksums":[[0,4,7,8,null]]}'),
    ),
    (r.GiveBack(2), fixed("011a0000", "02000000")),
    (
        r.WriteSet(b"a" * 16, b"b" * 16, 1, 2, None, [r.Answered(3, b"r", [b"o", 6])], {3: b"c"}, {}, r.SchemasSeen((), 4, 5),
                 {7: (8, 9)}),
        fixed("01190000", "9ac410", "61" * 16, "c410", "62" * 16, "0102c0", "919303c4017292c4016f06", "8103c40163",
              "809490040590", "8107920809"),
    ),
    (r.AbandonKey(4, 5, 6, b"k" * 16), fixed("01180000", "0400000000000000", "0500000000000000", "06000000", "6b" * 16)),
    (r.Calls(1, 2, 3, b"c" * 16, 4, 5, 6, b"v"), fixed(
        "01130000", "01000000", "02000000", "03000000", "63" * 16, "0400000000000000", "0500000000000000", "0600000000000000",
        "76")),
    (r.Quota(4096), tagged('{"type":"Quota","size":4096}')),
    (r.EventLimit(1 << 20), tagged('{"type":"EventLimit","size":1048576}')),
    (r.KeyLimit(7), tagged('{"type":"KeyLimit","keys":7}')),
    (r.Purge(9, 3), tagged('{"type":"Purge","number":9,"last_group":3}')),
    (r.Forget(9), tagged('{"type":"Forget","number":9}')),
]  # fmt: skip


def answer(system: SystemMachine, data: bytes) -> Any:
    return system.unwrap(1, [(r.SYSTEM_ID, [data])]).wrap([], {})[0][0]


def state(system: SystemMachine) -> bytes:
    system.snapshot(out := io.BytesIO())
    if system.table is not None:
        system.table.snapshot(out)
    return out.getvalue()


def test_the_bytes_of_all_records_have_not_changed() -> None:
    assert {type(record) for record, _ in WRITTEN} == set(get_args(r.Record))
    for record, data in WRITTEN:
        assert record.encode() == data
        assert r.decode(data) == record
    assert (r.SYSTEM_ID, r.SKIPS_ID) == (0xFFFFFFFC, 0xFFFFFFFE)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x02{}",
        b"\x01",
        b"\x01[]",
        tagged(""),
        tagged('{"type":"DropGroup"'),
        r.EMPTY[:-1],
        r.Skip(1, 0, "0" * 8).encode(),
    ],
)
def test_bytes_that_are_no_system_record_change_nothing(data: bytes) -> None:
    system = SystemMachine({}, {}, GroupTable())
    before = state(system)
    assert answer(system, data) == MALFORMED
    assert state(system) == before


@pytest.mark.parametrize(
    "data",
    [
        b"\x01\x63\0\0",
        tagged('{"type":"Fly"}'),
        tagged('{"type":"DropGroup"}'),
        tagged('{"type":"NodeLeaving","node":1,"instead":0,"new_field":1}'),
        r.Raise([], 99).encode(),
    ],
)
def test_a_node_stops_at_a_record_that_a_newer_build_may_apply(data: bytes) -> None:
    system = SystemMachine({}, {}, GroupTable())
    before = state(system)
    with pytest.raises(paxos.UnknownVersion, match="release"):
        answer(system, data)
    assert state(system) == before


@pytest.mark.parametrize("keys", [1.0, True, "1", object()], ids=lambda keys: type(keys).__name__)
def test_a_record_that_would_stop_all_nodes_is_refused_before_it_is_proposed(keys: Any) -> None:
    with pytest.raises(paxos.ConfigError, match="is not valid"):
        r.KeyLimit(keys).encode()


def test_only_the_first_group_takes_records_about_groups() -> None:
    assert answer(SystemMachine({}, {}), r.KnownKinds(1, ("k",)).encode()) == MALFORMED


def test_a_new_kind_has_its_version_when_the_listener_learns_of_its_first_group() -> None:
    seen = []
    listener = SimpleNamespace(made=lambda row: seen.append(system.agreed.versions.version_of(row.kind)))
    system = SystemMachine({}, {}, GroupTable(listener))
    for record in (r.Knows(*MEMBER, {"k": (1, 3)}), r.KnownKinds(1, ("k",)), r.CreateGroup("a", "k", [MEMBER], True)):
        answer(system, record.encode())
    assert seen == [3]
