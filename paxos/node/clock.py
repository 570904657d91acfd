"""The clock from which a node takes its stamps (rule 37). It runs only in clusters that use the agreed time.

The clock is the steady clock of the node plus a number, the *epoch*. So a wall clock that is set does not move it.

- A starting node takes the time from a node whose clock runs. If there is none, it takes the latest time that the wall clocks
  of a majority have reached. So one wall clock that is ahead does not count.
- The master of the first group draws its clock towards this time of the majority, by at most 1 %.
- The other nodes follow the clock of this master.
- No clock stays behind the newest stamp.

Wrong clocks never make nodes differ, because state machines see only the stamps in the log.

Each node asks all members once in a second.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from paxos.group.group import Group
from paxos.tasks.messages import AskClocks, Clocks
from paxos.tasks.runner import Tasks

__all__ = ["Clock"]

SECOND: Final = 10**9
#: The largest correction in one second.
STEP: Final = SECOND // 100
#: A stamp moves the clock only if it is this far ahead. Otherwise stamps under way would undo each correction.
AHEAD: Final = SECOND // 10
#: A wall clock that differs this much from those of a majority raises an alarm.
FAR: Final = 5 * SECOND
#: An answer counts for this long.
FRESH: Final = 3 * SECOND
#: A starting node waits this long for all voters after a majority has answered. A master waits this long for a majority.
FOR_ALL: Final = SECOND // 4
FOR_MOST: Final = 2 * SECOND
#: It waits this long for all voters if the clocks of those that have answered differ. One of them is wrong.
IN_DOUBT: Final = 10 * SECOND


class Clock:
    """The clock of one node. ``now`` may be called on any thread, all other methods only on the applying thread.

    ``wall()`` reads the wall clock in ns. ``leads()`` says whether this node leads a group. ``started()`` is called when the
    clock begins to run.
    """

    def __init__(
        self,
        first: Group,
        tasks: Tasks,
        wall: Callable[[], int],
        leads: Callable[[], bool],
        started: Callable[[], object],
    ) -> None:
        self._engine = first.engine
        self._first = first
        self._tasks = tasks
        self._wall = wall
        self._leads = leads
        self._started = started
        self._wanted = False
        self._epoch: int | None = None
        self._least: int | None = None  # the epoch that the stamps demand, before the clock runs
        self._walls: dict[int, tuple[int, int]] = {}  # by node: the epoch of its wall clock, and when it has answered
        self._waits_since: int | None = None
        self._wrong = False
        first.peers.on(AskClocks, self._asked)
        first.peers.on(Clocks, self._told)

    def now(self) -> int | None:
        """Returns the time in ns since 1970, or None if the clock does not run yet."""
        return None if self._epoch is None else self._engine.now() + self._epoch

    def start(self) -> None:
        """Makes the clock run soon."""
        if not self._wanted:
            self._wanted = True
            self._tasks.start(self._keep_running())

    def saw(self, stamp: int) -> None:
        """Notes the time of an applied instance."""
        epoch = stamp - self._engine.now()
        if self._epoch is None:
            self._least = epoch if self._least is None else max(self._least, epoch)
        elif epoch > self._epoch + AHEAD:
            self._set(epoch)

    def _set(self, epoch: int) -> None:
        before = self._epoch
        self._epoch = max(epoch, self._least) if before is None and self._least is not None else epoch
        if self._epoch != before:
            self._engine.node.set_epoch(self._epoch)
        if before is None:
            self._started()

    async def _keep_running(self) -> None:
        while True:
            pause = 0.05 if self._epoch is None else 1
            self._first.guard(self._compare_clocks)
            await self._tasks.sleep(pause)

    def _compare_clocks(self) -> None:
        for node in self._first.members.now.ids:
            if node != self._first.node_id:
                self._first.peers.send(node, AskClocks(self._engine.now()))
        if self._epoch is None:
            self._try_to_start()
            return
        own, walls, majority = self._voters()
        if len(walls) < majority:
            return
        if self._first.leads():
            self._set(self._epoch + max(-STEP, min(walls[majority - 1] - self._epoch, STEP)))
        was, self._wrong = self._wrong, sum(abs(own - wall) > FAR for wall in walls) >= majority
        if self._wrong and not was:
            self._first.alarms.sound(
                "clock-wrong",
                "the wall clock of this node differs from those of a majority of the voters, by %+.0f s. The agreed time does "
                "not follow a single clock. Correct the clock of this machine, for example with NTP",
                max((own - wall for wall in walls), key=abs) / SECOND, level=logging.ERROR,
            )  # fmt: skip

    def _voters(self) -> tuple[int, list[int], int]:
        """Returns the epoch of the own wall clock, those of the voters with the latest first, and the size of a majority."""
        now, voters = self._engine.now(), self._first.members.now.voters
        own = self._wall() - now
        self._walls[self._first.node_id] = own, now
        walls = [wall for node, (wall, at) in self._walls.items() if node in voters and now - at < FRESH]
        return own, sorted(walls, reverse=True), len(voters) // 2 + 1

    def _try_to_start(self) -> None:
        own, walls, majority = self._voters()
        if len(walls) < majority and not self._leads():
            self._waits_since = None
            return
        now = self._engine.now()
        if self._waits_since is None:
            self._waits_since = now
        if len(walls) < majority:
            if now - self._waits_since >= FOR_MOST:  # the others vote, but their Python code does not answer
                self._set(own if self._least is None else self._least)
            return
        patience = FOR_ALL if walls[0] - walls[majority - 1] <= FAR else IN_DOUBT
        if len(walls) == len(self._first.members.now.voters) or now - self._waits_since >= patience:
            self._set(walls[majority - 1])

    def _asked(self, node: int, question: AskClocks) -> None:
        self.start()
        self._first.peers.send(node, Clocks(question.asked, self._wall(), self.now() or 0))

    def _told(self, node: int, answer: Clocks) -> None:
        asked, wall, time = answer.asked, answer.wall, answer.time
        now = self._engine.now()
        if not 0 <= now - asked <= SECOND:
            return
        # The other node has read its clocks at some moment between the question and now.
        self._walls[node] = wall - now, now
        if self._epoch is None:
            self._set(time - now) if time else self._try_to_start()
        elif time and node == self._first.mastership.master_id:
            self._set(max(time - now, min(self._epoch, time - asked)))
