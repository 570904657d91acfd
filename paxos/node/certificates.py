"""Gives the engine new certificates and secrets when their files change, and warns before a certificate expires."""

from __future__ import annotations

import logging
import time
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import ConfigError
from paxos.network._engine import Engine
from paxos.network.credentials import Credentials, Sources
from paxos.tasks.background import Background

__all__ = ["Renewal"]

logger = logging.getLogger("paxos")

#: Seconds between two looks at the files.
PERIOD = 2.0
_DAY: Final = 86_400


class Renewal:
    """Watches the files until ``background`` is closed. ``used`` are the credentials that the engine has now."""

    def __init__(
        self, engine: Engine, sources: Sources, used: Credentials, background: Background, alarms: Alarms
    ) -> None:
        self._engine = engine
        self._sources = sources
        self._used = used
        self._background = background
        self._alarms = alarms
        self._problem = ""
        self._failures = 0
        self._warned = 0.0

    def look(self) -> None:
        """Reads the files now, and then regularly."""
        self._background.run(self._sources.read, self._found)

    def _found(self, found: Credentials | None, error: BaseException | None) -> None:
        self._background.later(PERIOD, self.look)
        if found is not None and found != self._used:
            try:
                if not found.trusted() & self._used.trusted():
                    raise ConfigError(
                        "the new files of tls= or secret= have none of the present authorities and secrets, so they may cut "
                        "this node off. Keep the old one beside the new one until all nodes have both"
                    )
                self._engine.renew(found)
            except ConfigError as refusal:
                error = refusal
            else:
                self._used, self._warned = found, 0.0
                logger.info("this node now uses its new certificates or secrets")
        self._failures = 0 if error is None else self._failures + 1 if str(error) == self._problem else 1
        self._problem = str(error)
        if self._failures == 2:  # a single look may fall between the changes of two files
            self._alarms.sound(
                "certificate", "%s. This node goes on with what it has read before. Correct the files before you restart it",
                error, level=logging.ERROR,
            )  # fmt: skip
        self._warn_of_expiry()

    def _warn_of_expiry(self) -> None:
        issued, expires = self._engine.validity
        now = time.time()
        # Tools renew a certificate when a third of its lifetime is left. So this alarm means that they have failed.
        soon = expires - now < min(30 * _DAY, (expires - issued) / 5)
        if self._used.certificate is not None and soon and now - self._warned > _DAY:
            self._warned = now
            self._alarms.sound(
                "certificate",
                "%s or its authority is valid only until %s. After that, this node can make no new connections. Replace "
                "the files; the node reads them without a restart",
                self._used.certificate.path, time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires)),
                level=logging.ERROR,
            )  # fmt: skip
