"""Which trouble moves the later calls of a client, and which does not. The test plays the nodes a, b and c."""

from concurrent.futures import Future
from typing import Any

import msgspec

import paxos
from paxos.errors import AccessDenied, NotAvailable, NotHere
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind, Way
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.router import BUSY_REQUESTS
from paxos.remote.rpc.cluster_identity import Identity
from paxos.remote.rpc.rpcs import Place
from scripted_nodes import DOWN, Net, Sent, outcome


def connect(net: Net, given: str) -> None:
    net.connect(given)
    net.nodes = {node: Identity("first", 1, node_id=id_) for id_, node in enumerate("abc", 1)}


def begin(net: Net, group: str = "", kind: Kind = Kind.READ, way: Way = Way.OWN) -> Future[Any]:
    net.link.begin(Call(done := Future(), TargetGroup(group), "X", 9, (), kind, way=way))
    return done


def located(net: Net, place: Place) -> Sent:
    """Returns the first request that does not ask where a group is."""
    while (sent := net.request()).name == "LOCATE":
        sent.answer(msgspec.json.encode(place))
    return sent


def test_an_expired_write_does_not_count_against_the_leader(net: Net) -> None:
    connect(net, "abc")
    for _ in range(BUSY_REQUESTS):
        begin(net, way=Way.LEADER)
        for sent in net.requests():
            sent.answer(msgspec.json.encode(paxos.Leader(3, 1)))
    net.requests()
    done = begin(net, kind=Kind.FIRST_ATTEMPT, way=Way.LEADER)
    (sent := net.request()).answer(judged(NotAvailable("expired"), Verdict.RENEW))
    assert (sent.socket.node, outcome(done)) == ("c", NotAvailable)
    begin(net, kind=Kind.FIRST_ATTEMPT, way=Way.LEADER)
    assert net.request().socket.node == "c"


def test_a_node_that_has_ended_its_connection_is_the_last_choice_of_its_group(net: Net) -> None:
    connect(net, "abc")
    begin(net, "g")
    net.request().answer(NotHere("elsewhere"))
    (sent := located(net, place := Place([3, 2]))).socket.abort()
    assert (sent.socket.node, located(net, place).socket.node) == ("c", "b")


def test_a_denial_at_the_given_nodes_ends_the_calls_of_a_group_on_others(net: Net) -> None:
    connect(net, "a")
    net.nodes["b"] = DOWN
    done = begin(net, "g")
    net.request().answer(NotHere("elsewhere"))
    (asked := net.request()).answer(msgspec.json.encode(Place([2], {2: "b:1"})))
    net.nodes["a"] = AccessDenied("the password has changed")
    asked.socket.abort()
    net.advance(2)
    assert outcome(done) is AccessDenied


def test_a_client_keeps_its_silent_connection_if_the_new_one_ends(net: Net) -> None:
    connect(net, "a")
    done, net.silent = begin(net, kind=Kind.QUERY), "a"
    sent, net.nodes["a"] = net.request(), None
    while not (greetings := net.requests(0.01)):
        assert not done.done()
    greetings[0].answer(msgspec.json.encode(Identity("first", 1, node_id=1)))
    greetings[0].socket.abort()
    net.advance(0.2)
    sent.answer(b"slow")
    begin(net)
    assert (outcome(done), net.request().socket is sent.socket) == (b"slow", True)


def test_of_two_dials_behind_one_address_the_faster_one_gets_all_calls(net: Net) -> None:
    connect(net, "a")
    begin(net)
    sent, net.nodes["a"] = net.request(), None
    sent.answer(paxos.DiskFull("full"))
    faster = net.request()
    sent.socket.abort()
    net.advance()
    begin(net)
    slower = net.request()
    faster.answer(msgspec.json.encode(Identity("first", 1, node_id=2)))
    slower.answer(msgspec.json.encode(Identity("first", 1, node_id=3)))
    begin(net)
    assert [each.socket is faster.socket for each in net.requests()] == [True, True]
