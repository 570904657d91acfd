"""Real processes of ``paxos run`` under a supervisor, with calls that block or end them."""

import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
import poison_calls
from commands import printed, run
from nodes import book
from paxos.group.system.records import Check
from paxos.native.engine._running import CallSlots
from poison_calls import Risky
from process_cluster import DEADLINE, MakeCluster, Node, wait_until

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(poison_calls.__file__).parent))


class Supervised:
    """Nodes with the groups "a" and "b"."""

    def __init__(self, make: MakeCluster, size: int, kind: str = "Risky", exit_after: float = 1) -> None:
        settings = (
            f"kinds=a=poison_calls:{kind},b=poison_calls:OwnThread",
            "stuck_limit=0.3",
            f"exit_after_stuck={exit_after}",
        )
        self.nodes: list[Node] = [*make(size=size, arguments=[f"--set={each}" for each in settings])]
        self.ends: list[int] = []
        self._is_typed = issubclass(getattr(poison_calls, kind), Risky)
        for name in "ab":
            self.until(lambda name=name: self.call(lambda client: client.create_group(name, kind=name)))

    def call(self, work: Callable[[Any], Any], *at: Node) -> Any:
        with (
            contextlib.suppress(paxos.PaxosError),
            paxos.connect_sync([each.serve for each in at or self.nodes], timeout=2) as client,
        ):
            return work(client)

    def value(self, group: str, how: str) -> Any:
        return Risky.do(how) if self._is_typed and group == "a" else how.encode()

    def write(self, group: str, how: str, key: str) -> Any:
        return self.call(lambda client: client.group(group).execute(self.value(group, how), key=key, timeout=2))

    def until(self, condition: Callable[..., Any]) -> Any:
        def supervise() -> Any:
            for node in self.nodes:
                if node.process is not None and (status := node.process.poll()) is not None:
                    self.ends.append(status)
                    node.kill()
                    node.start()
            return condition()

        return wait_until(supervise, "the condition holds", 2 * DEADLINE)

    def all_say(self, pattern: str) -> Any:
        found = [re.search(pattern, node.output.read_text()) for node in self.nodes]
        return all(found) and found[0]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("how", "kind", "status"),
    [
        ("segfault", "Bytes", -signal.SIGSEGV),
        ("memory", "OwnThread", -signal.SIGKILL),
        ("regex", "OwnThread", 75),
        ("gil", "Bytes", 75),
    ],
)
def test_other_groups_return_by_themselves_and_the_group_after_one_command(
    make_cluster: MakeCluster, how: str, kind: str, status: int
) -> None:
    site = Supervised(make_cluster, 3, kind, exit_after=5)
    assert site.until(lambda: site.write("a", "", "before")) == 1
    advice = r"paxos (admin skip \d+ \d+ \w+ --group a)"
    site.until(lambda: site.write("a", how, "bad") or site.ends)
    command = site.until(lambda: site.all_say(advice))[1]
    assert site.until(lambda: site.write("b", "", "other")) == 1
    assert site.until(lambda: site.call(lambda client: client.group("a").status().state_machine_error))
    printed(0, *command.split(), "--at", site.nodes[0].serve)
    assert site.until(lambda: site.write("a", "", "after")) == 2
    assert site.ends == [status] * 6
    assert status < 0 or site.all_say(r"a call in group 'a' at instance \d+ .* may hold the GIL")


@pytest.mark.nightly
@pytest.mark.parametrize(("how", "status"), [("segfault", -signal.SIGSEGV), ("gil", 75)])
def test_a_typed_group_returns_without_an_operator(make_cluster: MakeCluster, how: str, status: int) -> None:
    site = Supervised(make_cluster, 3)
    assert site.until(lambda: site.write("a", "", "before")) == 1
    site.until(lambda: site.ends or site.write("a", how, "bad"))
    assert site.until(lambda: site.write("a", "", "after")) == 2
    assert site.until(lambda: site.write("b", "", "other")) == 1
    assert set(site.ends) == {status}
    site.ends.clear()
    for node in site.nodes:
        node.kill()
    for node in site.nodes:
        node.start()
    for node in site.nodes:
        site.until(lambda node=node: site.call(lambda client: client.group("a").read(Risky.ask("")), node) == 2)
    assert not site.ends, "no replay meets the call"


@pytest.mark.nightly
@pytest.mark.parametrize(("how", "size"), [("segfault", 3), ("gil", 1)])
def test_a_poison_timer_pauses_and_status_names_the_way_out(make_cluster: MakeCluster, how: str, size: int) -> None:
    site = Supervised(make_cluster, size)

    def plan(what: str) -> None:
        site.until(lambda: site.call(lambda client: client.group("a").execute(Risky.plan(what), timeout=2)))

    plan(how)
    assert site.until(lambda: site.write("a", "", "after")) == 1
    assert 2 <= len(site.ends) <= 2 * size
    assert how == "segfault" or site.all_say("a timer of Risky in group 'a' has not returned .* ends with status 75")
    status = site.until(lambda: (found := run("status", "--at", site.nodes[0].serve)).returncode == 3 and found.stdout)
    assert "paxos admin resume --group a" in " ".join(status.split())
    plan("short")
    printed(0, "admin", "resume", "--group", "a", "--at", site.nodes[0].serve)
    site.until(lambda: site.call(lambda client: client.group("a").read(Risky.ask(""))) == 101)


@pytest.mark.nightly
def test_a_long_call_beside_a_poison_one_is_not_held(make_cluster: MakeCluster) -> None:
    site = Supervised(make_cluster, 1, "Bytes")
    site.write("b", "6", "slow")
    site.until(lambda: site.write("a", "segfault", "bad") or site.all_say("--group a"))
    assert site.until(lambda: site.write("b", "6", "slow")) == 1
    assert not site.all_say("--group b")


def test_skip_covers_the_following_failures_of_its_kind(make_cluster: MakeCluster) -> None:
    site = Supervised(make_cluster, 1, "Bytes")
    advice = r"paxos (admin skip \d+ \d+ \w+ --group a)"

    def obey(text: str, status: int, *more: str) -> str:
        done = run(*re.findall(advice, text)[0].split(), *more, "--at", site.nodes[0].serve)
        assert done.returncode == status, done.stderr
        return done.stderr

    assert site.until(lambda: site.write("a", "", "before")) == 1
    site.call(lambda client: client.group("a").execute_many([*[b"bug"] * 3, b"", b"other bug"], timeout=DEADLINE))
    alarm = site.until(lambda: site.all_say(advice))[0]
    said = obey(alarm, 1)
    assert "Nodes [1] are silent or have restarted" in said
    assert "is stopped at another value" in obey(alarm, 1)
    said = obey(said, 1, "--yes")
    assert "(Bytes.apply has raised ValueError) has failed, too, but it is a newer call or has another cause" in said
    obey(said, 0)
    assert site.until(lambda: site.write("a", "", "after")) == 3


BLOCKS = """
import asyncio, ctypes, sys, paxos.recipes
from paxos.native.engine import _running
async def main(path, address):
    kinds = {"a": paxos.recipes.Counter}
    async with paxos.Node.open(path, node_id=1, cluster={1: address}, kinds=kinds, stuck_limit=0.1) as node:
        running = node._runtime.first.applier.running
        running.run(9, lambda: (running.begin(_running.TIMER), ctypes.PyDLL(None).sleep(8)))
asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.nightly
def test_a_call_in_an_embedded_node_is_only_named(tmp_path: Path) -> None:
    words = sys.executable, "-c", BLOCKS, tmp_path, book(1)[1]
    said = subprocess.run(words, check=True, capture_output=True, text=True).stderr
    assert said.count("a timer in the main state machine at instance 9 has not returned") == 1


def test_a_query_that_blocks_ends_the_process_and_stops_no_group(make_cluster: MakeCluster) -> None:
    site = Supervised(make_cluster, 1)
    # `ends` comes first, so that the next process does not get the query too.
    site.until(lambda: site.ends or site.call(lambda client: client.group("a").read(Risky.ask("gil"), timeout=1)))
    assert site.until(lambda: site.write("a", "", "after")) == 1
    assert site.ends == [75]
    assert site.all_say("a query of ask in group 'a' has not returned .* ends with status 75")


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["Patient", "OwnThread"])
def test_a_call_within_its_limit_or_on_its_own_thread_may_take_long(make_cluster: MakeCluster, kind: str) -> None:
    site = Supervised(make_cluster, 1, kind)
    assert site.until(lambda: site.write("a", "6", "slow")) == 1
    assert not site.ends


@pytest.mark.nightly
def test_a_pause_of_the_process_does_not_count(make_cluster: MakeCluster) -> None:
    site = Supervised(make_cluster, 1, exit_after=8)
    site.until(
        lambda: site.write("a", "pause", "slow") or os.waitpid(site.nodes[0].pids[0], os.WUNTRACED | os.WNOHANG)[0]
    )
    time.sleep(9)
    site.nodes[0].resume()
    assert site.until(lambda: site.write("a", "", "after")) == 2
    assert not site.ends


@pytest.mark.nightly
def test_the_replay_of_a_call_that_has_succeeded_may_take_long(make_cluster: MakeCluster) -> None:
    site = Supervised(make_cluster, 1, "Bytes", exit_after=0)
    assert site.until(lambda: site.write("a", "6", "slow")) == 1
    (node,) = site.nodes
    # A record with checksums proves the success. The next write tells the log that this record is chosen.
    site.until(lambda: any(Check.BEGINNING in each.read_bytes() for each in node.output.parent.rglob("*.seg")))
    for key in "beside the record", "after the record":
        site.until(lambda key=key: site.write("a", "", key))
    node.kill()
    node.cluster.arguments[-1] = "--set=exit_after_stuck=1"
    node.start()
    assert site.until(lambda: site.write("a", "", "after")) == 4
    assert not site.ends


@pytest.mark.nightly
@pytest.mark.timeout(3600)
def test_random_kills_under_short_calls_stop_no_group(make_cluster: MakeCluster) -> None:
    site, done, met = Supervised(make_cluster, 3, exit_after=0), threading.Event(), 0

    def load(name: str) -> None:
        def write(client: Any) -> None:
            while not done.wait(0.05):
                client.group(name).execute_many([site.value(name, "short")] * 20, timeout=2)

        while not done.is_set():
            site.call(write)

    threads = [threading.Thread(target=load, args=(name,)) for name in "ab"]
    for thread in threads:
        thread.start()
    try:
        for _ in range(int(os.environ.get("PAXOS_KILL_ROUNDS", "30"))):
            node = random.choice(site.nodes)
            slots = node.data / "running-calls"
            before = slots.read_bytes()
            site.until(lambda slots=slots, before=before: slots.read_bytes() != before)
            time.sleep(random.random() / 5)
            node.kill()
            met += bool(CallSlots(bytearray(slots.read_bytes())).calls())
            node.start()
    finally:
        done.set()
        for thread in threads:
            thread.join()
    for node in site.nodes:
        for name in "ab":
            site.until(
                lambda node=node, name=name: site.call(
                    lambda client: client.group(name).execute(site.value(name, "")), node
                )
            )
    print(
        met, "kills have met a call;", sum(each.output.read_text().count("ended twice") for each in site.nodes), "holds"
    )
    assert not site.ends
