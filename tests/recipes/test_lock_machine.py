"""The state machine of the locks, without a node."""

import io
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from paxos.recipes import Lock
from paxos.recipes.lock import ANSWER_SECONDS, BRIEF_SECONDS, CLAIMS_AT_ONCE, RECENT_SECONDS, WITHDRAWAL_SECONDS, Grant

pytestmark = pytest.mark.slow


def pass_time(locks: Lock, seconds: float) -> None:
    locks.paxos.steady += seconds
    while (due := locks.wake_at()) is not None and due <= locks.paxos.steady:
        locks.wake()


@dataclass
class Claim:
    id: bytes
    lease: float
    heard: float
    until: float | None = None
    asked: str = ""
    token: int | None = None

    def is_recent(self, now: float) -> bool:
        return now - self.heard < min(RECENT_SECONDS, self.lease / 4)


class Model:
    """One lock as a list, whose first claim holds it."""

    def __init__(self) -> None:
        self.line: list[Claim] = []
        self.withdrawn: set[bytes] = set()
        self.events: list[tuple[str, Grant]] = []
        self.now, self.since, self.token = 0.0, 0.0, 0

    def find(self, id_: bytes) -> Claim | None:
        return next((each for each in self.line if each.id == id_), None)

    def acquire(self, id_: bytes, lease: float, wait: bool) -> int | None:
        if id_ in self.withdrawn:
            return None
        if (claim := self.find(id_)) is None:
            if self.line and not wait:
                return None
            self.line.append(claim := Claim(id_, lease, self.now))
            if len(self.line) == 1:
                claim.token = self.token = self.token + 1
                self.since = self.now
        claim.heard, claim.asked, claim.until = self.now, "", self.now + claim.lease if claim.token else None
        return claim.token

    def renew(self, token: int) -> bool:
        if holds := bool(self.line) and self.line[0].token == token:
            self.line[0].until = self.now + self.line[0].lease
        return holds

    def release(self, id_: bytes, for_good: bool) -> int | None:
        if for_good:
            self.withdrawn.add(id_)
        if (claim := self.find(id_)) is None:
            return None
        self.line.remove(claim)
        if claim.token and self.line:
            for second in self.line[1:2] if self.now - self.since < BRIEF_SECONDS else ():
                if not (second.asked or second.is_recent(self.now)):
                    self.events.append((f"locks/{second.id.hex()}/", Grant(None)))
            first, self.since = self.line[0], self.now
            first.token = self.token = self.token + 1
            if not first.asked and first.is_recent(self.now):
                first.until = first.heard + first.lease
                self.events.append((f"locks/{first.id.hex()}/", Grant(first.token)))
            else:
                self.ask(first, first.asked or "grant")
        return claim.token

    def ask(self, claim: Claim, why: str) -> None:
        if not claim.asked:
            claim.until = self.now + min(ANSWER_SECONDS, claim.lease)
            self.events.append((f"locks/{claim.id.hex()}/", Grant(None)))
        claim.asked = why

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        silent = False
        while due := [(each.until, each.id, each) for each in self.line if each.until and each.until <= self.now]:
            claim = min(due)[2]
            silent |= self.release(claim.id, False) is not None and claim.asked != "roll call"
        for claim in self.line[1:] if silent else ():
            self.ask(claim, "roll call")

    def grant(self, id_: bytes) -> Grant | None:
        claim = self.find(id_)
        return Grant(None) if claim is None or claim.asked else Grant(claim.token) if claim.token else None


IDS = [b"", b"b", b"c", b"d", b"e"]
ACQUIRE = st.tuples(
    st.just("acquire"), st.sampled_from(IDS), st.sampled_from([1.0, 8.0, 40.0]), st.sampled_from([True] * 4 + [False])
)
STEPS = st.lists(
    st.one_of(
        ACQUIRE,
        ACQUIRE.map(tuple),  # twice as many, so that lines grow
        st.tuples(st.just("renew"), st.integers(0, 4)),
        st.tuples(st.just("release"), st.sampled_from(IDS), st.sampled_from([False] * 5 + [True])),
        st.tuples(st.just("pass_time"), st.sampled_from([0.125, 1.0, 2.0, 7.0])),
    ),
    min_size=25,
    max_size=50,
)


@pytest.mark.long
@settings(max_examples=60, deadline=None, derandomize=True, phases=[Phase.generate])  # shrinking takes minutes
@given(STEPS)
def test_the_state_machine_follows_the_model(steps: list[tuple[Any, ...]]) -> None:
    locks, model = Lock(), Model()
    for name, *arguments in steps:
        expected = getattr(model, name)(*arguments)
        if name == "pass_time":
            pass_time(locks, *arguments)
        else:
            assert getattr(locks, name)("a", *arguments) == expected
        assert sorted(locks.paxos.emitted, key=repr) == sorted(model.events, key=repr)
        assert locks.holder("a") == (model.line[0].token if model.line else None)
        assert (locks.waiting("a"), locks.holder("b")) == (len(model.line[1:]), None)
        assert [locks.grant("a", each) for each in IDS] == [model.grant(each) for each in IDS]
        assert locks.wake_at() == min((each.until for each in model.line if each.until), default=None)
        locks.paxos.emitted.clear()
        model.events.clear()
    while model.line:
        model.pass_time(50)
        pass_time(locks, 50)
    assert not any([locks._lines, locks._lock_claims, locks._lock_waiters, locks._roll_calls, locks._ends])


def test_wake_does_a_bounded_piece_and_asks_each_waiter_once() -> None:
    locks = Lock()
    for each in range(10 * CLAIMS_AT_ONCE):
        locks.acquire("a", b"%d" % each, 1, True)
        locks.acquire(f"other {each}", b"", 2)
    for seconds in 1, 1:
        locks.paxos.steady += seconds
        while (due := locks.wake_at()) is not None and due <= locks.paxos.steady:
            before = len(locks.paxos.emitted) - len(locks._lock_claims)
            locks.wake()
            assert len(locks.paxos.emitted) - len(locks._lock_claims) <= before + CLAIMS_AT_ONCE + 1
    assert len(locks.paxos.emitted) == len(dict(locks.paxos.emitted)) == 10 * CLAIMS_AT_ONCE - 1
    assert not locks._lines


def test_the_locks_take_turns_in_roll_calls() -> None:
    locks = Lock()
    for name, count in ("", 2 * CLAIMS_AT_ONCE), ("short", 4):
        for each in range(count):
            locks.acquire(name, b"%d" % each, 1, True)
    locks.paxos.steady = 1
    locks.wake()
    assert locks.grant("short", b"3") is not None
    assert locks.grant("", b"%d" % CLAIMS_AT_ONCE) is None


def test_after_a_brief_holder_the_next_waiter_confirms_early() -> None:
    locks = Lock()
    for claim in b"abcd":
        locks.acquire("a", bytes([claim]), 100, True)
    locks.paxos.steady = 50
    locks.release("a", b"a")
    locks.acquire("a", b"b", 100, True)
    locks.release("a", b"b")
    locks.acquire("a", b"d", 100, True)
    locks.release("a", b"c")
    asked = [(f"locks/{claim.hex()}/", Grant(None)) for claim in (b"b", b"d", b"c")]
    assert locks.paxos.emitted == [*asked, ("locks/64/", Grant(4))]


def test_withdrawn_claims_are_forgotten() -> None:
    locks = Lock()
    for each in range(100):
        locks.release("a", b"%d" % each, True)
        locks.paxos.steady += WITHDRAWAL_SECONDS / 10
    assert len(locks._withdrawn) == 11
    for _ in range(10):  # the same claim again, when all have ended
        locks.paxos.steady += 2 * WITHDRAWAL_SECONDS
        locks.release("a", b"again", True)
    assert list(locks._withdrawn) == [b"again"]


def test_a_turn_from_before_a_restore_gets_a_new_token() -> None:
    """The lost history may have given higher tokens to others (rule 43)."""
    locks = Lock()
    for claim in b"first", b"second", b"third":
        locks.acquire("a", claim, 10, True)
    locks.release("a", b"first")
    locks.paxos.epoch = 1
    assert locks.grant("a", b"second") == Grant(None)
    assert locks.acquire("a", b"second", 10) == locks.acquire("a", b"second", 10) == locks.paxos.next_number(0)
    locks.release("a", b"second")
    assert locks.grant("a", b"third") == Grant(locks.paxos.next_number(0) + 1)


def test_a_checkpoint_gives_the_line_back() -> None:
    claims = [Lock.acquire("a", each, 10, True) for each in IDS]
    locks = Lock()
    for call in [*claims, *[Lock.release("a", each, True) for each in IDS], *claims]:
        locks.snapshot(saved := io.BytesIO())
        restored = Lock()
        restored.restore(io.BytesIO(saved.getvalue()))
        assert restored.apply_batch(0, [call.data]) == locks.apply_batch(0, [call.data])
        assert restored.digest() == locks.digest()
