"""The settings of ``paxos run``: their sources, their names, and the mistakes that are refused."""

import dataclasses
import inspect
import re
from pathlib import Path

import pytest

import paxos
from paxos.cli.run_settings import KEYS, RunSettings, load
from sources import TOP


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("etc").mkdir()


def read(text: str, **flags: str) -> RunSettings:
    Path("etc/node.toml").write_text(text)
    return load(Path("etc/node.toml"), flags)


def test_each_argument_of_a_node_is_a_key() -> None:
    names = {*inspect.signature(paxos.Node.open).parameters, *(each.name for each in dataclasses.fields(paxos.Options))}
    assert names - KEYS.keys() == {"options", "on_alarm", "context"}


def test_flags_replace_the_environment_which_replaces_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"PRIORITY": "2", "MAX_WAIT": "2", "JOIN": "", "TUNING_WINDOW": "2"}.items():
        monkeypatch.setenv(f"PAXOS_{name}", value)
    found = read('priority = 1\nmax_wait = 1\njoin = "a:1"\n[tuning]\nwindow = 1\nlog_hold = 1', priority="3")
    assert found.options == {"priority": 3, "max_wait": 2, "join": "a:1", "tuning": paxos.Tuning(window=2, log_hold=1)}


@pytest.mark.parametrize(
    ("key", "toml", "text", "value"),
    [
        ("log_budget", '"4G"', "4096m", 4 << 30),
        ("max_wait", "0.5", "0.5", 0.5),
        ("mirror", "false", "no", False),
        ("follow", "[2, 3]", "2, 3", (2, 3)),
        ("databases", "[]", "", ()),
        ("cluster", '{ 1 = "a:1", 2 = "b:1" }', "1=a:1,2=b:1", {1: "a:1", 2: "b:1"}),
        ("kinds", '{ a = "not_imported:A", b = "m:B" }', "a=not_imported:A,b=m:B", {"a": "not_imported:A", "b": "m:B"}),
    ],
)
def test_a_text_means_the_same_as_toml(key: str, toml: str, text: str, value: object) -> None:
    for found in read(f"{key} = {toml}"), read("", **{key: text}):
        assert (vars(found) | found.options)[key] == value


def test_a_relative_path_starts_where_it_was_written(tmp_path: Path) -> None:
    found = read('path = "d/{node_id}/"\nredis = { bind = "a:638{node_id}", tls = "t" }', node_id="2", secret="s")
    assert found.serve == f"unix:{tmp_path}/etc/d/2.sock"
    assert (found.redis.bind, found.redis.tls) == ("a:6382", f"{tmp_path}/etc/t")
    assert found.options["secret"] == f"{tmp_path}/s"
    assert read('serve = "unix:s"').serve == f"unix:{tmp_path}/etc/s"
    assert read('serve = "a:1"\naccess.tls = "/t"').options == {"serve": "a:1", "access": paxos.Access(tls="/t")}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("prioritty = 2", "etc/node.toml has the unknown setting prioritty. The nearest known one is priority$"),
        ("data = 'd'", "nearest known one is path$"),
        ("window = 2", "nearest known one is tuning.window$"),
        ("[tuning]\nwindo = 2", "nearest known one is tuning.window$"),
        ("[redis]\nmetrics = 'a:1'", "nearest known one is metrics, which belongs above the first table$"),
        ("[tunning]\nwindow = 2", "nearest known one is tuning"),
        ("on_alarm = 'print'", "unknown setting on_alarm"),
        ("redis = 'a:1'", "redis is a table, with the keys .*redis.bind"),
        ("redis.reads = 'stale'", "redis.bind is missing"),
        ("redis.bind = '9'", "redis.bind: address '9' is not HOST:PORT"),
        ("redis = { bind = 'a:1', timeout = 5000 }", "redis.timeout=5000.0 is out of range"),
        ("redis = { bind = 'a:1', lease = 1 }", "needs redis.reads=lease"),
        ("node_id = 1\ncluster.1 = 'a:1'\nredis.bind = 'a:1'", "also the address for other nodes"),
        ("node_id = 1\ncluster.1 = 'a:1'\nredis.bind = '0.0.0.0:1'", "also the address for other nodes"),
        ("node_id = 0", "node id 0 is not"),
        ("bind = 'b'", "'b' is not HOST:PORT"),
        ("priority = 1.5", "priority: 1.5 is not a whole number"),
        ("priority = true", "True is not a whole number"),
        ("priority = 5000", "out of range"),
        ("mirror = 2", "is not true or false"),
        ("follow = 2", "is not a list"),
        ("log_level = 'loud'", "'loud' is not one of debug"),
        ("databases = ['redis']", "choose another name"),
        ("kinds.redis = 'm:A'", "kinds.redis is built in"),
        ("kinds.sql = 'm:A'", "kinds.sql is built in"),
        ("path = 1", "must be a path"),
        ("zone = 1", "is not a text"),
        ("path = ''", "the value is empty"),
        ("path = '{node_id}'", "node_id is missing"),
        ("path = '{id}'", "only {node_id} is replaced"),
        ("insecure = True", "true and false in lower case"),
        ("path = data", "is not a TOML file.*line 1"),
        ("secret = 5555", "^(?!.*5555).*must be a path"),
    ],
)
def test_a_mistake_is_refused(text: str, words: str) -> None:
    with pytest.raises(paxos.ConfigError, match=words):
        read(text)


def test_only_unknown_variables_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for service in ("PAXOS", "PAXOS_NODES"):  # as Kubernetes sets them
        for rest in ("SERVICE_HOST", "SERVICE_PORT_REDIS", "PORT", "PORT_6379_TCP_ADDR"):
            monkeypatch.setenv(f"{service}_{rest}", "1")
    own = ["PAXOS_USER", "PAXOS_PASSWORD", "PAXOS_PASSWORD_FILE", "PAXOS_TLS_CA", "PAXOS_TLS_CERT", "PAXOS_TLS_KEY"]
    for pattern in ("*.py", "paxos/**/*.py", "tests/**/*.py", "benchmarks/**/*.py", "examples/*.py"):
        for file in TOP.glob(pattern):
            own += re.findall(r'environ(?:\.get\(|\[)"(PAXOS_\w+)', file.read_text())
    for name in own:
        monkeypatch.setenv(name, "1")
    assert load(None) == RunSettings(options={"build": "1"})  # a worker reads the node's PAXOS_BUILD, too
    monkeypatch.setenv("PAXOS_REDIS_PORT", "6379")
    with pytest.raises(paxos.ConfigError, match=r"PAXOS_REDIS_PORT\. The nearest known one is PAXOS_REDIS_"):
        load(None)
