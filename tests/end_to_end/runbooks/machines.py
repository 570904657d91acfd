"""The network, the machines, and the programs beside them. This code runs in the namespaces that ``__main__`` makes."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

#: The address of the operator's computer, which also has the bucket and Prometheus.
COMPUTER = "10.0.0.9"
USER = "ada"
#: The machines have the version that has built their wheel.
PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
#: The limit for one block or one wait, with much room for a busy host.
DEADLINE_SECONDS = 600
#: All that the commands have printed.
transcript: list[str] = []


def _has_failed(done: subprocess.CompletedProcess[str]) -> bool:
    """Other programs on the host can slow its disk down. If ``paxos status`` has only this complaint, it has not failed."""
    advice = re.findall("what to do: (.*)", done.stdout)
    if done.returncode == 3 and advice and all("other load on this disk" in each for each in advice):
        return False
    return done.returncode != 0


def run(
    where: str,
    script: str,
    through: Sequence[str] = (),
    *,
    fails: bool = False,
    typed: str = "",
    cwd: Path | None = None,
) -> str:
    """Runs a shell script, and returns its output. Each of its commands must succeed, unless it ``fails``.

    Its input is a terminal, at which the user has ``typed`` the answers to its questions.
    """
    print("".join(f"{where}$ {line}\n" for line in script.splitlines()), end="")
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, f"{typed}\x04".encode())  # Ctrl-D ends a question that nobody expects
        done = subprocess.run(
            [*through, "bash", "-euo", "pipefail", "-c", script], cwd=cwd, text=True, check=False, timeout=DEADLINE_SECONDS,
            stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
    finally:
        os.close(keyboard)
        os.close(terminal)
    print(done.stdout, end="")
    transcript.append(done.stdout)
    assert _has_failed(done) == fails, f"{where}: the exit status is {done.returncode}:\n{script}"
    return done.stdout


def until[T](condition: Callable[[], T], what: str) -> T:
    """Returns the first true result. An OSError counts as false, because a program may not listen yet."""
    print(f"waiting until {what}")
    end = time.monotonic() + DEADLINE_SECONDS
    while True:
        try:
            if result := condition():
                return result
        except OSError:
            if time.monotonic() > end:
                raise
        assert time.monotonic() < end, f"not in time: {what}"
        time.sleep(0.3)


def succeeds(*command: str) -> bool:
    return not _has_failed(
        subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_SECONDS)
    )


def start(name: str, script: str, cwd: Path | None = None) -> subprocess.Popen[bytes]:
    """Starts a server, which ends with the namespace. Its output goes to NAME.log."""
    with open(f"{name}.log", "ab") as log:
        return subprocess.Popen(["bash", "-euc", script], cwd=cwd, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def make_network() -> None:
    """The network has no way out, so no command reaches a package index or the metadata of a cloud."""
    run("host", f"""mount -t tmpfs none /run
ip link set lo up
ip link add switch up type bridge
ip address add {COMPUTER}/24 dev switch""")  # fmt: skip
    for n in 1, 2, 3:
        run("host", f"""ip netns add m{n}
ip link add m{n} up master switch type veth peer name eth0 netns m{n}
ip -n m{n} address add 10.0.0.{n}/24 dev eth0
ip -n m{n} link set lo up
ip -n m{n} link set eth0 up""")  # fmt: skip


def start_bucket(secret: str) -> Path:
    """Starts MinIO with TLS and the bucket ``backups``. Returns the certificate of its authority."""
    run("host", f"""paxos certs store --nodes 1 --host {COMPUTER} >/dev/null
install -D store/node-1/tls.crt store/minio/public.crt
install -D store/node-1/tls.key store/minio/private.key""")  # fmt: skip
    credentials = f"MINIO_ROOT_USER=bank MINIO_ROOT_PASSWORD={secret} MINIO_UPDATE=off MINIO_BROWSER=off"
    start("minio", f"{credentials} exec minio server --certs-dir store/minio --address {COMPUTER}:9000 store/data")
    put = [
        "curl", "--fail", "--cacert", "store/ca.crt", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", f"bank:{secret}",
        "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", f"https://{COMPUTER}:9000/backups",
    ]  # fmt: skip
    until(lambda: succeeds(*put), "MinIO has made the bucket")
    return Path("store/ca.crt")


def prometheus(query: str) -> list[dict[str, Any]]:
    """Returns the labels of the series that a query finds."""
    with urllib.request.urlopen(f"http://127.0.0.1:9090/api/v1/query?query={urllib.parse.quote(query)}") as answer:
        return [each["metric"] for each in json.load(answer)["data"]["result"]]


class Machine:
    """A new Debian under systemd-nspawn, at 10.0.0.``id``. It has a user with sudo, and ``wheels`` as its package index."""

    def __init__(self, id_: int, root: Path, wheels: Path, cgroups: Sequence[Path]) -> None:
        self.id, self.name = id_, f"m{id_}"
        self.disk = Path(self.name).absolute()
        self.home = self.disk / "home" / USER
        subprocess.run(["cp", "-a", root, self.disk], check=True)
        shutil.copytree(wheels, self.disk / "wheels")
        for name, text in {
            "hostname": self.name,
            "hosts": f"127.0.0.1 localhost {self.name}",
            "pip.conf": "[global]\nno-index = true\nfind-links = /wheels\nquiet = 1",
            f"sudoers.d/{USER}": f"{USER} ALL=(ALL:ALL) NOPASSWD: ALL",
        }.items():
            (self.disk / "etc" / name).write_text(f"{text}\n")
        # The user of the node cannot read this home, as on Ubuntu.
        subprocess.run(["chroot", self.disk, "useradd", "-m", "-K", "HOME_MODE=0700", USER], check=True)
        enter = "".join(f"mkdir -p {each}/{self.name}; echo $$ > {each}/{self.name}/cgroup.procs; " for each in cgroups)
        boot = (
            f"mount -t tmpfs none /run; exec systemd-nspawn --directory {self.disk} --boot --register=no --keep-unit "
            "--link-journal=no --resolv-conf=off --console=passive --network-namespace-path=/proc/self/ns/net"
        )
        self._nspawn = start(self.name, f"{enter}exec nsenter --net=/run/netns/{self.name} unshare -m sh -c '{boot}'")
        self._init = until(self._find_init, f"{self.name} boots")
        self._enter = ["nsenter", f"--target={self._init}", "-m", "-u", "-i", "-n", "-p", "-r", "-w"]
        until(lambda: succeeds(*self._enter, "systemctl", "is-active", "multi-user.target"), f"{self.name} is up")

    def _find_init(self) -> int | None:
        assert self._nspawn.poll() is None, Path(f"{self.name}.log").read_text()
        children = Path(f"/proc/{self._nspawn.pid}/task/{self._nspawn.pid}/children").read_text().split()
        return next((int(pid) for pid in children if Path(f"/proc/{pid}/comm").read_text() == "systemd\n"), None)

    def run(self, script: str, *, fails: bool = False, typed: str = "") -> str:
        """Runs a script as the ordinary user, in the home of that user."""
        home = "/" / self.home.relative_to(self.disk)
        login = ["env", "-i", f"--chdir={home}", f"HOME={home}", "PATH=/usr/bin:/bin", "LANG=C.UTF-8"]
        return run(self.name, script, [*self._enter, "runuser", "-u", USER, "--", *login], fails=fails, typed=typed)

    def python(self, code: str) -> str:
        """Runs a program in the home and the network of this machine, with the packages of the tests."""
        (self.home / "program.py").write_text(code)
        through = ["nsenter", f"--target={self._init}", "-n"]
        return run(self.name, f"{sys.executable} program.py", through, cwd=self.home)

    def receive(self, *files: Path, to: str = "") -> None:
        """Copies files and folders into the home of the user, like scp. They replace those of the same name."""
        (folder := self.home / to).mkdir(exist_ok=True)
        subprocess.run(["rm", "-rf", *(folder / file.name for file in files)], check=True)
        subprocess.run(["cp", "-rp", *files, folder], check=True)
        subprocess.run(["chown", "-R", f"--reference={self.home}", self.home], check=True)

    def journal(self, *options: str) -> str:
        command = [*self._enter, "journalctl", "--sync"], [*self._enter, "journalctl", "-u", "paxos", *options]
        return "".join(subprocess.run(each, capture_output=True, text=True, check=False).stdout for each in command)

    def destroy(self) -> None:
        """Kills all processes at once, and deletes the disk."""
        os.kill(self._init, signal.SIGKILL)
        self._nspawn.wait(DEADLINE_SECONDS)
        shutil.rmtree(self.disk)
