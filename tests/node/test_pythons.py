"""Nodes with different Pythons form one cluster.

``make test-newest`` gives this test another Python; see ``other_pythons``.
"""

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from nodes import book
from other_pythons import OTHERS, command_for, environment_for

pytestmark = [pytest.mark.long, pytest.mark.processes]

PROGRAM = "import sys, mixed_node; mixed_node.main(*sys.argv[1:])"
IDS = (1, 2, 3)


@contextlib.contextmanager
def running(path: Path, cluster: dict[int, str], pythons: Sequence[str]) -> Iterator[Callable[[int, str], Any]]:
    """Starts a node on each Python. Yields a function that evaluates an expression in the process of a node."""
    with contextlib.ExitStack() as stack:
        nodes = {}
        for id_, python in zip(IDS, pythons, strict=True):
            command = command_for(python, PROGRAM, str(path), str(id_), json.dumps(cluster))
            pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            nodes[id_] = stack.enter_context(subprocess.Popen(command, env=environment_for(python), text=True, **pipes))
            stack.callback(nodes[id_].kill)

        def at(id_: int, expression: str) -> Any:
            print(expression, file=nodes[id_].stdin, flush=True)
            answer = nodes[id_].stdout.readline()
            assert answer, f"node {id_} on {pythons[id_ - 1]} has failed at {expression}"
            return json.loads(answer)

        for id_ in IDS:
            at(id_, "node.wait_ready(timeout=DEADLINE)")
        yield at


def test_nodes_and_clients_of_different_pythons_agree_and_take_over_each_others_directories(tmp_path: Path) -> None:
    pythons, cluster = [sys.executable, *(OTHERS * 2)[-2:]], book()
    sockets = {id_: f"unix:{tmp_path}/s{id_}" for id_ in IDS}
    for turn in range(2):
        with running(tmp_path, cluster, pythons) as at:
            if turn == 0:
                at(1, "node.create_group('db', kind='sql', timeout=DEADLINE)")
            for id_ in IDS:
                # Each key comes twice, from the clients of two Pythons. Its second request must count as the same one.
                name, other = f"{turn} {id_}", id_ % 3 + 1
                assert at(id_, f"work(node, {sockets[other]!r}, {name!r})") == 3 * turn + id_
                if id_ == 2:  # the next start then reads a checkpoint and a log of another Python
                    for each in IDS:
                        at(each, "node.admin.checkpoint(), node.group('db').admin.checkpoint()")
                assert at(other, f"work(node, {sockets[id_]!r}, {name!r})") == 3 * turn + id_
            first, *others = [at(id_, f"compared(node, {sockets[id_]!r})") for id_ in IDS]
            assert others == [first, first]
            assert (first[0][0], len(first[1])) == (3 * turn + 3, 3 * turn + 3)
        pythons = pythons[1:] + pythons[:1]
