"""A log works in the same way whatever its first segment, instance and restart count are."""

from pathlib import Path

import pytest

from log_layout import BLOCK_BYTES, Layout
from paxos.errors import StorageError
from paxos.native.log._segments import LogStore

pytestmark = pytest.mark.slow

ACCEPT = 6
SIZE = 1 << 16


def begin(path: Path, segment: int, restart_count: int) -> None:
    """Writes a log that begins with this segment. A node with this restart count has written it."""
    layout = Layout(SIZE, restart_count=restart_count, oldest=segment, position=(segment, BLOCK_BYTES))
    data = layout.header(segment) + layout.close_write(empty=True)[1]
    (path / "log").mkdir()
    (path / "log" / f"{segment:016x}.seg").write_bytes(data.ljust(SIZE, b"\0"))


@pytest.mark.parametrize(
    ("segment", "instance", "restart_count"),
    [(1, 1, 1), ((1 << 16) - 2, (1 << 16) - 2, (1 << 16) - 2), ((1 << 32) - 2, (1 << 32) - 2, (1 << 32) - 6),
     ((1 << 48) - 30, (1 << 56) - 100, (1 << 32) - 5)],
    ids=["small", "16 bits", "32 bits", "last"],
)  # fmt: skip
def test_a_log_does_not_depend_on_its_first_numbers(
    tmp_path: Path, segment: int, instance: int, restart_count: int
) -> None:
    begin(tmp_path, segment, restart_count)
    places: dict[int, int] = {}
    for start in range(1, 5):
        with LogStore(tmp_path, 1, segment_size=SIZE) as log:
            assert log.restart_count == restart_count + start
            assert [found for _, kind, _, found, _ in log.replay if kind == ACCEPT] == list(places)
            while log.position[0] < segment + 3 * start:
                places[instance] = log.append(ACCEPT, 0, instance, b"%d" % instance * 900)
                log.flush()
                instance += 1
            oldest = segment + 3 * start - 1
            for gone in range(max(segment, oldest - 3), oldest):
                log.recycle(gone)
            places = {number: place for number, place in places.items() if place >= oldest * SIZE}
            assert places
            for number, place in places.items():
                assert log.read(place)[2:] == (number, b"%d" % number * 900)


def test_a_node_whose_restart_count_is_used_up_does_not_start(tmp_path: Path) -> None:
    begin(tmp_path, 1, (1 << 32) - 1)
    with pytest.raises(StorageError, match="replace the node"):
        LogStore(tmp_path, 1, segment_size=SIZE)
