"""``paxos init``: asks each node whether it is empty, and then lets the coordinator bootstrap the cluster (rule 66).

The *coordinator* is the node with the lowest id. The *consent* is the request that lets it begin. It has the new cluster token
and the XOR of the nodes' *incarnations*, which are the random ids of their data directories. The tool polls until all are done.
"""

import operator
import os
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import reduce
from typing import Final

import msgspec

from paxos.alarm import text_of_peer
from paxos.config import Options, address_text, parse_cluster
from paxos.errors import ChangeRefused, ConfigError, NotAvailable, OutcomeUnknown
from paxos.group.tasks.completion import nanoseconds
from paxos.native.network._join_request import ask
from paxos.native.network.credentials import Credentials, Sources
from paxos.native.protocol.cluster_tokens import new_cluster_token
from paxos.node.joining import ANSWER_SECONDS, CONNECT_SECONDS, why_closed

#: The state in the answer of a node. LOST: it has no data, but must not be part of a new cluster.
EMPTY, BOOTSTRAPPING, BOOTSTRAPPED, LOST = range(4)
#: Seconds between two polls of the nodes.
POLL_SECONDS: Final = 0.2


class _Answer(msgspec.Struct, array_like=True):
    node: int
    state: int
    incarnation: int
    cluster_id: str
    nodes: list[int]


def init(
    cluster: Mapping[int, str],
    *,
    node_id: int | None = None,
    tls: str | os.PathLike[str] | None = None,
    secret: bytes | str | os.PathLike[str] | None = None,
    timeout: float = 10.0,
) -> str:
    """Bootstraps a new, empty cluster of running nodes, and returns its id. Blocks; any thread or process may call it.

    Call it once, by hand. In start-up code, it would make an empty cluster after the disks are lost. The arguments are those
    of :meth:`Node.open` at any node; only ``tls`` needs ``node_id``. After ``timeout`` seconds, no node is asked again.

    :raises ChangeRefused: a node has or had a cluster.
    :raises ConfigError: a node has a different ``cluster`` setting, or does not accept the secret or the certificate.
    :raises NotAvailable: a node has not answered. This call has no effect, now or later.
    :raises OutcomeUnknown: the bootstrap has not finished. You may retry the call.
    """
    own = min(cluster, default=1) if node_id is None else node_id
    book, credentials = parse_cluster(own, cluster), Sources(Options(tls=tls, secret=secret)).read()
    deadline = time.monotonic_ns() + nanoseconds(timeout)

    def send(node: int, question: str) -> bytes:
        try:
            return _send(book[node], credentials, own, question)
        except (EOFError, ConnectionResetError) as error:
            raise OSError(why_closed(error)) from None
        except ConnectionRefusedError as error:
            raise OSError(f"{error.strerror}. A node with the setting join listens only after it has joined") from None
        except ConfigError as error:
            raise ConfigError(f"init cannot ask node {node} at {address_text(*book[node])}: {error}") from None

    def pause() -> bool:
        time.sleep(POLL_SECONDS)
        return time.monotonic_ns() < deadline

    return bootstrap_cluster(sorted(book), new_cluster_token(), send, pause)


def _send(address: tuple[str, int], credentials: Credentials | None, own: int, question: str) -> bytes:
    with socket.create_connection(address, CONNECT_SECONDS) as sock:
        return ask(sock, credentials, own, question, b"", ANSWER_SECONDS, lambda _, data: data)


def answering_cluster(cluster: Mapping[int, str], own: int, options: Options) -> str | None:
    """Returns the cluster id of the first of these nodes that answers and has data. Changes nothing. Raises ConfigError."""
    credentials = Sources(options).read()
    for address in parse_cluster(own, cluster).values():
        with suppress(OSError, EOFError, ConfigError, msgspec.DecodeError):
            answer = msgspec.json.decode(_send(address, credentials, own, "init/"), type=_Answer)
            if answer.state == BOOTSTRAPPED:
                return answer.cluster_id
    return None


def bootstrap_cluster(
    nodes: list[int], cluster_token: bytes, send: Callable[[int, str], bytes], pause: Callable[[], bool]
) -> str:
    """Does the work of :func:`init`. ``send`` raises OSError for a silent node. ``pause`` returns whether time is left."""
    consent, begun = "", False
    while True:
        answers, silent = [], ""
        for node in nodes:
            try:
                answers.append(_checked(send(node, "init/"), node, nodes, begun or bool(consent)))
            except OSError as error:
                silent += f"node {node} does not answer: {error}. "
        begun |= any(each.state != EMPTY for each in answers)
        if not silent and all(
            each.state == BOOTSTRAPPED and each.cluster_id == answers[0].cluster_id for each in answers
        ):
            return answers[0].cluster_id
        if not silent and not begun:
            incarnations = reduce(operator.xor, [each.incarnation for each in answers])
            # The consent is valid only for these data directories.
            consent = consent or f"init/{cluster_token.hex()}/{incarnations:016x}"
            with suppress(OSError):  # the next round shows the effect
                send(nodes[0], consent)
        if not pause():
            break
    if not consent and not begun:
        raise NotAvailable(f"{silent}All nodes must answer that they are empty, so nothing was bootstrapped")
    raise OutcomeUnknown(
        f"{silent}The bootstrap has not ended. All nodes must reach each other: see their logs, and repeat init. If a node has "
        "lost its disk since the first init, first restart all nodes with new data directories, and keep the old ones"
    )


def _checked(data: bytes, node: int, nodes: list[int], in_progress: bool) -> _Answer:
    try:
        answer = msgspec.json.decode(data, type=_Answer)
    except msgspec.DecodeError:
        raise ConfigError(f"node {node} refuses init: {text_of_peer(data)}") from None
    if answer.state == BOOTSTRAPPED and not in_progress:
        raise ChangeRefused(f"node {node} belongs to the cluster {answer.cluster_id!r} already. Nothing was changed")
    if answer.state == LOST:
        raise ChangeRefused(
            f"node {node} refuses init: it has lost its log, a cluster counts it as a member, or it has join=. See its log"
        )
    if answer.node != node or (answer.state != BOOTSTRAPPED and answer.nodes != nodes):
        raise ConfigError(
            f"init expects node {node} of the nodes {nodes}, but node {answer.node} of {answer.nodes} answers there: compare "
            "the cluster= settings"
        )
    return answer
