"""Reads the metrics and the health pages of nodes."""

import http.client
from contextlib import closing

from prometheus_client.parser import text_string_to_metric_families

from nodes import DEADLINE
from paxos.metrics import Collector


def get(address: str, path: str) -> tuple[int, str]:
    """The status and the text of a page. The status is 0 if nobody listens."""
    with closing(http.client.HTTPConnection(address, timeout=DEADLINE)) as connection:
        try:
            connection.request("GET", path)
        except ConnectionRefusedError:
            return 0, ""
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def figure(source: Collector | str, name: str, **labels: str) -> float:
    """The value of the only sample with this name and these labels, from a collector or an address."""
    found = text_string_to_metric_families(get(source, "/metrics")[1]) if isinstance(source, str) else source.collect()
    samples = [sample for family in found for sample in family.samples if sample.name == f"paxos_{name}"]
    (value,) = [sample.value for sample in samples if labels.items() <= sample.labels.items()]
    return value
