"""The side of a store that no reader sees: its bytes, its syncs, and the use of its slots."""

import contextlib
import errno
import hashlib
import os
import random
import struct
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import google_crc32c
import msgspec
import pytest
import zstandard

import paxos
from bare_database import Bare, page
from paxos.group.system.folders import is_full_disk
from paxos.sql import page_store, protocol
from paxos.sql._tree import hash64
from paxos.sql.page_store import PageReader, PageStore
from paxos.sql.protocol import PAGE_BYTES, ZEROS, WriteOutcome, following, pack, read_located, unpack
from paxos.sql.store_file import StoreFile
from stored_pages import corrupt_page, read_slot, seen_in, slots_of, write_slot

pytestmark = pytest.mark.slow


def upload(bare: Bare, numbers: range, size: int | None = None) -> None:
    """Sends pages as the first part of a large transaction, and commits it if there is a size."""
    base, old = bare.run("take", 1, 2.0).base, dict(enumerate(bare.pages()))
    packed = pack([(number, old.get(number, ZEROS), page(bare.instance)) for number in numbers])
    assert bare.run("write", 1, base, packed, None, True)[0] == WriteOutcome.DONE
    if size is not None:
        assert bare.run("write", 1, following(base, packed, None), pack([]), size, True)[0] == WriteOutcome.DONE


# -- docs/internals/value-format.md


def test_the_bytes_are_those_of_the_reference(tmp_path: Path) -> None:
    assert [hash64(b"", 0), hash64(b"xxhash", 20141025), hash64(b"Nobody inspects the spammish repetition", 0)] == [
        0xEF46DB3751D8E999, 0xB559B98D844E0635, 0xFBCEA83C8A378BF1,
    ]  # fmt: skip
    bare = Bare(tmp_path)
    bare.machine.paxos.epoch = 5
    base, packed = struct.pack("<Q16x", 5), pack([(0, ZEROS, page(0)), (1, ZEROS, page(1))])
    assert packed[:12] == struct.pack("<III", 2, 0, google_crc32c.value(bytes(4) + page(0)))
    assert read_located(bare.machine.locate())[1].base == base
    bare.run("write", 1, base, packed, 2, False)
    name = base[:8] + hashlib.sha256(base + struct.pack("<q", 2) + packed).digest()[:16]
    hashes, places = struct.pack("<QQ2032x", hash64(page(0), 0), hash64(page(1), 8)), struct.pack("<QQ2032x", 3, 4)
    root = hash64(hashes, 1), hash64(places, 0) >> 32 << 32 | 5, 2
    assert [read_slot(bare.path, slot) for slot in (3, 4, 5)] == [page(0), page(1), hashes + places]
    head, seed = struct.pack("<3Q24s3Q", 3, 1, 1, name, *root), hash64(bare.path.name[:16].encode(), 0)
    assert read_slot(bare.path, 0).startswith(head + struct.pack("<Q", hash64(head, seed)))
    state = bytes.fromhex(bare.machine.digest())
    assert root[0] in msgspec.msgpack.decode(state[1:])
    bare.machine._store.sync()
    assert read_slot(bare.path, 1).startswith(struct.pack("<5Q24x", 1, 4, *root))
    assert read_slot(bare.path, 6).startswith(struct.pack("<qQ4s", 1, 4, b"mark") + state)
    assert bare.snapshot() == struct.pack("<I", len(state)) + state + page(0) + page(1)
    bare.commit()
    bare.run("leave", 1)
    assert bare.machine.marks() == [(2, b"mark"), (3, b"mark")]
    assert [*WriteOutcome] == [0, 1, 2, 3, 4, 5]
    bare.machine.close_files()


def test_the_limits_are_those_of_the_reference(bare: Bare) -> None:
    for owner, seconds in ((1 << 63, 1.0), (1, 0.09), (2, 86401.0), ((1 << 63) - 1, 0.1), (3, 600.0)):
        bare.run("take", owner, seconds)
    assert (bare.write_lock.holder, bare.write_lock.queue, protocol.MOST_WAITERS) == ((1 << 63) - 1, (3,), 256)
    changes = [(number, ZEROS, ZEROS) for number in range(241)]
    assert (len(unpack(pack(changes[:240]))[1]) // PAGE_BYTES, unpack(pack(changes))) == (240, None)
    longest = pack(changes[:1]).ljust(12 + 4 * PAGE_BYTES)
    assert (len(unpack(longest)[1]) // PAGE_BYTES, unpack(longest + b" ")) == (1, None)
    for length, text in ((65_536, "ends early"), (65_537, "has a head of")):
        with pytest.raises(ValueError, match=text):
            bare.restore(struct.pack("<I", length))
    with pytest.raises(paxos.StorageError, match="has the format 02"):
        bare.restore(struct.pack("<IB", 1, 2))


def test_a_lack_of_memory_is_no_result(monkeypatch: pytest.MonkeyPatch) -> None:
    failing = Mock(side_effect=zstandard.ZstdError("Allocation error"))
    monkeypatch.setattr(protocol._zstd, "decompressor", Mock(decompress=failing))
    with pytest.raises(MemoryError):
        unpack(pack([]))


# -- large transactions


def test_parts_need_a_holder_and_go_on_in_ascending_order(bare: Bare) -> None:
    onto = bare.write_lock.base
    assert bare.run("write", 1, onto, pack([]), None, True)[0] == WriteOutcome.NO_WRITE_LOCK
    assert not any([bare.run("take", 1, 2.0).busy, bare.run("renew", 1, True).busy, bare.run("take", 2, 2.0).busy])
    assert not any([bare.run("renew", 2, True).busy, bare.run("take", 1, 2.0).busy])
    bare.run("renew", 1, True)
    for packed in (pack([(n, page(n), ZEROS) for n in (0, 1)]), pack([])):
        assert bare.run("write", 1, onto, packed, None, False)[1].busy
        onto = following(onto, packed, None)
        assert bare.run("write", 1, onto, pack([(1, page(1), ZEROS)]), None, False)[0] == WriteOutcome.INVALID
    assert not bare.run("write", 1, onto, pack([]), 2, True)[1].busy
    assert bare.run("write", 1, onto, pack([]), 2, False)[1].holder == 1  # only a commit hands the lock on
    assert bare.pages() == [ZEROS, ZEROS]


@pytest.mark.parametrize("full", [256, pytest.param(65_536, marks=pytest.mark.long)])
def test_the_hash_of_a_tree_depends_only_on_its_pages(bare: Bare, full: int) -> None:
    slots, root, found = bare.machine._store._slots, page_store.EMPTY, {}
    for size in (0, 1, full, full + 1, full + 300, full + 600, full + 300, full + 1, full, full + 1, 1, 0):
        while root[2] != size:
            numbers = range(root[2], end := min(size, root[2] + 256))
            old, root = root, slots.put(root, numbers, b"".join([n.to_bytes(4) * 1024 for n in numbers]), end)
            bare.machine._store._publish([old])
        assert found.setdefault(size, (root[0], slots.used)) == (root[0], slots.used)
        assert not size or slots.read(root, size - 1, 9) == (size - 1).to_bytes(4) * 1024


# -- corruption and durability


class Watched(StoreFile):
    """Remembers the writes since the last sync. The test makes the steps."""

    direct = False

    def __init__(self, path: Path, flags: int) -> None:
        super().__init__(path, flags)
        self.synced, self.writes = path.read_bytes(), []

    def write(self, offset: int, data: bytes) -> None:
        self.writes.append((offset, data))
        super().write(offset, data)

    def sync(self) -> None:
        self.synced, self.writes = self.path.read_bytes(), []

    def in_background(self, step: Callable[[], bool]) -> Callable[[], None]:
        return lambda: None


@pytest.fixture
def store(bare: Bare) -> PageStore:
    bare.machine._opener = Watched
    bare.reopen()
    return bare.machine._store


def test_a_loss_of_power_at_any_step_leaves_a_whole_state(bare: Bare, store: PageStore, tmp_path: Path) -> None:
    dice, states, file, reached = random.Random(1), {1: bare.pages()}, store._file, set()
    (after := tmp_path / "after").mkdir()
    for count in range(150):
        old, size = bare.write_lock.size, dice.randrange(1, 30)
        bare.write({n: page(count) for n in range(size) if n >= old or dice.random() < 0.5}, size)
        states[bare.instance] = bare.pages()
        works = store.sync_soon, lambda: store.tend(Mock()), partial(store.wipe, count + 1), *[store.step] * 4
        dice.choice(works)()
        (copy := after / store.path.name).write_bytes(file.synced[: dice.choice([None, file.size()])])
        for offset, data in dice.sample(file.writes, len(file.writes) // 2):
            write_slot(copy, offset // PAGE_BYTES, data[: dice.choice([512, PAGE_BYTES, PAGE_BYTES])])
        with contextlib.closing(PageStore(copy, Watched)) as again:
            reached.add(instance := again.marks()[-1][0])
            assert seen_in(copy).pages == states[instance]
    assert len(reached) > 10


def test_a_wipe_leaves_only_the_present_pages_and_waits_for_older_readers(bare: Bare, store: PageStore) -> None:
    def wipe() -> bool:
        store.wipe(7)
        store.sync()
        return store.wipe(7)

    def fill(seed: int) -> None:
        for end in 200, 400, 600:
            bare.write(dict.fromkeys(range(end - 200, end), page(seed)), max(end, bare.write_lock.size))

    fill(1000)
    with contextlib.closing(store.reader()) as old:
        fill(1001)
        assert not wipe()
        assert old.read(old.pages, 599, 1) == page(1000)
    store.sync()
    with contextlib.closing(store.reader()):  # a later reader holds nothing up
        bare.write({0: page(1002)}, 600)
        assert wipe()
    assert page(1000) not in store._file.synced
    assert bare.pages() == [page(1002), *[page(1001)] * 599]


def test_a_small_commit_writes_three_slots_and_soon_uses_them_again(bare: Bare, store: PageStore) -> None:
    store._file.writes.clear()
    for seed in range(200):
        bare.write({0: page(seed)}, 2)
    assert (len(store._file.writes), store.step()) == (600, False)
    assert store.size() < 50 * PAGE_BYTES
    for _ in range(page_store._SYNC_PAGES - 400):
        bare.commit()
    assert store.step()


def test_marks_of_any_size_outlast_syncs_and_restarts(bare: Bare) -> None:
    marks = [(at, os.urandom(size)) for at, size in enumerate([PAGE_BYTES - 16, 1, 300 * PAGE_BYTES, 0, 5000, 7], 2)]
    for instance, mark in marks:
        bare.machine.commit_instance(instance, mark, oldest := 2 if instance < 6 else 5)
        bare.machine._store.sync() if instance < 5 else bare.reopen()
        assert bare.machine.marks() == marks[oldest - 2 : instance - 1]


def test_a_corrupt_part_does_not_reach_a_checkpoint(bare: Bare, store: PageStore) -> None:
    upload(bare, range(2))
    write_slot(bare.path, store._slots.path(store.upload, 1)[-1])
    with pytest.raises(paxos.CorruptState):
        bare.snapshot()


def test_verify_looks_at_the_head_and_at_one_page_that_exists(bare: Bare) -> None:
    corrupt_page(bare.path, 0)
    for number in (-1, 1, 2):
        bare.machine.verify(number)
    with pytest.raises(paxos.CorruptState, match="page 0"):
        bare.machine.verify(0)
    inner = slots_of(bare.path, 1)[0]
    write_slot(bare.path, inner, read_slot(bare.path, inner)[:-1] + b"?")  # a place, which the hash does not cover
    with pytest.raises(paxos.CorruptState, match="its hash"):
        bare.machine.verify(1)
    write_slot(bare.path, 0)
    with pytest.raises(paxos.CorruptState, match="its head"):
        bare.machine.verify(-1)


def test_a_restore_whose_head_is_lost_is_no_empty_database(bare: Bare) -> None:
    bare.restore(bare.snapshot())
    write_slot(bare.path, 1, read_slot(bare.path, 2))
    with pytest.raises(paxos.CorruptState, match="lost commits"):
        bare.reopen()


def test_a_full_disk_is_neither_a_result_nor_corruption(
    bare: Bare, store: PageStore, caplog: pytest.LogCaptureFixture
) -> None:
    store._file.write = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    with pytest.raises(OSError, match="full") as caught:
        bare.write({0: page(5)}, 2)
    bare.reopen()
    assert (is_full_disk(caught.value), bare.pages()) == (True, [page(0), page(1)])
    assert "not closed in order" in caplog.text


def test_readers_wait_if_a_full_disk_cannot_admit_them(bare: Bare) -> None:
    """Some file systems need room even to overwrite a page."""
    bare.machine.close_files()
    bare.machine.open_files(bare.folder)
    with (
        patch.object(PageStore, "serve", side_effect=OSError(errno.ENOSPC, "full")),
        pytest.raises(paxos.NotAvailable, match="full"),
    ):
        bare.machine.locate()
    assert bare.machine.locate()


def test_a_failed_sync_fails_the_next_instance_and_is_not_repeated(bare: Bare, store: PageStore) -> None:
    store._file.sync = Mock(side_effect=[OSError(errno.EIO, "broken"), None, None])
    bare.write({0: page(5)}, 2)
    assert store.release()
    with pytest.raises(OSError, match="broken"):
        bare.commit()
    bare.reopen()
    assert bare.pages() == [page(0), page(1)]


def test_a_failed_sync_is_logged_at_once(bare: Bare, store: PageStore, caplog: pytest.LogCaptureFixture) -> None:
    store._file.sync = Mock(side_effect=OSError(errno.EIO, "broken"))
    bare.write({0: page(5)}, 2)
    assert store.release()
    assert f"{store.path} cannot be synced or shrunk: [Errno 5] broken" in caplog.text


def test_a_store_syncs_although_no_thread_can_start(bare: Bare, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("threading.Thread.start", Mock(side_effect=RuntimeError("can't start new thread")))
    monkeypatch.setattr(page_store, "_SYNC_PAGES", 1)
    (before,) = bare.machine._store.durable
    bare.write({0: page(5)}, 2)
    assert min(bare.machine._store.durable) > before


def test_a_close_discards_a_part_of_an_instance(bare: Bare) -> None:
    bare.machine.write(1, bare.write_lock.base, pack([(0, page(0), ZEROS)]), 2, False)
    bare.reopen()
    assert (bare.write_lock.position, bare.pages()) == (1, [page(0), page(1)])


# -- the size of the file


def test_each_long_reader_costs_one_copy_and_outlasts_a_restart(bare: Bare) -> None:
    with contextlib.ExitStack() as stack:
        readers = []
        for seed in range(90):
            bare.write(dict.fromkeys(range(20), page(seed)), 20)
            if seed % 30 == 0:
                reader = stack.enter_context(contextlib.closing(PageReader(bare.path)))
                readers.append((reader, reader.look()[3], page(seed) * 20))
            if seed == 70:
                assert bare.path.stat().st_size < (4 * 21 + 60) * PAGE_BYTES
                bare.reopen()
        assert all(reader.read(root, 0, 20) == pages for reader, root, pages in readers)


def test_a_reader_pins_only_a_state_that_is_still_published(bare: Bare) -> None:
    class Slow(Watched):
        def read(self, offset: int, size: int) -> bytes:
            data = super().read(offset, size)
            while bare.instance < 50:
                bare.write({0: page(bare.instance)}, 1)
            return data

    with contextlib.closing(PageReader(bare.path, Slow)) as reader:
        assert reader.read(reader.look()[3], 0, 1) == page(49)


@pytest.mark.parametrize("busy", [False, True])
def test_the_file_shrinks_with_the_database(bare: Bare, store: PageStore, busy: bool) -> None:
    for first in range(0, 800, 200):
        bare.write({n: page(n) for n in range(first, first + 200)}, first + 200)
    with contextlib.closing(store.reader()):
        upload(bare, range(100, 300), 300)
        bare.machine.local_status()
        store.sync()
        bare.machine.local_status()
        bare.machine.local_status()
        assert not store.step()  # it would be in vain
    bare.write({299: page(1)}, 300)
    bare.write({}, 299)
    pages = bare.pages()
    for _ in range(3):
        bare.machine.local_status()
        while store.step():
            if busy:
                old, pages[7] = pages[7], page(bare.instance)
                bare.machine.write(1, bare.write_lock.base, pack([(7, old, pages[7])]), 299, True)
                store.step()
                assert bare.pages()[7] == old, "a move shows no page of an unfinished instance"
                bare.commit()
        if busy:
            bare.commit()
    assert bare.machine.local_status()[0]["store_bytes"] == bare.path.stat().st_size <= 1.3 * 299 * PAGE_BYTES
    bare.reopen()
    assert bare.pages() == pages


def test_only_a_few_idle_stores_shrink_at_a_time(bare: Bare, store: PageStore, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(20):
        bare.write({0: page(seed)}, 2)
    for most in (0, 16):
        monkeypatch.setattr(page_store, "_STORES_AT_ONCE", most)
        for _ in range(2):
            bare.machine.local_status()
        assert store.step() == bool(most)
    store.sync()
    assert store.size() <= 16 * PAGE_BYTES


def test_only_a_large_store_is_synced_early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_store, "_SYNC_PAGES_IF_LARGE", 5)
    bare = Bare(tmp_path)
    upload(bare, range(10), 10)
    store = bare.machine._store
    monkeypatch.setattr(store, "sync_soon", sync := Mock())
    bare.machine.local_status()
    sync.assert_not_called()
    monkeypatch.setattr(page_store, "_LARGE_STORE_PAGES", 10)
    bare.machine.local_status()
    sync.assert_called_once()
    bare.machine.close_files()
