"""Times the commands of an instance. Only compiled code uses these classes."""

from typing import final

__test__: dict[str, str]

@final
class Cost:
    """The number of calls of one command, and their time."""

@final
class CommandTimer:
    """The longest run of equal commands in an instance."""
