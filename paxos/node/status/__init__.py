"""Collects the facts for ``paxos status``, the status page, the metrics and the health checks."""
