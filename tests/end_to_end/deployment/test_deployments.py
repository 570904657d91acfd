"""The files for systemd, containers and Kubernetes pass the checks of their own tools."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from paxos.cli import pages
from sources import TOP

EXAMPLES = TOP / "examples"
DOCKERFILE = EXAMPLES / "container" / "Dockerfile"
BIN = Path(sys.executable).parent


def output(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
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
    output(BIN / "hadolint", DOCKERFILE)


def test_the_files_of_the_image_give_a_package_with_the_pages_of_the_help(tmp_path: Path) -> None:
    for name in " ".join(re.findall(r"^COPY (?!--from)(.*) \S+$", DOCKERFILE.read_text(), re.MULTILINE)).split():
        (tmp_path / name).symlink_to((TOP / name).resolve(strict=True))
    build = ["env", "PAXOS_BUILD_NOTHING=1", sys.executable, "setup.py", "build_py", "--build-lib=lib"]
    output(*build, cwd=tmp_path)
    assert len(list(tmp_path.glob("lib/paxos/pages/**/*.md"))) == len(pages.paths())
    (tmp_path / "docs").unlink()
    with pytest.raises(AssertionError, match="build with the folder docs"):
        output(*build, cwd=tmp_path)


@pytest.mark.programs
def test_the_objects_fit_the_schemas_of_kubernetes() -> None:
    file = EXAMPLES / "kubernetes" / "paxos.yaml"
    said = output(BIN / "kubernetes-validate", "--strict", file)
    assert said.count("passed for") == file.read_text().count("\nkind: "), said  # an unknown kind causes only a warning
