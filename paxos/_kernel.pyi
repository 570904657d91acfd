def end_with_parent(parent: int) -> None:
    """Kills this process when its parent ends, or at once if ``parent`` is no longer its parent."""
