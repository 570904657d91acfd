"""The simulation that ``paxos sim`` runs by default. Use it as a template for your own class."""

import contextlib
import itertools

import paxos
from paxos.testing import SimCluster, simulate


class Tickets(paxos.Replicated):
    """Hands out the numbers 1, 2, 3, and so on."""

    sold: int = 0

    @paxos.command
    def sell(self) -> int:
        """Returns the next number."""
        self.sold += 1
        return self.sold


@simulate(Tickets, seeds=50)
async def no_ticket_is_lost_or_sold_twice(cluster: SimCluster) -> None:
    """Buys one ticket after the other, at random nodes. The key makes it safe to repeat a call whose outcome is unknown."""
    for order in itertools.count(1):
        ticket = None
        while ticket is None:
            await cluster.sleep(0.05)
            with contextlib.suppress(paxos.Refused, paxos.OutcomeUnknown):
                ticket = await cluster.execute(Tickets.sell(), key=f"order {order}")
        assert ticket == order, f"order {order} got ticket {ticket}"
        if cluster.now >= cluster.seconds:
            return
