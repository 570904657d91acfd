"""A part of the workload ``service``: real conversions and reverses that fail, although their trials have passed (rule 38)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

from paxos.group.system.deploy import code_in_force
from paxos.machine.replicated import Actions, prepare_state
from paxos.machine.statemachine import StateMachine

__all__ = ["NEXT_FAIL", "failing_conversions"]

#: Whether each of the next conversions in groups with tables fails. The operator fills this list.
NEXT_FAIL: Final[list[bool]] = []


class BadRow(Exception):
    """Stands for a row that came after the trial. It is corrected before the next attempt."""


@contextmanager
def failing_conversions() -> Iterator[None]:
    """Lets conversions raise after all their work. Each has the same outcome on all nodes, and in each replay of this run."""
    fails: dict[bytes, bool] = {}

    def prepare(root: StateMachine, *arguments: Any) -> Actions:
        actions, place = prepare_state(root, *arguments), root.paxos._seed()
        if place not in fails:
            fails[place] = bool(NEXT_FAIL) and NEXT_FAIL.pop()
        if fails[place]:
            raise BadRow
        return actions

    try:
        with patch.object(code_in_force, "prepare_state", prepare):
            yield
    finally:
        NEXT_FAIL.clear()
