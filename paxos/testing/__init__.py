"""Tools that test replicated state machines in simulated clusters with faults.

To test your own state machine, use :func:`simulate`, :class:`SimCluster` and :func:`check_determinism`. This package
imports each name on its first use, because a program that only runs a node does not need the simulator.
"""

# simulation, simcluster, plugin       what a test uses: @simulate, SimCluster, and the options for pytest
# cluster, faults, loop, connections   the nodes, their faults, the event loop, and the connections of clients
# simthread                            the Python thread of a node, which may be paused or busy
# _sim, _world, _wires, _simdisk       simulated time, network and disks, in native code
# _checker, determinism                check the rules of the protocol, and the user's state machine

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from paxos.testing.cluster import Diverged, Violation
    from paxos.testing.determinism import Nondeterministic, UnsupportedResult, check_determinism
    from paxos.testing.faults import Fault
    from paxos.testing.loop import NotEnded, NotSimulated, SimLoop
    from paxos.testing.simcluster import SimCluster
    from paxos.testing.simlinks import Link
    from paxos.testing.simulation import NothingChosen, Report, SimulationFailed, simulate

__all__ = [
    "Diverged",
    "Fault",
    "Link",
    "Nondeterministic",
    "NotEnded",
    "NotSimulated",
    "NothingChosen",
    "Report",
    "SimCluster",
    "SimLoop",
    "SimulationFailed",
    "UnsupportedResult",
    "Violation",
    "check_determinism",
    "simulate",
]

_NAMES_IN = {
    "cluster": ("Diverged", "Violation"),
    "determinism": ("Nondeterministic", "UnsupportedResult", "check_determinism"),
    "faults": ("Fault",),
    "loop": ("NotEnded", "NotSimulated", "SimLoop"),
    "simcluster": ("SimCluster",),
    "simlinks": ("Link",),
    "simulation": ("NothingChosen", "Report", "SimulationFailed", "simulate"),
}
_MODULE_OF = {name: module for module, names in _NAMES_IN.items() for name in names}

if not TYPE_CHECKING:  # if a type checker saw this function, it would accept any misspelt name

    def __getattr__(name: str) -> object:
        if name not in _MODULE_OF:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = globals()[name] = getattr(importlib.import_module(f"{__name__}.{_MODULE_OF[name]}"), name)
        return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
