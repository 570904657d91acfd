"""The system calls of Python code that differ between Linux and macOS. ``_kernel.pyx`` has those of native code.

No other module uses a call that only Linux has. Each such call has a *portable* replacement. macOS always uses these.
With ``PAXOS_PORTABLE=1`` in the environment, Linux uses them, too, so that the tests can run on them there.
"""

from __future__ import annotations

import fcntl
import os
import re
import resource
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

PORTABLE: Final = sys.platform != "linux" or os.environ.get("PAXOS_PORTABLE", "") not in ("", "0")
#: The name of the call that makes written bytes durable.
DATA_SYNC: Final = "F_FULLFSYNC" if sys.platform == "darwin" else "fdatasync"
#: The most bytes in the path of a socket.
LONGEST_SOCKET_PATH: Final = 107 if sys.platform == "linux" else 103

_TIME_ERROR: Final = 5  # the result of adjtimex() if nothing keeps the clock right


def _psutil() -> Any:
    """Returns the package psutil, which pip installs by itself only on other systems than Linux."""
    try:
        import psutil
    except ModuleNotFoundError as error:
        message = "the portable system calls (PAXOS_PORTABLE) need psutil: pip install psutil"
        raise ModuleNotFoundError(message, name="psutil") from error
    return psutil


# -- files


def sync_all(fd: int) -> None:
    """Makes a file durable, or the names in a directory."""
    if sys.platform == "darwin":
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # fsync() leaves the bytes in the cache of the drive
    else:
        os.fsync(fd)


def sync_path(path: str | os.PathLike[str]) -> None:
    """Does :func:`sync_all` for a file or a directory that is not open."""
    fd = os.open(path, os.O_RDONLY)
    try:
        sync_all(fd)
    finally:
        os.close(fd)


def sync_data(fd: int) -> None:
    """Makes the bytes and the length of a file durable."""
    if sys.platform == "darwin":
        sync_all(fd)
    else:
        os.fdatasync(fd)


def is_open_only_here(fd: int) -> bool:
    """Returns True if it is certain that no other descriptor of any process refers to this file."""
    if PORTABLE:
        return False
    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # the usual signal of a lease would end the process
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except BlockingIOError:
        return False
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


def mounted() -> list[tuple[str, str]]:
    """Returns the mount point and the kind of each file system. A later entry hides an earlier one at the same point."""
    if PORTABLE:
        psutil = _psutil()
        return [(each.mountpoint, each.fstype) for each in psutil.disk_partitions(all=True)]
    found = []
    for line in Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape").splitlines():
        before, _, after = line.partition(" - ")
        found.append(
            (re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), before.split()[4]), after.split()[0])
        )
    return found


# -- sockets


def keep_alive(sock: socket.socket, silent: int, every: int, times: int) -> None:
    """Probes a connection after ``silent`` seconds, and then ``every`` so many. It ends after ``times`` lost probes."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "darwin":
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE, silent)
    else:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, silent)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, every)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, times)


def defer_accept(listening: socket.socket, seconds: int) -> None:
    """Lets the kernel keep a new connection to itself until the client speaks, if it can."""
    if not PORTABLE:
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, seconds)


# -- processes


def _stat(process: int | str) -> list[bytes]:
    """Returns the fields of /proc/PID/stat after the name of the program."""
    return Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()


def process_start() -> int:
    """Returns the time in ns since the epoch at which this process has begun. Raises OSError if that is hidden."""
    if PORTABLE:
        psutil = _psutil()
        begun = psutil.Process().create_time()
        if sys.platform == "darwin":
            return int(begun * 1e9)
        ticks = round((begun - psutil.boot_time()) * os.sysconf("SC_CLK_TCK"))  # its boot time has only whole seconds
    else:
        ticks = int(_stat("self")[19])
    since_boot: int = (ticks + 1) * 10**9 // os.sysconf("SC_CLK_TCK")
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + since_boot


def process_work(pid: int) -> tuple[int, int]:
    """Returns how many bytes a process has read and written, and its CPU time in hundredths of a second.

    If the bytes are unknown, both numbers are the CPU time. Raises OSError if the process has ended.
    """
    if PORTABLE:
        psutil = _psutil()
        try:
            cpu = round(100 * sum(psutil.Process(pid).cpu_times()[:2]))
        except psutil.Error as error:
            raise ProcessLookupError(str(error)) from error
        return cpu, cpu
    cpu = sum(map(int, _stat(pid)[11:13]))
    try:
        words = Path(f"/proc/{pid}/io").read_text().split()  # rchar: 5 wchar: 7 …
    except (FileNotFoundError, PermissionError):
        return cpu, cpu
    return int(words[1]) + int(words[3]), cpu


def peak_memory() -> int:
    """Returns the most bytes of memory that this process has taken so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def offer_to_oom_killer() -> None:
    """Asks the kernel to end this process first if memory runs out. The portable calls do nothing."""
    if not PORTABLE:
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")


# -- the machine


def boot_name() -> str:
    """Returns a name that only the processes under one running kernel share. Empty if the kernel hides it."""
    if sys.platform == "darwin":
        import ctypes

        name, size = ctypes.create_string_buffer(64), ctypes.c_size_t(63)
        ctypes.CDLL(None).sysctlbyname(b"kern.bootsessionuuid", name, ctypes.byref(size), None, ctypes.c_size_t(0))
        return name.value.decode()
    path = Path("/proc/sys/kernel/random/boot_id")
    return path.read_text().strip() if path.exists() else ""


def clock_name() -> bytes:
    """Returns a name for the clock that times leases.

    Two processes get the same name only if they use the same clock. Empty if the kernel hides it.
    """
    boot, namespace = boot_name(), Path("/proc/self/ns/time")
    return f"{boot} {namespace.readlink() if namespace.is_symlink() else ''}".encode() if boot else b""


def clock_is_synchronized() -> bool | None:
    """Returns whether a service keeps the wall clock right, or None if that is unknown."""
    if PORTABLE:
        return None
    import ctypes

    state: int = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))  # a struct timex of zeros changes nothing
    return None if state < 0 else state != _TIME_ERROR


def available_memory(root: Path = Path("/")) -> int:
    """Returns the memory that this process may use, in bytes: that of the machine, or less if a control group has a
    limit, as in a container."""
    return min([os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"), *_group_limits(root)])


def _group_limits(root: Path) -> Iterator[int]:
    groups = root / "proc/self/cgroup"
    for line in groups.read_text().splitlines() if groups.exists() else ():
        _, kinds, own = line.split(":", 2)
        if kinds not in ("", "memory"):
            continue
        folder, name = ("", "memory.max") if not kinds else ("memory", "memory.limit_in_bytes")
        # A limit of a group also holds for the groups in it. A container may see its own group as the top.
        path = Path(own.lstrip("/"))
        for group in (path, *path.parents):
            file = root / "sys/fs/cgroup" / folder / group / name
            if file.exists() and (text := file.read_text().strip()).isdigit():
                yield int(text)


def _lock_byte(descriptor: int, number: int, kind: int, asks: bool) -> int:
    """Calls F_OFD_GETLK or F_OFD_SETLK, which not each Python names. Returns the kind of lock in the answer."""
    if sys.platform == "darwin":
        answer = fcntl.fcntl(descriptor, 92 if asks else 90, struct.pack("qqihh", number, 1, 0, kind, 0))[20:]
    else:
        answer = fcntl.fcntl(descriptor, 36 if asks else 37, struct.pack("hhqqi0q", kind, 0, number, 1, 0))
    return int.from_bytes(answer[:2], sys.byteorder)


def share_byte(descriptor: int, number: int, locked: bool) -> None:
    """Takes or ends a shared lock on a byte of a file or folder. It belongs to the descriptor, not to the process."""
    _lock_byte(descriptor, number, fcntl.F_RDLCK if locked else fcntl.F_UNLCK, False)


def byte_is_locked(path: str, number: int) -> bool:
    """Returns whether somebody has such a lock. It never waits."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return _lock_byte(descriptor, number, fcntl.F_WRLCK, True) != fcntl.F_UNLCK
    finally:
        os.close(descriptor)


def has_greenlets() -> bool:
    """Returns whether gevent has replaced the threads of this process. Does not import gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
