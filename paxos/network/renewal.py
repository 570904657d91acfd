"""Decides for each port when it takes new credentials, and when an operator must hear of them."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress

from paxos.errors import ConfigError
from paxos.logs import logger
from paxos.network.credentials import Credentials, Expiry

#: Seconds between two reads of the files.
PERIOD = 2.0


class Renewal(ABC):
    """The credentials that one port uses. Raises ConfigError if the first ones cannot be used.

    :param node: the id of this node, or ``CLIENTS``.
    :param who: the name of those who connect to the port, for messages.
    """

    def __init__(self, used: Credentials, node: int, who: str) -> None:
        self._used = used
        self._node = node
        self._who = who
        self.expiry: Expiry | None = used.judge(node)
        #: The texts of the alarms that are due now. Any thread may read this, and ``expiry``.
        self.troubles: list[str] = []
        self._refusal: str | None = None  # why the last step has not taken the files

    @abstractmethod
    def _take(self, found: Credentials) -> None:
        """Makes the port use new credentials, or raises ConfigError."""

    def step(self, read: Callable[[], Credentials | None]) -> None:
        """Takes the credentials that ``read`` returns, if they are new and usable. Updates ``troubles``."""
        troubles = []
        try:
            if (found := read()) is not None and found != self._used:
                expiry = found.judge(self._node)
                self._take(found)
                self._used, self.expiry = found, expiry
                logger.info("this node now uses its new certificates or secrets for %s", self._who)
            self._refusal = None
        except ConfigError as error:
            if str(error) == self._refusal:  # a single read may fall between the changes of two files
                troubles.append(
                    f"{error}. This node goes on with what it has read before. Correct the files before you restart it"
                )
            self._refusal = str(error)
        if self.expiry is not None and self.expiry.expires <= time.time():
            with suppress(ConfigError):  # the port may do without this authority; if it cannot, the alarm below stays
                self.expiry = self._used.judge(self._node)
        if self.expiry is not None and self.expiry.is_near(time.time()):
            troubles.append(
                f"{self.expiry}. After that, {self._who} cannot connect, and this node cannot start. Replace the files; "
                "the node reads them without a restart"
            )
        self.troubles = troubles
