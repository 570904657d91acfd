"""The log of events and a feed, each against a list."""

import io
import struct
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

import paxos
from emitting import MIB, Board, Said
from paxos.group.events import event_log
from paxos.group.events.cursors import cursor_text, origin_of, parse_cursor
from paxos.group.events.event_log import EventLog
from paxos.group.events.feed import FEED_BYTES, Entry, Feed, size_of
from paxos.machine._checksums import Tally
from paxos.machine.statemachine import read_exactly
from paxos.machine.topics import Unfit
from paxos.typed.declarations import rules_of
from paxos.typed.events import encoded

pytestmark = pytest.mark.slow

ORIGIN = origin_of("g", 1)


def saved(log: EventLog) -> bytes:
    stream = io.BytesIO()
    with patch.object(event_log, "_PIECE_BYTES", 500):
        log.snapshot(stream.write)
    return stream.getvalue()


def load(log: EventLog, data: bytes) -> None:
    stream = io.BytesIO(data)
    log.restore(lambda size: read_exactly(stream, size, "the events"))
    assert not stream.read()


class LogModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.context = paxos.Context()
        self.log = EventLog(self.context, Tally(True))
        self.all: list[Entry] = []
        self.kept: list[Entry] = []
        self.news: list[Entry] | None = []
        self.listens = self.told = False
        self.set_limit(1000)

    def trim(self) -> None:
        while size_of(self.kept) > self.limit:
            del self.kept[0]

    @rule(limit=st.integers(200, 2000))
    def set_limit(self, limit: int) -> None:
        self.log.set_limit(limit)
        self.limit = limit
        self.trim()

    @rule(sizes=st.lists(st.integers(0, 300), max_size=6))
    def apply_an_instance(self, sizes: list[int]) -> None:
        self.context.instance += 1
        for size in sizes:
            entry = len(self.all) + 1, self.context.instance, size % 3, b"t" * (size % 5), bytes(size)
            self.log.add(*entry[2:])
            for each in (self.all, self.kept, self.news if self.listens and self.news is not None else []):
                each.append(entry)
            self.trim()

    @rule(listens=st.booleans())
    def listen(self, listens: bool) -> None:
        self.log.listen((lambda: setattr(self, "told", True)) if listens else None)
        self.listens, self.news, self.told = listens, [], False

    @precondition(lambda self: self.listens)
    @rule()
    def take_unpublished(self) -> None:
        assert (self.told, self.log.take_unpublished()) == (self.news != [], self.news)
        self.news, self.told = [], False

    @rule()
    def restore(self) -> None:
        data, other = saved(self.log), EventLog(self.context, Tally(True))
        load(other, data)
        assert saved(other) == data
        load(self.log, data)
        self.news = None

    @invariant()
    def has_the_newest_events(self) -> None:
        log, begin = self.log, len(self.all) - len(self.kept)
        assert (log.begin, log.end, log.size) == (begin, len(self.all), size_of(self.kept))
        assert len(log._entries) <= 2 * len(self.kept)
        for number in range(begin, log.end + 1):
            assert [*log.after(number)] == self.all[number:]
        for instance in range(self.context.instance + 2):
            before = sum(entry[1] < instance for entry in self.all)
            assert log.end_before(instance) == (before if before >= begin else None)


class FeedModel(RuleBasedStateMachine):
    """The source keeps all events. The feed wants those that have a value."""

    def __init__(self) -> None:
        super().__init__()
        self.feed = Feed(b"", None, cursor_text(ORIGIN, 0), 1.0)
        self.source = SimpleNamespace(number=0)
        self.wanted: list[Entry] = []
        self.taken = 0

    @rule(size=st.sampled_from([0, 0, 1, FEED_BYTES // 2]))
    def emit(self, size: int) -> None:
        entry = self.source.number + 1, 0, 0, b"", bytes(size)
        if size:
            self.wanted.append(entry)
            if self.feed._source is not None and self.feed.full:
                self.feed.detach()
            elif self.feed._source is not None:
                self.feed.put([entry], size_of([entry]), entry[0])
        self.source.number += 1

    @precondition(lambda self: not self.feed.attached and not self.feed.entries)
    @rule()
    def attach(self) -> None:
        self.feed.attach(lambda done, feed: done.set_result(None))
        entries = [entry for entry in self.wanted if entry[0] > self.feed.reached()]
        self.feed.put(entries, size_of(entries), self.source.number)
        self.feed.follow(self.source)

    @rule()
    def fail(self) -> None:
        self.feed.detach(error := paxos.NotAvailable("cut off"))
        assert [self.feed.take_error(), self.feed.take_error()] == [error, None]

    @rule()
    def take(self) -> None:
        if (entry := self.feed.take()) is not None:
            assert entry is self.wanted[self.taken]
            self.taken += 1

    @invariant()
    def the_cursor_is_before_the_next_event(self) -> None:
        _, number = parse_cursor(self.feed.cursor())
        assert sum(entry[0] <= number for entry in self.wanted) == self.taken
        assert self.feed.full == (size_of([*self.feed.entries]) >= FEED_BYTES)
        if self.feed._source is not None and not self.feed.entries:
            assert number == self.source.number


TestLog, TestFeed = LogModel.TestCase, FeedModel.TestCase
TestLog.settings = TestFeed.settings = settings(max_examples=30, stateful_step_count=30)


def test_the_log_is_like_a_list_after_any_four_steps() -> None:
    """Random steps seldom bring a drop, a restore and another drop in a row. Three events fill the small limit exactly."""
    steps = [
        lambda model: model.apply_an_instance([0]),
        lambda model: model.apply_an_instance([201, 0, 0, 0]),
        lambda model: model.set_limit(1600 - model.limit),
        LogModel.restore,
    ]
    for chosen in product(steps, repeat=4):
        (model := LogModel()).listen(True)
        for step in chosen:
            step(model)
            model.has_the_newest_events()
            assert sum(len(entry[4]) for entry in model.log._entries) == sum(len(entry[4]) for entry in model.kept)
            model.take_unpublished()


def test_a_full_log_of_the_largest_events_fits_a_checkpoint() -> None:
    def event(topic: int, size: int) -> tuple[bytes, bytes]:
        return encoded(rules_of(Board), "t" * topic, Said(0, "x" * size))

    size = MIB // 4 - (len(event(0, 200_000)[1]) - 200_000)
    for sizes in ((8193, size), (8192, size + 1)):
        with pytest.raises(Unfit, match="the limit is"):
            event(*sizes)
    log, other, pieces = EventLog(paxos.Context(), Tally(True)), EventLog(paxos.Context(), Tally(True)), []
    assert saved(log) == struct.pack("<QQqQ", 4 * MIB, 0, -1, 0)
    log.listen(listener := Mock())
    for _ in range(16):
        log.add(0, *event(8192, size))
    log.snapshot(pieces.append)
    assert ([4 * len(piece) // MIB for piece in pieces], listener.call_count) == ([0, 4, 4, 4, 3], 1)
    load(other, b"".join(pieces))
    assert [*other.after(1)] == [*log.after(1)]
    for length in (2 * MIB, 2 * MIB + 1):
        with pytest.raises(ValueError, match="the events") as caught:
            load(other, pieces[0] + struct.pack("<I", length))
        assert ("the limit is" in str(caught.value)) == (length > 2 * MIB)


def test_a_source_may_go_on_while_the_subscriber_reads_its_cursor() -> None:
    class Leaving:
        @property
        def number(self) -> int:
            feed._source = None
            return 9

    feed = Feed(b"", None, cursor_text(ORIGIN, 0), 1.0)
    feed.follow(Leaving())
    assert feed.cursor() == cursor_text(ORIGIN, 0)


def test_the_last_subscriber_may_leave_while_another_thread_adds_an_event() -> None:
    class Interrupted(list[Entry]):
        def append(self, entry: Entry) -> None:
            log.listen(None)
            log._unpublished = self
            super().append(entry)

    log = EventLog(paxos.Context(), Tally(True))
    log.listen(lambda: None)
    log._unpublished = Interrupted()
    log.add(0, b"topic", b"value")
    assert log.end == 1


def test_corrupt_events_in_a_checkpoint_are_refused() -> None:
    log = EventLog(paxos.Context(), Tally(True))
    for _ in range(2):
        log.add(0, b"topic", b"value")
    data = saved(log)
    corrupt = [data[:size] for size in range(len(data))]
    corrupt += [
        data[:at] + struct.pack("<I", value) + data[at + 4 :] for at in (8, 24, 32, 36) for value in (1, 1 << 31)
    ]
    for each in corrupt:
        with pytest.raises(ValueError):  # noqa: PT011
            load(log, each)
    assert saved(log) == data


@given(st.integers(0, 10**18 - 1), st.data())
def test_a_cursor_with_a_changed_character_is_refused(number: int, data: st.DataObject) -> None:
    cursor = cursor_text(ORIGIN, number)
    assert (parse_cursor(cursor), len(cursor) <= 45) == ((ORIGIN, number), True)
    at = data.draw(st.integers(0, len(cursor) - 1))
    other = data.draw(st.sampled_from(["", *sorted(set("0189af-A ") - {cursor[at]})]))
    with pytest.raises(paxos.ConfigError, match="cursor"):
        parse_cursor(cursor[:at] + other + cursor[at + 1 :])
