"""A drop settles the question whether a field was renamed, whatever the earlier releases have had (rule 90)."""

from pathlib import Path
from typing import Any

import pytest

import paxos
from tests.support.two_releases import module
from tests.typed.releases.test_silent_changes import alone, drop_as_advised, text_of


def release(field: str, above: str = "") -> Any:
    return module(text_of(field=field, above=above))["M"]


def test_a_lone_node_does_not_ask_about_a_name_that_it_has_lost_earlier(tmp_path: Path) -> None:
    alone(data := tmp_path / "data", release("age: int = 0"), "self.rows[0] = Row('', 7); 0")
    alone(data, release("euros: int = 0", "@paxos.retired('age')"), "self.rows[0].euros = 8; 0")
    with pytest.raises(paxos.SchemaDiffers, match="euros") as raised:
        alone(data, new := release("balance: int = 0"), "0")
    drop_as_advised(str(raised.value))
    assert alone(data, new, "self.rows[0].balance") == 0
