"""Mutants that the workload ``events`` must catch: of the client, of the publisher and of the recipes."""

from __future__ import annotations

from functools import partial
from typing import Final

from proof.mutant import Mutant

__all__ = ["CAMPAIGN"]

_mutant: Final = partial(Mutant, hunt="events")

CAMPAIGN: Final[tuple[Mutant, ...]] = (
    _mutant(
        "channel-begins-at-the-present",
        "49: after a broken connection, a client subscribes without its cursor",
        "remote/subscribing.py:added",
        "if feed.origin else None",
        "if not feed.started and feed.origin else None",
    ),
    _mutant(
        "channel-repeats-its-events",
        "49: a client does not move the cursor past the events that it has got",
        "remote/subscribing.py:_give",
        "size_of(entries), news.reached)",
        "size_of(entries), news.before)",
    ),
    _mutant(
        "channel-skips-a-full-feed",
        "49: a client throws away the events of a slow subscriber",
        "remote/subscribing.py:_give",
        "            self._remove(news.id)\n",
        "",
    ),
    _mutant(
        "channel-keeps-an-old-cursor",
        "liveness: the cursor of a quiet topic does not advance at a client",
        "remote/subscribing.py:_take",
        "max(self.number, news.number)",
        "0",
    ),
    _mutant(
        "channel-adds-feeds-late",
        "liveness: a new subscription of a client waits for the answer to the last call",
        "remote/subscribing.py:_send",
        "if self._calls and not (self._begun and self._added):",
        "if self._calls:",
    ),
    _mutant(
        "channel-never-gives-up",
        "liveness: a client whose only node is cut off tells its subscribers nothing",
        "remote/subscribing.py:failed",
        "now - member.since >= member.feed.timeout",
        "False",
    ),
    _mutant(
        "news-wait-for-the-timer",
        "liveness: an event does not end the call that waits for it",
        "remote/publishing.py:_note",
        "if self._reply is not None and not self._answering:",
        "if False:",
    ),
    _mutant(
        "news-between-calls-wait",
        "liveness: an event between two calls of a client waits for the timer",
        "remote/publishing.py:take",
        "elif self._changed or not self._feeds:",
        "elif not self._feeds:",
    ),
    _mutant(
        "channel-stays-at-a-lonely-node",
        "liveness: a node that is cut off does not send its clients away",
        "remote/publishing.py",
        "_OF_ONE_FEED: Final = EventsLost,",
        "_OF_ONE_FEED: Final = NotAvailable, EventsLost,",
    ),
    _mutant(
        "link-trusts-a-silent-node",
        "liveness: a subscriber waits for ever on a connection that loses all bytes",
        "remote/link.py:_end_late_calls",
        "call.until + call.hold + GRACE",
        "call.until + 1e9 * call.hold + GRACE",
    ),
    _mutant(
        "link-stays-after-a-refusal",
        "liveness: a client subscribes again at the node that is cut off",
        "remote/link.py:answered",
        "if closed or len(self._places) > 1:",
        "if closed or (len(self._places) > 1 and not call.watches):",
    ),
    _mutant(
        "backlog-beyond-the-room-lost",
        "49: a late subscriber gets only the first MiB of the kept events",
        "group/publisher.py:_start",
        "feed.put(entries, size, entry[0])",
        "feed.put(entries, size, self._log.end)",
    ),
    _mutant(
        "feeds-sleep-through-a-checkpoint",
        "49: the subscribers of a node miss the events in a fetched checkpoint",
        "group/publisher.py:_publish",
        "self._log.take_news()",
        "self._log.take_news() or []",
    ),
    _mutant(
        "late-cursor-jumps",
        "49: a subscriber that is too late goes on with the oldest kept event",
        "group/publisher.py:_checked_number",
        "        if number < log.begin:",
        "        number = max(number, log.begin)\n        if number < log.begin:",
    ),
    _mutant(
        "kept-events-called-lost",
        "liveness: a subscriber gets `EventsLost`, although the group has its events",
        "group/publisher.py:_checked_number",
        "if number < log.begin:",
        "if number < max(log.begin, log.end - 20):",
    ),
    _mutant(
        "own-write-overtakes-a-subscription",
        "49: a subscription misses the next command of its own node",
        "group/publisher.py:_present_number",
        "self._engine.submitted() > arrival.ended",
        "False",
    ),
    _mutant(
        "lonely-node-keeps-its-feeds",
        "liveness: a subscriber at a node that is cut off waits in silence",
        "group/publisher.py:check",
        " or feed.timeout < stalled",
        "",
    ),
    _mutant(
        "stored-cursor-passes-waiting-events",
        "49: the cursor of a subscription is ahead of the events that it has given",
        "tasks/feeds.py:cursor",
        "self.entries[0][0] - 1",
        "self.entries[-1][0]",
    ),
)
