"""Fetches the programs, and runs the story in namespaces of its own. When these end, no process, mount or address is left."""

import argparse
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from ci.running import not_run
from end_to_end.runbooks.machines import PYTHON
from sources import TOP

PACKAGES = "systemd,dbus,sudo,curl,ca-certificates"
#: The programs of the host, and their packages in Debian.
PROGRAMS = {
    "curl": "curl",
    "debootstrap": "debootstrap",
    "ip": "iproute2",
    "prometheus": "prometheus",
    "systemd-nspawn": "systemd-container",
}
ISOLATED = ["unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]


def call(*command: str | Path, **options: object) -> None:
    subprocess.run(command, check=True, **options)


def own_cgroups() -> list[Path]:
    """Returns the cgroups of this process, in the hierarchies that systemd uses."""
    top = Path("/sys/fs/cgroup")
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {"": top} if (top / "cgroup.procs").exists() else {"": top / "unified", "name=systemd": top / "systemd"}
    return [Path(f"{mount}{paths[name]}") for name, mount in mounts.items() if name in paths and mount.exists()]


def why_impossible() -> str | None:
    """Returns why this machine does not allow the run."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "it needs root on Linux"
    if not shutil.which("apt-get") and (missing := [each for each in PROGRAMS if not shutil.which(each)]):
        return f"it needs {', '.join(missing)}"
    if not shutil.which("micromamba"):
        return "it needs micromamba, which fetches MinIO and Python"
    if (tried := subprocess.run([*ISOLATED, "true"], capture_output=True, text=True, check=False)).returncode:
        return f"it needs namespaces: {tried.stderr.strip()}"
    if not (cgroups := own_cgroups()) or not all(os.access(each, os.W_OK) for each in cgroups):
        return "it needs to make cgroups"
    return None


def fetch(cache: Path) -> Path:
    """Installs the programs that are missing, and returns the files of a new machine."""
    if missing := [package for program, package in PROGRAMS.items() if not shutil.which(program)]:
        call("apt-get", "update", "-qq")
        quiet = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        call("apt-get", "install", "-qq", "--no-install-recommends", *missing, env=quiet)
    if not (cache / "minio/bin/minio").exists():
        call("micromamba", "create", "-qy", "--prefix", cache / "minio", "--channel", "conda-forge", "minio-server")
    # The machines must be able to load the modules that this host compiles, and their systemd must accept its cgroups.
    suite = "bookworm" if platform.freedesktop_os_release().get("VERSION_CODENAME") == "bookworm" else "trixie"
    if not (root := cache / f"{suite}-{PYTHON}").exists():
        shutil.rmtree(unfinished := cache / "unfinished", ignore_errors=True)
        # debootstrap mounts /proc and /sys in the folder. With a namespace, these mounts end even if it is killed.
        debootstrap = ["unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}"]
        call(*debootstrap, suite, unfinished, stdout=subprocess.DEVNULL)
        shutil.rmtree(unfinished / "var/cache/apt")  # each machine is a copy
        # Debian's own Python is too old.
        place = ["--prefix", unfinished / "opt/python", "--relocate-prefix", "/opt/python", "--always-copy"]
        call("micromamba", "create", "-qy", *place, "--channel", "conda-forge", PYTHON.replace("python", "python="))
        (unfinished / "usr/bin" / PYTHON).symlink_to(f"/opt/python/bin/{PYTHON}")
        unfinished.rename(root)
    return root


def build_wheels(folder: Path, tree: Path) -> None:
    """Puts the library and its requirements into a folder, which the machines have in place of the package index."""
    call(sys.executable, ".ci/copy_tree.py", tree, cwd=TOP)
    kept = {"PAXOS_BUILD_KEPT": str(TOP / "build/kept")}  # so no module is compiled again
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    call(*pip, "wheel", "--no-build-isolation", "--no-deps", "--wheel-dir", folder, tree, env=kept | os.environ)
    call(*pip, "wheel", "--wheel-dir", folder, f"{next(folder.glob('cypaxos-*.whl'))}[cli,archive]")


def remove_cgroup(cgroup: Path) -> None:
    for folder, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(folder)


def main() -> int:
    parser = argparse.ArgumentParser("make test-pages", description=sys.modules["end_to_end.runbooks"].__doc__)
    parser.add_argument("--cache", type=Path, default=TOP / "build/pages", help="the folder that keeps the downloads")
    parser.add_argument("--wheels", type=Path, help="a folder with the wheels of the library and of its requirements")
    arguments = parser.parse_args()
    cache = arguments.cache.absolute()
    if why := why_impossible():
        not_run(f"the pages for production, because {why}")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cache.mkdir(parents=True, exist_ok=True)
    root = fetch(cache)
    with ExitStack() as stack:
        # Not in /tmp, which may be in memory: a node refuses such a disk.
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="run-", dir=cache)))
        if not (wheels := arguments.wheels):
            build_wheels(wheels := scratch / "wheels", scratch / "tree")
        cgroups = [each / f"paxos-pages-{os.getpid()}" for each in own_cgroups()]
        for cgroup in cgroups:
            cgroup.mkdir()
            stack.callback(remove_cgroup, cgroup)
        path = os.pathsep.join([str(Path(sys.executable).parent), str(cache / "minio/bin"), os.environ["PATH"]])
        # No credentials or proxy of the host may help the commands.
        clean = {"PATH": path, "PYTHONPATH": f"{TOP}/tests:{TOP}/tests/support", "HOME": str(scratch)}
        command = [
            *ISOLATED,
            sys.executable,
            "-u",
            "-m",
            "end_to_end.runbooks.story",
            root,
            wheels.absolute(),
            *cgroups,
        ]
        with subprocess.Popen(command, cwd=scratch, env=clean, start_new_session=True) as story:
            try:
                return story.wait()
            except KeyboardInterrupt:
                # The end of the first process ends all others in its namespace. unshare waits for that.
                for first in Path(f"/proc/{story.pid}/task/{story.pid}/children").read_text().split():
                    os.kill(int(first), signal.SIGKILL)
                story.wait()
                return 130


if __name__ == "__main__":
    sys.exit(main())
