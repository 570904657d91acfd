"""The recipes fit those of each release, and answer its calls alike.

If a test here fails, nodes of two releases could not serve one group. CONTRIBUTING.md shows how to change a recipe.
"""

import ast
import inspect
import sys
import textwrap
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

import pytest

import paxos.recipes
from compatibility.recipes import RECIPES, Player, drawn, interface, load, methods_of, own_classes
from compatibility.versions import ROLLING
from next_release import next_counter
from paxos.group.system.recorded_schemas import RecordedSchema, RecordedSchemas
from paxos.recipes import Job, jobs
from paxos.recipes.base import Recipe
from paxos.recipes.outbox import effect_id
from paxos.typed.releases.schema import Schema

#: Only the code of a subclass reaches the statements that begin like this.
OUT_OF_REACH = "return math.inf"
#: These releases choose another place for a job that comes back. Each release hands out the jobs by the places that it finds.
RETURNING_JOBS_GO_LAST = "12-5", "12-6"


def differences(name: str, cls: Any) -> Iterator[str]:
    """Yields how a class differs from the recordings of a recipe."""
    for release, recorded in [(at.name, each) for at in ROLLING for each in load(at) if each.name == name]:
        then, now = recorded.interface, interface(cls)
        known = RecordedSchemas(1, (0,), {release: RecordedSchema(1, then["description"])}, union=then["description"])
        try:
            Schema({0: cls}).validate("", known)
        except paxos.SchemaDiffers as error:
            yield str(error)
        for key, _ in sorted(then["schema"].items() - now["schema"].items()):
            if not key.endswith("order of the fields"):
                yield f"`{key}` differs from {release}. Keep it, and add another name"
        for new in sorted({*now["names"]} - {*then["names"]}):
            yield f"a user's subclass may have the name {new}. Begin it with _paxos_"
        for value in sorted({*then["constants"]} - {*now["constants"]}):
            yield f"the constant {value} of {release} is gone"
        player = Player(cls, then["state"])
        with patch.object(jobs, "PREFERRED_ATTEMPTS", 0) if release in RETURNING_JOBS_GO_LAST else nullcontext():
            for at, (step, checksum) in enumerate(recorded.steps):
                if player.play(step) != checksum:
                    yield f"step {at} ({step.name}) has another effect than in {release}"
                    break


def reached_lines() -> set[tuple[str, int]]:
    """Returns the lines that the calls of the next recording reach."""
    seen: set[tuple[str, int]] = set()
    folder = str(Path(paxos.recipes.__file__).parent)

    def note(frame: FrameType, event: str, _: object) -> Any:
        if frame.f_code.co_filename.startswith(folder):
            seen.add((frame.f_code.co_filename, frame.f_lineno))
            return note

    before = sys.gettrace()
    sys.settrace(note)
    try:
        for cls in RECIPES.values():
            list(drawn(cls))
    finally:
        sys.settrace(before)
    return seen


def statements(function: Any) -> Iterator[tuple[str, range]]:
    """Yields each simple statement of a function, with its lines."""
    lines, first = inspect.getsourcelines(function)
    for node in ast.walk(ast.parse(textwrap.dedent("".join(lines)))):
        is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if isinstance(node, ast.stmt) and not (is_text or hasattr(node, "body")):
            yield ast.unparse(node), range(first + node.lineno - 1, first + (node.end_lineno or 0))


def test_each_recipe_has_its_calls() -> None:
    public = [getattr(paxos.recipes, name) for name in paxos.recipes.__all__]
    covered = {each for cls in RECIPES.values() for each in own_classes(cls)}
    assert {each for each in public if isinstance(each, type) and issubclass(each, Recipe)} <= covered


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_answers_the_calls_of_each_release_alike(name: str) -> None:
    assert [*differences(name, RECIPES[name])] == []


@pytest.mark.long
def test_the_calls_reach_each_statement() -> None:
    """Otherwise a new branch could escape. Let compatibility/recipes.py draw calls that reach it."""
    seen = reached_lines()
    missed = {
        f"{function.__qualname__}: {text}"
        for cls in RECIPES.values()
        for function in methods_of(cls)
        for text, lines in statements(function)
        if not text.startswith(OUT_OF_REACH) and not any((function.__code__.co_filename, at) in seen for at in lines)
    }
    assert missed == set()


def test_an_effect_keeps_its_id() -> None:
    """Receivers drop duplicates by this id, and a worker of another release may make the next attempt."""
    assert effect_id("shop", Job(7, None, 1, 1_700_000_000.25, "")) == "5683507e-4a43-575e-a152-900e68a62cc4"


def test_the_changes_of_the_guide_pass() -> None:
    assert [*differences("counter", next_counter())] == []
    assert [*differences("counter", next_counter(("amount: int) -> int", "amount: int, times: int = 1) -> int")))] == []


@pytest.mark.parametrize(
    ("right", "wrong", "complaint"),
    [
        ("if abs(total) > _LARGEST_COUNT", "if False", "step 3 (add) has another effect"),
        ("_paxos_reset(", "reset(", "may have the name reset"),
        ("amount: int) -> int", "amount: int, times: int) -> int", "step 0 (add) has another effect"),
        ("amount: int) -> int", "amount: float) -> int", "`command add/parameter amount` differs"),
        ("    _totals: ", "    _paxos_more: int\n    _totals: ", "Give it a constant default"),
        ("_totals", "_paxos_totals", "lacks the stored name _totals"),
        ("(1 << 63) - 1", "(1 << 63) - 2", "the constant 9223372036854775807"),
        ("total = self._totals.get(name,", "total = self._totals.get(name := name.strip(),", "has another effect"),
        ("del self._totals[name]", "pass", "step 1 (add) has another effect"),
    ],
)
def test_a_change_that_breaks_a_release_is_noticed(right: str, wrong: str, complaint: str) -> None:
    assert complaint in "\n".join(differences("counter", next_counter((right, wrong))))
