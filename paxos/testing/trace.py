"""Writes the timeline of a simulated run for Perfetto (https://ui.perfetto.dev), in the "Trace Event Format".

Each node has a track with its log writes, messages, elections and chosen instances. An arrow connects the sending of a
message with its arrival. Another track shows the faults. Times are simulated.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from paxos.testing._sim import FRAME_NAMES
from paxos.testing.cluster import Cluster
from paxos.testing.faults import Faults

FRAME_CODE: Final = 0
WRITTEN_CODE: Final = 3
LEADER_CODE: Final = 100
CHOSEN_CODE: Final = 101

#: Types of messages that are frequent and rarely of interest. The timeline shows these messages without arrows.
QUIET: Final = frozenset({"HEARTBEAT", "HEARTBEAT_REPLY"})
PROCESS_ID: Final = 1
FAULTS_TRACK_ID: Final = 1000


def write(path: str | Path, cluster: Cluster, faults: Faults) -> int:
    """Writes the timeline of a cluster to a file, and returns the number of entries. It covers the time since
    ``cluster.world.record()`` was called.

    Raises OSError if the file cannot be written.
    """
    entries = [json.dumps(entry, separators=(",", ":")) for entry in events(cluster, faults)]
    Path(path).write_text(
        '{"displayTimeUnit": "ms", "traceEvents": [\n' + ",\n".join(entries) + "\n]}\n", encoding="utf-8"
    )
    return len(entries)


def _us(ns: int) -> float:
    return ns / 1000


def events(cluster: Cluster, faults: Faults) -> Iterator[dict[str, Any]]:
    """Yields the entries: names of tracks ("M"), slices ("X"), instants ("i"), and both ends of arrows ("s", "f")."""
    yield {"ph": "M", "pid": PROCESS_ID, "name": "process_name", "args": {"name": "simulated cluster"}}
    for replica in cluster.replicas:
        yield _track(replica.id, f"node {replica.id}", replica.id)
    for copy in cluster.copies.values():
        yield _track(copy.index + 1, f"a copy of node {copy.id}", copy.index + 1)
    yield _track(FAULTS_TRACK_ID, "faults", 0)
    for number, (since, at, kind, node, other, a, b) in enumerate(cluster.world.timeline()):
        if kind == FRAME_CODE:
            yield from _message(number, since, at, node + 1, other + 1, FRAME_NAMES.get(a, str(a)), b)
        elif kind == WRITTEN_CODE:
            yield _slice(node + 1, "log write", since, at, {"bytes": a, "records": b})
        elif kind == LEADER_CODE:
            yield _instant(node + 1, f"leader: node {a}" if a else "no leader", at, {"round": b})
        elif kind == CHOSEN_CODE:
            yield _instant(node + 1, f"chosen {a}", at, {"values": b})
    for since, until, name, node in faults.log:
        yield _slice(FAULTS_TRACK_ID, f"{name} (node {node})", since, until, {"node": node})


def _track(number: int, name: str, position: int) -> dict[str, Any]:
    return {
        "ph": "M",
        "pid": PROCESS_ID,
        "tid": number,
        "name": "thread_name",
        "args": {"name": name, "sort_index": position},
    }


def _slice(track: int, name: str, since: int, until: int, args: dict[str, Any]) -> dict[str, Any]:
    duration = max(_us(until - since), 0.001)
    return {"ph": "X", "pid": PROCESS_ID, "tid": track, "name": name, "ts": _us(since), "dur": duration, "args": args}


def _instant(track: int, name: str, at: int, args: dict[str, Any]) -> dict[str, Any]:
    return {"ph": "i", "s": "t", "pid": PROCESS_ID, "tid": track, "name": name, "ts": _us(at), "args": args}


def _message(number: int, since: int, at: int, to: int, source: int, name: str, size: int) -> Iterator[dict[str, Any]]:
    args = {"from": source, "to": to, "bytes": size}
    # An arrow connects two slices, so each end gets a slice of one microsecond.
    yield _slice(source, f"{name} to {to}", since, since + 1000, args)
    yield _slice(to, f"{name} from {source}", at, at + 1000, args)
    if name not in QUIET:
        arrow = {"pid": PROCESS_ID, "name": name, "cat": "message", "id": number}
        yield {"ph": "s", "tid": source, "ts": _us(since), **arrow}
        yield {"ph": "f", "bp": "e", "tid": to, "ts": _us(at), **arrow}
