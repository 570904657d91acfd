"""Bugs in the contexts of calls, and in the hooks around them."""

from mutation.mutant import Mutant

_TEST = "test typed/test_around.py::test_"

CONTEXTS = (
    Mutant(
        "context-in-fingerprint",
        "104: a key compares all bytes of a call, so a retry with another context is refused",
        "machine/calls.py:fingerprints",
        "None if owner is None else",
        "None if True else",
        hunt=_TEST + "a_retry_with_another_context_gets_the_first_answer_and_runs_no_hook",
    ),
    Mutant(
        "context-in-log",
        "104: a write set keeps the whole call in place of its name",
        "typed/_calls.pyx:outcomes",
        "self.mark(plan.name)",
        "self.mark(<bytes>call)",
        hunt=_TEST + "nodes_and_clients_pass_the_context_and_no_file_has_it",
    ),
    Mutant(
        "hook-changes-the-state",
        "104: the next query sees an attribute that a hook has assigned",
        "typed/around.py:_run",
        "self._as_query(hook, step)",
        "step()",
        hunt=_TEST + "a_hook_changes_no_outcome[assigns-True]",
    ),
    Mutant(
        "hook-fails-its-call",
        "104: the exception of a hook takes the place of the outcome",
        "typed/around.py:_run",
        "is_from_signal(error) or is_from_handler(error)",
        "True",
        hunt=_TEST + "a_hook_changes_no_outcome[stores-False]",
    ),
)
