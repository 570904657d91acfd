"""The scan refuses the usual mistakes in new code, and nothing that works."""

from __future__ import annotations

import ast
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from nodes import DEADLINE, Journal, book
from paxos import recipes
from paxos.machine.deploy.nondeterminism import mistakes_in
from paxos.offline import Recovery, make_cluster
from project.test_docs import TOP, examples

Load = Callable[[str], Any]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Imports a text as a new module."""
    names: list[str] = []

    def imported(text: str) -> Any:
        names.append(f"scanned_{len(names)}")
        (tmp_path / f"{names[-1]}.py").write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module(names[-1])

    monkeypatch.syspath_prepend(tmp_path)
    yield imported
    for name in names:
        sys.modules.pop(name, None)


@pytest.mark.parametrize("file", ["mistakes.txt", "mistakes_with_tables.txt"])
def test_exactly_the_marked_lines_are_refused(load: Load, file: str) -> None:
    module, wrong = load(text := Path(__file__).with_name(file).read_text()), []
    for number, line in enumerate(text.splitlines(), 1):
        said = " ".join(each for each in mistakes_in(module.App) if each.startswith(f"{module.__file__}:{number}: "))
        advice = line.partition("#! ")[2]
        if advice not in said or (said and not advice):
            wrong.append(f"{line.strip()}: {said}")
    assert not wrong, "\n".join(wrong)


def definitions(text: str) -> str:
    """Returns a program up to its last class with a base, without the statements that would run nodes."""
    body = ast.parse(text).body
    end = max((at + 1 for at, each in enumerate(body) if isinstance(each, ast.ClassDef) and each.bases), default=0)
    kept = ast.Import | ast.ImportFrom | ast.ClassDef | ast.FunctionDef
    read = {
        node.id
        for each in body[:end]
        if isinstance(each, ast.ClassDef)
        for node in ast.walk(each)
        if isinstance(node, ast.Name)
    }
    texts = {each: ast.unparse(each) for each in body[:end]}
    return "\n".join(
        text
        for each, text in texts.items()
        if isinstance(each, kept) or text[0].isupper() or text.partition(" = ")[0] in read
    )


@pytest.mark.proof
def test_no_class_of_the_pages_the_examples_and_the_recipes_is_refused(
    load: Load, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = [block.code for block in examples() if block.language == "python"]
    texts += [file.read_text() for file in (TOP / "examples").rglob("*.py")]
    programs = {definitions(text) for text in texts if "Replicated" in text or "recipes" in text}
    found = [each for module in (recipes, *map(load, programs)) for each in vars(module).values()]
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    files = [file for file in (TOP / "benchmarks").rglob("*.py") if "Replicated)" in file.read_text()]
    names = [".".join(file.relative_to(TOP / "benchmarks").with_suffix("").parts) for file in files]
    found += [each for name in names for each in vars(importlib.import_module(name)).values()]
    classes = {each for each in found if isinstance(each, type) and issubclass(each, paxos.Replicated)}
    assert len(classes) > 20
    assert [mistake for each in classes for mistake in mistakes_in(each)] == []


CLOCK = """
import time, paxos
class Clock(paxos.Replicated):
    @paxos.command
    def tick(self) -> bool:
        return time.time() > 0
"""
REFUSAL = r"(?s)scanned_\d\.py:6: `time\.time\(\)` .* self\.paxos\.now.*# paxos: allow"


def opened(path: Path, node: int = 1, **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(path, node_id=node, **{"cluster": {node: book(1)[1]}} | SMALL | options)


def test_new_code_is_refused_but_code_in_force_gets_a_warning(
    load: Load, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    wrong, allowed = load(CLOCK).Clock, load(CLOCK.replace("> 0", "> 0  # paxos: allow")).Clock
    for given in {"state_machine": wrong}, {"kinds": {"clock": lambda: wrong()}}:
        with pytest.raises(paxos.ConfigError, match=REFUSAL):
            opened(tmp_path / "1", **given)
    with opened(tmp_path / "1", state_machine=allowed) as node:
        node.execute(allowed.tick(), timeout=DEADLINE)
    with pytest.raises(paxos.ConfigError, match=REFUSAL):
        opened(tmp_path / "1", state_machine=load(CLOCK.replace("> 0", "> 1")).Clock)
    with Recovery([tmp_path / "1"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "new", [1])
    with opened(tmp_path / "new/1", state_machine=wrong) as node:
        assert node.execute(wrong.tick(), timeout=DEADLINE)
    with opened(tmp_path / "1", state_machine=wrong, cluster=(at := book(1)), insecure=True):
        opened(tmp_path / "2", 2, state_machine=wrong, join=at[1], insecure=True).close()
    assert caplog.text.count("reads the clock") == 3


def test_a_kind_that_open_could_not_refuse_gets_no_group(load: Load, tmp_path: Path) -> None:
    with opened(tmp_path / "1", state_machine=Journal) as node:
        for _ in range(2):
            node.execute(b"a", timeout=DEADLINE)
    with (
        opened(tmp_path / "1", state_machine=Journal, kinds={"clock": load(CLOCK).Clock}) as node,
        pytest.raises(paxos.ConfigError, match=REFUSAL),
    ):
        node.create_group("a", kind="clock", timeout=DEADLINE)


ORDERS = """
import paxos, pydantic, uuid
class New(pydantic.BaseModel):
    customer: str
class Order(New):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    @classmethod
    def of(cls, new: New): return cls.model_validate(new.model_dump())
    @classmethod
    def made(cls, **fields): return cls(**fields)
class Shop(paxos.Replicated):
    orders: paxos.Table[int, Order]
    @paxos.command
    def place(self, new: New, whole: Order, data: dict[str, object], text: str) -> None:
        %s
        self.orders[0] = order
"""


@pytest.mark.parametrize(
    "line",
    [
        "order = Order.model_validate(new.model_dump())",
        "order = Order.model_validate(new, from_attributes=True)",
        "order = Order.model_validate(data)",
        "order = Order.model_validate_json(text)",
        "order = Order.model_construct(customer=text)",
        "order = Order(**new.model_dump())",
        "order = Order.of(new)",
        "order = Order.model_validate(self.orders[1].model_dump(exclude={'id'}))",
        "own = dict(new); own['customer'] = text; own = own | {'a': 1}; order = Order.model_validate({**own})",
    ],
)
def test_a_factory_counts_if_the_data_lack_its_field(load: Load, line: str) -> None:
    (mistake,) = mistakes_in(load(ORDERS % line).Shop)
    assert ":6: `uuid.uuid4` gives each node another id" in mistake


@pytest.mark.parametrize(
    "line",
    [
        "order = Order.model_validate(new.model_dump() | {'id': self.paxos.uuid4()})",
        "order = Order(**new.model_dump(), id=self.paxos.uuid4())",
        "order = Order.model_validate(whole.model_dump(exclude={'customer'}) | data)",
        "order = Order.model_validate({**self.orders[0].model_dump(), **data})",
        "order = Order.made(customer=text, id=whole.id)",
        "data['id'] = self.paxos.uuid4(); order = Order.model_validate(data)",
        "data |= {'id': whole.id}; order = Order.model_validate(data)",
        "own = new.model_dump(); own.update(id=whole.id); order = Order.model_validate(own)",
        "order = Order.model_validate(data)  # paxos: allow",
    ],
)
def test_a_factory_does_not_count_if_the_data_have_its_field(load: Load, line: str) -> None:
    assert not mistakes_in(load(ORDERS % line).Shop)
