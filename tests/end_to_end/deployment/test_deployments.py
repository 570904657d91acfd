"""The files for systemd, containers and Kubernetes pass the checks of their own tools."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from sources import TOP

EXAMPLES = TOP / "examples"
BIN = Path(sys.executable).parent


def output(*command: str | Path) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.programs
@pytest.mark.parametrize("name", ["paxos.service", "paxos@.service"])
def test_systemd_accepts_the_unit(tmp_path: Path, name: str) -> None:
    unit = tmp_path / name
    text = (EXAMPLES / "systemd" / unit.name).read_text()
    unit.write_text(text.replace("/opt/paxos/bin", str(BIN)).replace("#Assert", "Assert"))
    assert unit.name not in output("systemd-analyze", "verify", unit)  # a misspelt setting causes only a warning
    output("systemd-analyze", "security", "--offline=true", "--threshold=20", unit)


@pytest.mark.programs
def test_hadolint_accepts_the_dockerfile() -> None:
    file = EXAMPLES / "container" / "Dockerfile"
    output(BIN / "hadolint", file)
    copied = " ".join(re.findall(r"^COPY (?!--from)(.*) \S+$", file.read_text(), re.MULTILINE)).split()
    assert [name for name in copied if not (TOP / name).exists()] == []


@pytest.mark.programs
def test_the_objects_fit_the_schemas_of_kubernetes() -> None:
    file = EXAMPLES / "kubernetes" / "paxos.yaml"
    said = output(BIN / "kubernetes-validate", "--strict", file)
    assert said.count("passed for") == file.read_text().count("\nkind: "), said  # an unknown kind causes only a warning
