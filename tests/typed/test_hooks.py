"""No method or attribute replaces a hook by accident."""

import types
from typing import Any, override

import pytest

import paxos
from paxos.machine.statemachine import make_machines
from paxos.recipes import Dict, Outbox
from typed_commands import Bank

pytestmark = pytest.mark.slow

HOOKS = [
    "validate", "emit", "local_status", "wake", "wake_at", "close_files", "commit_instance", "marks", "stored_bytes",
]  # fmt: skip


def define(*bases: Any, **body: object) -> Any:
    return types.new_class("App", bases, exec_body=lambda names: names.update(body, __module__=__name__))


@pytest.mark.parametrize(
    ("base", "name"),
    [*((Bank, name) for name in HOOKS), (Dict, "wake"), (Outbox, "add_effect")],
)
def test_a_hook_needs_the_mark(base: type, name: str) -> None:
    helper = {name: lambda self: None}
    for bases, body in ([base], helper), ([define(**helper), base], {}), ([base, define(**helper)], {}):
        with pytest.raises(TypeError, match=rf"App\.{name}: .*Use another name.*@override"):
            define(*bases, **body)
    marked = define(base, **{name: override(lambda self: None)})
    define(marked)
    with pytest.raises(TypeError, match="@override"):
        define(marked, **helper)


def test_a_refusal_says_that_a_hook_comes_from_a_recipe() -> None:
    with pytest.raises(TypeError, match="every class with this recipe has a method add_effect"):
        define(Outbox, add_effect=lambda self: None)


def test_a_hook_of_a_later_release_needs_the_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paxos.StateMachine, "compact", lambda self: None, raising=False)
    with pytest.raises(TypeError, match=r"App\.compact"):
        define(define(paxos.Replicated), compact=lambda self: None)


def test_the_mark_works_with_other_decorators() -> None:
    define(Bank, validate=override(staticmethod(lambda value: None)))
    define(Bank, validate=staticmethod(override(lambda value: None)))
    with pytest.raises(TypeError, match="@override"):
        define(Bank, validate=staticmethod(lambda value: None))


def test_a_whole_timer_needs_no_mark() -> None:
    define(define(Dict, wake=lambda self: None, wake_at=lambda self: None))


def test_an_attribute_cannot_hide_a_hook() -> None:
    for body in {"digest": ""}, {"digest": property(str)}, {"__annotations__": {"digest": str}}:
        with pytest.raises(TypeError, match=r"App\.digest: .*Use another name$"):
            define(Bank, **body)
    with pytest.raises(paxos.ConfigError, match=r"App\.digest .*Use another name$"):
        make_machines(define(Bank, __init__=lambda self: setattr(self, "digest", "")))


def test_a_mixin_cannot_replace_what_runs_the_queries() -> None:
    with pytest.raises(TypeError, match="App defines read"):
        define(define(read=override(lambda self, query: None)), Bank)
