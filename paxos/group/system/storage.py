"""The interface between a group and the place where its state machines keep their state."""

from __future__ import annotations

from collections.abc import Container
from contextlib import AbstractContextManager, nullcontext


class Storage:
    """Gives the answers for a state without marks, which needs no care.

    :mod:`paxos.group.system.marks` has those for one on disk.
    """

    #: The state must not be used before this instance is applied. It is not known to be right, or it has gone back.
    goal = -1
    #: Why the state must be built again, or only opened again after a full disk. None: no repair is waiting to begin.
    damage: BaseException | None = None

    def load_system(self) -> bool:
        """Gives the system state machine the state with which the replay begins. Returns whether the table has changed.

        Raises SchemaPending, and changes nothing, if the node must first hear of the schema.
        """
        return False

    def reach_back(self) -> bool:
        """Returns whether each stored state has the marks that a replay from the present system state needs."""
        return True

    def check_chain(self, instance: int, chain: int) -> None:
        """Raises DamagedState if a stored state has other values up to this instance than the cluster has chosen."""

    def reach_goal(self) -> bool:
        """Call this when ``goal`` is applied. Returns whether the table of groups has changed."""
        return False

    def restoring(
        self, ids: Container[int], instance: int, chain: int, signature: bytes
    ) -> AbstractContextManager[None]:
        """Surrounds the restore of some state machines from a checkpoint that ends with ``instance``."""
        return nullcontext()

    def openings(self) -> int:
        """Returns how often ``open_files`` was called."""
        return 0

    def covered(self, instance: int) -> None:
        """Notes that a checkpoint has the system state before this instance. May be called on any thread."""

    def freeing_steps(self) -> int:
        """Returns a number that grows while the node empties a large folder. May be called on any thread."""
        return 0

    def held(self) -> AbstractContextManager[None]:
        """Keeps the files open while another thread uses them. Raises NodeClosed if it is too late for that."""
        return nullcontext()
