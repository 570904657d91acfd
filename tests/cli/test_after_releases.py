"""The commands that read old data, on a cluster that has an archive and has had three classes."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.cli import main
from projects import Project, project_in

pytestmark = pytest.mark.slow

Tool = Callable[..., str]
FILES = {
    "node.toml": """
        cluster = { 1 = "127.0.0.1:1" }
        serve = "unix:node.sock"
        state_machine = "till:Till"
        archive = "archive"
    """,
    "till.py": """
        import paxos

        class Till(paxos.Replicated):
            total: int = 0

            @paxos.command
            def add(self, amount: int) -> None:
                self.total += amount

            @paxos.query
            def instance(self) -> int:
                return self.paxos.instance
    """,
}
RELEASES = [("+= amount", "+= amount * 10\n    second: int = 0"), ("* 10", "* (99 + 1)\n    third: int = 0")]


def opened(till: Any, archive: str = "archive", **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(
        "data", node_id=1, cluster=book(1), state_machine=till, mirror=False, archive=Path(archive).absolute(),
        serve=f"unix:{Path.cwd()}/node.sock", **options,
    )  # fmt: skip


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[int]]:
    """The folder, and an instance by which each class has run add(7)."""
    instances = []
    with project_in(tmp_path_factory.mktemp("upgraded"), FILES) as project:
        for edit in (None, *RELEASES):
            if edit:
                project.edit(*edit)
            project.forget()
            with opened(till := project.load("till:Till"), tuning=paxos.Tuning(log_hold=0)) as node:
                node.execute(till.add(7))
                instances.append(node.read(till.instance()))
    return project.folder, instances


@pytest.fixture
def project(original: tuple[Path, list[int]], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    with project_in(tmp_path_factory.mktemp("till"), FILES) as made:
        shutil.copytree(original[0], made.folder, dirs_exist_ok=True)
        yield made


@pytest.fixture
def tool(capsys: pytest.CaptureFixture[str]) -> Tool:
    def call(line: str, status: int = 0) -> str:
        capsys.readouterr()
        found, (out, err) = main(line.split()), capsys.readouterr()
        assert found == status, out + err
        return err if status else out

    return call


def test_a_rehearsal_takes_the_code_in_the_current_folder_and_names_it(
    project: Project, tool: Tool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = f"inspect rehearse -c {project.folder}/node.toml --path {project.folder}/data"
    monkeypatch.chdir(tmp_path)
    assert f"Till in {project.folder}/till.py" in tool(line)
    Path("till.py").write_text((project.folder / "till.py").read_text().replace("third:", "fourth: int = 0; third:"))
    project.forget()
    report = json.loads(tool(f"{line} --json"))
    assert report["code"] == [f"Till in {tmp_path}/till.py"]
    assert report["groups"][0]["is_new_class"]


def test_a_known_class_does_not_pass_in_place_of_new_code_beside_the_settings(
    project: Project, tool: Tool, tmp_path: Path
) -> None:
    line = f"inspect rehearse -c {shutil.copy('node.toml', tmp_path)} --path data"
    new = Path(shutil.copy("till.py", tmp_path))
    tool(line)
    new.write_text(new.read_text().replace("+ 1", "// 0"))
    assert str(new) in tool(line, 2)
    tool(f"{line} --app till:Till")


def test_the_first_group_comes_back_from_before_its_releases(
    project: Project, tool: Tool, original: tuple[Path, list[int]]
) -> None:
    with opened(till := project.load("till:Till")) as node:
        node.wait_ready(DEADLINE)
        settings = "-c node.toml"
        for instance, total in zip(original[1], (7, 77, 777), strict=True):
            tool(f"backup restore {settings} --as g{total} --before {instance + 1}")
            node.group(f"g{total}").execute(till.add(10))
            assert int(tool(f"inspect state total {settings} --group g{total}")) == total + 1000


def test_advice_about_code_assumes_no_option_app(
    project: Project, tool: Tool, original: tuple[Path, list[int]]
) -> None:
    project.edit("total: int = 0", "total: str = ''")
    told = tool(f"inspect state -c node.toml --backup archive --before {original[1][0] + 1}", 1)
    assert "a checkout from the time" in told
    assert "--app" not in told


@pytest.mark.parametrize("fits", [False, True])
def test_an_old_moment_is_restored_under_any_class_that_fits(
    project: Project, tool: Tool, original: tuple[Path, list[int]], fits: bool
) -> None:
    tool(f"backup restore -c node.toml --copy --to new --before {original[1][0] + 1}")
    shutil.rmtree("data")
    Path("new/1").rename("data")
    till = project.load("till:Till")
    if not fits:
        project.edit("total: int = 0", "total: str = ''")
        violation = project.load("till:Till")
        tool("inspect rehearse -c node.toml --path data", 1)
        with pytest.raises(paxos.SchemaDiffers, match="cannot become `str`"), opened(violation, "other") as node:
            node.wait_ready(DEADLINE)
        project.edit("total: str = ''", "total: int = 0")
        till = project.load("till:Till")
    tool("inspect rehearse -c node.toml --path data")
    with opened(till, "other") as node:
        node.execute(till.add(1), timeout=DEADLINE)
        assert int(tool("inspect state total -c node.toml")) == 107


def test_a_rehearsal_with_settings_covers_each_typed_kind_even_without_a_group(project: Project, tool: Tool) -> None:
    project.write({"other.py": FILES["till.py"].replace("total: int = 0", "total: str = ''")})
    with opened(till := project.load("till:Till"), kinds={"used": till, "idle": till}) as node:
        node.create_group("a", kind="used", timeout=DEADLINE).execute(till.add(1), timeout=DEADLINE)
        node.wait_ready(DEADLINE)
        line = "inspect rehearse -c node.toml --set kinds="
        assert "groups that it fits: 2;" in tool(f"{line}used=till:Till,idle=till:Till")
        for kind in "used", "idle":
            tool(f"{line}{kind}=other:Till", 1)
            tool(f"{line}{kind}=other:Till --kind {kind}", 1)


def test_a_default_does_not_pass_for_a_value_that_the_class_cannot_hold(project: Project, tool: Tool) -> None:
    project.edit("total: int", "total: typing.Literal[0]")
    project.edit("import paxos", "import paxos, typing")
    assert "<Till.total is the int 777" in tool("inspect state -c node.toml --path data")
