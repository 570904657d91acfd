"""Keeps the code of a node from applying or proposing values under a schema that it does not fit (rule 38).

- The first group of a new cluster has no schema. Its proposals wait until a chosen record has bound one.
- The first group checks its own state machines; see :mod:`paxos.system.agreed`. This module checks those of the kinds.
- A named group may be ahead of the first group. It then waits until this node has heard of the schema of its next version.
- The node copies the bound schemas to a file. So ``open`` can refuse other code without reading the log.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from paxos.cluster.kinds import Kinds
from paxos.errors import ConfigError, PaxosError, SchemaDiffers, kind_title
from paxos.group.group import Group
from paxos.log._files import Files
from paxos.log.quarantine_mark import replace
from paxos.logs import logger
from paxos.protocol._codec import checksum
from paxos.system.agreed import FIRST
from paxos.system.records import Bind, Knows
from paxos.system.schemas import FILE, NO_SCHEMAS, Code, Schemas
from paxos.tasks.completion import nanoseconds
from paxos.tasks.runner import Tasks

__all__ = ["SchemaChecks"]

#: Seconds for which the leader alone tries to bind the first schema, and the time limit of one attempt.
AGAIN: Final = 0.5
#: Seconds between two attempts.
PAUSE: Final = 0.02
_HEAD: Final = struct.Struct("<I16s")  # the checksum of the rest of the file, and the signature of the cluster


def _read(files: Files, signature: str) -> Schemas:
    """Returns the schemas in the file. The log and the checkpoints have them, too, so a damaged file does no harm."""
    if FILE not in files.names():
        return NO_SCHEMAS
    try:
        with files.open(FILE) as file:
            data = file.read(0, file.size)
        crc, cluster = _HEAD.unpack_from(data)
        if crc != checksum(data[4:]):
            raise ValueError("its checksum is wrong")
        return msgspec.json.decode(data[_HEAD.size :], type=Schemas) if cluster.hex() == signature else NO_SCHEMAS
    except (OSError, ValueError, struct.error) as error:
        logger.warning("%s/%s is damaged, so this node writes it again: %s", files.path, FILE, error)
        return NO_SCHEMAS


class SchemaChecks:
    """The schemas of the cluster and those of this node. Use it on the applying thread only."""

    def __init__(self, first: Group, running: Mapping[int, Group], tasks: Tasks, kinds: Kinds) -> None:
        self._first = first
        self._running = running
        self._tasks = tasks
        self._kinds = kinds
        log = first.engine.recovered()
        self._logged = log.chosen
        self._signature = log.signature if log.formed else None
        #: The bound schemas, as far as this node has heard of them. All running groups fit them, or have failed.
        self._heard = self._written = _read(first.engine.files(), log.signature) if log.formed else NO_SCHEMAS
        self._refusals: dict[tuple[str, Code, bool], SchemaDiffers | None] = {}
        self._sounded: set[str] = set()  # the kinds that have raised the alarm
        self._newest: dict[str, partial[int]] = {}
        if first.agreed.unbound:
            first.proposals.hold()

    @property
    def codes(self) -> dict[str, Code | None]:
        """The code of each kind. None: its factory has raised an exception."""
        return {FIRST: self._first.agreed.code, **self._kinds.codes}

    def row(self, node: int, incarnation: str, spans: dict[str, tuple[int, int]]) -> Knows:
        """Returns the row of this node."""
        codes = {kind: code for kind, code in self.codes.items() if code is None or code.checksums}
        checksums = {kind: {} if code is None else code.checksums for kind, code in codes.items()}
        texts = {name: text for code in codes.values() if code is not None for name, text in code.texts.items()}
        return Knows(node, incarnation, spans, checksums, texts)

    def check_code(self, row: Knows) -> None:
        """Call this before anything is restored. Raises SchemaDiffers if the code does not fit the schemas in the file.

        Raises ConfigError if the ``row`` of this node does not fit into a value.
        """
        self._check_open()
        if row.texts and (size := len(row.encode())) > (limit := self._first.proposals.max_value):
            raise ConfigError(
                f"the schemas of the state machines have {size} bytes, but a value may have only {limit}. Raise the option "
                "max_value on all nodes"
            )

    def _check_open(self) -> None:
        for kind, code in self.codes.items():
            if code is not None and (refusal := self._refusal(kind, code)) is not None:
                raise refusal

    def _refusal(self, kind: str, code: Code, used: bool = False) -> SchemaDiffers | None:
        if (key := (kind, code, used)) not in self._refusals:
            self._refusals[key] = self._heard.refusal(kind, code, used=used)
        return self._refusals[key]

    def _hear(self) -> bool:
        """Takes the schemas of the first group. Returns whether they have a new version."""
        schemas = self._first.agreed.schemas
        if self._heard.reaches(schemas):
            return False
        self._heard, self._refusals = schemas.with_texts({}, ()), {}
        return True

    def begin(self) -> None:
        """Call this after the first group has restored its state. Raises SchemaDiffers if a kind does not fit."""
        self._hear()
        self._check_open()

    def follow(self, formed: bool) -> None:
        """Call this after the agreed state of the first group has changed."""
        first = self._first
        if self._hear():
            self._check_groups()
        if formed and self._written is not self._heard:
            self._write()
        if not first.agreed.unbound and first.error is None:
            first.proposals.release()

    def _write(self) -> None:
        self._written, files = self._heard, self._first.engine.files()
        signature = self._signature or self._first.engine.node.signature()
        data = bytes.fromhex(signature) + msgspec.json.encode(self._heard)
        try:
            replace(files, FILE, struct.pack("<I", checksum(data)) + data)
        except OSError as error:  # other code is then refused when it hears of the schemas
            logger.warning("the copy of the schemas in %s was not written: %s", files.path, error)

    def _check_groups(self) -> None:
        for kind, code in self._kinds.codes.items():
            if code is not None and (refusal := self._refusal(kind, code)) is not None:
                self._sound(kind, refusal)
        for group in self._running.values():
            if group.id and (refusal := self._refusal(group.kind, group.agreed.code, True)) is not None:
                if group.error is None:
                    self._sound(group.kind, refusal)
                    group.state.fail(refusal, str(refusal))
            elif group.applier.awaited:
                group.engine.poke()

    def _sound(self, kind: str, refusal: SchemaDiffers) -> None:
        if kind not in self._sounded:
            self._sounded.add(kind)
            self._first.alarms.sound(
                "schema-differs", "%s. This node applies no values of %s, but still votes", refusal, kind_title(kind)
            )

    def admit(self, group: Group) -> None:
        """Call this before a named group starts. Raises SchemaDiffers if its state machines do not fit."""
        if (refusal := self._refusal(group.kind, group.agreed.code, True)) is not None:
            if self._replays():
                self._tasks.start(self._sound_unless_dropped(group.id, group.kind, refusal))
            else:
                self._sound(group.kind, refusal)
            raise SchemaDiffers(*refusal.args)
        if group.agreed.code.checksums:
            group.agreed.go_only_to(self._newest.setdefault(group.kind, partial(self._newest_of, group.kind)))

    def _replays(self) -> bool:
        return self._first.applied + 1 < self._logged and self._first.error is None

    async def _sound_unless_dropped(self, group: int, kind: str, refusal: SchemaDiffers) -> None:
        """The replay of the first group also starts the groups that it drops a moment later."""
        await self._tasks.sleep(PAUSE)
        while self._replays():
            await self._tasks.sleep(AGAIN)
        if group in self._running:
            self._sound(kind, refusal)

    def _newest_of(self, kind: str) -> int:
        return self._heard.newest(kind)

    async def bind(self) -> None:
        """Gives the first group its first schema, if it has none. Start this after the node has caught up."""
        first = self._first
        if not first.leads():
            await self._tasks.sleep(AGAIN)  # one record is enough
        while first.agreed.unbound and first.error is None:
            record = Bind(first.applied + 1, first.agreed.code.checksums, first.agreed.code.texts).encode()
            with contextlib.suppress(PaxosError):  # the next round tries again
                await first.proposals.commit_unheld(record, self._tasks.now() + nanoseconds(AGAIN))
            await self._tasks.sleep(PAUSE)
