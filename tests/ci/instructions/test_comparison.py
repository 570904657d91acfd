"""How ``make instructions`` reads profiles and decides. These tests need no valgrind."""

import json
from pathlib import Path

import click
import pytest

from ci.instructions import __main__ as command
from ci.instructions.counting import NotCompared, costs

PROFILE = """\
ob=tree/paxos/native/engine/_receiver.cpython-314.so
fn=__pyx_f_5paxos_6native_6engine_9_receiver_8Receiver_answer.isra.0
0 1
cob=libc.so.6
cfn=malloc
calls=1 0
0 20
cfn=__pyx_f_5paxos_6native_6engine_9_receiver_other
calls=1 0
0 300
ob=libc.so.6
fn=malloc
0 20
"""


def rows(step: float) -> dict[str, float]:
    return {"core": 900 + step}


def test_a_module_pays_only_for_calls_that_leave_the_package() -> None:
    name = "paxos.native.engine._receiver"
    assert list(costs(PROFILE)) == [(name, 1), (name, 20)]


def test_a_rise_above_the_limit_fails() -> None:
    command.compare(rows(100), rows(149))
    with pytest.raises(click.ClickException, match="more than 5%: core"):
        command.compare(rows(100), rows(151))


@pytest.mark.parametrize(("first", "second", "taken"), [(149, 0, 149), (151, 120, 120), (151, 160, 151)])
def test_only_a_rise_is_counted_again(monkeypatch: pytest.MonkeyPatch, first: int, second: int, taken: int) -> None:
    monkeypatch.setattr(command, "count", lambda tree, moved=False: rows(second if moved else first))
    assert command.count_against(rows(100)) == rows(taken)


def test_the_counts_of_other_tools_are_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "BASELINE", tmp_path / "baseline.json")
    command.BASELINE.write_text(json.dumps({"tools": {"Cython": "1"}, "rows": rows(100)}))
    monkeypatch.setattr(command, "tools", lambda: {"Cython": "1"})
    assert command.baseline() == rows(100)
    monkeypatch.setattr(command, "tools", lambda: {"Cython": "2"})
    with pytest.raises(NotCompared, match="nothing was compared"):
        command.baseline()
