"""A process has more databases than descriptors."""

import contextlib
import io
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from bare_database import Bare, Stage, page
from paxos.group.system.folders import is_full_disk
from paxos.sql import open_stores
from paxos.sql.protocol import ZEROS, pack
from stored_pages import seen_in


def is_open(bare: Bare) -> bool:
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(int(name)), bare.machine._store.path.stat()):
                return True
    return False


def idle(bare: Bare) -> None:
    for _ in range(4):
        bare.machine.local_status()


@pytest.fixture
def three(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Bare]]:
    monkeypatch.setattr(open_stores, "_MOST_STORES", 2)
    monkeypatch.setattr(open_stores, "_open", {})
    yield (made := [Bare(tmp_path / name) for name in "abc"])
    for each in made:
        each.machine.close_files()


def test_the_store_that_was_used_longest_ago_makes_room(three: list[Bare]) -> None:
    assert list(map(is_open, three)) == [False, True, True]
    for at in (2, 1, 0):
        three[at].write({0: page(at)}, 1)
    assert list(map(is_open, three)) == [True, True, False]
    assert [each.pages() for each in three] == [[page(at)] for at in range(3)]
    assert seen_in(three[2].path).serving
    three[2].machine.close_files()
    assert not seen_in(three[2].path).serving


def test_a_store_in_use_stays_open_and_none_is_refused(three: list[Bare]) -> None:
    writing, copying, third = three
    writing.commit()
    writing.machine.write(1, writing.write_lock.base, pack([(0, ZEROS, page(7))]), 1, False)
    write = copying.machine.snapshot(io.BytesIO())
    third.machine.locate()
    assert all(map(is_open, three))
    write()
    writing.commit()
    assert writing.pages() == [page(7)]


def test_a_store_that_loses_commits_during_its_rest_is_corrupt(bare: Bare) -> None:
    idle(bare)
    old = bare.machine._store.path.read_bytes()
    bare.write({0: page(5)}, 2)
    idle(bare)
    bare.machine._store.path.write_bytes(old)
    with pytest.raises(paxos.CorruptState, match="lost commits"):
        bare.commit()


def test_a_process_without_descriptors_waits_as_for_a_full_disk(bare: Bare) -> None:
    idle(bare)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        with pytest.raises(OSError, match="Too many") as caught:
            bare.commit()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert is_full_disk(caught.value)
    bare.commit()


def test_a_connection_outlasts_a_rest_and_leaves_no_descriptor(stage: Stage) -> None:
    db = stage.connect()
    db.executescript("create table t (v)")
    idle(stage.bare)
    db.executescript("insert into t values (1)")
    idle(stage.bare)
    db.close()
    assert not is_open(stage.bare)
    assert stage.connect().execute("select v from t").fetchall() == [(1,)]
