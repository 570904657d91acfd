"""Keeps the checksums of the last instances across an orderly restart, if the log does not have them yet (rule 19).

A record follows its values after some seconds. If all nodes close before that, and start with other code, they may all agree on
other results. So a closing node writes its own checksums to the file ``shutdown_checksums``.
Its next replay must compute the same ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from paxos.group.group import Group
from paxos.log._files import Files
from paxos.logs import logger
from paxos.protocol._codec import checksum
from paxos.system.records import Check

__all__ = ["ShutdownChecksums"]

FILE: Final = "shutdown_checksums"
NEW: Final = "shutdown_checksums.new"
#: After this many ns, a closing node takes no more samples of states. The results of all groups are still covered.
SAMPLES_NS: Final = 250_000_000

#: The incarnation of the node, and the checksums by group. The values of another incarnation may be other ones.
_Content = tuple[str, dict[int, Check]]


class ShutdownChecksums:
    """The file ``shutdown_checksums`` of a node, in ``files``."""

    def __init__(self, files: Files, incarnation: str) -> None:
        self._files = files
        self._incarnation = incarnation
        self._stored = self._read() if FILE in files.names() else {}
        self._next = self._stored

    def _read(self) -> dict[int, Check]:
        try:
            with self._files.open(FILE) as file:
                data = file.read(0, file.size)
            if checksum(data[4:]).to_bytes(4, "little") != data[:4]:
                raise ValueError("its checksum is wrong")
            incarnation, shutdown_checksums = msgspec.json.decode(data[4:], type=_Content)
        except (OSError, ValueError) as error:
            logger.warning(
                "the last results before the restart are not checked, because %s/%s cannot be read: %s", self._files.path,
                FILE, error,
            )  # fmt: skip
            return {}
        return shutdown_checksums if incarnation == self._incarnation else {}

    def of(self, group: int) -> Check | None:
        """Returns what an earlier process has computed for a group."""
        return self._stored.get(group)

    def note(self, running: Mapping[int, Group], dropped: Callable[[int], bool], now: Callable[[], int]) -> None:
        """Takes the checksums of the groups. Call this on the applying thread, after the last instance."""
        shutdown_checksums = {id_: tail for id_, tail in self._stored.items() if not dropped(id_)}
        until = now() + SAMPLES_NS
        for id_, group in running.items():
            applier, end = group.applier, group.applied + 1
            results = applier.machines.results
            if (
                applier.applying
                or applier.stopped
                or applier.failed_calls.doubt is not None  # the checksums would say that no call has failed (rule 64)
                or (id_ in shutdown_checksums and shutdown_checksums[id_].checksums[-1].end > end)
            ):
                continue  # the old checksums still count for the next replay
            shutdown_checksums.pop(id_, None)
            if results.unrecorded and results.revision is not None:
                # The methods of a state machine with its own thread may hang.
                samples = results.choose(end) if not applier.own_thread and now() + results.cost < until else []
                shutdown_checksums[id_] = applier.machines.own_check(end, samples)
        self._next = shutdown_checksums

    def write(self) -> None:
        """Makes the noted checksums durable. May be called on any thread."""
        if self._next == self._stored:
            return
        files, text = self._files, msgspec.json.encode((self._incarnation, self._next))
        try:
            if NEW in files.names():
                files.remove(NEW)
            if self._next:
                with files.create(NEW) as file:
                    file.append(checksum(text).to_bytes(4, "little") + text)
                    file.sync()
                files.rename(NEW, FILE)
            elif FILE in files.names():
                files.remove(FILE)
            files.sync_directory()
        except OSError as error:
            logger.warning("the next start cannot check the last results, because they cannot be stored: %s", error)
        self._stored = self._next
