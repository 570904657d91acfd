"""The parts of a release: its version, its dependencies, its notices, its wheels, and the workflows that build them."""

import ast
import email
import fnmatch
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from markdown_it import MarkdownIt

import paxos
from paxos.cli import pages
from ports import free_port
from sources import TOP

PROJECT = tomllib.loads((TOP / "pyproject.toml").read_text())["project"]
WORKFLOWS = sorted((TOP / ".github" / "workflows").glob("*.yml"))
PYTHONS = ["3.14", "3.14t", "3.15"]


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


# -- the sdist, and the description on PyPI

ADDRESS = "https://github.com/example/project"
PAGES = f"{ADDRESS}/blob/v{paxos.__version__}/"
IMAGES = f"https://raw.githubusercontent.com/example/project/v{paxos.__version__}/"
DESCRIBE = TOP / "wheels" / "description.py"


def write_project(folder: Path, address: str | None) -> None:
    """Writes the pyproject.toml of this tree, with this address in place of its own."""
    text = re.sub(r"(?m)^\[project\.urls\]\n(.+\n)*", "", (TOP / "pyproject.toml").read_text())
    (folder / "pyproject.toml").write_text(text + (f'[project.urls]\nRepository = "{address}"\n' if address else ""))


def described(folder: Path, readme: str, address: str | None = ADDRESS) -> str:
    write_project(folder, address)
    (folder / "README.md").write_text(readme)
    return runpy.run_path(str(DESCRIBE))["description"](folder)


@pytest.mark.parametrize("address", [ADDRESS, f"{ADDRESS}/", f"{ADDRESS}.git"])
def test_links_and_images_become_absolute(tmp_path: Path, address: str) -> None:
    text = (
        '[`a`](PAGE/a.md#b) [![two\nlines](IMAGE/c.svg "title")](PAGE/d) <a href="PAGE/e"><img src="IMAGE/f.png"></a>'
    )
    readme = text.replace("PAGE/", "").replace("IMAGE/", "")
    assert described(tmp_path, readme, address) == text.replace("PAGE/", PAGES).replace("IMAGE/", IMAGES)
    assert described(tmp_path, readme, None) == readme


def test_code_and_other_links_stay(tmp_path: Path) -> None:
    readme = "[a](https://example.org/a) [b](#b) `calls[0](x)`\n```python\ncalls[1](y)  # `z`\n```\n"
    assert described(tmp_path, readme) == readme


def test_the_description_installs_from_the_index_and_links_to_files_that_exist(tmp_path: Path) -> None:
    text = described(tmp_path, (TOP / "README.md").read_text())
    assert text.count("pip install 'cypaxos[cli]'") == 1
    assert re.findall(r"(?i)on (?:an|no) index|checkout only|pip install '?\.", text) == []
    # A real parser also finds the forms of links that wheels/description.py does not know.
    found = re.findall(r'\b(href|src|srcset)="([^"#]+)', MarkdownIt("commonmark").enable("table").render(text))
    own = [(PAGES if name == "href" else IMAGES, link) for name, link in found if "/example/project/" in link]
    assert own
    assert [link for _, link in found if not link.startswith("https://")] == []
    assert [link for base, link in own if not (TOP / link.removeprefix(base)).exists()] == []


@pytest.mark.parametrize(
    ("address", "advice"),
    [
        (None, f'[project.urls]\nRepository = "{ADDRESS}"'),
        (f"{ADDRESS}-typo", f'[project.urls]\nRepository = "{ADDRESS}"'),
        ("https://example.org/project", "Write it as https://github.com/OWNER/NAME"),
        (ADDRESS, ""),
    ],
    ids=["none", "another", "another host", "right"],
)
def test_a_release_needs_the_address_of_its_repository(tmp_path: Path, address: str | None, advice: str) -> None:
    write_project(tmp_path, address)
    run = subprocess.run([sys.executable, DESCRIBE, ADDRESS], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == bool(advice), run.stderr
    assert advice in run.stderr


def build(hook: str, folder: Path) -> None:
    """Calls setuptools as pip does, but compiles nothing. The result is in ``folder/dist``."""
    (folder / "dist").mkdir()
    command = [sys.executable, "-P", "-c", f"import setuptools.build_meta as backend; backend.{hook}('dist')"]
    environment = {**os.environ, "PAXOS_BUILD_NOTHING": "1"}
    run = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr


@pytest.mark.long
def test_the_sdist_has_the_tracked_files_and_gives_its_wheels_the_same_description(tmp_path: Path) -> None:
    tracked = set(subprocess.check_output(["git", "ls-files", "-z"], cwd=TOP, text=True).split("\0")[:-1])
    made = ["paxos/_core.c", "paxos/_core.html", "paxos/_core.so", "tests/__pycache__/a.pyc", "docs/.ruff_cache/a/b"]
    tree = tmp_path / "tree"  # a copy, because setuptools also packs what the egg-info of an earlier build lists
    for name in [*tracked, *made]:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(TOP / (name if name in tracked else "NOTICE"), tree / name)
    expected = described(tree, (TOP / "README.md").read_text())
    build("build_sdist", tree)

    with tarfile.open(*tree.glob("dist/*.tar.gz")) as sdist:
        packed = {each.name.partition("/")[2] for each in sdist if each.isfile() and ".egg-info/" not in each.name}
    assert packed - {"PKG-INFO", "setup.cfg"} == tracked

    subprocess.run(["tar", "-xf", *tree.glob("dist/*.tar.gz")], cwd=tmp_path, check=True)
    unpacked = tmp_path / f"cypaxos-{paxos.__version__}"
    build("prepare_metadata_for_build_wheel", unpacked)
    for path in (unpacked / "PKG-INFO", next(unpacked.glob("dist/*.dist-info/METADATA"))):
        metadata = email.message_from_string(path.read_text())
        assert (metadata["Description-Content-Type"], metadata.get_payload()) == ("text/markdown", expected)


# -- the workflows


def awaited_by(name: str) -> set[str]:
    """The jobs of a release that must end before this one begins."""
    needs = jobs("release.yml")[name].get("needs", [])
    direct = {needs} if isinstance(needs, str) else set(needs)
    return direct.union(*map(awaited_by, direct))


def steps_with(text: str, job: dict[str, Any]) -> list[dict[str, Any]]:
    return [step for step in job["steps"] if text in step.get("uses", step.get("run"))]


def per_wheel(job: dict[str, Any], template: str) -> list[str]:
    """The values that a text has in the matrix of a job."""
    matrix = job["strategy"]["matrix"]
    return [
        template.replace("${{ matrix.python }}", python).replace("${{ matrix.platform }}", platform)
        for python in matrix["python"]
        for platform in matrix["platform"]
    ]


#: The job that builds some wheels, the job that publishes them, and their platforms.
WHEELS = [
    ("wheels", "pypi", ["manylinux_x86_64"]),
    ("musl-wheels", "pypi-musl", ["musllinux_x86_64"]),
    ("arm-wheels", "pypi-arm", ["manylinux_aarch64", "musllinux_aarch64"]),
]


def test_only_a_tag_publishes_and_only_after_the_tests() -> None:
    release = jobs("release.yml")
    assert {name for name, job in release.items() if "permissions" in job} == {"pypi", "pypi-musl", "pypi-arm", "pages"}
    assert (release["pypi"]["if"], release["pages"].get("if")) == ("github.event_name == 'push'", None)
    assert awaited_by("pypi") == {"tests", "sdist", "wheels", "site"}
    assert [name for name in awaited_by("pypi") if {"if", "continue-on-error"} & release[name].keys()] == []
    assert awaited_by("pages") == {"pypi", *awaited_by("pypi")}


def test_only_a_trial_goes_on_without_the_address() -> None:
    (check,) = steps_with("wheels/description.py", jobs("release.yml")["sdist"])
    assert (check.get("if"), check["continue-on-error"]) == (None, "${{ github.event_name != 'push' }}")


@pytest.mark.parametrize("name", ["musl", "arm"])
def test_a_platform_that_has_never_run_delays_only_its_own_upload(name: str) -> None:
    release = jobs("release.yml")
    assert [job for job in release if f"{name}-wheels" in awaited_by(job)] == [f"pypi-{name}"]
    assert release[f"{name}-wheels"]["strategy"]["fail-fast"] is False
    assert "pypi" in release[f"pypi-{name}"]["needs"]
    assert release[f"pypi-{name}"]["if"] == "${{ !cancelled() && needs.pypi.result == 'success' }}"


def test_each_wheel_is_published_by_one_job_and_only_if_it_has_passed() -> None:
    release = jobs("release.yml")
    artifacts = {"dist-source": "pypi"}
    for builder, publisher, _ in WHEELS:
        assert [step for step in release[builder]["steps"] if {"if", "continue-on-error"} & step.keys()] == []
        *_, tests, upload = release[builder]["steps"]
        assert "-m cibuildwheel" in tests["run"]
        artifacts |= dict.fromkeys(per_wheel(release[builder], upload["with"]["name"]), publisher)
    assert len(artifacts) == 1 + 4 * len(PYTHONS)
    for _, publisher, _ in WHEELS:
        downloads = [step["with"] for step in steps_with("download-artifact", release[publisher])]
        taken = {name for each in downloads for name in fnmatch.filter(artifacts, each.get("pattern") or each["name"])}
        assert taken == {name for name, job in artifacts.items() if job == publisher}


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


@pytest.mark.programs
@pytest.mark.parametrize(("builder", "platforms"), [(builder, platforms) for builder, _, platforms in WHEELS])
def test_each_job_of_a_release_builds_one_wheel_on_its_own_processor(builder: str, platforms: list[str]) -> None:
    job = jobs("release.yml")[builder]
    assert {platform.endswith("aarch64") for platform in platforms} == {job["runs-on"].endswith("-arm")}
    (step,) = steps_with("-m cibuildwheel", job)
    found = []
    for line in per_wheel(job, step["run"]):
        _, *options, _ = line.split()  # this Python reads this tree, in place of the sdist
        command = [sys.executable, *options, "--print-build-identifiers"]
        found.append(subprocess.check_output(command, cwd=TOP, text=True).strip())
    assert found == [f"cp{python.replace('.', '')}-{platform}" for python in PYTHONS for platform in platforms]


# -- what `make test` meets on other machines


def programs(folder: Path, **texts: str) -> None:
    for name, text in texts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)


def script(folder: Path, name: str, argument: str) -> subprocess.CompletedProcess[str]:
    """Runs a script of .ci that finds only the programs in a folder."""
    command = ["/bin/sh", f".ci/{name}", argument]
    return subprocess.run(command, cwd=TOP, env={"PATH": str(folder)}, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("system", "status"), [("Darwin", 0), ("Linux", 1)])
def test_make_accepts_the_openssl_of_homebrew(tmp_path: Path, system: str, status: int) -> None:
    """The compiler of a Mac finds these headers only if it is told where they are."""
    compiler = 'case "$*" in -std=gnu23*|*-I/opt/homebrew/opt/openssl@3/include*) ;; *) exit 1 ;; esac'
    programs(tmp_path, cc=compiler, uname=f"echo {system}", python="")
    run = script(tmp_path, "prerequisites", "python")
    assert (run.returncode, "OpenSSL" in run.stderr) == (status, bool(status)), run.stderr


def test_make_refuses_a_compiler_without_c23(tmp_path: Path) -> None:
    programs(tmp_path, cc='case "$*" in *gnu23*) exit 1 ;; esac', uname="echo Linux", python="")
    run = script(tmp_path, "prerequisites", "python")
    assert (run.returncode, "GCC 14" in run.stderr) == (1, True)


@pytest.mark.parametrize(
    ("name", "shims"),
    [
        ("", {"python3": "RUN"}),
        ("", {"python3": "exit 1", "python3.15": "RUN"}),
        ("", {"python3": "[ ! -e .python-version ] && RUN"}),
        ("python3.15", {"python3": "echo other", "python3.15": '[ "$PYENV_VERSION" = 3.15 ] && RUN'}),
    ],
    ids=["usual", "too old", "pyenv lacks 3.14", "pyenv hides 3.15"],
)
def test_make_finds_a_python(tmp_path: Path, name: str, shims: dict[str, str]) -> None:
    programs(tmp_path, **{each: text.replace("RUN", f'{sys.executable} "$@"') for each, text in shims.items()})
    assert script(tmp_path, "python", name).stdout == f"{sys.executable}\n"
    missing = script(tmp_path, "python", "python4")
    assert (missing.returncode, missing.stdout, "python4" in missing.stderr) == (1, "", True)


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


def test_each_page_of_the_help_has_a_name_of_its_own_and_is_in_the_wheel() -> None:
    in_setup = re.search(r"(?s)    PAGES = (\(.*?\))", (TOP / "setup.py").read_text())
    copied = [path for pattern in ast.literal_eval(in_setup[1]) for path in (TOP / "docs").glob(pattern)]
    assert sorted(copied) == sorted(pages.paths().values())
    assert {"tutorial", "typed-classes", "metrics"} <= pages.paths().keys()
