"""A leader with pending write sets decides on callers and keys as a group of bytes does, which has applied all (rule 88)."""

import random
from collections import deque
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from paxos.group.system.answers import Answer, AnswerCode, Step
from paxos.group.system.caller_table import NODES, WINDOW_BATCHES, CallerTable
from paxos.group.system.key_table import KeyTable
from paxos.group.system.records import AbandonKey, Calls, KeyedCalls, Refusal
from paxos.typed.write_sets._admission import Admission, Claims

Request = Calls | KeyedCalls | AbandonKey


def tables() -> Any:
    keys = KeyTable()
    keys.lifetime = 30
    return SimpleNamespace(callers=CallerTable(), agreed=SimpleNamespace(keys=keys))


def keyed(names: Sequence[int], expiry: int, fingerprint: int = 1) -> KeyedCalls:
    rest = b"".join(name.to_bytes(16) + fingerprint.to_bytes(16) for name in names)
    return KeyedCalls(0, 0, len(names), 1, expiry, 0, rest)


def drawn(dice: random.Random, time: int) -> Request:
    expiry = time + dice.randrange(-5, 50)
    if (kind := dice.random()) < 0.15:
        return AbandonKey(1, expiry, 0, dice.randrange(40).to_bytes(16))
    if kind < 0.6:
        return keyed(dice.choices(range(40), k=2), expiry, dice.choice([1, 1, 2]))
    number = time // 8 - dice.randrange(4)
    watermark = max(number - dice.choice([-1, 0, 1, 2, 3, WINDOW_BATCHES]), 0)
    return Calls(0, 0, 2, NODES + dice.randrange(3).to_bytes(11), number, watermark, 8 * number + 24, b"")


def applied_at_once(system: Any, record: Request, time: int, values: list[bytes]) -> Any:
    step, keys = Step(), system.agreed.keys
    keys.forget(time)
    if isinstance(record, AbandonKey):
        step.add_answers([keys.abandon(record, time, step)])
    else:
        table = system.callers if isinstance(record, Calls) else keys
        step.add_answers([table.take(record, time, step, lambda _: True, values)])
    return step.wrap([values for _, values in step.runs], {})[0][0]


def decided(admission: Admission, record: Request, time: int, values: list[bytes]) -> Sequence[bytes | int]:
    if isinstance(record, AbandonKey):
        return [int(admission.abandon(record, time))]
    if isinstance(record, Calls):
        refusal = admission.batch(record.encode(), time)
        return values if refusal is None else [int(refusal)] * len(values)
    refusals = admission.keyed(record, time, len(values))
    return [int(refusals[at]) if at in refusals else value for at, value in enumerate(values)]


def applied_in_write_set(system: Any, record: Request, time: int, outcomes: Sequence[bytes | int]) -> Any:
    keys = system.agreed.keys
    keys.forget(time)
    if isinstance(record, AbandonKey):
        return keys.take_abandoned(record, time, outcomes[0])
    if isinstance(record, Calls):
        return system.callers.take_outcomes(record.encode(), time, outcomes)
    return keys.take_outcomes(record, time, outcomes)


@pytest.mark.parametrize("most_pending", [0, 3, 30])
def test_pending_write_sets_change_no_answer(most_pending: int) -> None:
    dice, plain, typed, time = random.Random(most_pending), tables(), tables(), 100
    admission, seen = Admission(typed), set()
    pending: deque[tuple[Request, int, Sequence[bytes | int], Claims, Answer]] = deque()
    for left in reversed(range(6000)):
        time += dice.choice([0, 0, 1, 2, 9])
        record, values = drawn(dice, time), [dice.randbytes(4), dice.randbytes(4)]
        outcomes = decided(admission, record, time, values)
        pending.append(
            (record, time, outcomes, admission.end_write_set(), applied_at_once(plain, record, time, values))
        )
        while len(pending) > min(most_pending, left):
            record, then, outcomes, claims, right = pending.popleft()
            assert applied_in_write_set(typed, record, then, outcomes) == right, (record, then)
            admission.release(claims)
            seen |= {each for each in [right.code, *(right.result or ())] if isinstance(each, AnswerCode)}
    assert (typed.callers.decided(), len(typed.agreed.keys)) == (plain.callers.decided(), len(plain.agreed.keys))
    assert not admission._all, "applied write sets leave nothing behind"
    assert len(seen) == 7


def test_pending_keys_count_against_the_limit_once() -> None:
    system = tables()
    system.agreed.keys.set_limit(3)
    admission, first = Admission(system), keyed([1, 2], 9)
    assert admission.keyed(first, 1, 2) == {}
    claims = admission.end_write_set()
    assert admission.keyed(keyed([2, 3, 4], 9), 1, 3) == {0: AnswerCode.REPEATED, 2: AnswerCode.FULL}
    assert admission.abandon(AbandonKey(1, 9, 0, bytes(16)), 1) is AnswerCode.FULL
    applied_in_write_set(system, first, 1, [b"a", b"b"])
    admission.release(claims)
    system.agreed.keys.set_limit(4)
    assert admission.keyed(keyed([4, 5], 9), 1, 2) == {1: AnswerCode.FULL}


def test_a_refused_call_uses_up_neither_its_key_nor_room() -> None:
    system = tables()
    system.agreed.keys.set_limit(2)
    admission, record, refusal = Admission(system), keyed([1, 2, 1], 9), Refusal("why")
    assert admission.keyed(record, 1, 3) == {2: AnswerCode.REPEATED}
    outcomes: list[bytes | int | Refusal] = [refusal, b"b", AnswerCode.REPEATED]
    admission.free_unused(record, outcomes)
    assert system.agreed.keys.take_outcomes(record, 1, outcomes).result == [refusal, b"b", refusal]
    admission.release(admission.end_write_set())
    assert admission.keyed(keyed([1, 2, 3], 9), 1, 3) == {1: AnswerCode.REPEATED, 2: AnswerCode.FULL}
