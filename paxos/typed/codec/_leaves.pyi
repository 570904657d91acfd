def encode_leaf(code: int, value: object) -> bytes:
    """Returns the bytes of a value. ``code`` must be what ``leaf_of`` returns for its class."""
