"""Explains why a node has no connection to a peer that answers. The keys are the causes of ``_connect_failure.pxd``.

All texts are constants, so a remote process cannot inject advice into the status.
"""

from typing import Final

OTHER_CLUSTER_CODE: Final = 2
_ADDRESS: Final = (
    "Correct node_id= or cluster= of the wrong node, and restart it. If a member has moved: `paxos member move`"
)
_CERTIFICATES: Final = (
    "Give each node its own valid certificate from the same authority, and restart those that you change. "
    "Check the clocks. `paxos doctor` and the logs have the details"
)
_RENEW: Final = (
    "Run `paxos doctor` on both nodes, and renew the file that it names. If it names none, correct the clocks"
)
_TLS: Final = "Give all nodes the same secret= or tls=, and restart those that you change; see `paxos help security`"
_TWICE: Final = "Make sure that only one process has the id of the refused node, and follow its alarm"
_CAUSES: Final = {
    1: ("a node with another id answers at its address", _ADDRESS),
    OTHER_CLUSTER_CODE: (
        "it belongs to another cluster",
        "Keep all data directories, and ask both sides which one has your data. Then start the wrong node with its right "
        "directory and cluster=. If that directory is lost, give it a new one, and it joins the others",
    ),
    3: (
        "it does not know {own} as a member",
        "Compare node_id= and cluster=. A node that is new, or has lost its disk, needs a member in join=. Stop a removed node",
    ),
    4: ("one side knows the other with another data directory", _TWICE),
    5: ("it has other nodes in cluster=", "Give all nodes the same cluster=, and restart those that you change"),
    6: ("its release has no version of the protocol in common", "Run the same release; see `paxos help deploy`"),
    7: ("it knows a newer process or data directory of {own}", _TWICE),
    8: (
        "it has missed the change that added {own}",
        "If this lasts, list the present members in its cluster=, and restart it; see `paxos help members`",
    ),
    100: ("it does not have the secret of {own}", _TLS),
    101: ("its certificate is of another authority or cluster, or is unfit for a node", _CERTIFICATES),
    102: ("it refuses the certificate of {own}, or has only a secret", _CERTIFICATES),
    103: ("it uses no TLS", _TLS),
    104: ("it demands TLS, which is not set on {own}", _TLS),
    105: (
        "another program, or a port for clients, answers at its address",
        f"Free that port, if the address is right. Otherwise: {_ADDRESS}",
    ),
    106: (
        "it takes connections, but says nothing",
        "Check whether its process is paused, its disk hangs, or a proxy is in the way",
    ),
    107: (
        "it runs, but only its own connections get through",
        "Check its address, its bind= and the firewall. If it has moved: `paxos member move`. Without a majority, first "
        "restart the other nodes with a corrected cluster=",
    ),
    108: ("it is refused, because it runs on an old copy of its data directory", "Ask it, and follow its alarm"),
    109: ("its certificate or its authority has expired", _RENEW),
    110: ("its certificate or its authority is not valid yet", "Correct the clocks of both nodes"),
    111: ("it says that the certificate or the authority of {own} has expired", _RENEW),
}


def explain(own: str, cause: int) -> tuple[str, str]:
    """Returns why a connection to a peer fails, and advice. ``own`` is the name that the text uses for the dialling nodes."""
    why, advice = _CAUSES.get(cause, ("it refuses for a reason that this release does not know", "Read both logs"))
    return why.format(own=own), advice
