"""Annotations check the arguments of a call. A result only has to be of a type that can be sent."""

from dataclasses import dataclass
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster


@dataclass
class Unnamed:
    pass


RESULTS: dict[str, Any] = {"text": "x", "unnamed": Unnamed()}


class Liar(paxos.Replicated):
    runs: int = 0

    @paxos.command
    def change(self, result: str) -> int:
        self.runs += 1
        return RESULTS[result]

    @paxos.query
    def ask(self, result: str) -> int:
        return RESULTS[result]

    @paxos.query
    def count(self) -> int:
        return self.runs


def test_a_result_need_not_fit_its_annotation_but_its_class_must_be_named() -> None:
    async def main() -> None:
        for caller in *cluster.nodes, await cluster.connect(1):
            assert await caller.execute(Liar.change("text")) == await caller.read(Liar.ask("text")) == "x"
            with pytest.raises(paxos.CommandFailed, match="Unnamed"):
                await caller.execute(Liar.change("unnamed"))
            with pytest.raises(TypeError, match="Unnamed"):
                await caller.read(Liar.ask("unnamed"))
        assert await cluster.node(1).read(Liar.count()) == 4

    with SimCluster(Liar, seed=1, on_alarm=lambda alarm: None) as cluster:
        cluster.run(main())


@pytest.mark.parametrize("method", [Liar.change, Liar.ask])
def test_an_argument_must_fit_its_annotation(method: Any) -> None:
    with pytest.raises(paxos.InvalidValue, match="result"):
        method(1)
