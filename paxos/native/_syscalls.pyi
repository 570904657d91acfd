def end_with_parent(parent: int) -> None:
    """Kills this process when its parent ends, or at once if ``parent`` is no longer its parent."""

def find_lock(fd: int, first: int, count: int) -> tuple[int, int] | None:
    """Returns the start and the length of a lock that another descriptor has in a range. The length 0 means no end."""

def own_blocks(fd: int, size: int) -> None:
    """Fills the holes of a file, and stops sharing its blocks with copies, as far as the volume can. No byte changes."""

def stop_copy_on_write(directory: int) -> None:
    """Lets btrfs overwrite the new files of a directory in place, as ``chattr +C`` does. Other file systems refuse that."""
