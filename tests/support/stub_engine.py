"""The base class of the objects that stand in for an engine in tests."""

from typing import Self

from paxos.native.engine._meter import Meter
from paxos.native.engine.engine_status import EngineLink


class StubEngine:
    """Stands for the first group of node 1 in a bootstrapped cluster of three, and for the node itself."""

    id, node_id, restart_count, incarnation = 0, 1, 1, f"{1:016x}" * 2
    _read_token = 0

    @property
    def node(self) -> Self:
        return self

    def ensure_process(self) -> None:
        """The test does not fork."""

    def set_wall_clock(self, offset: int) -> None:
        """The stub makes no stamps."""

    def majority_wall_offset(self) -> int:
        return 0

    def next_read_token(self) -> int:
        self._read_token += 1
        return self._read_token

    def new_meter(self) -> Meter:
        return Meter()

    def histograms(self) -> tuple[tuple[list[tuple[float, int]], float], ...]:
        return (([(float("inf"), 0)], 0.0),) * 2

    def knows_cluster(self) -> bool:
        return False

    def bootstrapped(self) -> bool:
        return True

    def peers(self) -> dict[int, bool]:
        return {2: True, 3: True}

    def links(self) -> dict[int, EngineLink]:
        return {}

    def oldest_log_user(self) -> int | None:
        return None

    def log_used(self) -> int:
        return 0

    def log_capacity(self) -> int:
        return 1 << 40

    def chosen(self) -> int:
        return 0

    def first_instance(self) -> int:
        return 0

    def replaced(self) -> bool:
        return False
