"""The interface between a group and the place where its state machines keep their state."""

from __future__ import annotations

from collections.abc import Container
from contextlib import AbstractContextManager, nullcontext


class Storage:
    """The default implementation, for a state without marks. Its methods do nothing.

    :mod:`paxos.group.system.marks` overrides them for a state on disk.
    """

    #: The state must not be used before this instance is applied. Until then, it is unverified or has been rewound.
    goal = -1
    #: The error that requires rebuilding the state, or just reopening it after a full disk. None: no repair is pending.
    damage: BaseException | None = None

    def load_system(self) -> bool:
        """Loads the system state from which the replay starts. Returns whether the table of groups has changed."""
        return False

    def reach_back(self) -> bool:
        """Returns whether each stored state has the marks that a replay from the present system state needs."""
        return True

    def check_chain(self, instance: int, chain: int) -> None:
        """Raises DamagedState if a stored state was built from values that differ from the chosen ones, up to this instance."""

    def reach_goal(self) -> bool:
        """Call this when ``goal`` is applied. Returns whether the table of groups has changed."""
        return False

    def restoring(
        self, ids: Container[int], instance: int, chain: int, signature: bytes
    ) -> AbstractContextManager[None]:
        """Returns a context manager for restoring some state machines from a checkpoint that ends with ``instance``."""
        return nullcontext()

    def openings(self) -> int:
        """Returns how many times ``open_files`` was called."""
        return 0

    def covered(self, instance: int) -> None:
        """Notes that a checkpoint contains the system state before this instance. May be called on any thread."""

    def freeing_steps(self) -> int:
        """Returns a number that grows while the node empties a large folder. May be called on any thread."""
        return 0

    def held(self) -> AbstractContextManager[None]:
        """Keeps the files open while another thread uses them. Raises NodeClosed if it is too late for that."""
        return nullcontext()
