"""Serves metrics, health checks and the status page over HTTP. :mod:`paxos.metrics` has the public names."""

try:
    import prometheus_client  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "prometheus_client":
        raise
    raise ModuleNotFoundError(
        "metrics and health checks need prometheus_client: pip install 'cypaxos[metrics]'", name=error.name
    ) from None
