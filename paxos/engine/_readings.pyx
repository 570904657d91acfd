# cython: language_level=3
"""Reads figures of the engine, mostly for the metrics and health checks. See the stub _readings.pyi."""
from libc.stdint cimport uint32_t
from paxos.engine._histogram cimport shared_get
from paxos.engine._meter cimport histogram_read
from paxos.engine._node_base cimport NodeBase
from paxos.engine._queues cimport GroupQueue, Status, clock_now, queues_group, queues_status


def histograms(NodeBase node not None):
    return histogram_read(&node.host.timings.log_write), histogram_read(&node.host.timings.round_trip)


def stuck(NodeBase node not None):
    ended = shared_get(&node.host.timings.round_at)
    return (ended != 0 and clock_now(&node.host.queues.clock) - ended > max(node.host.stuck_limit, 2_000_000_000),
            shared_get(&node.host.timings.stuck_since) != 0)


def backlog(NodeBase node not None, uint32_t group):
    cdef Status s
    cdef const GroupQueue *q = queues_group(&node.host.queues, group)
    if q == NULL:
        return 0, 0, 0
    queues_status(&node.host.queues, group, &s)
    chunks = q.pending_chunks
    size = q.pending_bytes
    return s.group.heard_chosen, chunks, size


def dropped_up_to(NodeBase node not None):
    return node.host.dropped[0].last if node.host.dropped_count and node.host.dropped[0].first == 1 else 0
