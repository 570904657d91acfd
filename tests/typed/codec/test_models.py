"""A pydantic model keeps its set of given fields, in whichever order such sets occur."""

import itertools
import json
import tracemalloc
from typing import Any

import pydantic
import pytest

import paxos
from paxos.typed.tables._transaction import store_of


class Model(pydantic.BaseModel, extra="allow"):
    name: str
    note: str | None = None
    size: int = 0
    größe: int = 0


class Store(paxos.Replicated):
    rows: paxos.Table[int, Model]


CODEC: Any = store_of(Store().rows).codec
CHOICES: list[list[dict[str, Any]]] = [
    [{}, {"note": None}, {"note": "n"}],
    [{}, {"size": 0}, {"size": 1}],
    [{}, {"größe": 0}, {'"\\\n': 1}],
]


def test_rows_and_results_keep_the_given_fields() -> None:
    models = [Model(name="a", **(note | size | more)) for note, size, more in itertools.product(*CHOICES)]
    models.append(Model.model_construct({"size"}, name="a", note="n"))
    for model in models * 2:
        for again in (
            CODEC.decode_row(CODEC.encode_row(model)),
            CODEC.classes.decode_result(CODEC.classes.encode_result(model)),
        ):
            assert (again, again.model_fields_set) == (model, model.model_fields_set)
            again.model_fields_set.clear()  # no later model shares it


@pytest.mark.parametrize("names", [["note"], ["größe", "size"], ['"\\\n', "\ud800", "\U0001f600"]])
def test_a_row_has_the_json_of_the_given_fields_that_it_leaves_out(names: list[str]) -> None:
    assert json.dumps(names).encode() in CODEC.encode_row(Model.model_construct({"name", *names}, name="a"))


def test_no_cache_keeps_a_long_set_of_names() -> None:
    def round_trip(number: int) -> None:
        model = Model.model_construct({"name", f"{number:100000}"}, name="a")
        CODEC.decode_row(CODEC.encode_row(model))
        CODEC.classes.decode_result(CODEC.classes.encode_result(model))

    round_trip(0)
    tracemalloc.start()
    try:
        for number in range(1, 10):
            round_trip(number)
        assert tracemalloc.get_traced_memory()[0] < 100_000
    finally:
        tracemalloc.stop()
