"""``paxos recover`` on logs that the test writes itself: what it keeps, and what it reports as possibly lost."""

import io
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from commands import complaint, printed, session, shows
from frames import CHANGE, lasting, row, table, takeover
from leftovers import (
    ALPHA,
    NOOP,
    SEGMENT_BYTES,
    Data,
    Leftovers,
    OldLog,
    analyze,
    chain_behind,
    digest,
    flip,
    refused,
    segment,
    value,
)
from marks import long_cases
from paxos import ConfigError, StorageError
from paxos.cli import main
from paxos.errors import CorruptLog, DirectoryInUse, RecoveryRefused
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.system.records import SYSTEM_ID, NewEpoch
from paxos.native.log._data_dir import DataDir, corruption_text
from paxos.native.log._segments import LogStore
from paxos.native.log.quarantine_mark import mark
from paxos.offline import Recovery, make_cluster, verify
from paxos.offline.log_records import batch_value
from paxos.offline.stopped_node import StoppedNode

LATER = (2, 2)


def kept(*directories: Path, **options: Any) -> dict[int, Data]:
    with Recovery(directories, **options) as recovery:
        return {instance: (value.number, value.count, value.data) for instance, value in recovery.values()}


def offset_of(path: Path, instance: int, kind: str = "accept") -> int:
    """Where a record stands in the first segment."""
    with StoppedNode(path) as node:
        return next(r.position for r in node.records() if r.type == kind and r.instance == instance) - SEGMENT_BYTES


# -- what is kept


def test_all_values_that_the_survivor_knows_are_kept(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(5)
    old.close()
    report = analyze(*old.dirs(2))
    assert (report.certain, report.kept, report.known_chosen, report.checkpoint) == (5, 5, 5, 0)
    assert report.lost == [1, 3]
    assert report.may_be_lost_from == 5, "the two lost nodes are a majority by themselves"
    assert (report.unknown, report.dropped, report.certainly_lost) == ([], [], None)
    assert kept(*old.dirs(2)) == old.chosen


def test_the_longest_of_several_logs_counts(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 5)
    old.choose(4)
    old.choose(9, 1, 2, 3)
    old.close()
    report = analyze(*old.dirs(5, 3))
    assert (report.certain, report.kept) == (9, 9)
    assert kept(*old.dirs(5, 3)) == old.chosen


def test_above_the_watermark_the_value_of_the_highest_ballot_is_kept(tmp_path: Path) -> None:
    """Nodes 2 and 4 of five are left. At instance 3, node 4 has an older value, and node 2 has the value that nodes 1,
    2 and 3 chose."""
    old = Leftovers(tmp_path, 5)
    old.choose(3)
    old[4].accept(3, (1, 1), value("older"))
    old[4].accept(4, (1, 1), value("alone"))
    old[2].accept(3, LATER, value("newer"))
    old.close()
    for order in ((2, 4), (4, 2)):
        report = analyze(*old.dirs(*order))
        assert (report.certain, report.kept) == (3, 5)
        told = [(found.instance, found.round, found.proposer, found.nodes) for found in report.unknown]
        assert told == [(3, 2, 2, [2]), (4, 1, 1, [4])]
        assert report.may_be_lost_from == 3, (
            "the three lost nodes may have chosen another value at instance 3 under a higher ballot"
        )
        assert kept(*old.dirs(*order)) == {**old.chosen, 3: value("newer"), 4: value("alone")}
    assert analyze(*old.dirs(4)).unknown[0].round == 1


def test_the_highest_ballot_in_a_log_counts_not_its_last_record(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old[2].accept(0, LATER, value("newer"))
    old[2].accept(0, (1, 1), value("older"))
    old.close()
    assert kept(*old.dirs(2)) == {0: value("newer")}


def test_nothing_is_kept_after_the_first_missing_instance(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old[2].accept(3, (1, 1), NOOP)
    old[2].accept(5, (1, 1), value("built on what nobody has"))
    old.close()
    report = analyze(*old.dirs(2))
    assert (report.certain, report.kept) == (3, 4)
    assert [(found.instance, found.kind) for found in report.unknown] == [(3, "no-op")]
    assert [(found.instance, found.nodes, found.values) for found in report.dropped] == [(5, [2], 1)]
    assert report.certainly_lost is None


@pytest.mark.parametrize("above", [-1, 0, 3])
def test_a_record_above_alpha_proves_that_lower_instances_are_lost(tmp_path: Path, above: int) -> None:
    """A leader proposes nothing at or above chosen + alpha. So a record there proves that the instances below were
    chosen."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old[2].accept(3 + ALPHA + above, (1, 1), value("far above"))
    old.close()
    report = analyze(*old.dirs(2))
    assert report.kept == 3
    assert report.certainly_lost == (None if above < 0 else (3, 3 + above + 1))
    assert [found.instance for found in report.dropped] == [3 + ALPHA + above]


def test_half_of_an_even_cluster_loses_no_acknowledged_value(tmp_path: Path) -> None:
    """Two of four nodes cannot choose anything alone."""
    old = Leftovers(tmp_path, 4)
    old.choose(3)
    old[2].accept(3, (1, 1), value("perhaps"))
    old[1].accept(4, (1, 1), value("not acknowledged: nobody has 3 at the majority's ballot"))
    old.close()
    report = analyze(*old.dirs(2, 3))
    assert (report.quorum, report.lost, report.may_be_lost_from) == (3, [1, 4], None)
    assert (report.certain, report.kept) == (3, 4)
    assert analyze(*old.dirs(2)).may_be_lost_from == 3, "only one node of four is left"


def accepted_by_two(tmp_path: Path) -> Leftovers:
    """Nodes 1 and 2 of three, with a corrupt log on node 2. Two such nodes cannot start, but they prove what was
    chosen."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    for node in (1, 2):
        old[node].accept(3, (1, 1), value("chosen, nobody was told"))
        old[node].accept(4, (node, node), value(f"of {node}"))
    old[2].store.flush()
    old[2].accept(5, LATER, value("corrupt"))
    old[2].store.flush()
    old.close()
    flip(segment(tmp_path / "2"), offset_of(tmp_path / "2", 5) + 40)
    return old


def test_a_value_accepted_by_a_majority_under_one_ballot_is_certain(tmp_path: Path) -> None:
    old = accepted_by_two(tmp_path)
    report = analyze(*old.dirs(1, 2))
    assert (report.certain, report.kept) == (4, 5), (
        "instance 3 was accepted by a majority under one ballot, instance 4 under two ballots"
    )
    assert [(found.instance, found.round) for found in report.unknown] == [(4, 2)]
    assert report.may_be_lost_from == 4, "the report cannot tell what node 2 accepted after the corruption"
    assert kept(*old.dirs(1, 2))[4] == value("of 2")
    assert [(source.node, source.state, source.counts) for source in report.sources] == [
        (1, "good", True),
        (2, "corrupt", False),
    ]
    assert f"{1:016x}.seg, offset " in report.sources[1].why
    assert report.members[1].why == "its log is corrupt"


def test_the_corrupt_log_of_a_single_node_serves_up_to_the_corruption(tmp_path: Path) -> None:
    alone = Leftovers(tmp_path, 1)
    alone.choose(3)
    alone[1].store.flush()
    alone.choose(4)
    alone.close()
    flip(segment(alone.dirs(1)[0]), offset_of(alone.dirs(1)[0], 3) + 40)
    report = analyze(*alone.dirs(1))
    assert (report.kept, report.may_be_lost_from) == (3, 3)


def quarantined(tmp_path: Path) -> tuple[Leftovers, Path]:
    """The log of node 2 was corrupt and set aside, and a new one was begun."""
    old = accepted_by_two(tmp_path)
    folder = DataDir(str(tmp_path / "2"))
    folder.open()
    place = Path(folder.quarantine("a bad sector"))
    folder.close()
    LogStore(tmp_path / "2", 2, segment_size=SEGMENT_BYTES, direct=False).close()
    return old, place


def test_values_of_a_quarantined_log_are_used(tmp_path: Path) -> None:
    old, place = quarantined(tmp_path)
    report = analyze(*old.dirs(1, 2))
    assert [(source.quarantined, source.counts) for source in report.sources] == [
        (False, True),
        (False, False),
        (True, False),
    ]
    assert (report.certain, report.kept) == (4, 5)
    assert report.members[1].why == "its log is in quarantine/, so the node does not vote with it"
    assert kept(old.dirs(1)[0], place)[4] == value("of 2"), "the quarantined log is named by itself"
    without = analyze(*old.dirs(1, 2), quarantined=False)
    assert (without.certain, without.kept) == (3, 5)
    assert kept(*old.dirs(1, 2), quarantined=False)[4] == value("of 1")
    refused("is part of another directory", *old.dirs(1, 2), place, error=ConfigError)
    with Recovery([old.dirs(1)[0], place]) as recovery, pytest.raises(ConfigError, match="overlap"):
        make_cluster(recovery, tmp_path / "2" / "new", [1])


# -- checkpoints


def with_checkpoints(tmp_path: Path) -> Leftovers:
    """Node 2 has checkpoints of instances 4 and 7, and its log begins at 7. The log of node 3 begins at 0 and ends at
    6."""
    old = Leftovers(tmp_path, 5)
    old.choose(6)
    old.choose(10, 1, 2, 4)
    old[2].checkpoint(4, b"four")
    old[2].checkpoint(7, b"seven")
    old[2].base(7, (1, 1))
    old.close()
    return old


def test_the_newest_checkpoint_and_the_log_after_it_are_kept(tmp_path: Path) -> None:
    old = with_checkpoints(tmp_path)
    report = analyze(*old.dirs(2, 3))
    assert (report.checkpoint, report.checkpoint_from, report.certain) == (7, str(tmp_path / "2"), 10)
    assert sorted(kept(*old.dirs(2, 3))) == [7, 8, 9]


def test_a_corrupt_checkpoint_is_skipped(tmp_path: Path) -> None:
    old = with_checkpoints(tmp_path)
    flip(next((tmp_path / "2" / "checkpoints").glob(f"{7:016x}-0.data")), 2)
    report = analyze(*old.dirs(2))
    assert (report.checkpoint, report.certain) == (4, 10), "the log still holds the instances below its BASE record"
    assert f"checkpoint 7: {7:016x}-0.data" in report.corrupt_checkpoints[0]
    flip(next((tmp_path / "2" / "checkpoints").glob(f"{4:016x}.manifest")), 20)
    report = analyze(*old.dirs(2))
    assert (report.checkpoint, report.certain, len(report.corrupt_checkpoints)) == (0, 10, 2)


def begins_above(tmp_path: Path) -> Leftovers:
    """Node 2 recovered from a checkpoint of instance 7, so its log holds nothing below. It has lost that checkpoint.
    Node 3 has one of instance 4."""
    old = Leftovers(tmp_path, 5)
    old.choose(4, 1, 3, 4)
    old.choose(10, 1, 4, 5)
    old[2].base(7, (1, 1))
    for instance in range(7, 10):
        old[2].accept(instance, (1, 1), old.chosen[instance])
    old[2].know(10)
    old[2].accept(10, (1, 1), value("more"))
    old[3].checkpoint(4)
    old[3].base(4, (1, 1))
    old.close()
    return old


def test_a_gap_is_reported_as_lost_and_must_be_accepted(tmp_path: Path) -> None:
    old = begins_above(tmp_path)
    report = analyze(*old.dirs(2, 3))
    assert (report.known_chosen, report.checkpoint, report.kept) == (10, 4, 4)
    assert report.certainly_lost == (4, 10)
    assert (report.unknown, report.may_be_lost_from) == ([], 4), "nothing is kept after a gap"
    with Recovery(old.dirs(2, 3)) as recovery:
        with pytest.raises(
            RecoveryRefused, match="instances 4 to 9 were chosen, and their values are in none of these"
        ):
            make_cluster(recovery, tmp_path / "new", [1])
        assert not (tmp_path / "new").exists()
        made = make_cluster(recovery, tmp_path / "new", [1], accept_loss=True)
    assert made.chosen == 4 + 3, (
        "the version of the leadership, the length of leases and the epoch follow the kept values"
    )


def test_no_new_cluster_is_made_without_values(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.close()
    assert analyze(*old.dirs(2)).kept == 0
    with Recovery(old.dirs(2)) as recovery, pytest.raises(RecoveryRefused, match="nothing would be kept"):
        make_cluster(recovery, tmp_path / "new", [1])


def test_logs_without_their_beginning_are_refused(tmp_path: Path) -> None:
    old = begins_above(tmp_path)
    refused("no checkpoint here is intact, and every log begins above instance 0", *old.dirs(2))


def test_values_from_a_quarantine_mark_on_are_not_used(tmp_path: Path) -> None:
    """Node 2 left a quarantine mark, because the majority had another value at instance 7."""
    old = Leftovers(tmp_path, 3)
    old.choose(10)
    old[2].checkpoint(6)
    old[2].checkpoint(8)
    mark(old[2].store.files(), 7, "the majority has something else")
    old[2].accept(10, LATER, value("of another history"))
    old.close()
    report = analyze(*old.dirs(2))
    assert (report.checkpoint, report.certain, report.kept) == (6, 7, 7)
    assert report.may_be_lost_from == 7
    assert report.sources[0].state == "distrusted"
    assert "the majority has something else" in report.sources[0].why


# -- what is refused


def test_a_majority_of_intact_logs_is_refused(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    refused("a majority is here: of 3 voters the logs of nodes 1, 3 are intact.*start these nodes", *old.dirs(3, 1))


def test_copies_of_a_majority_make_a_new_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    command = ["recover", *map(str, old.dirs(1, 2, 3)), "--new-cluster", "--to", str(tmp_path / "new"), "--yes"]
    assert main(command) == 1
    assert "add --copies" in capsys.readouterr().err
    assert "everything from instance 3 on, for example what is newer than the copies" in printed(
        0, *command, "--copies"
    )
    assert {path.name for path in (tmp_path / "new").iterdir()} == {"1", "2", "3", "recovered.json"}


def test_a_member_that_may_be_replaced_does_not_count_for_a_majority(tmp_path: Path) -> None:
    """Node 3 accepted a change that replaces node 2. So the incarnation of node 2 given here may not be a member any
    more."""
    old = Leftovers(tmp_path, 4)
    old.choose(3)
    rows = [row(node, inc=(77, 78) if node == 2 else old[node].incarnation) for node in (1, 2, 3, 4)]
    old[3].accept(3, (1, 1), (CHANGE, 0, table(rows)))
    old.close()
    assert analyze(*old.dirs(2, 1)).may_be_lost_from is None
    report = analyze(*old.dirs(2, 3))
    assert report.members[1].why == "it may have been replaced or removed: a log has accepted a change that does so"
    assert report.may_be_lost_from == 3, "the three other nodes may continue without node 3"
    refused("a majority is here", *old.dirs(1, 3, 4))


def test_directories_of_two_clusters_are_refused(tmp_path: Path) -> None:
    one, other = Leftovers(tmp_path / "a", 3), Leftovers(tmp_path / "b", 1)
    other[1].cluster_token = (5, 6)
    one.close()
    other[1].checkpoint(0)
    other.close()
    refused(
        "has the cluster id 1122334455667788, but .* has the cluster id 0{15}5:",
        one.dirs(2)[0],
        other.dirs(1)[0],
    )
    foreign = OldLog(tmp_path / "c", 1, {})
    foreign.bootstrap([foreign], (7, 8))
    foreign.close()
    refused("name directories of one cluster only", one.dirs(2)[0], tmp_path / "c")


def test_two_copies_of_a_node_are_refused(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    shutil.copytree(tmp_path / "2", tmp_path / "copy")
    refused("are copies of the log of one node, 2", tmp_path / "2", tmp_path / "copy")
    refused("is named twice", tmp_path / "2", tmp_path / "2" / ".." / "2", error=ConfigError)


def test_contradicting_logs_are_refused_with_the_instance(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 5)
    old.choose(4)
    for node in (2, 3):
        for instance in range(4, 8):
            old[node].learn(value(f"{instance} of {node if instance == 6 else 'all'}"))
    old.close()
    refused("contradict one another at instance 6: a value that one of them calls chosen", *old.dirs(2, 3))
    assert analyze(*old.dirs(2)).certain == 8


def test_logs_that_differ_below_their_first_instance_are_refused(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 5)
    old.choose(4, 2)
    old[3].values = {instance: value("other") for instance in range(4)}
    old[3].base(3, (1, 1))
    old.close()
    refused("contradict one another somewhere below instance 3", *old.dirs(2, 3))


def test_a_checkpoint_that_contradicts_a_log_is_refused(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 5)
    old.choose(4)
    for instance in range(4, 8):
        old[2].learn(value(f"{instance}"))
    old.chosen.update({instance: value("other") for instance in range(4, 8)})
    old[3].checkpoint(6)
    old.close()
    refused("checkpoint 6 in .* contradict one another below instance 6", *old.dirs(2, 3))


def test_two_values_under_one_ballot_are_refused(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 5)
    old.choose(4)
    old[2].accept(4, (1, 1), value("a"))
    old[3].accept(4, (1, 1), value("b"))
    old.close()
    refused("in what they accepted under one ballot at instance 4", *old.dirs(2, 3))


def test_directories_that_never_belonged_to_a_cluster_are_refused(tmp_path: Path) -> None:
    refused("there is no log/ in it", tmp_path, error=ConfigError)
    assert list(tmp_path.iterdir()) == []
    LogStore(tmp_path / "1", 1, segment_size=SEGMENT_BYTES, direct=False).close()
    refused("none of these directories was ever part of a cluster", tmp_path / "1")
    (tmp_path / "2" / "log").mkdir(parents=True)
    refused("none of these directories was ever part of a cluster", tmp_path / "2")
    refused("no directory was named", error=ConfigError)


def test_a_running_node_is_refused_and_recovery_locks_the_directory(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old[1].store.flush()
    refused("is in use by the process with pid", *old.dirs(1), error=DirectoryInUse)
    old.close()
    with Recovery(old.dirs(1)), pytest.raises(DirectoryInUse):
        LogStore(tmp_path / "1", 1)
    LogStore(tmp_path / "1", 1).close()


def test_after_a_read_error_recovery_asks_for_a_copy_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = Leftovers(tmp_path, 3)
    old.close()

    def unreadable(*arguments: object) -> None:
        raise CorruptLog(corruption_text("segment", 4096, "the disk cannot read it"))

    monkeypatch.setattr(StoppedNode, "read", unreadable)
    refused("the disk cannot read it.*name the copy", *old.dirs(2))


def test_an_unreadable_log_is_reported_as_corrupt(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    flip(segment(tmp_path / "3"), 100)
    report = analyze(*old.dirs(2, 3))
    assert report.sources[1].state == "corrupt"
    assert (report.certain, report.lost) == (3, [1, 3])
    refused("none of these directories was ever part|who the members", *old.dirs(3))


# -- what is made


@pytest.mark.parametrize("nodes", [[1, 2, 3], [7], [2, 9]])
def test_new_logs_belong_to_a_new_cluster_and_hold_all_values(
    tmp_path: Path, nodes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.offline.recovery.new_cluster.epoch_at", lambda wall: 77)
    old = with_checkpoints(tmp_path)
    with Recovery(old.dirs(2, 3)) as recovery:
        made = make_cluster(recovery, tmp_path / "new", nodes)
        report, old_token = recovery.report, recovery.first.cluster_token
    with StoppedNode(made.directories[nodes[0]]) as stopped:
        token = stopped.system().cluster_token or ""
    assert (report.cluster_id, made.cluster_id) == (old_token[:16], token[:16])
    assert sorted(path.name for path in (tmp_path / "new").iterdir()) == sorted(["recovered.json", *map(str, nodes)])
    last = {10: (3, 0, takeover(0, above=1 << 32)), 11: (3, 0, lasting(0, 0))}
    epoch = batch_value(SYSTEM_ID, [NewEpoch(77, old_token, cluster=token).encode()])
    assert made.chain == epoch.chained(chain_behind({**old.chosen, **last}, 12), 12)
    assert made.directories == {node: str(tmp_path / "new" / str(node)) for node in nodes}
    told = json.loads((tmp_path / "new" / "recovered.json").read_text())
    assert (told["new_cluster_id"], told["certain"]) == (made.cluster_id, 10)
    incarnations = set()
    for node in nodes:
        assert verify(made.directories[node]).good
        with StoppedNode(made.directories[node]) as stopped:
            system = stopped.system()
            types = [record.type for record in stopped.records()]
            body = next(record.body for record in stopped.records() if record.type == "base")
            (manifest,) = CheckpointStore(stopped.folder.files()).list()
        assert manifest.cluster_token.hex() == token
        assert body.endswith(manifest.membership), "the new members are in it, otherwise no other node could install it"
        assert len(manifest.membership) > 30 * len(nodes)
        assert types == [
            "identity",
            "starts",
            "promise",
            "base",
            *["learn"] * 6,
            "bootstrap",
            "bootstrapped",
            "watermark",
        ]
        assert (system.cluster_token, system.bootstrapped, system.chosen, system.first_instance) == (
            token,
            True,
            13,
            7,
        )
        assert made.cluster_id != report.cluster_id
        assert [member["node"] for member in system.members] == nodes
        assert (system.incarnation, node) in [(member["incarnation"], member["node"]) for member in system.members]
        incarnations.add(system.incarnation)
        # The new cluster starts above all ballots that lost nodes of the old one may still use.
        assert system.promised is not None
        assert system.promised[0] >= 1 + (1 << 32)
    assert len(incarnations) == len(nodes)
    assert not incarnations & {f"{high:016x}{low:016x}" for log in old.logs.values() for high, low in [log.incarnation]}
    refused("a majority is here", *[Path(path) for path in made.directories.values()])


@pytest.mark.parametrize(
    ("to", "nodes", "words"),
    [
        ("1", [1], "overlap"),
        ("2/new", [1], "overlap"),
        (".", [1], "overlap"),
        ("none/new", [1], "is not a directory: create it"),
        ("full", [1], "exists already and is not empty"),
        ("full/file", [1], "exists already and is not empty"),
        ("new", [], "1 to 31 nodes"),
        ("new", [1, 1], "different ids, not 1, 1"),
        ("new", [0], "node id 0"),
        ("foreign", [1], "exists, but this command did not make it"),
    ],
)
def test_unsuitable_places_for_a_new_cluster_are_refused(tmp_path: Path, to: str, nodes: list[int], words: str) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "file").touch()
    (tmp_path / "foreign.unfinished").mkdir()
    (tmp_path / "foreign.unfinished" / "mine").touch()
    before = digest(tmp_path)
    with Recovery(old.dirs(1 if to == "1" else 2)) as recovery, pytest.raises(ConfigError, match=words):
        make_cluster(recovery, tmp_path / to, nodes)
    assert digest(tmp_path) == before
    assert not (tmp_path / "new.unfinished").exists()


class _Stop(Exception):
    """Interrupts a recovery."""


def stopping(after: int, error: type[BaseException]) -> tuple[Any, list[int]]:
    """Returns a progress callback that raises at its call number ``after``, and a counter of its calls."""
    calls = [0]

    def progress(what: str, done: int, of: int) -> None:
        calls[0] += 1
        if calls[0] == after:
            raise error

    return progress, calls


@pytest.mark.parametrize("error", [KeyboardInterrupt, *long_cases(_Stop, OSError)])
def test_an_interrupted_recovery_leaves_no_files(tmp_path: Path, error: type[BaseException]) -> None:
    old = with_checkpoints(tmp_path)
    before = digest(tmp_path)
    counted, calls = stopping(0, error)
    with Recovery(old.dirs(2, 3)) as recovery:
        make_cluster(recovery, tmp_path / "whole", [1, 2], progress=counted)
        shutil.rmtree(tmp_path / "whole")
        for after in range(1, calls[0] + 1):
            progress, _ = stopping(after, error)
            # Errors of the operating system are reported as errors of the library.
            with pytest.raises(StorageError if error is OSError else error):
                make_cluster(recovery, tmp_path / "new", [1, 2], progress=progress)
            assert digest(tmp_path) == before
            assert not (tmp_path / "new").exists()
            assert not (tmp_path / "new.unfinished").exists()


def test_the_next_recovery_removes_leftovers_of_a_failed_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As long as any part of the directory is left, it is marked as made by this command."""
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    calls = [0]

    def fails_at_last(path: Path) -> None:
        calls[0] += 1
        if calls[0] == 9:
            raise OSError(5, "Input/output error", str(path))
        remove(path)

    remove = shutil.rmtree
    progress, _ = stopping(1, KeyboardInterrupt)
    with Recovery(old.dirs(2)) as recovery:
        with monkeypatch.context() as patch:
            patch.setattr("paxos.offline.recovery.new_cluster.shutil.rmtree", fails_at_last)
            with pytest.raises(KeyboardInterrupt):
                make_cluster(recovery, tmp_path / "new", range(1, 10), progress=progress)
        assert len(list((tmp_path / "new.unfinished").iterdir())) == 2
        make_cluster(recovery, tmp_path / "new", [1])
    assert not (tmp_path / "new.unfinished").exists()


def test_two_recoveries_into_one_directory_exclude_each_other(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    words: list[str] = []

    def meanwhile(what: str, done: int, of: int) -> None:
        if not words:
            words.append("")
            with pytest.raises(DirectoryInUse) as caught, Recovery(old.dirs(2)) as second:
                make_cluster(second, tmp_path / "new", [1])
            words[0] = str(caught.value)

    with Recovery(old.dirs(2)) as recovery:
        make_cluster(recovery, tmp_path / "new", [1], progress=meanwhile)
    assert "another process is making a new cluster in" in words[0]
    assert verify(tmp_path / "new" / "1").good


# -- the command


def test_the_report_changes_nothing(tmp_path: Path) -> None:
    old = accepted_by_two(tmp_path)
    before = digest(tmp_path)
    one, two = map(str, old.dirs(1, 2))
    session(f"""
        $ recover {one} {two}
        cluster       id 1122334455667788, 3 members, a majority is 2
          node 1       here, and intact
          node 2       LOST: its log is corrupt
          node 3       LOST: its directory is not here
        logs
          ~/1: node 1, good; 3 instances known to be chosen, 2 accepted above them
          ~/2: node 2, corrupt; 3 instances known to be chosen, 2 accepted above them
            0000000000000001.seg, offset 12288: a record of this write does not verify, but the log was durable up to segment ...

        built from    the logs, which begin at instance 0
        kept          instances 0 to 3: certain, because they were chosen
        kept          instance 4: accepted, but perhaps not chosen
                        4: batch of 1 values, 40 bytes, ballot 2.2, accepted by 2
        MAY BE LOST   any instance from 4 on, without an upper bound: nodes 2, 3 are a majority by themselves, so they may ...

        Nothing was changed or made. To make the new cluster, add --new-cluster --to DIR. DIR must be a new directory
    """)
    told = json.loads(printed(0, "recover", one, two, "--json", "--new-cluster", "--to", tmp_path / "new", "--dry-run"))
    assert (told["kept"], told["lost"], told["made"], told["may_be_lost_from"]) == (5, [2, 3], None, 4)
    assert digest(tmp_path) == before


def test_the_command_makes_a_new_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old = begins_above(tmp_path)
    two, three = map(str, old.dirs(2, 3))
    made = ["recover", two, three, "--new-cluster", "--to", str(tmp_path / "new")]
    assert main([*made, "--yes"]) == 1
    assert "--accept-loss" in capsys.readouterr().err
    assert main([*made, "--accept-loss"]) == 2, "there is no terminal to ask"
    assert "add --yes" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
    shows(printed(0, *made, "--accept-loss", "--yes", "--nodes", "4,5").partition("; checkpoints 4\n\n")[2], """
        built from    checkpoint 4 in ~/3, and logs from there on
        kept          instances 0 to 3: certain, because they were chosen
        LOST          instances 4 to 9: were chosen, but their values are in none of these directories
        MAY BE LOST   any instance from 4 on, without an upper bound: nodes 1, 4, 5 are a majority by themselves, so ...

        A new cluster was made, id ~, ~ instances, chain checksum ~:
          node 4       ~/new/4
          node 5       ~/new/5
        Move each directory to its machine. Never copy one twice. Start each node with its id and all 2 addresses.
        Keep the old directories, but never start a node on them. ...
        could still serve clients among themselves.
    """)  # fmt: skip
    told = json.loads(printed(0, *made[:-1], tmp_path / "other", "--accept-loss", "--yes", "--json"))
    assert told["made"]["directories"] == {node: str(tmp_path / "other" / node) for node in "12345"}
    assert sorted(path.name for path in (tmp_path / "other").iterdir()) == ["1", "2", "3", "4", "5", "recovered.json"]


@pytest.mark.parametrize("answer", ["n", "y"])
def test_the_command_asks_before_it_makes_a_cluster(
    tmp_path: Path, answer: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old.close()
    terminal = io.StringIO(f"{answer}\n")
    monkeypatch.setattr(terminal, "isatty", lambda: True, raising=False)
    monkeypatch.setattr("sys.stdin", terminal)
    status = main(["recover", str(tmp_path / "2"), "--new-cluster", "--to", str(tmp_path / "new")])
    assert status == (0 if answer == "y" else 130)
    assert (tmp_path / "new").exists() == (answer == "y")
    assert "gone for good" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--new-cluster"], "--new-cluster needs --to DIR"),
        (["--new-cluster", "--to", "new", "--json"], "needs --yes"),
        (["--nodes", "1,x"], "is not a list of node ids"),
        (["--nodes", "0"], "is not a list of node ids"),
        (["--to", "{base}/2/log"], "overlap"),
    ],
)
def test_wrong_options_of_recover_are_refused(tmp_path: Path, options: list[str], words: str) -> None:
    old = Leftovers(tmp_path, 3)
    old.close()
    assert words in complaint(2, "recover", str(tmp_path / "2"), *[option.format(base=tmp_path) for option in options])


def test_a_missing_or_foreign_directory_is_wrong_usage(tmp_path: Path) -> None:
    assert main(["recover"]) == 2
    assert main(["recover", str(tmp_path / "none")]) == 2
    assert "there is no log/ in it" in complaint(2, "recover", str(tmp_path))
    assert "Examples:\n    paxos recover /mnt/old2 " in printed(0, "recover", "--help")
