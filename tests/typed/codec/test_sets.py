"""Built-in sets in rows, attributes and arguments."""

import io
from dataclasses import dataclass, field
from typing import Any

import pydantic
import pytest

import paxos
from paxos.typed.codec.texts import path_to


class Post(pydantic.BaseModel):
    tags: set[str] = set()


@dataclass(eq=False)
class Person:
    friends: Any = field(default_factory=set)
    name: str = ""

    def __hash__(self) -> int:
        return hash(self.name)


class Blog(paxos.Replicated):
    posts: paxos.Table[int, Post]
    people: paxos.Table[int, Person]
    used: frozenset[str] = frozenset()

    @paxos.command
    def tag(self, tags: set[str]) -> None:
        self.posts.setdefault(1, Post()).tags.update(tags)
        self.used |= tags


def test_sets_survive_a_checkpoint() -> None:
    blog, restored = Blog(), Blog()
    blog.apply_batch(0, [Blog.tag({"a", "b"}).data, Blog.tag({"c"}).data])
    blog.snapshot(stream := io.BytesIO())
    restored.restore(io.BytesIO(stream.getvalue()))
    assert restored.posts[1].tags == restored.used == {"a", "b", "c"}
    assert (type(restored.posts[1].tags), type(restored.used)) == (set, frozenset)


def test_equal_sets_have_the_same_bytes() -> None:
    one, other, items = Blog(), Blog(), [0, 64, None, (1,)]
    assert [*set(items)] != [*set(items[::-1])]
    one.people[0], other.people[0] = Person(set(items)), Person(set(items[::-1]))
    assert one.digest() == other.digest()


def test_the_path_in_a_message_does_not_depend_on_the_order_of_a_set() -> None:
    class Colliding(tuple[object, ...]):
        def __hash__(self) -> int:
            return 0

    part = object()
    one, other = Colliding([part, 0]), Colliding([0, part])
    assert [*{one, other}] != [*{other, one}]
    assert path_to(part, [{one, other}]) == path_to(part, [{other, one}]) == "[0][...][1]"


def test_a_cycle_may_lead_through_a_set_but_not_through_a_frozenset() -> None:
    blog, ada = Blog(), Person(name="Ada")
    ada.friends = {ada}
    blog.people[0] = ada
    assert (copy := blog.people[0]) in copy.friends
    ada.friends = frozenset([ada])
    with pytest.raises(TypeError, match="both in a frozenset and elsewhere"):
        blog.people[0] = ada


def test_a_set_that_could_not_be_read_is_refused() -> None:
    friends = {ada := Person(name="Ada")}
    ada.name = "Grace"
    with pytest.raises(TypeError, match="was changed after it was added"):
        Blog().people[0] = Person(friends)
    deep: Any = ()
    for _ in range(150):
        deep = (deep,)
    with pytest.raises(TypeError, match="levels deep"):
        Blog().people[0] = Person(frozenset([deep]))
