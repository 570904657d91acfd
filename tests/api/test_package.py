"""The package as it is imported: what an import loads, and what happens where the package cannot be loaded."""

import json
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import paxos
from ports import free_port
from sources import TOP

pytestmark = pytest.mark.slow


def loaded_by(statement: str) -> set[str]:
    """The modules that a statement loads in a fresh interpreter."""
    code = f"import json, sys\nbefore = set(sys.modules)\n{statement}\nprint(json.dumps([*set(sys.modules) - before]))"
    command = [sys.executable, "-c", code]
    # On free-threaded Python without PYTHON_GIL, the package loads one more module, which switches the GIL on.
    environment = {**os.environ, "PYTHONPATH": str(TOP), "PYTHON_GIL": "1"}
    run = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return set(json.loads(run.stdout))


def test_the_package_runs_only_with_the_gil() -> None:
    def imported(*options: str, first: str = "") -> subprocess.CompletedProcess[str]:
        code = f"import sys; {first}import paxos; assert getattr(sys, '_is_gil_enabled', lambda: True)()"
        command = [sys.executable, "-W", "error", *options, "-c", code]
        return subprocess.run(command, env={"PYTHONPATH": str(TOP)}, capture_output=True, text=True, check=False)

    usual = imported()
    assert (usual.returncode, usual.stderr) == (0, "")
    free_threaded = sysconfig.get_config_var("Py_GIL_DISABLED")
    forced = imported("-X", "gil=0") if free_threaded else imported(first="sys._is_gil_enabled = bool; ")
    assert "ImportError: paxos needs the GIL" in forced.stderr


def test_importing_the_package_loads_none_of_its_modules() -> None:
    loaded = loaded_by("import paxos")
    assert {name for name in loaded if name.partition(".")[0] == "paxos"} == {"paxos"}
    assert not {"asyncio", "zstandard", "google_crc32c"} & loaded


def below(package: str, loaded: set[str]) -> set[str]:
    return {name.removeprefix(f"{package}.") for name in loaded if name.startswith(f"{package}.")}


#: Neither a node nor a client loads these packages.
UNUSED = {
    "click",
    "rich",
    "prometheus_client",
    "sqlite3",
    "pydantic",
    "difflib",
    "paxos.kv",
    "paxos.sql",
    "paxos.testing",
}


def test_a_client_loads_no_engine_and_no_server() -> None:
    loaded = loaded_by("import paxos; paxos.Replicated, paxos.connect, paxos.connect_sync")
    assert below("paxos.native.engine", loaded) == {"_wakeups"}  # it only wakes tasks
    assert not {"keys", "group_table", "system_machine"} & below("paxos.group.system", loaded)
    assert not {"protocol", "log", "network"} & below("paxos.native", loaded)
    assert not {"paxos.group.checkpoints", "paxos.node", "paxos.remote.server"} & loaded
    assert not {"zstandard", "google_crc32c", "multiprocessing", *UNUSED} & loaded


@pytest.mark.long
def test_sql_and_recipes_load_no_engine_and_no_server() -> None:
    loaded = loaded_by("import paxos.recipes, paxos.sql; paxos.connect_sync")
    assert below("paxos.native.engine", loaded) == {"_wakeups"}
    assert not {"paxos._core", "paxos.native.log", "paxos.native.network", "paxos.node", "paxos.remote.server"} & loaded


@pytest.mark.long
def test_a_node_loads_no_client_and_no_server() -> None:
    loaded = loaded_by("import paxos; paxos.Replicated, paxos.Node, paxos.SyncNode")
    assert not {"paxos.remote.rpc", "paxos.remote.client", "paxos.remote.server"} & loaded
    assert not {"paxos.api.client", "paxos.remote.metrics", "paxos.offline", "hiredis", *UNUSED} & loaded


@pytest.mark.long
@pytest.mark.parametrize("command", ["export", "backup", "import", "status"])
def test_a_tool_loads_no_running_group(command: str) -> None:
    loaded = loaded_by(f"__import__('paxos.cli.{command}')")
    assert not {"paxos.group.group_runtime", "paxos.native.engine._node_engine", "paxos.sql", "paxos.kv"} & loaded


@pytest.mark.long
def test_paxos_run_loads_no_tools() -> None:
    assert "paxos.offline" not in loaded_by("import paxos.cli.run")


SERVED = """
import os, paxos
class Counter(paxos.Replicated):
    total: int = 0
    @paxos.command
    def add(self) -> int:
        self.total += 1
        return self.total
    @paxos.query
    def get(self) -> int:
        return self.total
os.chdir(%r)
with paxos.SyncNode.open("data", node_id=1, cluster={1: "127.0.0.1:%d"}, state_machine=Counter, serve="unix:s") as node:
    node.wait_ready(60)
    with paxos.connect_sync("unix:s") as client:
        before = set(sys.modules)
        for caller in (node, client):
            caller.execute(Counter.add(), timeout=60)
            caller.execute(Counter.add(), key=repr(caller), timeout=60)
            caller.read(Counter.get(), timeout=60)
            caller.abandon("key")
            caller.admin.unused_data(timeout=60)
"""


@pytest.mark.long
def test_calls_and_the_end_of_a_node_import_nothing(tmp_path: Path) -> None:
    """A late import would fail if the process had no free descriptor."""
    assert loaded_by(SERVED % (str(tmp_path), free_port())) == set()


OF_BYTES = """
import paxos
class Length(paxos.StateMachine):
    def apply(self, instance, value):
        return len(value)
    def read(self, query):
        return query
    def snapshot(self, writer):
        pass
    def restore(self, reader):
        pass
with paxos.SyncNode.open(%r, node_id=1, cluster={1: "127.0.0.1:%d"}, state_machine=Length) as node:
    at_open = set(sys.modules)
    assert node.execute(b"abc", timeout=60) == node.execute(b"def", key="a", timeout=60) == node.read(3, timeout=60)
    node.admin.checkpoint()
assert not [name for name in set(sys.modules) - at_open if name.startswith("paxos")]
"""


def test_a_node_of_bytes_loads_only_the_kernel(tmp_path: Path) -> None:
    loaded = {name for name in loaded_by(OF_BYTES % (str(tmp_path), free_port())) if name.startswith("paxos.")}
    assert not {"paxos.typed", "paxos.node.archive", "paxos.node.backups", "paxos.remote"} & loaded
    folders = {name.rpartition(".")[0] for name in loaded}
    assert len(loaded - folders) <= 246, "load a feature only if it is set"


@pytest.mark.long
@pytest.mark.parametrize("name", [names[0] for names in paxos._MODULES.values()])
def test_a_public_name_needs_no_other_before_it(name: str) -> None:
    assert loaded_by(f"from paxos import {name}")


def test_the_pytest_plugin_loads_only_itself_and_its_settings() -> None:
    loaded = loaded_by("import pytest; before = set(sys.modules); import paxos.testing.plugin")
    assert {name for name in loaded if name.partition(".")[0] == "paxos"} == {
        "paxos",
        "paxos.testing",
        "paxos.testing.plugin",
        "paxos.testing.settings",
    }
    assert not {"asyncio", "zstandard", "google_crc32c"} & loaded


def test_public_modules_are_attributes_of_the_package() -> None:
    assert loaded_by("import paxos; paxos.errors.Overloaded") >= {"paxos.errors"}


def test_every_public_name_can_be_loaded() -> None:
    names: dict[str, object] = {}
    exec("from paxos import *", names)
    assert set(paxos.__all__) <= names.keys()
    assert set(paxos.__all__) <= set(dir(paxos))
    with pytest.raises(AttributeError, match="module 'paxos' has no attribute 'nonsense'"):
        paxos.nonsense  # type: ignore[attr-defined]  # noqa: B018


# -- in a folder that holds another package of this name, such as an unbuilt checkout

MACHINE = """
import paxos

class Counter(paxos.StateMachine):
    def __init__(self):
        self.total = 0

    def apply(self, instance, value):
        self.total += len(value)
        return self.total

    def snapshot(self, writer):
        writer.write(b"%d" % self.total)

    def restore(self, reader):
        self.total = int(reader.read())
"""

DETERMINISM = """
import os, paxos
from counter import Counter
from paxos.testing import check_determinism

os.chdir("broken")
check_determinism(Counter, [b"a", b"b"], hash_seeds=(1,))
print("same")
"""

MIRROR = """
import asyncio, os, paxos
from counter import Counter
from paxos.group.checkpoints import maker
maker.SMALL_IN_MEMORY_BYTES = 0

async def main():
    cluster = {1: "127.0.0.1:%d"}
    async with await paxos.Node.open("data", node_id=1, cluster=cluster, state_machine=Counter) as node:
        await node.propose(b"a", timeout=30)
        os.chdir("broken")
        print("made", await node.admin.checkpoint())

asyncio.run(main())
"""


@pytest.fixture
def broken(tmp_path: Path) -> Path:
    """A folder whose ``paxos`` cannot be imported."""
    package = tmp_path / "broken" / "paxos"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("raise RuntimeError('the package of the current folder was imported')\n")
    return package.parent


def python_in(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TOP), os.environ["PYTHONPATH"]])}
    return subprocess.run([sys.executable, *words], cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    "command",
    [
        "demo --json --seconds 0.5",
        "bench --json --seconds 0.2 --warmup 0",
    ],
)
def test_commands_start_processes_of_their_own_package(broken: Path, command: str) -> None:
    # As with the installed script, no module comes from the current folder.
    run = python_in(broken, "-P", "-m", "paxos", *command.split())
    assert run.returncode == 0, run.stdout + run.stderr
    assert json.loads(run.stdout)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(("code", "said"), [(DETERMINISM, "same"), (MIRROR, "made 2")])
def test_calls_start_processes_of_their_own_package(broken: Path, code: str, said: str) -> None:
    """``python -c`` looks for modules in the current folder, which changes here after the package was imported."""
    (broken.parent / "counter.py").write_text(MACHINE)
    run = python_in(broken.parent, "-c", code.replace("%d", str(free_port())))
    assert run.stdout.strip() == said, run.stdout + run.stderr


def test_sources_that_are_not_built_say_what_to_do(tmp_path: Path) -> None:
    package = tmp_path / "paxos"
    package.mkdir()
    (package / "__init__.py").write_text((TOP / "paxos" / "__init__.py").read_text())
    (package / "_core.pyx").touch()
    run = subprocess.run(
        [sys.executable, "-c", "import paxos"], cwd=tmp_path, env={}, capture_output=True, text=True, check=False
    )
    assert run.returncode == 1
    assert run.stderr.count("Error:") == 1, run.stderr
    assert run.stderr.splitlines()[-1] == (
        f"ImportError: the sources in {tmp_path} are not built: run `make build` there. To import an "
        "installed paxos instead, run Python in another folder"
    )


def test_the_module_for_metrics_loads_at_its_first_use() -> None:
    assert "paxos.metrics" in loaded_by("import paxos; paxos.metrics.Health")
