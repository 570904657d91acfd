"""No reply crashes a client, or lets a call hang. ``make fuzz ARGS=replies`` tries more replies than these."""

import msgspec
import pytest

import paxos
from fuzz.clients import CASES, NUMBER, ONE, ORIGIN, WAYS, check, limits, outcome_of, reply
from paxos.remote.rpc.events import FeedUpdate, Update
from paxos.remote.rpc.replies import encode

DEEP = b"*1\r\n" * 1000 + b":1\r\n"  # too deep for `repr`
UNHASHABLE_KEY = b"%1\r\n*0\r\n:1\r\n"
BAD_WAIT = b"-Overloaded expected_wait=soon\r\n"
BAD_GROUP = b"*3\r\n:%b\r\n:1\r\n%b" % (NUMBER, DEEP)
#: Answers of each type that the Redis protocol has, and answers that almost fit some call.
ANSWERS = [
    *map(encode, [None, True, -1, b"", b"\xff", b"[]", b'"\xff"', b"[" * 5000, [], [[]], [None, None], [[], b""], [[ONE], 1]]),
    *map(encode, [[[ONE], b"\xff"], [ONE] * 3, [limits()], [limits(), None], [limits(), [], []], [limits(), *[ONE] * 3]]),
    *(encode([limits(refused=True), *items]) for items in ([None], [None, None], [b"r"], [b"r", paxos.InvalidValue("no")])),
    *(encode([odd, *[ONE] * count]) for odd in (limits(size=0), limits(values=0)) for count in range(3)),
    b",1.5\r\n", b"%%1\r\n:0\r\n%b" % encode(limits()), b">0\r\n", UNHASHABLE_KEY, DEEP, BAD_WAIT,
    b"-\r\n", b"-NotRun\r\n", b"-Raised zz\r\n", b"-Overloaded expected_wait=nan x\r\n", b"*4000000000\r\n?",
]  # fmt: skip
#: Replies that are wrong around the answer.
REPLIES = [
    b"", b"?", b"#f\r\n", b"*0\r\n", b"*1\r\n:%b\r\n" % NUMBER, b"*2\r\n*0\r\n:1\r\n", b"*2\r\n:0\r\n:1\r\n",
    b"*2\r\n:0\r\n" + DEEP, UNHASHABLE_KEY, DEEP, BAD_WAIT,
]  # fmt: skip


def valid(name: str) -> list[bytes]:
    return [reply(encode(answer)) for answer in CASES[name].answers]


@pytest.mark.parametrize("name", [name for name in CASES if name != "status"])
def test_the_seeds_of_the_fuzzer_give_results(name: str) -> None:
    outcome_of(name, "asyncio", valid(name))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("name", "answer", "error"),
    [
        ("execute", [], paxos.OutcomeUnknown),
        ("execute", [limits(refused=True), None], paxos.OutcomeUnknown),
        ("typed execute", [limits(), 1], paxos.Applied),
        ("keyed execute", [limits(refused=True), paxos.InvalidValue("no")], paxos.OutcomeUnknown),
        ("execute in a group", [], paxos.OutcomeUnknown),
        ("execute_many", [limits(values=0)], paxos.OutcomeUnknown),
        ("abandon", [limits(), b"no"], paxos.OutcomeUnknown),
        ("propose_many", [b"r"], paxos.OutcomeUnknown),
        ("typed propose_many", [ONE], paxos.OutcomeUnknown),
        ("read_many", [ONE], paxos.NotAvailable),
        ("read with a cursor", [[], b""], paxos.NotAvailable),
        ("read with a cursor", [[ONE], None], paxos.NotAvailable),
        ("leader", b"[]", paxos.NotAvailable),
        ("create_group", None, paxos.OutcomeUnknown),
        ("backup", None, paxos.PaxosError),
    ],
)
def test_a_wrong_answer_says_whether_the_call_may_have_run(name: str, answer: object, error: type, way: str) -> None:
    with pytest.raises(paxos.PaxosError, match=r"cannot use the reply|does not come from") as caught:
        outcome_of(name, way, [reply(encode(answer))])
    assert caught.type is error


@pytest.mark.parametrize("way", ["asyncio", "direct"])
def test_a_read_is_sent_again_after_bytes_that_are_no_reply(way: str) -> None:
    for data in REPLIES:
        assert outcome_of("read", way, [data, reply(encode(b"r"))]) == b"r", data[:50]


def test_a_search_for_a_group_goes_on_after_a_wrong_place() -> None:
    refusal, *others = valid("read elsewhere")
    assert outcome_of("read elsewhere", "asyncio", [refusal, reply(encode(b"[]")), *others]) == b"r"


@pytest.mark.parametrize("error", ["Overloaded expected_wait=soon", "Raised zz"])
def test_a_subscription_survives_or_ends_with_any_error_text(error: str) -> None:
    update = Update([], [FeedUpdate(0, [], ORIGIN, 0, 0, False, error)])
    check("events", "asyncio", [reply(encode(msgspec.msgpack.encode(update)))])


@pytest.mark.long
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", CASES)
def test_each_call_bears_each_wrong_reply_at_each_step(name: str, way: str) -> None:
    steps = valid(name)
    for step in range(len(steps)):
        for data in [*map(reply, ANSWERS), *REPLIES, BAD_GROUP]:
            check(name, way, [*steps[:step], data, *steps[step + 1 :]])
