"""The command line itself: options, usage errors in one line, exit statuses, and help with an example."""

import asyncio
import importlib
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import click
import pytest

import paxos
from commands import complaint, printed, shows
from paxos.cli import main
from paxos.cli.app import SUBCOMMANDS, run
from paxos.cli.params import parse_cluster
from paxos.listening import listen

GOOD = ["run", "--node-id", "1", "--cluster", "1=127.0.0.1:1", "--path", "nowhere"]


def test_a_cluster_is_parsed_from_ids_and_addresses() -> None:
    assert parse_cluster("1=a:1, 2=[::1]:2,30=c:65535") == {1: "a:1", 2: "[::1]:2", 30: "c:65535"}


@pytest.mark.parametrize(
    "text", ["", "1", "a:1", "0=a:1", "-1=a:1", "1=a", "1=:1", "1=a:0", "1=a:65536", "1=a:x", "1=a:1,", "1=a:1,1=b:1",
             "1=a:1,2=a:1", "1=::1:1"]
)  # fmt: skip
def test_malformed_clusters_are_refused(text: str) -> None:
    with pytest.raises(paxos.ConfigError):
        parse_cluster(text)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["nope"], "No such command 'nope'"),
        (["--nope"], "No such option"),
        (["run"], "node_id is missing"),
        (GOOD, "there is nothing to run"),
        ([*GOOD, "--app", "nowhere:Shop"], "nowhere:Shop cannot be imported"),
        ([*GOOD, "--set", "priority"], "'priority' is not NAME=VALUE"),
        ([*GOOD, "--path", "long" * 30], "the setting serve: address"),
        (["run", "none.toml"], "none.toml cannot be read"),
        (["bench", "--clients", "0"], "0 is not in the range"),
        (["demo", "--seconds", "x"], "'x' is not a valid float"),
    ],
)
def test_wrong_usage_gives_one_line_and_status_2(arguments: list[str], words: str) -> None:
    assert words in complaint(2, *arguments)


def test_without_a_command_the_help_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    assert "Commands:" in capsys.readouterr().err


def test_the_help_has_the_first_sentence_of_each_command() -> None:
    shown = " ".join(printed(0, "--help").split())
    for name in SUBCOMMANDS:
        assert f" {name} {importlib.import_module(f'paxos.cli.{name}').command.get_short_help_str(100)} " in shown


@pytest.mark.parametrize(
    ("words", "unused"),
    [(["--help"], {"asyncio", "rich", "paxos.config", "paxos.cli.run"}), (["export", "-h"], {"rich"})],
)
def test_the_start_loads_no_more_than_it_needs(words: list[str], unused: set[str]) -> None:
    code = "import sys, paxos.cli; assert paxos.cli.main() == 0; print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-E", "-c", code, *words], capture_output=True, text=True, check=True)
    assert not unused & {*done.stderr.split()}


def test_only_a_cancelled_command_counts_as_terminated() -> None:
    assert run([], click.Command("stopped", callback=Mock(side_effect=asyncio.CancelledError))) == 143
    with pytest.raises(ZeroDivisionError):
        run([], click.Command("faulty", callback=Mock(side_effect=ZeroDivisionError)))


def test_a_port_in_use_is_reported_before_data_is_written(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        data = tmp_path / "data"
        err = complaint(1, *GOOD, "--path", data, f"--set=redis.bind=127.0.0.1:{port}")
    assert f"127.0.0.1:{port}: the port is in use" in err
    assert "redis.bind" in err
    assert not data.exists()


def test_the_error_names_a_listen_address_that_is_in_use(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, socket.create_server(("127.0.0.1", 0)) as other:
        port, resp = taken.getsockname()[1], other.getsockname()[1]
        other.close()
        ports = f"--set=redis.bind=127.0.0.1:{resp}", f"--set=bind=127.0.0.1:{port}"
        assert f"cannot listen on 127.0.0.1:{port}" in complaint(1, *GOOD, "--path", str(tmp_path / "data"), *ports)


def test_an_address_of_another_machine_is_refused() -> None:
    # 192.0.2.0/24 is reserved for documentation, so no machine has an address in it.
    with pytest.raises(paxos.ConfigError, match="has no such address"):
        listen(("192.0.2.1", 1), "redis.bind")


def test_demo_refuses_a_directory_that_is_not_empty(tmp_path: Path) -> None:
    (tmp_path / "something").touch()
    assert "the directory is not empty" in complaint(1, "demo", "--data", tmp_path)


def test_the_command_tells_its_release_and_leaves_the_collector_of_its_caller_alone() -> None:
    with patch("gc.freeze", side_effect=AssertionError):
        assert printed(0, "--version") == f"paxos {paxos.__version__}\n"


@pytest.mark.parametrize(("name", "words"), [("rich.table", "needs rich.table: pip install"), ("psutil", "paxos: why")])
def test_a_missing_package_is_named(name: str, words: str) -> None:
    with patch("paxos.cli.app.run", side_effect=ModuleNotFoundError("why", name=name)):
        assert words in complaint(1, "status")


def test_bench_prints_its_figures(tmp_path: Path) -> None:
    with patch("paxos.cli.bench._measure", return_value={"rate": 1234.56789, "groups": 7}):
        assert printed(0, "bench", "--json", "--data", tmp_path / "a/b") == '{"rate": 1234.5679, "groups": 7}\n'
        shows(" ".join(printed(0, "bench").split()), "... what ~ value ... rate ~ 1,234.568 ... groups ~ 7 ...")
