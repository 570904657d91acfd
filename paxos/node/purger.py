"""Deletes all history on one node, so that erased data are really gone (rule 105). See ``admin.purge``.

A ``Purge`` record in the first group orders all nodes to do so, also those that are down now. Each node takes these steps:

1. It waits until each group has applied ``Forget``, which drops the events and the results. The leader of the group proposes it.
2. It waits until the archive has all values so far, and ends the present segment of the log.
3. Each group replaces its marks, makes a checkpoint, and deletes the older ones. A database overwrites its free slots.
4. The engine deletes the old segments, as it does with corrupt ones. So it keeps all promises and votes (rule 15).
5. The node waits until the archive has the new checkpoints, so that a restore of the newest state begins with them.
6. It deletes the data that it has set aside, and writes the file ``purged``. After a crash before that, it begins again.
"""

import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from paxos.errors import (
    ChangeRefused,
    OutcomeUnknown,
    Refused,
    VersionRefused,
    error_text,
    group_title,
    listed,
    printable,
)
from paxos.group.checkpoints.checkpoint_manager import UNABLE
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.records import EMPTY, Forget, Purge
from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.messages import AskPurged, Purged
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future, Task, Tasks
from paxos.machine.statemachine import clear_hook, wipe_hook
from paxos.native.log.freeing import remove_tree
from paxos.native.log.quarantine_mark import replace
from paxos.node.cluster.commits import catch_up, commit
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.versions import Versions
from paxos.node.platform import Platform
from paxos.syscalls import sync_path

if TYPE_CHECKING:
    from paxos.node.archive.archiver import Archiver

FORMAT: Final = 8
FILE: Final = "purged"
GROUPS_AT_ONCE: Final = 8
#: The time limit of one proposal, and the pause between two attempts of a step, in seconds.
ATTEMPT_SECONDS, PAUSE_SECONDS = 5.0, 0.2
_ASIDE_FOLDERS: Final = "quarantine", "set-aside", "removed"
_ASIDE_FILE: Final = re.compile(r"(g[0-9]+-)?(distrusted|contains-skipped)-")

#: A step returns what it waits for, or None when it is done.
type _GroupStep = Callable[[GroupRuntime], Coroutine[Any, Any, str | None]]


class Purger:
    """The purges of one node. Use it on the applying thread only."""

    def __init__(
        self, platform: Platform, groups: Groups, versions: Versions, tasks: Tasks, archiver: Archiver | None
    ) -> None:
        self._groups, self._first, self._versions, self._tasks = groups, groups.first, versions, tasks
        self._archiver, self._directory = archiver, platform.directory
        self._archive = "" if platform.archive is None else platform.archive[0].store.location
        self._engine, self._files = groups.first.engine.node, groups.first.engine.files()
        self._done = 0  # the number of the last purge that this node has completed
        self._steps = 0  # counts the completed steps, so that a caller sees progress
        self._waits: dict[int, str] = {}  # by group, or 0 for the node: what the present step waits for
        self._task: Task | None = None
        self._first.peers.on(AskPurged, lambda node, question: self._first.peers.send(node, self._answer(question)))

    # -- the call

    async def purge(self, timeout: float, *, is_first: bool = True) -> list[str]:
        """Orders a purge, and waits for all members. Returns their archives."""
        first, table = self._first, self._groups.table
        if first.error is not None:
            raise ChangeRefused(
                "the main state machine has failed at this node. Repair it first; see `paxos help repair`"
            )
        await catch_up(first, self._tasks, deadline := self._tasks.now() + nanoseconds(timeout))
        if unable := [group_title(it.name) for it in self._groups.running.values() if not it.checkpoints.supported]:
            raise ChangeRefused(f"{listed(unable)} cannot be purged, and all groups share the log: {UNABLE}")
        if not await self._versions.reach_format(FORMAT, deadline):
            raise VersionRefused(f"a purge needs format {FORMAT}. Run `paxos admin upgrade` while all nodes are up")
        members, rows = first.members.present().version, table.rows.copy()
        order = Purge(first.applier.table_applied + 1, table.newest)
        await commit(first, self._tasks, order.encode(), Retry(deadline / 1e9), repeatable=True)
        try:
            answers = await self._await_members(AskPurged(order.number), timeout)
            # A node that gets a group after its own purge may fetch old data from a slower node. Then all purge again.
            await catch_up(first, self._tasks, self._tasks.now() + nanoseconds(timeout))
            has_moves = any(table.rows.get(id_, row).placement != row.placement for id_, row in rows.items())
            has_old_marks = is_first and any(it.again for it in answers)
            if has_moves or has_old_marks or first.members.present().version != members:
                return await self.purge(timeout, is_first=False)
        except Refused as error:
            raise OutcomeUnknown(f"the purge has begun, but may not be complete. Repeat it: {error}") from error
        return sorted({printable(answer.archive) for answer in answers if answer.archive})

    async def _await_members(self, question: AskPurged, timeout: float) -> list[Purged]:
        first, deadline = self._first, self._tasks.now() + nanoseconds(timeout)
        answers: dict[int, Purged] = {}
        silent = Purged(question, "it is down, or has not applied the order yet", 0, "", False)
        while waits := {node: why for node in first.members.present().ids if (why := answers.get(node, silent).waits)}:
            if self._tasks.now() >= deadline:
                reasons = "; ".join(f"node {node}: {printable(why)}" for node, why in waits.items())
                raise OutcomeUnknown(f"the nodes {[*waits]} have not purged yet, but go on by themselves. {reasons}")
            await self._tasks.sleep(PAUSE_SECONDS)
            others = sorted(waits.keys() - {first.node_id})
            new = await first.peers.ask(others, question, Purged, first.peers.deadline(PAUSE_SECONDS))
            for node, answer in (new | {first.node_id: self._answer(question)}).items():
                if answer.steps > answers.get(node, silent).steps:
                    deadline = self._tasks.now() + nanoseconds(timeout)
                answers[node] = answer
        return [*answers.values()]

    def _answer(self, question: AskPurged) -> Purged:
        waits = "" if self._done >= question.number else next(iter(self._waits.values()), "it is still at work")
        again = not waits and any(map(_keeps_marks, self._groups.running.values()))
        return Purged(question, waits[:2000], self._steps, self._archive, again)

    # -- the steps

    def follow(self, order: Purge) -> None:
        """Call this once a second with the newest order."""
        if order.number > self._done and (self._task is None or self._task.done()):
            self._task = self._tasks.start(self._repeat(self._purge))

    async def _repeat(self, step: Callable[[], Awaitable[str | None]], id_: int = 0, title: str = "") -> None:
        """Repeats a step until it neither fails nor returns what it waits for."""
        while True:
            try:
                why = await step()
            except Exception as error:  # `snapshot` may raise any exception
                why = error_text(error) or repr(error)
            if not why:
                break
            self._waits[id_] = title + why
            await self._tasks.sleep(PAUSE_SECONDS)
        self._waits.pop(id_, None)
        self._steps += 1

    async def _in_each_group(self, *steps: _GroupStep) -> None:
        async def attempt(step: _GroupStep, id_: int) -> str | None:
            row, group = self._groups.table.rows.get(id_), self._groups.running.get(id_)
            if group is None:
                return "it does not run here" if row is not None and row.is_on(self._first.node_id) else None
            if row is not None and (row.restoring or self._groups.has_moved(id_)):
                return "it is still being restored, or moving away"
            if group.error is not None or group.state.hangs:
                return "its state machine has failed, or hangs"
            group.tasks.start(step(group), why := Future[str | None]())  # these tasks run between two instances
            return await why

        async def work(rows: Iterator[tuple[int, str]]) -> None:
            for id_, name in rows:
                for step in steps:
                    await self._repeat(partial(attempt, step, id_), id_, f"{group_title(name)}: ")

        rows = iter([(0, ""), *sorted((id_, row.name) for id_, row in self._groups.table.rows.copy().items())])
        await self._tasks.gather(work(rows) for _ in range(GROUPS_AT_ONCE))

    async def _purge(self) -> str | None:
        if (order := self._first.agreed.purge) is None:
            return None  # the cluster was restored, and the order belongs to the old one
        stamp = f"{self._first.agreed.epoch} {order.number}\n".encode()
        if not await self._tasks.run(partial(self._has_stamp, stamp)):
            await catch_up(self._first, self._tasks, self._first.peers.deadline(ATTEMPT_SECONDS))
            if order != self._first.agreed.purge or self._groups.starting:
                return "it is catching up"
            aside = await self._tasks.run(self._list_aside)
            await self._in_each_group(partial(_forget, order), *([_confirm_majority] if aside else []))
            await self._await_archive()
            await self._repeat(self._needs_space)
            _, segment, _ = self._engine.log_span()
            self._engine.report_corrupt_segment(0)
            await self._await_archive()  # for the values that have come meanwhile
            made: dict[int, int] = {}  # by group: the instance of its new checkpoint
            checkpoint, again = partial(_checkpoint, order, made), partial(_checkpoint_again, order, made)
            await self._in_each_group(_replace_marks, checkpoint, again, partial(_remove_older, made), _wipe)
            self._groups.files.erase()
            await self._repeat(partial(self._free_log, segment))
            await self._await_archived_checkpoints()
            await self._repeat(partial(self._tasks.run, partial(self._finish, aside, stamp)))
        self._done = order.number if await self._tasks.run(partial(self._has_stamp, stamp)) else self._done
        return None

    async def _await_archive(self) -> None:
        """A living group keeps its log for the archive by itself (rule 74), but a dropped one does not."""

        async def lacks(archiver: Archiver, id_: int, end: int) -> str | None:
            if (tracked := archiver.backlog.groups.get(id_)) is None or archiver.backlog.of(id_).end >= end:
                return None
            return f"the archive still lacks values of {group_title(tracked.group.name)}"

        if (archiver := self._archiver) is not None:
            for id_, end in [(id_, each.chosen()) for id_, each in archiver.backlog.groups.items()]:
                await self._repeat(partial(lacks, archiver, id_, end))

    async def _await_archived_checkpoints(self) -> None:
        async def lacks(group: GroupRuntime) -> str | None:
            at = 0 if group.closed else group.agreed.forgotten_at
            has_it = not at or self._archiver is None or self._archiver.ask_for_checkpoint(group.id, at)
            return None if has_it else f"the archive still lacks the checkpoint of {group_title(group.name)}"

        for group in [each for each in self._groups.running.values() if await lacks(each)]:  # begins all uploads
            await self._repeat(partial(lacks, group))

    async def _needs_space(self) -> str | None:
        return "its disk is full" if self._first.engine.status().disk_full else None  # the log needs its spares then

    async def _free_log(self, segment: int) -> str | None:
        if self._engine.purged_segment() >= segment:
            return "it still has files of dropped or moved groups" if self._groups.files.is_erasing else None
        if (group := self._groups.running.get(self._engine.oldest_log_user() or 0)) is None:
            return "a group that does not run here needs the old log"
        await _confirm_majority(group)  # an accepted value stays until its instance is chosen
        group.checkpoint(made := Future[int]())
        await made
        return f"{group_title(group.name)} still needs the old log"

    # -- on a background thread

    def _has_stamp(self, stamp: bytes) -> bool:
        if FILE not in self._files.names():
            return False
        with self._files.open(FILE) as file:
            return file.read(0, file.size) == stamp

    def _list_aside(self) -> list[Path | str]:
        folders = [path for top in _ASIDE_FOLDERS for path in self._directory.glob(f"{top}/*/")]
        return [*folders, *filter(_ASIDE_FILE.match, self._files.names())]

    def _finish(self, aside: list[Path | str], stamp: bytes) -> None:
        for each in self._list_aside():
            if each not in aside:
                return  # it is newer than `_confirm_majority`, so the purge begins again
            if isinstance(each, str):
                self._files.remove_in_steps(each)
            else:
                remove_tree(each, lambda: self._files.hurried)
                sync_path(each.parent)
        replace(self._files, FILE, stamp)


def _must_forget(order: Purge, group: GroupRuntime) -> bool:
    return group.id <= order.last_group and group.agreed.forgotten < order.number


async def _forget(order: Purge, group: GroupRuntime) -> str | None:
    async def propose(machine: int, value: bytes) -> bytes:
        group.proposals.submit(result := Future[bytes](), value, group.peers.stretch(ATTEMPT_SECONDS), machine)
        return await result

    if _must_forget(order, group):
        if not group.leads():
            return "it waits for its leader" if group.leadership.settled else "it has no leader"
        for id_, machine in group.agreed.machines.items():
            await clear_hook(machine)(group.tasks, partial(propose, id_))
        await group.proposals.commit(Forget(order.number).encode(), group.peers.deadline(ATTEMPT_SECONDS))
    return None


async def _confirm_majority(group: GroupRuntime) -> None:
    """Afterwards, this node has applied all values that were chosen before. So no data set aside are their last copy."""
    await group.proposals.commit(EMPTY, group.peers.deadline(ATTEMPT_SECONDS))


async def _checkpoint(order: Purge, made: dict[int, int], group: GroupRuntime) -> str | None:
    why = "it is catching up" if _must_forget(order, group) else group.checkpoints.why_impossible(retry=True)
    if why is not None and why == group.checkpoints.failures.last:
        await group.tasks.sleep(ATTEMPT_SECONDS)  # an automatic checkpoint would wait a minute after a failure
        why = None
    if why is None:
        group.checkpoint(instance := Future[int]())
        made[group.id] = await instance
    return why


def _keeps_marks(group: GroupRuntime) -> bool:
    """Whether only a checkpoint lets the group delete its marks. A snapshot may copy them into that checkpoint."""
    return group.applier.marked is not None and group.applier.marked.replays_from_checkpoint


async def _replace_marks(group: GroupRuntime) -> None:
    """The marks have results and events. A state machine deletes them when it commits the next instance."""
    if group.applier.marked is not None:
        await _confirm_majority(group)


async def _checkpoint_again(order: Purge, made: dict[int, int], group: GroupRuntime) -> str | None:
    if not _keeps_marks(group):
        return None
    await _replace_marks(group)
    return await _checkpoint(order, made, group)


async def _wipe(group: GroupRuntime) -> str | None:
    applier = group.applier
    if applier.marked is not None and (applier.stopped or applier.suspended or applier.readable() < 0):
        return "its state is being built again"
    is_done = all(wipe_hook(machine)(group.agreed.forgotten) for machine in group.agreed.machines.values())
    return None if is_done else "its file is still being overwritten, or an old transaction still reads it"


async def _remove_older(made: dict[int, int], group: GroupRuntime) -> str | None:
    is_done = await group.checkpoints.retention.remove_below(made.get(group.id, 0))
    return None if is_done else "a backup, the archive or another node still reads an old checkpoint"
