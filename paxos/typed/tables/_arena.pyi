from typing import final

@final
class SharedMemory:
    """Maps a file for as long as this object lives. A forked child does not get the mapping. Raises OSError."""

    def __init__(self, fd: int, size: int, writable: bool) -> None: ...

@final
class Era:
    """Holds the pieces without references that no later version has. Only compiled code uses it."""

@final
class Arena:
    """The place to which rows move: zeroed ``memory``, or else the heap. It lives as long as any row in it. Raises OSError."""

    size: int
    """The bytes of ``memory`` that have ever been in use. A sealed file cannot give pages back."""
    used: int
    def __init__(self, memory: SharedMemory | None = None) -> None: ...
