"""Keeps a node from taking calls under a version whose code it lacks (rule 38).

- The first group of a new cluster has no schema. Its proposals wait until a chosen record has bound one.
- The first group checks its own state machines; see :mod:`paxos.group.system.agreed`. This module checks the named groups.
- A named group may be ahead of the first group. Its calls then wait until this node has heard of its version.
- The node copies the bound schemas to a file. So ``open`` can refuse mismatched code without reading the log.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from paxos.errors import ConfigError, PaxosError, SchemaDiffers, kind_title, listed
from paxos.group.group import GroupRuntime
from paxos.group.system.agreed import FIRST
from paxos.group.system.deploy.schemas import BYTES, NO_SCHEMAS, LiveCode, Schemas
from paxos.group.system.records import Bind, Knows
from paxos.group.tasks.runner import Tasks
from paxos.logger import logger
from paxos.machine.statemachine import StateMachine
from paxos.node.cluster.kinds import Kinds

#: Seconds for which only the leader tries to bind the first schema, and the time limit of one attempt.
ATTEMPT_SECONDS: Final = 0.5
#: Seconds between two attempts.
PAUSE_SECONDS: Final = 0.02


class SchemaChecks:
    """The schemas of the cluster and those of this node. Use it on the applying thread only."""

    def __init__(self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks, kinds: Kinds) -> None:
        self._first = first
        self._running = running
        self._tasks = tasks
        self._kinds = kinds
        log = first.engine.recovered()
        self._logged = log.chosen
        self._signature = log.signature if log.formed else None
        #: The bound schemas, as far as this node has heard of them. All running groups fit them, or have failed.
        self.heard = self._written = Schemas.read(first.engine.files(), log.signature) if log.formed else NO_SCHEMAS
        self._refusals: dict[tuple[str, LiveCode, bool], SchemaDiffers | None] = {}
        self._sounded: set[str] = set()  # the kinds that have raised the alarm
        #: The typed kinds for which this node lacks the code in force.
        self.lacking: frozenset[str] = frozenset()
        #: Whether the last write of the file has failed. If so, ``open`` would check the next build against a stale version.
        self.unwritten = False
        if first.agreed.unbound:
            first.proposals.hold(records=True)

    def _present(self) -> Schemas:
        return self.heard

    def is_in_force(self, kind: str) -> bool:
        """Returns whether the live code of a typed kind is in force, as far as this node has heard."""
        code = self.codes.get(kind)
        return code is not None and kind in self.heard.bound and self.heard.in_force(kind).code == code.name

    def changes(self, kind: str) -> str:
        """Describes how the live code of a typed kind differs from the code in force."""
        return self.heard.changes(kind, self.heard.newest(kind), self.codes[kind] or BYTES)

    def _find_lacking(self) -> None:
        def lacks(kind: str, code: LiveCode) -> bool:
            return self._refusal(kind, code) is None and code.lacks(self.heard.schema(kind, self.heard.newest(kind)))

        self.lacking = frozenset(kind for kind, code in self.codes.items() if False)

    @property
    def codes(self) -> dict[str, LiveCode | None]:
        """The code of each kind. None: its factory has raised an exception."""
        return {FIRST: self._first.agreed.code, **self._kinds.codes}

    def entry(self, node: int, incarnation: str, spans: dict[str, tuple[int, int]]) -> Knows:
        """Returns the version entry of this node."""
        typed = [code for code in self.codes.values() if code is not None and code.name]
        names = {
            kind: "" if code is None else code.name for kind, code in self.codes.items() if code is None or code.name
        }
        return Knows(node, incarnation, spans, names, [], {code.name: code.schema for code in typed})

    def check_code(self, entry: Knows) -> None:
        """Call this before anything is restored. Raises SchemaDiffers if the code does not fit the schemas in the file.

        Raises ConfigError if the ``entry`` of this node does not fit into a value.
        """
        self._check_open()
        if entry.texts and (size := len(entry.encode())) > (limit := self._first.proposals.max_value):
            raise ConfigError(
                f"the schemas of the state machines have {size} bytes, but a value may have only {limit}. Raise the option "
                "max_value on all nodes"
            )

    def _check_open(self) -> None:
        for kind, code in self.codes.items():
            if code is not None and (refusal := self._refusal(kind, code)) is not None:
                raise refusal
            if code is not None and kind in self.heard.bound and not self.is_in_force(kind):
                self._check_new(kind, code)
        self._find_lacking()

    def _check_new(self, kind: str, code: LiveCode) -> None:
        """Raises ConfigError if live code cannot replace the code in force, or if the latter's frozen copy is unusable."""
        self.check_upgrade(kind)
        code.classes_for(self.heard.schema(kind, self.heard.newest(kind)), self._machines(kind))

    def check_upgrade(self, kind: str) -> None:
        """Raises SchemaDiffers if the schemas show that the live code of a kind cannot follow the code in force."""
        self.heard.check_upgrade(kind, self.codes.get(kind) or BYTES)

    def _machines(self, kind: str) -> Mapping[int, StateMachine]:
        """Returns live objects of a typed kind. The objects of its frozen copies are built with the same arguments."""
        groups = [
            each for each in (self._first, *self._running.values()) if each.kind == kind and each.agreed.code.name
        ]
        return groups[0].agreed.machines if groups else self._kinds.objects(kind)

    def _refusal(self, kind: str, code: LiveCode, used: bool = False) -> SchemaDiffers | None:
        if (key := (kind, code, used)) not in self._refusals:
            self._refusals[key] = self.heard.refusal(kind, code, used=used)
        return self._refusals[key]

    def _hear(self) -> bool:
        """Copies the schemas of the first group to ``heard``. Returns whether they have a new version."""
        schemas = self._first.agreed.versions.schemas
        if self.heard.reaches(schemas):
            return False
        for kind, versions in schemas.bound.items():
            if 0 < (before := self.heard.newest(kind)) < (version := max(versions)):
                own = self.codes.get(kind) or BYTES  # the stored text may have the class name of another kind
                named = replace(schemas, texts=schemas.texts | {own.name: own.schema})
                differences = named.differences(self.heard.in_force(kind).code, versions[version].code)
                changes = listed(differences or ["its rules"], "; ")
                logger.warning(
                    "version %d of %s is in force. Since version %d: %s", version, kind_title(kind), before, changes
                )
        self.heard = schemas.with_texts({}, ())
        self._refusals = {}
        self._find_lacking()
        return True

    def begin(self) -> None:
        """Call this after the first group has restored its state. Raises SchemaDiffers if a kind does not fit."""
        if self._hear():
            self._check_open()

    def follow(self, formed: bool) -> None:
        """Call this after the agreed state of the first group has changed."""
        if self._hear():
            self._check_groups()
        if formed and self._written is not self.heard:
            self.write()

    def update(self, group: GroupRuntime) -> None:
        """Call this after the agreed state of a group has changed. Holds back proposals while this node lacks their code."""
        if not group.agreed.unbound:
            group.proposals.release()

    def stored_versions(self) -> dict[str, int]:
        """Returns the version of each kind against which the next ``open`` will check its code."""
        return {} if self.unwritten else self._written.versions()

    def write(self) -> None:
        """Writes the schemas to their file. Sets ``unwritten`` on failure."""
        self._written, files = self.heard, self._first.engine.files()
        signature = self._signature or self._first.engine.node.signature()
        try:
            self.heard.write(files, signature)
            self.unwritten = False
        except OSError as error:  # not fatal: mismatched code is still refused later, when the node learns the schemas
            if not self.unwritten:
                logger.warning("the copy of the schemas in %s was not written: %s", files.path, error)
            self.unwritten = True

    def _check_groups(self) -> None:
        for kind, code in self._kinds.codes.items():
            if code is not None and (refusal := self._refusal(kind, code)) is not None:
                self._sound(kind, refusal)
        for group in self._running.values():
            if group.id and (refusal := self._refusal(group.kind, group.agreed.code, True)) is not None:
                if group.error is None:
                    self._sound(group.kind, refusal)
                    group.state.fail(refusal, str(refusal))
            else:
                self.update(group)

    def stop(self, kind: str, refusal: PaxosError) -> None:
        """Stops the groups of a kind whose code this node lacks."""
        for group in [group for group in self._running.values() if group.kind == kind and group.error is None]:
            self._sound(kind, refusal)
            group.state.fail(SchemaDiffers(*refusal.args), str(refusal))

    def _sound(self, kind: str, refusal: PaxosError) -> None:
        if kind not in self._sounded:
            self._sounded.add(kind)
            self._first.alarms.sound(
                "schema-differs", "%s. This node applies no values of %s, but still votes", refusal, kind_title(kind)
            )

    def admit(self, group: GroupRuntime) -> None:
        """Call this before a named group starts. Raises SchemaDiffers if its state machines do not fit."""
        if (refusal := self._refusal(group.kind, group.agreed.code, True)) is not None:
            if self._replays():
                self._tasks.start(self._sound_unless_dropped(group.id, group.kind, refusal))
            else:
                self._sound(group.kind, refusal)
            raise SchemaDiffers(*refusal.args)

    def _replays(self) -> bool:
        return self._first.applied + 1 < self._logged and self._first.error is None

    async def _sound_unless_dropped(self, group: int, kind: str, refusal: SchemaDiffers) -> None:
        """Raises the alarm only after the replay of the first group, which may start a group and drop it a moment later."""
        await self._tasks.sleep(PAUSE_SECONDS)
        while self._replays():
            await self._tasks.sleep(ATTEMPT_SECONDS)
        if group in self._running:
            self._sound(kind, refusal)

    async def bind(self) -> None:
        """Gives the first group its first schema, if it has none. Start this after the node has caught up."""
        first = self._first
        if not first.leads():
            await self._tasks.sleep(first.peers.stretch(ATTEMPT_SECONDS))  # the leader tries first: one record suffices
        while first.agreed.unbound and first.error is None:
            record = Bind(
                first.applied + 1, first.agreed.code.name, first.agreed.known[1], first.agreed.code.schema
            ).encode()
            with contextlib.suppress(PaxosError):  # the next round tries again
                await first.proposals.commit_unheld(record, first.peers.deadline(ATTEMPT_SECONDS, 2))
            await self._tasks.sleep(PAUSE_SECONDS)
