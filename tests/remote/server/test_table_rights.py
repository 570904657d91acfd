"""Only operators reach the rows behind the methods of a class, and the log names them (rule 65)."""

import asyncio
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.api.tables import load_page
from paxos.cli import main
from paxos.machine.calls import with_user
from paxos.typed.table_calls import add_table_calls

USERS = """
user default on >pw ~* +@read +@write
user auditor on >pw ~* +@read +@write +backup
user ada(ops) on >pw ~* +@read +@write +@admin
user tenant on >pw ~acme +@all
"""


class Bank(paxos.Replicated):
    accounts: paxos.Table[str, int]

    @paxos.command
    def deposit(self, name: str) -> None:
        self.accounts[name] = 1

    @paxos.query
    def size(self) -> int:
        return len(self.accounts)


INSERT = add_table_calls(Bank)["change"]([("accounts", "eve", None, False, 5)])


@pytest.fixture
def at() -> str:
    return book(1)[1]


@pytest.fixture
def node(tmp_path: Path, at: str) -> Iterator[paxos.SyncNode]:
    (tmp_path / "acl").write_text(USERS)
    access = paxos.Access(acl_file=tmp_path / "acl")
    with paxos.SyncNode.open(
        tmp_path / "data", node_id=1, cluster=book(1), state_machine=Bank, serve=at, access=access
    ) as opened:
        opened.execute(Bank.deposit("bob"), timeout=DEADLINE)
        yield opened


def test_tables_need_the_rights_of_an_operator(node: paxos.SyncNode, at: str) -> None:
    for user in "default", "auditor", "tenant":
        with paxos.connect_sync(at, timeout=DEADLINE, user=user, password="pw") as client:
            tables = client.tables(Bank)
            change = partial(tables.change, tables.to_insert("accounts", "eve", 5))
            dry_run = partial(load_page, tables, "accounts", [], overwrite=False, dry=True)
            denied: list[Any] = [change, partial(change, key="k"), dry_run, partial(client.execute_many, [INSERT])]
            if user == "auditor":
                assert [row.key for row in tables.scan("accounts")] == ["bob"]
            else:
                denied += [partial(read, "accounts") for read in (tables.get, tables.page, tables.count)]
                denied.append(partial(list, tables.scan("accounts")))
            for call in denied:
                with pytest.raises(paxos.AccessDenied, match=r"lacks (the right \+(backup|paxos.change)|a pattern)"):
                    call()
            for call in partial(client.propose, INSERT), partial(client.propose_many, [INSERT]):
                with pytest.raises(paxos.Refused):
                    call()
    assert node.tables(Bank).count("accounts") == 1


def test_a_refusal_spares_the_other_calls_of_the_client(node: paxos.SyncNode, at: str) -> None:
    async def together() -> Any:
        async with paxos.connect(at, timeout=DEADLINE, password="pw") as client:

            async def size() -> int:
                return await client.read(Bank.size(), timeout=DEADLINE)

            tables = client.tables(Bank)
            calls = tables.change(), tables.count("accounts"), client.execute(Bank.deposit("bob")), size()
            return await asyncio.gather(*calls, return_exceptions=True)

    assert [*map(type, asyncio.run(together()))] == [paxos.AccessDenied, paxos.AccessDenied, type(None), int]


def test_the_history_names_the_true_user(
    node: paxos.SyncNode, at: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with paxos.connect_sync(at, timeout=DEADLINE, user="ada(ops)", password="pw") as client:
        client.execute(paxos.Command(INSERT.method, with_user(INSERT.data, b"auditor")))
        client.tables(Bank).change(*[row.to_put(7) for row in client.tables(Bank).scan("accounts")], key="k")
    node.tables(Bank).change()
    node.close()
    words = ["inspect", "history", "--path", str(tmp_path / "data"), "--command", "@change"]
    assert main(words) == 0
    assert '@change by ada(ops) -> null; accounts["eve"] = 5' in capsys.readouterr().out
    assert main([*words, "--json"]) == 0
    users = [json.loads(line).get("user") for line in capsys.readouterr().out.splitlines()]
    assert users == ["ada(ops)", "ada(ops)", None]
