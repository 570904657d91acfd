"""Metrics for Prometheus, and health checks. The option ``metrics`` of a node serves both over HTTP.

If your service has its own registry or its own health checks, use the names of this package instead.
"""

from paxos.metrics.collector import Collector
from paxos.metrics.health import Health
from paxos.node.stopping import announce_stop

__all__ = ["Collector", "Health", "announce_stop"]
