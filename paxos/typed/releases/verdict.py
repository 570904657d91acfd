"""The verdict of one group on a class (rule 89). A node, a rehearsal and a restore all get it here.

                                  the running class, or an older one     any other class
    the layout refuses it         refused                                refused
    rows do not fit it            leads, with a warning                  refused

The *running* class of a group is that of its leader. During a deployment, an older leader may only stand in for the new class:
after a failover when most members have the new class, or in a new group whose voters do not have it yet.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from paxos.errors import listed
from paxos.group.system.kind_classes import KindClasses, are_variants
from paxos.group.system.records import ClassesSeen
from paxos.typed.tables.dropping import full_name
from paxos.typed.tables.names import Names, decode_names, fields_in
from paxos.typed.tables.stored import StoredState
from paxos.typed.tables.view import Recorded


class Verdict(NamedTuple):
    refusal: str = ""
    warning: str = ""


class Candidate(NamedTuple):
    """The class with this ``checksum``, in a group that has ``seen`` some of the ``known`` classes of its kind."""

    checksum: str
    known: KindClasses
    seen: ClassesSeen

    def is_running(self) -> bool:
        return any(are_variants(self.checksum, each) for each in self.seen.leaders)

    def is_rollback(self) -> bool:
        """Whether the class was first recorded before the running one."""
        running = max(map(self.known.shared_number, self.seen.leaders), default=0)
        return 0 < self.known.shared_number(self.checksum) < running

    def needs_fitting_rows(self) -> bool:
        """No row may block a restart, a failover or a rollback. A call that reads such a row is refused (rule 85)."""
        return not (self.is_running() or self.is_rollback())

    def leaders_after_takeover(self, voters: Collection[int]) -> tuple[str, ...]:
        """Returns ``ClassesSeen.leaders`` for the time in which this class leads a group with these voters."""
        leaders: tuple[str, ...] = (self.checksum,)
        if self._stands_in_for(deployed := self.known.last_deployed(), voters):
            leaders = deployed, self.checksum
        is_unchanged = len(leaders) == len(self.seen.leaders) and all(map(are_variants, leaders, self.seen.leaders))
        return self.seen.leaders if is_unchanged else leaders

    def _stands_in_for(self, deployed: str, voters: Collection[int]) -> bool:
        """Whether a newer class counts as the running one, because its deployment may leave no node to correct the rows."""
        known, is_new_group = self.known, not self.seen.leaders
        if known.number(deployed) <= known.number(self.checksum):
            return False
        if not is_new_group and self._replace(checksum=deployed).needs_fitting_rows():
            return False
        has_voter = any(are_variants(deployed, known.members.get(node, "")) for node in voters)
        return are_variants(deployed, known.of_majority()) or not has_voter

    def verdict(self, layout_error: str, row_error: str) -> Verdict:
        """The arguments say why the recorded types or an index refuse the class, and why rows do not fit. Each may be empty."""
        if layout_error or (row_error and self.needs_fitting_rows()):
            return Verdict(refusal=f"the stored data refuse this class: {layout_error or row_error}")
        if row_error:
            return Verdict(
                warning=f"this class may lead, but it refuses each call that reads certain values: {row_error}"
            )
        return Verdict()

    def history_warnings(self, states: Mapping[int, StoredState], description: str) -> Iterator[str]:
        """Yields the signs that the group has had other releases than the class expects. Only a class that it lacks gets any."""
        if self.is_running():
            return
        running = self.known.variants(self.seen.leaders[0]) if self.seen.leaders else []
        for id_, state in states.items():
            if self.checksum in state.classes:
                continue
            stored, own = Recorded.decode(state.recorded).names, decode_names(description)[id_]
            shown = decode_names(running[-1].description)[id_] if running else None
            yield from _skipped_backfill(stored, shown or stored, own)
            yield from _other_defaults(stored, shown, own, decode_names(self.known.union or description)[id_])


def _stored_names(names: Names) -> set[str]:
    """Returns the attributes, tables and fields of a state, such as ``orders`` and ``Order.price``."""
    return {full_name(class_name, name) for class_name, each in names.items() if each.in_state for name in each.parts}


def _skipped_backfill(stored: Names, shown: Names, own: Names) -> Iterator[str]:
    hidden, unfilled = _stored_names(shown) - _stored_names(own), _stored_names(own) - _stored_names(stored)
    if hidden and unfilled:
        yield (
            f"the class does not show {listed(sorted(hidden))}, and no command has filled {listed(sorted(unfilled))} "
            "here. If a release in between has moved these data, run that release first, and repeat its loop"
        )


def _other_defaults(stored: Names, shown: Names | None, own: Names, union: Names) -> Iterator[str]:
    """``shown`` is the running class, or None if the kind has forgotten it. ``union`` is that of the kind."""
    in_group, in_kind, running = fields_in(stored), fields_in(union), fields_in(shown or {})
    for field, part in fields_in(own).items():
        name, first = full_name(*field), in_kind.get(field, part).default or part.default
        if field not in in_group:
            if field[0] in stored and part.default not in ("", first):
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
