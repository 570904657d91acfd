"""The loads. A cluster gets them in this order, so large values have no effect on the figures of small ones."""

from dataclasses import dataclass
from typing import Any, Literal


@dataclass(frozen=True)
class Load:
    """``clients`` callers each wait for one call, or for ``pipeline`` SET commands. Values have ``size`` bytes."""

    title: str
    clients: int
    size: int = 100
    pipeline: int = 0
    call: str = ""
    """The call, as ``harness.load.caller`` names it, if it is not the write of the system."""
    remote: bool = False
    """Whether the callers use a client in another process."""
    groups: int = 0
    """The number of named groups that share the callers. 0: they use the first group."""
    batch: int = 1
    """The number of values in a call."""


LOADS = {
    "1": Load("1 call in flight, 100 bytes", 1),
    "10": Load("10 calls in flight, 100 bytes", 10),
    "100": Load("100 calls in flight, 100 bytes", 100),
    "1000": Load("1,000 calls in flight, 100 bytes", 1000),
    "many": Load("`execute_many`, 10 lists of 100 in flight", 10, call="execute_many(commands)", batch=100),
    "1k": Load("100 calls in flight, 1 KiB", 100, 1 << 10),
    "16k": Load("100 calls in flight, 16 KiB", 100, 16 << 10),
    "256k": Load("16 calls in flight, 256 KiB", 16, 256 << 10),
    "read": Load("1,000 linearizable typed reads in flight", 1000, call="read(query)"),
    "client": Load("1,000 calls in flight at a client in another process", 1000, remote=True),
    "key": Load("1,000 calls with keys in flight", 1000, call="execute(command, key)"),
    "threads": Load("16 threads, 100 bytes", 16),
    "threads100": Load("100 threads, 100 bytes", 100),
    "groups1": Load("1,000 calls in flight in 1 named group", 1000, groups=1),
    "groups100": Load("1,000 calls in flight in 100 groups", 1000, groups=100),
    "groups1000": Load("1,000 calls in flight in 1,000 groups", 1000, groups=1000),
    "web1": Load("bookings over HTTP, 1 connection", 1),
    "web64": Load("bookings over HTTP, 64 connections", 64),
    "long": Load("1,000 calls in flight for minutes, with checkpoints", 1000),
    "set1": Load("SET, 1 connection", 1, pipeline=1),
    "set50": Load("SET, 50 connections", 50, pipeline=1),
    "set50x16": Load("SET, 50 connections, 16 in a pipeline", 50, pipeline=16),
}
SETS = tuple(name for name, load in LOADS.items() if load.pipeline)
SMALL = ("1", "10", "100", "1000")
CALLS = (*SMALL, "1k", "16k", "256k")
GROUPS = tuple(name for name, load in LOADS.items() if load.groups)
WEB = ("web1", "web64")
#: This load runs only once, after all rounds, on a cluster of its own.
LONG = "long"

#: The parts of TPC-C: the mix without replication, and the numbers of warehouses.
ALONE, WAREHOUSES = "alone", ("1", "4")
#: The numbers of callers in TPC-C, by system. The load with 4 warehouses and 16 callers has the name "4x16".
TPCC_CALLERS = {"client": (1, 4, 16, 64), "postgresql": (1, 4, 16, 64), "node": (1, 64)}


@dataclass(frozen=True)
class Mix:
    """The load of each worker process; see ``harness.order_worker``."""

    reads: float = 0.9
    """Their share of the calls."""
    tasks: int = 1
    blocking: bool = False
    request_reads: int = 1
    """If more than 1, so many reads share a ``paxos.request()``."""
    lease: bool = False
    """Whether the voters share leases, and the workers read by them."""
    reports: bool = False
    """Whether one more worker runs slow queries."""
    checkpoints: bool = False
    """Whether the nodes make checkpoints throughout the window, one node at a time."""
    disk_delay_us: int = 0
    """How much longer each durable write of the servers takes."""
    network: Literal["near", "far", "tls"] = "near"
    """near: Unix sockets and loopback. far: the same with a delay between the machines. tls: TCP with TLS everywhere."""
    peer: str = ""
    """The load in which PostgreSQL does the same work, if that is another one."""


WORKERS, WORKER_ROWS = 8, 1_000_000
#: A volume in a cloud needs about so much longer for a durable write than a local disk.
CLOUD_DELAY_US = 1000
#: The round trip between two machines, as between the zones of a cloud.
FAR_ROUND_TRIP_US = 1000


def _mixes(suffix: str, words: str, **setting: Any) -> dict[str, tuple[str, Mix]]:
    lone = f"lone{suffix}"
    return {
        f"requests{suffix}": (f"90 % reads, five in a request{words}", Mix(request_reads=5, peer=lone, **setting)),
        lone: (f"90 % lone reads{words}", Mix(**setting)),
        f"leases{suffix}": (f"90 % reads, shared leases{words}", Mix(lease=True, peer=lone, **setting)),
        f"half{suffix}": (f"50 % reads{words}", Mix(0.5, **setting)),
    }


#: The loads of the workers, with their titles. Each runs next to its peer.
MIXES = {
    **_mixes("", ""),
    "checkpoints": ("50 % reads, during checkpoints", Mix(0.5, checkpoints=True, peer="half")),
    "tasks": ("90 % reads, four tasks in each worker", Mix(tasks=4)),
    "blocking": ("90 % reads, blocking calls", Mix(blocking=True)),
    "reports": ("90 % reads, beside slow queries", Mix(reports=True)),
    **_mixes("-slow", "; slow disk", disk_delay_us=CLOUD_DELAY_US),
    **_mixes("-far", "; 1 ms apart", network="far"),
    "tls": ("50 % reads, all over TLS", Mix(0.5, network="tls", peer="half")),
}
