"""The client's side of a channel of events. The test plays the node, in virtual time."""

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import paxos
from emitting import Board
from paxos.errors import NodeClosed, NotAvailable
from paxos.group.events.cursors import cursor_text, origin_of
from paxos.group.events.feed import FEED_BYTES, Feed
from paxos.remote.client import events as subscribing
from paxos.remote.client.handles import TargetGroup
from paxos.remote.rpc.events import Added, FeedUpdate, Request, Update, read_request
from scripted_nodes import RESTORED, Net, Sent

ORIGIN = origin_of("g", 1)


def subscribe(
    net: Net, target: TargetGroup | None = None, prefix: bytes = b"", machine: Any = None, timeout: float = 9
) -> Feed:
    (feed := Feed(prefix, machine, None, timeout)).attach(net.group(target).subscribe)
    return feed


def asked(sent: Sent) -> Request:
    return read_request(sent.args[0])


def changes(sent: Sent) -> tuple[bool, list[int], list[int]]:
    request = asked(sent)
    return request.first, [each.id for each in request.added], request.removed


def news(*ids: int, number: int = 5, value: bytes = b"", **more: Any) -> bytes:
    """These feeds follow, and have reached ``number``."""
    feeds = [FeedUpdate(id_, [0] if value else [], ORIGIN, number - bool(value), number, True, None) for id_ in ids]
    return msgspec.msgpack.encode(Update([(number, 0, 0, b"", value)], feeds, number, **more))


def test_feeds_share_calls_but_only_within_one_group(net: Net) -> None:
    net.connect()
    targets = [
        TargetGroup("g"),
        TargetGroup("g", moves=1),
        TargetGroup("h"),
        TargetGroup("g", 1),
        TargetGroup("g", 2),
        TargetGroup("g", 1, 1),
    ]
    feeds = [subscribe(net, target) for target in targets]
    sent = net.requests()
    assert [len(asked(each).added) for each in sent] == [2, 1, 1, 1]
    assert (len({asked(each).channel for each in sent}), type(feeds[-1].error)) == (4, paxos.UnknownGroup)


def test_more_feeds_than_a_call_takes_all_begin_again_after_a_fault(net: Net) -> None:
    net.connect()
    for _ in range(1001):
        subscribe(net)
    for pause in (0, 0.1):
        first = net.request(pause)
        assert (changes(first), first.timeout) == ((True, [*range(1000)], []), 1)
        first.answer(news())
        second = net.request()
        assert changes(second) == (False, [1000], [])
        second.socket.abort()


@pytest.mark.parametrize("fault", [NotAvailable("no"), NodeClosed("no"), paxos.Overloaded("no"), b"garbage"], ids=repr)
def test_after_a_fault_each_feed_asks_for_all_that_it_had(net: Net, fault: object) -> None:
    net.connect()
    feeds = [subscribe(net, prefix=b"a", machine=Board)]
    first = net.request()
    feeds.append(subscribe(net, prefix=b"b", machine=3))
    assert net.requests() == []  # only the answer tells which connection the channel has
    first.answer(news(0))
    for answer in (news(1, number=7), news(number=8), news(number=0)):
        net.request().answer(answer)
    for _ in range(2):
        feeds.append(subscribe(net))
        net.advance()
    failing, late, late_error = net.requests()
    failing.answer(fault)
    late.answer(news(0, number=9, value=b"too late"))
    late_error.answer(paxos.AccessDenied("too late"))
    sent, after = net.request(0.1), cursor_text(ORIGIN, 8)
    new = [Added(id_, b"", None, None, ()) for id_ in (2, 3)]
    assert asked(sent).added == [Added(0, b"a", after, None, ("Board",)), Added(1, b"b", after, 3, ()), *new]
    sent.answer(news(0, number=20))
    assert [feed.reached() for feed in feeds] == [20, 8, 0, 0]


def test_each_feed_bears_a_fault_for_its_own_time(net: Net) -> None:
    def refuse(times: int) -> list[bool]:
        for _ in range(times):
            net.request().answer(NotAvailable("no leader"))
            net.advance(0.25)
        return [feed.attached for feed in feeds]

    net.connect()
    feeds = [subscribe(net, timeout=timeout) for timeout in (0.5, 0.9)]
    assert [refuse(2), refuse(1)] == [[True, True], [False, True]]
    assert "for 0.5 s" in str(feeds[0].error)
    sent = net.request()
    assert changes(sent) == (True, [1], [])
    sent.answer(news(1))
    net.advance(3)
    assert [refuse(4), refuse(1), net.requests(), net.link.channels] == [[False, True], [False, False], [], {}]


def test_the_node_hears_once_of_each_feed_that_it_must_remove(net: Net) -> None:
    net.connect()
    _, closed, refused, quiet, last = feeds = [subscribe(net) for _ in range(5)]
    net.request().answer(news(0, value=bytes(FEED_BYTES)))
    closed.close()
    quiet.close()
    refusal = msgspec.msgpack.encode(Update(feeds=[FeedUpdate(2, [], "", 0, 0, False, "EventsLost late")]))
    sent = net.request()
    for seconds, answer, removed in ((0, news(0, 1), [0, 1]), (0, news(0), []), (0.9, refusal, []), (0.2, news(), [3])):
        net.advance(seconds)
        sent.answer(answer)
        sent = net.request()
        assert changes(sent) == (False, [], removed)
    assert (type(refused.error), refused.started, sum(feed.attached for feed in feeds)) == (paxos.EventsLost, False, 1)
    last.close()
    for removed in ([], [4]):
        net.advance(0.6)
        sent.answer(news())
        sent = net.request()
        assert changes(sent) == (False, [], removed)
    assert not net.link.channels
    subscribe(net)
    sent.answer(news())
    assert changes(net.request()) == (True, [0], [])


@pytest.mark.parametrize("fault", ["drop", "restore", "denial"])
def test_only_a_new_handle_goes_on_to_the_next_group_with_its_name(net: Net, fault: str) -> None:
    net.connect()
    old = subscribe(net, TargetGroup("g"))
    net.request().answer(news(0), 7)
    sent, new = net.request(), subscribe(net, TargetGroup("g"))
    net.request()
    error = paxos.AccessDenied if fault == "denial" else paxos.UnknownGroup
    net.nodes["a"] = RESTORED
    sent.socket.abort() if fault == "restore" else sent.answer(error("no"))
    if fault != "denial":
        (sent,) = net.requests(0.3)
        assert (sent.group, changes(sent)) == (b"g", (True, [1], []))
        sent.answer(error("no"))
    assert type(old.error) is type(new.error) is error
    assert old.error is not new.error


def test_a_silent_node_is_left_and_a_closed_client_keeps_no_channel(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscribing, "loaded_class", search := Mock())
    net.connect("ab")
    feed = subscribe(net)
    net.request().answer(news(0, classes={0: [("m", "Board")]}))
    assert (feed.class_of(0), search.call_count) == (feed.class_of(0), 1)
    assert [sent.socket.node for seconds in (4.5, 0.2) for sent in net.requests(seconds)] == ["a", "b"]
    net.link.end()
    assert type(subscribe(net).error) is NodeClosed
    net.advance()
    assert (type(feed.error), net.link.channels, search.call_count) == (NodeClosed, {}, 1)
