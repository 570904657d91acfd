"""Metrics for Prometheus, and health checks. The option ``metrics`` of a node serves both over HTTP.

If your service has its own registry or its own health checks, use this module's exports instead. Both ways need the extra
``cypaxos[metrics]``.
"""

from paxos.node.stopping import announce_stop
from paxos.remote.metrics.collector import Collector
from paxos.remote.metrics.health import Health

__all__ = ["Collector", "Health", "announce_stop"]
