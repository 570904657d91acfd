"""Gives each typed state a checkpoint when its node closes. The next start then replays no commit.

First the node stops proposing, and applies the values in flight. So each value is in the checkpoint of the node that has
proposed it. The checkpoints are written after the last instance. They replace neither the log nor a regular checkpoint.
Like any checkpoint, they store the checksums that are not in the log yet. So the comparison resumes after a restart (rule 19).
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

from paxos.errors import CheckpointFailed, error_repr, group_title
from paxos.group.checkpoints.checkpoint import CheckpointStore
from paxos.group.checkpoints.progress import CopyMonitor
from paxos.group.checkpoints.snapshot import Cut, Writing
from paxos.group.group import GroupRuntime
from paxos.group.leader_calls import has_majority
from paxos.group.members.member_table import true_from
from paxos.group.tasks.messages import Closes
from paxos.logger import logger
from paxos.machine.statemachine import stop_hook
from paxos.node.cluster.timestamps import Timestamps
from paxos.node.platform import Platform

#: The longest wait for the values in flight, and the polling interval, in seconds.
SETTLE_SECONDS = 2.0
SETTLE_STEP_SECONDS: Final = 0.002
#: Seconds that open database transactions get to finish. Writers at other nodes may wait meanwhile.
FINISH_SECONDS = 0.25
#: Seconds that a node keeps voting after it sent ``Closes``: a timestamp may be in flight, and stopping drops unsent messages.
LINGER_SECONDS: Final = 0.02
#: The time limit for the checkpoints of all groups, in seconds.
WRITE_SECONDS = 5.0

_LATE: Final = "the time for the checkpoints has ended"


class Closing:
    """The shutdown steps of one node."""

    def __init__(self, platform: Platform) -> None:
        self._now = platform.engine.now
        self._workers = platform.workers
        self._kept = platform.policy.kept
        self._until: int | None = None
        self._earliest = self._finish_by = 0
        self._goals: dict[int, int] = {}  # by group: the chosen watermark when this node's last proposal ended

    def settle(self, first: GroupRuntime, groups: Collection[GroupRuntime], timestamps: Timestamps) -> bool:
        """Refuses new proposals. Returns whether the node may stop applying. Call this on the applying thread."""
        if self._until is None:
            self._until, self._finish_by = first.peers.deadline(SETTLE_SECONDS), first.peers.deadline(FINISH_SECONDS)
            if any(group.agreed.due is not None for group in groups):
                for node in first.engine.node.peers():
                    first.peers.send(node, Closes())
                    self._earliest = first.peers.deadline(LINGER_SECONDS)
        waits, late = self._now() < self._earliest, self._now() >= self._finish_by
        for group in groups:
            if not group.proposals.closing:
                if any(stop_hook(each)(bool(group.proposals.waiting), late) for each in group.applier.by_id.values()):
                    waits = True
                    continue
                timestamps.save_time(group)
                group.proposals.begin_close()
            waits = waits or self._waits(group)
        return not waits or self._now() >= self._until

    def _waits(self, group: GroupRuntime) -> bool:
        applier, engine = group.applier, group.engine
        if not (applier.machines.is_typed or group.agreed.has_timers) or applier.stopped or applier.suspended:
            return False
        if (group.proposals.waiting or applier.unproven()) and has_majority(group):
            return True
        # Fix the goal once, because other nodes may keep proposing for ever.
        return group.applied + 1 < self._goals.setdefault(group.id, engine.chosen())

    def make_checkpoints(self, groups: Collection[GroupRuntime], seconds: float) -> None:
        """Call this on any thread, after all other work of the groups has ended. Takes at most ``seconds``."""
        due = sorted(filter(_needs_checkpoint, groups), key=lambda group: (group.id > 0, group.checkpoints.size))
        left_out = {group: _obstacle(group) or _LATE for group in due}
        copies = {group: CopyMonitor() for group in due if left_out[group] == _LATE}

        def make(group: GroupRuntime, copy: CopyMonitor) -> None:
            try:
                self._write(group, copy)
                left_out[group] = ""
            except Exception as error:  # the log still has all values
                left_out[group] = str(error) if isinstance(error, CheckpointFailed) else error_repr(error)

        self._workers.run_all([partial(make, *each) for each in copies.items()], min(seconds, WRITE_SECONDS))
        for copy in copies.values():
            copy.break_off(_LATE)
        _report(left_out)

    def _write(self, group: GroupRuntime, copy: CopyMonitor) -> None:
        engine, applier = group.engine, group.applier
        store = CheckpointStore(engine.files())  # the group's own store refuses reads by now
        end, members, older = applier.applied + 1, engine.membership(), store.list()
        if older and older[0].instance >= end:
            return  # a regular checkpoint has just been completed
        if true_from(members) > end:
            raise CheckpointFailed("a change of the members is under way")
        assert applier.chain is not None
        cut = Cut(end, applier.chain, bytes.fromhex(engine.node.signature()), members)
        applier.machines.skips.store()
        with Writing(store, cut, copy) as writing:
            writing.take(applier.by_id)
            manifest = writing.commit(at_close=True)
        store.prove(manifest, copy.step)
        # The log may begin at the checkpoint of an earlier close. Keep that checkpoint, or no replay could use the log.
        first = engine.first_instance()
        base = [each.instance for each in older if 0 < first <= each.instance][-1:]
        regular = [each.instance for each in older if not each.at_close]
        for instance in store.surplus(self._kept, (), base + regular):
            store.remove(instance)


def _needs_checkpoint(group: GroupRuntime) -> bool:
    """Whether a typed state in memory may have changed since its newest checkpoint.

    Only a batch changes a state, and each batch has a timestamp. So an election alone makes no checkpoint necessary.
    """
    newest = group.checkpoints.newest
    changed = group.agreed.times.stamped > newest if newest else group.applied >= 0
    return changed and group.applier.machines.is_typed and not group.state.tombstoned


def _obstacle(group: GroupRuntime) -> str | None:
    applier = group.applier
    if (why := group.checkpoints.refusal()) is not None:
        return why
    if applier.applying or group.agreed.times.stamped > applier.applied + 1:
        return "it was still applying an instance"
    if applier.suspended or applier.unproven():
        return "its last results are not checked yet"
    return None


def _report(left_out: dict[GroupRuntime, str]) -> None:
    """Logs one message for each reason, because there may be thousands of groups."""
    names: dict[str, list[str]] = {}
    for group, why in left_out.items():
        if why:
            names.setdefault(why, []).append(group.name)
    for why, (name, *more) in list(names.items())[:10]:
        logger.warning(
            "the node closes without a new checkpoint of %s%s: %s. The next start replays the last commits",
            group_title(name), f" and of {len(more)} more groups" if more else "", why,
        )  # fmt: skip
