"""The shape of the package: parts depend on each other in one direction, and only through what they offer.

The checks read the Python files. ``test_layers.py`` checks the order of the folders, also for the compiled modules.
"""

import ast
import graphlib
import re
from collections import Counter
from collections.abc import Mapping
from functools import cache

import pytest

from sources import TOP, parsed, statements

#: Names of the standard library that are public, although they begin with an underscore.
PUBLIC = {
    "_replace",
    "_asdict",
    "_fields",
    "_make",
    "_exit",
    "_getframe",
    "_current_frames",
    "_is_gil_enabled",
    "_name_",
    "_value_",
}
#: By module: the objects whose attributes it assigns, because they are no parts of the package.
NO_PARTS = {
    "paxos.typed.bookkeeping": {"transaction"},  # of an object that it is making
    "paxos.typed.tables.stored": {"empty", "rows"},  # the rows that it is making
    "paxos.typed.tables.attributes": {"transaction"},  # its native part
    "paxos.typed.tables.own_entries": {"self._own"},  # its own rows
    "paxos.typed.tables.stored_index": {"entries"},  # the object that it is making
    "paxos.kv.machine": {"state", "self._state"},  # the data of the service, without methods
    "paxos.offline.recovery.recover": {"found", "report"},  # the report that it is writing
    "paxos.remote.server.tls_transport": {"context"},  # of the standard library
    "paxos.group.tasks.loop_thread": {"loop"},  # of the standard library
    "paxos.remote.client.connection": {"connection"},  # the object that it is making
    "paxos.remote.server.life_signs": {"attempt"},  # its native part
    "paxos.sql.write_lock": {"timer"},  # of the standard library
    "paxos.logger": {"record"},  # of the standard library
    "paxos.typed.methods": {"make"},  # a function
    "paxos.testing.simulation": {"done"},  # a function
    "paxos.group.calls.slow_calls": {"self.meter"},  # its native part
    "paxos.group.calls.admission_queue": {"callers", "self._callers"},  # its native part
    "paxos.group.calls.proposals": {"chunk"},  # the object that it is making
    "paxos.group.system.caller_table": {"batch"},  # the object that it is making
    "paxos.group.system.results": {"self.tally"},  # its native part
    "paxos.remote.client.writes": {"part"},  # its native part
    "paxos.remote.server.events": {"update"},  # the message that it is writing
    "paxos.group.system.agreed": {"self._context"},  # plain data that the state machines read as `self.paxos`
}
#: The names of several classes, and the number of these classes. Each class is public, or its name is part of a message.
SHARED_NAMES = {"Diverged": 2, "Report": 3}

Modules = Mapping[str, ast.Module]


@cache
def package() -> Modules:
    """All Python modules of the package, by their dotted names."""
    return {
        ".".join(path.relative_to(TOP).with_suffix("").parts).removesuffix(".__init__"): parsed(path.read_text())
        for path in sorted((TOP / "paxos").rglob("*.py"))
    }


def planted(**texts: str) -> Modules:
    return {f"paxos.{name}": ast.parse(text) for name, text in texts.items()}


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__") and name not in PUBLIC


def is_own(node: ast.expr) -> bool:
    """Whether an expression is ``self``, ``cls`` or ``super()``."""
    return getattr(node.func if isinstance(node, ast.Call) else node, "id", "") in ("self", "cls", "super")


@cache
def nodes(root: ast.AST) -> list[ast.AST]:
    return list(ast.walk(root))


@cache
def attributes(cls: ast.ClassDef) -> set[str]:
    """The attributes that a class declares in its body, or assigns in its methods."""
    declared = {
        each.target.id
        for each in cls.body
        if isinstance(each, ast.AnnAssign)
        and isinstance(each.target, ast.Name)
        and not ast.unparse(each.annotation).startswith(("Final", "ClassVar"))
    }
    return declared | {
        node.attr
        for node in nodes(cls)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_own(node.value)
    }


@cache
def classes(tree: ast.Module) -> list[ast.ClassDef]:
    return [node for node in statements(tree) if isinstance(node, ast.ClassDef)]


def names_of(tree: ast.Module, modules: Modules) -> set[str]:
    """The attributes and functions that a module defines, with those that its classes inherit."""
    bases = {ast.unparse(base) for cls in classes(tree) for base in cls.bases}
    inherited = [cls for other in modules.values() for cls in classes(other) if cls.name in bases]
    found = {name for cls in (*classes(tree), *inherited) for name in attributes(cls)}
    for node in (each for root in (tree, *inherited) for each in statements(root)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            found.add(node.target.id)
    return found


# -- import cycles


def cycle_in(modules: Modules) -> list[str]:
    """Returns a cycle of imports, or []. Imports in functions and under TYPE_CHECKING count, too."""
    graph: dict[str, set[str]] = {name: set() for name in modules}
    for name, tree in modules.items():
        for node in statements(tree):
            if isinstance(node, ast.Import):
                graph[name] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert not node.level, f"{name}:{node.lineno}: name the module in full"
                for alias in node.names:
                    full = f"{node.module}.{alias.name}"
                    graph[name].add(full if full in modules else str(node.module))
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return list(reversed(error.args[1]))
    return []


def test_no_import_cycles() -> None:
    assert not cycle_in(package())


@pytest.mark.parametrize(
    "back",
    ["import paxos.a", "from paxos import a", "if TYPE_CHECKING:\n from paxos.a import A", "def f():\n import paxos.a"],
)
def test_a_hidden_cycle_is_found(back: str) -> None:
    assert cycle_in(planted(a="from paxos.b import B", b="from paxos.c import C", c=back))
    assert not cycle_in(planted(a="from paxos.b import B", b="", c=back))


# -- private names


def private_uses(modules: Modules) -> list[str]:
    """Returns the uses of private names that another module defines."""
    found = []
    for name, tree in modules.items():
        own = names_of(tree, modules)
        for node in nodes(tree):
            if isinstance(node, ast.Attribute) and is_private(node.attr):
                if not is_own(node.value) and node.attr not in own:
                    found.append(f"{name}:{node.lineno}: {ast.unparse(node)}")
            elif isinstance(node, ast.ImportFrom) and node.module in modules:
                # The name of a compiled module begins with an underscore, too. Such a module is not private.
                private = [each.name for each in node.names if is_private(each.name)]
                folder = TOP.joinpath(*node.module.split("."))
                found += [f"{name}:{node.lineno}: {each}" for each in private if not (folder / f"{each}.pyx").exists()]
    return found


def test_no_private_names_of_other_modules() -> None:
    assert not private_uses(package())


@pytest.mark.parametrize("use", ["def f(a):\n a._x", "def f(self):\n self.a._x()", "from paxos.a import _x"])
def test_a_private_name_is_found(use: str) -> None:
    assert private_uses(planted(a="", b=use))


# -- attributes of other parts


def foreign_assignments(modules: Modules) -> list[str]:
    """Returns the places where a module assigns an attribute that belongs to a class of another module.

    Without types, the name of the attribute must show its owner. A module may assign the attributes of its own classes.
    """
    owners = {attribute for tree in modules.values() for cls in classes(tree) for attribute in attributes(cls)}
    owners.discard("__cause__")  # it belongs to Python's exceptions
    found = []
    for name, tree in modules.items():
        own = names_of(tree, modules)
        found += [
            f"{name}:{node.lineno}: {ast.unparse(node)}"
            for node in nodes(tree)
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and not is_own(node.value)
            if node.attr in owners and node.attr not in own and ast.unparse(node.value) not in NO_PARTS.get(name, ())
        ]
    return found


def test_no_part_assigns_attributes_of_another_part() -> None:
    assert not foreign_assignments(package())


@pytest.mark.parametrize("use", ["def f(a):\n a.x = 1", "def f(self):\n self.a.x += 1", "def f(a):\n y, a.x = 1, 2"])
def test_an_assignment_to_another_part_is_found(use: str) -> None:
    assert foreign_assignments(planted(a="class A:\n def f(self):\n  self.x = 0", b=use))


# -- names of classes


def test_no_two_classes_share_a_name() -> None:
    texts = [path.read_text() for pattern in ("*.py", "*.pyx") for path in (TOP / "paxos").rglob(pattern)]
    counts = Counter(name for text in texts for name in re.findall(r"^(?:cdef )?class ([A-Z]\w*)", text, re.MULTILINE))
    assert {name: count for name, count in counts.items() if count > 1} == SHARED_NAMES


# -- places


def test_one_function_builds_nodes_and_one_builds_groups() -> None:
    builders = {
        (node.func.id, name)
        for name, tree in package().items()
        for node in nodes(tree)
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("NodeRuntime", "GroupRuntime", "Groups")
    }
    assert {name for _, name in builders} == {"paxos.node.assemble"}
