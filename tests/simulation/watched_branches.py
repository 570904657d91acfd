"""Lets a test step in between a leader and the requests that it runs."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest.mock import patch

from paxos.typed.write_sets import write_set_maker
from paxos.typed.write_sets._branch import Branch


def running_requests_with(
    run: Callable[[Branch, int, list[bytes], int | None], None],
) -> AbstractContextManager[object]:
    """New branches call ``run`` in place of ``Branch.run``. That class is compiled, so it cannot be patched."""
    return patch.object(write_set_maker, "Branch", type("WatchedBranch", (Branch,), {"run": run}))
