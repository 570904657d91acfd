"""A reserve of descriptors for the nodes of this process."""

from collections.abc import Callable

def with_reserve[T](call: Callable[[], T]) -> T:
    """Calls a function that opens files or starts a process, and returns its result.

    If no descriptor is free, calls the function a second time. The reserve is free during that call.
    """
