"""Counts alarms by cause. The status counts them by kind, so there one cause could pass for another."""

from typing import Any


def causes(node: Any) -> dict[str, int]:
    """Returns the number of alarms of a node since its start."""
    return dict(node._local.runtime.first.alarms.by_cause)
