"""The gate keeps connections out only for a short time, and it lets members in (rule 40)."""

import pytest
from model_checking._bare_gate import BareGate

MS = 10**6
IPV4 = "::ffff:127.0.0.1"
#: Each of these differs from ::1 in only one of its four words.
NEAR = ["1::1", "0:0:1::1", "::1:0:0:1", "::2"]


@pytest.mark.parametrize(("busy", "other"), [("::1", "::2"), ("::2", "::1")], ids=["member", "non-member"])
def test_past_work_keeps_connections_out_for_only_two_seconds(busy: str, other: str) -> None:
    gate = BareGate(["::1"])
    for _ in range(3):
        gate.charge(busy, 1000 * MS)
    gate.wait(1999 * MS)
    assert not gate.admits(busy)
    assert gate.admits(other)
    gate.wait(MS)
    assert gate.admits(busy)


@pytest.mark.parametrize(
    ("source", "members", "passes"),
    [
        ("::1", [*NEAR, "::1"], True),
        ("::1", [*NEAR, "0.0.0.1"], False),
        (IPV4, ["127.0.0.2", "127.0.0.1"], True),
        (IPV4, ["::1", "127.0.0.2"], False),
    ],
)
def test_the_gate_compares_the_whole_address(source: str, members: list[str], passes: bool) -> None:
    gate = BareGate(members)
    gate.charge("192.0.2.1", 1000 * MS)
    assert gate.admits(source) == passes
