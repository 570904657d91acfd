"""How a subscriber waits. The test plays its source and its clock."""

import math
from collections.abc import Callable, Generator
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from emitting import Board, Said
from paxos.api.events import Subscription, SyncSubscription
from paxos.api.waiting import finish
from paxos.group.events.cursors import cursor_text, origin_of
from paxos.group.events.feed import Feed
from paxos.typed.declarations import rules_of
from paxos.typed.events import encoded

ORIGIN = origin_of("g", 1)


class Wait(Future[None]):
    def __init__(self, source: Source, seconds: float) -> None:
        super().__init__()
        self.source, self.seconds = source, seconds

    def __await__(self) -> Generator[Any]:
        self.source.meanwhile()
        if not self.done():
            assert self.seconds < math.inf, "it waits for ever"
            self.source.time += self.seconds
        yield from ()


class Source:
    """Is the group and the waiter of one subscription."""

    def __init__(self, *, in_process: bool = True) -> None:
        self.in_process, self.time = in_process, 100.0
        self.number = self.checks = self.attempts = 0
        self.waits: list[Wait] = []
        self.meanwhile: Callable[[], object] = lambda: None
        self.check = Mock()

    def now(self) -> float:
        return self.time

    def expect_within(self, seconds: float) -> Wait:
        assert seconds >= 0
        assert len(self.waits) < 100, "it spins"
        self.waits.append(Wait(self, seconds))
        return self.waits[-1]

    def subscribe(self, done: Future[None], feed: Feed) -> None:
        self.feed, self.request, self.attempts = feed, done, self.attempts + 1

    def events(self, cls: type = SyncSubscription, timeout: float = 4, machine: Any = None, prefix: str = "") -> Any:
        return cls(self, self, prefix, None, timeout, machine)

    def start(self) -> None:
        self.feed.start(ORIGIN, self.number, {3: Board}.__getitem__)
        self.feed.follow(self)
        self.feed.wake()

    def emit(self) -> None:
        self.number += 1
        self.feed.put([(self.number, 9, 3, *encoded(rules_of(Board), "a", Said(self.number)))], 1, self.number)
        self.feed.wake()


@pytest.mark.parametrize("cls", [Subscription, SyncSubscription])
def test_get_waits_for_its_time_and_leaves_no_waiter(cls: type) -> None:
    source = Source(in_process=cls is Subscription)
    events = source.events(cls)
    for timeout, now in ((-1, 100), (0, 100), (0.5, 100.5), (60, 160.5)):
        assert (finish(Subscription.get(events, timeout)), source.time) == (None, now)
    assert ([wait.cancelled() for wait in source.waits], source.feed.waiters, source.attempts) == ([True] * 3, [], 1)
    source.meanwhile = Mock(side_effect=lambda: source.feed.started or source.start())
    assert (finish(Subscription.get(events, 0.5)), source.time) == (None, 161)
    source.meanwhile = source.emit
    assert [finish(Subscription.get(events, timeout)).value.number for timeout in (0, None)] == [1, 2]


@pytest.mark.parametrize("change", ["event", "close", "start"])
def test_a_change_just_before_the_wait_is_not_missed(change: str) -> None:
    source = Source(in_process=False)
    events, expect = source.events(), source.expect_within
    step = {"event": lambda: (source.start(), source.emit()), "close": events.close, "start": source.start}[change]
    source.expect_within = lambda seconds: (step(), expect(seconds))[1]
    assert bool(finish(events._started()) if change == "start" else events.get()) == (change != "close")


@pytest.mark.parametrize(("timeout", "borne"), [(0.1, 3), (4, 5)])
def test_a_thread_bears_a_blocked_node_for_its_timeout_each_time(timeout: float, borne: float) -> None:
    source = Source()
    events = source.events(timeout=timeout)
    source.start()
    source.meanwhile = lambda: setattr(source, "checks", min(source.time, 110))
    assert events.get(11) is None
    source.meanwhile, source.checks = lambda: None, 0
    for end in (111 + borne, 111 + 2 * borne):
        with pytest.raises(paxos.NotAvailable, match="blocked"):
            events.get()
        assert source.time == end
    for _ in range(2):  # the time without a source does not count
        source.feed.detach()
        source.time += 60
        assert events.get(1) is None


def test_a_start_ends_with_its_source_its_close_or_a_blocked_node() -> None:
    source = Source()
    with pytest.raises(paxos.NotAvailable, match="blocked"):
        finish((events := source.events(Subscription, 0.25)).__aenter__())
    assert (source.time, source.feed.closed, source.request.done(), events.cursor) == (100.75, True, True, None)
    assert finish(events.__aenter__()) is events
    source.meanwhile = lambda: (setattr(source, "time", 200), source.request.set_exception(paxos.EventsLost("late")))
    with pytest.raises(paxos.EventsLost):
        finish(source.events()._started())
    source.in_process, source.meanwhile = False, source.start
    finish(source.events()._started())
    assert source.waits[-1].seconds == math.inf


@pytest.mark.parametrize("before", [False, True])
@pytest.mark.parametrize("change", ["event", "error", "close"])
def test_when_ready_calls_once(change: str, before: bool, caplog: pytest.LogCaptureFixture) -> None:
    source, call = Source(), Mock(side_effect=ValueError)
    events = source.events()
    source.start()
    step = {"event": source.emit, "error": source.feed.detach, "close": events.close}[change]
    if before:
        step()
    events.when_ready(call)
    assert call.call_count == before
    step()
    step()
    assert call.call_count == len(caplog.messages) == 1


@pytest.mark.parametrize("end", ["close", "aclose", "__aexit__", "__exit__"])
def test_a_closed_subscription_keeps_its_cursor(end: str) -> None:
    source = Source()
    events = source.events(SyncSubscription if end == "__exit__" else Subscription)
    source.start()
    for source.number in (5, 9):
        if ending := getattr(events, end)(*[None] * 3 * ("exit" in end)):
            finish(ending)
        assert (events.cursor, source.feed.closed) == (cursor_text(ORIGIN, 5), True)


@pytest.mark.parametrize(("machine", "shown"), [(Board, "Said(number=1, text='')"), (3, "<unknown>")])
def test_a_given_class_decodes_the_events_once(machine: object, shown: str) -> None:
    source = Source()
    events = source.events(machine=machine)
    source.start()
    source.feed.class_of = Mock(side_effect=TypeError)
    source.emit()
    event = next(events)
    assert repr(event) == f"Event(topic='a', value={shown}, cursor={cursor_text(ORIGIN, 1)!r})"
    assert machine == 3 or event.value is event.value


def test_a_subscription_checks_its_arguments_its_thread_and_its_process(monkeypatch: pytest.MonkeyPatch) -> None:
    source = Source()
    for wrong in ({"prefix": "ä" * 4096 + "a"}, {"timeout": 0}, {"machine": Said}, {"machine": "3"}):
        with pytest.raises((paxos.ConfigError, TypeError), match=next(iter(wrong))):
            source.events(**wrong)
    events = source.events(prefix="ä" * 4096, timeout=1e-9)
    assert source.check.call_count == source.attempts == 1
    monkeypatch.setattr(events, "_process", Mock(forked=True))
    with pytest.raises(paxos.NodeClosed, match="parent process"):
        events.get(0)
