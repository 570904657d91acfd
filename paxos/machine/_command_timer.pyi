"""Times the commands of an instance, and queries. Only compiled code uses these classes."""

from typing import final

__test__: dict[str, str]

@final
class Cost:
    """The number of calls of one command or query, their time, and the number of their failures."""

@final
class CommandTimer:
    """The longest run of equal commands in an instance."""

    def totals(self) -> dict[str, tuple[int, float, int]]:
        """Returns the calls, the seconds and the failures, by name. Any thread may call this."""
