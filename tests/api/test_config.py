"""``Options`` declares each option. These tests try its checks, and compare it with the places that name options again."""

import asyncio
import inspect
import re
from collections.abc import Callable
from dataclasses import fields
from typing import Any, get_type_hints

import pytest

from paxos import Access, ConfigError, config
from paxos.config import BOUNDS, DEFAULTS, NodeOptions, Options, Tuning, engine_options
from paxos.native.network._engine import Engine
from sources import TOP


def configure() -> Any:
    """Returns the method that checks the options of an engine. This engine has no files and no thread."""
    engine: Any = Engine.__new__(Engine)
    return engine._configure


def options_of(values: dict[str, Any]) -> Options:
    tuning = Tuning(**{option.name: values.pop(option.name) for option in fields(Tuning) if option.name in values})
    return Options.make(**{"tuning": tuning} | values)


def option(name: str, **others: object) -> Callable[[object], object]:
    return lambda value: options_of({name: value, **others})


def nodes(count: int) -> dict[int, str]:
    return {node: f"h:{node}" for node in range(1, count + 1)}


MIB, HOST, NO_PATHS = 1 << 20, "a." * 123 + "a", ["", 5, b"a", "a\0"]
#: The words of a refusal, a function, values that it just takes, and values that each break only one part of its check.
CHECKS: list[tuple[str, Callable[[Any], object], list[Any], list[Any]]] = [
    ("multiple of 4096", option("segment_bytes"), [17 * 4096], [65537, 33 * 2048]),
    ("tuning.heartbeat=.* a number of seconds from 0.001 to 20", option("heartbeat"), [0.001], [50, 0, True, "1", float("nan")]),
    ("a number of seconds from 0.01 to 60", option("election_timeout"), [60], [300]),
    ("number of bytes per second from 65536", option("checkpoint_rate"), [0, 65536], [1, 100, False]),
    ("give a whole number from 0 to", option("results_revision"), [1], [None, 1.0, 1.5]),
    ("unknown option tuning.windows; .* window", lambda name: Tuning(**{name: 1}), ["window"], ["windows"]),
    ("not an option: call set_key_limit", option("key_limit"), [], [1]),
    ("must be a paxos.Tuning", option("tuning"), [Tuning()], [{"window": 4}]),
    ("three times tuning.heartbeat", option("election_timeout", heartbeat=1), [3], [2.99]),
    ("too small for the largest value", option("max_pending_bytes", max_value=9), [13], [12]),
    (f"from {80 * MIB} on", option("log_budget", segment_bytes=20 * MIB), [80 * MIB], [80 * MIB - 1]),
    *[("four of the largest", option("log_budget", **{name: 16 * MIB}), [65 * MIB], [64 * MIB + 4 * 65536])
      for name in ("max_value", "batch_bytes")],
    *[(f"{name}=.* True or False", option(name), [True, False], ["no", 1]) for name in ("mirror", "direct_io", "auto_init")],
    *[(f"option {name}: address", option(name), ["h:1"], ["h", 1]) for name in ("metrics", "join")],
    ("tls= must be a path", option("tls"), ["a", TOP], NO_PATHS),
    ("unless it is 32 random bytes", option("secret"), [bytes(32), "a" * 64, TOP], [bytes(31), bytes(33), *NO_PATHS]),
    ("require_mount= must be a path", option("require_mount"), ["/"], ["", 5]),
    ("archive: days", option("archive"), ["a?days=36500"], ["a?days=36501", "a?days=x"]),
    (r"up to 8 node ids, as in \(2, 3\)", option("follow"), [[*nodes(8)]], [[*nodes(9)], "23", [1, 0], [True], ["2"], 2, None]),
    ("must be a plain function", option("on_alarm"), [print], [5, asyncio.sleep]),
    ("must be a paxos.Access", option("access"), [Access()], ["users"]),
    ("needs a TCP address", option("serve", access=Access(tls="a")), ["h:1"], [None, "unix:a"]),
    ("access.tls must be a path", lambda path: Access(tls=path), ["a"], NO_PATHS),
    ("not both", lambda path: Access(password_file="a", acl_file=path), [None], ["b"]),
    ("need TLS", lambda path: Access(client_ca="a", tls=path), ["b"], [None]),
    ("must name a Unix group", option("share"), [{}], ["a"]),
    ("only letters", lambda name: Options(share={name: 0}), ["_a.b-c"], ["", ".a", "a/b", "a*", 1]),
    ("neither the name", lambda group: Options(share={"a": group}), [0, 2**32 - 2, "www"], [-1, 2**32 - 1, True, "a\n"]),
    (r"not HOST:PORT, as in .* or \[::1\]", config.parse_address, ["h:1", "h:65535"],
     ["h", ":1", "h:0", "h:65536", "h:x", "a b:7", "a\nb:7", "::1:7", "[::1:7", "::1]:7", "http://10.0.0.1:7"]),
    ("not a valid host", lambda host: config.parse_address(f"{host}:7"), ["x" * 63, "10.0.0.255", "1.a"],
     ["x" * 64, "10.0.0.256", "a..ü", "ü" * 64, "[a]", "a..b", "x" * 247]),
    ("more than 247", lambda host: config.parse_address(f"{host}:7"), [HOST], [HOST + "a", "x" * 248]),
    *[("not an integer from 1 to 4294967294", check, [2, 2**32 - 2], [0, 2**32 - 1, "2", 2.0]) for check in (
        lambda node: config.parse_cluster(1, {1: "h:1", node: "h:2"}),
        lambda node: config.parse_cluster(node, {2: "h:1", 2**32 - 2: "h:2"}),
        lambda node: config.voter_ids([1, node]))],
    ("give a list of node ids", config.voter_ids, [None, {1}], ["1", b"1", 1]),
    ("1 to 31 nodes", lambda count: config.parse_cluster(1, nodes(count)), [1, 31], [0, 32]),
    ("the same address", lambda at: config.parse_cluster(1, {1: "[::1]:7", 2: at}), ["[::1]:8"], ["[0::1]:7"]),
]  # fmt: skip


@pytest.mark.parametrize(("words", "check", "good", "bad"), CHECKS, ids=[row[0] for row in CHECKS])
def test_each_check_has_two_sides(words: str, check: Any, good: list[object], bad: list[object]) -> None:
    for value in good:
        check(value)
    for value in bad:
        with pytest.raises(ConfigError, match=words):
            check(value)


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
        r"def __init__\((self, directory.*?)\):", (TOP / "paxos/native/network/_engine.pyx").read_text(), re.DOTALL
    )
    assert found is not None
    parameters = {
        **inspect.signature(configure()).parameters,
        **inspect.signature(eval(f"(lambda {found[1]}: 0)")).parameters,
    }
    wanted = engine_options(DEFAULTS) | {"insecure": DEFAULTS.insecure}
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
