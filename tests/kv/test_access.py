"""Passwords, rights, the limits for unauthenticated clients, and protected mode."""

import asyncio
import hashlib
import socket
from dataclasses import replace
from pathlib import Path

import pytest
import redis.asyncio

from kv_fakes import FakeNode
from kv_wire import Connect, Wire, until, with_server
from paxos import Access, ConfigError
from paxos.kv import KvServer, command_table
from paxos.kv.access import RedisGate
from paxos.kv.client_state import Session
from paxos.kv.command_table import COMMANDS, RIGHTS
from paxos.kv.resp_replies import ErrorReply
from paxos.remote.server import unauthenticated

USERS = """
# a comment
user admin on >secret ~* +@all
user app on >secret ~* +@all -@dangerous
"""


@pytest.fixture
def acl(tmp_path: Path) -> Path:
    (tmp_path / "users.acl").write_text(USERS)
    return tmp_path / "users.acl"


def codes(acl: Path | None, lines: str) -> str:
    """Returns the error code of each command of a new session, or "ok"."""
    session = Session(KvServer(FakeNode(), access=Access(acl_file=acl)), 1, "test:1")
    replies = [
        getattr(command_table.dispatch(session, line.encode().split()), "reply", None) for line in lines.split(",")
    ]
    return " ".join(reply.text.split()[0] if isinstance(reply, ErrorReply) else "ok" for reply in replies)


async def last_reply(wire: Wire) -> str:
    """Waits for the end of the connection."""
    return (await wire.reader.read()).decode().splitlines()[-1]


def test_each_command_has_a_category() -> None:
    for_everybody = {name for name, command in COMMANDS.items() if command.for_everybody}
    assert for_everybody == {b"AUTH", b"HELLO", b"QUIT", b"RESET", b"POST", b"HOST:"}
    assert set(COMMANDS) <= {name.partition(b"|")[0] for name in RIGHTS} | for_everybody
    assert all(each.categories for command in COMMANDS.values() for each in command.subcommands.values())
    assert {kind.encode() for each in RIGHTS.values() for kind in each.categories.split()} <= set(
        command_table.IN_CATEGORY
    )


def test_nobody_runs_a_command_without_a_category(monkeypatch: pytest.MonkeyPatch) -> None:
    new = command_table.CommandSpec(1, 2, "", lambda session, words: command_table.LOCAL_OK)
    monkeypatch.setitem(COMMANDS, b"NEW", new)
    monkeypatch.setitem(COMMANDS, b"COMMAND", replace(COMMANDS[b"COMMAND"], handler=new.handler))
    assert codes(None, "NEW, COMMAND NEW, MULTI, NEW, EXEC") == "NOPERM ERR ok NOPERM EXECABORT"


def test_each_command_needs_a_user_and_a_right(acl: Path) -> None:
    acl.write_text("user u on >p ~*")
    for name in set(RIGHTS) - {b"AUTH", b"HELLO", b"QUIT", b"RESET"}:
        words = name.split(b"|")
        line = b" ".join(words + [b"1"] * (RIGHTS[name].least - len(words))).decode().lower()
        expected = "EXECABORT ok EXECABORT" if name == b"EXEC" else "NOAUTH ok NOPERM"
        assert codes(acl, f"{line}, AUTH u p, {line}") == expected, line


@pytest.mark.parametrize(
    ("rules", "lines", "expected"),
    [
        ("~* +@all -@dangerous", "SET k v, FLUSHALL, FLUSHDB, ACL LOAD", "ok NOPERM NOPERM NOPERM"),
        ("~* +@all -@dangerous", "MULTI, SET k v, flushall, EXEC", "ok ok NOPERM EXECABORT"),
        ("~* +@all", "MULTI, AUTH u p, EXEC", "ok ERR EXECABORT"),
        ("~* -get +@READ -strlen", "GET k, STRLEN k, SET k v", "ok NOPERM NOPERM"),
        ("+config -config|set", "CONFIG GET save, config set maxmemory 1", "ok NOPERM"),
        ("+command -command|list", "COMMAND, COMMAND LIST", "ok NOPERM"),
        ("allkeys allcommands resetkeys", "GET k, WATCH k, PING", "NOPERM NOPERM ok"),
        ("~* +@all -debug -CLIENT|kill -script|flush &news:* -get", "SET k v, CLIENT ID, GET k", "ok ok NOPERM"),
        ("~* +hset +config|rewrite +debug|sleep", "SET k v, CONFIG GET save", "NOPERM NOPERM"),
        ("+@all reset on >p", "PING", "NOPERM"),
        ("sanitize-payload resetchannels &* +@all -@scripting", "PING, RESET, PING", "ok ok NOAUTH"),
        ("+ping", "AUTH admin wrong, HELLO 3 AUTH admin wrong, PING, INFO", "WRONGPASS WRONGPASS ok NOPERM"),
    ],
)
def test_rules_give_rights(acl: Path, rules: str, lines: str, expected: str) -> None:
    acl.write_text(f"{USERS}user u on >p {rules}")
    assert codes(acl, f"AUTH u p, {lines}") == f"ok {expected}"


@pytest.mark.parametrize(
    ("rules", "valid"),
    [
        ("on >A >b", "Ab"), ("on >A >b <A", "b"), (">A", ""), ("on >A off", ""), ("on", ""), ("on nopass", "Aab"),
        ("on nopass >a", "a"), ("on nopass resetpass", ""), ("on #" + hashlib.sha256(b"b").hexdigest(), "b"),
    ],
)  # fmt: skip
def test_rules_set_passwords(acl: Path, rules: str, valid: str) -> None:
    acl.write_text(f"{USERS}user u {rules}")
    assert "".join(password for password in "Aab" if codes(acl, f"AUTH u {password}") == "ok") == valid


@pytest.mark.parametrize(
    "line",
    [
        *(f"user u on {start}hunter2" for start in ("", "~", "%R~", "(", "-", "-@", "+select|", "#", "<", "> ")),
        *(f"user u on {rule}" for rule in ("-flushal", "-config|sett", "-debug|sleep", "+script|flsh", "+hset|")),
        "hunter2", "user >hunter2", "user app >hunter2",
    ],
)  # fmt: skip
def test_a_wrong_rule_is_refused_with_its_place_but_not_quoted(acl: Path, line: str) -> None:
    acl.write_text(USERS + line)
    with pytest.raises(ConfigError, match=r"users\.acl, line 5") as caught:
        RedisGate(Access(acl_file=acl))
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("option", ["acl_file", "password_file"])
@pytest.mark.parametrize("path", ["/dev/null", "/dev/zero", "missing"])
def test_an_unusable_file_does_not_open_the_port(option: str, path: str) -> None:
    with pytest.raises(ConfigError, match=path.replace("missing", "No such file")):
        RedisGate(Access(**{option: path}))


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_logs_in(acl: Path, protocol: int, caplog: pytest.LogCaptureFixture) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        def client(credentials: str) -> redis.asyncio.Redis:
            return redis.asyncio.Redis.from_url(f"redis://{credentials}127.0.0.1:{kv.address[1]}?protocol={protocol}")

        for credentials in ("hunter2:hunter2@", "app:hunter2@", ":secret@", ""):
            async with client(credentials) as wrong:
                with pytest.raises(redis.AuthenticationError):
                    await wrong.get("k")
        async with client("app:secret@") as app:
            assert await app.pipeline().set("k", "v").get("k").execute() == [True, b"v"]
            assert await app.acl_whoami() in ("app", b"app")
            with pytest.raises(redis.exceptions.NoPermissionError):
                await app.flushall()

    assert codes(acl, "HELLO 3") == "NOAUTH"
    with_server(body, access=Access(acl_file=acl))
    assert "wrong user name or password" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize(
    "new", ["", "user app on >other ~* +@all", "user app on >secret ~* +@read", "user app on >secret +@all"]
)
def test_acl_load_ends_connections_that_lose_something(acl: Path, new: str) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        admin, app = await connect(), await connect()
        acl.write_text("user admin nonsense")
        admin.send("AUTH admin secret", "ACL LOAD")
        assert "line 1, word 3" in str(await admin.replies(2))
        app.send("AUTH app secret", "MULTI", "SET k v")
        assert await app.replies(3) == [b"OK", b"OK", b"QUEUED"]
        acl.write_text(f"user admin on >secret >second ~* +@all\n{new}")
        admin.send("ACL LOAD")
        assert await admin.reply() == b"OK"
        assert len(kv.clients.connections) == 1
        assert "connect again" in await last_reply(app)
        admin.send("AUTH admin second")
        assert await admin.reply() == b"OK"

    with_server(body, access=Access(acl_file=acl))


def test_acl_load_discards_waiting_commands_and_does_not_deny_a_write_in_flight(acl: Path) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        admin, app = await connect(), await connect()
        node.hold = True
        app.send("AUTH app secret", "SET k v", "MULTI", "SET late v", "EXEC")
        assert await app.reply() == b"OK"
        acl.write_text("user admin on >secret ~* +@all")
        admin.send("AUTH admin secret", "ACL LOAD")
        assert (await last_reply(app)).startswith("-UNKNOWN")
        node.release()
        admin.send("INCR n", "MGET k late")
        assert await admin.replies(4) == [b"OK", b"OK", 1, [b"v", None]]

    with_server(body, access=Access(acl_file=acl))


def test_an_unauthenticated_client_may_send_little_but_a_user_much(acl: Path) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        for data in (
            b"*1\r\n$999999\r\n".ljust(unauthenticated.MOST_BYTES),
            b"AUTH app guess\n" * 32 + b"AUTH app secret\n",
        ):
            wire = await connect()
            wire.writer.write(data)
            assert "within its first 32 commands" in await last_reply(wire)
        for pipeline in (["SET k " + "v" * 200_000], ["SET k v"] * 3000):
            wire = await connect()
            wire.send("AUTH app secret", *pipeline)
            assert set(await wire.replies(1 + len(pipeline))) == {b"OK"}
        assert not kv.clients.budgets.unauthenticated

    with_server(body, access=Access(acl_file=acl))


def test_an_unauthenticated_client_has_little_time_also_after_reset(acl: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        user = await connect()
        await until(lambda: bool(kv.clients.budgets.unauthenticated))
        (limits,) = kv.clients.budgets.unauthenticated
        user.send("AUTH app secret")
        assert await user.reply() == b"OK"
        assert limits._timer.cancelled()
        monkeypatch.setattr(unauthenticated, "MOST_SECONDS", 0.01)
        user.send("RESET")
        for wire in (user, await connect()):
            assert "within 0.01 s" in await last_reply(wire)

    with_server(body, access=Access(acl_file=acl))


@pytest.mark.parametrize(("most", "max_clients"), [(3, 100), (100, 4)])
def test_unauthenticated_clients_make_room(
    acl: Path, monkeypatch: pytest.MonkeyPatch, most: int, max_clients: int
) -> None:
    monkeypatch.setattr(unauthenticated, "MOST_CLIENTS", most)

    async def body(node: FakeNode, kv: KvServer, connect: Connect) -> None:
        for _ in range(8):
            wire = await connect()
            wire.send("PING")
            assert "NOAUTH" in str(await wire.reply())
        assert [session.client_id for session in kv.sessions()] == [6, 7, 8]

    with_server(body, access=Access(acl_file=acl), max_clients=max_clients)


def test_a_public_address_needs_passwords_also_after_acl_load(acl: Path) -> None:
    with socket.socket() as sock:
        sock.bind(("0.0.0.0", 0))
        access = RedisGate(Access(acl_file=acl))
        access.protect(sock)
        acl.write_text(f"{USERS}user guest on nopass")
        with pytest.raises(ConfigError, match="the user guest needs no password"):
            asyncio.run(access.reload())
        assert b"guest" not in access.users
        with pytest.raises(ConfigError, match="Redis clients need no password"):
            asyncio.run(KvServer(FakeNode()).start(sock=sock))
