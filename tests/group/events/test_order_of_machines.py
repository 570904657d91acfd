"""Each node runs the state machines of bytes itself. Their events still have one order (rule 48)."""

import pytest

import paxos
from paxos.group.system.machines import Machines
from paxos.group.system.records import SYSTEM_ID, Stamp
from paxos.group.system.skip_list import SkipList


class Talker(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        self.emit("applied", value)

    def wake_at(self) -> float:
        return 0

    def wake(self) -> None:
        self.emit("woken", b"")


@pytest.mark.parametrize("listed", [(0, 5), (5, 0)])
def test_state_machines_of_bytes_run_in_the_order_of_their_ids(listed: tuple[int, int]) -> None:
    machines = Machines({id_: Talker() for id_ in listed}, {}, SkipList())
    machines.apply(0, [(5, [b"a"]), (0, [b"b"]), (SYSTEM_ID, [Stamp(clock=1).encode()])])
    events = [(machine, topic) for _, _, machine, topic, _ in machines.system.events.after(0)]
    assert events == [(0, b"woken"), (5, b"woken"), (0, b"applied"), (5, b"applied")]
