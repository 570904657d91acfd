"""The commands find a node, its credentials, its data and its classes in the settings of ``paxos run``."""

import json
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import paxos
from banks import Bank
from kv_certificates import certificate
from nodes import DEADLINE
from paxos.cli import main
from paxos.cli.run import import_machines
from paxos.cli.run_settings import load
from paxos.recipes import Dict
from ports import free_port

FILE = Path("etc/node.toml")
CONFIG = f"-c {FILE} --node-id 1"
Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a command, and returns its output, or its error."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    FILE.parent.mkdir()

    def run(line: str, status: int = 0) -> str:
        found, (out, err) = main(line.split()), capsys.readouterr()
        assert found == status, out + err
        return err if status else out

    return run


def opened(more: str) -> paxos.SyncNode:
    FILE.write_text(f"""
        cluster.1 = "127.0.0.1:{free_port()}"
        path = "{{node_id}}"
        state_machine = "paxos.recipes:Dict"
        kinds.bank = "banks:Bank"
        mirror = false
        {more}
    """)
    settings = load(FILE, {"node_id": "1"})
    options = settings.options | import_machines(settings) | {"serve": settings.serve}
    assert [Path(each).resolve() for each in sys.path[:2]] == [FILE.parent.resolve(), Path.cwd()]
    return paxos.SyncNode.open(settings.path, node_id=1, cluster=settings.cluster, **options)


@pytest.mark.long
def test_one_file_serves_all_commands(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def look() -> None:
        assert "green" in run(f"inspect state {CONFIG}")
        assert "77" in run(f"inspect state {CONFIG} --group eu")
        assert "deposit -> 77" in run(f"inspect history {CONFIG} --group eu")
        assert "`paxos sql`" in run(f"inspect state {CONFIG} --group shop", 1)
        run(f"inspect history {CONFIG} --group shop")

    with opened("results_revision = 3") as node:
        node.execute(Dict.set("tea", "green"), timeout=DEADLINE)
        node.create_group("eu", kind="bank", timeout=DEADLINE).execute(Bank.deposit(77), timeout=DEADLINE)
        run(f"sql create shop {CONFIG}")
        run(f"sql shop .tables {CONFIG}")
        look()
        run(f"backup create saved {CONFIG}")
        node.group("eu").execute(Bank.deposit(0), timeout=DEADLINE)
        assert "node_id is missing" in run(f"status -c {FILE}", 2)
        assert "2.sock: nothing listens" in run(f"status -c {FILE} --set path=2", 1)
        monkeypatch.setenv("PAXOS_PATH", "etc/1")
        assert run("sql list").splitlines()[1].startswith("shop ")
        assert "kinds.bank" in run("inspect state --group eu", 2)
        monkeypatch.delenv("PAXOS_PATH")
    look()
    assert "nothing listens" in run(f"inspect state {CONFIG} --at unix:other", 1), (
        "this machine's data is another node's"
    )
    assert "77" in run(f"inspect state -c {FILE} --group eu --backup saved")
    assert "good" in run(f"inspect verify {CONFIG}")
    assert "watermark" in run(f"inspect log {CONFIG}")
    assert "PASSED" in run(f"inspect rehearse {CONFIG} --kind bank")
    assert "PASSED" in run(f"inspect rehearse --path etc/1 -c {FILE} --kind bank")
    assert list(json.loads(run(f"backup restore saved --replace -c {FILE} --to new --json"))["directories"]) == ["1"]


def test_the_advice_for_a_new_member_is_a_whole_command(run: Run) -> None:
    with opened("") as node:
        node.wait_ready(DEADLINE)
        old, new = load(FILE, {"node_id": "1"}).cluster[1], f"127.0.0.1:{free_port()}"
        advice = run(f"member add 2 {new} --observer {CONFIG}")
        assert f"paxos run {FILE} --node-id 2 --cluster 1={old},2={new}\n" in advice


def test_only_a_start_needs_the_node_in_cluster(run: Run) -> None:
    """A new member gets its address from --cluster, and the file does not have it yet."""
    FILE.write_text('cluster.2 = "a:1"\npath = "{node_id}"\nredis.bind = "a:2"')
    assert "1.sock: nothing listens" in run(f"status {CONFIG}", 1)
    for line in f"run {FILE} --node-id 1", f"doctor {CONFIG}":
        assert "node_id=1 is not in cluster" in run(line, 2)


@pytest.mark.parametrize("flag", ["--app ", "--set kinds=shop="])
def test_a_class_that_needs_arguments_is_a_wrong_setting(run: Run, flag: str) -> None:
    Path("needy.py").write_text("import paxos\nclass Shop(paxos.Replicated):\n    def __init__(self, rate): ...")
    error = run(f"run --node-id 1 --cluster 1=127.0.0.1:1 --path /dev/null/data {flag}needy:Shop", 2)
    assert "'rate'. Name a function" in error


def test_the_credentials_come_from_the_settings_only_for_their_node(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate(Path("etc/tls"))
    Path("etc/password").write_text("hunter2")
    with opened(f'serve = "0.0.0.0:{(port := free_port())}"\naccess = {{ tls = "tls", password_file = "password" }}'):
        run(f"sql list {CONFIG}")
        run(f"sql list {CONFIG} --at 127.0.0.1:{port}")
        monkeypatch.setenv("PAXOS_ACCESS_PASSWORD_FILE", "etc/password")
        assert "Give the password" in run(f"sql list --at 127.0.0.1:{port} --tls-ca etc/tls/tls.crt", 1)
        monkeypatch.setenv("PAXOS_SERVE", f"127.0.0.1:{port}")
        run("sql list --tls-ca etc/tls/tls.crt")


@pytest.mark.parametrize("command", ["sql shop .tables {}", "sql exec --file a.db=shop {} -- false"])
def test_refused_credentials_have_the_same_advice_in_all_sql_commands(run: Run, command: str) -> None:
    certificate(Path("etc/tls"))
    Path("etc/password").write_text("hunter2")
    Path("wrong").write_text("hunter3")
    at = f"127.0.0.1:{free_port()}"
    with opened(f'serve = "{at}"\naccess = {{ tls = "tls", password_file = "password" }}'):
        for credentials in ("", "--tls-ca etc/tls/tls.crt", "--tls-ca etc/tls/tls.crt --password-file wrong"):
            error = run(command.format(f"--at {at} {credentials}"), 1)
            assert ("--password-file" if credentials else "--tls-ca") in error
            assert error == run(f"sql list --at {at} {credentials}", 1)
