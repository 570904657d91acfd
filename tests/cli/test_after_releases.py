"""The commands that need old code, on a cluster that has an archive and has had two upgrades."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Cluster, book, until
from paxos.cli import main
from paxos.offline.backups.archive_catalog import Catalog, list_archive
from paxos.offline.stopped_node import silent
from process_cluster import wait_until
from projects import Project, project_in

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
UPGRADES = [("+= amount", "+= amount * 10"), ("* 10", "* (99 + 1)")]


def opened(till: Any, archive: str = "archive", **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(
        "data", node_id=1, cluster=book(1), state_machine=till, mirror=False, archive=Path(archive).absolute(),
        serve=f"unix:{Path.cwd()}/node.sock", **options,
    )  # fmt: skip


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, list[int]]:
    """The folder, and an instance by which each version has run add(7)."""
    instances = []
    with project_in(tmp_path_factory.mktemp("upgraded"), FILES) as project:
        for edit in (None, *UPGRADES):
            if edit:
                project.edit(*edit)
            project.forget()
            assert main(["freeze", "till:Till"]) == 0
            with opened(till := project.load("till:Till"), tuning=paxos.Tuning(log_hold=0)) as node:
                if edit:
                    node.execute(till.add(0))
                    node.admin.upgrade()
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


def test_pruning_keeps_the_code_that_the_archive_needs(
    project: Project, tool: Tool, original: tuple[Path, list[int]]
) -> None:
    with opened(till := project.load("till:Till")) as node:
        node.execute(till.add(0))
        node.admin.checkpoint()
        told = tool("freeze --prune -c node.toml")
        assert "the cluster needs the copies from till_0003 on" in told
        assert "archive needs the copies from till_0001 on" in told
        bare = "freeze till:Till --prune --at unix:node.sock"
        assert "--keep-for" in tool(bare, 1)
        assert "till_0001 on" in tool(f"{bare} --keep-for archive?days=3")
        assert "has no archive" in tool("freeze --prune -c node.toml --set archive=elsewhere", 1)
        shutil.copytree("archive", "damaged")
        for each in Path("damaged").glob("*/schemas/*"):
            each.write_bytes(b"")
        assert "no copy was removed" in tool(f"{bare} --keep-for damaged", 1)
    tool(f"backup restore -c node.toml --copy --to new --before {original[1][0] + 1}")


def test_pruning_keeps_the_code_of_a_group_in_the_archive_of_another_node(project: Project, tool: Tool) -> None:
    """The local archive has all schemas, and a dropped group of the same name. It needs only the newest Shop."""
    source = Path("till.py").read_text().replace("Till", "Shop")
    for version in (1, 2):
        project.write({"shop.py": source.replace("+ 1", f"- {version}")})
        project.forget()
        tool("freeze shop:Shop")
        till, shop = project.load("till:Till"), project.load("shop:Shop")
        with opened(till, kinds={"till": till, "shop": shop}, tuning=paxos.Tuning(log_hold=0)) as node:
            if version == 1:
                node.create_group("far", kind="till").execute(till.add(0))
                wait_until(lambda: len(list_archive("archive")[0].groups) == 2, "the group in the archive")
                shutil.copytree("archive", "local", ignore=shutil.ignore_patterns(".*"))
                node.drop_group("far")
                node.create_group("far", kind="shop")
            node.group("far").execute(shop.add(0))
            if version == 2:
                node.admin.upgrade()
                node.group("far").execute(shop.add(0))
    (schemas,) = Path("archive").glob("*/schemas")
    shutil.copytree(schemas, "local" / schemas.relative_to("archive"), dirs_exist_ok=True)
    with opened(till, kinds={"till": till, "shop": shop}) as node:
        node.group("far").execute(shop.add(0))
        node.group("far").admin.checkpoint()
        told = tool(line := "freeze shop:Shop --prune -c node.toml --set archive=local")
        assert "the cluster needs the copies from shop_0002 on" in told
        assert "removed" not in told
        assert "'far', which the given archives lack, needs the copies from shop_0001 on" in told
        assert "'far'" not in tool(f"{line} --keep-for archive")


def test_pruning_needs_the_archive_of_each_node(project: Project, tool: Tool) -> None:
    """Only the archive of node 2 has a dropped group, which needs the first Shop."""
    source, addresses = Path("till.py").read_text().replace("Till", "Shop"), book(2)

    async def run_release(version: int, shop: Any) -> None:
        made = Cluster(Path("nodes"), None, addresses=addresses, kinds={"shop": shop}, mirror=False)
        try:
            one, two = await asyncio.gather(
                *(made.open(n, (1, 2), archive=f"of{n}", serve=f"unix:{Path.cwd()}/{n}.sock") for n in (1, 2))
            )
            if version == 1:
                await (await two.create_group("far", kind="shop", voters=[2], timeout=DEADLINE)).execute(shop.add(0))
                await until(lambda: any(Path("of2").glob("*/values/*/*")), "a first upload")
                await until(lambda: len(list_archive("of2")[0].groups) == 2, "the group in the archive")
                await two.drop_group("far")
                return
            await one.admin.upgrade(timeout=DEADLINE)
            await until(
                lambda: all(Catalog(f"of{n}", None, silent).schemas.newest("shop") == 2 for n in (1, 2)),
                "the new schema",
            )
            line = "freeze shop:Shop --prune --at unix:1.sock --keep-for of1"
            assert "the archive of node 2 may need old copies" in await asyncio.to_thread(tool, line, 1)
            told = await asyncio.to_thread(tool, f"{line} --keep-for of2")
            assert "of1 needs the copies from shop_0002 on" in told
            assert "of2 needs the copies from shop_0001 on" in told
        finally:
            await asyncio.gather(*(node.close() for node in made.nodes.values()))

    for version in (1, 2):
        project.write({"shop.py": source.replace("+ 1", f"- {version}")})
        project.forget()
        tool("freeze shop:Shop")
        asyncio.run(run_release(version, project.load("shop:Shop")))


@pytest.mark.proof
def test_pruning_removes_the_code_that_is_older_than_the_archive(project: Project, tool: Tool) -> None:
    with opened(till := project.load("till:Till"), tuning=paxos.Tuning(log_hold=0)) as node:
        node.execute(till.add(0))
        node.admin.backup("today")
    tool("backup restore today -c node.toml --replace --to new")
    shutil.rmtree("data")
    Path("new/1").rename("data")
    with opened(till, "young") as node:
        node.execute(till.add(0))
        wait_until(lambda: any(Path("young").glob("*/checkpoints/*")), "a checkpoint in the archive")
        wait_until(lambda: list_archive("young")[0].groups[0].periods, "a state in the archive")
        assert "--keep-for" in tool("freeze --prune -c node.toml", 1), "this archive has only the old cluster"
        assert "removed paxos_frozen/till_0002" in tool("freeze --prune -c node.toml --set archive=young")


def test_a_rehearsal_takes_the_code_in_the_current_folder_and_names_it(
    project: Project, tool: Tool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = f"inspect rehearse -c {project.folder}/node.toml --path {project.folder}/data"
    monkeypatch.chdir(tmp_path)
    assert f"Till in {project.folder}/till.py" in tool(line)
    shutil.copytree(project.folder / "paxos_frozen", "paxos_frozen")
    Path("till.py").write_text((project.folder / "till.py").read_text().replace("+ 1", "+ 2"))
    project.forget()
    report = json.loads(tool(f"{line} --json"))
    assert report["code"] == [f"Till in {tmp_path}/till.py"]
    assert report["groups"][0]["upgrade"]["new"] == 4


def test_the_code_in_force_does_not_pass_in_place_of_new_code_beside_the_settings(
    project: Project, tool: Tool, tmp_path: Path
) -> None:
    line = f"inspect rehearse -c {shutil.copy('node.toml', tmp_path)} --path data"
    new = Path(shutil.copy("till.py", tmp_path))
    tool(line)
    new.write_text(new.read_text().replace("+ 1", "// 0"))
    assert str(new) in tool(line, 2)
    tool(f"{line} --app till:Till")


def test_the_first_group_comes_back_from_before_its_upgrades(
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
    shutil.rmtree("paxos_frozen")
    told = tool(f"inspect state -c node.toml --backup archive --before {original[1][0] + 1}", 1)
    assert "the code that was in force" in told
    assert "--app" not in told


@pytest.mark.proof
def test_a_group_comes_back_without_the_release_that_was_taken_back(
    tmp_path_factory: pytest.TempPathFactory, tool: Tool
) -> None:
    with project_in(tmp_path_factory.mktemp("till"), FILES) as project:
        tool("freeze till:Till")
        with opened(till := project.load("till:Till"), kinds={"old": till}) as node:
            node.create_group("a", kind="old").execute(till.add(199))
            instance = node.group("a").read(till.instance())
        project.edit(*UPGRADES[0])
        with opened(till := project.load("till:Till"), kinds={"old": till}) as node:
            node.admin.upgrade(timeout=DEADLINE)
            node.admin.rollback()
            settings = "-c node.toml --set kinds=old=till:Till"
            tool(f"backup restore {settings} --group a --as b --before {instance + 1}")
            node.group("b").execute(till.add(1))
            assert int(tool(f"inspect state total {settings} --group b")) == 200
