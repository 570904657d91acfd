"""The first release of the user's classes. ``machines.make_releases`` derives the second one from this text."""

import random
import time

import paxos


class Undone(Exception):
    pass


class Objects(paxos.Replicated):
    """Replaces its rows. ``Tables`` changes them in place."""

    lists: paxos.Table[tuple[int, int], str]

    @paxos.command(raises=Undone)
    def append(self, part: int, keys: list[int], item: str, undo: bool) -> list[str]:
        if undo:
            raise Undone
        for key in keys:
            self.lists[part, key] = self.lists.get((part, key), "") + item
        return self.get(part)

    @paxos.query
    def get(self, part: int) -> list[str]:
        return [self.lists.get((part, key), "") for key in range(4)]


class Tables(paxos.Replicated):
    time_limit = 0.1
    lists: paxos.Table[tuple[int, int], list[str]]

    @paxos.command(raises=Undone)
    def append(self, part: int, keys: list[int], item: str, undo: bool) -> list[str]:
        for key in keys:
            self.lists.setdefault((part, key), []).append(item)
        if undo:
            raise Undone  # the transaction must take the appends back
        return self.get(part)

    @paxos.command
    def append_slowly(self, part: int, keys: list[int], item: str, seconds: float) -> list[str]:
        """Each node has its own speed."""
        texts = self.append(part, keys, item, False)
        for _ in range(int(seconds * random.uniform(35, 65))):  # paxos: allow
            time.sleep(0.02)  # paxos: allow
        return texts

    @paxos.query
    def get(self, part: int) -> list[str]:
        return ["".join(self.lists.get((part, key), [])) for key in range(4)]
