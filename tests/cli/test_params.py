"""Values of options on the command line."""

from __future__ import annotations

import pytest

from paxos import ConfigError
from paxos.cli.running import parse_option


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("segment_bytes=64M", ("segment_bytes", 64 << 20)),
        ("priority=2", ("priority", 2)),
        ("max_wait=0.5", ("max_wait", 0.5)),
        ("mirror=no", ("mirror", False)),
    ],
)
def test_an_option_takes_the_type_of_its_default(text: str, value: tuple[str, object]) -> None:
    assert parse_option(text) == value


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("priority", "'priority' is not NAME=VALUE"),
        ("window=4", "'window=4' is not NAME=VALUE"),  # it is --window
        ("prioritty=2", "with one of these names: .*priority"),
        ("priority=high", "priority='high': give a whole number"),
        ("priority=", "give a whole number"),
        ("mirror=2", "give yes or no"),
        ("on_alarm=print", "is not NAME=VALUE with one of these names"),
    ],
)
def test_a_wrong_option_is_refused_with_what_to_give(text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        parse_option(text)
