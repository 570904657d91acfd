def end_with_parent(parent: int) -> None:
    """Kills this process when its parent ends, or at once if ``parent`` is no longer its parent."""

def find_lock(fd: int, first: int, count: int) -> tuple[int, int] | None:
    """Returns the start and the length of a lock that another descriptor has in a range. The length 0 means no end."""
