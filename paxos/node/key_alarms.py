"""Warns before the table of keys of a group is full."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from paxos.group.group import Group

#: Parts of the limit. The alarm sounds at the first, and can sound again after the table was below the second.
HIGH: Final = 0.75
LOW: Final = 0.6


class KeyAlarms:
    """Raises the alarm ``state-warning`` for the ``running`` groups of a node."""

    def __init__(self, running: Mapping[int, Group]) -> None:
        self._running = running
        self._raised: set[int] = set()

    def check(self, group: Group) -> None:
        """Is a step of upkeep for a group that may have new values."""
        id_, keys = group.id, group.agreed.keys
        if len(keys) < LOW * keys.limit:
            self._raised.discard(id_)
            group.alarms.end("many-keys")
        elif len(keys) >= HIGH * keys.limit and id_ not in self._raised:
            self._raised = {id_, *filter(self._running.__contains__, self._raised)}
            group.alarms.sound(
                "many-keys",
                "the group keeps %d keys of execute(), and refuses new ones from %d on, or earlier for one user. "
                "Raise the limit with admin.set_key_limit(); a key takes 76 bytes on each node. A shorter "
                "admin.set_key_lifetime() helps only for new keys",
                len(keys), keys.limit, level=logging.WARNING,
            )  # fmt: skip
