from typing import Any, final

@final
class Wakeups:
    """Only compiled code uses it."""

def complete(caller: Any, result: object) -> None:
    """Gives a completion its result, unless its owner has cancelled it."""
