"""``paxos sql node``: runs a node with replicated SQLite databases in this process."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

import paxos.sql
from paxos.cli.params import parsed
from paxos.cli.running import (
    NodeArguments,
    Say,
    gather_options,
    keep_running,
    node_options,
    opened,
    raise_file_limit,
    run,
)
from paxos.rpc.addresses import parse_endpoint

logger = logging.getLogger("paxos")

#: The kind of the groups that the commands of ``paxos sql`` make and list.
KIND: Final = "sql"
#: Seconds until a node tries again to make a database, and seconds between two warnings about it.
_AGAIN: Final = 0.1
_TELL_EVERY: Final = 10.0
#: The number of descriptors to ask for, if the system has no limit. Each database and each client needs some.
_FILES: Final = 65536


async def _serve(options: NodeArguments, databases: Sequence[str], say: Say, stop: asyncio.Event) -> None:
    """Runs a node until ``stop`` is set."""
    raise_file_limit(_FILES)
    missing = list(databases)  # a database that is dropped later must not return when the node is opened again
    while not stop.is_set():
        again = asyncio.Event()
        async with opened(options, say, stop, again, kinds={KIND: paxos.sql.Database}) as node:
            if node is not None:
                for name in missing:
                    node.group(name)  # raises ConfigError if the name is not valid
                await keep_running(node, options, (stop, again), _get_ready(node, options, missing, say))


async def _get_ready(node: paxos.Node, options: NodeArguments, missing: list[str], say: Say) -> None:
    """Makes the databases in ``missing``, and empties this list. Then says that the node is ready."""
    loop = asyncio.get_running_loop()
    tell_at = loop.time() + _TELL_EVERY
    while missing:
        try:
            # A node that knows the database needs no majority.
            if (missing[0], KIND) not in {(group.name, group.kind) for group in await node.groups()}:
                await node.create_group(missing[0], kind=KIND)
            del missing[0]
        except paxos.PaxosError as error:
            if loop.time() >= tell_at:
                tell_at = loop.time() + _TELL_EVERY
                logger.warning("the database %r is not made yet. This node tries again: %s", missing[0], error)
            await asyncio.sleep(_AGAIN)
    say(
        f"paxos: node {options.node_id} is ready for SQL at {options.options['serve']}, "
        f"log writes: {(await node.status()).log_mode}, data: {options.data}"
    )


def _endpoint(text: str) -> str:
    parse_endpoint(text)
    return text


@click.command(
    "node",
    epilog="""\b
Examples, on each of three machines with its own --id:
  paxos sql node --id 1 --cluster 1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 --data /var/lib/shop/data \\
    --secret /etc/shop/secret --serve unix:/run/shop/paxos.sock --database shop
""",
)
@click.option("--database", "databases", metavar="NAME", multiple=True,
              help="Make this database at the start, unless the cluster has it. You may repeat this. The node also holds "
              "all other databases of the cluster.")  # fmt: skip
@click.option("--serve", metavar="unix:PATH|HOST:PORT", callback=parsed(_endpoint), required=True,
              help="Address for programs, and for the commands of paxos. Programs also read the files in --data, so they "
              "must run on this machine, as the user of this node.")  # fmt: skip
@node_options
@click.option("--serve-password-file", type=click.Path(dir_okay=False, path_type=Path),
              help="For HOST:PORT: file with one password for all clients. It gives all rights.")  # fmt: skip
@click.option("--serve-acl-file", type=click.Path(dir_okay=False, path_type=Path),
              help="For HOST:PORT: file with users, their passwords and their rights.")  # fmt: skip
@click.option("--serve-tls", metavar="DIR", type=click.Path(file_okay=False, path_type=Path),
              help="For HOST:PORT: require TLS from clients. DIR has tls.crt and tls.key.")  # fmt: skip
@click.option("--serve-client-ca", type=click.Path(dir_okay=False, path_type=Path),
              help="With --serve-tls: clients need a certificate from an authority in this file.")  # fmt: skip
def command(databases: Sequence[str], **given: Any) -> None:
    """Run one node with SQLite databases until SIGTERM or Ctrl-C.

    Each machine with programs that use a database needs a node. A commit returns after it is on the disks of a majority. See
    docs/how-to/django.md.
    """
    gather_options(given)
    options = NodeArguments(**given)
    run(options, functools.partial(_serve, options, databases))
