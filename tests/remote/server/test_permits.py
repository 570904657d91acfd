"""A user reaches only the groups of its patterns, and sees data only with the right to read (rule 65)."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import hiredis
import msgspec
import pytest

import paxos
from nodes import DEADLINE, book
from paxos.config import parse_address
from paxos.kv.access import RedisGate
from paxos.kv.batcher import error_reply
from paxos.kv.server import KvServer
from paxos.recipes import Dict
from paxos.remote.rpc.events import Added, Request
from paxos.remote.rpc.replies import Outcomes
from paxos.remote.rpc.rpcs import RPCS
from paxos.remote.server import handlers
from paxos.remote.server.endpoint import ServeGate
from paxos.remote.server.permits import error_without_data

USERS = """
user admin on >pw ~* +@all
user acme on >pw ~acme ~acme-* +@read +@write
user boss on >pw ~acme* +@all
user first on >pw ~"" +@all
user none on >pw ~acme resetkeys +@all
user blind on >pw ~* +@all -@read
"""
ARGUMENTS = {
    "counts": {}, "shared": False,
    "known": [], "name": "rival", "kind": "dict", "voters": None, "force": False, "node_id": 1, "other": 0,
    "address": "", "give_up": [], "drop": [], "size": 1, "keys": 1, "seconds": 1, "instance": 1, "index": 0, "checksum": "",
    "retry": False, "before": 0, "replicas": 0, "unpin": [], "moves": [], "tickets": [],
    "every_group": True, "ticket": "", "start": 0, "epoch": 0, "data": "", "entry": 0, "piece": 0, "group": 0, "since": 0,
}  # fmt: skip


class Telling(paxos.StateMachine):
    def apply(self, *_: Any) -> None:
        raise ValueError("private")

    def snapshot(self, writer: Any) -> None:
        raise ValueError("private")

    def restore(self, reader: Any) -> None: ...


class Wire:
    """A client that sends whatever it likes."""

    def __init__(self, at: str, user: str) -> None:
        self._socket, self._parser = socket.create_connection(parse_address(at), DEADLINE), hiredis.Reader()
        self.close = self._socket.close
        assert self.ask("AUTH", user, "pw") == b"OK"

    def send(self, *words: Any) -> None:
        self._socket.sendall(hiredis.pack_command(words))

    def reply(self) -> Any:
        while (reply := self._parser.gets()) is False:
            data = self._socket.recv(1 << 16)
            assert data, "the node has closed the connection"
            self._parser.feed(data)
        return reply

    def ask(self, *words: Any) -> Any:
        self.send(*words)
        return self.reply()

    def call(self, group: str, call: str, *words: Any, **given: Any) -> str:
        if call in RPCS:
            known = ARGUMENTS | ({"kind": "ADD"} if call == "CHANGEMEMBERS" else {}) | given
            words = (json.dumps({name: known[name] for name in RPCS[call].arguments}),)
        name, _, id_ = group.partition("\0")
        return str(self.ask("CALL", 1, name, call, f"{DEADLINE} g{id_ or 0}", *words)[1])


class Site(ExitStack):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.acl, self.at = folder / "acl", book(1)[1]
        self.acl.write_text(USERS)
        self.node = self.enter_context(
            paxos.SyncNode.open(
                folder / "data", node_id=1, cluster=book(1), state_machine=Telling, mirror=False, serve=self.at,
                kinds={"dict": Dict, "telling": Telling}, access=paxos.Access(acl_file=self.acl),
            )
        )  # fmt: skip
        for name in ("acme", "rival"):
            self.node.create_group(name, kind="dict", timeout=DEADLINE).wait_ready(DEADLINE)

    def wire(self, user: str) -> Wire:
        return self.enter_context(closing(Wire(self.at, user)))

    def client(self, user: str) -> paxos.SyncClient:
        return self.enter_context(paxos.connect_sync(self.at, timeout=DEADLINE, user=user, password="pw"))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path) as made:
        yield made


def test_no_call_reaches_a_foreign_group(site: Site) -> None:
    """Tries all rows of the table, so also those that are added later."""
    calls = {name.decode() for name in handlers.CALLS} - {"PING", "AUTH"}
    shared = set(
        [
            "HELLO",
            "READY",
            "STATUS",
            "LEADER",
            "NEXTLEADER",
            "MEMBERS",
            "NEXTMEMBERS",
            "GROUPS",
            "NEXTGROUPS",
            "CATCHUP",
            "LOCALREADS",
        ]
    )
    ids = {info.name: info.id for info in site.node.groups()}
    for wire in map(site.wire, ("boss", "none")):
        for call in calls:
            for group in ("rival", f"rival\0{ids['rival']}", f"rival\0{ids['acme']}", "unknown", "ACME", "x-acme"):
                assert wire.call(group, call).startswith("AccessDenied"), (group, call)
            reply = wire.call("", call)
            assert "rival" not in reply if call in shared else reply.startswith("AccessDenied"), call
        assert str(wire.ask("ACL", "LOAD")).startswith("NOPERM")
    boss, first = site.wire("boss"), site.wire("first")
    for call in calls:
        for name in ("acme", ""):
            assert boss.call(f"{name}\0{ids['rival']}", call).startswith(("UnknownGroup", "AccessDenied")), call
        if call == "BACKUP" or (call in RPCS and RPCS[call].scope.name == "NODE"):
            assert "must name none" in boss.call("acme", call, 1, "BEGIN"), call
            assert first.call("", call).startswith("AccessDenied") == (call not in shared), call
    assert site.wire("none").call("acme", "STATUS").startswith("AccessDenied")
    assert first.call("", "RESETTIME") == boss.call("", "DROPGROUP", name="acme") == "b'null'"


def test_a_tenant_uses_its_groups_but_chooses_no_voters(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "paxos")
    acme = site.client("acme")
    acme.wait_ready(DEADLINE)
    acme.create_group("acme-2", kind="dict", timeout=DEADLINE).execute(Dict.set("k", 1), timeout=DEADLINE)
    assert acme.group("acme-2").read(Dict.get("k"), timeout=DEADLINE) == 1
    with pytest.raises(paxos.AccessDenied, match=r"lacks a pattern \(~\) for group 'rival'"):
        acme.group("rival").execute(Dict.set("k", 1), timeout=DEADLINE)
    with pytest.raises(paxos.AccessDenied, match=r"\+paxos\.member .* leave out voters="):
        acme.create_group("acme-3", kind="dict", voters=[1], timeout=DEADLINE)
    site.client("admin").create_group("pinned", kind="dict", voters=[1], timeout=DEADLINE)
    assert caplog.text.count("asks for 'CREATEGROUP") == 1
    assert [info.name for info in acme.groups()] == ["acme", "acme-2"]


def test_only_readers_see_data_in_statuses_and_errors(site: Site) -> None:
    admin, blind, acme = map(site.wire, ("admin", "blind", "acme"))
    site.node.create_group("acme-2", kind="telling", timeout=DEADLINE)
    assert "may quote data" in blind.call("", "CHECKPOINT")
    for group in ("acme-2", ""):
        for outcome in ("StateMachineFailed", "NotAvailable"):
            reply = blind.call(group, "PROPOSE", "", "", "x")
            assert reply.startswith(f"{outcome} the call has failed because of ValueError;")
        assert "private" in admin.call(group, "PROPOSE", "", "", "x")
        assert "private" in admin.call(group, "STATUS")
        assert ("private" in acme.call(group, "STATUS")) == bool(group)
    assert "private" in admin.call("", "OVERVIEW")
    for call in RPCS:
        for group in ("acme-2", ""):
            assert "private" not in blind.call(group, call), call
    for key in (None, "key"):
        with pytest.raises(paxos.NotAvailable, match="may quote data"):
            site.client("blind").execute(b"x", key=key, timeout=0.1)
    with pytest.raises(paxos.NotAvailable, match="private") as caught:
        site.node.propose(b"x")
    assert b"private" not in Outcomes([b"", caught.value]).encode(1000, error_without_data)
    assert "private" not in error_reply(caught.value).text
    redis = MagicMock(_started=0)
    redis.batcher.group.status().result.return_value = site.node.status()
    site.acl.write_text("user reader on >pw ~* +get +info\nuser monitor on >pw ~* +info")
    for name, user in RedisGate(paxos.Access(acl_file=site.acl)).users.items():
        assert ("private" in KvServer.info(redis, ["paxos"], user)) == (name == b"reader")


@pytest.mark.parametrize("error_type", [paxos.InvalidValue, paxos.ConfigError, TypeError])
def test_an_error_about_the_call_itself_is_not_hidden_although_it_has_a_cause(error_type: type[Exception]) -> None:
    error = error_type("the argument is not valid")
    error.__cause__ = ValueError()
    assert error_without_data(error) is error


def test_a_subscription_ends_with_its_right(site: Site) -> None:
    def subscriber(user: str) -> Wire:
        wire = site.wire(user)
        wire.call("acme", "EVENTS", msgspec.msgpack.encode(Request(1, True, [Added(1, b"", None, None, ())], [])))
        wire.call("acme", "EVENTS", more)  # the feed has begun
        return wire

    more = msgspec.msgpack.encode(Request(1, False, [], []))
    acme, boss, admin = map(subscriber, ("acme", "boss", "admin"))
    site.acl.write_text(USERS.replace("~acme ", "").replace("~acme*", "~acme* ~new").replace("~*", "~acme"))
    assert admin.ask("ACL", "LOAD") == b"OK"
    assert "have changed" in str(acme.reply())
    assert admin.call("acme", "EVENTS", more).startswith("AccessDenied")
    assert boss.call("new", "STATUS").startswith("UnknownGroup")
    for wire in (admin, boss):
        assert wire.ask("AUTH", "admin", "pw") == b"OK"
        assert "has ended the channel" in wire.call("acme", "EVENTS", more)


def test_patterns_that_would_mislead_are_refused(tmp_path: Path) -> None:
    rules = b"~", b"~[^a]", b"~a\\*", b"%R~a", b"~\xff"
    for gate, rule in [(RedisGate, b"~acme"), *((ServeGate, rule) for rule in rules)]:
        (tmp_path / "acl").write_bytes(b"user a on >pw " + rule)
        with pytest.raises(paxos.ConfigError, match=r"word 5: .*pattern"):
            gate(paxos.Access(acl_file=tmp_path / "acl"))


def test_a_group_beyond_the_share_is_refused_without_a_proposal(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.group.system.group_table.USER_GROUPS", 1)
    tenant = site.client("acme")
    for _ in range(2):
        tenant.create_group("acme-1", kind="dict")
    site.client("admin").create_group("acme-2", kind="dict")
    monkeypatch.delattr("paxos.node.cluster.cluster_runtime.CreateGroup")
    with pytest.raises(paxos.ChangeRefused, match="the user acme has its share of 1 groups"):
        tenant.create_group("acme-3", kind="dict")
