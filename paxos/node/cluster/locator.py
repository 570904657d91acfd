"""Finds out for a client which nodes serve a group, and at which addresses. None of this goes into the log."""

import os
from collections.abc import Collection, Mapping
from typing import Final

from paxos.config import address_text, parse_address, reachable_from
from paxos.group.tasks.messages import AskHosting, Hosting
from paxos.group.tasks.runner import Tasks
from paxos.node.cluster.groups import Groups

_WAIT_SECONDS: Final = 0.25  # for a silent node, or for the first node that has started a new group
#: The rank in a node's answer: how well it can serve a group. The client gets the nodes with the highest rank first.
ABSENT, FAILED, LEAVES, SERVES, LEADS = range(5)


class Locator:
    """Asks the nodes of a group, and answers such questions. ``addresses`` are those in ``cluster=``."""

    def __init__(self, groups: Groups, tasks: Tasks, addresses: Mapping[int, str]) -> None:
        self._groups, self._first, self._tasks, self._addresses = groups, groups.first, tasks, addresses
        self._serve = ""
        self._is_open = False
        self._first.peers.on(AskHosting, self._answer)

    def serve_at(self, address: str) -> None:
        """Notes the option ``serve`` when the node is open. An earlier answer would say that it serves no clients."""
        path = address.removeprefix("unix:")
        self._serve = address if path == address else f"unix:{os.path.abspath(path)}"
        self._is_open = True

    def _answer(self, node: int, question: AskHosting) -> None:
        if self._is_open:
            self._first.peers.send(node, self._own(question))

    def _address(self) -> str:
        if not self._serve or self._serve.startswith("unix:"):
            return self._serve
        host, port = parse_address(self._serve)
        own = self._host(self._first.node_id)
        return address_text(own, port) if own and reachable_from(host) == "nowhere" else self._serve

    def _host(self, node: int) -> str:
        member = self._first.members.now.get(node)
        address = (member.address if member else "") or self._addresses.get(node)
        return parse_address(address)[0] if address else ""

    def _own(self, question: AskHosting) -> Hosting:
        groups, rank = self._groups, ABSENT
        row, group = groups.table.rows.get(question.group), groups.running.get(question.group)
        if row is not None and group is not None and groups.takes_calls(row) and not groups.is_arriving(row):
            works = group.state.serves and not (group.state.needs_checkpoint or group.state.hangs)
            stays = row.everywhere or group.node_id in row.hosts
            rank = FAILED if not works else LEAVES if not stays else LEADS if group.leads() else SERVES
        return Hosting(question, self._address(), rank)

    async def ask(self, nodes: Collection[int], group: int, deadline: int) -> dict[int, Hosting]:
        """Returns the answers that connected ``nodes`` give until ``deadline`` (ns), and that of this node."""
        peers, question = self._first.peers, AskHosting(group)
        answers = await peers.ask([node for node in nodes if peers.link(node)], question, Hosting, deadline)
        return answers | {self._first.node_id: self._own(question)}

    def out_of_reach(self, serves: Mapping[int, str], zones: Collection[str]) -> list[int]:
        """Returns the nodes that a client on another machine of the cluster cannot reach at their addresses ``serves``."""
        hosts = set(map(self._host, serves))
        sockets = {address for address in serves.values() if os.path.exists(address.removeprefix("unix:"))}
        is_one_machine = len(hosts) == len(zones) == 1 or len(sockets) == len(serves)
        if is_one_machine or not self._addresses:  # a simulated node has no address
            return []
        enough = {"anywhere", *map(reachable_from, hosts)}
        return [
            node
            for node, address in sorted(serves.items())
            if not address or address.startswith("unix:") or reachable_from(parse_address(address)[0]) not in enough
        ]

    async def locate(self, name: str) -> tuple[list[int], dict[int, str], bool]:
        """Returns the fields of :class:`paxos.remote.rpc.rpcs.Place`."""
        if (row := self._groups.table.find(name)) is None:
            return [], {}, False
        joining = self._groups.table.joining.get(row.id, ())
        everybody = [member.node_id for member in self._first.members.now.members]
        nodes = everybody if row.everywhere else sorted({*row.hosts, *row.voters, *joining})
        deadline, answers = self._first.peers.deadline(_WAIT_SECONDS), dict[int, Hosting]()
        async for _ in self._tasks.attempts(deadline, first=0.02):
            answers |= await self.ask(nodes, row.id, deadline)
            if any(answer.rank != ABSENT for answer in answers.values()):
                break
        nodes.sort(key=lambda node: -answers[node].rank if node in answers else 1)
        return nodes, {node: answer.address for node, answer in answers.items()}, row.everywhere
