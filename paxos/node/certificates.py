"""Gives the engine new certificates and secrets when their files change, and raises the alarms of all ports."""

from __future__ import annotations

import logging
import time
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import ConfigError
from paxos.network import renewal
from paxos.network._engine import Engine
from paxos.network.credentials import Credentials, Sources
from paxos.tasks.runner import Tasks

_DAY: Final = 86_400


class CertificateAlarms:
    """Raises the alarm ``certificate`` for all ports of a node, and ends it when no port has a trouble."""

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        #: Any thread may add or remove a port.
        self.ports: list[renewal.Renewal] = []
        self._told: dict[str, float] = {}  # the wall time of the last alarm about each trouble

    @property
    def expires(self) -> int:
        """The first end of a certificate, in seconds since the epoch, or 0. Any thread may read this."""
        return min((port.expiry.expires for port in self.ports.copy() if port.expiry is not None), default=0)

    def check(self) -> None:
        """Raises the alarms that are due: for each new trouble, and then once a day. Call this after each step of a port."""
        troubles, now = [text for port in self.ports.copy() for text in port.troubles], time.time()
        if not self._told.keys() <= set(troubles):  # `paxos status` shows the newest alarm, whose cause may be gone
            self._told.clear()
            self._alarms.end("certificate")
        for text in troubles:
            if now - self._told.get(text, 0) > _DAY:
                self._told[text] = now
                self._alarms.sound("certificate", "%s", text, level=logging.ERROR)


class NodeCertificates(renewal.Renewal):
    """The files of the options ``tls`` and ``secret``. ``used`` are the credentials that the engine has now."""

    def __init__(self, engine: Engine, node: int, used: Credentials) -> None:
        super().__init__(used, node, "other nodes")
        self._engine = engine

    async def watch(self, sources: Sources, tasks: Tasks, alarms: CertificateAlarms) -> None:
        """Reads the files now, and then regularly, until the node closes."""
        while True:
            reading = tasks.submit(sources.read)
            await reading.error()
            self.step(reading.result)
            alarms.check()
            await tasks.sleep(renewal.PERIOD)

    def _take(self, found: Credentials) -> None:
        if not found.trusted() & self._used.trusted():
            raise ConfigError(
                "the new files of tls= or secret= have none of the present authorities and secrets, so they may cut "
                "this node off. Keep the old one beside the new one until all nodes have both"
            )
        self._engine.renew(found)
