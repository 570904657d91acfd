"""A command is ordinary Python (rule 86), but it must not wait for a node."""

import secrets
import uuid
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.testing import SimCluster

GROUPS: list[paxos.SyncGroup] = []  # paxos: allow


@dataclass
class Order:
    tags: set[str]
    id: uuid.UUID = field(default_factory=uuid.uuid4)
    at: datetime = field(default_factory=datetime.now)


class Shop(paxos.Replicated):
    orders: paxos.Table[str, list[Order]]

    @paxos.command
    def place(self, given: Order) -> str:
        self.orders[token := secrets.token_hex()] = [given, Order(given.tags | {"new"})]
        return token

    @paxos.command
    def call_out(self) -> None:
        GROUPS[0].execute(Shop.place(Order(set())))

    @paxos.query
    def everything(self) -> dict[str, list[Order]]:
        return dict(self.orders)


def test_all_nodes_have_the_values_of_one_run() -> None:
    async def main() -> None:
        given = Order({"a", "b"})
        (token,) = {await cluster.node(each).execute(Shop.place(given), key="k") for each in (1, 2, 3)}
        one, two, three = [await cluster.node(each).read(Shop.everything()) for each in (1, 2, 3)]
        assert one == two == three == {token: [given, one[token][1]]}
        with pytest.raises(paxos.KeyReused):  # the caller has run the factories, so this is another request
            await cluster.node(1).execute(Shop.place(Order({"a", "b"})), key="k")

    with SimCluster(Shop, faults="none") as cluster:
        cluster.run(main())


def test_a_command_that_calls_a_node_or_a_client_fails_at_once(tmp_path: Path) -> None:
    serve = f"unix:{tmp_path}/socket"
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Shop, serve=serve) as node,
        paxos.connect_sync(serve) as client,
    ):
        for group in node, client:
            GROUPS[:] = [group]
            with pytest.raises(paxos.CommandFailed, match="must not call a node or a client"):
                node.execute(Shop.call_out(), timeout=DEADLINE)
        GROUPS.clear()
        assert not node.read(Shop.everything())
