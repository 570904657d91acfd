"""Full volumes of real file systems, on loop devices. Some of them need space even to overwrite a file."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import mounts
from ports import free_port
from process_cluster import DEADLINE, wait_until
from worker import Worker

pytestmark = [pytest.mark.programs, pytest.mark.nightly, pytest.mark.mounts, pytest.mark.processes]

VALUE_BYTES = 8000
LIMITS = {"tuning": {"segment_bytes": 1 << 20, "batch_bytes": 1 << 13}, "max_value": 1 << 13, "mirror": False}


@contextmanager
def node_on(volume: mounts.Volume, port: int, folder: str = "data") -> Iterator[Worker]:
    with closing(Worker(volume.path / folder, 1, {1: f"127.0.0.1:{port}"}, prefix=volume.prefix, **LIMITS)) as node:
        node.call("ready", DEADLINE)
        wait_until(lambda: len(list((volume.inside / folder).glob("log/spare-*"))) > 1, "the spares are ready")
        yield node


def write(node: Worker, timeout: float = DEADLINE) -> str:
    """Returns the name of the error, or ""."""
    return str(node.call("try", [timeout, VALUE_BYTES])[0])


@pytest.mark.parametrize(
    ("kind", "copy"),
    [
        ("ext4", "mv data used"),
        ("ext4", "cp -a --sparse=always data used"),
        ("xfs", "cp -a --reflink=always data used"),
        ("xfs", "cp -a --sparse=always --reflink=never data used"),
        ("btrfs", "mv data used"),
    ],
)
def test_a_node_outlives_a_full_volume(kind: str, copy: str, tmp_path: Path) -> None:
    port = free_port()
    with mounts.volume(kind, tmp_path) as volume:
        with node_on(volume, port) as node:
            assert not write(node)
        volume.run(copy)
        with node_on(volume, port, "used") as node:
            volume.fill()
            assert "DiskFull" in (write(node, 1) for _ in range(5000))  # a write in flight may time out before
            volume.free()
            wait_until(lambda: not write(node), "the node takes writes again")


def test_a_node_starts_on_a_full_btrfs(tmp_path: Path) -> None:
    port = free_port()
    with mounts.volume("btrfs", tmp_path) as volume:
        with node_on(volume, port) as node:
            assert not write(node)
        volume.fill()
        with node_on(volume, port) as node:
            assert not write(node)


@pytest.mark.parametrize(
    ("kind", "copy"), [("xfs", "cp -a --reflink=always data copy"), ("btrfs", "btrfs -q subvolume snapshot . copy")]
)
def test_a_stop_after_a_snapshot_names_the_volume_and_loses_nothing(
    kind: str, copy: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    port, acknowledged = free_port(), 0
    with mounts.volume(kind, tmp_path) as volume:
        with node_on(volume, port) as node:
            assert not write(node)
            volume.run(copy)
            volume.fill()
            with pytest.raises(AssertionError, match="the worker ended with 74"):  # noqa: PT012
                while not write(node):
                    acknowledged = node.call("status")["applied"]
        said = capfd.readouterr().err
        assert f"in {volume.path}/data: No space left on device" in said
        assert "The volume is full" in said
        volume.free()
        with node_on(volume, port) as node:
            assert node.call("status")["applied"] >= max(acknowledged, 1)
            assert not write(node)


CALL_ON_A_FULL_VOLUME = """
import faulthandler, pathlib, sys
from paxos.group.applying.deaths import mapped_slots
from paxos.native.engine._running import VALUE, CallSlots, RunningCall

def wait_and_call_again():
    outer.begin(VALUE, 7)
    print(flush=True)
    input()
    inner.run(2, lambda: (inner.begin(VALUE, 8), print([call[2][2] for call in slots.calls()])))

if sys.argv[2] == "before":
    faulthandler.enable()
slots, outer, inner = CallSlots(mapped_slots(pathlib.Path(sys.argv[1]))), RunningCall(), RunningCall()
if sys.argv[2] == "after":
    faulthandler.enable()
for running in outer, inner:
    running.attach(slots, 0, b"", False, 1)
outer.run(1, wait_and_call_again)
"""


@pytest.mark.parametrize("faulthandler", ["never", "before", "after"])
def test_the_running_calls_need_no_space(faulthandler: str, tmp_path: Path) -> None:
    with mounts.volume("btrfs", tmp_path) as volume:
        command = [*volume.prefix, sys.executable, "-c", CALL_ON_A_FULL_VOLUME, volume.path, faulthandler]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            process.stdout.readline()
            volume.fill()
            said = process.communicate("\n")[0]
        assert process.returncode != -signal.SIGBUS
        assert said == "[7, 8]\n"
