"""The entries that a new index gets from stored rows, and those that a long command writes."""

from dataclasses import dataclass
from enum import Enum

import paxos
from lone_leader import LoneLeader


class Tag(Enum):
    NEW = 1
    OLD = 2


@dataclass
class Post:
    tags: tuple[Tag, ...]


class Blog(paxos.Replicated):
    posts: paxos.Table[int, Post]

    @paxos.command
    def write(self, posts: list[Post]) -> None:
        self.posts.update(enumerate(posts))


class SortedBlog(Blog):
    by_tags = paxos.Index[Post]("posts", "tags")

    @paxos.command
    def retag(self, count: int) -> None:
        for number in range(count):
            self.posts[0] = Post((Tag.NEW if number % 2 else Tag.OLD,))
            assert len(self.by_tags) == 1


def test_an_empty_tuple_does_not_decide_how_later_tuples_are_read() -> None:
    posts, leader = [Post(()), Post((Tag.NEW,)), Post((Tag.NEW, Tag.OLD))], LoneLeader(Blog())
    leader.execute(Blog.write(posts))
    leader.lead(SortedBlog)
    assert [*leader.view.by_tags.values()] == posts


def test_a_long_command_does_not_keep_each_step_of_an_entry() -> None:
    leader = LoneLeader(SortedBlog())
    leader.execute(SortedBlog.retag(5000))
    assert [*leader.view.by_tags.values()] == [Post((Tag.NEW,))]
    assert len(leader.changes) < 1000
