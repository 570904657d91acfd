"""Each moment of a short log, against a table."""

from datetime import UTC, datetime, timedelta
from itertools import product
from unittest.mock import Mock

import pytest

from paxos.group.system.records import SYSTEM_ID, Stamp
from paxos.machine.context import epoch_at
from paxos.offline import moments
from paxos.offline.history import history

#: The times of the instances in ms. 0: no timestamp. At instance 3 the clocks were ahead. An exact time names its instance.
TIMES = [2, 0, 4, 10, 0, 6, 8, 12]


def at(ms: int) -> datetime:
    return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(milliseconds=ms)


def source(gone: int = -1) -> Mock:
    log = [[(0, [b"v"]), (SYSTEM_ID, [Stamp(0, ms and moments.wall_at(at(ms))).encode()])] for ms in TIMES]
    made = Mock(first=0, end=8, checkpoints=[])
    made.skips.is_left_out = made.skips.decided = lambda id_: id_ if id_.instance == 2 else None
    made.instances = lambda first: [each for each in enumerate(log) if first <= each[0] != gone]
    return made


def test_a_state_ends_where_the_clocks_have_reached_a_time_for_good() -> None:
    for ms, end in enumerate([2, 2, 3, 5, 6, 6, 7, 3, 7, 7, 8], 3):
        moments.cut(whole := source(), at(ms))
        whole.limit.assert_called_once_with(0, end)
    for ms, why in (2, "only with instance 0, at 2030-01-01T00:00:00.002Z"), (13, "has deleted instance 5"):
        with pytest.raises(moments.TooEarly, match=why):
            moments.cut(source(gone=5), at(ms))
    group = Mock(first=3, row=Mock(epoch=epoch_at(wall := moments.wall_at(at(4)))), earliest=lambda: (3, wall))
    for require, ms, why in (moments.require_group, 4, "was made"), (moments.require_values, 5, "2: --before 3"):
        require(group, at(ms))
        with pytest.raises(moments.TooEarly, match=why):
            require(group, at(ms - 1))


def test_a_history_has_each_instance_or_names_the_gap() -> None:
    for gone, since, before in product([-1, 0, 4, 7], [0, 2, 5], [0, 3, 5, 7, 9]):
        found, wanted = [*history(source(gone), since, before, None, Mock(), gap := Mock())], range(8)[since:before]
        assert [(each.instance, each.notes) for each in found] == [
            (each, ["skipped"] * (each == 2)) for each in wanted if each != gone
        ]
        assert [call.args[:2] for call in gap.mock_calls] == [(gone, gone)] * (gone in wanted)
