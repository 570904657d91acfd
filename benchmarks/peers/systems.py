"""The systems that can be measured."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from . import programs
from .clusters import Cluster, Embedded, Harness, Redis, Service, Sharded
from .loads import CALLS, GROUPS, LONG, SETS, SMALL, WEB
from .web import WebNodes, WebPostgreSQL


@dataclass(frozen=True)
class System:
    title: str
    program: Callable[[], programs.Program]
    cluster: Callable[..., Cluster]
    loads: tuple[str, ...]


def ours(name: str, checkout: Path, options: Mapping[str, object]) -> dict[str, System]:
    """The library and the service of a checkout, under both loops. Only the library takes ``options``."""
    prefix = f"{name}-" if name else ""
    settings = "".join(f", {key}={value}" for key, value in options.items())
    title = f"this library{settings}" if options or not name else name

    def harness(call: str, loads: tuple[str, ...], **more: bool) -> System:
        return System(
            f"{title}, {call}", partial(programs.harness, checkout), partial(Harness, **more, **options), loads
        )

    typed = (*SMALL, "many", "read", "client", "key", *GROUPS, LONG)
    systems = {f"{prefix}execute": harness("execute(command), asyncio", typed, typed=True)}
    for loop in ("asyncio", "uvloop"):
        cluster = partial(Embedded, loop=loop, more=options)
        systems[prefix + loop] = System(
            f"{title}, propose(bytes), {loop}", partial(programs.library, checkout), cluster, CALLS
        )
        if not options:
            program = partial(programs.service, checkout, loop == "uvloop")
            systems[f"{prefix}serve-{loop}"] = System(f"{name or 'paxos'} run, {loop}", program, Service, SETS)
    systems[f"{prefix}threads-execute"] = harness(
        "execute(command), threads", ("threads", "threads100"), typed=True, threads=True
    )
    systems[f"{prefix}threads"] = harness("propose(bytes), threads", ("threads",), typed=False, threads=True)
    nodes = partial(programs.harness, checkout)
    systems[f"{prefix}web"] = System(f"{title}, FastAPI", nodes, partial(WebNodes, **options), WEB)
    return systems


DRAGONBOAT = partial(programs.go, "dragonboat", "github.com/lni/dragonboat/v4")
PEERS = {
    "postgresql": System("PostgreSQL, FastAPI", programs.postgresql, WebPostgreSQL, WEB),
    "dragonboat": System("dragonboat", DRAGONBOAT, Embedded, CALLS),
    "dragonboat-groups": System("dragonboat, many groups", DRAGONBOAT, Sharded, ("groups100", "groups1000")),
    "etcd": System("etcd, embedded", partial(programs.go, "etcd", "go.etcd.io/etcd/server/v3"), Embedded, CALLS),
    # The disk limits large values, so a system that does not sync gets only small ones.
    "pysyncobj": System("PySyncObj, no sync", programs.pysyncobj, Embedded, SMALL),
    "redis": System("Redis, one server", programs.redis, Redis, SETS),
}


def in_order(systems: Mapping[str, System]) -> dict[str, System]:
    """The tables begin with the call that most programs make, and with the fastest peer beside it."""
    return {name: systems[name] for name in ("execute", "dragonboat-groups", "dragonboat", *systems)}
