from collections.abc import Iterable

def size_if_bytes(items: Iterable[object]) -> int:
    """Returns about the length of ``packed(items)`` if all items are bytes, as the results of typed calls are. Otherwise -1."""

def packed(items: Iterable[object]) -> bytes:
    """Returns an array of bulk strings. Raises TypeError for an item that is not a str, bytes, an int or a float."""

def time_limits(timeout: float, more: float) -> bytes:
    """Returns ``b"%.3f %.3f" % (timeout, more)``, in a tenth of the time. Half a millisecond may be rounded the other way."""
