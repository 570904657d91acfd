"""Decides whether a release of the code may lead a group, given the data that the group has stored (rule 89).

A *schema* describes the typed state machines of one release, and a checksum identifies it. A running node (eligibility.py) and
the checks of a rehearsal or a restore (fitting.py) examine the data, and all get their verdict here. The *layout* of a group
has its recorded types and indexes. A row *fits* a schema if the types of that schema allow its values.

                                  the running schema, one with its types, or a rollback    any other schema
    the layout refuses it         refused                                                  refused
    rows do not fit it            leads, with a warning                                    refused

A *rollback* is a schema that the cluster has first seen before the running one. But a group remembers the deployments that have
never passed the check of its rows. Such a schema is no rollback there when it returns.

**Why a warning is enough.** A call that reads a row which does not fit is refused, so safety does not depend on this verdict.
The verdict only keeps a new release from failing its callers. It must not block a restart, a failover, a rollback or a repair,
because the group might then have no leader that could correct the rows.

The *running* schema of a group is normally that of its leader. During a deployment, a leader with an older schema may only *stand
in* for the new schema, which then counts as running too. That happens after a failover when most members have the new schema, and
in a new group whose voters do not have it yet.
"""

import functools
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from paxos.errors import listed
from paxos.group.system.recorded_schemas import KEPT_SCHEMAS, RecordedSchema, RecordedSchemas, are_variants
from paxos.group.system.records import SchemasSeen
from paxos.typed.releases.defaults import differs_at_each_start, has_literal
from paxos.typed.tables.changes import Changes
from paxos.typed.tables.dropping import full_name, state_names
from paxos.typed.tables.lacked_fields import default_of
from paxos.typed.tables.names import (
    ENUM,
    Names,
    bound_by,
    decode_names,
    field_in_code,
    fields_in,
    names_of,
    without_defaults,
)
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded


class SchemaVerdict(NamedTuple):
    """At most one of the texts is set. The schema may lead unless there is a ``refusal``."""

    refusal: str = ""
    warning: str = ""


class Candidate(NamedTuple):
    """A schema that wants to lead a group."""

    checksum: str
    known: RecordedSchemas
    """The recorded schemas of the group's kind. They are numbered in the order of their first appearance."""
    seen: SchemasSeen
    """The group's own record of its running schema."""

    def is_running(self) -> bool:
        return any(are_variants(self.checksum, each) for each in self.seen.leaders)

    def is_rollback(self) -> bool:
        """Whether the schema was first recorded before the running one, and is not the return of a refused deployment."""
        running = max(map(self.known.shared_number, self.seen.leaders), default=0)
        own = self.known.shared_number(self.checksum)  # 0 if the schema is not recorded
        return own != 0 and own < running and not self.is_unchecked()

    def is_unchecked(self) -> bool:
        """Whether the group has recorded the schema as a deployment, which has not passed the check of its rows since."""
        return any(are_variants(self.checksum, each) for each in self.seen.unchecked)

    def unchecked_after(self, *, has_passed: bool) -> tuple[str, ...]:
        """Returns ``SchemasSeen.unchecked`` for a schema step of this schema."""
        others = [each for each in self.seen.unchecked if not are_variants(self.checksum, each)]
        own = [self.checksum] if not has_passed and (self.is_unchecked() or self.needs_fitting_rows()) else []
        return (*others, *own)[-KEPT_SCHEMAS:]

    def needs_fitting_rows(self) -> bool:
        """No row may block a restart, a failover, a rollback or a repair. A call that reads such a row is refused (rule 85)."""
        return not (self.is_running() or self.is_rollback() or self._has_running_types())

    def _has_running_types(self) -> bool:
        """Whether the schema stores the same types as the running one. It may have the command that corrects a row."""
        running = [each for leader in self.seen.leaders for each in self.known.variants(leader)[-1:]]
        own = [_stored_types(each.description, self.known.union) for each in self.known.variants(self.checksum)[-1:]]
        return any(_stored_types(each.description, self.known.union) in own for each in running)

    def leaders_after_takeover(self, voters: Collection[int]) -> tuple[str, ...]:
        """Returns ``SchemasSeen.leaders`` for the time in which this schema leads a group with these voters."""
        leaders: tuple[str, ...] = (self.checksum,)
        deployed = self.known.last_deployed()
        if self._stands_in_for(deployed, voters):
            leaders = deployed, self.checksum
        # Variants differ only in the values of their defaults, and count as one release.
        is_unchanged = len(leaders) == len(self.seen.leaders) and all(
            map(are_variants, leaders, self.seen.leaders, strict=False)
        )
        return self.seen.leaders if is_unchanged else leaders

    def _stands_in_for(self, deployed: str, voters: Collection[int]) -> bool:
        """Whether the newer schema ``deployed`` counts as the running one while this schema leads.

        Otherwise a row could refuse the newer schema when its deployment has left no older node that could correct that row.
        """
        known = self.known
        is_new_group = not self.seen.leaders
        if known.number(deployed) <= known.number(self.checksum):
            return False
        if not is_new_group and self._replace(checksum=deployed).needs_fitting_rows():
            return False  # it has not led this group, so it must still pass the check of the rows
        has_voter = any(are_variants(deployed, known.members.get(node, "")) for node in voters)
        return are_variants(deployed, known.of_majority()) or not has_voter

    def verdict(self, layout_error: str, row_error: str) -> SchemaVerdict:
        """The arguments say why the recorded types or an index refuse the schema, and why rows do not fit. Each may be empty."""
        if layout_error or (row_error and self.needs_fitting_rows()):
            return SchemaVerdict(refusal=f"the stored data refuse this schema: {layout_error or row_error}")
        if row_error:
            return SchemaVerdict(
                warning=f"this schema may lead, but it refuses each call that reads certain values: {row_error}"
            )
        return SchemaVerdict()

    def refused_default(self, states: Mapping[int, StoredState], owners: Mapping[int, type]) -> str:
        """Says whether the rows would show the default of a release that has never led the group, and not this schema's.

        The recorded schemas miss that if the refused release has reached most members, as after a stop of all nodes.
        """
        refused = [each for checksum in self.seen.unchecked for each in self.known.variants(checksum)]
        running = [each for checksum in self.seen.leaders for each in self.known.variants(checksum)]
        if not (refused and running and self.needs_fitting_rows()):
            return ""
        for id_, owner in owners.items():
            stored = Recorded.decode(states[id_].recorded).names
            own = fields_in(bound_by(stored, names_of(owner)))
            tried, led = _defaults_in(refused, stored, id_), dict(_defaults_in(running, stored, id_))
            for field, first in fields_in(stored).items():
                is_refused = first.may_lack and first.default and (field, first.default) in tried and field not in led
                if is_refused and own.get(field, first).default != first.default and not _may_vary(owner, field):
                    dropped = [each.name for each in self.known.drops]
                    return Changes(stored, owner).explain_withdrawn_default(*field, dropped)
        return ""

    def history_warnings(self, states: Mapping[int, StoredState], description: str) -> Iterator[str]:
        """Yields the signs that the group has had other releases than the schema expects, such as a skipped release.

        ``description`` is that of this schema. A schema that is running, or that a state has recorded, gets no warnings for it.
        """
        if self.is_running():
            return
        running = self.known.variants(self.seen.leaders[0]) if self.seen.leaders else []
        for id_, state in states.items():
            if self.checksum in state.classes:
                continue
            stored = Recorded.decode(state.recorded).names
            own = decode_names(description)[id_]
            shown = decode_names(running[-1].description)[id_] if running else None
            yield from _skipped_backfill(stored, shown or stored, own)
            yield from _other_defaults(stored, shown, own, decode_names(self.known.union or description)[id_])


def _defaults_in(schemas: list[RecordedSchema], stored: Names, machine: int) -> set[tuple[tuple[str, str], str]]:
    names = [bound_by(stored, decode_names(each.description)[machine]) for each in schemas]
    return {(field, part.default) for each in names for field, part in fields_in(each).items()}


def _may_vary(owner: type, field: tuple[str, str]) -> bool:
    in_code = field_in_code(owner, *field)
    return has_literal(*in_code) is False or differs_at_each_start(default_of(*in_code))


@functools.lru_cache(maxsize=64)
def _stored_types(description: str, union: str) -> list[Names]:
    """Returns what decides whether a row fits. That includes the enums of the calls, whose members may be where Any stands."""
    found, unions = [], decode_names(union or description)
    for id_, names in decode_names(description).items():
        stored = {}
        for class_name, each in without_defaults(bound_by(unions[id_], names)).items():
            if each.in_state or each.sort == ENUM:
                # The code may rename a part.
                parts = {name: replace(part, name="") for name, part in each.parts.items()}
                stored[class_name] = replace(each, parts=parts)
        found.append(stored)
    return found


def _skipped_backfill(stored: Names, shown: Names, own: Names) -> Iterator[str]:
    """Warns if the schema both removes names and adds names. A skipped release may have copied the data between them.

    ``stored`` has all names that the group has recorded, ``shown`` those of the running schema, and ``own`` those of this schema.
    """
    hidden = state_names(shown) - state_names(own)
    unfilled = state_names(own) - state_names(stored)
    if hidden and unfilled:
        yield (
            f"the schema does not show {listed(sorted(hidden))}, and no command has filled {listed(sorted(unfilled))} "
            "here. If a release in between has moved these data, run that release first, and let it do so"
        )


def _other_defaults(stored: Names, shown: Names | None, own: Names, union: Names) -> Iterator[str]:
    """Warns of each field for which the existing rows will show a default that the programmer may not expect.

    A row that lacks a field shows the first default that its group has recorded. ``shown`` is the running schema, or None if the
    kind has forgotten it. ``union`` has the names of all schemas of the kind, each with its first default.
    """
    in_group = fields_in(stored)
    in_kind = fields_in(union)
    running = fields_in(shown or {})
    for field, part in fields_in(own).items():
        class_name, _ = field
        name = full_name(*field)
        first = in_kind.get(field, part).default or part.default
        if field not in in_group:
            if class_name in stored and part.default not in ("", first):
                yield (
                    f"the existing data get {name} = {part.default} here, but the first default of that name was {first}. "
                    "If they need that value, set it with a command"
                )
        elif in_group[field].may_lack and in_group[field].default not in ("", part.default):
            is_expected = in_group[field].default == first if shown is None else field in running
            if not is_expected:
                yield (
                    f"the older data show {name} = {in_group[field].default}, which is the default of an earlier release. "
                    "If they need another value, set it with a command"
                )
