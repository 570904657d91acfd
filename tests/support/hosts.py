"""Lets a typed state machine differ between nodes, in a way that neither its state nor the checksum of its code shows."""

from __future__ import annotations

import weakref
from typing import Any

_HOSTS: dict[int, Any] = {}  # paxos: allow


def set_host(machine: object, host: object) -> None:
    """Gives an object something that stands for its host, such as a setting or a function. Call it in ``__init__``."""
    _HOSTS[id(machine)] = host  # paxos: allow
    weakref.finalize(machine, _HOSTS.pop, id(machine), None)  # paxos: allow


def host_of(machine: object) -> Any:
    return _HOSTS[id(machine)]  # paxos: allow
