"""Commands name a cluster by its id, and not by its whole token."""

import shutil
from pathlib import Path

import pytest

import paxos
from backups import SMALL
from mirror_machines import Journal
from nodes import DEADLINE, book
from paxos.cli import main
from paxos.offline.stopped_node import StoppedNode


def halves(directory: str) -> tuple[str, str]:
    """Returns the cluster id, and the second half of the token."""
    with StoppedNode(directory) as node:
        token = node.system().cluster_token
    assert token
    return token[:16], token[16:]


@pytest.mark.parametrize("form", ["", "--json"])
def test_commands_show_the_cluster_id_and_never_the_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], form: str
) -> None:
    monkeypatch.chdir(tmp_path)

    def output(line: str, status: int = 0) -> str:
        assert main([*line.split(), *form.split()]) == status
        return "".join(capsys.readouterr())

    at = book(1)[1]
    with paxos.SyncNode.open("old", node_id=1, cluster=book(1), state_machine=Journal, serve=at, **SMALL) as node:
        node.execute(b"a", timeout=DEADLINE)
        node.admin.checkpoint()
        of_old = [output(f"backup create --at {at} saved")]
    of_old += map(output, ["inspect log old", "inspect log old --records", "recover old --copies"])
    of_old.append(output("inspect verify saved"))
    restoring = output("backup restore saved --replace --cluster 1=127.0.0.1:7101 --to restored")
    recovering = output("recover old --copies --new-cluster --to recovered --yes")
    report = Path("recovered/recovered.json").read_text()
    with StoppedNode("restored/1") as stopped:
        new_epoch = stopped.system().chosen - 1
    value = output(f"inspect log restored/1 --instance {new_epoch} --hex")
    old, restored, recovered = map(halves, ["old", "restored/1", "recovered/1"])
    shutil.copytree("old/checkpoints", "restored/1/checkpoints", dirs_exist_ok=True)
    mixed = output("inspect verify restored/1", 1), output("recover old recovered/1 --copies", 1)

    for text, clusters in [
        *((text, [old]) for text in of_old),
        (restoring, [restored]),
        (recovering, [old, recovered]),
        (report, [old, recovered]),
        (value, [old, restored]),
        (mixed[0], [old, restored]),
        (mixed[1], [old, recovered]),
    ]:
        for id_, _ in clusters:
            assert id_ in text or id_.encode().hex() in text
        for _, secret in old, restored, recovered:
            assert secret not in text
            assert secret.encode().hex() not in text
