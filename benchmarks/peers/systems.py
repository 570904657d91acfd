"""The systems that can be measured."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from . import programs
from .clusters import Cluster, Commands, Embedded, Redis, Service
from .loads import CALLS, SETS, SMALL


@dataclass(frozen=True)
class System:
    title: str
    program: Callable[[], programs.Program]
    cluster: Callable[..., Cluster]
    loads: tuple[str, ...]
    column: str = ""
    """The column in the table of goals. Peers have none, and neither has ``execute``."""


def ours(name: str, checkout: Path, options: Mapping[str, object]) -> dict[str, System]:
    """The library and the service of a checkout, under both loops. Only the library takes ``options``."""
    prefix = f"{name}-" if name else ""
    settings = "".join(f", {key}={value}" for key, value in options.items())
    title = f"this library{settings}" if options or not name else name
    systems = {}
    for loop in ("asyncio", "uvloop"):
        column = prefix + loop
        cluster = partial(Embedded, loop=loop, more=options)
        systems[column] = System(
            f"{title}, propose(bytes), {loop}", partial(programs.library, checkout), cluster, CALLS, column
        )
        if not options:
            program = partial(programs.service, checkout, loop == "uvloop")
            systems[f"{prefix}serve-{loop}"] = System(
                f"{name or 'paxos'} serve, {loop}", program, Service, SETS, column
            )
    # The goals are those of propose, so this system has no column.
    program, cluster = partial(programs.commands, checkout), partial(Commands, **options)
    systems[f"{prefix}execute"] = System(f"{title}, execute(command), asyncio", program, cluster, SMALL)
    return systems


PEERS = {
    "dragonboat": System(
        "dragonboat", partial(programs.go, "dragonboat", "github.com/lni/dragonboat/v4"), Embedded, CALLS
    ),
    "etcd": System("etcd, embedded", partial(programs.go, "etcd", "go.etcd.io/etcd/server/v3"), Embedded, CALLS),
    # The disk limits large values, so a system that does not sync gets only small ones.
    "pysyncobj": System("PySyncObj, no sync", programs.pysyncobj, Embedded, SMALL),
    "redis": System("Redis, one server", programs.redis, Redis, SETS),
}
