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
    """Returns the declarations of a class and of all its bases, in the order of their names. Raises TypeError."""
    names = sorted({name for base in owner.__mro__ for name, each in vars(base).items() if isinstance(each, Upkeep)})
    found = {name: inspect.getattr_static(owner, name) for name in names}
    for name in [name for name in names if not isinstance(found[name], Upkeep | None)]:
        raise TypeError(f"{owner.__name__}.{name} hides a declaration of a base. Declare it again, or use another name")
    return {name: each for name, each in found.items() if each is not None}
