"""Which queries may run in the process of their caller."""

from typing import Any, override

import pytest

import paxos
from paxos.recipes import Counter, Dict
from paxos.testing import SimCluster
from paxos.typed.codec.classes import type_name
from paxos.typed.local_classes import GroupDescription, fingerprint
from paxos.typed.releases.schema import schema_of
from paxos.typed.table_calls import add_table_calls


class Plain(Counter, Dict[int]):
    @paxos.query
    def usual(self) -> None: ...

    @paxos.query(local=True)
    def short(self) -> None: ...

    @paxos.query(local=False)
    def slow(self) -> None: ...

    @paxos.query
    @override
    def get(self, key: str, newest: int | None = None) -> Any: ...


class Declared(Plain):
    local_queries = True


class Derived(Declared):
    @paxos.query
    def more(self) -> None: ...


def test_a_query_is_local_if_it_or_its_class_says_so() -> None:
    assert [each().method.is_local for each in (Plain.usual, Plain.short, Plain.slow)] == [False, True, False]
    assert [each().method.is_local for each in (Derived.usual, Derived.more, Derived.slow)] == [True, True, False]


def test_the_queries_of_the_library_are_local_unless_a_user_replaces_them() -> None:
    assert Plain.page("").method.is_local
    assert add_table_calls(Plain)["count"]("_entries", "").method.is_local
    assert not Plain.get("key").method.is_local


def test_a_worker_uses_only_a_class_with_the_name_and_the_code_of_its_node() -> None:
    name, code = type_name(Counter), fingerprint(Counter)
    classes = {0: (name, code), 1: (name, "another code"), 2: (name, None), 3: ("Another", code)}
    assert GroupDescription("", 0, None, classes, {}, 1, {}, {}).own_classes() == {0: Counter}


def test_the_declaration_is_no_part_of_the_schema() -> None:
    plain, declared = (type("Shop", (Plain,), body)() for body in ({}, {"local_queries": True}))
    assert schema_of({0: plain}).checksum == schema_of({0: declared}).checksum


@pytest.mark.parametrize(
    "body", [{"local_queries": "yes"}, {"local_queries": True, "__annotations__": {"local_queries": bool}}]
)
def test_a_mistaken_declaration_is_refused(body: dict[str, object]) -> None:
    with pytest.raises(paxos.ConfigError, match=r"Shop\.local_queries"):
        SimCluster(type("Shop", (Plain,), body), seed=1).close()


def test_local_must_be_a_bool() -> None:
    with pytest.raises(TypeError, match="local='no'"):
        paxos.query(local="no")  # type: ignore[call-overload]
