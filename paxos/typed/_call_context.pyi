import decimal
from contextvars import Context, ContextVar
from typing import final

IN_CALL: ContextVar[bool]
"""Whether a command, a query or a timer runs. A nested call shares its variables, also on another object."""

@final
class CallContexts:
    """Makes the ``contextvars.Context`` of each outermost call of a state machine.

    It has only the node's id for logs, and a copy of the ``decimal`` context ``of_opener``.
    Without a node, both come from the caller.
    """

    def __init__(self, of_opener: decimal.Context | None = None, node_id: int = 0) -> None: ...
    def new(self) -> Context:
        """Returns the context for one call. Thread-safe."""
