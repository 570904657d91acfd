"""Gives the engine new certificates and secrets when their files change, and warns before a certificate expires."""

from __future__ import annotations

import logging
import time
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import ConfigError
from paxos.logs import logger
from paxos.network._engine import Engine
from paxos.network.credentials import Credentials, Sources
from paxos.tasks.runner import Tasks

__all__ = ["Certificates"]


#: Seconds between two reads of the files.
PERIOD = 2.0
_DAY: Final = 86_400


class Certificates:
    """The files of the options ``tls`` and ``secret``. ``used`` are the credentials that the engine has now."""

    def __init__(self, engine: Engine, sources: Sources, used: Credentials, tasks: Tasks, alarms: Alarms) -> None:
        self._engine = engine
        self._sources = sources
        self._used = used
        self._tasks = tasks
        self._alarms = alarms
        self._warned = 0.0  # wall time of the last warning that the certificate expires

    async def watch(self) -> None:
        """Reads the files now, and then regularly, until the node closes."""
        problem, failures = "", 0
        while True:
            reading = self._tasks.submit(self._sources.read)
            if (error := await reading.error()) is None:
                error = self._use(reading.result())
            failures = 0 if error is None else failures + 1 if str(error) == problem else 1
            problem = str(error)
            if failures == 2:  # a single read may fall between the changes of two files
                self._alarms.sound(
                    "certificate", "%s. This node goes on with what it has read before. Correct the files before you restart it",
                    error, level=logging.ERROR,
                )  # fmt: skip
            self._warn_of_expiry()
            await self._tasks.sleep(PERIOD)

    def _use(self, found: Credentials | None) -> ConfigError | None:
        """Gives new credentials to the engine. Returns the reason if they cannot be used."""
        if found is None or found == self._used:
            return None
        try:
            if not found.trusted() & self._used.trusted():
                raise ConfigError(
                    "the new files of tls= or secret= have none of the present authorities and secrets, so they may cut "
                    "this node off. Keep the old one beside the new one until all nodes have both"
                )
            self._engine.renew(found)
        except ConfigError as refusal:
            return refusal
        self._used, self._warned = found, 0.0
        logger.info("this node now uses its new certificates or secrets")
        return None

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
