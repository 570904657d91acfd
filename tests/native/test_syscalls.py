"""Calls that only Linux has lie in one place, and have replacements. ``PAXOS_PORTABLE=1 make test-all`` tests those."""

import fcntl
import os
import re
import resource
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from mutation.mutating import without_comments
from paxos import syscalls
from paxos.cli.run_process import raise_file_limit
from ports import free_port
from sources import TOP

LINUX_ONLY = re.compile(
    r"\b(epoll_|EPOLL|eventfd|accept4|pipe2|prctl|adjtimex|sched_[gs]etaffinity|madvise|syscall\(|SYS_|posix_fa|condattr_set"
    r"|f(data)?sync\(|fallocate\(|CLOCK_BOOTTIME|SOCK_(NONBLOCK|CLOEXEC)|F_(SETLEASE|SETSIG|OFD)|os\.O_(DIRECT\b|PATH|TMPFILE)"
    r"|TCP_(INFO|KEEPIDLE|DEFER|USER|CORK|QUICK)|SO_(ATTACH|PEERCRED))|/proc/|<linux/"
)


def test_no_other_module_has_a_call_of_linux_or_a_plain_sync() -> None:
    found = [
        f"{path.relative_to(TOP)}: {call[0]}"
        for path in sorted((TOP / "paxos").rglob("*.p*"))
        if path.suffix in (".py", ".pyx", ".pxd") and path.stem not in ("syscalls", "_syscalls", "_syscalls_maps")
        if LINUX_ONLY.search(text := path.read_text())
        for call in LINUX_ONLY.finditer(without_comments(text))
    ]
    assert not found, found


@pytest.mark.parametrize("sync", [syscalls.sync_all, syscalls.sync_data])
def test_macos_syncs_fully_or_fails(monkeypatch: pytest.MonkeyPatch, sync: Any) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", call := Mock(side_effect=OSError("refused")))
        with pytest.raises(OSError, match="refused"):
            sync(7)
    call.assert_called_once_with(7, 51)


def python(code: str, *arguments: object, **environment: str) -> str:
    command = [sys.executable, "-W", "error", "-c", code, *map(str, arguments)]
    ran = subprocess.run(command, env=os.environ | environment, cwd=TOP, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip()


CLUSTER = """
import os, pathlib, sys
sys.path[:0] = ["tests/support"]
from engines import Engines
from paxos.native.log._segments import LogStore

with LogStore(sys.argv[1] + "/log", 1, segment_size=1 << 16) as log:
    assert "portable" in log.mode, log.mode
c = Engines(pathlib.Path(sys.argv[1]))
c.start()
c.propose(c.wait_leader(), b"value")
c.wait_level()
print(c.values(1), [fd for fd in os.listdir("/proc/self/fd") if "[event" in os.path.realpath(f"/proc/self/fd/{fd}")])
c.stop()
"""


@pytest.mark.processes
def test_the_switch_selects_the_portable_calls(tmp_path: Path) -> None:
    assert python(CLUSTER, tmp_path, PAXOS_PORTABLE="1") == "[b'value'] []"


WITHOUT_PSUTIL = """
import sys
sys.modules["psutil"], sys.stderr = None, sys.stdout
from paxos.cli import main
print(main(["run", "--node-id", "1", "--cluster", "1=127.0.0.1:1", "--path", sys.argv[1], "--set=redis.bind=127.0.0.1:2"]))
"""


@pytest.mark.processes
def test_the_switch_without_psutil_names_the_way_out(tmp_path: Path) -> None:
    told = python(WITHOUT_PSUTIL, tmp_path, PAXOS_PORTABLE="1")
    assert told == "paxos: the portable system calls (PAXOS_PORTABLE) need psutil: pip install psutil\n1"


CHECKSUMS = """
import random, sys
sys.path.insert(0, sys.argv[1])
from paxos.native.protocol._codec import CRC_BY, checksum
data = random.Random(1).randbytes(5000)
print(CRC_BY, [checksum(data[size % 8 : size], size) for size in (*range(70), 5000)])
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("files", [(), ("_crc32c.so",)], ids=["pure Python", "unusable library"])
def test_checksums_need_no_compiled_google_crc32c(tmp_path: Path, files: tuple[str, ...]) -> None:
    _, expected = python(CHECKSUMS, tmp_path).split(" ", 1)
    (tmp_path / "google_crc32c").mkdir()
    for name in ("__init__.py", *files):
        (tmp_path / "google_crc32c" / name).write_text("raise RuntimeWarning")
    assert python(CHECKSUMS + "import paxos.sql.page_store", tmp_path, PAXOS_PORTABLE="0") == f"tables {expected}"


@pytest.mark.linux_calls
def test_a_compiled_google_crc32c_is_used() -> None:
    import google_crc32c

    from paxos.native.protocol._codec import CRC_BY

    assert {"c": "google-crc32c", "python": "tables"}[google_crc32c.implementation] == CRC_BY


def test_both_kinds_of_calls_agree(monkeypatch: pytest.MonkeyPatch) -> None:
    found = []
    for portable in (False, True):
        monkeypatch.setattr(syscalls, "PORTABLE", portable)
        found.append(
            (dict(syscalls.mounted())["/proc"], syscalls.process_start(), syscalls.process_work(os.getpid())[1])
        )
        with pytest.raises((FileNotFoundError, ProcessLookupError)):
            syscalls.process_work(2**22 + 1)  # no process has such a number
    (kind, begun, cpu), (portable_kind, portable_begun, later_cpu) = found
    assert kind == portable_kind
    assert abs(begun - portable_begun) < 10**10
    assert 0 < cpu <= later_cpu


# -- setup.py


SETUP = """
import sys, concurrent.futures.process, Cython.Build, setuptools.command.build_ext
sys.platform, setup = sys.argv[1], {"__name__": "setup"}
try:
    exec(open("setup.py").read(), setup)
except SystemExit as end:
    print(end)
else:
    module = setup["extensions"]()[0]
    print(*module.extra_link_args, *module.extra_compile_args)
"""


def setup(platform: str, cflags: str = "") -> str:
    """Returns the flags of a module, or why setup.py has ended."""
    return python("import warnings; warnings.simplefilter('ignore')" + SETUP, platform, CFLAGS=cflags, PAXOS_DEBUG="0")


@pytest.mark.long
def test_the_cflags_of_the_user_come_last() -> None:
    flags = setup("linux", "-O3 -g -D_FORTIFY_SOURCE=3")
    assert flags.endswith(" -O3 -g -D_FORTIFY_SOURCE=3")
    assert "-fwrapv" in flags
    assert "_FORTIFY_SOURCE=2" not in flags


@pytest.mark.long
def test_macos_gets_no_flags_of_linux() -> None:
    flags = setup("darwin")
    assert "-O2" in flags
    assert not re.search("-Wl,-z|stack-clash", flags)


@pytest.mark.long
def test_windows_is_told_of_wsl() -> None:
    assert re.fullmatch(r"[^.]*install it in WSL \S*\.", setup("win32"))


@pytest.mark.parametrize(("soft", "most", "expected"), [(256, 10_240, 8192), (256, 256, 256), (10**6, 10**6, 10**6)])
def test_the_file_limit_rises_as_far_as_macos_allows(
    monkeypatch: pytest.MonkeyPatch, soft: int, most: int, expected: int
) -> None:
    """macOS reports no hard limit, but it has one."""
    limits = [(soft, resource.RLIM_INFINITY)]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > most:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert raise_file_limit() == limits[-1][0] == expected


THREADS = """
import pathlib, sys, threading, time
import paxos
from paxos.recipes import Counter

def shown(thread):
    return pathlib.Path(f"/proc/self/task/{thread.native_id}/comm").read_text().strip()

before = shown(threading.main_thread())
with paxos.SyncNode.open(sys.argv[1], node_id=1, cluster={1: sys.argv[2]}, state_machine=Counter) as node:
    Counter.on(node, "visits").add(1)
    node.admin.checkpoint()
    for name in ("paxos-1", "paxos-apply-1", "paxos-files_0", "paxos-log-preparer"):
        (thread,) = [each for each in threading.enumerate() if each.name == name]
        while shown(thread) != name[:15]:  # a thread names itself when it first runs
            time.sleep(0.01)
    print(shown(threading.main_thread()) == before)
"""


def test_the_kernel_knows_the_names_of_the_threads_of_a_node(tmp_path: Path) -> None:
    assert python(THREADS, tmp_path, f"127.0.0.1:{free_port()}", PAXOS_PORTABLE="0") == "True"
