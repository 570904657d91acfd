"""``paxos inspect verify``, ``paxos inspect log`` and ``paxos admin checkpoint``, with good and with bad input."""

import asyncio
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from commands import complaint, printed, session, shows
from frames import CHANGE, LEADER, LEARNER, LEAVING, OBSERVER, lasting, membership, row, table, takeover
from leftovers import ALPHA, Leftovers, digest, flip, segment, value
from mirror_machines import Bare
from nodes import DEADLINE, book, cluster
from paxos.cli import main
from paxos.errors import CorruptLog
from paxos.kv import KvStateMachine
from paxos.kv import values as v
from paxos.native.log._segments import LogStore
from paxos.offline.log_records import Record, ballot_bytes
from paxos.offline.recovery.new_cluster import PROMISE
from paxos.offline.stopped_node import StoppedNode


async def _live(path: Path) -> None:
    async with cluster(path, 1, machine=KvStateMachine, mirror=False, tuning=paxos.Tuning(log_hold=0)) as nodes:
        for number in range(10):
            await nodes[1].propose(v.encode_set(b"key", b"value\x01%d" % number, 0))
        await nodes[1].admin.checkpoint()
        await nodes[1].propose(v.encode_set(b"key", b"last", 0))


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("offline")
    asyncio.run(_live(path))
    return path / "1"


@pytest.fixture
def directory(original: Path, tmp_path: Path) -> Path:
    return shutil.copytree(original, tmp_path / "data")


def lines(status: int, *arguments: object) -> list[dict[str, Any]]:
    return [json.loads(line) for line in printed(status, "inspect", *arguments, "--json").splitlines()]


@pytest.fixture(autouse=True)
def short_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def written(nodes: int = 1, first: int = 2) -> None:
    """Makes the directory ``1``, whose figures never vary. It has the checkpoints 2 and 3, and a log from ``first`` on."""
    old = Leftovers(Path(), nodes)
    old.choose(3)
    old[1].checkpoint(2)
    old[1].checkpoint(3)
    old[1].base(first, (1, 1))
    old.close()
    remove("log/*.tmp")


def remove(pattern: str) -> None:
    for file in Path("1").glob(pattern):
        (shutil.rmtree if file.is_dir() else os.remove)(file)


# -- verify


def test_verify_reports_a_good_directory_and_changes_nothing(directory: Path) -> None:
    before = digest(directory)
    (report,) = lines(0, "verify", directory)
    assert (report["good"], report["node"], report["members"], report["findings"]) == (True, 1, 1, [])
    assert report["checkpoints"] == [report["first_instance"]]
    assert report["bytes"] == sum((directory / file["path"]).stat().st_size for file in report["files"])
    assert {file["state"] for file in report["files"]} == {"good"}
    assert digest(directory) == before


def test_torn_writes_and_leftovers_are_not_corruption() -> None:
    written()
    remove("checkpoints/*03[.-]*")
    flip(segment(Path("1")), -5)
    for name in "log/spare-1.tmp", "log/members", "log/schemas":
        Path("1", name).write_text("four")
    session("""
        $ inspect verify 1
        ~/1: node 1 of 1
          log/0000000000000001.seg               torn                65,536 bytes  3 writes, 10 records, 16384 bytes in use
          checkpoints/0000000000000002.manifest  good                   266 bytes  a checkpoint of ~ bytes
          checkpoints/0000000000000002-0.data    good                     5 bytes  the stream of state machine 0
          checkpoints/0000000000000002-1.data    good                   ~ bytes  the stream of state machine 4294967292
          checkpoints/0000000000000002-2.data    good                   ~ bytes  groups of state machine 4294967292
          log/members                            good                     4 bytes  a copy of the members: needed if the log is ...
          log/schemas                            good                     4 bytes  a copy of the recorded schemas: the node ...
          log/spare-1.tmp                        good                     4 bytes  a spare segment: not part of the log

        TORN log/0000000000000001.seg, offset 16384: the write here is not complete: it was in progress when the process ended
          at the next start: The next start cuts it off and overwrites its bytes with zeros. If another node knows that this ...

        good: 66,~ bytes, 10 records, 1 checkpoints that verify
    """)


#: The number of voters, the first instance, and the harm: ``-`` removes files, ``+`` adds one, and ``@`` flips a bit.
HARMS = {
    "1 2 log/*@100": "CORRUPTION ~1.seg, offset 0: the segment's header ... | The node refuses ... | Keep ... only voter...",
    "1 2 log/*@8252": "CORRUPTION ~1.seg, offset 8192: a record ... | The node refuses ... | Keep ... only voter...",
    "3 2 log/*@8252": "CORRUPTION ~1.seg, offset 8192: a record ... | The node moves the whole log ... | Check the disk, ...",
    "3 2 -log/*": "CORRUPTION log/: ... has been lost | The node starts as a new incarnation... | Check the disk, then ...",
    "1 2 */*2-0.data@3": "CORRUPTION ~2-0.data, offset 0: the checksum ... the newer checkpoint of instance 3. | Check the disk.",
    "1 2 */*3.manifest@30": "CORRUPTION ~3.manifest, offset 4: ... of instance 2, and the log after it. | Check the disk.",
    "1 0 -*/*02[.-]* */*3-1.data@3": "CORRUPTION ~3-1.data, offset 0: ... | The log still has ... | Check the disk.",
    "1 3 */*3-0.data@3": "CORRUPTION ~3-0.data, ... | The node refuses to start: ... | Keep this directory...",
    "3 3 */*3-0.data@3": "CORRUPTION ~3-0.data, ... | The node fetches a checkpoint ... | Check the disk, then ...",
    "1 2 -checkpoints": "CORRUPTION checkpoints: the log begins at instance 2, ... | The node refuses ... | Keep this ...",
    "3 3 -*/*03[.-]*": "CORRUPTION checkpoints: the log begins at instance 3, ... | The node fetches ... | Start the node ...",
    "1 2 +log/making-3.tmp": "LEFT OVER log/making-3.tmp: 4 bytes that are not used | Removed at the next start.",
    "1 2 +log/spare-notes": "LEFT OVER log/spare-notes: 4 bytes that are not part of the log | The node ignores it.",
    "1 2 +checkpoints/0000000000000063-0.data": "LEFT OVER checkpoints/0~: 4 bytes ... | Removed at the next start.",
    "1 2 +checkpoints/g4-0000000000000003-0.data": "LEFT OVER checkpoints/g4-~: 4 bytes ... | Removed at the next start.",
    "1 2 +checkpoints/suspect-0000000000000063-0.data": "SET ASIDE ~: 4 bytes ... | Keep it: it may be the last copy.",
    "1 2 +quarantine/001/why.txt": "SET ASIDE quarantine/001: a log ... (4 bytes): bad | ... | Keep it until this node ...",
    "1 2 +set-aside/a/b/c": "SET ASIDE set-aside/a: a stored state ... (4 bytes): no note says why | ... | Keep it until ...",
}


@pytest.mark.parametrize("case", HARMS)
def test_verify_names_the_place_the_effect_and_the_way_out(case: str) -> None:
    nodes, first, *harms = case.split()
    written(int(nodes), int(first))
    for harm in harms:
        if harm[0] == "-":
            remove(harm[1:])
        elif harm[0] == "+":
            Path("1", harm[1:]).parent.mkdir(parents=True, exist_ok=True)
            Path("1", harm[1:]).write_text("bad\n")
        else:
            flip(*Path("1").glob(harm.split("@")[0]), int(harm.split("@")[1]))
    before, corrupt = digest(Path()), HARMS[case].startswith("CORRUPTION")
    files, finding, verdict = printed(corrupt, "inspect", "verify", 1).split("\n\n")
    shows(re.sub("\n  (at the next start|what to do):", " |", finding), HARMS[case])
    sound = len([*Path().glob("1/*/*.manifest")]) - (corrupt and harms[-1].split("@")[0].endswith(("data", "manifest")))
    shows(
        verdict, f"{'CORRUPT in 1 places' if corrupt else 'good'}: ~ bytes, ~ records, {sound} checkpoints that verify"
    )
    assert re.findall(r"(\S+) +corruption ", files) == re.findall(r"^CORRUPTION (\S+\.\w+)", finding)
    assert digest(Path()) == before


def test_logs_of_which_little_can_be_read(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("new/log").mkdir(parents=True)
    written()
    shutil.rmtree("1/checkpoints")
    shutil.copy(segment(Path("1")), segment(Path("1"), 2))
    segment(Path("1")).write_bytes(b"")
    session("""
        $ inspect verify new
        ~/new: a new node

        good: 0 bytes, 0 records, 0 checkpoints that verify
        $ inspect log new
        ~/new: the log has no segment; the next start makes a new log
        $ inspect log 1  # 1
        node          0, incarnation 00000000000000000000000000000000, started 0 times
        log           corrupt
        bootstrap     unknown

        segment 1  0000000000000001.seg  0 bytes: the header does not verify
        segment 2  0000000000000002.seg  4096 of 65536 bytes in use, 0 writes, 0 records; header: durable 1:4096, oldest 1

        CORRUPTION log/0000000000000001.seg, offset 0: the segment's header does not verify. Only the part before it is shown
    """)
    assert [(each["path"][-5:], each["offset"]) for each in lines(1, "verify", 1)[0]["findings"]] == [
        ("1.seg", 0),
        ("2.seg", 0),
    ]
    monkeypatch.setattr(StoppedNode, "read", Mock(side_effect=CorruptLog(f"{segment(Path())}, offset 7: EIO. Advice")))
    session("""
        $ inspect log 1  # 1
        CORRUPTION log/0000000000000001.seg, offset 7: EIO. Advice
        $ inspect verify 1  # 1
        ~/1: an unknown node
          log/0000000000000001.seg  corruption               0 bytes  the disk cannot read it
          log/0000000000000002.seg  not checked              0 bytes  the log is checked as a whole

        CORRUPTION log/0000000000000001.seg, offset 7: EIO
          at the next start: The node refuses to start and changes nothing. paxos inspect log shows the intact part of the log.
          what to do: Keep this directory. The reason: the members of its cluster cannot be read any more. If other nodes run, ...

        CORRUPT in 1 places: 0 bytes, 0 records, 0 checkpoints that verify
    """)


def test_the_old_bytes_of_a_recycled_segment_are_no_torn_write(tmp_path: Path) -> None:
    def said() -> tuple[list[str], str]:
        (report,) = lines(0, "verify", tmp_path)
        return [each["level"] for each in report["findings"]], lines(0, "log", tmp_path)[0]["outcome"]

    with LogStore(tmp_path, 1, segment_size=65536) as store:
        oldest = 1
        for round_ in range(1, 1000):
            store.append(PROMISE, 0, 0, ballot_bytes(round_))
            store.flush()
            number, offset = store.position
            if number > oldest:
                store.recycle(oldest)
                oldest += 1
            file = tmp_path / "log" / f"{number:016x}.seg"
            if any(file.read_bytes()[offset + 8192 :]):
                break
    with StoppedNode(tmp_path) as node:
        assert node.read().erase, "the last segment is a recycled file"
        assert node.end is not None
        number, end = node.end
    assert said() == ([], "good")
    flip(tmp_path / "log" / f"{number:016x}.seg", end - 1)
    assert said() == (["torn"], "torn")


@pytest.mark.parametrize("command", ["verify", "log"])
def test_directories_in_use_or_without_a_log_are_refused(command: str, tmp_path: Path) -> None:
    with LogStore(tmp_path / "1", 1, segment_size=65536):
        assert "is in use by the process with pid" in complaint(2, "inspect", command, 1)
    assert "does not exist" in complaint(2, "inspect", command, "none")
    assert "there is no log/ in it" in complaint(2, "inspect", command, tmp_path)
    assert os.listdir() == ["1"]


# -- log


def test_log_prints_an_overview(directory: Path) -> None:
    before = digest(directory)
    node, first = lines(0, "log", directory)
    assert (node["kind"], node["bootstrapped"], node["outcome"], node["group"]) == ("node", True, "good", 0)
    assert (node["chosen"], node["checkpoint"], node["first_instance"]) == (12, 11, 11)
    assert [member["node"] for member in node["members"]] == [1]
    assert node["promised"]["node"] == 1
    assert (first["kind"], first["number"], first["header"]["node"]) == ("segment", 1, 1)
    assert first["size"] == segment(directory).stat().st_size
    assert first["used"] == 4096 * (first["writes"] + 1)
    (told,) = lines(0, "log", directory, "--instance", 3)
    assert told["value"][0]["hex"] == v.encode_set(b"key", b"value\x012", 0).hex()
    assert segment(directory).read_bytes()[told["offset"] + 13] == 6
    assert digest(directory) == before


def test_log_prints_selected_records_and_instances() -> None:
    old = Leftovers(Path(), 2)
    old.chosen.update({0: value("gone"), 1: (LEADER, 0, takeover(2)), 2: (LEADER, 0, lasting(2, 1_500_000_000))})
    old[1].checkpoint(1)
    old[1].base(1, (1, 1))
    old[1].learn()
    old[1].learn()
    old[1].accept(3, (2, 1), value("old"))
    old[1].accept(3, (3, 2), value("newer"))
    old.close()
    session("""
        $ inspect log 1
        node          1, incarnation ~, started 1 times
        log           good
        bootstrap     finished, cluster id 1122334455667788, alpha 64
                        node 1  ~  voter
                        node 2  ~  voter
        membership    version 0
                        node 1  ~  voter
                        node 2  ~  voter
        leader        node 2, version 1; leases of 1.5 s
        promise       round 3 of node 2
        watermark     3 instances known to be chosen, chain checksum ~
        accepted      1 instances above it
        log begins    at instance 1
        checkpoint    of instance 1

        segment 1  0000000000000001.seg  16384 of 65536 bytes in use, 3 writes, 10 records; header: durable 1:4096, oldest 1
        $ inspect log 1 --records --limit 3
        1:4152  identity  incarnation=~ node=1 restart_count=1
        1:4208  starts  starts=1
        1:8248  bootstrap  cluster_id=1122334455667788 alpha=64 members=1,2
        $ inspect log 1 --records --from 2 --to 2 --group 0
        1:8688  learn 2  chosen=2 chain=~ kind=leader values=0 bytes=32
        $ inspect log 1 --records --type bootstrapped --json
        {"kind": "record", "segment": 1, "offset": 8352, "type": "bootstrapped", "group": 0, "body": {}}
        $ inspect log 1 --records --to 1 --type base --type promise
        1:8384  base 1  ballot=1.1 ... was_member=True version=0 members=1,2 in_force=0 as_of=0 before=1,2 ... leader_as_of=0 ...
        $ inspect log 1 --records --type write --limit 2
        1:4096  write  restart_count=1 length=4096 records=2
        1:8192  write  restart_count=1 length=4096 records=7
        $ inspect log 1 --instance 0  # 1
        instance 0: the log begins at instance 1; `paxos inspect history` shows older ones if it has a copy
        $ inspect log 1 --instance 2
        instance 2: chosen; learn at log/0000000000000001.seg, offset 8688
          chosen=2 chain=~ kind=leader values=0 bytes=32
          {'node': 2, 'incarnation': '000000000000000e0000000000000016', 'lease_ns': 1500000000}
        `paxos inspect history --from 2 --to 2` decodes the commands of a chosen instance
        $ inspect log 1 --instance 3 --hex
        instance 3: accepted, not known to be chosen; accept at log/0000000000000001.seg, offset 8920
          ballot=3.2 incarnation=~ chosen=3 chain=~ kind=batch values=1 bytes=41
          index 0, checksum ~: value of node 1, state machine 0, 5 bytes: 6e65776572
        instance 3: an older value; accept at log/0000000000000001.seg, offset 8784
          ballot=2.1 incarnation=~ chosen=3 chain=~ kind=batch values=1 bytes=39
          index 0, checksum ~: value of node 1, state machine 0, 3 bytes: 6f6c64
        `paxos inspect history --from 3 --to 3` decodes the commands of a chosen instance
        $ inspect log 1 --instance 4  # 1
        instance 4: only 3 instances are known to be chosen, and this node has accepted no value for it
    """)
    assert [each["instance"] for each in lines(0, "log", 1, "--records", "--from", 2)] == [2, 3, 3]


@pytest.mark.long
def test_log_ends_silently_if_nobody_reads_its_output(directory: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", "paxos", "inspect", "log", str(directory)]
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, check=False)
    os.close(writer)
    assert (done.returncode, done.stderr) == (1, b"")


@pytest.fixture
def members(tmp_path: Path) -> Leftovers:
    """Nodes 1 and 2 are voters. A change at instance 1 adds learner 7, which is to replace node 2, and observer 9. A
    change at instance 2 makes node 7 a voter and has node 2 leave. Node 7 received the first of these memberships."""
    old = Leftovers(tmp_path, 2)
    old.choose(1)
    late = old.late(7)
    rows = [row(node, inc=old[node].incarnation, address=b"10.0.0.%d:7101" % node) for node in (1, 2)]
    rows += [row(7, LEARNER, late.incarnation, instead=2, address=b"host7:1"), bytes(40), row(9, OBSERVER, (0, 0))]
    late.welcome([old[1], old[2]], membership(rows, 1, as_of=2))
    old.change(table(rows), 1, 2)
    rows[1] = row(2, LEAVING, old[2].incarnation)
    rows[2] = row(7, inc=late.incarnation)
    old.change(table(rows, 1), 1, 2)
    old.close()
    return old


def test_log_prints_members_and_membership_changes(members: Leftovers) -> None:
    seven = "{:016x}{:016x}".format(*members[7].incarnation)
    (node, _), (change,) = lines(0, "log", 1), lines(0, "log", 1, "--instance", 1)
    assert (node["membership_version"], node["in_force"], node["before"], node["as_of"]) == (2, 66, [1, 2], 3)
    assert [(each["member_index"], each["since"]) for each in node["members"]] == [(0, 0), (1, 0), (2, 66), (4, 65)]
    assert change["change"]["members"][2] == {
        "node": 7, "member_index": 2, "role": "learner", "incarnation": seven, "instead": 2, "address": "host7:1",
    }  # fmt: skip
    shows(printed(0, "inspect", "log", 1).partition("membership    ")[2].partition("promise")[0], f"""
        version 2
                        node 1  ~  voter at 10.0.0.1:7101
                        node 2  ~  leaving
                        node 7  {seven}  voter, votes count from instance 66 on
                        node 9  {"0" * 32}  observer
                        in force from instance 66 on; below it nodes 1, 2 vote
        leader        none yet
    """)  # fmt: skip
    session("""
        $ inspect log 1 --instance 1
        instance 1: chosen; accept at log/0000000000000001.seg, offset 8576
          ballot=1.1 incarnation=~ chosen=1 chain=~ kind=change values=0 bytes=241
          changes version 0 of the membership into
            node 1  ~  voter at 10.0.0.1:7101
            node 2  ~  voter at 10.0.0.2:7101
            node 7  ~  learner at host7:1, instead of node 2
            node 9  00000000000000000000000000000000  observer
        `paxos inspect history --from 1 --to 1` decodes the commands of a chosen instance
    """)


@pytest.mark.parametrize(
    "data", [b"", bytes(7), table([row(1)])[:-1], table([row(1)]) + b"x", b"\0\0\0\0\2\0\0\0" + row(1)]
)
def test_log_reports_a_malformed_membership_change(tmp_path: Path, data: bytes) -> None:
    old = Leftovers(tmp_path, 1)
    old[1].accept(0, (1, 1), (CHANGE, 0, data))
    old.close()
    *_, corruption = lines(1, "log", tmp_path / "1")
    assert "contradicts the records before it" in corruption["why"]
    assert f"offset {corruption['offset']}: the record here (accept, instance 0)" in printed(1, "inspect", "verify", 1)
    (told,) = lines(0, "log", tmp_path / "1", "--instance", 0)
    assert told["change"] == {"malformed": len(data)}
    assert f"  {{'malformed': {len(data)}}}\n" in printed(0, "inspect", "log", str(tmp_path / "1"), "--instance", "0")


def test_log_prints_the_membership_that_a_new_node_received(members: Leftovers) -> None:
    seven = members.path / "7"
    (node, _) = lines(0, "log", seven)
    assert [(m["node"], m["role"]) for m in node["first_members"]] == [
        (1, "voter"), (2, "voter"), (7, "learner"), (9, "observer"),
    ]  # fmt: skip
    assert [m["node"] for m in node["members"]] == [1, 2, 7, 9]
    assert (node["outsider"], node["chosen"], node["membership_version"]) == (False, 0, 1)
    out = printed(0, "inspect", "log", seven)
    assert "all instances below 2 are chosen, but this log does not have all of them" in out
    assert "in force from" not in out
    (told,) = lines(0, "log", seven, "--records", "--type", "bootstrap")
    assert told["body"]["members"][2]["address"] == "host7:1"
    (report,) = lines(0, "verify", seven)
    assert report["members"] == 4


def test_log_omits_the_old_voters_after_a_change_is_in_force(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 2)
    old.change(table([*old.rows(), row(7)]), 1, 2)
    old.choose(ALPHA - 1, 1, 2)
    old.choose(ALPHA, 2)
    old.close()
    for node, told in ((1, True), (2, False)):
        assert ("in force from instance 64 on" in printed(0, "inspect", "log", node)) is told


@pytest.mark.parametrize("wrong", [b"x", b"\0", bytes(40)])
def test_a_malformed_record_is_marked_as_such(wrong: bytes) -> None:
    told = bytes(32) + bytes(8) + membership([row(1), row(2, address=b"host:1")])
    assert Record(0, 9, 0, 3, told).fields()["version"] == 0
    assert Record(0, 9, 0, 3, told + wrong).fields() == {"malformed": len(told + wrong)}
    assert Record(0, 9, 0, 3, told[:-1]).fields() == {"malformed": len(told) - 1}
    assert Record(0, 9, 0, 3, told[:-20]).fields() == {"malformed": len(told) - 20}


def test_advice_about_corruption_depends_on_the_present_members(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 1)
    old.change(table([row(1, inc=old[1].incarnation), row(2, OBSERVER, (0, 0))]), 1)
    old[1].store.flush()
    old[1].promise((1, 1))
    old[1].store.flush()
    old[1].promise((1, 1))
    old.close()
    with StoppedNode(tmp_path / "1") as node:
        place = list(node.writes(1))[-2].offset
    flip(tmp_path / "1" / "log" / f"{1:016x}.seg", place + 60)
    (report,) = lines(1, "verify", tmp_path / "1")
    assert report["members"] == 2
    assert "refuses to start" in report["findings"][0]["meaning"], "an observer cannot take the only voter in again"
    assert "only voter" in report["findings"][0]["way_out"]


def test_log_prints_a_corrupt_log_up_to_the_corruption(directory: Path) -> None:
    flip(segment(directory), 3 * 4096 + 60)
    *records, corruption = lines(1, "log", directory, "--records")
    assert [record["type"] for record in records] == ["identity", "starts", "bootstrap", "starts"]
    assert (corruption["kind"], corruption["segment"], corruption["offset"]) == ("corruption", 1, 3 * 4096)
    *writes, corruption = lines(1, "log", directory, "--records", "--type", "write")
    assert [write["offset"] for write in writes] == [4096, 2 * 4096]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--limit", "3"], "go with --records"),
        (["--group", "1"], "no group 1. It has these groups: none besides the first one"),
        (["--hex"], "goes with --instance"),
        (["--records", "--instance", "3"], "not both"),
        (["--records", "--from", "5", "--to", "4"], "--from 5 is above --to 4"),
        (["--records", "--type", "write", "--from", "4"], "of all groups and instances"),
        (["--records", "--type", "vote"], "'vote' is not one of"),
        (["--instance", "-1"], "-1 is not in the range"),
    ],
)
def test_wrong_options_of_log_are_refused(directory: Path, options: list[str], words: str) -> None:
    assert words in complaint(2, "inspect", "log", str(directory), *options)


# -- checkpoint


def test_checkpoint_prints_why_a_node_cannot_make_one(caplog: pytest.LogCaptureFixture) -> None:
    with paxos.SyncNode.open("1", node_id=1, cluster=book(1), state_machine=Bare, serve=(at := book(1)[1])) as node:
        node.wait_ready(DEADLINE)
        assert "no checkpoint is possible" in complaint(1, "admin", "checkpoint", "--at", at)
    assert "no checkpoint could be made: no checkpoint is possible" in caplog.text


def test_checkpoint_asks_a_running_node_for_a_checkpoint() -> None:
    with paxos.SyncNode.open(
        "1", node_id=1, cluster=book(1), state_machine=KvStateMachine, mirror=False, serve="unix:s"
    ) as node:
        node.propose(v.encode_set(b"k", b"v", 0), timeout=DEADLINE)
        session("""
            $ admin checkpoint --at unix:s --json
            {"node": 1, "groups": [{"name": "", "before": 0, "checkpoint": 2}], "elsewhere": []}
            $ admin checkpoint --at unix:s
            node 1: the main state machine: the newest checkpoint already holds all 2 instances
            $ admin resume --at unix:s --all
            the main state machine: timers, outbox and queues are allowed
        """)
        assert "exactly one of" in complaint(2, "admin", "resume", "--at", "unix:s")


@pytest.mark.usefixtures("all_nodes_fail")
def test_skip_skips_a_value_that_the_service_cannot_apply(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def body() -> None:
        alarms: list[paxos.Alarm] = []
        async with cluster(
            tmp_path, 1, machine=KvStateMachine, on_alarm=alarms.append, serve=(at := book(1)[1])
        ) as nodes:

            async def skip(*words: object) -> int:
                return await asyncio.to_thread(main, ["admin", "skip", *map(str, words), "--at", at])

            with pytest.raises(paxos.StateMachineFailed):
                await nodes[1].propose(bytes([v.VERSION + 1, 1]))  # a later release wrote it
            (alarm,) = alarms
            command = f"paxos admin skip {alarm.instance} {alarm.index} {alarm.checksum} --at ADDRESS"
            assert command in alarm.text
            assert await skip(alarm.instance, alarm.index, "0" * 8) == 1
            assert f"has not failed at the value {alarm.instance} {alarm.index} 00000000" in capsys.readouterr().err
            assert await skip(alarm.instance, alarm.index, "poison") == 1
            assert "must have 8 hexadecimal digits" in capsys.readouterr().err
            assert await skip(alarm.instance, alarm.index, alarm.checksum) == 0
            assert "restart-needed" in capsys.readouterr().out
            assert [alarm.cause for alarm in alarms] == ["apply-failed", "value-skipped"]
        async with cluster(tmp_path, 1, machine=KvStateMachine) as nodes:
            await nodes[1].propose(v.encode_set(b"k", b"v", 0))

    asyncio.run(body())


@pytest.fixture
def other_server() -> Iterator[tuple[int, list[bytes]]]:
    """A server that sends the given bytes to the first client."""
    says: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                connection.recv(1000)
                connection.sendall(says[0])

        thread = threading.Thread(target=serve)
        thread.start()
        yield server.getsockname()[1], says
        thread.join()


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"-ERR unknown command\r\n", b"$8\r\n# Server\r\n", b":1\r\n", b""]
)
def test_checkpoint_refuses_an_address_that_is_no_node(other_server: tuple[int, list[bytes]], answer: bytes) -> None:
    port, says = other_server
    says.append(answer)
    assert "Name the address that a running node has as serve" in complaint(
        1, "admin", "checkpoint", "--at", f"127.0.0.1:{port}"
    )
