"""Adds the faults that test only the library itself, and that the package therefore lacks."""

from model_checking._sim_access import forge
from paxos.testing.cluster import SimReplica
from paxos.testing.faults import Fault, Faults
from simulation.contradictory_logs import contradict
from simulation.forged_frames import FORGED


class AllFaults(Faults):
    """Also causes the faults of ``CAMPAIGN_ONLY``."""

    def _falsify(self, replica: SimReplica, fault: Fault) -> bool:
        return self._forged(replica, fault) if fault.kind == "forged" else self._contradict(replica, fault)

    def _contradict(self, replica: SimReplica, fault: Fault) -> bool:
        self.cluster.crash(replica)
        if not contradict(self.world.folder(replica.index), fault.number):
            return False
        self.contradicted.add(replica.id)
        return True

    def _forged(self, replica: SimReplica, fault: Fault) -> bool:
        """Sends a frame from FORGED to a node. The frame must not change the state of the node."""
        others = [other for other in self.cluster.replicas if other is not replica]
        if not others:
            return False
        source = others[fault.number % len(others)]
        return forge(self.world, replica.index, source.index, *FORGED[fault.number // 32 % len(FORGED)])
