"""This node's side of the *recorded schemas*: it validates its own schemas against them, and records new ones (rule 84).

A *kind* is the type of a group. A *schema* describes the typed state machines of a kind in one release. The recorded schemas are
replicated state of the *first group*, which has the id 0; see group/system/recorded_schemas.py. The node also keeps a copy in a
file, so that ``open`` can check a schema before the log is replayed. versions.py calls this module.

    open --> does the copy accept the schema? -- yes --> ``open`` returns
                  | no                                       |
                  v                                          v
             ``open`` waits for the verdict ------> the node has caught up, and validates the schema: the *verdict*
             (it stops waiting after a timeout)              |-- recorded already: nothing to do
                                                             |-- new, and fits: propose ``AddSchema``
                                                             +-- refused: a waiting ``open`` fails; otherwise an alarm

**Why this is enough.** ``AddSchema`` names the revision against which the schema was validated, and has no effect at any other
revision. So of two schemas that were validated at once, the second is validated again. The copy may be old, so a conflict with it
only makes ``open`` wait. But ``open`` fails at once if the ids of the typed state machines differ, because no release may change
them. A node with a refused schema runs no calls of that kind, but still votes and applies write sets.

A *drop* is an operator's order to delete the stored values of a table or a field (rule 90). It can make a refused schema fit. For
a stopped lone node, the command writes the drops to a file. The node proposes these before its schema.
"""

import contextlib
import functools
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Final

from paxos.errors import ConfigError, PaxosError, SchemaDiffers, kind_title, shell_command
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.member_table import node_names
from paxos.group.system.agreed import FIRST
from paxos.group.system.recorded_schemas import (
    DROPS_FILE,
    NO_SCHEMAS,
    RecordedSchemas,
    other_machines,
    read_schemas,
    write_schemas,
)
from paxos.group.system.records import AddSchema, DropNames
from paxos.group.tasks.messages import AskUnused
from paxos.group.tasks.runner import Task, Tasks
from paxos.logger import logger
from paxos.node.cluster.extension import ClusterHost, OwnSchema, TypedDrops, schema_of
from paxos.node.cluster.kinds import Kinds

#: Seconds for which only the leader proposes the first schema of a kind, and the time limit of one attempt.
ATTEMPT_SECONDS: Final = 0.5
#: Seconds between two attempts.
PAUSE_SECONDS: Final = 0.02
#: If the node's copy refuses a schema, ``open`` waits this many ns for the recorded schemas of the other members.
CATCH_UP_NS: Final = 5 * 10**9
#: The same for a lone node, which needs only its own log.
LONE_CATCH_UP_NS: Final = 60 * 10**9


class KnownSchemas:
    """The recorded schemas as one node knows them, and the verdict on the node's own schemas.

    Use it on the applying thread. Any thread may read the attributes, and call the methods that change nothing.
    It awaits ``prepare(deadline)`` before it proposes the first schema of the cluster.
    """

    def __init__(
        self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks, kinds: Kinds,
        prepare: Callable[[int], Awaitable[None]], *, on_loopback: bool,
    ) -> None:  # fmt: skip
        self._first, self._running, self._tasks, self._kinds = first, running, tasks, kinds
        self._prepare, self._on_loopback = prepare, on_loopback
        self._schema_of_first = schema_of(first.agreed.machines)
        log = first.engine.recovered()
        #: The recorded schemas. They begin as the file's copy, which may be ahead of the first group while that replays its log.
        #: Each change makes a new dict, so ``is`` detects a change.
        self.by_kind = read_schemas(first.engine.files(), log.cluster_token) if log.bootstrapped else {}
        self._written = self.by_kind  # what the file has
        self._write_fails = False
        #: Why the cluster does not take the state machines of this node, by kind.
        self.refusals: dict[str, SchemaDiffers] = {}
        self._validated_inputs: object = None  # the validation is repeated only when these change
        self._open_waits_until: int | None = None  # in ns; None: `open` does not wait for the verdict
        self._open_error: SchemaDiffers | None = None
        self._is_prepared = False  # whether a new cluster has had its chance to raise the format
        self._recording: Task | None = None  # runs `_propose_records`
        self._offline_drops = (
            read_schemas(first.engine.files(), log.cluster_token, DROPS_FILE) if log.bootstrapped else {}
        )
        first.peers.on(AskUnused, self._answer_unused_count)

    @property
    def own(self) -> dict[str, OwnSchema | None]:
        """This node's schema of each kind, or None for bytes. A kind is missing if its factory has raised an exception."""
        return {FIRST: self._schema_of_first, **self._kinds.classes}

    def checksums(self) -> dict[str, str]:
        """Returns the checksum of each own schema, as this node reports it to the cluster. Empty: the factory has failed."""
        unknown = {kind: "" for kind in self._kinds.versions if kind not in self._kinds.classes}
        return unknown | {kind: own.checksum for kind, own in self.own.items() if own is not None}

    def of(self, kind: str) -> RecordedSchemas:
        """Returns the schemas of a kind, with only the present members, and as if the offline drops were recorded."""
        known, drops = self.by_kind.get(kind, NO_SCHEMAS), self._unrecorded_drops(kind)
        return known if drops is None else known.with_drops(drops)

    def is_new(self, kind: str) -> bool:
        """Whether this node has a schema for the kind that is not recorded."""
        own = self.own.get(kind)
        return own is not None and not self.of(kind).number(own.checksum)

    def numbers_of(self, node: int) -> dict[str, int]:
        """Returns the number of a member's schema, by kind. The schemas of a kind are numbered in the order of their records."""
        return {
            kind: known.number(known.members[node]) for kind, known in self.by_kind.items() if node in known.members
        }

    def mixed(self) -> Iterator[str]:
        """Yields a sentence for each kind whose members run different schemas."""
        for kind, known in sorted(self.by_kind.items()):
            nodes: dict[int, list[int]] = {}
            for node, checksum in sorted(known.members.items()):
                nodes.setdefault(known.number(checksum), []).append(node)
            if len(nodes) > 1:
                parts = [f"schema {number} on {node_names(nodes[number])}" for number in sorted(nodes)]
                yield f"a deployment of {kind_title(kind)} is in progress: {'; '.join(parts)}"

    # -- drops

    def has_typed(self) -> bool:
        return any(self.own.values())

    @functools.cached_property
    def drops(self) -> TypedDrops:
        """The object that counts and drops stored values. Any typed class can make it, and it serves all kinds."""
        for own in filter(None, self.own.values()):
            return own.new_drops(ClusterHost(self._first, self._running, self._tasks, lambda: self.by_kind))
        raise ConfigError("this node has no typed class, and only those have data to drop. Ask a node that has one")

    def _answer_unused_count(self, node: int, question: AskUnused) -> None:
        if self.has_typed():
            self.drops.answer(node, question)

    def _unrecorded_drops(self, kind: str) -> DropNames | None:
        """Returns the unrecorded drops from the time when this node was stopped. They count from its start on (rule 90)."""
        known = self.by_kind.get(kind, NO_SCHEMAS)
        drops = [each for each in self._offline_drops.get(kind, NO_SCHEMAS).drops if not known.has_drop(each)]
        return self.drops.record_for(kind, known, drops) if drops and known.revision and self.own.get(kind) else None

    def _with_drop_command(self, refusal: SchemaDiffers) -> SchemaDiffers:
        """Adds the command for an offline drop to a refusal, if a drop would make the schemas fit."""
        names = []
        for kind, own in self.own.items():
            if own is not None and own.machines == self.of(kind).machines:
                names += own.names_in_the_way(kind, self.of(kind))
        if not names:
            return refusal
        path = os.path.dirname(self._first.engine.files().path)
        return SchemaDiffers(
            f"{refusal}.\nOr DELETE the old values, and start again: {shell_command('paxos admin drop-data', *names, path=path)}"
        )

    # -- the verdict

    def _is_alone(self) -> bool:
        return len(self._first.members.present().members) <= 1

    def _check_schema(self, kind: str) -> list[str]:
        """Returns the warnings for a new schema. Raises SchemaDiffers if the schema does not fit."""
        own = self.own[kind]
        assert own is not None
        return own.validate(kind, self.of(kind), lone=self._on_loopback and self._is_alone())

    def _record_for(self, kind: str) -> AddSchema:
        """Returns the record for a new schema. Raises SchemaDiffers if the schema does not fit."""
        first, own, known = self._first, self.own[kind], self.of(kind)
        assert own is not None
        self._check_schema(kind)
        return AddSchema(
            kind, known.revision, first.applied + 1, first.node_id, [*known.members], own.machines, own.checksum,
            own.description_in(known), own.union_with(known),
        )  # fmt: skip

    def _machine_mismatch(self, kind: str, own: OwnSchema | None, *, used: bool = False) -> SchemaDiffers | None:
        """Returns an error if the ids of the typed state machines differ from the cluster's. ``used``: the kind has groups."""
        return other_machines(kind, self.of(kind), () if own is None else own.machines, used=used)

    def _refusal(self, kind: str) -> SchemaDiffers | None:
        """Returns why this node's schema cannot be recorded, or None. A recorded schema is never refused, so a rollback works."""
        if not self.is_new(kind):
            return None
        try:
            size, limit = len(self._record_for(kind).encode()), self._first.proposals.max_value
        except SchemaDiffers as error:
            return error
        if size > limit:
            return SchemaDiffers(
                f"the schema of {kind_title(kind)} has {size} bytes, but a value may have only {limit}. Raise the option "
                "max_value on all nodes"
            )
        return None

    def _missing_format(self, kind: str) -> SchemaDiffers | None:
        """Returns why a new schema waits for the format of the cluster, or None. The upgrade ends that refusal."""
        own, present = self.own[kind], self._first.agreed.format
        for name, needed in own.needs.items() if own is not None and self.is_new(kind) else ():
            if needed > present:
                return SchemaDiffers(
                    f"{name} needs format {needed}, but the cluster has format {present}. Run `paxos admin upgrade` while "
                    "all nodes run this release of paxos, if necessary with the previous class"
                )
        return None

    def check_open(self) -> None:
        """Raises SchemaDiffers if the code does not fit. Call this before and after the first group restores its state."""
        self._refresh()
        for kind, own in self.own.items():
            if (refusal := self._machine_mismatch(kind, own)) is not None:
                raise refusal
            if (refusal := self._refusal(kind)) is not None:
                if not self.of(kind).revision:
                    raise refusal  # the kind has no schema yet, so the cause is the size. Waiting would not help
                # The rest of the log may have a rollback, a drop or a restore, after which the schema fits.
                self._open_waits_until = self._tasks.now() + (LONE_CATCH_UP_NS if self._is_alone() else CATCH_UP_NS)

    def is_opening(self) -> bool:
        """Whether ``open`` must wait for the verdict. Raises SchemaDiffers if it must fail."""
        if self._open_error is not None:
            raise self._open_error
        return self.may_fail_to_open

    @property
    def may_fail_to_open(self) -> bool:
        """Whether ``open`` waits for the verdict, or has failed. The node then reports no code, not even the kinds that fit."""
        return self._open_waits_until is not None

    def _validate_schemas(self) -> None:
        """Reaches the verdict, unless nothing has changed since the last one. Call this only after the node has caught up."""
        if self._open_error is not None:
            return
        table = self._first.applier.machines.system.table
        used = {kind for kind in self._kinds.classes if table is not None and table.has_groups(kind)}
        inputs = self.by_kind, self.own, used, self._first.agreed.format, self._is_prepared
        if inputs == self._validated_inputs:
            return
        refusals = {}
        for kind, own in self.own.items():
            refusal = self._machine_mismatch(kind, own, used=kind in used) or self._refusal(kind)
            if refusal is None and (self._is_prepared or self.by_kind):
                refusal = self._missing_format(kind)
            if refusal is not None:
                refusals[kind] = refusal
        self._validated_inputs = inputs
        self._publish_verdict(refusals)

    def _publish_verdict(self, refusals: dict[str, SchemaDiffers]) -> None:
        """Makes a waiting ``open`` fail or return. If the node is open already, raises or ends the alarm."""
        before, self.refusals = self.refusals, refusals
        if refusals and self.may_fail_to_open:
            refusal = refusals[min(refusals)]
            self._open_error = self._with_drop_command(refusal) if self._is_alone() else refusal
            return
        self._open_waits_until = None
        for kind in [each for each in refusals if each not in before]:
            self._first.alarms.sound(
                "schema-differs", "%s. This node runs no calls of %s, but still votes", refusals[kind], kind_title(kind)
            )
        if before and not refusals:
            self._first.alarms.end("schema-differs")

    # -- updates

    def _refresh(self) -> None:
        """Takes the schemas that the first group has applied, unless the copy is newer. Leaves out former members."""
        by_kind = dict(self.by_kind)
        for kind, known in self._first.agreed.versions.classes.items():
            if known.revision >= self.of(kind).revision:
                by_kind[kind] = known
        if by_kind and (members := self._first.members.present().ids):
            by_kind = {kind: known.of_members(members) for kind, known in by_kind.items()}
        if by_kind != self.by_kind:
            self.by_kind = by_kind

    def update(self, *, bootstrapped: bool, has_caught_up: bool) -> None:
        """Call this after the agreed state or the members of the first group have changed, and every second."""
        old_schemas, old_refusals = self.by_kind, self.refusals
        self._refresh()
        if bootstrapped and self._written is not self.by_kind:
            self._write_copy()
        if has_caught_up:
            self._validate_schemas()
            if (self._recording is None or self._recording.done()) and self._kinds_to_record():
                self._recording = self._tasks.start(self._propose_records())
        elif self._open_waits_until is not None and self._tasks.now() >= self._open_waits_until:
            self._open_waits_until = None  # `wait_ready` and an alarm will give the verdict
        if old_schemas is not self.by_kind or old_refusals != self.refusals:
            self._update_groups()

    def _update_groups(self) -> None:
        for group in self._running.values():
            self.update_group(group)

    def _write_copy(self) -> None:
        engine = self._first.engine
        log = engine.recovered()
        try:
            write_schemas(
                engine.files(), log.cluster_token if log.bootstrapped else engine.node.cluster_token(), self.by_kind
            )
        except OSError as error:  # a schema that does not fit is still refused, when its node has caught up
            if not self._write_fails:
                logger.warning("the copy of the recorded schemas in %s was not written: %s", engine.files().path, error)
            self._write_fails = True
        else:
            self._written, self._write_fails = self.by_kind, False

    def update_group(self, group: GroupRuntime) -> None:
        """Gives a group the schemas of its kind."""
        group.leader_work.set_schemas(self.of(group.kind), self.refusals.get(group.kind))

    def admit(self, group: GroupRuntime) -> None:
        """Call this before a named group starts. Raises ConfigError if its state machines are not those of its kind."""
        made = schema_of(group.agreed.machines)
        if group.kind not in self.own:
            self._kinds.note_class(group.kind, made)
        if made is not self.own[group.kind]:
            raise ConfigError(f"the function for {kind_title(group.kind)} must make the same classes in each call")
        if (refusal := self._machine_mismatch(group.kind, made, used=True)) is not None:
            raise refusal  # the alarm waits until the node has caught up, because the group may have been dropped
        self.update_group(group)

    # -- recording a new schema

    def _kinds_to_record(self) -> list[str]:
        """Returns the kinds for which this node should now propose offline drops, or a new schema that is not refused."""
        first = self._first
        if self.may_fail_to_open:
            return []
        # A failed first group may still apply the records about the cluster (`follows_cluster`). But it proposes no schema if
        # its own state machines have no recorded schema yet (`unbound`).
        if first.error is not None and (first.agreed.unbound or not first.state.follows_cluster):
            return []
        return [
            kind
            for kind in self.own
            if self._unrecorded_drops(kind) or (self.is_new(kind) and kind not in self.refusals)
        ]

    async def _propose_records(self) -> None:
        """Logs the warnings about the new schemas. Then proposes one record at a time, until no kind needs one."""
        first = self._first
        for kind in filter(self.is_new, self._kinds_to_record()):
            with contextlib.suppress(
                SchemaDiffers
            ):  # the recorded schemas have changed, and the next verdict reports it
                for text in self._check_schema(kind):
                    first.alarms.log(logging.WARNING, "%s", text)
        if not (self.by_kind or first.leads()):  # all nodes of a new cluster begin at once, and one record suffices
            await self._tasks.sleep(first.peers.stretch(ATTEMPT_SECONDS))
        if not self.by_kind:
            await self._prepare(first.peers.deadline(ATTEMPT_SECONDS, 4))
            self._is_prepared = True
        self.update(bootstrapped=True, has_caught_up=True)
        while kinds := self._kinds_to_record():
            with contextlib.suppress(PaxosError):  # the next round tries again
                record = (self._unrecorded_drops(kinds[0]) or self._record_for(kinds[0])).encode()
                await first.proposals.commit(record, first.peers.deadline(ATTEMPT_SECONDS, 2))
            self.update(bootstrapped=True, has_caught_up=True)
            if kinds[0] in self._kinds_to_record():
                await self._tasks.sleep(PAUSE_SECONDS)
