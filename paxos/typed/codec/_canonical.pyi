from collections.abc import Callable

def canonical(
    call: bytes,
    start: int,
    name: bytes,
    labels: tuple[bytes | None, ...],
    layout_of: Callable[[bytes], tuple[bytes, int | None, tuple[bytes | None, ...]]],
) -> bytes:
    """Returns ``name`` followed by a canonical form of the arguments, which only equal arguments share. Raises Malformed.

    The arguments begin at ``start``, and each has a label. A label is a name, encoded as a MessagePack string. A value with the
    label None is ignored. ``layout_of(layout)`` returns three things:

    - the label of the class,
    - None if the class is not a container, 0 if the order of its items matters, 1 for a set, and 2 for a mapping,
    - the labels of the attributes.
    """
