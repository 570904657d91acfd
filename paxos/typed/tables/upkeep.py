"""*Upkeep* is work that a class declares in its body, and that the leader does on the rows by itself, such as a backfill."""

import inspect
from typing import Any, Final

from paxos.typed.codec.caching import cached

#: A class with upkeep is recorded only in a cluster with this format. An older node could not keep its state.
UPKEEP_FORMAT: Final = 8


class Upkeep:
    """The base class of such declarations."""

    def __get__(self, machine: object, owner: type | None = None) -> Any:
        """Makes the declaration code, like a method, and no part of the state."""
        return self

    def schema_text(self, owner: type, name: str) -> str:
        """Returns all that the checksum of a schema covers of the declaration ``owner.name``. Raises TypeError if it is wrong."""
        raise NotImplementedError


@cached
def upkeep_of(owner: type) -> dict[str, Upkeep]:
    """Returns the declarations of a class and of all its bases, in the order of their names."""
    return {name: each for name in dir(owner) if isinstance(each := inspect.getattr_static(owner, name, None), Upkeep)}
