from typing_extensions import disjoint_base

@disjoint_base
class ProcessBound:
    """The base of an object that works only in the process that has made it."""

    @property
    def forked(self) -> bool:
        """Whether this process is a forked child of that one. It also sees a fork in C, which runs no hook of Python."""
