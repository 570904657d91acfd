from typing import Any, final

@final
class Wakeups:
    """The callbacks of futures that were completed consecutively. Only compiled code makes it."""

    def __call__(self, *args: Any, **kwargs: Any) -> None: ...

def complete(caller: Any, result: object) -> None:
    """Gives a completion its result, unless its owner has cancelled it."""
