"""The first connections of a process register our layer with SQLite."""

import subprocess
import sys

import pytest

from process_cluster import DEADLINE
from sql_nodes import environment

pytestmark = pytest.mark.slow

TWO_FIRST_CALLS = """
import sqlite3, paxos.sql

def connect(name, usual=sqlite3.connect):
    sqlite3.connect = usual
    paxos.sql.uri("unix:none", "shop")  # the other thread, which runs while sqlite3.connect has released the GIL
    return usual(name)

sqlite3.connect = connect
paxos.sql.uri("unix:none", "shop")
assert sqlite3.connect is not connect
try:
    sqlite3.connect("file:none?vfs=none", uri=True)  # SQLite goes through its whole list of layers
except sqlite3.OperationalError as error:
    print(error)
"""


@pytest.mark.processes
def test_two_threads_may_make_the_first_connections_of_a_process() -> None:
    command = [sys.executable, "-c", TWO_FIRST_CALLS]
    assert b"no such vfs" in subprocess.check_output(command, env=environment(), timeout=DEADLINE)
