"""Counts the values that no member's schema uses, and records the operator's order to drop them (rule 90).

The count gives a *ticket* for each name. It holds only for the cluster, the schemas and the groups of that moment. The leader of
each group carries the drop out by itself, so the operator's node may die afterwards.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from hashlib import blake2b
from typing import Final

import msgspec

from paxos.errors import (
    ChangeRefused,
    ConfigError,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    Refused,
    group_title,
    kind_title,
)
from paxos.group.system.recorded_schemas import NO_SCHEMAS, RecordedSchemas
from paxos.group.system.records import Drop, DropNames
from paxos.group.tasks.completion import FOREVER_NS
from paxos.group.tasks.messages import AskUnused, Unused
from paxos.node.cluster.extension import ClusterHost, GroupHost
from paxos.status import UnusedData
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.tables.dropping import count_values, droppable, due_drops, names_without, tables_to_sweep, title_of
from paxos.typed.tables.names import decode_names, encode_names
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded
from paxos.typed.write_sets._write_set_applier import WriteSetApplier

#: The seconds between two pages of a count. The node serves writes meanwhile.
PAGE_PAUSE_SECONDS: Final = 0.001
#: The seconds until a question is repeated, and for which a node keeps its answer.
ASK_AGAIN_SECONDS, ANSWER_KEPT_SECONDS = 0.25, 10

#: The id of a state machine, and one of its stored names.
Name = tuple[int, str]


class DropTicket(msgspec.Struct, frozen=True, array_like=True):
    cluster_token: str
    kind: str
    revision: int
    last_group: int
    name: Name

    def drop(self, known: RecordedSchemas) -> Drop:
        kept = {each for each in known.members.values() if self.name not in names_in(known.schemas[each].description)}
        id_ = blake2b(msgspec.msgpack.encode(self), digest_size=8).digest()
        return Drop(id_, *self.name, self.last_group, tuple(sorted(kept)))


def names_in(description: str) -> set[Name]:
    """Returns the names of a schema, or of a union."""
    return {(id_, name) for id_, names in decode_names(description).items() for name in droppable(names)}


def used_names(known: RecordedSchemas) -> set[Name]:
    """Returns the names of the members' schemas. Until a member has reported its schema, each name counts as used."""
    descriptions = {known.schemas[each].description for each in known.members.values()} or {known.union}
    return {name for each in descriptions for name in names_in(each)}


def count_group(states: Mapping[int, StoredState], used: Collection[Name], found: dict[Name, int]) -> Iterator[None]:
    """Notes the number of values for each name that is not ``used``. Yields after each page. Raises PaxosError."""
    for id_, state in states.items():
        names = droppable(Recorded.decode(state.recorded).names) if state.recorded else ()
        counts = Counter({name: 0 for name in names if (id_, name) not in used})
        try:
            yield from count_values(state, counts) if counts else ()
        except (Malformed, MissingResource) as error:
            raise PaxosError(f"a row cannot be read: {error}") from None
        found.update({(id_, name): count for name, count in counts.items()})


def summed(
    cluster_token: str, kind: str, known: RecordedSchemas, used: set[Name], groups: Mapping[int, Mapping[Name, int]]
) -> Iterator[UnusedData]:
    """Adds up the counts of all ``groups`` of a kind. Only the kind's table may have a name, or only a restored group."""
    for name in sorted(names_in(known.union).union(*groups.values()) - used):
        counts = [each[name] for each in groups.values() if each.get(name)]
        ticket = msgspec.msgpack.encode(DropTicket(cluster_token, kind, known.revision, max(groups, default=0), name))
        yield UnusedData(title_of(kind, known.machines, *name), sum(counts), len(counts), ticket)


def by_kind(tickets: Sequence[bytes]) -> dict[str, list[DropTicket]]:
    """Raises ConfigError."""
    found: dict[str, list[DropTicket]] = {}
    for data in dict.fromkeys(tickets):
        try:
            ticket = msgspec.msgpack.decode(data, type=DropTicket)
        except msgspec.DecodeError as error:
            raise ConfigError(f"a ticket is not valid: {error}. Pass items of admin.unused_data()") from None
        found.setdefault(ticket.kind, []).append(ticket)
    return found


class DataDrops:
    """The calls of an operator at one node. Use it on the applying thread. A ``timeout`` holds for each step."""

    def __init__(self, host: ClusterHost) -> None:
        self._host, self._peers, self._tasks = host, host.peers, host.tasks
        self._answers: dict[tuple[int, AskUnused], Unused] = {}

    def unused_names(self) -> list[str]:
        return [
            title_of(kind, known.machines, *name)
            for kind, known in self._host.classes().items()
            for name in sorted(names_in(known.union) - used_names(known))
        ]

    @staticmethod
    def record_for(kind: str, known: RecordedSchemas, drops: Sequence[Drop]) -> DropNames:
        names, union = {(each.machine, each.name) for each in drops}, decode_names(known.union)
        forgotten = [checksum for checksum, each in known.schemas.items() if names & names_in(each.description)]
        for id_ in union:
            union[id_] = names_without(union[id_], [each.name for each in drops if each.machine == id_])
        return DropNames(kind, known.revision, tuple(drops), forgotten, encode_names(union))

    async def count(self, timeout: float) -> list[UnusedData]:
        await self._host.catch_up(timeout)
        found: list[UnusedData] = []
        for kind, known in sorted(self._host.classes().items()):
            answers = await self._survey(kind, known, timeout, counts=True)
            groups = {each.question.group: dict(each.counts) for each in answers.values()}
            found += summed(self._host.cluster_token(), kind, known, used_names(known), groups)
        return found

    async def drop(self, tickets: Sequence[bytes], timeout: float) -> None:
        kinds, has_begun = by_kind(tickets), False
        for kind in [*kinds][1:]:  # refuses before anything is dropped
            await self._next_record(kind, kinds[kind], timeout)
        try:
            for kind, of_kind in kinds.items():
                while record := await self._next_record(kind, of_kind, timeout):
                    await self._host.commit(record.encode(), timeout)
                    has_begun = True
        except Refused as error:
            if has_begun:
                raise OutcomeUnknown(f"the drop may be recorded. Repeat it: {error}") from error
            raise

    async def _next_record(self, kind: str, tickets: list[DropTicket], timeout: float) -> DropNames | None:
        """Returns None if all drops are recorded. A ticket comes from a caller, so its name needs a check, too."""
        await self._host.catch_up(timeout)
        known = self._host.classes().get(kind, NO_SCHEMAS)
        tickets = [each for each in tickets if not known.has_drop(each.drop(known))]
        for each in tickets:
            is_current = each.cluster_token == self._host.cluster_token() and each.revision == known.revision
            if not known.revision or not is_current or each.name in used_names(known):
                raise ChangeRefused(
                    f"{each.name[1]!r:.200} is not dropped, because the schemas of {kind_title(kind)} have changed since its "
                    "values were counted. Count them again"
                )
        return self.record_for(kind, known, [each.drop(known) for each in tickets]) if tickets else None

    async def tables_left(self, timeout: float) -> dict[str, int]:
        await self._host.catch_up(timeout)
        left: dict[str, int] = {}
        for kind, known in self._host.classes().items():
            answers = await self._survey(kind, known, timeout, counts=False) if known.drops else {}
            left |= {name: each.tables_left for name, each in answers.items() if each.tables_left}
        if left:
            await self._tasks.sleep(ASK_AGAIN_SECONDS)  # the caller asks again at once
        return left

    # -- asking the leaders

    async def _survey(self, kind: str, known: RecordedSchemas, timeout: float, *, counts: bool) -> dict[str, Unused]:
        """Returns the answer of each group of a kind, by its name. Raises NotAvailable if one gives none."""
        answers = {}
        for id_, name in self._host.groups_of(kind).items():
            question = AskUnused(id_, known.revision, counts, self._tasks.now())
            deadline = self._peers.deadline(timeout)
            while (voters := self._host.voters_of(id_)) is not None:
                if (answer := await self._ask(voters, question)) is not None:
                    if answer.error:
                        raise PaxosError(f"the values in {group_title(name)} cannot be counted: {answer.error}")
                    answers[name] = answer
                    break
                if self._tasks.now() >= deadline:
                    raise NotAvailable(
                        f"no leader answers for {group_title(name)}. Fix what `paxos status` shows, and try again"
                    )
                await self._tasks.sleep(ASK_AGAIN_SECONDS)
        return answers

    async def _ask(self, voters: Collection[int], question: AskUnused) -> Unused | None:
        """Returns the answer of the group's leader. A count that has begun has no time limit."""
        if (group := self._led_group(question)) is not None:
            return await self._count_in(group, question)
        peers = self._peers
        for node in [each for each in voters if peers.link(each) is not None]:
            async for _ in self._tasks.attempts(FOREVER_NS, PAGE_PAUSE_SECONDS, ASK_AGAIN_SECONDS):
                answer = (await peers.ask([node], question, Unused, peers.deadline(ASK_AGAIN_SECONDS))).get(node)
                if answer is None or not answer.leads:
                    break
                if answer.done:
                    return answer
        return None

    def _led_group(self, question: AskUnused) -> GroupHost | None:
        """Only a leader that has caught up answers, because another node may lack values."""
        group = self._host.running_group(question.group)
        if group is None or not isinstance(group.replication, WriteSetApplier):
            return None  # the factory of the kind may have failed on this node
        knows_revision = self._host.classes().get(group.kind, NO_SCHEMAS).revision >= question.revision
        return group if group.leads() and group.state.serves and knows_revision and group.agreed.has_begun else None

    def answer(self, node: int, question: AskUnused) -> None:
        async def work(group: GroupHost) -> None:
            try:
                self._answers[key] = await self._count_in(group, question) or Unused(question)
                await self._tasks.sleep(self._peers.stretch(ANSWER_KEPT_SECONDS))
            finally:
                del self._answers[key]

        if (key := (node, question)) not in self._answers and (group := self._led_group(question)) is not None:
            self._answers[key] = Unused(question, leads=True)
            self._tasks.start(work(group))
        self._peers.send(node, self._answers.get(key, Unused(question)))

    async def _count_in(self, group: GroupHost, question: AskUnused) -> Unused | None:
        chosen = group.chosen()
        while not group.has_applied(chosen) or group.is_suspended:
            await self._tasks.sleep(PAGE_PAUSE_SECONDS)
            if self._led_group(question) is None:
                return None
        known, found, left = self._host.classes()[group.kind], dict[Name, int](), 0
        assert isinstance(group.replication, WriteSetApplier)
        states = {id_: each.pinned() for id_, each in group.replication.states.items()}
        for id_, state in states.items():
            left += (
                max(len(state.tables), 1) if due_drops(state, known.drops, id_, group.id) else tables_to_sweep(state)
            )
        try:
            for _ in count_group(states, used_names(known), found) if question.counts else ():
                await self._tasks.sleep(PAGE_PAUSE_SECONDS)
        except PaxosError as error:
            return Unused(question, True, True, error=str(error))
        return Unused(question, True, True, [*found.items()], left)
