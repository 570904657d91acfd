from collections.abc import Callable

def canonical_forms(
    head_of: Callable[[bytes], tuple[bytes, tuple[bytes | None, ...]]],
    layout_of: Callable[[bytes], tuple[bytes, int | None, tuple[bytes | None, ...]]],
    machine: int,
    calls: list[tuple[str | bytes, bytes]],
) -> list[bytes]:
    """Returns a canonical form for each pair of a key and a call. Only equal calls share it.

    ``head_of(head)`` returns the labels of a command and of its arguments. A label is a name in MessagePack. A value with the
    label None is ignored. ``layout_of(layout)`` returns three things:

    - the label of the class,
    - None if the class is not a container, 0 if the order of its items matters, 1 for a set, and 2 for a mapping,
    - the labels of the attributes.
    """
