"""The parts of a release: its version, its dependencies, its notices, its wheels, and the workflows that build them."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

import paxos
from ports import free_port
from sources import TOP

PROJECT = tomllib.loads((TOP / "pyproject.toml").read_text())["project"]
WORKFLOWS = sorted((TOP / ".github" / "workflows").glob("*.yml"))
PYTHONS = ["3.11", "3.12", "3.13", "3.14", "3.14t", "3.15"]


def jobs(name: str) -> dict[str, Any]:
    return yaml.safe_load((TOP / ".github" / "workflows" / name).read_text())["jobs"]


def test_all_places_name_the_same_version() -> None:
    assert PROJECT["version"] == paxos.__version__
    assert f"## {paxos.__version__}" in (TOP / "CHANGELOG.md").read_text().splitlines()


def test_the_notice_goes_into_the_wheels_and_names_the_openssl_of_a_release() -> None:
    """``wheels/check.py`` looks for it in each wheel, and for libraries that it does not name."""
    assert PROJECT["license-files"] == ["LICENSE", "NOTICE"]
    (series,) = re.findall(r"^version=(\d+)\.", (TOP / "wheels" / "openssl.sh").read_text(), re.MULTILINE)
    assert f"OpenSSL {series} " in (TOP / "NOTICE").read_text()


WITHOUT_EXTRAS = """
import sys

class Absent:
    def find_spec(self, name, *_):
        if name in sys.argv[2:]:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Absent())
import paxos, paxos.kv, paxos.offline, paxos.recipes, paxos.sql
from paxos.testing import *

same = dict(node_id=1, cluster={1: sys.argv[1]}, state_machine=paxos.recipes.Counter)
try:
    paxos.SyncNode.open("refused", metrics="127.0.0.1:9464", **same)
except ImportError as error:
    print(error)
with paxos.SyncNode.open("data", serve="unix:s", stop_delay=0.01, **same), paxos.connect_sync("unix:s") as client:
    print(client.execute(paxos.recipes.Counter.add("a", 7)))
"""


@pytest.mark.long
@pytest.mark.processes
def test_the_library_works_without_the_extras_and_names_the_one_that_an_option_needs(tmp_path: Path) -> None:
    extras = [each for name in ("cli", "metrics") for each in PROJECT["optional-dependencies"][name]]
    absent = [re.split(r"[^\w-]", each)[0].replace("-", "_") for each in extras]
    command = [sys.executable, "-c", WITHOUT_EXTRAS, f"127.0.0.1:{free_port()}", *absent]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TOP), os.environ["PYTHONPATH"]])}
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    advice = "metrics and health checks need prometheus_client: pip install 'cypaxos[metrics]'"
    assert run.stdout.splitlines() == [advice, "7"], run.stderr
    assert not (tmp_path / "refused").exists()


def test_only_a_tag_publishes_and_only_after_all_other_jobs() -> None:
    release = jobs("release.yml")
    publishing = {name for name, job in release.items() if "permissions" in job}
    assert publishing == {"pypi", "pages"}
    assert set(release["pypi"]["needs"]) == set(release) - publishing
    assert (release["pypi"]["if"], release["pages"]["needs"]) == ("github.event_name == 'push'", "pypi")


def test_no_release_waits_for_macos() -> None:
    release = jobs("release.yml").values()
    called = [job for each in release if "uses" in each for job in jobs(Path(each["uses"]).name).values()]
    runners = [str([job.get("runs-on"), job.get("strategy")]) for job in (*release, *called)]
    assert called
    assert [runner for runner in runners if "macos" in runner] == []


def test_the_workflows_use_fixed_actions_and_existing_targets() -> None:
    steps = [step for path in WORKFLOWS for job in jobs(path.name).values() for step in job.get("steps", ())]
    assert [step for step in steps if "uses" in step and not re.search(r"@[0-9a-f]{40}$", step["uses"])] == []
    used = {target for step in steps for target in re.findall(r"^make ([\w-]+)", step.get("run", ""))}
    assert {"test-all", "check", "nightly", "site"} <= used
    assert used <= set(re.findall(r"^([\w-]+):", (TOP / "Makefile").read_text(), re.MULTILINE))
    assert jobs("tests.yml")["linux"]["strategy"]["matrix"]["python"] == PYTHONS


@pytest.mark.programs
def test_actionlint_accepts_the_workflows() -> None:
    path = os.pathsep.join([str(TOP / "build" / "actionlint" / "bin"), os.environ["PATH"]])  # see .ci/programs
    run = subprocess.run(
        ["actionlint", *WORKFLOWS],
        cwd=TOP,
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.programs
@pytest.mark.parametrize(
    ("platform", "machines", "systems"),
    [("linux", ["x86_64", "aarch64"], ["manylinux", "musllinux"]), ("macos", ["arm64"], ["macosx"])],
)
def test_cibuildwheel_builds_a_wheel_for_each_python(platform: str, machines: list[str], systems: list[str]) -> None:
    command = [sys.executable, "-m", "cibuildwheel", "--print-build-identifiers", "--platform", platform]
    if platform == "linux":  # each runner builds for its own processor
        command += ["--archs", ",".join(machines)]
    found = subprocess.run(command, cwd=TOP, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    pythons = [python.replace(".", "") for python in PYTHONS]
    assert set(found) == {
        f"cp{python}-{system}_{each}" for python in pythons for system in systems for each in machines
    }


# -- what `make test` meets on a Mac


@pytest.mark.parametrize(("system", "status"), [("Darwin", 0), ("Linux", 1)])
def test_make_accepts_the_openssl_of_homebrew(tmp_path: Path, system: str, status: int) -> None:
    """The compiler of a Mac finds these headers only if it is told where they are."""
    compiler = 'case "$*" in *-I/opt/homebrew/opt/openssl@3/include*) ;; *) exit 1 ;; esac'
    for name, text in {"cc": compiler, "uname": f"echo {system}", "python": ""}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    command = ["/bin/sh", TOP / ".ci" / "prerequisites", "python"]
    run = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert (run.returncode, "OpenSSL" in run.stderr) == (status, bool(status)), run.stderr


def test_a_reserved_port_needs_no_sharing_on_macos(monkeypatch: pytest.MonkeyPatch) -> None:
    """There, SO_REUSEADDR does not let a server bind the address of another bound socket. So this one does without."""
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        port = free_port()
        patch.setattr("ports.PORTS", [port])
        patch.setattr("ports._taken", set())  # as in another process
        with pytest.raises(AssertionError, match="no free port"):
            free_port()
    with socket.socket() as server:
        server.bind(("127.0.0.1", port))
