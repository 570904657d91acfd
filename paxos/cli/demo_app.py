"""The class that ``paxos demo`` runs and shows."""

import paxos


class Shop(paxos.Replicated):
    """Counts how often each order was placed."""

    orders: paxos.Table[str, int]

    @paxos.command
    def order(self, name: str) -> None:
        """Runs at the leader, and all nodes store its changes."""
        self.orders[name] = self.orders.get(name, 0) + 1

    @paxos.query
    def counts(self, names: list[str]) -> list[int]:
        """Runs on one node, and sees all acknowledged commands."""
        return [self.orders.get(name, 0) for name in names]
