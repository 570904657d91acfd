"""Lets a node see which processes on its machine need the write lock, so that it can renew or release the lock for them.

A process locks one byte of the database's folder while it writes or waits. The byte's offset is its owner number. The kernel
keeps that lock while the interpreter is busy, and frees it when the process ends. No process id or write access is needed.
Processes that see only a shared folder lock a byte there.

An *owner* is such a process, named by a random number. Its *site* identifies the folder that it locks. :class:`Presence` is the
process's side. :class:`Watcher` is the node's side: it polls the bytes, and proposes ``renew`` or ``leave`` for their owners.
"""

import contextlib
import math
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from time import monotonic, thread_time
from typing import Final, NamedTuple

from paxos.syscalls import boot_name, byte_is_locked, share_byte

# All times are seconds. None of them matters for safety.
GRACE_SECONDS: Final = 0.002  # a holder loses the write lock after being absent this long
LINGER_SECONDS: Final = 0.02  # the same for a waiter, and for a holder that has announced another commit
LONG_SECONDS: Final = 0.05  # after this time, the waiters are notified that a transaction is long
# The CPU time limit for one check of the locks. Only a process with a flood of locks makes a check this slow.
_MOST_WORK_SECONDS: Final = 0.02

#: Tells the folders of this node from those of other machines. A container may have its own, so a process uses that of its node.
BOOT: Final = boot_name()[:13]
_descriptors: Final[dict[Presence, int]] = {}


def _site(folder: int | str, boot: str = BOOT) -> str:
    """Returns a name for a folder that is unique across machines, and does not depend on where the folder is mounted."""
    status = os.stat(folder)
    return f"{boot} {status.st_dev:x} {status.st_ino:x}"


def local_owners(folders: Iterable[str], sites: dict[int, str]) -> dict[int, bool]:
    """Returns, for each owner whose site is one of ``folders``, whether the owner is present."""
    with contextlib.suppress(OSError):  # the owners then expire, like those of a dead node
        own = {_site(folder): folder for folder in folders}
        return {owner: byte_is_locked(own[site], owner) for owner, site in sites.items() if site in own}
    return {}


def _close_inherited() -> None:
    """Closes the descriptors in a forked child. Otherwise a dead parent would still seem present."""
    while _descriptors:
        os.close(_descriptors.popitem()[1])


os.register_at_fork(after_in_child=_close_inherited)


class Presence:
    """Shows the node that this process is present. If a signal interrupts a method, ``hide`` cleans up."""

    def __init__(self, owner: int) -> None:
        self._owner = owner
        self.shown = False
        self.site = ""

    def show(self, folder: str, boot: str) -> None:
        """Locks the owner's byte. Reopens the folder each time, because a node with a new disk has a new folder."""
        self.hide()
        _descriptors[self] = descriptor = os.open(folder, os.O_RDONLY)
        share_byte(descriptor, self._owner, True)
        self.site, self.shown = _site(descriptor, boot), True

    def hide(self) -> None:
        self.shown = False
        if self in _descriptors:
            share_byte(_descriptors[self], self._owner, False)  # a child forked from C may share the descriptor
            os.close(_descriptors.pop(self))


class WatchedOwner(NamedTuple):
    """An owner whose lease is counting down."""

    owner: int
    serial: int
    site: str
    seconds: float
    grace: float
    #: Whether others wait for this owner, and do not know yet that its transaction is long.
    awaited: bool


@dataclass(slots=True)
class _Seen:
    """A node's observations of an owner since that owner's last command."""

    since: float
    renewed_at: float
    absent_since: float = math.inf
    answered: Callable[[], bool] = lambda: True


class Watcher:
    """Watches the owners for a node. ``report(owner, present)`` proposes a command, and returns the proposal's ``done``."""

    def __init__(
        self,
        queue: Callable[[], tuple[Iterable[str], Iterable[WatchedOwner]]],
        later: Callable[[float, Callable[[], None]], object],
        report: Callable[[WatchedOwner, bool], Callable[[], bool]],
    ) -> None:
        self._queue, self._later, self._report = queue, later, report
        self._seen: dict[tuple[int, int], _Seen] = {}
        self._poll_scheduled = False

    def wake(self) -> None:
        """Call this after an instance if the lease of any owner is counting down."""
        if not self._poll_scheduled:
            self._poll()

    def _poll(self) -> None:
        (folders, queue), pause, self._poll_scheduled = self._queue(), math.inf, False
        before, self._seen, work = self._seen, {}, 0.0
        with contextlib.suppress(OSError):  # the owners then expire, like those of a dead node
            sites = {_site(folder): folder for folder in folders}
            for each in queue:
                if each.site in sites:
                    key, now = (each.owner, each.serial), monotonic()
                    seen = self._seen[key] = before.get(key) or _Seen(now, now)
                    pause = min(pause, each.grace if now < seen.since + LONG_SECONDS else LINGER_SECONDS)
                    begun = thread_time()
                    present = byte_is_locked(sites[each.site], each.owner)
                    work += thread_time() - begun
                    self._report_if_due(each, seen, now, present)
                    if work > _MOST_WORK_SECONDS:  # back off: this thread must also apply the values of all groups
                        pause = 10 * work
                        break
        if pause < math.inf:
            self._poll_scheduled = True
            self._later(pause, self._poll)

    def _report_if_due(self, each: WatchedOwner, seen: _Seen, now: float, present: bool) -> None:
        # `now` is taken before a check, and `absent_since` after a check. So an absence never seems longer than it was.
        seen.absent_since = math.inf if present else min(seen.absent_since, monotonic())
        # Renew after a quarter of the lease, or sooner to tell the waiters that the transaction is long.
        renewal = min(seen.renewed_at + each.seconds / 4, seen.since + LONG_SECONDS if each.awaited else math.inf)
        if now >= (renewal if present else seen.absent_since + each.grace) and seen.answered():
            seen.renewed_at, seen.answered = now, self._report(each, present)
