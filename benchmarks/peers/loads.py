"""The loads. A cluster gets them in this order, so large values have no effect on the figures of small ones."""

from dataclasses import dataclass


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
    rows: int = 0
    """If set, each caller is a process of ``harness.orders``, and the table has so many rows."""
    threads: bool = False
    """Whether those processes use blocking calls."""
    lease: bool = False
    """Whether they read by lease."""
    disk_delay_us: int = 0
    """How much longer each durable write of their servers takes."""
    checkpoint: bool = False
    """Whether the nodes make checkpoints throughout the window, one node at a time."""


#: A volume in a cloud needs about so much longer for a durable write than a local disk.
CLOUD_DELAY_US = 1000

LOADS = {
    "1": Load("1 call in flight, 100 bytes", 1),
    "10": Load("10 calls in flight, 100 bytes", 10),
    "100": Load("100 calls in flight, 100 bytes", 100),
    "1000": Load("1,000 calls in flight, 100 bytes", 1000),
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
    "workers": Load("8 worker processes, asyncio", 8, rows=1_000_000),
    "workers-sync": Load("8 worker processes, blocking calls", 8, rows=1_000_000, threads=True),
    "workers-lease": Load("8 worker processes, reads by lease", 8, rows=1_000_000, lease=True),
    "workers-slow": Load("8 worker processes, syncs + 1 ms", 8, rows=1_000_000, disk_delay_us=CLOUD_DELAY_US),
    "workers-slow-lease": Load(
        "8 worker processes, syncs + 1 ms, reads by lease", 8, rows=1_000_000, lease=True, disk_delay_us=CLOUD_DELAY_US
    ),
    "workers-checkpoint": Load("8 worker processes, during a checkpoint", 8, rows=1_000_000, checkpoint=True),
    "workers-tls": Load("8 worker processes, with TLS", 8, rows=1_000_000),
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
#: The loads of the workers that PostgreSQL gets, too, and those that only this library gets.
WORKERS = ("workers", "workers-sync", "workers-slow")
OWN_WORKERS = ("workers-lease", "workers-slow-lease", "workers-checkpoint")
#: This load runs only once, after all rounds, on a cluster of its own.
LONG = "long"

#: The parts of TPC-C: the mix without replication, and the numbers of warehouses.
ALONE, WAREHOUSES = "alone", ("1", "4")
#: The numbers of callers in TPC-C, by system. The load with 4 warehouses and 16 callers has the name "4x16".
TPCC_CALLERS = {"client": (1, 4, 16, 64), "postgresql": (1, 4, 16, 64), "node": (1, 64)}
