"""Three real processes with real sockets and files take writes and reads, with and without a majority."""

import contextlib

import pytest
import redis

import paxos
from process_cluster import MakeCluster, wait_until

pytestmark = pytest.mark.processes


@pytest.mark.long
def test_writes_without_a_quorum_fail_until_it_is_back(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(arguments=["--set=redis.timeout=1"])
    leader = cluster.wait_ready()
    others = [node for node in cluster if node is not leader]
    for node in others:
        node.kill()
    with contextlib.closing(leader.client(timeout=60.0)) as client:
        with pytest.raises(redis.ResponseError, match=r"^(UNKNOWN|UNAVAILABLE) ") as first:
            client.set("a", "1")
        # By now the node knows that it has no majority. A second write fails too, in either way.
        with pytest.raises(redis.ResponseError, match=r"^(UNKNOWN|UNAVAILABLE) "):
            client.set("b", "1")
        assert client.ping(), "a node without a quorum still answers"
        for node in others:
            node.start()
        cluster.wait_ready()
        assert client.set("c", "1")
        assert client.get("c") == b"1"
        if str(first.value).startswith("UNAVAILABLE"):
            assert client.get("a") is None, "the write was refused for certain, but it was executed"
    cluster.wait_level()


@pytest.mark.long
def test_reads_return_acknowledged_values_without_a_log_write(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.wait_ready()
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(contextlib.closing(node.client())) for node in cluster]
        first = stack.enter_context(paxos.connect_sync(cluster.nodes[1].serve))
        for turn in range(30):
            assert clients[turn % 3].set("k", turn)
            assert [client.get("k") for client in clients] == [b"%d" % turn] * 3
        in_first = first.status().applied
        before = cluster.wait_level()
        for client in clients:
            for _ in range(100):
                assert client.mget("k", "no") == [b"29", None]
        after = cluster.wait_level()
        in_first = first.status().applied - in_first
    for node in after:
        assert int(after[node]["paxos_reads"]) - int(before[node]["paxos_reads"]) == 100
        # On a slow machine, the record of the checks falls among the reads: it comes 2 s after the last write.
        records = int(after[node]["paxos_applied"]) - int(before[node]["paxos_applied"])
        assert records <= 1
        assert in_first <= 1
        records += in_first  # the first group shares the log, and has such a record, too
        # The end of the last write is sealed once.
        assert int(after[node]["paxos_log_writes"]) - int(before[node]["paxos_log_writes"]) <= 2 + 3 * records
    rounds = sum(int(fields["paxos_read_rounds"]) for fields in after.values())
    assert rounds >= 90, "each read at the leader needed a round of its own"


@pytest.mark.long
def test_a_node_without_a_majority_serves_only_stale_reads(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(start=False, arguments=["--set=redis.timeout=1"])
    cluster.start()
    leader = cluster.wait_ready()
    with contextlib.closing(leader.client()) as client:
        assert client.set("k", "v")
        others = [node for node in cluster if node is not leader]
        cluster.wait_level()
        for node in others:
            node.kill()
        with pytest.raises(redis.ResponseError, match=r"^UNAVAILABLE group 'redis': no leader has confirmed the read"):
            client.get("k")
        others[0].start()
        cluster.wait_ready()
        assert client.get("k") == b"v"
    # The same node again, alone, with the option to read without asking other nodes.
    for node in (others[0], leader):
        node.kill()
    # After a crash, stale reads may wait 2 s for a leader.
    cluster.arguments = ["--set=redis.reads=stale", "--set=redis.timeout=20"]
    leader.start()
    wait_until(lambda: leader.info() is not None, "the node answers")
    with contextlib.closing(leader.client()) as client:
        # A node alone does not know that its last value was chosen, so it may not have applied it. Either state is
        # right.
        assert client.get("k") in (b"v", None)
        assert client.dbsize() in (0, 1, 2)
