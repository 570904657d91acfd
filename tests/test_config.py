"""``Options`` declares each option. These tests compare it with the two places that must name options again."""

from __future__ import annotations

import inspect
import re
from dataclasses import fields
from typing import Any, get_type_hints

import pytest

from paxos import ConfigError
from paxos.config import BOUNDS, DEFAULTS, NodeOptions, Options, Tuning, engine_options
from paxos.network._engine import Engine
from sources import TOP


def configure() -> Any:
    """Returns the method that checks the options of an engine. This engine has no files and no thread."""
    engine: Any = Engine.__new__(Engine)
    return engine._configure


def options_of(values: dict[str, Any]) -> Options:
    tuning = Tuning(**{option.name: values.pop(option.name) for option in fields(Tuning) if option.name in values})
    return Options(tuning=tuning, **values)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"segment_bytes": 65537}, "multiple of 4096"),
        ({"heartbeat": 50}, "tuning.heartbeat=50 .* a number of seconds from 0.001 to 20"),
        ({"windows": 1}, "unknown option tuning.windows; .* window"),
    ],
)
def test_impossible_tuning_is_refused(given: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Tuning(**given)


def test_type_checkers_know_each_option_with_its_type() -> None:
    assert get_type_hints(NodeOptions) == get_type_hints(Options)


def test_each_number_has_bounds() -> None:
    assert set(BOUNDS) == {
        option.name for option in (*fields(Options), *fields(Tuning)) if type(option.default) in (int, float)
    }


def test_a_bare_engine_has_the_defaults_of_a_node() -> None:
    """Tests make engines without ``Options``. Such engines must behave like those of users."""
    # Python cannot inspect the __init__ of a compiled class, so the test reads its parameters from the source.
    found = re.search(
        r"def __init__\((self, directory.*?)\):", (TOP / "paxos/network/_engine.pyx").read_text(), re.DOTALL
    )
    assert found is not None
    parameters = {
        **inspect.signature(configure()).parameters,
        **inspect.signature(eval(f"(lambda {found[1]}: 0)")).parameters,
    }
    wanted = engine_options(DEFAULTS) | {"insecure": DEFAULTS.insecure, "spin_ns": DEFAULTS.tuning.spin * 1e9}
    wanted |= {"log_hold": 0, "max_wait_ns": 0}  # a test must ask for these two features
    assert {name: parameters[name].default for name in wanted} == wanted


@pytest.mark.parametrize("name", BOUNDS)
def test_the_engine_takes_each_value_within_the_bounds(name: str) -> None:
    bounds = BOUNDS[name]
    # With these values, no rule about two options limits the option under test.
    room: dict[str, Any] = {"heartbeat": 0.001, "election_timeout": 60, "max_value": 1}
    room |= {"max_pending_bytes": 1 << 40, "log_budget": 1 << 50}
    least = {"max_pending_bytes": 5, "log_budget": 4 * DEFAULTS.tuning.segment_bytes}.get(name, bounds.least)
    for value in (least, bounds.most):
        given = engine_options(options_of(room | {name: value}))
        check = configure()
        check(1, [1], **{key: given[key] for key in given.keys() & inspect.signature(check).parameters})
    for value in (bounds.least - 1, bounds.most + 1):
        with pytest.raises(ConfigError, match=f"option (tuning.)?{name}=.* is out of range"):
            options_of(room | {name: value})
