"""The system calls of Python code that differ between Linux and macOS. ``_syscalls.pyx`` has those of native code.

No other module makes a Linux-only call. Each such call has a *portable* fallback, which macOS always uses.
With ``PAXOS_PORTABLE=1`` in the environment, Linux uses the fallbacks too, so that they can be tested on Linux. That needs
psutil. ``PAXOS_PORTABLE=1 make test-all`` skips the tests of these differences:

    Linux uses                 the fallback
    epoll, eventfd             poll and a pipe
    O_DIRECT, O_DSYNC          a write and a sync. macOS needs F_FULLFSYNC, because its fsync leaves bytes in the drive's cache
    fallocate, chattr +C       writes zeros, which share the disk with the log. A full volume may end the process
    deletion in steps          deletes a large file at once, and the log may wait for the disk meanwhile
    TCP_INFO                   the limits of TCP. If a firewall forgets a connection, an election may take 5 s longer
    TCP_DEFER_ACCEPT           a time limit. A flood of silent clients may delay a health check
    prctl                      a thread of the mirror that looks for its node
    a mirror's written bytes   its CPU time, so a mirror in an endless loop counts as working
    malloc_trim, the OOM score none: the system chooses when memory returns, and which process ends
    adjtimex                   none: ``paxos doctor`` asks the user to check the clock

On macOS, the scrub may read from the page cache, and then finds corruption only after the file has left it.
"""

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
from io import FileIO
from pathlib import Path
from typing import Any, Final

PORTABLE: Final = sys.platform != "linux" or os.environ.get("PAXOS_PORTABLE", "") not in ("", "0")
#: The name of the call that makes written bytes durable.
DATA_SYNC: Final = "F_FULLFSYNC" if sys.platform == "darwin" else "fdatasync"
#: The maximum length of a Unix socket path, in bytes.
SOCKET_PATH_BYTES: Final = 107 if sys.platform == "linux" else 103
_MONOTONIC_CLOCK: Final = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)  # macOS uses the first
BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC_RAW)  # macOS uses the second

_TIME_ERROR_CODE: Final = 5  # the result of adjtimex() if the clock is not synchronized


def _psutil() -> Any:
    """Returns the psutil package, which pip installs automatically only on systems other than Linux."""
    try:
        import psutil
    except ModuleNotFoundError as error:
        message = "the portable system calls (PAXOS_PORTABLE) need psutil: pip install psutil"
        raise ModuleNotFoundError(message, name="psutil") from error
    return psutil


# -- files


def sync_all(fd: int) -> None:
    """Makes a file, or the entries of a directory, durable."""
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
    fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO, the default signal of a file lease, would kill the process
    try:
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except BlockingIOError:
        return False
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


def memory_file(size: int) -> FileIO:
    """Returns a new file of zeros that exists only in memory. It has no fallback. Some builds of Python lack the call."""
    import ctypes

    if (fd := ctypes.CDLL(None, use_errno=True).memfd_create(b"paxos", 1 | 2)) < 0:  # MFD_CLOEXEC, MFD_ALLOW_SEALING
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    file = FileIO(fd, "r+")
    try:
        file.truncate(size)
    except OSError:
        file.close()
        raise
    return file


def seal(file: FileIO, *, writes: bool) -> None:
    """Fixes the size of a :func:`memory_file` for good. With ``writes``, only the present mappings can still change it."""
    # F_ADD_SEALS: F_SEAL_SEAL, SHRINK, GROW and FUTURE_WRITE
    fcntl.fcntl(file, 1033, 1 | 2 | 4 | (16 if writes else 0))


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
    """Enables TCP keepalive: probes after ``silent`` idle seconds, at intervals of ``every``, until ``times`` are lost."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "darwin":
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE, silent)
    else:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, silent)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, every)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, times)


def limit_retransmission(sock: socket.socket, seconds: int) -> None:
    """Ends a TCP connection whose sent bytes stay unacknowledged for so long. Keepalive covers only idle connections."""
    if sys.platform == "darwin":
        sock.setsockopt(socket.IPPROTO_TCP, 0x80, seconds)  # TCP_RXT_CONNDROPTIME
    else:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * seconds)


def defer_accept(listening: socket.socket, seconds: int) -> None:
    """Asks the kernel to defer accepting a connection until the client sends data, where supported."""
    if not PORTABLE:
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, seconds)


# -- processes


def _stat(process: int | str) -> list[bytes]:
    """Returns the fields of /proc/PID/stat after the name of the program."""
    return Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()


def wall_clock() -> int:
    """Like ``time.time_ns``, which freezegun replaces in a user's tests."""
    return time.clock_gettime_ns(time.CLOCK_REALTIME)


def monotonic() -> float:
    """Like ``time.monotonic``. With freezegun, that function gives some threads the frozen time and others the real one."""
    return time.clock_gettime(_MONOTONIC_CLOCK)


def boottime() -> float:
    """Like :func:`monotonic`, but it also counts the time in which the machine was suspended. Leases need that."""
    return time.clock_gettime(BOOT_CLOCK)


def process_start() -> int:
    """Returns the start time of this process, in ns since the epoch. Raises OSError if it is unavailable."""
    if PORTABLE:
        psutil = _psutil()
        begun = psutil.Process().create_time()
        if sys.platform == "darwin":
            return int(begun * 1e9)
        ticks = round((begun - psutil.boot_time()) * os.sysconf("SC_CLK_TCK"))  # psutil's boot time is in whole seconds
    else:
        ticks = int(_stat("self")[19])  # starttime
    since_boot: int = (ticks + 1) * 10**9 // os.sysconf("SC_CLK_TCK")
    return wall_clock() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + since_boot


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
    cpu = sum(map(int, _stat(pid)[11:13]))  # utime and stime
    try:
        words = Path(f"/proc/{pid}/io").read_text().split()  # rchar: 5 wchar: 7 …
    except FileNotFoundError, PermissionError:
        return cpu, cpu
    return int(words[1]) + int(words[3]), cpu


def peak_memory() -> int:
    """Returns the peak resident memory of this process, in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def trim_heap() -> None:
    """Gives free memory back to the system. Only glibc needs to be asked."""
    import ctypes

    if not PORTABLE and hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


def offer_to_oom_killer() -> None:
    """Asks the kernel to kill this process first if memory runs out. Does nothing in portable mode."""
    if not PORTABLE:
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")


def process_name() -> str:
    """Returns the id and the host of this process, for people. Do not cache it, because a fork changes it."""
    return f"process {os.getpid()} on {ascii(os.uname().nodename)[1:-1]:.64}"


# -- the machine


def boot_name() -> str:
    """Returns the boot id, which only processes under the same running kernel share. Empty if it is unavailable."""
    if sys.platform == "darwin":
        import ctypes

        name, size = ctypes.create_string_buffer(64), ctypes.c_size_t(63)
        ctypes.CDLL(None).sysctlbyname(b"kern.bootsessionuuid", name, ctypes.byref(size), None, ctypes.c_size_t(0))
        return name.value.decode()
    path = Path("/proc/sys/kernel/random/boot_id")
    return path.read_text().strip() if path.exists() else ""


def clock_name() -> bytes:
    """Returns a name for the clock that times leases.

    Two processes get the same name only if they use the same clock. The name is empty if the boot id is unavailable.
    """
    boot, namespace = boot_name(), Path("/proc/self/ns/time")
    return f"{boot} {namespace.readlink() if namespace.is_symlink() else ''}".encode() if boot else b""


def network_name() -> str:
    """Returns a name that two processes share only if they have the same abstract Unix sockets. Empty: there are none."""
    namespace = Path("/proc/self/ns/net")
    return f"{boot_name()} {namespace.readlink()}" if not PORTABLE and namespace.is_symlink() else ""


def clock_is_synchronized() -> bool | None:
    """Returns whether a time service synchronizes the wall clock, or None if that is unknown."""
    if PORTABLE:
        return None
    import ctypes

    state: int = ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512))  # a struct timex of zeros changes nothing
    return None if state < 0 else state != _TIME_ERROR_CODE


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
        # A cgroup's limit also applies to its descendants. A container may see its own cgroup as the root.
        path = Path(own.lstrip("/"))
        for group in (path, *path.parents):
            file = root / "sys/fs/cgroup" / folder / group / name
            if file.exists() and (text := file.read_text().strip()).isdigit():
                yield int(text)


def _lock_byte(descriptor: int, number: int, kind: int, asks: bool) -> int:
    """Calls F_OFD_GETLK or F_OFD_SETLK by number, since some Python builds lack the names. Returns the reported lock type."""
    if sys.platform == "darwin":
        # struct flock has start, length, pid, type and whence here. On Linux, it begins with the type and whence.
        answer = fcntl.fcntl(descriptor, 92 if asks else 90, struct.pack("qqihh", number, 1, 0, kind, 0))[20:]
    else:
        answer = fcntl.fcntl(descriptor, 36 if asks else 37, struct.pack("hhqqi0q", kind, 0, number, 1, 0))
    return int.from_bytes(answer[:2], sys.byteorder)


def share_byte(descriptor: int, number: int, locked: bool) -> None:
    """Acquires or releases a shared lock on one byte of a file or folder. The descriptor owns the lock, not the process."""
    _lock_byte(descriptor, number, fcntl.F_RDLCK if locked else fcntl.F_UNLCK, False)


def byte_is_locked(path: str, number: int) -> bool:
    """Returns whether any descriptor holds a lock on this byte; see :func:`share_byte`. Never blocks."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return _lock_byte(descriptor, number, fcntl.F_WRLCK, True) != fcntl.F_UNLCK
    finally:
        os.close(descriptor)


def has_greenlets() -> bool:
    """Returns whether gevent has replaced the threads of this process. Does not import gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
