"""``paxos state`` and ``paxos history`` share these options for a group and its place, and this escaping of output."""

from __future__ import annotations

import asyncio
import io
import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

import click
from typing_extensions import Buffer

from paxos import ConfigError, DamagedCheckpoint, DirectoryInUse, SchemaDiffers
from paxos.cli.files import exit_on_sigterm
from paxos.cli.params import parsed
from paxos.cli.resp_client import ask, connect_node
from paxos.cli.target import Target, login_options
from paxos.offline import GroupSource, StoppedNode, StoredGroup, fetched_group, group_in_backup
from paxos.rpc.addresses import parse_endpoint

#: No instance has this number.
NO_END: Final = 1 << 62
#: Seconds for one answer. The node may have to read its whole log for it.
_PATIENCE: Final = 600.0


def source_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options ``group``, ``at`` and ``data``, and those to log in."""
    command = login_options("at")(command)
    for option in (
        click.option("--data", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path),
                     help="The data directory of a stopped node."),
        click.option("--at", metavar="ADDRESS", callback=parsed(parse_endpoint),
                     help="A running node: the address of its --resp or serve=."),
        click.option("--group", metavar="NAME", default="", help="A named group.  [default: the first group]"),
    ):  # fmt: skip
        command = option(command)
    return command


class _Excerpt(io.RawIOBase):
    """The answers of a node to ``BACKUP`` with these words, and to each ``BACKUP NEXT``."""

    def __init__(self, at: Target, words: list[str], stack: ExitStack) -> None:
        self._at, self._words, self._part = at, words, io.BytesIO()
        self._runner = stack.enter_context(asyncio.Runner())
        self._client = stack.enter_context(closing(self._runner.run(connect_node(at))[0]))

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        if size := self._part.readinto(buffer):
            return size
        words, self._words = self._words, ["NEXT"]
        self._part = io.BytesIO(self._runner.run(ask(self._client, self._at, "BACKUP", *words, timeout=_PATIENCE)))
        return self._part.readinto(buffer)


@contextmanager
def opened(
    places: dict[str, Any], group: str, first: int | None, end: int, progress: Callable[[str, int, int], None]
) -> Iterator[GroupSource]:
    """Yields the group at the one place that the user has named. ``places`` has the values of the options, by their names.

    A running node sends the instances ``first`` to ``end - 1``. Without ``first``, it begins with a checkpoint.
    """
    if sum(place is not None for place in places.values()) != 1:
        raise click.UsageError(f"give exactly one of {', '.join(f'--{name}' for name in places)}")
    try:
        with exit_on_sigterm(), ExitStack() as stack:
            if places["at"] is not None:
                words = ["STATE", group, str(end)] if first is None else ["LOG", group, str(first), str(end)]
                stream = io.BufferedReader(_Excerpt(places["at"], words, stack))
                yield stack.enter_context(fetched_group(stream, group, progress))
            elif places["data"] is not None:
                yield StoredGroup(stack.enter_context(StoppedNode(places["data"])), group, progress)
            else:
                yield stack.enter_context(group_in_backup(places["backup"], group, progress))
    except DirectoryInUse as error:
        raise ConfigError(f"a node is running on {places['data']}: ask that node, with --at ADDRESS") from error
    except DamagedCheckpoint as error:
        raise ConfigError(f"a checkpoint is damaged, so use another node or a backup: {error}") from error
    except SchemaDiffers as error:  # the advice after the first sentence is for a node that does not start
        hint = "" if group else ". If --app is the class of a named group, add --group NAME"
        raise ConfigError(f"{str(error).partition('. ')[0]}. Give --app the code that the nodes run{hint}") from error


def json_text(data: object, indent: int | None = None) -> str:
    """Returns JSON without any character that a terminal would obey."""
    text = json.dumps(data, indent=indent, ensure_ascii=False)
    return re.sub(r"[^\n -~]", lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)
