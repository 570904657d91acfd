"""A private network for real processes: each node has a network namespace, a bridge joins them, and links can be cut.

    with Network(3) as network:
        cluster = Cluster(base, hosts=network.hosts, prefixes=network.prefixes)
        network.cut_all([(1, 2)])  # node 2 hears nothing from node 1; the other direction still works
        network.heal()

The bridge is in a namespace of its own, so that packet filters of this machine do not see the packets. One more cable
leads from there to this machine, for clients. A cut is silent, as in a real network: the sender gets a wrong hardware
address for the receiver, and the bridge delivers the packets nowhere.

A guard process waits until this process closes a pipe, and then removes everything. That also works after Ctrl-C or
``kill -9``. All names contain the id of this process. This needs root and ``ip`` of iproute2.
"""

import functools
import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from types import TracebackType

# Addresses for measurements between networks (RFC 2544). No machine has its own addresses there.
NETWORK = "198.18"
NOWHERE = "02:00:00:00:00:ff"
SWITCH = 0  # the number of the bridge among the numbers of the nodes
# First ends the processes in the namespaces, since a namespace lives as long as they do. The cable to this machine
# would disappear with the bridge, but only after some time.
GUARD = """
link=$1
shift
cat >/dev/null
for name in "$@"; do
    for process in $(ip netns pids "$name"); do kill -9 "$process"; done
    ip netns delete "$name"
done
ip link delete "$link"
"""


class NetworkError(Exception):
    """A command of ``ip`` failed."""


def ip(*arguments: str, commands: Sequence[str] = ()) -> str:
    """Runs ``ip``. ``commands`` run in one process, up to the first that fails."""
    if commands:
        arguments = (*arguments, "-batch", "-")
    run = subprocess.run(["ip", *arguments], input="\n".join(commands), capture_output=True, text=True, check=False)
    if run.returncode:
        raise NetworkError(f"ip {' '.join(arguments)}: {run.stderr.strip() or run.returncode}")
    return run.stdout


@functools.cache
def missing() -> str | None:
    """The reason why namespaces cannot be made here, or None. Tries it once."""
    if shutil.which("ip") is None:
        return "the command ip is missing (Debian/Ubuntu: apt-get install iproute2)"
    if os.geteuid() != 0:
        return "network namespaces need root"
    try:
        with Network(1):
            return None
    except NetworkError as error:
        return f"no network namespaces here: {error}"


class Network:
    """``size`` namespaces with one address each. Pass ``hosts`` and ``prefixes`` to ``Cluster``."""

    count = 0

    def __init__(self, size: int) -> None:
        Network.count += 1
        # The kernel accepts at most 15 characters for the name of a device.
        self.link = f"pax{os.getpid()}-{Network.count}"
        self.names = {number: f"{self.link}-{number}" for number in (SWITCH, *range(1, size + 1))}
        self.guard: subprocess.Popen[bytes] | None = subprocess.Popen(
            ["sh", "-c", GUARD, "guard", self.link, *self.names.values()],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for this process; the guard ends after it
        )
        try:
            subnet = self._free_subnet()
            self.hosts: Mapping[int, str] = {number: f"{subnet}.{number}" for number in self.names if number != SWITCH}
            self.prefixes: Mapping[int, Sequence[str]] = {
                number: ["ip", "netns", "exec", name] for number, name in self.names.items() if number != SWITCH
            }
            self._build(f"{subnet}.254")
        except BaseException:
            self.close()
            raise

    @staticmethod
    def _free_subnet() -> str:
        taken = ip("-4", "-o", "address", "show")
        start = os.getpid()
        for number in range(start, start + 256):
            subnet = f"{NETWORK}.{number % 256}"
            if f"{subnet}." not in taken:
                return subnet
        raise NetworkError(f"all of {NETWORK}.0.0/16 is in use")

    def _build(self, address: str) -> None:
        link, switch = self.link, self.names[SWITCH]
        ip(commands=[f"netns add {name}" for name in self.names.values()])
        ip("-n", switch, commands=["link add bridge type bridge", "link set bridge up"])
        commands = [f"link add {link} type veth peer name here netns {switch}"]
        commands += [
            f"link add up0 netns {self.names[number]} address {self._hardware(number)} type veth "
            f"peer name node{number} netns {switch}"
            for number in self.hosts
        ]
        ip(commands=commands)
        ports = ["here", *[f"node{number}" for number in self.hosts]]
        ip("-n", switch, commands=[f"link set {port} master bridge up" for port in ports])
        for number, host in self.hosts.items():
            commands = ["link set lo up", f"address add {host}/24 dev up0", "link set up0 up"]
            ip("-n", self.names[number], commands=commands)
        ip(commands=[f"address add {address}/24 dev {link}", f"link set {link} up"])
        self.heal()

    @staticmethod
    def _hardware(number: int) -> str:
        return f"02:00:00:00:00:{number:02x}"

    def _point(self, sender: int, addresses: Mapping[int, str]) -> None:
        commands = [
            f"neighbour replace {self.hosts[to]} lladdr {address} dev up0 nud permanent"
            for to, address in addresses.items()
        ]
        if commands:
            ip("-n", self.names[sender], commands=commands)

    def cut_all(self, links: Iterable[tuple[int, int]]) -> None:
        """Cuts many links (sender, receiver) in as little time as possible."""
        receivers: dict[int, dict[int, str]] = {}
        for sender, receiver in links:
            receivers.setdefault(sender, {})[receiver] = NOWHERE
        for sender, addresses in receivers.items():
            self._point(sender, addresses)

    def split(self, *sides: Sequence[int]) -> None:
        """Cuts all links between nodes of different sides."""
        for side in sides:
            others = [number for other in sides if other is not side for number in other]
            for sender in side:
                self._point(sender, dict.fromkeys(others, NOWHERE))

    def heal(self) -> None:
        """Restores all links."""
        for sender in self.hosts:
            self._point(sender, {number: self._hardware(number) for number in self.hosts if number != sender})

    def close(self) -> None:
        """Removes everything, and ends the processes that still run in the namespaces. May be called twice."""
        guard, self.guard = self.guard, None
        if guard is not None:
            guard.communicate(timeout=60)  # closes the pipe, so the guard starts

    def __enter__(self) -> Network:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
