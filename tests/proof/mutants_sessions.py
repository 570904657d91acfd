"""Mutants of the sessions (rule 18)."""

from __future__ import annotations

from typing import Final

from proof.mutant import Mutant

__all__ = ["SESSIONS"]

SESSIONS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "token-applied-again",
        "18: a value is applied again although its token was applied",
        "system/sessions.py:_find",
        "        if kept is None:\n",
        "        if not isinstance(kept, Verdict):\n",
    ),
    Mutant(
        "acknowledged-token-applied",
        "18: the session forgets acknowledged tokens, and a late copy is applied",
        "system/sessions.py:_find",
        "        if seq < session.acked:\n            return ACKNOWLEDGED\n",
        "",
    ),
    Mutant(
        "fence-looks-only",
        "18: the outcome of a token is read, but late copies of the proposal are not fenced off",
        "system/sessions.py:fence",
        "        found.kept[record.seq] = Verdict.FENCED\n        self._count_token()\n",
        "",
    ),
    Mutant(
        "fence-not-respected",
        "18: a late copy is applied although its token is fenced",
        "system/sessions.py:_find",
        "        if kept is None:\n",
        "        if kept is None or kept is Verdict.FENCED:\n",
    ),
    Mutant(
        "sessions-not-in-the-checkpoint",
        "18: a checkpoint does not contain the sessions",
        "system/system_machine.py:snapshot",
        "self.sessions.snapshot(",
        "SessionTable().snapshot(",
    ),
    Mutant(
        "acknowledgements-not-in-the-checkpoint",
        "18: a checkpoint contains the sessions without their acknowledgements",
        "system/sessions.py:restored",
        "= _Session(lifetime, used, acked)\n",
        "= _Session(lifetime, used)\n",
    ),
    Mutant(
        "sessions-expire-by-process",
        "18: a session from a checkpoint does not keep the time of its last use",
        "system/sessions.py:restored",
        "= _Session(lifetime, used, acked)\n",
        "= _Session(lifetime, 1 << 60, acked)\n",
    ),
)
