"""A release can change the classes in an installed package of the team (rule 38)."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from marks import proofs
from nodes import DEADLINE, book
from paxos.cli.app import run
from projects import Project, project_in

FILES = {
    "site-packages/shop_models-1.dist-info/RECORD": "shop_models/__init__.py,,\n",
    "site-packages/shop_models/__init__.py": "from shop_models.orders import Order\n",
    "site-packages/shop_models/orders.py": """
        import pydantic

        class Order(pydantic.BaseModel):
            customer: str
    """,
    "mart/__init__.py": "",
    "mart/state.py": """
        import paxos
        from shop_models import Order

        class Shop(paxos.Replicated):
            rows: paxos.Table[int, Order]

            @paxos.command
            def add(self, order: Order) -> list[str]:
                self.rows[len(self.rows)] = order
                return [str(each) for each in self.rows.values()]
    """,
}


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with project_in(tmp_path / "new", FILES) as made, pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(made.folder / "site-packages")
        patch.setenv("PYTHONPATH", str(made.folder / "site-packages"))
        yield made


def freeze(project: Project, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    project.forget()
    run(["freeze", "mart.state:Shop", *words])
    return "".join(capsys.readouterr())


def follow(project: Project, told: str) -> None:
    (line,) = re.findall(r"no copy has shop_models\.orders\.Order.*write `(.*)` into Shop", told)
    project.edit("    rows:", f"    {line}\n    rows:")


@pytest.mark.parametrize("is_late", [False, *proofs(True)])
def test_the_advice_of_the_first_freeze_works(
    project: Project, capsys: pytest.CaptureFixture[str], tmp_path: Path, is_late: bool
) -> None:
    def release(*, upgrades: bool = True) -> list[str]:
        shop = project.load()
        call = shop.add(sys.modules["shop_models"].Order(customer="ada"))
        with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=cluster, state_machine=shop) as node:
            assert {*node.execute(call, timeout=DEADLINE)} == {"customer='ada'"}
            if upgrades:
                node.admin.upgrade(timeout=DEADLINE)
            return node.execute(call, timeout=DEADLINE)

    told, cluster = freeze(project, capsys), book(1)
    if is_late:
        release(upgrades=False)
    follow(project, told)
    assert "warning" not in freeze(project, capsys)
    count = len(release(upgrades=is_late))
    project.edit("customer: str", "customer: str\n    note: str = ''")
    assert "the field Order.note is new" in freeze(project, capsys)
    assert release() == ["customer='ada' note=''"] * (count + 2)


def test_an_installed_base_with_fields_is_named(project: Project, capsys: pytest.CaptureFixture[str]) -> None:
    project.edit("from shop_models import Order", "import shop_models\nclass Order(shop_models.Order): ...")
    follow(project, freeze(project, capsys))
    assert re.fullmatch(r"Shop:\n  wrote (?s:.*)", freeze(project, capsys))


@pytest.mark.proof
def test_an_earlier_checkout_does_not_get_the_present_package(
    project: Project, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    follow(project, freeze(project, capsys))
    shutil.copytree("mart", tmp_path / "old/mart")
    assert "lacks its release of shop_models" in freeze(project, capsys, "--from", str(tmp_path / "old"))


@pytest.mark.parametrize("names", ["shop_models", ("shop-models",), ("shop.models",)])
def test_only_names_of_packages_are_taken(names: object) -> None:
    with pytest.raises(TypeError, match=r"Shop\.own_packages is .* Give a tuple"):
        type("Shop", (paxos.Replicated,), {"own_packages": names})
