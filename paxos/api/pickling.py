"""Refuses to pickle an object that calls a node. ``multiprocessing`` pickles the arguments of a child, unless it forks."""

from typing import NoReturn


class Unpicklable:
    """The base of nodes and clients, and of their handles."""

    __slots__ = ()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"a {type(self).__name__} cannot be pickled or copied, because it uses the sockets of this process. Give the other "
            "process the address of a node that has serve=, and call paxos.connect_sync(address) or paxos.connect(address) there"
        )
