"""Mutants that the campaigns must catch: of exceptions that show a state, of the client, of the publisher and of the recipes."""

from functools import partial
from typing import Final

from mutation.mutant import Mutant

__all__ = ["CAMPAIGN"]

_events: Final = partial(Mutant, hunt="events Subscribers", seeds=3000)
_lock: Final = partial(Mutant, hunt="events LockUsers", seeds=3000)
_queue: Final = partial(Mutant, hunt="events Workers", seeds=3000)
_watch: Final = partial(Mutant, hunt="events Watchers", seeds=3000)
_outbox: Final = partial(Mutant, hunt="events Handlers", seeds=3000)

CAMPAIGN: Final[tuple[Mutant, ...]] = (
    Mutant(
        "exception-needs-no-read-index",
        "20: a query that raises on the node's present state is answered without a confirmation",
        "group/calls/_reads.pyx:submit",
        "        self.acquire()\n",
        "        if self.running.typed and len(queries) == 1 and self.known() >= 0 and self.refusal(machine) is None:\n"
        "            answer = self.machines[machine].read_batch(queries)[0]\n"
        "            stale = stale or (type(answer) is bytes and answer[:2] == b'\\xc1e')\n"
        "        self.acquire()\n",
        hunt="clients",
    ),
    Mutant(
        "void-write-set-raises",
        "86: a caller gets the exception that its command has raised in a void write set",
        "typed/write_sets/_write_set_applier.pyx:_apply",
        "if is_valid else []",
        "if is_valid else [self._answer(each, record.steady) if each.outcomes and all(["
        "type(one) is bytes and one[:2] in (b'\\xc1e', b'\\xc1t') for one in each.outcomes]) "
        "else VOID for each in record.requests]",
        hunt="clients",
        seeds=3000,
    ),
    _events(
        "channel-begins-at-the-present",
        "49: after a broken connection, a client subscribes without its cursor",
        "remote/client/events.py:as_added",
        "if feed.origin else None",
        "if not feed.started and feed.origin else None",
    ),
    _events(
        "channel-repeats-its-events",
        "49: a client does not move the cursor past the events that it has got",
        "remote/client/events.py:_fill_feed",
        "size_of(entries), update.reached)",
        "size_of(entries), update.before)",
    ),
    _events(
        "channel-skips-a-full-feed",
        "49: a client throws away the events of a slow subscriber",
        "remote/client/events.py:_fill_feed",
        "            self._remove(update.id)\n",
        "",
    ),
    _events(
        "channel-keeps-an-old-cursor",
        "liveness: the cursor of a quiet topic does not advance at a client",
        "remote/client/events.py:_apply_update",
        "max(self.number, update.number)",
        "0",
    ),
    _events(
        "channel-adds-feeds-late",
        "liveness: a new subscription of a client waits for the answer to the last call",
        "remote/client/events.py:_send",
        "if self._calls and not can_add_feeds:",
        "if self._calls:",
    ),
    _events(
        "channel-never-gives-up",
        "liveness: a client whose only node is cut off tells its subscribers nothing",
        "remote/client/events.py:_restart_after",
        "now - subscription.unserved_since >= subscription.feed.timeout",
        "False",
    ),
    _events(
        "news-wait-for-the-timer",
        "liveness: an event does not end the call that waits for it",
        "remote/server/events.py:_on_feed_changed",
        "if self._reply is not None and not self._update_scheduled:",
        "if False:",
    ),
    _events(
        "news-between-calls-wait",
        "liveness: an event between two calls of a client waits for the timer",
        "remote/server/events.py:handle_request",
        "elif self._changed or not self._feeds:",
        "elif not self._feeds:",
    ),
    _events(
        "channel-stays-at-a-lonely-node",
        "liveness: a node that is cut off does not send its clients away",
        "remote/server/events.py",
        "_OF_ONE_FEED: Final = EventsLost,",
        "_OF_ONE_FEED: Final = NotAvailable, EventsLost,",
    ),
    _events(
        "link-trusts-a-silent-node",
        "liveness: a subscriber waits for ever on a connection that loses all bytes",
        "remote/client/_session.pyx",
        "+ call.hold + self.round_trip",
        "+ 1e9 * call.hold + self.round_trip",
    ),
    _events(
        "link-stays-after-a-refusal",
        "liveness: a client subscribes again at the node that is cut off",
        "remote/client/router.py:note_refusal",
        "self.count_nodes(call) > 1",
        "self.count_nodes(call) > 1 and call.kind is not Kind.POLL",
    ),
    _events(
        "backlog-beyond-the-room-lost",
        "49: a late subscriber gets only the first MiB of the kept events",
        "group/events/publisher.py:_start",
        "feed.put(entries, size, entry[_NUMBER_INDEX])",
        "feed.put(entries, size, self._log.end)",
    ),
    _events(
        "feeds-sleep-through-a-checkpoint",
        "49: the subscribers of a node miss the events in a fetched checkpoint",
        "group/events/publisher.py:_publish",
        "self._log.take_unpublished()",
        "self._log.take_unpublished() or []",
    ),
    _events(
        "late-cursor-jumps",
        "49: a subscriber that is too late goes on with the oldest kept event",
        "group/events/publisher.py:_checked_number",
        "        if number < log.begin:",
        "        number = max(number, log.begin)\n        if number < log.begin:",
    ),
    _events(
        "kept-events-called-lost",
        "liveness: a subscriber gets `EventsLost`, although the group has its events",
        "group/events/publisher.py:_checked_number",
        "if number < log.begin:",
        "if number < max(log.begin, log.end - 20):",
    ),
    _events(
        "subscriber-misses-its-own-write",
        "49: a subscription misses the next command of its own node",
        "group/events/publisher.py:_present_number",
        "self._engine.submitted() > arrival.ended",
        "False",
    ),
    _events(
        "lonely-node-keeps-its-feeds",
        "liveness: a subscriber at a node that is cut off waits in silence",
        "group/events/publisher.py:check",
        " or feed.timeout < stalled",
        "",
    ),
    _events(
        "stored-cursor-passes-waiting-events",
        "49: the cursor of a subscription is ahead of the events that it has given",
        "group/events/feed.py:cursor",
        "self.entries[0][0] - 1",
        "self.entries[-1][0]",
    ),
    _lock(
        "block-outlasts-its-lease",
        "52: the block of a lock goes on after its lease",
        "recipes/lock.py:_check",
        "self._task.cancel()",
        "False",
    ),
    _lock(
        "token-of-a-free-lock-repeats",
        "52: a lock that was free counts its tokens from 1 again",
        "recipes/lock.py:_give",
        "claim, self._paxos_token",
        "claim, lock.token + 1",
    ),
    _lock(
        "newest-waiter-first",
        "liveness: the last waiter gets a lock first",
        "recipes/lock.py:_hand_over",
        "prefix=(name,)",
        "prefix=(name,), reverse=True",
    ),
    _lock(
        "next-holder-not-told",
        "liveness: a waiter does not hear that it has the lock",
        "recipes/lock.py:_hand_over",
        "self.emit(_topic(claim), Grant(lock.token, entry.number))",
        "pass",
    ),
    _lock(
        "one-try-to-release",
        "liveness: a lock stays taken if its release meets a fault",
        "recipes/lock.py:_withdraw",
        "WITHDRAWAL_SECONDS",
        "0",
    ),
    _queue(
        "cancelled-work-acknowledged",
        "53: a job whose worker is cancelled is deleted",
        "recipes/workers.py:end",
        "if error is None:",
        "if not isinstance(error, Exception):",
    ),
    _queue(
        "job-before-its-delay",
        "53: a worker gets a job before the end of its delay",
        "recipes/jobs.py:_offer",
        "self.paxos.steady + delay",
        "self.paxos.steady + delay / 2",
    ),
    _queue(
        "call-of-a-cancelled-worker-lost",
        "liveness: only a timer calls the next worker if the called one is cancelled",
        "recipes/jobs.py:void_ticket",
        "self._call(name, 1)",
        "pass",
    ),
    _queue(
        "one-try-to-give-back",
        "liveness: a job stays hidden if its return meets a fault",
        "recipes/workers.py:_clean_up_later",
        "self.rules.visibility + min(self._timeout, 600)",
        "0",
    ),
    _watch(
        "watch-cursor-passes-present-values",
        "51: a stored cursor leaves out present values",
        "recipes/dictionary.py:_take",
        "after=key",
        "after=page.items[-1][0]",
    ),
    _watch(
        "copy-keeps-an-expired-key",
        "51: a key expires without an event",
        "recipes/dictionary.py:_remove",
        "self.emit(",
        "kind == 'deleted' and self.emit(",
    ),
    _watch(
        "watch-reads-a-later-value",
        "51: a watch gives a large value before the changes that precede it",
        "recipes/dictionary.py:_change",
        "get(key, changed.number)",
        "get(key, None)",
    ),
    _outbox(
        "effect-id-of-an-attempt",
        "53: each attempt at an effect has another id",
        "recipes/outbox.py:_carry_out",
        "Effect(id_,",
        "Effect(f'{id_}{job.attempt}',",
    ),
    _outbox(
        "failed-effect-forgotten",
        "53: an effect whose handler fails is deleted",
        "recipes/outbox.py:_carry_out",
        "worker.end(job, error,",
        "worker.end(job, None,",
    ),
    _outbox(
        "outbox-sleeps-after-an-error",
        "liveness: an outbox does not look at a group again after an error",
        "recipes/outbox.py:_search",
        "partial(self._on_search_ended, tenant, True)",
        "partial(self._on_search_ended, tenant, False)",
    ),
)
