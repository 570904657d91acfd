from typing_extensions import disjoint_base

@disjoint_base
class ContentAccess:
    """Where the objects of one class keep their content. Only compiled code uses it."""

    def __init__(self, cls: type) -> None: ...

def attributes(value: object) -> dict[str, object]:
    """Returns the stored attributes of an object, in their order. Raises Unstorable if its class cannot be stored."""
