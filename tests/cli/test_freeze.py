"""``paxos freeze``, and nodes that serve with its copies (rule 38)."""

from __future__ import annotations

import ast
import runpy
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

import paxos
from marks import proofs
from nodes import book
from paxos.cli.app import run
from paxos.group.system.deploy.code_in_force import CodeInForce
from paxos.machine.choice import Choice
from paxos.offline.deploy.checkout import _in_child
from paxos.offline.deploy.freezing import CopySeries
from paxos.testing import SimCluster, frozen_copies
from paxos.typed.releases.frozen import copies_of, folder_of
from paxos.typed.releases.source import source_of
from projects import MART, Project, project_in

Freeze = Callable[..., str]
COPIES = Path("mart/paxos_frozen")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with project_in(tmp_path / "repo/src", MART) as made:
        yield made


@pytest.fixture
def freeze(project: Project, capsys: pytest.CaptureFixture[str]) -> Freeze:
    def call(*words: str, status: int = 0, name: str = "mart.state:Shop") -> str:
        project.forget()
        found, told = run(["freeze", *name.split(), *words]), "".join(capsys.readouterr())
        assert found == status, told
        return told

    return call


def written() -> list[str]:
    return sorted(each.name for each in COPIES.glob("*_0*"))


def test_a_copy_works_without_the_live_modules(
    project: Project, freeze: Freeze, capsys: pytest.CaptureFixture[str]
) -> None:
    project.edit("from .late", "from mart.late")
    told = freeze()
    assert "wrote mart/paxos_frozen/shop_0001" in told
    assert "warning" not in told
    text = "".join(each.read_text() for each in COPIES.glob("*/mart/*.py"))
    assert [number for number in range(901, 914) if str(number) in text] == [906, 908, 909, 910]  # of the queries
    assert "# The sum of all fees.\n@logged\n" in text
    for each in COPIES.rglob("*.py"):  # a ruthless formatter
        each.write_text(ast.unparse(ast.parse(each.read_text())))
    assert "shop_0001 has the present code" in freeze("--check")

    shop = project.load()
    expected, (copy,) = shop().buy("ann"), copies_of(shop)
    source_of(shop)  # as `open` does
    project.forget()
    shutil.rmtree("mart")
    capsys.readouterr()
    assert copy.load()().buy("ann") == expected
    assert not capsys.readouterr().out
    assert not {"mart", "mart_taxes"} & {*sys.modules}


def test_a_copy_does_not_import_a_module_that_its_class_never_uses(project: Project, freeze: Freeze) -> None:
    project.write({"mart/views.py": ""})
    project.edit("mart.fees as prices", "mart.fees as prices, mart.views as pages")
    freeze()
    (copy,) = copies_of(shop := project.load())
    assert copy.load()().buy("ann") == shop().buy("ann")


def test_new_code_with_a_mistake_gets_no_copy(project: Project, freeze: Freeze) -> None:
    project.edit("103, 104", "hash('a'), 104")
    assert "fees.py" in freeze(status=1)
    assert not COPIES.exists()
    project.edit("), 104", "), 104  # paxos: allow")
    assert "warning" not in freeze()
    project.edit("104  # paxos: allow", "104")
    assert "a frozen copy could not keep" in freeze("--check")


TILL = """
import dataclasses, typing, paxos
T = typing.TypeVar("T")
@dataclasses.dataclass
class Page(typing.Generic[T]):
    items: list[T]
@dataclasses.dataclass
class Line:
    price: int = 0
    # new: tax: int = 0
@dataclasses.dataclass
class Bill:
    lines: list[Line]
class Till(paxos.Replicated):
    bills: paxos.Table[int, Bill]
    # new: count: int = 0
    @paxos.{}
    def pay(self) -> {}: ...
    @paxos.command
    def open(self) -> None: ...
    # new: @paxos.command
    # new: def refund(self) -> Bill: ...
"""


@pytest.mark.parametrize(("script", "top"), [("till.py", ""), ("mart/a/till.py", "mart"), ("mart/b/till.py", "mart/b")])
def test_a_script_has_the_copies_of_its_top_package(project: Project, script: str, top: str) -> None:
    project.write({"mart/a/__init__.py": "", script: TILL.format("command", "int") + "found = folder_of(Till)"})
    assert runpy.run_path(script, {"folder_of": folder_of}, "__main__")["found"] == Path.cwd() / top / COPIES.name


def changes(project: Project, freeze: Freeze, *releases: str) -> str:
    for code in releases:
        project.write({"mart/till.py": code})
        told = freeze(name="mart.till:Till")
    return told


def test_a_new_attribute_or_command_is_listed_once(project: Project, freeze: Freeze) -> None:
    code = TILL.format("command", "int")
    told = changes(project, freeze, code, code.replace("# new: ", ""))
    assert (told.count("count is new"), told.count("refund is new")) == (1, 1)


@pytest.mark.parametrize("sort", ["command", "query"])
@pytest.mark.parametrize("result", ["Line", "Bill | None", "Page[Line]", "int"])
def test_a_new_field_that_callers_send_back_needs_new_clients(
    project: Project, freeze: Freeze, sort: str, result: str
) -> None:
    code = TILL.format(sort, result).replace("open(self)", "open(self, line: Line)")
    told = changes(project, freeze, code, code.replace("# new: ", ""))
    assert ("sets Line.tax" in told and "Deploy the clients" in told) == (result != "int")


def test_each_change_of_the_rules_gets_a_copy(project: Project, freeze: Freeze) -> None:
    assert "Run `paxos freeze mart.state:Shop`" in freeze("--check", status=1)
    assert not COPIES.exists()
    freeze()
    project.edit("909", "809")
    freeze("--check", status=1)
    assert "no upgrade is needed" in freeze()
    assert "809" in (COPIES / "shop_0001/mart/state.py").read_text()
    project.edit("paid", "spent")
    assert "@paxos.stored_as(" in freeze(status=1)
    assert written() == ["shop_0001"]
    project.edit("class Shop(", "@paxos.stored_as(spent='paid')\nclass Shop(")
    assert "changes since shop_0001" in freeze()
    project.edit("101", "201")
    assert "FEE" in freeze()
    freeze()
    assert written() == ["shop_0001", "shop_0002", "shop_0003"]
    shop = project.load()
    one, two, three = (each.checksum for each in copies_of(shop))
    prune, needs = CopySeries(shop()).prune, "{} needs the copies from shop_000{} on".format
    assert [*prune(["other"], {})] == ["the cluster runs none of the copies, so all stay"]
    assert [*prune([three, one], {"b": [two]})] == [needs("the cluster", 1), needs("b", 2)]
    assert [*prune([three], {"b": ["other"]})][1:] == ["no copy has the code of b, so it may need all copies"]
    *_, removed, warning = prune([three], {"b": [two], "c": [three]})
    assert (removed, written()) == (f"removed {COPIES}/shop_0001", ["shop_0002", "shop_0003"])
    assert warning.startswith("backups from before the upgrade to shop_0002")
    for words in "--check --from=a", "--check --prune --at=h:1", "--keep-for=a", "--at=h:1":
        assert "--prune" in freeze(*words.split(), status=2)


@pytest.mark.parametrize(
    ("old", "new"),
    [("909", "809"), ("from ..mart.late", "from mart.late"), ("DEFAULT = 117", "DEFAULT = 117\nRATES.update(d=116)")],
)
def test_an_edited_copy_is_refused(project: Project, freeze: Freeze, old: str, new: str) -> None:
    freeze()
    path = COPIES / "shop_0001/mart/state.py"
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(paxos.ConfigError, match="shop_0001 was edited"):
        copies_of(project.load())[0].load()
    assert "was edited" in freeze("--check", status=1)


def test_copies_follow_a_class_that_is_renamed_and_moved(project: Project, freeze: Freeze) -> None:
    other = "import paxos\nclass Shop(paxos.Replicated):\n @paxos.command\n def add(self) -> None: ..."
    settings = 'state_machine = "mart.state:Shop"\n[kinds]\nb = "mart.other:Shop"\nc = "paxos.recipes:Counter"'
    project.write({"mart/other.py": other, "node.toml": settings})
    assert "paxos.recipes:Counter needs no copy" in freeze("-c", "node.toml", name="")
    Path("mart/moved.py").write_text(Path("mart/state.py").read_text().replace("Shop", "Store").replace("124", "224"))
    Path("mart/state.py").unlink()
    assert [each.name for each in copies_of(project.load("mart.moved:Store"))] == ["shop_0001"]
    assert Choice({4: project.load("mart.moved:Store")()}).of_client(["Shop"], True, None) == 4, "for old clients"
    freeze(name="mart.moved:Store")
    assert written() == ["mart_other_shop_0001", "shop_0001", "shop_0002"]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("module.gold()", "__import__('mart')", "Write an import statement"),
        ("DEFAULT = 117", "globals()['DEFAULT'] = 1", "DEFAULT does not have the value"),
        ("print(913)", "pass\nShop = type('Made', (Shop,), {'__module__': __name__})  # paxos: allow", "the top level"),
        ("print(913)", "LIMIT = 5", "may change LIMIT"),
    ],
)
def test_what_a_copy_would_miss(project: Project, freeze: Freeze, old: str, new: str, words: str) -> None:
    project.edit(old, new)
    assert words in freeze(status=1)
    assert not COPIES.exists()


@pytest.mark.parametrize("checkout", ["HEAD", *proofs("../../old")])
def test_a_copy_from_an_earlier_checkout(project: Project, freeze: Freeze, checkout: str) -> None:
    shutil.copytree("..", "../../old")
    for words in ("init", "add .", "-c user.name=a -c user.email=a@b -c commit.gpgsign=false commit -m first"):
        subprocess.run(["git", *words.split()], cwd="..", check=True, capture_output=True)
    project.edit("101", "201")
    freeze()
    assert "nor a git revision" in freeze("--from", "v9", status=1)
    assert "shop_0001 with the earlier code" in freeze("--from", checkout)
    (old,) = frozen_copies(new := project.load())
    assert new().buy("ann") == old().buy("ann") + 100
    assert "shop_0002 has the present code" in freeze("--check")


@pytest.mark.parametrize("name", ["mart.state:Store", "mart.store:Shop"])
@pytest.mark.usefixtures("project")
def test_an_earlier_checkout_without_the_class_names_the_way_out(name: str) -> None:
    with pytest.raises(SystemExit, match=r"[Ss]tore.*If the class had another name or module, run `paxos freeze`"):
        _in_child(name, "result")


def test_callers_get_the_classes_of_the_live_code(project: Project, freeze: Freeze) -> None:
    freeze()
    project.edit("101", "201")
    project.edit("class Missing(KeyError):\n    code = 906", "from .errors import Missing")
    project.write({"mart/errors.py": "class Missing(KeyError): ..."})
    live = project.load("mart.state")
    shop, price = live.Shop, live.Shop().buy("ann")

    async def deployment(cluster: SimCluster) -> None:
        assert await cluster.node(1).execute(shop.buy("ann")) == price - 100
        for id_ in (1, 2, 3):
            node = await cluster.deploy(id_, shop)
        for who, caller in (("bob", node), ("eve", await cluster.connect())):
            assert await caller.execute(shop.buy(who)) == price - 100
            assert type(await caller.read(shop.get(who))) is live.Line
            with pytest.raises(live.SoldOut):
                await caller.execute(shop.buy(who, 1000))
            with pytest.raises(live.Missing):
                await caller.read(shop.get("nobody"))
        await node.admin.upgrade()
        assert await node.execute(shop.buy("ann")) == 2 * price - 100

    with SimCluster(frozen_copies(shop)[-1]) as cluster:
        cluster.run(deployment(cluster))


def test_a_node_warns_if_no_copy_has_its_code(
    project: Project, freeze: Freeze, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    project.write(
        {"mart/web.py": "from mart.state import Shop\nfrom mart.fees import handles\n@handles('web')\ndef web(): ..."}
    )
    for module in "state", "web":
        freeze(name=f"mart.{module}:Shop")
        caplog.clear()
        shop = project.load("mart.web:Shop")
        with paxos.SyncNode.open(tmp_path / module, node_id=1, cluster=book(1), state_machine=shop):
            assert ("no frozen copy has the present code" in caplog.text) == (module == "state")


@pytest.mark.proof
def test_pruning_keeps_what_the_cluster_and_a_backup_need(
    project: Project, freeze: Freeze, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = book(2)
    prune = "--prune", "--at", addresses[2]

    def opened(shop: type[paxos.Replicated]) -> paxos.SyncNode:
        return paxos.SyncNode.open(
            tmp_path / "1", node_id=1, cluster={1: addresses[1]}, state_machine=shop, serve=addresses[2]
        )

    freeze()
    with opened(shop := project.load()) as node:
        node.execute(shop.buy("ann"))
        node.admin.backup("monday")
    project.edit("101", "201")
    freeze()
    with opened(shop := project.load()) as node:
        node.execute(shop.buy("ann"))
        assert "the cluster needs the copies from shop_0001 on" in freeze(*prune)
        with monkeypatch.context() as patch:  # the version rises, but the group does not switch yet
            patch.setattr(CodeInForce, "plan", lambda self: self.taking)
            with pytest.raises(paxos.OutcomeUnknown, match="version 2 is in force"):
                node.admin.upgrade()
            assert "the cluster needs the copies from shop_0001 on" in freeze(*prune)
        node.execute(shop.buy("ann"))
        assert "monday needs the copies from shop_0001 on" in freeze(*prune, "--keep-for", "monday")
        assert written() == ["shop_0001", "shop_0002"]
        assert "backups from before the upgrade to shop_0002" in freeze(*prune)
        assert written() == ["shop_0002"]
        paid = node.execute(shop.buy("ann"))
    with opened(shop := project.load()) as node:
        assert node.execute(shop.buy("ann")) == paid + shop().buy("ann")


def test_earlier_code_that_lacks_a_name_gets_a_copy_and_a_warning(project: Project, freeze: Freeze) -> None:
    code = TILL.format("command", "int")
    assert "only after `paxos admin rollback`" in changes(project, freeze, code, code.replace("# new: ", ""), code)


@pytest.mark.parametrize("conflict", [False, True])
def test_two_branches_that_have_each_frozen_are_found_and_joined(
    project: Project, freeze: Freeze, conflict: bool
) -> None:
    project.write(
        {"till.py": "import paxos\nclass Till(paxos.Replicated):\n @paxos.command\n def get(self) -> int: return 70"}
    )
    freeze, copies = partial(freeze, name="till:Till"), Path("paxos_frozen")
    freeze()
    copies.rename("../deployed")
    for number in 70, 71:
        project.edit(f"return {number}", f"return {number + 1}")
        freeze()
    shutil.copytree("../deployed", copies, dirs_exist_ok=True)
    if conflict:
        (copies / "till_0001/__init__.py").write_text(
            "#\n<<<<<<< HEAD\nTEXT = 'a'\n=======\nTEXT = 'b'\n>>>>>>> other\n"
        )
    assert "two branches have each frozen" in freeze("--check", status=1)
    shutil.rmtree(copies)
    shutil.copytree("../deployed", copies)
    freeze()
    freeze("--check")
