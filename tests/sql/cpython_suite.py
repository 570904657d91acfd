"""Runs CPython's own tests of ``sqlite3``, and writes the outcome of each. ``test_cpython.py`` compares two such runs.

Usage: cpython_suite.py OUTCOMES [ADDRESS]. Each database that a test opens is a plain file, or with an address a replicated one.
"""

import itertools
import json
import os
import sqlite3
import sys
import unittest
import warnings
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes

from test.support.os_helper import TESTFN

import paxos.sql
from paxos.sql.connection import mixed

FACTORY = 4  # its place among the positional arguments after the database
AHEAD = 8  # so many groups are made in advance, because each takes some time
numbers = itertools.count()
connect = sqlite3.connect


def on_files(database: Any, *arguments: Any, **keywords: Any) -> Any:
    return connect(f"{next(numbers)}.db" if database == ":memory:" else database, *arguments, **keywords)


def on_a_node(address: str) -> Callable[..., Any]:
    client, pool = paxos.connect_sync(address), ThreadPoolExecutor(AHEAD)
    coming: list[Future[str]] = []

    def create(group: str) -> str:
        client.create_group(group, kind="sql")
        return group

    def new_group() -> str:
        while len(coming) < AHEAD:
            coming.append(pool.submit(create, f"test{next(numbers)}"))
        return coming.pop(0).result()

    def group_of(path: Path, mode: str) -> str | None:
        """The file has the name of its group. So a test finds the file, and gets an empty database after it has deleted it."""
        if not path.exists() and path.parent.is_dir() and not mode:
            path.write_text(new_group())
        return path.read_text() if path.is_file() else None

    def replicated(database: Any, *arguments: Any, **keywords: Any) -> Any:
        path, mode = os.fsdecode(database), ""
        if keywords.get("uri"):
            path, _, mode = path.removeprefix("file:").partition("?")
            path = os.fsdecode(unquote_to_bytes(os.fsencode(path)))
        group = new_group() if path == ":memory:" else group_of(Path(path), mode)
        if group is None:  # SQLite cannot open this path
            return connect(database, *arguments, **keywords)
        if len(arguments) > FACTORY:
            arguments = (
                *arguments[:FACTORY],
                mixed(arguments[FACTORY], paxos.sql.Connection),
                *arguments[FACTORY + 1 :],
            )
        else:
            keywords["factory"] = mixed(keywords.get("factory", sqlite3.Connection), paxos.sql.Connection)
        return connect(f"{paxos.sql.uri(address, group)}&{mode}", *arguments, **keywords | {"uri": True})

    paxos.sql.uri(address, "")  # the search for SQLite needs the real `connect`
    return replicated


class Result(unittest.TextTestResult):
    def startTestRun(self) -> None:
        self.outcomes: dict[str, str] = {}

    def startTest(self, test: unittest.TestCase) -> None:
        super().startTest(test)
        self.outcomes[test.id()] = "passed"
        Path(TESTFN).unlink(missing_ok=True)  # a test that has failed may have left it

    def stopTestRun(self) -> None:
        for outcome, tests in ("left out", self.skipped), ("failed", self.failures + self.errors):
            self.outcomes |= {getattr(test, "test_case", test).id(): outcome for test, _ in tests}


def main(written: str, address: str | None = None) -> None:
    sqlite3.connect = sqlite3.dbapi2.connect = on_files if address is None else on_a_node(address)
    warnings.simplefilter("ignore")
    tests = unittest.defaultTestLoader.loadTestsFromName("test.test_sqlite3")
    result = unittest.TextTestRunner(resultclass=Result).run(tests)
    outcomes = {name.removeprefix("test.test_sqlite3."): outcome for name, outcome in result.outcomes.items()}
    Path(written).write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main(*sys.argv[1:])
