"""The cost of TLS, and of an attacker at the port of the leader."""

import signal
import statistics
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

import attacker
from harness.nodes import NODES, Nodes
from harness.report import Report
from paxos.group.tasks.children import environment
from paxos.offline.authority import Authority

pytestmark = pytest.mark.long


def cluster(directory: Path, authority: Authority | None) -> Nodes:
    each = {node: {"tls": str(authority.issue(node, 1))} for node in range(1, NODES + 1)} if authority else {}
    return Nodes(directory, each=each, election_timeout=1.5)


def window(nodes: Nodes, clients: int, seconds: float) -> dict[str, Any]:
    result = nodes.window(clients=clients, seconds=seconds, warmup=seconds / 4)
    return {"values/s": result["values_per_s"], "p50 µs": 1000 * result["p50_ms"]}


def test_cost(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The reported time is that of one value of 1,000 clients with TLS."""
    found: dict[str, list[float]] = defaultdict(list)
    with cluster(tmp_path / "a", None) as plain, cluster(tmp_path / "b", Authority(tmp_path / "certs")) as tls:
        for _ in range(1 if tiny else 11):
            for clients, figure in ((1, "p50 µs"), (1000, "values/s")):
                for name, nodes in (("plain", plain), ("TLS", tls)):
                    result = window(nodes, clients, 0.03 if tiny else 1)
                    found[f"{figure}, {clients} in flight, {name}"].append(result[figure])
    figures = {name: statistics.median(each) for name, each in found.items()}
    report.times("TLS", (1 / rate for rate in found["values/s, 1000 in flight, TLS"]), figures)


@pytest.mark.parametrize("source", ["127.0.0.2", "127.0.0.1"], ids=["elsewhere", "at_the_address_of_a_member"])
def test_attacker(report: Report, tmp_path: Path, tiny: bool, source: str) -> None:
    """Both cases together take ten minutes of attack. The attacker has a valid certificate for a node that is not a member.

    The attacker pauses for every third window. He gets only the processor time that the nodes leave over, as if he had a
    machine of his own. The reported time is that of one value during the attack.
    """
    authority = Authority(tmp_path / "certs")
    rates: dict[bool, list[float]] = {True: [], False: []}
    unchanged = ("members_version", "leadership", "alarms")
    with cluster(tmp_path, authority) as nodes:
        leader = nodes.members[nodes.leader()]
        before = leader.status(*unchanged)
        port = nodes.cluster[leader.node_id].rpartition(":")[2]
        command = ["chrt", "--idle", "0", sys.executable, attacker.__file__, port, source, str(authority.issue(9, 1))]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment(), start_new_session=True) as him:
            try:
                # Most kernels first share the processor between sessions, and each node has a session of its own.
                if (share := Path(f"/proc/{him.pid}/autogroup")).exists():
                    share.write_text("19")
                assert him.stdout is not None
                assert him.stdout.readline() == b"ready\n"
                for attacks in (True, True, False) * (1 if tiny else 30):
                    him.send_signal(signal.SIGCONT if attacks else signal.SIGSTOP)
                    rates[attacks].append(window(nodes, 10, 0.1 if tiny else 4)["values/s"])
                assert him.poll() is None
            finally:
                him.kill()
        assert leader.status(*unchanged) == before
        figures = {
            "values/s with the attacker": statistics.median(rates[True]),
            "values/s without": statistics.median(rates[False]),
            "refused connections": sum(leader.status("frames_refused")["frames_refused"].values()),
        }
    report.times("TLS", (1 / rate for rate in rates[True]), figures)
