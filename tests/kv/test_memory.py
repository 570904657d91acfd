"""The memory limit: all nodes count the same, writes are refused in time, and the data can always be deleted."""

import asyncio
import io
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kv_fakes import FakeNode
from paxos.kv import KvStateMachine, memory
from paxos.kv import values as v
from paxos.kv.machine import FULL, FULL_EXEC
from paxos.kv.resp_replies import OK
from paxos.kv.snapshot_format import bytes_of

MEMORY = v.encode_bare(v.OP_MEMORY)
KEYS = st.sampled_from([b"a", b"b", b"c"])
TEXTS = st.sampled_from([b"", b"1", b"some text"])
WRITES = st.one_of(
    st.builds(v.encode_removal, st.sampled_from([v.OP_LPOP, v.OP_RPOP, v.OP_LREM]), KEYS, st.integers(-2, 2), TEXTS),
    st.builds(v.encode_set, KEYS, TEXTS, st.integers(0, 7)),
    st.builds(v.encode_append, KEYS, TEXTS),
    st.builds(v.encode_incrby, KEYS, st.integers(-5, 5)),
    st.builds(
        lambda key, items: v.encode_many(v.OP_RPUSH, [key, *items]), KEYS, st.lists(TEXTS, min_size=1, max_size=3)
    ),
    st.builds(lambda items: v.encode_many(v.OP_DEL, items), st.lists(KEYS, max_size=2)),
    st.just(v.encode_bare(v.OP_FLUSHDB)),
)


def restored(machine: KvStateMachine) -> KvStateMachine:
    out = io.BytesIO()
    machine.snapshot(out)
    other = KvStateMachine()
    other.restore(io.BytesIO(out.getvalue()))
    return other


def limited(limit: int) -> KvStateMachine:
    machine = KvStateMachine()
    assert machine.apply(0, v.encode_maxmemory(limit, fixed=True)) == OK
    return machine


@given(st.lists(WRITES, max_size=40))
def test_the_count_of_bytes_depends_on_the_data_only(writes: list[bytes]) -> None:
    machine = KvStateMachine()
    for at, write in enumerate(writes):
        machine.apply(at, write)
        assert machine._used == sum(bytes_of(key, value) for key, value in machine._data.items())
    assert restored(machine)._used == machine._used


@pytest.mark.parametrize(
    "write",
    [
        v.encode_set(b"k", b"", 0),
        v.encode_append(b"k", b""),
        v.encode_incrby(b"n", 1),
        v.encode_many(v.OP_RPUSH, [b"l", b""]),
    ],
)
def test_a_full_cluster_refuses_only_commands_that_add_data(write: bytes) -> None:
    machine = limited(1000)
    assert machine.apply(1, v.encode_set(b"k", bytes(1000), 0)) == OK
    before = machine._used
    for node in (machine, restored(machine)):
        assert node.apply(2, write) == FULL
        assert node.apply(2, v.encode_exec(bytes(16), False, {}, [write])) is None
        assert node._used == before
        assert node.read(v.encode_key(v.OP_GET, b"k")) == bytes(1000)
        assert node.apply(3, v.encode_many(v.OP_DEL, [b"k"])) == 1
        assert node.apply(4, write) != FULL


def test_the_limit_refuses_a_whole_transaction_or_nothing() -> None:
    machine = limited(1000)
    large = [v.encode_set(b"%d" % number, bytes(600), 0) for number in range(5)]
    machine.apply(1, v.encode_exec(bytes(16), True, {}, large))
    assert len(machine) == 5, "it began below the limit"
    query = v.encode_exec(bytes(16), True, {}, [v.encode_many(v.OP_DEL, [b"1"]), large[0]])
    machine.apply(2, query)
    assert len(machine) == 5
    machine.apply(3, v.encode_exec(bytes(16), True, {}, [v.encode_many(v.OP_DEL, [b"1"])]))
    assert len(machine) == 4
    assert FULL_EXEC.text.startswith("EXECABORT Transaction discarded because of: OOM ")


def test_the_smallest_node_decides_until_an_operator_does() -> None:
    machine = KvStateMachine()
    for at, (limit, fixed, wanted) in enumerate(
        [(5000, False, [0, 5000, 0]), (7000, False, [0, 5000, 0]), (3000, False, [0, 3000, 0]),
         (9000, True, [0, 9000, 1]), (100, False, [0, 9000, 1]), (0, True, [0, 0, 1]), (100, False, [0, 0, 1])]
    ):  # fmt: skip
        machine.apply(at, v.encode_maxmemory(limit, fixed))
        assert machine.read(MEMORY)[:3] == wanted
        assert restored(machine).read(MEMORY)[:3] == wanted


@pytest.mark.parametrize(
    ("groups", "files", "wanted"),
    [
        (
            "0::/app.slice/node.service\n",
            {"app.slice/memory.max": "7000", "app.slice/node.service/memory.max": "max"},
            7000,
        ),
        ("0::/\n", {"memory.max": "8000\n"}, 8000),
        ("4:memory:/docker/12\n3:cpu:/\n0::/\n", {"memory/memory.limit_in_bytes": "9000", "cpu/memory.max": "1"}, 9000),
        ("0::/\n", {"memory.max": "max"}, None),
        (None, {}, None),
    ],
    ids=["a group above", "a container", "a container with version 1", "no limit", "no groups"],
)
def test_limits_of_control_groups_count(
    tmp_path: Path, groups: str | None, files: dict[str, str], wanted: int | None
) -> None:
    if groups is not None:
        (tmp_path / "proc" / "self").mkdir(parents=True)
        (tmp_path / "proc" / "self" / "cgroup").write_text(groups)
    for name, text in files.items():
        file = tmp_path / "sys" / "fs" / "cgroup" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    found = memory.available_memory(tmp_path)
    assert found == wanted if wanted is not None else found > 1 << 27


def test_a_node_lowers_the_limit_only_if_it_is_too_high(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "available_memory", lambda: 8000)

    async def main() -> None:
        node = FakeNode()
        await memory.lower_memory_limit(node)
        assert node.machine.read(MEMORY)[:3] == [0, 2000, 0]
        await memory.lower_memory_limit(node)
        assert len(node.calls) == 1, "the limit is low enough"

    asyncio.run(main())
