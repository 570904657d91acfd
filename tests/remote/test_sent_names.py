"""Errors, alarms and fields that were renamed keep their first spelling in messages and replies."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

import paxos
from paxos import errors
from paxos.node.status.overview import take_overview
from paxos.remote.rpc.replies import Raised, decode_error, encode
from paxos.remote.rpc.rpcs import RPCS
from paxos.testing import SimCluster
from paxos.typed import outcomes
from paxos.typed.codec.class_codec import ClassCodec


@pytest.mark.parametrize("what", ["Backup", "Checkpoint", "Log", "State"])
def test_errors_keep_their_first_names(what: str) -> None:
    cls, sent = getattr(errors, f"Corrupt{what}"), f"Damaged{what}"
    assert encode(cls("text")) == f"-{sent} text\r\n".encode()
    assert type(decode_error(f"{sent} text")) is cls
    raised = Raised.of(cls("text"))
    assert sent.encode() in bytes.fromhex(str(raised))
    assert type(raised.unpacked()) is cls


def test_messages_show_the_present_name_of_an_error() -> None:
    codec = ClassCodec((), {})
    outcome = outcomes.failed(paxos.CorruptState("text"), codec)
    assert b"DamagedState" in outcome
    assert outcomes.for_people(outcome, codec) == (None, "raised CorruptState: text")
    with pytest.raises(paxos.CommandFailed, match="has raised CorruptState: text"):
        outcomes.decoded(outcome, "the command", [codec], ())


class Idle(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        pass


def test_alarms_and_the_status_keep_their_first_names() -> None:
    async def story() -> None:
        await sim.propose(b"one")
        runtime = sim.node(1)._local.runtime
        runtime.first.alarms.sound("log-corrupt", "a scratch")
        assert "log-damaged" in [alarm.cause for alarm in runtime.survey.own_facts(0).alarms]

        status = runtime.status(runtime.first)
        reply = RPCS["STATUS"].encode_result(status)
        sent = msgspec.json.decode(reply)
        assert (sent["scrub_damage"], sent["alarms"]["data-damaged"]) == (0, 1)
        assert RPCS["STATUS"].decode(reply) == status

        reply = RPCS["OVERVIEW"].encode_result(take_overview(runtime, 0))
        assert ("data-damaged", "log-damaged") in _alarm_names(msgspec.json.decode(reply))
        assert ("data-corrupt", "log-corrupt") in _alarm_names(RPCS["OVERVIEW"].decode(reply))

    with SimCluster(Idle, seed=1, limit=1000) as sim:
        sim.run(story())


def _alarm_names(overview: dict[str, Any]) -> list[tuple[str, str]]:
    return [(alarm["kind"], alarm["cause"]) for alarm in overview["alarms"]]
