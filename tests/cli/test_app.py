"""The command line itself: options, usage errors in one line, exit statuses, and help with an example."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

import paxos
from paxos.cli import main
from paxos.cli.params import parse_cluster
from paxos.server.listener import listen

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
def test_wrong_usage_gives_one_line_and_status_2(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert words in err
    assert "--help" in err
    assert err.count("\n") == 1


def test_without_a_command_the_help_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    assert "Commands:" in capsys.readouterr().err


def test_a_port_in_use_is_reported_before_data_is_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        data = tmp_path / "data"
        arguments = [*GOOD, "--path", str(data), f"--set=redis.bind=127.0.0.1:{port}"]
        assert main(arguments) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err == (
        f"paxos: redis.bind 127.0.0.1:{port}: the port is in use; stop the process that has it, or give another port\n"
    )
    assert not data.exists()


def test_the_error_names_a_listen_address_that_is_in_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, socket.create_server(("127.0.0.1", 0)) as other:
        port, resp = taken.getsockname()[1], other.getsockname()[1]
        other.close()
        arguments = [
            *GOOD,
            "--path",
            str(tmp_path / "data"),
            f"--set=redis.bind=127.0.0.1:{resp}",
            f"--set=bind=127.0.0.1:{port}",
        ]
        assert main(arguments) == 1
    assert f"node 1 cannot listen on 127.0.0.1:{port}" in capsys.readouterr().err


def test_an_address_of_another_machine_is_refused() -> None:
    # 192.0.2.0/24 is reserved for documentation, so no machine has an address in it.
    with pytest.raises(paxos.ConfigError, match="is not one of this machine"):
        listen(("192.0.2.1", 1), "redis.bind")


def test_demo_refuses_a_directory_that_is_not_empty(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "something").touch()
    assert main(["demo", "--data", str(tmp_path)]) == 1
    err = capsys.readouterr().err
    assert "the directory is not empty" in err
    assert err.count("\n") == 1


def test_the_command_tells_its_release(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"paxos {paxos.__version__}\n"
