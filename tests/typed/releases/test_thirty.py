"""Thirty classes in ordinary Python: each answers as a plain object does, or is refused with advice that works."""

import functools
import io
import re
import sys
import types
from collections.abc import Callable, Iterator, KeysView
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.machine.statemachine import make_machines

_, *_PARTS = re.split(r"^#### (\w+)\n", Path(__file__).with_name("thirty.txt").read_text(), flags=re.MULTILINE)
SOURCES = dict(zip(_PARTS[::2], _PARTS[1::2], strict=True))
MONEY = SOURCES.pop("money")  # a module that a program imports

LIBRARY = {name: getattr(paxos, name) for name in ("Replicated", "command", "query", "Table")}
PLAIN = {
    "Replicated": type("Plain", (), {}),
    "command": lambda function=None, raises=(): function or (lambda function: function),
    "query": lambda function: function,
}


@pytest.fixture(autouse=True)
def _modules() -> Iterator[None]:
    yield
    for name in ("money", "program"):
        sys.modules.pop(name, None)


def load(source: str, names: dict[str, Any]) -> Any:
    """Runs a program. Each call stands for another process: it shares no class with the last."""
    for name, text in (("money", MONEY), ("program", source)):
        module = sys.modules[name] = types.ModuleType(name)
        vars(module).update(names, partial=functools.partial)
        exec(compile(text, f"{name}.py", "exec", dont_inherit=True), vars(module))
    return module


def answers(program: Any, steps: list[str], call: Callable[..., object]) -> Iterator[str]:
    for step in steps:
        name, _, rest = step.partition("(")
        try:
            result = eval(f"call({rest}", {**vars(program), "call": functools.partial(call, name)})
        except TypeError:
            raise  # only the library raises it
        except Exception as error:
            yield f"{step} raises {error!r}: {error}, {vars(error)}"
        else:
            for cls, content in ((Iterator, list), (KeysView, list), (types.MappingProxyType, dict)):
                result = (cls, content(result)) if isinstance(result, cls) else result
            yield f"{step} returns {result!r}"


def plain_answers(source: str) -> list[str]:
    program = load(source, PLAIN)
    machine = program.M()
    return list(answers(program, program.SCRIPT.split("; "), lambda name, /, *a, **k: getattr(machine, name)(*a, **k)))


def ask(machine: Any, name: str, /, *values: object, **named: object) -> object:
    call = getattr(type(machine), name)(*values, **named)
    if isinstance(call, paxos.Query):
        return machine.read(call)
    return call.method.result(machine.apply_batch(0, [call.data])[0])


def replicated_answers(source: str) -> list[str]:
    """Runs each half of the script in its own copy of the program. Only a checkpoint connects them."""
    found: list[str] = []
    file = io.BytesIO()
    for half in (0, 1):
        program = load(source, LIBRARY)
        machine, steps = make_machines(program.M)[0], program.SCRIPT.split("; ")
        if half:
            machine.restore(io.BytesIO(file.getvalue()))
        middle = len(steps) // 2
        found += answers(program, steps[middle:] if half else steps[:middle], functools.partial(ask, machine))
        machine.snapshot(file)
    return found


def changed(source: str, line: str) -> str:
    text = line[3:].replace("\\n", "\n")
    if line[1] == "+":
        return re.sub(r"class \w+\(Replicated.*\n", lambda head: f"{head[0]}    {text}\n", source)
    old, new = (text, "pass") if line[1] == "-" else text.split(" => ")
    assert old in source
    return source.replace(old, new)


@pytest.mark.parametrize("name", SOURCES)
def test_a_class_works_or_is_refused_with_advice_that_works(name: str) -> None:
    source, *refusals = re.split(r"^#(?=[?!])", SOURCES[name], flags=re.MULTILINE)
    expected = plain_answers(source)
    for refusal in refusals:
        first, *changes = refusal.strip().splitlines()
        with pytest.raises((paxos.ConfigError, TypeError), match=first[2:]):
            make_machines(load(source, LIBRARY).M) if first[0] == "?" else replicated_answers(source)
        source = functools.reduce(changed, changes, source)
    assert replicated_answers(source) == expected
