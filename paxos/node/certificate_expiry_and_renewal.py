"""Warns that a certificate expires soon, and gives each port new certificates and secrets when their files change."""

import logging
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import ConfigError
from paxos.group.tasks.runner import Tasks
from paxos.logger import logger
from paxos.native.network._engine import Engine
from paxos.native.network.credentials import CertificateExpiry, Credentials, Sources, refuse_shared_authority

_DAY_SECONDS: Final = 86_400
#: Seconds between two reads of the files.
READ_EVERY_SECONDS = 2.0


def expires_soon(expiry: CertificateExpiry, now: float) -> bool:
    """Whether an alarm is due. Tools renew when a third of the lifetime is left, so by now the renewal has failed."""
    return expiry.expires - now < min(30 * _DAY_SECONDS, (expiry.expires - expiry.issued) / 5)


class Renewal(ABC):
    """The credentials that one port uses. Raises ConfigError if the initial credentials cannot be used.

    :param node: the id of this node, or ``CLIENTS_ID``.
    :param who: what messages call the port's peers, such as "other nodes".
    """

    def __init__(self, used: Credentials, node: int, who: str) -> None:
        self.used = used
        self._node = node
        self._who = who
        self.expiry: CertificateExpiry | None = used.validate(node)
        #: The texts of the alarms that are due now. Any thread may read this, and ``expiry``.
        self.troubles: list[str] = []
        self._refusal: str | None = None  # why the last step refused the files
        self._ports: list[Renewal] = []  # all ports of the node
        self._lock = threading.Lock()  # the ports of a node share it, and so take new files in turn

    def register(self, alarms: CertificateAlarms) -> None:
        """Adds this port to those of a node. Raises ConfigError if clients and nodes would then share an authority."""
        self._ports, self._lock = alarms.ports, alarms.lock
        with self._lock:
            self._compare_authorities(self.used)
            self._ports.append(self)

    def _compare_authorities(self, own: Credentials) -> None:
        for port in self._ports.copy():
            refuse_shared_authority(port.used, own)

    @abstractmethod
    def _take(self, found: Credentials) -> None:
        """Makes the port use new credentials, or raises ConfigError."""

    def step(self, read: Callable[[], Credentials | None]) -> None:
        """Switches to the credentials that ``read`` returns, if they are new and usable. Updates ``troubles``."""
        troubles = []
        try:
            if (found := read()) is not None and found != self.used:
                expiry = found.validate(self._node)
                with self._lock:
                    self._compare_authorities(found)
                    self._take(found)
                    self.used, self.expiry = found, expiry
                logger.info("this node now uses its new certificates or secrets for %s", self._who)
            self._refusal = None
        except ConfigError as error:
            if str(error) == self._refusal:  # report only repeated errors: a read may race with a two-file update
                troubles.append(
                    f"{error}. This node goes on with what it has read before. Correct the files before you restart it"
                )
            self._refusal = str(error)
        if self.expiry is not None and self.expiry.expires <= time.time():
            with suppress(ConfigError):  # the expired authority may be unneeded; otherwise the alarm below stays
                self.expiry = self.used.validate(self._node)
        if self.expiry is not None and expires_soon(self.expiry, time.time()):
            troubles.append(
                f"{self.expiry}. From then on, {self._who} cannot connect, and this node cannot start. Replace the files; "
                "the node reads them without a restart"
            )
        self.troubles = troubles


class CertificateAlarms:
    """Raises the alarm ``certificate`` for all ports of a node, and ends it when no port has a problem."""

    def __init__(self, alarms: Alarms) -> None:
        self._alarms = alarms
        #: Any thread may add or remove a port.
        self.ports: list[Renewal] = []
        self.lock = threading.Lock()
        self._alarmed_at: dict[str, float] = {}  # the wall time of the last alarm about each trouble

    @property
    def expires(self) -> int:
        """The earliest expiry of a certificate, in seconds since the epoch, or 0. Any thread may read this."""
        return min((port.expiry.expires for port in self.ports.copy() if port.expiry is not None), default=0)

    def check(self) -> None:
        """Raises the alarms that are due: for each new trouble, and then once a day. Call this after each step of a port."""
        troubles, now = [text for port in self.ports.copy() for text in port.troubles], time.time()
        if not self._alarmed_at.keys() <= set(
            troubles
        ):  # `paxos status` shows the newest alarm, whose cause may be gone
            self._alarmed_at.clear()
            self._alarms.end("certificate")
        for text in troubles:
            if now - self._alarmed_at.get(text, 0) > _DAY_SECONDS:
                self._alarmed_at[text] = now
                self._alarms.sound("certificate", "%s", text, level=logging.ERROR)


class NodeCertificates(Renewal):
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
            await tasks.sleep(READ_EVERY_SECONDS)

    def _take(self, found: Credentials) -> None:
        if not found.trusted() & self.used.trusted():
            raise ConfigError(
                "the new files of tls= or secret= have none of the present authorities and secrets, so they may cut "
                "this node off. Keep the old one beside the new one until all nodes have both"
            )
        self._engine.renew(found)
