"""Mutants of TLS between nodes."""

from typing import Final

from mutation.mutant import Mutant

__all__ = ["TLS"]

_ACCEPTS: Final = "test native/network/test_tls.py::test_only_the_certificate_of_a_member_gets_an_answer"
_FLOODS: Final = "test native/network/test_tls.py::test_unauthenticated_peers_use_up_only_their_own_budget"
_CERTIFICATES: Final = "test remote/server/test_certificates.py"
_DIALS: Final = "test native/network/test_tls.py::test_a_node_tells_nothing_to_an_impostor_at_the_address_of_a_member"

TLS: Final[tuple[Mutant, ...]] = (
    Mutant(
        "unauthenticated-peer-names-cause",
        "40: an unauthenticated peer raises the alarm for another cluster",
        "native/network/_conn.pyx:note_connect_failure",
        " and conn.tls != NULL and conn.tls.ready",
        "",
        hunt="test node/test_connect_failures.py::test_an_unauthenticated_peer_cannot_forge_a_cause",
    ),
    Mutant(
        "any-authority",
        "40: a certificate of any authority counts",
        "native/network/_tls.pyx:_check_peer",
        "o.X509_verify_cert(check) != 1",
        "False",
        hunt=_ACCEPTS,
    ),
    Mutant(
        "any-cluster",
        "40: a certificate for another cluster counts",
        "native/network/_tls.pyx:_check_peer",
        " or strcmp(cluster, t.context.cluster) != 0",
        "",
        hunt=_ACCEPTS,
    ),
    Mutant(
        "any-sender",
        "40: the certificate of one node counts for another",
        "native/network/_net.pyx:net_frame",
        "frame.sender != conn.tls.node",
        "False",
        hunt=_ACCEPTS,
    ),
    Mutant(
        "any-node-answers",
        "40: a node greets whoever has a certificate",
        "native/network/_tls.pyx:_check_peer",
        "t.dialled and node != t.dialled",
        "False",
        hunt=_DIALS,
    ),
    Mutant(
        "one-budget-for-handshakes",
        "40: unauthenticated peers use up the budget of the members",
        "native/network/_gate.pyx:gate_admits",
        "net.paid_at[conn.familiar]",
        "net.paid_at[False]",
        hunt=_FLOODS,
    ),
    Mutant(
        "plain-accepted",
        "40: a node with TLS takes plain frames",
        "native/network/_stream.pyx:stream_read",
        "not net.insecure",
        "False",
        hunt=_ACCEPTS,
    ),
    Mutant(
        "plain-after-silence",
        "40: a flood makes a node with insecure=True give up TLS",
        "native/network/_conn.pyx:drop",
        "conn.tls.failure == FAILURE_LACKS_TLS",
        "conn.tls.closed and not conn.tls.has_received",
        hunt="test native/network/test_tls.py::test_an_insecure_node_gives_up_tls_only_if_the_peer_says_that_it_has_none",
    ),
    Mutant(
        "plain-dialled",
        "40: an unauthenticated peer can make a node give up TLS",
        "native/network/_conn.pyx:drop",
        "net.insecure and ",
        "",
        hunt=_DIALS,
    ),
    Mutant(
        "starts-unprotected",
        "40: a node that has lost its secret starts without TLS",
        "node/open_node.py:open_node",
        "raise ConfigError(refusal)",
        "pass",
        hunt="test native/network/test_security.py::test_a_member_that_has_lost_its_secret_does_not_start",
    ),
    Mutant(
        "intermediate-shared",
        "40: the authority of clients may be two steps below that of the nodes",
        "native/network/credentials.py:refuse_shared_authority",
        "for authority in trusted:",
        "for authority in trusted.copy():",
        hunt=f"{_CERTIFICATES}::test_clients_and_nodes_share_no_authority",
    ),
    Mutant(
        "reload-shares-authority",
        "40: a reload gives clients and nodes the same authority",
        "node/certificate_expiry_and_renewal.py:step",
        "self._compare_authorities(found)",
        "pass",
        hunt=f"{_CERTIFICATES}::test_a_reload_that_would_share_an_authority_keeps_the_old_files",
    ),
    Mutant(
        "clients-resume",
        "40: a client resumes its session, and shows no certificate",
        "remote/server/tls_transport.py:_take",
        "context.num_tickets = 0",
        "context.num_tickets = 2",
        hunt=f"{_CERTIFICATES}::test_a_port_for_clients_speaks_only_tls_1_3_and_resumes_no_session",
    ),
)
