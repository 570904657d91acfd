from collections.abc import Iterable

def packed(items: Iterable[object]) -> bytes:
    """Returns an array of bulk strings. Raises TypeError for an item that is not a str, bytes, an int or a float."""
