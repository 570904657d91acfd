"""Each command works at a node that lacks a group, or names the nodes to ask."""

import json
import re
import shlex
import shutil
import sqlite3
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import click
import pytest

import paxos
from archives import Notes
from marks import nightly
from nodes import DEADLINE, PATIENT, book
from paxos.cli import backup_list, main
from paxos.cli.app import cli
from paxos.node.cluster.groups import Groups
from paxos.sql import Database
from process_cluster import wait_until

SETTINGS = """
node_id = 1
cluster = { 1 = "127.0.0.1:1" }
serve = "unix:1.sock"
state_machine = "archives:Notes"
kinds = { notes = "archives:Notes", rare = "archives:Notes" }
archive = "archive"
"""
#: Node 1 has the group "near". The group "far" and the database "db" are on node 2. No other node serves clients.
WORKING = [
    "status --all --json",
    "admin checkpoint",
    "admin drop-data",
    "admin upgrade --group far",
    "backup create one --partial",
    "inspect verify --trial one two",
    "inspect verify --trial",
    "backup list",
    "export far.jsonl --group far --backup archive",
    "inspect state --group far --backup archive",
    "backup restore one two --copy --to files",
    "backup restore --copy --to archived",
    "backup restore archive --group far --as back --voters 1 --kind notes",
    "import far.jsonl --group near",
    "shell --group near -c tables",
    "sql list",
    "sql create db",
    "member voters far 2",
    "member rebalance --dry-run",
    "admin drop spare",
]
NAMING = [
    "admin checkpoint --group far",
    "admin lease 0.5 --group far",
    "admin reset-time --group far",
    "admin resume --all",
    "admin skip 1 0 00000000 --group far",
    "backup create whole",
    "backup restore --group far --as old",
    "backup restore archive --group far --as old",
    "backup restore one --group far --as old",
    "backup restore one --copy --to part",
    "inspect verify --trial one",
    "inspect state --group far",
    "inspect history --group far",
    "export out.jsonl --group far",
    "import far.jsonl --group far",
    "inspect rehearse --group far",
    "inspect rehearse --kind rare",
    "inspect rehearse --kind rare --backup one",
    "shell --group far -c 'client.execute(Notes.add(3), timeout=1)'",
    "sql quota db 5",
    "sql shell db 'select 1'",
    "sql export db out.sqlite3",
    "sql import db in.sqlite3 --replace",
    "sql exec --file app.sqlite3=db -- no-such-program",
]
WORKING_STOPPED = ["inspect verify 1", "inspect log 1", "recover 1 2 --copies --new-cluster --to both --yes"]
NAMING_STOPPED = [
    "inspect state --group far --path 1",
    "inspect history --group far --path 1",
    "inspect rehearse --kind rare --path 1",
    "sql export db out.sqlite3 --path 1",
    "recover 1 --new-cluster --to recovered --yes",
]
#: These commands take no group. Those that change all groups have their own tests with groups on some of the nodes.
OTHERS = [
    "bench", "certs", "demo", "doctor", "help", "init", "run", "sim",
    "admin purge", "member add", "member move", "member promote", "member remove", "member replace",
]  # fmt: skip


def commands_in(group: click.Group) -> Iterator[str]:
    for name in group.list_commands(context := click.Context(group)):
        command = group.get_command(context, name)
        yield from [f"{name} {each}" for each in commands_in(command)] if isinstance(command, click.Group) else [name]


def test_no_command_is_forgotten() -> None:
    lines = WORKING + NAMING + WORKING_STOPPED + NAMING_STOPPED + OTHERS
    assert not [name for name in commands_in(cli) if not any(f"{line} ".startswith(f"{name} ") for line in lines)]


@pytest.mark.long
@pytest.mark.parametrize("history", ["old copy", *nightly("moved", "never here")])
def test_each_command_works_or_names_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], history: str
) -> None:
    def run(line: str) -> tuple[int, str]:
        words = shlex.split(line)
        at = words.index("--") if "--" in words else len(words)
        capfd.readouterr()
        status = main(words[:at] + ["-c", "node.toml"] * (words[0] != "recover") + words[at:])
        return status, " ".join("".join(capfd.readouterr()).split())

    def check(working: list[str], naming: list[str]) -> None:
        for line in working + naming:
            status, said = run(line)
            if line.startswith("status"):  # a slow disk may make the cluster degraded
                status = sum(
                    each["name"] == "far" and "node 1" in str(each["problems"]) for each in json.loads(said)["groups"]
                )
            if status if line in working else not (status and re.search(r"nodes \[2\]|\(node 2: ", said)):
                wrong.append(f"{line} -> {status}: {said}")
            if "paxos.connect" in said and line in naming:
                wrong.append(f"{line} has advice for programs: {said}")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(backup_list, "ARRIVAL_SECONDS", DEADLINE)
    monkeypatch.setattr("paxos.remote.metrics.health.STARTUP_SECONDS", 3600)
    if history == "old copy":
        monkeypatch.setattr(Groups, "free_moved", lambda self: None)
    Path("node.toml").write_text(SETTINGS)
    with closing(sqlite3.connect("in.sqlite3")) as file:
        file.execute("create table t (x)")
    wrong, addresses = list[str](), book(3)
    metrics = addresses.pop(3)
    with ExitStack() as stack:
        one, two = (
            stack.enter_context(paxos.SyncNode.open(
                tmp_path / str(id_), node_id=id_, cluster=addresses, state_machine=Notes, archive=tmp_path / "archive",
                kinds={"notes": Notes, "rare": Notes, "sql": Database}, mirror=False, **PATIENT, **options,
            ))
            for id_, options in {1: {"serve": f"unix:{tmp_path}/1.sock", "metrics": metrics}, 2: {}}.items()
        )  # fmt: skip
        one.wait_ready(DEADLINE)
        one.create_group("near", kind="notes", voters=[1], timeout=DEADLINE)
        two.create_group("spare", kind="notes", voters=[2], timeout=DEADLINE)
        maker, first = (two, 2) if history == "never here" else (one, 1)
        for name, kind in ("far", "rare"), ("db", "sql"):
            maker.create_group(name, kind=kind, voters=[first], timeout=DEADLINE).wait_ready(DEADLINE)
            for node in one, two:
                node.admin.set_voters(name, [2], timeout=DEADLINE)
        two.group("far").execute(Notes.add(1), timeout=DEADLINE)
        two.admin.backup("two", partial=True)
        check(WORKING, NAMING)
        for page in "metrics", "healthz", "readyz":
            wait_until(lambda page=page: answers(f"http://{metrics}/{page}"), f"/{page} answers")

        assert run("inspect verify archive")[0] == 0
        shutil.copytree("archive", "stale", ignore=shutil.ignore_patterns("*.*"))  # without unfinished files
        two.group("far").execute(Notes.add(2), timeout=DEADLINE)
        monkeypatch.setattr(backup_list, "ARRIVAL_SECONDS", 3)
        status, said = run("inspect verify stale")
        assert status == 1
        assert "'far'" in said.rpartition("the archive")[2]
    check(WORKING_STOPPED, NAMING_STOPPED)
    assert not wrong, "\n".join(wrong)


def answers(url: str) -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=DEADLINE):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False
