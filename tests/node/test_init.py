"""``paxos init`` and the option ``auto_init``: no empty cluster by accident (rule 66)."""

import json
import shutil
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from any_disk import mount_of
from model_checking._sim_access import ask_init
from nodes import DEADLINE, Journal, book
from paxos.cli import main
from paxos.node.status.overview import take_overview
from paxos.testing.cluster import Cluster, quiet
from process_cluster import wait_until
from simulation.inits import Inits

SECRET = bytes(32)


class Site:
    """Nodes that listen on all addresses."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.path, self.stack, self.at = path, stack, book(2)
        self.alone = {1: self.at[1]}

    def open(self, node: int, folder: str = "", **options: Any) -> paxos.SyncNode:
        given = {"cluster": self.at, "bind": self.at[node].replace("127.0.0.1", "0.0.0.0"), "secret": SECRET} | options
        path = self.path / (folder or str(node))
        return self.stack.enter_context(
            paxos.SyncNode.open(
                path, node_id=node, state_machine=Journal, mirror=False, require_mount=mount_of(path), **given
            )
        )


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def test_empty_nodes_wait_for_init(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    first = site.open(1, serve=(serve := book(1)[1]))
    client = site.stack.enter_context(paxos.connect_sync(serve))
    with pytest.raises(paxos.NotAvailable, match="node 2 does not answer"):
        paxos.init(site.at, secret=SECRET, timeout=0)
    second = site.open(2)
    with pytest.raises(paxos.NotAvailable, match=r"it demands TLS.*same secret="):
        paxos.init(site.at, timeout=0)
    with pytest.raises(paxos.ConfigError, match="cannot ask node 1"):
        paxos.init(site.at, secret=b"x" * 32)
    with pytest.raises(paxos.ConfigError, match="compare the cluster="):
        paxos.init(site.alone, secret=SECRET)
    for call in (
        client.execute,
        first.execute,
        first.propose,
        first.read,
        lambda _, timeout: first.wait_ready(timeout),
    ):
        with pytest.raises(paxos.NotAvailable, match=r"paxos init.*backup restore"):
            call(b"a", timeout=0.05)
    assert "paxos init" in take_overview(first._runtime).problems[0].advice

    with ThreadPoolExecutor() as pool:
        calls = [pool.submit(paxos.init, site.at, node_id=n, secret=SECRET, timeout=DEADLINE) for n in (1, 2)]
    (made,) = {call.result() for call in calls if not isinstance(call.exception(), paxos.ChangeRefused)}
    second.execute(b"a", timeout=DEADLINE)
    overview = take_overview(first._runtime)
    assert overview.cluster_id == made
    assert 0 < overview.cluster_age < 600
    assert caplog.text.count("NEW, EMPTY") == 2

    first.close()
    first = site.open(1, "new disk")
    with pytest.raises(paxos.ChangeRefused, match=made):
        paxos.init(site.at, secret=SECRET)
    wait_until(lambda: first.status().bootstrapped, "the node joins")
    assert caplog.text.count("NEW, EMPTY") == 2


def test_the_command_takes_the_certificate_of_any_node(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["certs", str(site.path / "certs"), "--nodes", "1,2"]) == 0
    nodes = [site.open(n, secret=None, tls=site.path / f"certs/node-{n}") for n in (1, 2)]
    line = f"init --set=cluster=1={site.at[1]},2={site.at[2]} --node-id=2 --set=tls={site.path}/certs/node-2"
    assert [main(line.split()), main(line.split())] == [0, 1]
    assert "the new, empty cluster" in capsys.readouterr().out
    nodes[0].wait_ready(DEADLINE)


@pytest.mark.long
def test_a_first_node_does_not_bootstrap_anew_after_its_cluster_has_grown(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    first = site.open(1, cluster=site.alone)
    wait_until(lambda: "run `paxos init` once" in caplog.text, "the log says what the node waits for")
    paxos.init(site.alone, secret=SECRET, timeout=DEADLINE)
    second = site.open(2, join=site.at[1])
    wait_until(lambda: second.status().votes, "node 2 votes")
    first.close()
    first = site.open(1, "new disk", cluster=site.alone)
    wait_until(lambda: first.status().frames_refused.get("not_member"), "node 2 has called")
    with pytest.raises(paxos.ChangeRefused, match="counts it as a member"):
        paxos.init(site.alone, secret=SECRET)


def test_the_option_overrules_the_addresses(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    with site.open(1, "throwaway", cluster=site.alone, auto_init=True) as node:
        node.wait_ready(DEADLINE)
        assert "insecure" in node.status().alarms
    site.open(2, bind=None, secret=None, auto_init=False)
    with site.open(1, bind=None, secret=None):
        wait_until(lambda: "and auto_init=" in caplog.text, "the nodes refuse each other")
    site.open(1, bind=None, secret=None, auto_init=False)
    paxos.init(site.at, timeout=DEADLINE)


def test_a_directory_one_level_off_is_refused(site: Site) -> None:
    site.open(1, "data/1", cluster=site.alone, auto_init=True).close()
    before = sorted(site.path.rglob("*"))
    for folder in ("data", "data/1/data"):
        with pytest.raises(paxos.ConfigError, match="data/1 is a data directory"):
            site.open(1, folder)
    assert sorted(site.path.rglob("*")) == before
    site.open(1, "waited").close()
    shutil.move(site.path / "data/1", site.path / "waited")
    with pytest.raises(paxos.ConfigError, match="waited/1 is a data directory"):
        site.open(1, "waited")


@pytest.mark.parametrize("seeds", [3, pytest.param(60, marks=pytest.mark.long)])
def test_faults_during_init_bootstrap_no_cluster_later(seeds: int) -> None:
    with quiet():
        hits = sum((Inits(seed).run() for seed in range(seeds)), Counter())
    assert hits["init: lost disk"] + hits["init: lost disks"]
    assert hits["init: OutcomeUnknown"]


def test_the_coordinator_forgets_a_consent_that_it_cannot_use() -> None:
    with quiet(), closing(Cluster(lambda *_: Journal(), auto_init=False)) as cluster:
        ask = partial(ask_init, cluster.replicas[0].handle)
        before = json.loads(ask("init/"))
        ask(f"init/{'1' * 32}/{before[2]:016x}")  # it has not heard of the other incarnations yet
        cluster.run(2)
        assert json.loads(ask("init/")) == before
