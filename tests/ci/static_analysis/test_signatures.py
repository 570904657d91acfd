"""Tools such as Sphinx and FastAPI call ``inspect.signature``, which evaluates the annotations."""

import contextlib
import importlib
import inspect

import pytest


@pytest.mark.parametrize("package", ["", ".metrics", ".offline", ".recipes", ".sql", ".testing"])
def test_no_public_signature_needs_a_name_that_only_type_checkers_import(package: str) -> None:
    module = importlib.import_module(f"paxos{package}")
    public = {name: getattr(module, name) for name in module.__all__}
    for name, cls in [each for each in public.items() if inspect.isclass(each[1])]:
        public |= {f"{name}.{member}": getattr(cls, member, None) for member in dir(cls) if not member.startswith("_")}
    broken = {}
    for name, value in public.items():
        try:
            with contextlib.suppress(TypeError, ValueError):  # not callable, or compiled
                inspect.signature(value)
        except NameError as error:
            broken[name] = error.name
    assert broken == {}
