"""Finds out for a client which nodes serve a group, and at which addresses. None of this goes into the log."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from paxos.config import address_text, parse_address, reachable_from
from paxos.group.tasks.messages import AskHosting, Hosting
from paxos.group.tasks.runner import Tasks
from paxos.node.cluster.groups import Groups

_WAIT_SECONDS: Final = 0.25  # for a silent node, or for the first node that has started a new group
_ABSENT, _FAILED, _LEAVES, _SERVES, _LEADS = range(5)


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
        member = self._first.members.now.get(self._first.node_id)
        own = (member.address if member else "") or self._addresses.get(self._first.node_id)
        return address_text(parse_address(own)[0], port) if own and reachable_from(host) == "nowhere" else self._serve

    def _own(self, question: AskHosting) -> Hosting:
        groups, rank = self._groups, _ABSENT
        row, group = groups.table.rows.get(question.group), groups.running.get(question.group)
        if row is not None and group is not None and groups.takes_calls(row) and not groups.is_arriving(row):
            works = group.state.serves and not (group.state.needs_checkpoint or group.state.hangs)
            stays = row.everywhere or group.node_id in row.hosts
            rank = _FAILED if not works else _LEAVES if not stays else _LEADS if group.leads() else _SERVES
        return Hosting(question, self._address(), rank)

    async def locate(self, name: str) -> tuple[list[int], dict[int, str], bool]:
        """Returns the fields of :class:`paxos.remote.rpc.verbs.Place`."""
        if (row := self._groups.table.find(name)) is None:
            return [], {}, False
        peers, question = self._first.peers, AskHosting(row.id)
        joining = self._groups.table.joining.get(row.id, ())
        everybody = [member.node_id for member in self._first.members.now.members]
        nodes = everybody if row.everywhere else sorted({*row.hosts, *row.voters, *joining})
        deadline, answers = peers.deadline(_WAIT_SECONDS), dict[int, Hosting]()
        async for _ in self._tasks.attempts(deadline, first=0.02):
            answers |= await peers.ask([node for node in nodes if peers.link(node)], question, Hosting, deadline)
            answers[self._first.node_id] = self._own(question)
            if any(answer.rank for answer in answers.values()):
                break
        nodes.sort(key=lambda node: -answers[node].rank if node in answers else 1)
        return nodes, {node: answer.address for node, answer in answers.items()}, row.everywhere
