"""Each node reports the code that it runs, and the status names the nodes that differ."""

import importlib.util
import json
import os
import py_compile
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
import pytest

import paxos
from commands import printed
from nodes import DEADLINE, PATIENT, book
from paxos.cli import status
from paxos.config import Options
from paxos.kv import KvStateMachine
from paxos.machine import build as build_module
from paxos.machine.build import hash_of_sources, short_hash
from paxos.metrics import Collector
from paxos.node.status import overview
from paxos.testing import SimCluster
from process_cluster import wait_until

BYTES = "import paxos\nclass Shop(paxos.StateMachine):\n    def apply(self, instance, value): return 100\n"
TYPED = "import paxos\nclass Shop(paxos.Replicated):\n    @paxos.command\n    def sell(self) -> int: return 100\n"
Load = Callable[..., Any]


class Quiet(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None:
        pass


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Load:
    """A function that imports a source from a new folder, and returns its class ``Shop``."""
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    monkeypatch.setattr(
        build_module, "BEGUN", time.time_ns() + 3600 * 10**9
    )  # as if the files were older than the process
    numbers = count()

    def load(source: str, file: Path | None = None, **names: object) -> Any:
        name = f"shop_{next(numbers)}"
        if file is None:
            (file := tmp_path / name / "shop.py").parent.mkdir()
            file.write_text(source)
        spec = importlib.util.spec_from_file_location(name, file)
        assert spec is not None
        assert spec.loader is not None
        monkeypatch.setitem(sys.modules, name, module := importlib.util.module_from_spec(spec))
        vars(module).update(names)
        spec.loader.exec_module(module)
        return module.Shop

    return load


def file_of(cls: type) -> Path:
    return Path(sys.modules[cls.__module__].__file__ or "")


def labels(node: paxos.SyncNode) -> list[dict[str, str]]:
    found = [each for family in Collector(node).collect() for each in family.samples if each.name == "paxos_build_info"]
    assert all(each.value == 1 for each in found)
    return [each.labels for each in found]


def build_of(folder: str, **arguments: Any) -> str | None:
    """Opens a node, and returns the build in its metric."""
    with paxos.SyncNode.open(folder, node_id=1, cluster=book(1), mirror=False, **arguments) as node:
        return next((each["build"] for each in labels(node)), None)


@pytest.mark.parametrize("source", [BYTES, TYPED], ids=["bytes", "typed"])
def test_the_hash_has_the_contents_without_the_path(load: Load, source: str) -> None:
    one, same, other = (hash_of_sources([load(text)]) for text in (source, source, source.replace("100", "250")))
    assert one == same == short_hash([source.encode()]) != other


def test_the_hash_covers_mixins_but_neither_the_library_nor_python(load: Load) -> None:
    mixin, child = "import abc\nclass Shop(abc.ABC): price = 100\n", "class Shop(Mixin, Base): pass\n"
    shop = load(child, Mixin=load(mixin), Base=load(BYTES))
    sources = [mixin.encode(), child.encode(), BYTES.encode()]
    assert hash_of_sources([shop, KvStateMachine]) == short_hash(sources) == short_hash(reversed(sources))
    assert hash_of_sources([KvStateMachine]) is None


def test_one_class_without_source_makes_the_build_unknown(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    known, deleted = load(BYTES), load(BYTES)
    compiled = load("", Path(py_compile.compile(str(file_of(deleted)), "compiled.pyc") or "").absolute())
    file_of(deleted).unlink()
    monkeypatch.setitem(sys.modules, "prompt", ModuleType("prompt"))
    typed_in = type("Shop", (), {"__module__": "prompt"})
    assert [hash_of_sources([known, each]) for each in (deleted, compiled, typed_in)] == [None] * 3


@pytest.mark.parametrize("by_link", [False, True])
def test_a_file_that_was_replaced_after_the_import_gives_no_build(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_link: bool
) -> None:
    old, new = file_of(load(BYTES)), file_of(load(BYTES.replace("100", "250")))
    (release := tmp_path / "release").mkdir()
    new = new.parent.rename(release / old.parent.name) / "shop.py"
    (link := tmp_path / "current").symlink_to(tmp_path)
    monkeypatch.setattr(build_module, "BEGUN", begun := link.lstat().st_ctime_ns)
    shop = load("", link / old.parent.name / "shop.py")
    assert hash_of_sources([shop]) is not None

    def deploy() -> bool:
        if by_link:
            link.unlink()
            link.symlink_to(release)
        else:
            old.write_text(new.read_text())
            os.utime(old, (0, 0))  # rsync and tar keep the time of the original
        return (link if by_link else old).lstat().st_ctime_ns > begun

    wait_until(deploy, "the clock of the file system has advanced")
    assert hash_of_sources([shop]) is None


@pytest.mark.parametrize("source", [BYTES, TYPED], ids=["bytes", "typed"])
@pytest.mark.parametrize("as_kind", [False, True])
def test_each_form_of_a_factory_gives_the_files_of_its_classes(load: Load, source: str, as_kind: bool) -> None:
    sources = [source, source.replace("100", "250")]
    shop, other = map(load, sources)
    forms = [(shop, 1), (partial(shop), 1), (lambda: shop(), 1), ({0: shop, 1: lambda: other()}, 2)]
    for number, (factory, files) in enumerate(forms):
        arguments = {"kinds": {"k": factory}} if as_kind else {"state_machine": factory}
        assert build_of(f"data-{number}", **arguments) == short_hash(text.encode() for text in sources[:files])


def test_a_factory_that_fails_makes_the_build_unknown(load: Load) -> None:
    assert build_of("data", state_machine=load(BYTES), kinds={"k": lambda: 1 / 0}) is None


def test_the_option_replaces_the_hash(load: Load) -> None:
    assert build_of("data", state_machine=load(BYTES), build='1.4 "β"') == '1.4 "β"'


@pytest.mark.parametrize("build", ["", "x" * 129, "a\n", "\x1b[2J", "\ud800", 7, b"a"], ids=ascii)
def test_the_option_is_a_short_printable_text(build: Any) -> None:
    assert Options(build="x" * 128)
    with pytest.raises(paxos.ConfigError, match=r"option build=.* 1 to 128 printable characters"):
        Options(build=build)


def test_the_status_names_the_node_with_the_old_code_and_stays_healthy(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overview, "SLOW_DISK_SECONDS", float("inf"))  # the machine may be busy
    sources = [BYTES.replace("100", "250")] * 2 + [BYTES]
    builds, cluster = [short_hash([source.encode()]) for source in sources], book()
    with ExitStack() as stack:
        nodes = []
        for id_, shop in enumerate(map(load, sources), 1):
            options: Any = {"state_machine": shop, "serve": f"unix:{id_}.sock", "mirror": False, **PATIENT}
            nodes.append(stack.enter_context(paxos.SyncNode.open(str(id_), node_id=id_, cluster=cluster, **options)))
            file_of(shop).write_text(sources[0])  # the new file reaches each machine, but no node restarts
        for node in nodes:
            node.wait_ready(timeout=DEADLINE)
        runtime = nodes[0]._runtime
        wait_until(lambda: (seen := overview.take_overview(runtime)) and seen.health == "healthy", "all nodes answer")
        shown = printed(0, "status", "--at", "unix:1.sock")
        assert f"all of them: build {builds[0]} on nodes 1, 2; build {builds[2]} on node 3\n" in shown
        assert [line.split()[-1] for line in shown.splitlines()[3:7]] == ["build", *builds]
        members = json.loads(printed(0, "status", "--at", "unix:1.sock", "--json"))["members"]
        assert [member["build"] for member in members] == builds


@pytest.mark.parametrize(
    ("builds", "kinds", "differing"),
    [
        (["a", "a", "a"], "kkk", []),
        (["a", "a", None], "kkk", []),
        (["a", None, "b"], "kkk", ["build a on node 1; build b on node 3"]),
        (["a", "a", "b"], "kkm", []),
        (["a", "b", "c"], "mkk", ["build b on node 2; build c on node 3"]),
    ],
)
def test_only_known_builds_of_nodes_with_the_same_kinds_differ(
    load: Load, builds: list[str | None], kinds: str, differing: list[str]
) -> None:
    with ExitStack() as stack:
        cluster, nodes = book(), []
        for id_, (build, kind) in enumerate(zip(builds, kinds, strict=True), 1):
            options: Any = {
                "kinds": dict.fromkeys(["all", kind], KvStateMachine),
                "build": build,
                "mirror": False,
                **PATIENT,
            }
            nodes.append(stack.enter_context(paxos.SyncNode.open(str(id_), node_id=id_, cluster=cluster, **options)))

        def complete() -> overview.Overview | None:
            seen = overview.take_overview(nodes[0]._runtime)
            return seen if seen and [member.answers for member in seen.members] == [True] * 3 else None

        seen = wait_until(complete, "all nodes answer")
        assert [text.partition(": ")[2] for text in seen.waiting if "different code" in text] == differing
        hashes = {(kind, each["kinds_hash"]) for kind, node in zip(kinds, nodes, strict=True) for each in labels(node)}
        assert len(hashes) == len({hash_ for _, hash_ in hashes}) == len(set(kinds))


@pytest.mark.parametrize("build", [None, "1.4"])
def test_a_simulated_node_has_only_the_build_of_its_option(build: str | None) -> None:
    with SimCluster(Quiet, kinds={"k": Quiet}, seed=1, build=build) as sim:
        sim.run(sim.propose(b"one"))
        seen = overview.take_overview(sim.node(1)._local.runtime, 0)
        assert seen is not None
        assert seen.members[0].build == build
        assert ("build" in status._members(msgspec.to_builtins(seen))[0]) == bool(build)
