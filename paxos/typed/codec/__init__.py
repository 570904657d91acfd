"""Turns Python values into bytes and back, exactly: the arguments, the results and the state of a ``Replicated``."""
