"""Lets a tool apply the write sets of a typed group without the user's code."""

from paxos.node.cluster.extension import Extension
from paxos.typed import extension
from paxos.typed.tables.applied_state import AppliedState


class StateWithoutClass(AppliedState):
    """Stands in for a typed state machine."""

    @staticmethod
    def _paxos_extension() -> Extension:
        return extension
