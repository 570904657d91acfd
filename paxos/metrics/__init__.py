"""Metrics for Prometheus, and health checks. The option ``metrics`` of a node serves both over HTTP.

If your service has its own registry or its own health checks, use the names of this package instead. Both ways need the extra
``cypaxos[metrics]``.
"""

try:
    from paxos.metrics.collector import Collector
except ModuleNotFoundError as error:
    if error.name != "prometheus_client":
        raise
    raise ModuleNotFoundError(
        "metrics and health checks need prometheus_client: pip install 'cypaxos[metrics]'", name=error.name
    ) from None
from paxos.metrics.health import Health
from paxos.node.stopping import announce_stop

__all__ = ["Collector", "Health", "announce_stop"]
