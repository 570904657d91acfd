"""A rolling deployment must stop at a node that cannot run one of its groups."""

import itertools
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Journal, book
from paxos.metrics import Health
from paxos.recipes import Counter


@pytest.mark.parametrize("cls", [Journal, Counter])
def test_a_node_whose_factory_fails_for_one_group_is_ready_only_without_it(tmp_path: Path, cls: Any) -> None:
    calls = itertools.count()

    def fragile() -> Any:
        if next(calls) == 2:
            raise RuntimeError("too many connections")
        return cls()

    cluster = book(1)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=cluster, kinds={"shop": cls}) as node:
        for name in "abc":
            node.create_group(name, kind="shop", timeout=DEADLINE)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=cluster, kinds={"shop": fragile}) as node:
        with pytest.raises(paxos.SchemaDiffers, match="cannot make the class of kind 'shop'"):
            node.wait_ready(timeout=DEADLINE)
        assert not Health.of(node).ready
        for name in "abc":
            node.drop_group(name, timeout=DEADLINE)
        node.wait_ready(timeout=DEADLINE)
