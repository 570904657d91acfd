"""The checksum of code changes with all that may decide a result, and with nothing else (rule 38)."""

from __future__ import annotations

import ast
import importlib
import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import paxos
from paxos.typed.releases.source import source_of
from projects import MART, Project, project_in

#: A change of this number makes the frozen copies of all users useless.
CHECKSUM = "c2ff051414eccdd1"


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with project_in(tmp_path, MART) as made:
        yield made


def checksum(project: Project) -> str:
    return source_of(project.load()).checksum


def test_each_python_and_each_release_gives_the_same_checksum(project: Project) -> None:
    assert checksum(project) == CHECKSUM


def test_all_that_decides_a_result_counts(project: Project) -> None:
    seen = {checksum(project)}
    for number in range(101, 127):
        project.edit(str(number), str(number + 100))
        found = checksum(project)
        assert found not in seen, number
        seen.add(found)


def test_nothing_else_counts(project: Project) -> None:
    for number in range(901, 914):
        project.edit(str(number), str(number - 100))
    project.edit("DEFAULT = 117", "DEFAULT = 117; log.propagate = True")
    assert checksum(project) == CHECKSUM
    path = project.folder / "mart/state.py"
    tree = ast.parse(path.read_text())
    shop = next(each for each in tree.body if getattr(each, "name", "") == "Shop")
    shop.body[4:] = shop.body[:3:-1]
    shop.body[-1].body.insert(0, ast.parse('"A docstring."').body[0])
    path.unlink()
    project.write({"mart/moved.py": ast.unparse(tree)})
    project.edit("Shop", "Store")
    project.edit("fees = FEE", "fees = prices.FEE")
    assert source_of(project.load("mart.moved:Store")).checksum == CHECKSUM


@pytest.mark.parametrize(
    ("setup", "old", "new"),
    [
        ({}, "FEE + mart_taxes.FEE", "mart_taxes.FEE + FEE"),
        ({}, "from math import *", "from math import ceil as floor"),
        ({"DEFAULT = 117": "A = 1; B = 0\nDEFAULT = A\nA = 2"}, "DEFAULT = A\nA = 2", "A = 2\nDEFAULT = A"),
        ({"DEFAULT = 117": "DEFAULT = 117; prices.DOTTED = 555"}, "555", "556"),
        ({"RATES.update(d=116)": "def fill(table): table['d'] = 116\nfill(RATES)"}, "116", "216"),
        ({"DEFAULT = 117": "def setup():\n global DEFAULT\n DEFAULT = 117\nsetup()"}, "117", "217"),
        ({" mart.plugins,": "", "from .late import LATE": "from .late import LATE; import mart.plugins"}, "109", "209"),
        ({"self.bonus()": "getattr(self, who)()"}, "907", "807"),
        ({"self.bonus()": "vars_of(self)", "module.gold()": "module.unused()"}, "907", "807"),
        ({"    def buy": "    @logged\n    def buy", "+ 107": "+ args[0].unused()"}, "907", "807"),
        ({"RATES.update(d=116)": "RATES['d'] = {}\nfor row in RATES['d'].values(): row.fee = 116"}, "116", "216"),
        ({"self.bonus()": "getattr(sys.modules[__name__], who).code"}, "906", "806"),
        ({"PAGE = 908": "bonus, PAGE = vars_of, 908", "module.gold()": "module.unused()"}, "907", "807"),
        ({"DEFAULT = 117": "DEFAULT = 117\ndef setup():\n global log\n log = log.getChild('55')\nsetup()"}, "55", "56"),
        ({"self.bonus()": "globals()[who].code"}, "906", "806"),
    ],
)
def test_indirect_changes_count(project: Project, setup: dict[str, str], old: str, new: str) -> None:
    for pair in setup.items():
        project.edit(*pair)
    before = checksum(project)
    project.edit(old, new)
    assert checksum(project) != before


def test_an_installed_program_has_the_checksum_of_its_checkout(tmp_path: Path) -> None:
    with project_in(tmp_path / "a/site-packages", MART | {"mart-1.dist-info/RECORD": ",,\n".join(MART)}) as project:
        assert checksum(project) == CHECKSUM
        project.forget()
        project.edit("print(913)", "from paxos.typed.releases.source import source_of; found = source_of(Shop)")
        assert runpy.run_module("mart.state", run_name="__main__", alter_sys=True)["found"].checksum == CHECKSUM
    records = {"mart-1.dist-info/RECORD": "mart/state.py,,", "taxes-1.dist-info/RECORD": "mart_taxes.py,,"}
    with project_in(tmp_path / "b/site-packages", MART | records) as project:
        with_library = checksum(project)
        project.edit("114", "214")
        assert checksum(project) == with_library


@pytest.mark.parametrize("folder", ["shared", "venv/site-packages"])
def test_an_editable_project_counts_without_its_libraries(
    project: Project, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    monkeypatch.setattr("paxos.typed.releases.program._editable", lambda: [project.folder.resolve()])
    Path("mart_taxes.py").unlink()
    with project_in(project.folder / folder, {"mart_taxes.py": "FEE = 114"}):
        before = checksum(project)
        project.edit("114", "214")
        assert (checksum(project) != before) == (folder == "shared")


def test_a_replaced_file_never_gives_its_checksum(project: Project) -> None:
    shop = project.load()
    project.edit("124", "2240")
    assert source_of(shop).checksum == CHECKSUM
    shop = project.load()
    project.edit("105", "2050")
    with pytest.raises(paxos.ConfigError, match=r"fees\.py has changed since this process imported it"):
        source_of(shop)
    for number in ("101", "107"):  # between the imports of two modules
        project.load("mart.fees")
        project.edit(number, "5")
        with pytest.raises(paxos.ConfigError, match=r"fees\.py has changed"):
            source_of(importlib.import_module("mart.state").Shop)


def test_a_closure_counts_with_its_functions_but_not_with_its_data() -> None:
    def made(helper: object, flag: bool) -> str:
        class Local(paxos.Replicated):
            @paxos.command
            def run(self) -> int:
                return helper() + flag

        return source_of(Local).checksum

    helpers = [
        lambda: 1,
        lambda: 2,
    ]
    assert made(helpers[0], True) == made(helpers[0], False) != made(helpers[1], True)


def test_a_function_in_a_closure_counts_with_its_own_closure() -> None:
    def made(inner: object) -> str:
        def outer() -> int:
            return inner()

        class Local(paxos.Replicated):
            @paxos.command
            def run(self) -> int:
                return outer()

        return source_of(Local).checksum

    assert made(lambda: 1) != made(abs)


def test_code_without_source_counts_by_its_name() -> None:
    def made(name: str, result: int) -> str:
        names = {"paxos": paxos, "__name__": __name__}
        exec(f"class {name}(paxos.Replicated):\n @paxos.command\n def run(self) -> int: return {result}", names)
        return source_of(names[name]).checksum

    assert made("A", 1) == made("A", 2) != made("B", 1)


def test_a_client_does_not_load_the_analysis(project: Project) -> None:
    code = "import sys, paxos, mart.state; paxos.connect; assert 'paxos.typed.releases.program' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_main_script_does_not_run_a_second_time(tmp_path: Path) -> None:
    (tmp_path / "till.py").write_text(
        "import paxos\nFEES = {}\nclass Till(paxos.Replicated):\n @paxos.command\n def fee(self) -> int: return FEES[1]"
    )
    (tmp_path / "main.py").write_text(
        "import till, paxos.typed.releases.source as s\nprint(__name__)\ns.source_of(till.Till)"
    )
    assert subprocess.check_output([sys.executable, tmp_path / "main.py"]) == b"__main__\n"
