"""Mutants of the recipes Queue and Outbox."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["QUEUE"]

_WITHDRAWN = (
    "test recipes/test_two_releases.py::test_an_item_of_a_withdrawn_release_blocks_no_other_and_waits_for_its_class"
)


def _mutant(name: str, fault: str, place: str, old: str, new: str, test: str) -> Mutant:
    return Mutant(name, f"53: {fault}", place, old, new, hunt=f"test recipes/test_{name.partition('-')[0]}.py::{test}")


QUEUE: Final[tuple[Mutant, ...]] = (
    _mutant(
        "queue-forgets-a-timer",
        "a job of a dead worker never comes back",
        "recipes/jobs.py:take_job",
        "self._plan_job_timer(_timer_of(id_), now + visibility)",
        "pass",
        "test_the_state_machine_follows_a_model",
    ),
    _mutant(
        "queue-late-worker-keeps-its-ticket",
        "a late worker can end the attempt of another one",
        "recipes/jobs.py:_detach",
        "del self._job_holders[job.ticket]",
        "pass",
        "test_delays_attempts_and_dead_letters",
    ),
    _mutant(
        "queue-cancel-uses-an-attempt",
        "a cancelled get uses up an attempt",
        "recipes/jobs.py:void_ticket",
        "attempts -= 1",
        "attempts -= 0",
        "test_a_cancelled_get_hides_no_job_and_uses_no_attempt",
    ),
    _mutant(
        "queue-cancel-hides-a-job",
        "a cancelled get does not give its job back",
        "recipes/workers.py:_take",
        "await self.give_back([ticket], unsure=unsure)",
        "pass",
        "test_a_cancelled_get_hides_no_job_and_uses_no_attempt",
    ),
    _mutant(
        "queue-late-request-takes-a-job",
        "a request takes a job after its clean-up",
        "recipes/jobs.py:void_ticket",
        "if unsure:",
        "if False:",
        "test_a_request_that_comes_after_its_clean_up_takes_nothing",
    ),
    _mutant(
        "queue-misses-an-early-call",
        "a worker misses a call before its subscription",
        "recipes/subscriber.py:wait",
        "if answer != waiting:",
        "if False:",
        "test_a_call_before_the_subscription_is_not_missed",
    ),
    _mutant(
        "queue-waits-for-dead-workers",
        "only one worker after the other is called",
        "recipes/jobs.py:_handle_timers",
        "2 * self._job_queues[key].calls",
        "1",
        "test_dead_workers_hold_up_a_job_only_briefly",
    ),
    _mutant(
        "queue-wakes-all-workers",
        "one item wakes all workers",
        "recipes/jobs.py:_offer",
        "self._call(name, 1)",
        "self._call(name, 1000)",
        "test_a_called_worker_that_gives_up_passes_the_call_on",
    ),
    _mutant(
        "queue-block-does-not-renew",
        "a living worker loses its job",
        "recipes/workers.py:_renew",
        "self._runner.now() >= until",
        "True",
        "test_a_block_keeps_its_job_and_ends_the_attempt",
    ),
    _mutant(
        "queue-block-acks-after-nack",
        "the end of a block deletes a job that it has given back",
        "recipes/workers.py:end",
        "if job.ticket in _renewed:",
        "if True:",
        "test_a_block_keeps_its_job_and_ends_the_attempt",
    ),
    Mutant(
        "queue-waits-behind-a-deaf-worker",
        "53: a worker puts off its request for as long as another one waits",
        "recipes/workers.py:take",
        "min(seconds, PUT_OFF_SECONDS)",
        "seconds",
        hunt="test recipes/test_waiters.py::test_a_worker_that_is_not_woken_holds_up_the_others_only_briefly",
    ),
    _mutant(
        "outbox-forgets-its-acks",
        "finished effects run again if the request for the next ones fails",
        "recipes/workers.py:take_many",
        "self.give_back(tickets, *acks,",
        "self.give_back(tickets,",
        "test_effects_run_once_while_requests_for_more_wait_and_fail",
    ),
    _mutant(
        "outbox-id-lacks-the-group",
        "effects of two groups have one id",
        "recipes/outbox.py:effect_id",
        " {group}",
        "",
        "test_ids_differ_in_all_their_parts",
    ),
    _mutant(
        "outbox-id-has-the-attempt",
        "the id of an effect changes with each attempt",
        "recipes/outbox.py:effect_id",
        "{job.id}",
        "{job.ticket}",
        "test_pauses_grow_and_the_id_stays_until_the_dead_letter",
    ),
    _mutant(
        "outbox-misses-new-groups",
        "a handler does not learn of a new group",
        "node/cluster/cluster_runtime.py:_publish_group_changes",
        "self.group_changes.tell(self.groups_hash)",
        "pass",
        "test_group_changes_yields_only_after_a_change",
    ),
    _mutant(
        "outbox-emits-nothing",
        "a handler does not learn of a new effect",
        "recipes/outbox.py:_became_ready",
        "self.emit(_TOPIC, JobReady())",
        "pass",
        "test_pauses_grow_and_the_id_stays_until_the_dead_letter",
    ),
    _mutant(
        "outbox-own-timer-hides-retries",
        "the timer of a subclass replaces that of the outbox",
        "typed/base_timers.py:timers_of",
        " or is_recipe(base)",
        "",
        "test_pauses_grow_and_the_id_stays_until_the_dead_letter",
    ),
    _mutant(
        "outbox-waits-for-lost-groups",
        "groups without a majority hold up the others",
        "recipes/outbox.py:_begin_visit",
        "+ _SLOW_VISIT_SECONDS",
        "+ 60",
        "test_hanging_effects_and_groups_hold_up_no_others",
    ),
    _mutant(
        "outbox-keeps-an-alias",
        "a later change of the state changes a recorded effect",
        "recipes/jobs.py:_add_job",
        "copy_for(self._job_items, item)",
        "item",
        "test_pauses_grow_and_the_id_stays_until_the_dead_letter",
    ),
    Mutant(
        "queue-stops-at-a-newer-item",
        "53: after a rollback, an item of the withdrawn release blocks its queue",
        "recipes/jobs.py:take_job",
        "store_of(self._job_items).why_unreadable(id_)",
        "None",
        hunt=_WITHDRAWN,
    ),
    Mutant(
        "queue-gives-up-a-newer-item",
        "53: an item becomes a dead letter while no worker can read it",
        "recipes/workers.py:_fail_unreadable",
        "spare=True",
        "spare=False",
        hunt=_WITHDRAWN,
    ),
)
