"""Several releases of a typed class in one module."""

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from paxos.testing import SimCluster

C = TypeVar("C", bound=type)


async def roll(cluster: SimCluster, machine: Any = None, *, kinds: Any = None, nodes: Iterable[int] = ()) -> None:
    """Deploys as an operator does: restarts the running nodes, or ``nodes``, and waits until each one is ready."""
    for node_id in list(nodes) or [(await node.status()).node_id for node in cluster.nodes]:
        node = await cluster.deploy(node_id, machine, kinds=kinds)
        await node.wait_ready(timeout=60)


def named(name: str) -> Callable[[C], C]:
    """Gives a class the name that it has in its own release. The cluster knows a class by this name."""

    def mark(cls: C) -> C:
        cls.__qualname__ = f"{cls.__qualname__}.<locals>.{name}"
        return cls

    return mark
