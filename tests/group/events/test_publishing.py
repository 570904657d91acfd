"""The publisher of a group and the channels of a connection, step by step. The test plays the rest of the node."""

from concurrent.futures import Future
from functools import partial
from itertools import permutations
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import paxos
from emitting import MIB, Board
from paxos.errors import ConfigError, EventsLost, NodeClosed, NotAvailable
from paxos.group.events.cursors import cursor_text
from paxos.group.events.event_log import EventLog
from paxos.group.events.feed import Feed
from paxos.group.events.publisher import Publisher
from paxos.group.tasks.completion import complete, complete_with
from paxos.machine._checksums import Tally
from paxos.remote.rpc.events import Added, Request, Update, read_update
from paxos.remote.server import events as publishing
from paxos.remote.server.budgets import Budget, Share
from paxos.remote.server.events import Channels
from virtual_time import VirtualTime


class Group:
    """A group with a publisher and a log of events. It is also the engine, the applier and the reads of that publisher."""

    def __init__(self, *, here: bool = True) -> None:
        self.time, self.context = VirtualTime(), paxos.Context()
        self.log = EventLog(self.context, Tally(True))
        self.applied, self.heard, self.writes, self.pending, self.closed = -1, 0, 0, 0, False
        self.state = SimpleNamespace(name="g", serves=True, refusal=lambda *_: None, explain=lambda error: error)
        self.system = SimpleNamespace(events=self.log, agreed=SimpleNamespace(epoch=0), skipped=[])
        self.machines, self.leadership = SimpleNamespace(system=self.system), SimpleNamespace(now=1)
        self.node = SimpleNamespace(bootstrapped=lambda: True, cluster_token=lambda: "cluster")
        self.by_id = {id_: SimpleNamespace(commands_of=owner) for id_, owner in {1: Board, 2: Board, 3: None}.items()}
        self.reads: list[tuple[Any, ...]] = []
        self.marked, self.paused = None, False
        self.failed_calls = SimpleNamespace(doubt=None)
        choice = SimpleNamespace(of_subscriber=lambda machine, _: machine)
        self.publisher = Publisher(self, self, self, self.leadership, choice, self.time)
        self.channels = Channels(
            self.time,
            here,
            Budget("subscriptions", 64),
            SimpleNamespace(add_estimated_work=lambda seconds: None, share=Share()),
            lambda: None,
        )

    def now(self) -> int:
        return self.time.now

    def submitted(self) -> int:
        return self.writes

    def backlog(self) -> tuple[int, int, int]:
        return self.heard, self.pending, 0

    def index(self) -> int:
        return self.applied + 1

    def submit(self, *read: object) -> None:
        self.reads.append(read)

    # -- for the test

    def confirm(self, error: Exception | None = None) -> None:
        """Ends the reads with which feeds begin."""
        while self.reads:
            (complete_with if error else complete)(self.reads.pop(0)[0], error)
        self.time.deliver()

    def emit(self, *topics: bytes, machine: int = 1, size: int = 1, deliver: bool = True) -> None:
        self.context.instance = self.applied = self.applied + 1
        for topic in topics:
            self.log.add(machine, topic, bytes(size))
        if deliver:
            self.time.deliver()

    def cursor(self, number: int | None) -> str | None:
        return None if number is None else cursor_text(self.publisher.origin(), number)

    def feed(
        self, prefix: bytes = b"", machine: int | None = None, after: int | None = None, timeout: float = 9
    ) -> Feed:
        return self.attach(Feed(prefix, machine, self.cursor(after), timeout))

    def attach(self, feed: Feed) -> Feed:
        feed.attach(lambda done, _: self.publisher.attach(feed, done, feed.timeout, self.publisher.arrival()))
        return feed

    def stop(self) -> None:
        self.state.serves, self.state.refusal = False, lambda *_: NodeClosed("stopped")

    def call(
        self, *ids: int, channel: int = 0, first: bool = False, removed: tuple[int, ...] = (), **more: Any
    ) -> Future[bytes]:
        """The prefix of each new feed is its id, unless the test gives one."""
        added = [Added(id_, more.get("prefix", b"%d" % id_), self.cursor(more.get("after")), None, ()) for id_ in ids]
        self.channels.call(self, reply := Future(), msgspec.msgpack.encode(Request(channel, first, added, [*removed])))
        return reply

    def open(self, *ids: int, channel: int = 0, **more: Any) -> None:
        assert [*news(self.call(*ids, channel=channel, first=True, **more)).classes] == [1, 2]
        self.confirm()
        assert len(news(self.call(channel=channel)).feeds) == len(ids)


def news(reply: Future[bytes]) -> Update:
    return read_update(reply.result(0))


def numbers(feed: Feed) -> list[int]:
    return [entry[0] for entry in feed.take_all()]


@pytest.fixture
def group() -> Group:
    return Group()


# -- the publisher


def test_a_state_on_disk_is_patient_only_without_subscribers(group: Group) -> None:
    told: list[bool] = []
    group.marked, group.deliver_to_disk = Mock(), told.append
    group.feed(), group.feed()
    group.confirm()
    assert told == [False]
    group.stop()
    group.publisher.end()
    assert told == [False, True]


@pytest.mark.parametrize("longer", [0, 9])
def test_feeds_that_share_a_prefix_a_length_or_a_machine_leave_in_each_order(longer: int) -> None:
    wanted = {(b"a", None): [1, 2, 4], (b"a", 2): [4], (b"b", None): [3], (b"ab", 1): [2]}
    for order in permutations(wanted):
        group = Group()
        feeds = {wish: group.feed(*wish) for wish in wanted}
        for length in range(longer):
            group.feed(b"xxx" + bytes(length))
        group.confirm()
        for leaving in order:
            before, woken = group.log.end, [Future() for _ in feeds]
            for feed, waiter in zip(feeds.values(), woken, strict=True):
                feed.waiters.append(waiter)
            group.emit(b"a", b"ab", b"b", deliver=False)
            group.emit(b"a", machine=2, deliver=False)
            late = {wish: group.feed(*wish, after=before) for wish in feeds}
            group.confirm()
            for wish, feed in feeds.items():
                assert numbers(feed) == numbers(late[wish]) == [before + each for each in wanted[wish]]
                assert feed.reached() == group.log.end
                late[wish].close()
            assert all(waiter.done() for waiter in woken)
            feeds.pop(leaving).close()
            group.publisher.check()
        assert len(group.publisher._lengths) == len(group.publisher._by_prefix) == longer
        group.emit(b"a", deliver=False)
        assert len(group.time.due) == bool(longer)


def test_an_event_wakes_only_its_feeds_and_tries_no_longer_prefixes(group: Group) -> None:
    other, closed, _ = group.feed(machine=2), group.feed(), [group.feed(bytes(length)) for length in range(2, 20)]
    assert [read[1:] for read in group.reads[:2]] == [((), False, id_, "linearizable", None, 9) for id_ in (2, 1)]
    group.confirm()
    other.waiters.append(Future())
    closed.close()
    group.emit(b"abc")
    assert (len(other.waiters), closed.attached) == (1, False)
    assert [*group.publisher._useful_lengths([*group.log.after(0)])] == [0, 2, 3]


@pytest.mark.parametrize(
    ("heard", "pending", "later", "got"),
    [(0, 0, 0, []), (0, 0, 1, [2, 3]), (0, 1, 0, [2, 3]), (2, 1, 0, [3]), (9, 1, 0, [])],
)
def test_only_a_write_of_this_node_moves_the_start_back(
    group: Group, heard: int, pending: int, later: int, got: list[int]
) -> None:
    group.emit(b"a")
    group.heard, group.writes, group.pending = heard, 5, pending
    feed = group.feed()
    group.writes += later
    group.emit(b"a")
    group.emit(b"a")
    group.confirm()
    assert (feed.started, numbers(feed)) == (True, got)


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("less", [0, 1])
def test_a_feed_holds_a_mebibyte_and_goes_on_after_a_failed_start(group: Group, live: bool, less: int) -> None:
    feed = group.feed(after=0)
    if live:
        group.confirm()
    for size in (MIB // 2, MIB // 2 - less, 300, 300):
        group.emit(b"topic", size=size - 205)
    group.confirm()
    assert (feed.attached, feed.error, feed.full) == (False, None, True)
    assert [entry[0] for entry in iter(feed.take, None)] == [1, 2, 3][: 2 + less]
    assert feed._put == feed._taken
    for error in (NotAvailable("late"), None):
        group.attach(feed)
        group.confirm(error)
    assert numbers(feed) == [3, 4][less:]


def test_only_feeds_with_a_long_search_wait_for_a_slice(group: Group) -> None:
    group.log.set_limit(400 * 202)
    group.emit(*[b"a"] * 500)
    for ends in (False, True):
        late = [group.feed(after=100) for _ in range(90)] + [group.feed(after=399)]
        prompt = [group.feed(after=after) for after in (None, 400, 500, 99, 501)]
        group.confirm()
        assert [feed.started or type(feed.error) for feed in prompt] == [True, True, True, EventsLost, EventsLost]
        assert sum(feed.started for feed in late) == 40
        late.pop(40).close()
        group.time.advance(0.001)
        assert sum(feed.started for feed in late) == 80
        if ends:
            group.stop()
            group.publisher.end()
            assert {type(feed.error) for feed in [*late, group.feed()]} == {NodeClosed}
        group.time.advance(0.002)
        assert (sum(feed.started for feed in late), group.time.due) == (80 if ends else 90, [])


@pytest.mark.parametrize(
    ("leader", "behind", "applies", "stalls"),
    [(1, 0, 0, False), (None, 0, 0, True), (1, 1, 0, True), (None, 9, 1, False)],
)
def test_each_feed_bears_a_stalled_node_for_its_own_time(
    group: Group, leader: int | None, behind: int, applies: int, stalls: bool
) -> None:
    def second(leader: int | None, behind: int) -> int:
        group.applied += applies
        group.leadership.now, group.heard = leader, group.applied + 1 + behind
        group.time.advance(1)
        group.publisher.check()
        return sum(feed.attached for feed in feeds)

    for _ in range(2):
        feeds = [group.feed(timeout=timeout) for timeout in (0.5, 2)]
        group.confirm()
        assert second(leader, behind) == 2
        group.emit()
        left = [second(1, 0), *[second(leader, behind) for _ in range(2)]]
        group.feed(timeout=0.5)  # a new feed does not begin the count again
        group.confirm()
        left += [second(leader, behind) for _ in range(2)]
        assert left == ([2, 2, 1, 1, 0] if stalls else [2] * 5)
    assert feeds[0].checks() == (None if stalls else 12)


@pytest.mark.parametrize("change", ["checkpoint", "epoch", "skip", "bootstrapped", "failure"])
def test_no_feed_gets_the_events_of_another_history(group: Group, change: str) -> None:
    feeds = [group.feed(), group.feed(b"quiet")]
    group.confirm()
    group.emit(b"a", deliver=False)
    {
        "checkpoint": group.log.withdraw_unpublished,
        "epoch": partial(setattr, group.system.agreed, "epoch", 1),
        "skip": partial(group.system.skipped.append, 1),
        "bootstrapped": partial(
            vars(group.node).update, bootstrapped=lambda: False, cluster_token=Mock(side_effect=AssertionError)
        ),
        "failure": group.stop,
    }[change]()
    group.time.deliver()
    assert [(feed.attached, feed.reached()) for feed in feeds] == [(change == "failure", 0)] * 2
    group.attach(feeds[0])
    group.confirm()
    assert (numbers(feeds[0]) or type(feeds[0].error)) == {"checkpoint": [1], "failure": NodeClosed}.get(
        change, EventsLost
    )


@pytest.mark.parametrize(("serves", "text"), [(True, "No event was lost"), (False, "its own words")])
def test_a_late_start_gets_the_advice_for_a_subscriber(group: Group, serves: bool, text: str) -> None:
    feed, group.state.serves = group.feed(), serves
    group.confirm(NotAvailable("its own words"))
    assert text in str(feed.error)


# -- channels


def test_a_call_waits_for_news_and_carries_each_event_once(group: Group) -> None:
    group.open(1, 12, 3)
    for number in (2, 4):
        replaced, reply = group.call(), group.call()
        assert (news(replaced).feeds, reply.done()) == ([], False)
        planned = group.time.count
        group.emit(b"1", b"12")
        got = news(reply)
        assert (len(got.entries), got.number, group.time.count - planned) == (2, number, 2)
        assert [(each.id, each.events, each.before) for each in got.feeds] == [
            (1, [0, 1], number - 2),
            (12, [1], number - 1),
        ]
    group.emit(b"1")
    reply = group.call(removed=(1, 99))
    group.emit(b"1")
    assert (reply.done(), group.channels.budget.used, group.channels.queued_bytes, len(group.publisher.feeds)) == (
        False,
        2,
        0,
        2,
    )
    assert (news(group.call(removed=(12, 3))).feeds, group.channels.by_id) == ([], {})


@pytest.mark.parametrize("less", [0, 1])
def test_a_full_answer_does_not_move_the_cursors_of_the_feeds_that_it_leaves_out(group: Group, less: int) -> None:
    group.open(*range(6))
    for id_ in range(6):
        group.emit(b"%d" % id_, size=MIB - 9 - (less and not id_))
    first = news(group.call())
    assert ([each.id for each in first.feeds], first.number) == ([*range(4 + less)], 0)
    group.emit(b"0")
    rest = news(group.call())
    assert ([each.id for each in rest.feeds], rest.number) == ([*range(4 + less, 6), 0], 7)


@pytest.mark.parametrize(("count", "each_time"), [(1, 1), (3, 1), (40, 2)])
def test_idle_channels_take_turns_to_answer_unless_their_cursors_are_old(
    group: Group, count: int, each_time: int
) -> None:
    def tick() -> list[int]:
        group.time.advance(2.9)
        assert not any(reply.done() for reply in replies.values())
        group.time.advance(0.1)
        answered = [channel for channel, reply in replies.items() if reply.done()]
        replies.update({channel: group.call(channel=channel) for channel in answered})
        return answered

    for channel in range(count + 1):  # the last one has no call
        group.open(1, channel=channel)
    replies = {channel: group.call(channel=channel) for channel in range(count)}
    group.emit(b"another topic")
    assert tick() == [*range(count)]
    assert sorted(channel for _ in range(count // each_time) for channel in tick()) == [*range(count)]
    group.time.advance(300)
    assert (all(reply.done() for reply in replies.values()), group.time.due) == (True, [])


def test_a_bad_cursor_ends_only_its_feed(group: Group) -> None:
    group.open(1)
    reply = group.call(2, after=9)
    assert group.reads[0][-1] == 2  # seconds
    group.confirm()
    (refused,) = news(reply).feeds
    assert (refused.origin, refused.follows, refused.error[:11], group.channels.budget.used) == (
        "",
        False,
        "EventsLost ",
        1,
    )


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("fault", ["no leader", "closed group", "closed connection", "same id", "long prefix"])
def test_any_other_fault_ends_the_channel_and_leaves_nothing(group: Group, fault: str, waits: bool) -> None:
    group.open(1, 2, prefix=bytes(8192))
    reply, error = group.call() if waits else None, NotAvailable
    if fault == "no leader":
        group.leadership.now = None
        for _ in range(2):
            group.publisher.check()
            group.time.advance(1)
    elif fault == "closed group":
        group.closed, error = True, NodeClosed
        group.stop()
        group.publisher.end()
        with pytest.raises(NodeClosed):
            group.call()
        group.state.refusal = lambda *_: None  # the next call was on its way
    elif fault == "closed connection":
        group.channels.close()
        assert type(group.call(1, first=True).exception(0)) is NotAvailable
    else:
        reply, error = group.call(1) if fault == "same id" else group.call(3, prefix=bytes(8193)), ConfigError
    raised = (reply or group.call(3)).exception(0)
    assert (type(raised), "has no leader" in str(raised)) == (error, fault == "no leader")
    group.time.deliver()
    group.publisher.check()
    assert (group.channels.by_id, group.channels.budget.used, group.publisher.feeds, group.reads) == ({}, 0, {}, [])


def test_the_id_of_a_channel_stands_for_one_beginning_in_one_group(group: Group) -> None:
    group.open(1, 2)
    waiting, other = group.call(), Group()
    other.channels = group.channels
    assert (type(other.call().exception(0)), waiting.done()) == (NotAvailable, False)
    group.open(1)
    assert (type(waiting.exception(0)), group.channels.budget.used) == (NotAvailable, 1)


def test_a_server_on_another_thread_leaves_its_channels_to_the_applying_thread() -> None:
    group = Group(here=False)
    assert not group.call(1, first=True).done()
    group.time.deliver()
    assert group.channels.budget.used == 1
    group.confirm()


def test_the_limits_of_a_connection_are_exact(group: Group) -> None:
    for size, text in ((16_384_000, "not valid"), (16_384_001, "the limit is")):
        with pytest.raises(ConfigError, match=text):
            group.channels.call(group, Future(), b"x" * size)
    group.channels.budget.add(group.channels.account.share, 47)
    group.channels.memory_bytes = group.channels.queued_bytes = publishing.MOST_HELD_BYTES - 1
    group.open(1, 2, 3)
    assert (group.channels.budget.used, len(group.publisher.feeds)) == (49, 2)
    group.emit(b"1", b"2")
    assert [(each.events, each.follows) for each in news(group.call()).feeds] == [([0], True), ([], False)]
