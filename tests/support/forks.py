"""The option ``--forks N`` of ``make test``: pytest collects the tests once, and N forks of it share the files.

Each worker of pytest-xdist would import and collect all tests again, and send six messages for each test. That does not matter
for the proofs, which are few and long.
"""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import traceback
from collections.abc import Iterator
from itertools import chain, groupby, pairwise
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import NoReturn

import pytest
from _pytest.runner import runtestprotocol


def _unit(item: pytest.Item) -> Path:
    """The tests of the project count as one file, because they share the parsed sources."""
    return item.path.parent if item.path.parent.name == "project" else item.path


class Files:
    """Gives each file of tests to one fork, so the fixtures of a file are made once."""

    def __init__(self, session: pytest.Session) -> None:
        self._files = [list(items) for _, items in groupby(session.items, _unit)]
        if not session.config.getoption("random_order_enabled", False):
            # Small files come last, so that all forks end at about the same time.
            self._files.sort(key=lambda items: -sum(path.stat().st_size for path in {item.path for item in items}))
        self._taken = multiprocessing.get_context("fork").Value("i", 0)

    def tests(self) -> Iterator[pytest.Item]:
        while True:
            with self._taken.get_lock():
                number = self._taken.value
                self._taken.value += 1
            if number >= len(self._files):
                return
            yield from self._files[number]

    def drop_the_rest(self) -> None:
        self._taken.value = len(self._files)


class Reporter:
    """The plugin in a fork that sends the reports of each test to the parent."""

    def __init__(self, parent: Connection) -> None:
        self._parent = parent

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        self._parent.send(item.nodeid)
        reports, config = runtestprotocol(item, log=False, nextitem=nextitem), item.config
        self._parent.send([config.hook.pytest_report_to_serializable(config=config, report=each) for each in reports])
        return True


def _separate(config: pytest.Config) -> None:
    """Gives this fork its own temporary folder, and its own files for captured output. pytest has no public way for that."""
    config._tmp_path_factory._basetemp = config._tmp_path_factory.mktemp(f"fork{os.getpid()}", numbered=False)
    if config.getoption("capture") == "fd":
        capture = config.pluginmanager.getplugin("capturemanager")._global_capturing
        for stream in capture.out, capture.err:
            with tempfile.TemporaryFile() as file:
                os.dup2(file.fileno(), stream.tmpfile.fileno(), inheritable=False)


def _work(session: pytest.Session, files: Files, parent: Connection) -> NoReturn:
    status = 1
    try:
        _separate(session.config)
        session.config.pluginmanager.register(Reporter(parent))
        for item, following in pairwise(chain(files.tests(), [None])):
            session.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        status = 0
    except (KeyboardInterrupt, BrokenPipeError):  # the parent ends, too
        session._setupstate.teardown_exact(None)  # the fixtures end their processes
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def _listen(session: pytest.Session, files: Files, forks: dict[Connection, int]) -> None:
    config, running = session.config, {}
    while forks:
        for fork in wait(list(forks)):
            try:
                message = fork.recv()
            except EOFError:
                fork.close()
                if status := os.waitstatus_to_exitcode(os.waitpid(forks.pop(fork), 0)[1]):
                    session.shouldfail = f"a fork has ended with status {status} in {running.get(fork, 'its start')}"
                continue
            if isinstance(message, str):
                running[fork] = message
                continue
            for data in message:
                report = config.hook.pytest_report_from_serializable(config=config, data=data)
                config.hook.pytest_runtest_logreport(report=report)
        if session.shouldfail:
            files.drop_the_rest()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--forks", type=int, default=0, metavar="N", help="run the files of tests in N processes")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    config = session.config
    if not config.option.forks or config.option.collectonly or config.option.usepdb or session.testsfailed:
        return None
    config._tmp_path_factory.getbasetemp()  # the parent makes it, and cleans it up
    config.pluginmanager.getplugin("terminalreporter").showfspath = False  # the results of the files are mixed
    files, forks = Files(session), {}
    for _ in range(config.option.forks):
        ours, theirs = multiprocessing.Pipe(duplex=False)
        forks[ours] = os.fork()
        if not forks[ours]:
            for each in forks:
                each.close()
            _work(session, files, theirs)
        theirs.close()
    _listen(session, files, forks)
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True
