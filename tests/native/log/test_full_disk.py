"""A full disk and a disk that hangs (rule 25), with real processes: made by the shim, and by a small file system."""

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import mounts
import shim
from marks import long_cases
from ports import free_port
from process_cluster import wait_until
from worker import Worker

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SEGMENT = 1 << 17
VALUE = 8000
LIMITS = {"tuning": {"segment_bytes": SEGMENT, "batch_bytes": 1 << 13}, "max_value": 1 << 13, "log_budget": 1 << 30}


class Trio:
    """Three nodes in processes of their own."""

    def __init__(
        self,
        base: Path,
        environment: Callable[[int], Mapping[str, str]] = lambda node: {},
        prefix: Callable[[int], Sequence[str]] = lambda node: (),
    ) -> None:
        self.base = base
        self.environment = environment
        self.prefix = prefix
        self.addresses = {i: f"127.0.0.1:{free_port()}" for i in (1, 2, 3)}
        self.workers: dict[int, Worker] = {}
        for node in self.addresses:
            self.data(node).mkdir(parents=True)
        for node in self.addresses:
            self.start(node)

    def data(self, node: int) -> Path:
        return self.base / str(node)

    def start(self, node: int) -> None:
        self.workers[node] = Worker(
            self.data(node),
            node,
            self.addresses,
            prefix=self.prefix(node),
            environment=self.environment(node),
            **LIMITS,
        )

    def close(self) -> None:
        for worker in self.workers.values():
            worker.close()

    def status(self, node: int) -> dict[str, Any]:
        status: dict[str, Any] = self.workers[node].call("status")
        return status

    def propose(self, node: int, timeout: float = 5.0) -> str:
        """Proposes a value. Returns the type of the error, or an empty string."""
        return str(self.workers[node].call("try", [timeout, VALUE])[0])

    def others(self, node: int) -> list[int]:
        return [other for other in self.addresses if other != node]

    def leader(self, among: Sequence[int] | None = None) -> int:
        """The leader on which all these nodes agree, if it is one of them, and otherwise 0."""
        among = among or list(self.addresses)
        seen = {self.status(node)["leader_id"] for node in among}
        return seen.pop() if len(seen) == 1 and seen <= set(among) else 0

    def level(self) -> bool:
        states = [self.status(node) for node in self.addresses]
        return len({(s["chosen"], s["applied"], s["checksum"]) for s in states}) == 1

    def write(self, node: int, until: Callable[[], bool], what: str) -> int:
        """Proposes at this node until the condition holds, and returns how many proposals succeeded."""
        answered = 0

        def step() -> bool:
            nonlocal answered
            if until():
                return True
            answered += self.propose(node) == ""
            return False

        wait_until(step, what)
        return answered


@contextmanager
def trio(base: Path, **options: Any) -> Iterator[Trio]:
    with closing(Trio(base, **options)) as made:
        for worker in made.workers.values():
            worker.call("ready", 60)
        yield made


def check_full_disk(nodes: Trio, full: int, fill: Callable[[], None], free: Callable[[], None], restart: bool) -> None:
    """Fills the disk of the node `full`, which is the leader, and frees it again."""
    one, other = nodes.others(full)
    fill()
    nodes.write(one, lambda: bool(nodes.status(full)["disk_full"]), "the node notices that its disk is full")
    wait_until(lambda: nodes.leader([one, other]), "another node takes over")
    error, text = nodes.workers[full].call("try", [5.0, VALUE])
    assert error == "DiskFull"
    assert str(nodes.data(full)) in text
    # The node still accepts and applies the values that the others choose,
    records = nodes.status(full)["log_records"]
    assert nodes.propose(one) == ""
    wait_until(nodes.level, "the node with the full disk catches up")
    assert nodes.status(full)["log_records"] > records
    # until its reserve is used up. Then it takes part no more, but its process stays alive.
    assert nodes.write(
        one, lambda: nodes.status(full)["chosen"] + 20 < nodes.status(one)["chosen"], "the reserve is used up"
    )
    assert nodes.workers[full].process.poll() is None
    if restart:
        nodes.workers[full].close()
        free()
        nodes.start(full)
        nodes.workers[full].call("ready", 60)
    else:
        free()
    wait_until(lambda: not nodes.status(full)["disk_full"], "the node notices that there is room again")
    assert nodes.propose(full) == ""
    wait_until(nodes.level, "all nodes have caught up")


@pytest.mark.parametrize("slow", [False, *long_cases(True)])
@pytest.mark.parametrize("restart", [False, *long_cases(True)])
def test_a_node_recovers_when_its_full_disk_has_room_again(
    tmp_path: Path, shim_library: Path, restart: bool, slow: bool
) -> None:
    def environment(node: int) -> Mapping[str, str]:
        return shim.environment(shim_library, tmp_path / "data" / str(node), full=tmp_path / f"full{node}", slow=slow)

    with trio(tmp_path / "data", environment=environment) as nodes:
        full = wait_until(nodes.leader, "a leader")
        mood = tmp_path / f"full{full}"
        check_full_disk(nodes, full, mood.touch, mood.unlink, restart)


@pytest.mark.long
@pytest.mark.mounts
def test_a_node_recovers_from_a_full_file_system(tmp_path: Path) -> None:
    """Works without the shim: each node has a file system of 8 MiB in a mount namespace of its own, and another file
    fills it."""

    def prefix(node: int) -> Sequence[str]:
        return mounts.prefix("8m", tmp_path / "data" / str(node))

    with trio(tmp_path / "data", prefix=prefix) as nodes:
        full = wait_until(nodes.leader, "a leader")
        ballast = mounts.inside(nodes.workers[full].process.pid, nodes.data(full)) / "ballast"

        def fill() -> None:
            with pytest.raises(OSError, match="No space left"):
                shutil.copyfile("/dev/zero", ballast)

        check_full_disk(nodes, full, fill, ballast.unlink, restart=False)


@pytest.mark.long
@pytest.mark.parametrize("slow", [False, True])
def test_a_leader_whose_disk_hangs_is_replaced_and_recovers(tmp_path: Path, shim_library: Path, slow: bool) -> None:
    def environment(node: int) -> Mapping[str, str]:
        return shim.environment(shim_library, tmp_path / "data" / str(node), hang=tmp_path / f"hang{node}", slow=slow)

    with trio(tmp_path / "data", environment=environment) as nodes:
        hung = wait_until(nodes.leader, "a leader")
        one, other = nodes.others(hung)
        mood = tmp_path / f"hang{hung}"
        mood.touch()
        nodes.propose(one, 1.0)  # the value may be chosen or not; either way the leader's disk now hangs in a write
        wait_until(lambda: nodes.leader([one, other]), "another node takes over")
        before = nodes.status(hung)["log_records"]
        for _ in range(20):
            assert nodes.propose(other) == ""
        assert nodes.status(hung)["log_records"] == before
        mood.unlink()
        wait_until(lambda: nodes.status(hung)["role"] == "follower", "the old leader steps down")
        wait_until(nodes.level, "all nodes have caught up")
        assert nodes.propose(hung) == ""
        assert nodes.workers[hung].process.poll() is None
