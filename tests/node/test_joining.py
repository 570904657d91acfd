"""The option ``join``: a node needs only the address of one member (rules 62 and 63)."""

import asyncio
import io
import json
import re
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import paxos
from calls import ask, finish, leader_of
from commands import printed
from kv_certificates import certificate
from nodes import DEADLINE, Journal, book
from paxos.cli.app import run
from paxos.config import Options, parse_address
from paxos.errors import WrongDirectory
from paxos.group.members.member_table import ChangeKind, MembershipTable
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import NodeRemoved
from paxos.group.tasks.children import environment
from paxos.kv import KvStateMachine
from paxos.node import joining
from paxos.node.joining import joined_addresses
from paxos.node.open_node import may_open
from paxos.offline.authority import Authority
from paxos.testing.cluster import Cluster
from process_cluster import wait_until
from simulation.workload import Registers

SECRET: dict[str, Any] = {"secret": bytes(32)}


class Site:
    """Real nodes. Each has only its own address in ``cluster=``."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.path, self.stack, self.at = path, stack, book(5)

    def open(self, node: int, join: int = 0, folder: str = "", **options: Any) -> paxos.SyncNode:
        given: dict[str, Any] = {"cluster": {node: self.at[node]}, "mirror": False, **(options or SECRET)}
        given |= {"join": self.at[join]} if join else {}
        opened = paxos.SyncNode.open(
            self.path / (folder or str(node)), node_id=node, state_machine=Journal, kinds={"k": Journal}, **given
        )
        return self.stack.enter_context(opened)

    def first(self, **options: Any) -> paxos.SyncNode:
        node = self.open(1, **options)
        node.execute(b"a", timeout=DEADLINE)
        return node

    def asks(self, node: int, join: int, **options: Any) -> bool:
        checked = Options(join=self.at[join], **options)
        return may_open(self.path / str(node), node, {node: self.at[node]}, None, checked, 0)

    def files(self, folder: str) -> dict[str, bytes]:
        top = self.path / folder
        return {str(file.relative_to(top)): file.read_bytes() for file in top.glob("[lc]*/*")}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def votes(node: paxos.SyncNode) -> None:
    wait_until(lambda: node.status().votes and not node.members().pending, "the node votes")


def three(site: Site) -> dict[int, paxos.SyncNode]:
    """Bootstraps a cluster. Its table has no addresses."""
    first = {node: site.at[node] for node in (1, 2, 3)}
    nodes = {node: site.open(node, cluster=first, **SECRET) for node in first}
    nodes[1].execute(b"a", timeout=DEADLINE)
    return nodes


def reached(node: paxos.SyncNode) -> set[int]:
    return {peer for peer, is_connected in node.status().peers.items() if is_connected}


def test_an_added_node_gets_the_other_addresses_from_a_member_and_keeps_them(site: Site) -> None:
    """Rule 29. Node 4 lists only node 1, and node 5 only node 4. Node 1 is gone when they need the others."""
    nodes = three(site)
    listed = {4: {1: site.at[1], 4: site.at[4]}, 5: {4: site.at[4], 5: site.at[5]}}
    nodes[1].admin.add(4, site.at[4])
    votes(four := site.open(4, cluster=listed[4], **SECRET))
    wait_until(lambda: joined_addresses(site.path / "4").keys() == {2, 3}, "node 4 has stored the addresses")
    four.close()
    nodes[1].close()
    four = site.open(4, cluster=listed[4], **SECRET)
    assert four.execute(b"b", timeout=DEADLINE) == 1, "three of four voters"
    four.admin.replace(1, 5, site.at[5])
    five = site.open(5, cluster=listed[5], **SECRET)
    wait_until(lambda: five.members().ids == (2, 3, 4, 5) and reached(five) == {2, 3, 4}, "node 5 reaches all")
    four.admin.move(2, site.at[2].replace("127.0.0.1", "localhost"))
    for node in ("4", "5"):
        wait_until(lambda node=node: joined_addresses(site.path / node).keys() == {3}, "the others are forgotten")  # type: ignore[misc]


def test_a_node_warns_if_nobody_sends_an_address_that_others_can_dial(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Node 1 knows itself only as 0.0.0.0, and node 2, which knows better, is down."""
    monkeypatch.setattr(joining, "ASK_AGAIN_SECONDS", (0.02, 0.2))
    anywhere = site.at[1].replace("127.0.0.1", "0.0.0.0")
    first = site.first(cluster={1: anywhere}, bind=site.at[1], auto_init=True, **SECRET)
    first.admin.add(2, site.at[2], observer=True)
    listed = {1: site.at[1], 2: site.at[2]}
    second = site.open(2, cluster=listed, **SECRET)
    second.wait_ready(DEADLINE)
    second.close()
    second = site.open(2, cluster={2: site.at[2]}, **SECRET)
    wait_until(lambda: "no member has sent the addresses of the nodes [1]" in caplog.text, "the node warns")
    assert not joined_addresses(site.path / "2")


def test_a_node_that_knows_no_live_member_returns_by_the_steps_of_the_page(site: Site) -> None:
    """Rule 30, and "A node that knows no live member" in members.md. Nodes 3 and 4 are a majority, but 3 does not know 4."""
    nodes, alarms = three(site), list[paxos.Alarm]()
    old = {node: site.at[node] for node in nodes}
    nodes[3].wait_ready(DEADLINE)
    nodes[3].close()
    nodes[2].admin.replace(1, 4, site.at[4])
    serve = f"unix:{site.path}/4.sock"
    four = site.open(4, cluster={node: site.at[node] for node in (2, 4)}, serve=serve, **SECRET)
    wait_until(lambda: four.members().ids == (2, 3, 4) and not four.members().pending, "node 4 has replaced node 1")
    wait_until(lambda: joined_addresses(site.path / "4"), "node 4 has the address of node 3")
    four.execute(b"b", timeout=DEADLINE)
    nodes[1].close()
    nodes[2].close()
    late = site.open(3, cluster=old, on_alarm=alarms.append, **SECRET)
    wait_until(lambda: alarms, "the alarm")
    assert [alarm.kind for alarm in alarms] == ["no-live-member"]
    assert site.at[4] not in alarms[0].text, "a copy would name its own address"
    assert late.members().ids == (1, 2, 3)

    shown = json.loads(printed(4, "status", "--json", "--at", serve))
    present = {member["node_id"]: member["address"] for member in shown["members"]}
    late.close()
    late = site.open(3, cluster=present, on_alarm=alarms.append, **SECRET)
    assert late.execute(b"c", timeout=DEADLINE) == 2
    assert len(alarms) == 1


def test_a_node_joins_and_restarts_without_the_address(site: Site) -> None:
    first = site.first()
    second = site.open(2, join=1)
    votes(second)
    assert second.execute(b"b", timeout=DEADLINE) == 1
    assert "log-lost" not in second.status().alarms
    second.close()
    votes(site.open(2, join=5))
    assert first.members().voters == (1, 2)


@pytest.mark.long
def test_any_member_answers_with_certificates_and_the_node_gets_the_groups(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "paxos")
    authority = Authority(site.path / "certs")
    tls = {}
    for node in (1, 2, 3):
        authority.issue(node, 30)
        tls[node] = site.path / f"certs/node-{node}"
    first = site.first(tls=tls[1])
    first.create_group("g", kind="k", timeout=DEADLINE).execute(b"x", timeout=DEADLINE)
    votes(site.open(2, join=1, tls=tls[2]))
    third = site.open(3, join=3 - wait_until(lambda: first.status().leader_id, "a leader is known"), tls=tls[3])
    wait_until(lambda: [group.voters for group in third.groups()] == [(1, 2, 3)], "the group has the node")
    assert third.group("g").execute(b"y", timeout=DEADLINE) == 1
    wait_until(lambda: "group 'g': node 3 is a member now" in caplog.text, "the group logs the change")
    assert "the address in cluster=" not in caplog.text

    Authority(site.path / "other").issue(4, 30)
    with pytest.raises(paxos.ConfigError, match=r"node 4 cannot join at .*not trusted"):
        site.open(4, join=1, tls=site.path / "other/node-4")


@pytest.mark.long
def test_a_name_may_lead_to_the_node_itself_and_to_nodes_outside_the_cluster(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.first()
    site.open(3, secret=b"x" * 32)
    site.open(4, cluster={4: site.at[4], 5: site.at[5]}, **SECRET)  # it belongs to no cluster
    resolve = socket.getaddrinfo
    found = [each for n in (2, 3, 4, 1) for each in resolve(*parse_address(site.at[n]), type=socket.SOCK_STREAM)]
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *a, **k: found if host == "all" else resolve(host, *a, **k))
    assert not site.asks(2, 2, **SECRET)
    assert not site.asks(2, 4, **SECRET)

    async def join() -> None:
        async with paxos.Node.open(
            site.path / "2", node_id=2, cluster={2: site.at[2]}, join="all:1", state_machine=Journal, **SECRET
        ) as node:
            await node.wait_ready(timeout=DEADLINE)

    asyncio.run(join())


def test_an_unauthenticated_peer_cannot_join(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    first = site.first()
    with pytest.raises(paxos.ConfigError, match=r"compare tls= and secret=.*needs a port for nodes"):
        site.open(2, join=1, secret=b"x" * 32)
    wait_until(lambda: site.asks(2, 1, insecure=True) or "the same secret= or tls=" in caplog.text, "the node says why")
    assert first.members().ids == (1,)


def test_without_tls_the_cluster_needs_insecure(site: Site) -> None:
    first = site.first(insecure=False)
    with pytest.raises(paxos.ChangeRefused, match=r"lets no node join without TLS.*insecure=True$"):
        site.open(2, join=1, insecure=True)
    first.close()
    site.first(insecure=True)
    wait_until(lambda: site.asks(2, 1, insecure=True, **SECRET), "the node has a place")


@pytest.mark.long
def test_a_node_takes_neither_the_id_nor_the_address_of_a_member(site: Site) -> None:
    first = site.first()
    with pytest.raises(paxos.ChangeRefused, match=r"node 1 is a member already.*another id"):
        site.open(1, join=1, folder="x", cluster={1: site.at[2]}, **SECRET)
    with pytest.raises(paxos.ChangeRefused, match=r"node 1 is at .* already"):
        site.open(2, join=1, cluster={2: site.at[1]}, bind=site.at[2], **SECRET)
    with pytest.raises(paxos.ConfigError, match="cannot listen"):
        site.open(2, join=1, bind=site.at[1], **SECRET)
    assert first.members().version == 0


@pytest.mark.long
def test_a_node_with_join_bootstraps_no_cluster(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever an earlier answer was: all members that it has named may be empty by now."""
    monkeypatch.setattr("paxos.node.open_node.has_joined", lambda *arguments, **more: True)
    site.open(1, join=5).close()
    site.open(1, join=5).close()
    assert not site.open(1, join=5).status().bootstrapped


@pytest.mark.long
@pytest.mark.parametrize("away", [False, True])
def test_a_removed_node_joins_with_its_old_volume_after_add(site: Site, away: bool) -> None:
    first = site.first()
    first.create_group("g", kind="k", timeout=DEADLINE)
    votes(site.open(2, join=1))
    third = site.open(3, join=1)
    wait_until(lambda: [group.voters for group in third.groups()] == [(1, 2, 3)], "the group has the node")
    before = first.members().get(3)
    if away:
        third.close()
    first.admin.remove(3, timeout=DEADLINE)
    if away:
        first.admin.add(3, site.at[3], timeout=DEADLINE)
        third = site.open(3, join=1)
    wait_until(lambda: "removed" in third.status().alarms, "the node knows of its removal")
    wait_until(lambda: not (own := copied(site.path / "3").find(3)) or not own.inc_hi, "the copy has the removal")
    third.close()
    old = site.files("3")
    if not away:
        for folder in ("3", "empty"):
            with pytest.raises(paxos.ChangeRefused, match=re.escape(f"paxos member add 3 {site.at[3]}")):
                site.open(3, join=2, folder=folder)
        assert site.files("3") == old
        first.admin.add(3, site.at[3], timeout=DEADLINE)
    third = site.open(3, join=5)  # it also asks at the addresses that it knows
    wait_until(lambda: [group.voters for group in third.groups()] == [(1, 2, 3)], "the group has the node again")
    assert third.group("g").execute(b"b", timeout=DEADLINE) == 0
    assert first.members().get(3) != before
    assert site.files("3/removed/001") == old


def copied(directory: Path) -> MembershipTable:
    return MembershipTable.decode((directory / "checkpoints/members").read_bytes()[4:])


@pytest.mark.long
def test_data_of_one_cluster_never_joins_another_one(site: Site) -> None:
    first = site.first()
    second = site.open(2, join=1)
    votes(second)
    wait_until((site.path / "2/checkpoints/members").exists, "the node has a copy")
    first.admin.remove(2, timeout=DEADLINE)
    wait_until(lambda: not copied(site.path / "2").find(2), "the copy has the removal")
    second.close()
    (site.path / "2/joined").unlink()  # as in a node that has bootstrapped the cluster
    other = site.open(3)
    other.execute(b"z", timeout=DEADLINE)
    with pytest.raises(paxos.ChangeRefused, match=r"belongs to another cluster.*new directory"):
        wait_until(lambda: site.asks(2, 3, **SECRET) or other.members().ids != (3,), "an answer")
    assert other.members().ids == (3,)


def test_the_directory_of_another_node_stays_as_it_is(site: Site) -> None:
    first = site.first()
    with site.open(2, join=1) as second:
        votes(second)
    assert joined_addresses(site.path / "2").keys() == {1}
    old = site.files("2")
    with pytest.raises(WrongDirectory, match="belongs to node 2, not to node 3"):
        may_open(site.path / "2", 3, {3: site.at[3]}, None, Options(join=site.at[1], **SECRET), 0)
    assert site.files("2") == old
    assert first.members().ids == (1, 2)


@pytest.mark.parametrize(("text", "release"), [('{"version":0}', "older"), ('{"version":3}', "newer")])
def test_a_file_joined_of_another_format_is_refused(tmp_path: Path, text: str, release: str) -> None:
    (tmp_path / "joined").write_text(text)
    with pytest.raises(paxos.StorageError, match=f"joined has format version .* Use the {release} release"):
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Journal)
    assert [file.name for file in tmp_path.iterdir()] == ["joined"]


@pytest.mark.long
def test_a_first_node_that_names_only_itself(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.first(cluster={1: site.at[1].replace("127.0.0.1", "0.0.0.0")}, bind=site.at[1], auto_init=True, **SECRET)
    wait_until(lambda: site.asks(2, 1, **SECRET), "the node has a place")
    assert joined_addresses(site.path / "2") == {1: parse_address(site.at[1])}
    assert "would bootstrap a second cluster" in caplog.text


@pytest.mark.long
def test_a_node_without_a_state_machine_asks_for_no_place(site: Site) -> None:
    first = site.first()
    given: dict[str, Any] = {"node_id": 2, "cluster": {2: site.at[2]}, "join": site.at[1], **SECRET}

    async def join() -> None:
        await paxos.Node.open(site.path / "2", **given)

    with pytest.raises(paxos.ConfigError, match="needs state_machine="):
        paxos.SyncNode.open(site.path / "2", **given)
    with pytest.raises(paxos.ConfigError, match="needs state_machine="):
        asyncio.run(join())
    assert first.members().ids == (1,)


def test_a_cancelled_open_frees_the_directory(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.node.joining.ANSWER_SECONDS", 2 * DEADLINE)

    async def join() -> None:
        await paxos.Node.open(
            site.path / "2", node_id=2, cluster={2: site.at[2]}, join=site.at[1], state_machine=Journal
        )

    async def main(silent: socket.socket) -> None:
        task = asyncio.create_task(join())
        connection, _ = await asyncio.to_thread(silent.accept)
        with connection:
            task.cancel()
            await asyncio.wait([task], timeout=DEADLINE)
            assert task.cancelled()
            assert not site.asks(2, 5)

    with socket.create_server(parse_address(site.at[1])) as silent:
        silent.settimeout(DEADLINE)
        asyncio.run(main(silent))


@pytest.mark.long
@pytest.mark.parametrize(
    ("protected", "threads"), [(False, True), (True, False)], ids=["threads", "asyncio, TLS and a password"]
)
def test_a_node_that_waits_to_join_says_so_and_serves_after_it_has_joined(
    site: Site, protected: bool, threads: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    authority, _ = certificate(site.path / "tls")
    (password := site.path / "password").write_text("open sesame")
    password.chmod(0o600)
    access = paxos.Access(tls=site.path / "tls", password_file=password) if protected else None
    status = ["status", "--at", site.at[4], *["--tls-ca", authority, "--password-file", str(password)] * protected]
    options: dict[str, Any] = {"node_id": 2, "cluster": {2: site.at[2]}, "join": site.at[1], "serve": site.at[4]}
    options |= {"state_machine": Journal, "access": access, "mirror": False, **SECRET}
    done = threading.Event()

    async def serve() -> None:
        async with paxos.Node.open(site.path / "2", **options):
            await asyncio.to_thread(done.wait)

    def serve_in_threads() -> None:
        with paxos.SyncNode.open(site.path / "2", **options):
            done.wait()

    def told() -> str:
        run(status)
        return "".join(capsys.readouterr())

    (node := threading.Thread(target=serve_in_threads if threads else lambda: asyncio.run(serve()))).start()
    try:
        said = wait_until(lambda: "nothing listens" not in (text := told()) and text, "the node answers")
        with pytest.raises(paxos.NotAvailable, match=r"node 2 does not answer: .*the setting join listens only after"):
            paxos.init({2: site.at[2]}, timeout=0, **SECRET)
    finally:
        site.first()
        try:
            wait_until(lambda: "as node 2 sees it" in told(), "the node serves")
        finally:
            done.set()
            node.join()
    assert "waits to join a cluster, because it has the setting join" in said
    assert said.endswith("Its log says more\n"), "the advice blames no address, certificate or password"


def test_init_refuses_the_settings_of_a_node_that_joins(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["init", f"--set=cluster=2={site.at[2]}", f"--set=join={site.at[1]}"]) == 1
    assert "a node with the setting join bootstraps no cluster" in capsys.readouterr().err


def test_a_move_that_a_crash_has_interrupted_goes_on(site: Site) -> None:
    for name in ("removed/001/log/a", "removed/moving/checkpoints/b", "log/c", "group-7/state/d", "password"):
        (site.path / "2" / name).parent.mkdir(parents=True, exist_ok=True)
        (site.path / "2" / name).touch()
    with pytest.raises(paxos.StorageError, match="Start it with join="):
        site.open(2)
    assert not site.asks(2, 5)
    found = {str(file.relative_to(site.path / "2")) for file in (site.path / "2").rglob("*") if file.is_file()}
    moved = {f"removed/002/{name}" for name in ("checkpoints/b", "log/c", "group-7/state/d")}
    assert found == {"LOCK", "password", "removed/001/log/a", *moved}


@pytest.mark.parametrize("kind", [ChangeKind.REMOVE, ChangeKind.REPLACE], ids=["removed", "replaced"])
def test_the_cluster_remembers_a_removed_id(kind: ChangeKind) -> None:
    with closing(Cluster(lambda node, before: Registers(), nodes=4, first=3)) as cluster:
        if kind is ChangeKind.REMOVE:
            finish(cluster, ask(cluster, ChangeKind.JOIN, 4))
        gone = leader_of(cluster).id
        finish(cluster, ask(cluster, kind, gone) if kind is ChangeKind.REMOVE else ask(cluster, kind, 4, gone))
        members = cluster.replicas[3].groups.first.members
        assert cluster.run_until(lambda: gone not in members.now.ids and 4 in members.now.voters, 20)
        cluster.crash(cluster.replicas[gone - 1])
        outcome = ask(cluster, ChangeKind.JOIN, gone)
        assert cluster.run_until(lambda: bool(outcome), 40)
        assert "was removed from the cluster" in str(outcome[0])
        leader = leader_of(cluster)
        assert leader.runtime.cluster.steps.removed_ids(leader.groups.first.applied + 2) is None
        finish(cluster, ask(cluster, ChangeKind.ADD, gone))
        finish(cluster, ask(cluster, ChangeKind.JOIN, gone))


def test_a_checkpoint_has_the_removed_ids() -> None:
    table, restored, file = GroupTable(), GroupTable(), io.BytesIO()
    table.change(1, NodeRemoved(7))
    table.snapshot(file)  # type: ignore[arg-type]
    restored.restore(io.BytesIO(file.getvalue()))  # type: ignore[arg-type]
    assert restored.removed == {7}


@pytest.mark.long
@pytest.mark.processes
def test_a_pod_waits_after_its_removal_and_returns_with_its_volume(site: Site) -> None:
    """The arguments are those of the example for Kubernetes: the list names the first node, and then the pod itself."""
    site.path.joinpath("secret").write_text(bytes(32).hex())
    first = site.stack.enter_context(
        paxos.SyncNode.open(site.path / "1", node_id=1, cluster={1: site.at[1]},
                            kinds={"redis": KvStateMachine}, **SECRET)
    )  # fmt: skip
    line = f"run --node-id=2 --cluster=1={site.at[1]},2={site.at[2]},2={site.at[2]} --set=join={site.at[1]}"
    line += f" --set=secret=secret --path=2 --set=redis.bind={site.at[3]} --set=when_removed=idle"
    command = [sys.executable, "-m", "paxos", *line.split()]
    with open(site.path / "said", "w") as said:
        pod = site.stack.enter_context(subprocess.Popen(command, cwd=site.path, env=environment(), stderr=said))
    site.stack.callback(pod.kill)
    wait_until(lambda: first.members().voters == (1, 2), "the pod votes")
    first.admin.remove(2, timeout=DEADLINE)
    wait_until(lambda: "paxos member add 2" in (site.path / "said").read_text(), "the pod says what to do")
    assert first.members().ids == (1,)
    first.admin.add(2, site.at[2], timeout=DEADLINE)
    wait_until(lambda: first.members().voters == (1, 2), "the pod votes again")
    assert site.files("2/removed/001")


def test_a_silent_end_is_no_reason_to_doubt_or_give_up_tls(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """A member closes connections like this in a flood."""
    first_bytes = []

    class Closing(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            first_bytes.append(self.request.recv(4096)[:1])

    with socketserver.TCPServer(("127.0.0.1", 0), Closing) as member:
        site.at[1] = f"127.0.0.1:{member.server_address[1]}"
        threading.Thread(target=member.serve_forever, args=(0.01,)).start()
        try:
            assert not site.asks(2, 1, insecure=True, **SECRET)
            with pytest.raises(paxos.NotAvailable) as caught:
                paxos.init({1: site.at[1]}, timeout=0, **SECRET)
        finally:
            member.shutdown()
    assert first_bytes == [b"\x16"] * 2
    for text in (caplog.text, str(caught.value)):
        assert "as in a flood" in text
        assert "secret=" not in text
