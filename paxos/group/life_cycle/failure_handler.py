"""Decides what an error means for a group: its next state, the alarm, and the advice for the operator.

A node whose state machine fails stops applying, but still votes (rule 17). ``resumes_from`` is the lowest instance of another
node's checkpoint with which it can continue; None: no checkpoint helps. If no node can apply a value, an operator may *skip* it.
A *witness* is a member that has applied that value, and so may have acknowledged it. ``_marked`` is set if a state machine keeps
its state on disk. A failed first group still updates the *table of groups*, and ``table_at`` says how far.
"""

import logging

from paxos.alarm import Alarms, ends_process
from paxos.errors import (
    ConfigError,
    CorruptCheckpoint,
    Diverged,
    SchemaDiffers,
    UnknownVersion,
    WrongDirectory,
    error_repr,
    how_to_name,
)
from paxos.group.life_cycle.group_state import GroupState
from paxos.group.members.member_table import MembershipTable, node_names
from paxos.group.system.folders import SET_ASIDE, is_full_disk, lacks_descriptors
from paxos.group.system.machines import Machines, ValueBlocked
from paxos.group.system.marked_machines import MarkedMachines
from paxos.group.system.results import OtherResults
from paxos.group.system.skip_list import ValueId
from paxos.group.system.wrong_state import note_wrong
from paxos.native.engine._node_engine import GroupEngine


class FailureHandler:
    """Stops one group after an error. Use it on the applying thread only."""

    __slots__ = (
        "_advised",
        "_alarms",
        "_engine",
        "_machines",
        "_marked",
        "_state",
        "failed_at",
    )

    def __init__(self, engine: GroupEngine, state: GroupState, machines: Machines, alarms: Alarms) -> None:
        self._engine = engine
        self._state = state
        self._machines = machines
        self._marked = machines if isinstance(machines, MarkedMachines) else None
        self._alarms = alarms
        #: The instance at which the user's code has last stopped the group, or None.
        self.failed_at: int | None = None
        self._advised = ""  # the last advice about a value

    def apply_failed(self, instance: int, error: BaseException) -> None:
        """Handles an error that was raised while ``instance`` was applied."""
        if isinstance(error, OtherResults):
            self.diverge(error.instance, self.explain(error), own=error.own)
            return
        table_at = self._machines.table_applied_through
        if table_at is not None and self._marked is not None:
            table_at = self._marked.table_reached(table_at)  # during a repair, only a scratch table has got that far
        self._state.set_table_at(table_at)
        # Ctrl-C counts as a failure, too, because only a part of the instance may have been applied.
        self.fail(instance, error, None if self._is_too_old(error) else instance + 1, self._machines.failed)
        if ends_process(error):
            raise error

    def restore_failed(self, applied: int, checkpoint: int, error: BaseException) -> None:
        """Handles an error that was raised during a restore. ``checkpoint`` is the instance of the checkpoint."""
        self._state.set_table_at(None)  # the table of groups may be only partly restored
        self._machines.forget_rewind_point()
        retired = isinstance(error, UnknownVersion) and not self._is_too_old(error)
        # After a fault of the disk, the same checkpoint may do: a fetch verifies it, and replaces it if it is corrupt.
        resumes_from = checkpoint if isinstance(error, CorruptCheckpoint) else None
        if retired:  # this code no longer has the old rules of the checkpoint, so only a later one can help
            resumes_from = checkpoint + 1
        if self._state.stopped and isinstance(error, UnknownVersion):
            self._alarms.log(
                logging.WARNING, "the checkpoint of instance %d does not help this node: %s", checkpoint, error
            )
            self._state.fail(error, str(error), resumes_from)
        else:
            self.fail(applied + 1, error, resumes_from)

    def _is_too_old(self, error: BaseException) -> bool:
        """Returns whether this node's code is too old for the rules or formats in use. If so, no later checkpoint can help."""
        agreed = self._machines.agreed
        return isinstance(error, SchemaDiffers) or (isinstance(error, UnknownVersion) and agreed.too_old)

    def fail(
        self,
        instance: int,
        error: BaseException,
        resumes_from: int | None = None,
        value: ValueId | None = None,
    ) -> None:
        """Raises the alarm, and stops before ``instance``. ``value`` is the value that has failed, if it is known."""
        if isinstance(error, SchemaDiffers):
            self._alarms.sound(
                "schema-differs", "%s. This node applies no values, but still votes", error, instance=instance
            )
            self._state.fail(error, str(error), resumes_from)
            return
        if isinstance(error, UnknownVersion):
            self._alarms.sound(
                "unknown-version",
                "%s. Until then it applies nothing. If that version is an old one, and another node has a later checkpoint, this "
                "node continues with that checkpoint by itself",
                error, instance=instance,
            )  # fmt: skip
            self._state.fail(error, str(error), resumes_from)
            return
        if isinstance(error, WrongDirectory) and resumes_from is None:  # otherwise the error came from `apply`
            self._foreign_state(instance, error)
            return
        if self._marked is not None and is_full_disk(error):
            # Do not fetch a checkpoint, which needs even more space, unless an earlier failure needs one. During a replay, the
            # table of groups is a separate object, and `table_at` is None.
            if self._state.table_at is not None:
                self._state.set_table_at(self._marked.table_reached(instance - 1))
            cause, way_out = "the disk is full", "Free some space"
            if lacks_descriptors(error):
                cause, way_out = "too many files are open", "Close some, or raise the limit with prlimit --nofile"
            text = f"{cause}, so the state machine cannot store instance {instance}: {error_repr(error)}"
            self._alarms.sound(
                "disk-full", "%s. This node applies no values, but still votes. %s: it then continues by itself",
                text, way_out, instance=instance, error=error,
            )  # fmt: skip
            self._state.fail(error, text, self._state.cause.resumes_from)
            return
        self.failed_at = instance
        which, way_out = ("", "") if value is None else self._advise(value)
        rescue = ". If another node has a later checkpoint, this node continues with that checkpoint by itself"
        way_out = way_out if resumes_from is None else rescue + way_out
        if isinstance(error, CorruptCheckpoint) and resumes_from is not None:
            text = f"this node could not read its checkpoint: {error}"
            self._alarms.sound(
                "apply-failed",
                "%s. It applies no values, but still votes. If another node has this checkpoint or a later one, this node "
                "continues by itself. Otherwise, repair the disk and restart the node; see `paxos help repair`",
                text, instance=instance, error=error,
            )  # fmt: skip
            self._state.fail(error, text, resumes_from)
            return
        if isinstance(error, ValueBlocked):
            text = f"the state machine has stopped at instance {instance}{which}: {error}"
            if self._machines.skips.undecided(instance) is None:
                text += ". A restart lets it try again"
            self._alarms.sound(
                "apply-failed",
                "%s. This node applies no values, but still votes; see `paxos help repair`%s",
                text, way_out, instance=instance, index=value.index if value else None,
                checksum=value.checksum if value else None,
            )  # fmt: skip
            self._state.fail(error, text, resumes_from)
            return
        self._alarms.sound(
            "apply-failed",
            "the state machine raised at instance %d%s. This node stops applying and gives up the leadership, but "
            "still votes. Give the node what it lacks, such as memory or a module (see `paxos help repair`), and restart the "
            "node: it continues with instance %d%s",
            instance, which, instance, way_out, instance=instance, index=value.index if value else None,
            checksum=value.checksum if value else None, error=error,
        )  # fmt: skip
        text = f"the state machine of this node raised at instance {instance}: {error_repr(error)}"
        self._state.fail(error, text, resumes_from)

    # -- whether a value may be skipped (rule 33)

    def witnesses(self, value: ValueId) -> tuple[int, ...]:
        """Returns the members that are known to have applied a value."""
        known = self._machines.skips.witnesses.get(value, ())
        return tuple(node for node in known if MembershipTable.decode(self._engine.membership()).find(node))

    def why_not_skip(self, value: ValueId) -> str:
        """Says why a skip could erase an acknowledged write, and names the way out. Empty: no success is known."""
        skips, witnesses = self._machines.skips, self.witnesses(value)
        has_agreed = skips.decided(value) is not None
        has_checksum = not has_agreed and value.instance < max(skips.confirmed, self._machines.results.tail_end)
        if not (witnesses or has_checksum):
            return ""
        nodes, option = node_names(witnesses), how_to_name(self._state.name)[0]
        proof = "a checksum shows that the value was applied" if has_checksum else "the value was applied"
        if witnesses:
            proof += f" by {nodes}"
        way_out = "Give this node what it lacks, and restart it"
        if has_agreed:
            way_out = (
                "This node has agreed to an earlier skip, so a new node must take its place: `paxos member replace`"
            )
        elif witnesses:
            way_out += (
                f". Or run `paxos admin checkpoint{option}` at a node that works: this node then fetches its state"
            )
        voters = MembershipTable.decode(self._engine.membership()).voters
        if not has_checksum and 2 * len(voters.difference(witnesses)) > len(voters):  # a removal needs a majority
            way_out += f". To give the write up, stop and remove {nodes} (`paxos member remove`), and then skip"
        return f"{proof}, so a skip could erase an acknowledged write. {way_out}"

    def _advise(self, value: ValueId) -> tuple[str, str]:
        """Returns two parts of an alarm: which value could not be applied, and what to do about it."""
        option, owner = how_to_name(self._state.name)
        if why_not := self.why_not_skip(value):
            self._advised = f". The value must stay: {why_not}"
        else:
            self._advised = (
                f". If no node can apply this value, you can skip it: paxos admin skip {' '.join(map(str, value))}{option} "
                f"--at ADDRESS, or {owner}.admin.skip{tuple(value)!r} in your own service"
            )
        return f": it could not apply the value at index {value.index} (checksum {value.checksum})", self._advised

    def renew_advice(self, value: ValueId) -> None:
        """Corrects the alarm about a value, if this node has since learned of a success, or a witness has left."""
        before = self._advised
        if before and self._state.stopped and value == self._machines.failed:
            which, way_out = self._advise(value)
            if way_out != before:
                self._alarms.reword("apply-failed", f"{self._state.cause.text}{which}{way_out}")

    # -- a state that differs from the cluster's

    def explain(self, error: OtherResults) -> Diverged:
        """Returns the error for a node whose checksums are not the expected ones, with advice for the operator."""
        return self._machines.replication.explain_divergence(error, self._machines.results.revision or 0)

    def diverge(self, instance: int, error: Diverged, *, own: bool = False) -> None:
        """Stops a group whose values or results differ from those of the majority (rule 19).

        ``own`` means that the results differ only from those that this node itself computed before its restart.
        """
        if self._machines.stored() and (self._marked is not None or not own):
            self._note_wrong(f"this node was found to differ from others at instance {instance}")
        self._alarms.sound("diverged", "%s", error, instance=instance)
        text = f"this node differs from other nodes at instance {instance} and has stopped applying: {error}"
        self._state.fail(error, text, differs=True)

    def ahead(self, chosen: int, applied: int, claimed: int) -> None:
        """Stops applying values, because the state machine has applied instances that were never chosen (rule 16).

        Its state may be the last copy of some values. So no checkpoint of another node may replace it.
        """
        if self._state.error is None:
            why = (
                f"the state machine has applied instance {max(applied, claimed)}, but the cluster is "
                f"only at instance {chosen}: the state belongs to another cluster, or the cluster has lost its log"
            )
            text = f"{why}. Keep the state, because it may be the last copy of some values"
            if self._marked is not None:
                # Otherwise the next start would stop here again.
                self._note_wrong(why)
                text += f". The next start moves it to {SET_ASIDE}/, and goes on without these values"
            self._foreign_state(applied, ConfigError(text))

    def _foreign_state(self, instance: int, error: BaseException) -> None:
        """Stops a group whose state is foreign to this cluster. No method has raised, and no checkpoint may replace the state."""
        self._alarms.sound(
            "apply-failed", "%s. This node applies no values, but still votes", error, instance=instance, error=error
        )
        self._state.fail(error, str(error), differs=True)

    def _note_wrong(self, why: str) -> None:
        """Prevents the next start from using the stored states. Call this before the alarm, which may make the program exit."""
        try:
            note_wrong(self._engine.files(), why)
        except OSError as failure:
            self._alarms.sound(
                "heal-failed",
                "this node cannot note that its stored state is wrong: %s. Before you restart the node, move the files of "
                "its state machines to another place", failure,
            )  # fmt: skip
