from collections.abc import Callable

def canonical(
    call: bytes,
    start: int,
    name: bytes,
    labels: tuple[bytes | None, ...],
    layout_of: Callable[[bytes], tuple[bytes, int | None, tuple[bytes | None, ...]]],
) -> bytes:
    """Returns ``name`` followed by a canonical form of the arguments, which only equal arguments share. Raises Malformed.

    The arguments begin at ``start``, and each has a label. A label is a name as a text of MessagePack. None: the value does not
    count. ``layout_of(layout)`` returns three things:

    - the label of the class,
    - None if the class is no container, 0 if the order of its items counts, 1 for a set, and 2 for a mapping,
    - the labels of the attributes.
    """
