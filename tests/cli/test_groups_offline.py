"""``paxos inspect verify``, ``paxos inspect log`` and ``INFO`` for a node with several groups."""

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from commands import complaint, printed, shows
from mirror_machines import Journal
from nodes import DEADLINE, book, cluster, until
from paxos.cli import main
from paxos.kv import KvStateMachine
from paxos.offline import verify


async def _live(path: Path) -> None:
    """Runs a node with the groups 1 and 3. Group 2 was dropped. No record of the checks follows a checkpoint."""
    kinds: Any = {"journal": Journal}
    async with cluster(
        path, 1, machine=KvStateMachine, mirror=False, kinds=kinds, check_results=False, serve=(at := book(1)[1])
    ) as nodes:
        for name in ("one", "gone", "three"):
            group = await nodes[1].create_group(name, kind="journal", timeout=DEADLINE)
            await group.propose(name.encode())
            await group.admin.checkpoint()
        await nodes[1].drop_group("gone")
        await until(lambda: not list(path.glob("1/checkpoints/g2-*")), "the files of the dropped group are gone")
        status = await asyncio.to_thread(main, ["status", "--all", "--at", at])
        assert status in (0, 3), "a busy machine may have a slow disk"


def test_the_tools_know_all_groups(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    asyncio.run(_live(tmp_path))
    directory = tmp_path / "1"
    told = capsys.readouterr().out
    assert "groups besides the first one: 2" in told
    assert "group  leader  voters  attention\none    1       1\nthree  1       1\n" in told

    def lines(status: int, *arguments: object) -> list[dict[str, Any]]:
        return [json.loads(line) for line in printed(status, "inspect", *arguments, "--json").splitlines()]

    (report,) = lines(0, "verify", directory)
    assert (report["groups"], report["findings"]) == (2, [])
    assert {path["path"].split("-")[0] for path in report["files"]} >= {"checkpoints/g1", "checkpoints/g3"}

    head, *_, verdict = printed(0, "inspect", "verify", directory).splitlines()
    shows(
        f"{head} {verdict}", "~: node 1 of 1, with 2 groups besides the first one good: ..., 2 checkpoints that verify"
    )
    assert " 3; --group shows another one of the 2 more: 1, 3\n" in printed(
        0, "inspect", "log", directory, "--group", 3
    )

    whole = lines(0, "log", directory)[0]
    assert (whole["group"], whole["groups"], whole["checkpoint"]) == (0, [1, 3], None)
    third = lines(0, "log", directory, "--group", 3)[0]
    assert (third["group"], third["checkpoint"]) == (3, third["chosen"])
    assert {record["group"] for record in lines(0, "log", directory, "--records")} == {0, 1, 2, 3}
    assert {record["group"] for record in lines(0, "log", directory, "--records", "--group", 1)} == {1}
    assert " of group 1  " in printed(0, "inspect", "log", directory, "--records")
    found = lines(0, "log", directory, "--group", 1, "--instance", third["chosen"] - 1)
    assert found[0]["value"][0]["hex"] == b"one".hex()
    assert "group 2 was dropped" in complaint(2, "inspect", "log", str(directory), "--group", "2")
    assert "It has these groups: 1, 3" in complaint(2, "inspect", "log", str(directory), "--group", "9")

    # The corruption is reported with the file, and files of a dropped group are only left over.
    (data,) = directory.glob("checkpoints/g3-*-0.data")
    shutil.copy(data, data.with_name(data.name.replace("g3-", "g2-")))
    data.write_bytes(b"?" + data.read_bytes()[1:])
    (report,) = lines(1, "verify", directory)
    assert {(finding["path"], finding["level"]) for finding in report["findings"]} == {
        (f"checkpoints/{data.name}", "corruption"), (f"checkpoints/{data.name.replace('g3-', 'g2-')}", "left over"),
    }  # fmt: skip


def test_verify_reports_a_log_that_its_node_has_marked_as_wrong(tmp_path):
    asyncio.run(_live(tmp_path))
    assert verify(tmp_path / "1").good
    (tmp_path / "1/checkpoints/distrust").write_text("0\nits values differ from the majority\n")
    (finding,) = [each for each in verify(tmp_path / "1").findings if each.level == "corruption"]
    assert "differ from the majority" in finding.what
    assert "refuses to start" in finding.meaning  # it is the only member
