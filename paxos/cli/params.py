"""Parsers for the values of options, such as addresses and clusters. They raise ``ValueError`` for a wrong value.
:class:`paxos.ConfigError` is a subclass of ``ValueError``."""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import click

from paxos import ConfigError
from paxos.config import BEYOND_ALL_INSTANCES, BOUNDS, DEFAULTS, MAX_ID, given_address, refuse_password

_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def trimmed(text: str) -> str:
    """Removes what a file leaves around a setting that was made from it: white space, and a byte order mark."""
    return text.removeprefix("\ufeff").strip()


def parse_cluster(text: str) -> dict[int, str]:
    """Parses ``1=HOST:PORT,2=HOST:PORT,…``. Raises :class:`paxos.ConfigError`."""
    refuse_password(text)
    cluster: dict[int, str] = {}
    for item in text.split(","):
        number, equals, address = item.strip().partition("=")
        if not equals or not (number.isascii() and number.isdigit()) or not 1 <= int(number) <= MAX_ID:
            raise ConfigError(
                f"'{item.strip()}' is not ID=HOST:PORT (IDs from 1 to {MAX_ID}), for example 1=127.0.0.1:7101"
            )
        given_address(address)
        if cluster.get(int(number)) == address.strip():
            continue  # allow an exact duplicate: a shared template may list the initial nodes plus the node itself
        if int(number) in cluster:
            raise ConfigError(f"node {int(number)} is named twice")
        if address.strip() in cluster.values():
            raise ConfigError(f"address {address.strip()} is named twice")
        cluster[int(number)] = address.strip()
    return cluster


def check_address(text: str) -> str:
    """Validates ``HOST:PORT``, and returns it unchanged."""
    given_address(text)
    return text


def parse_nodes(text: str) -> tuple[int, ...]:
    """Parses a list of node ids, such as ``1,2,3``."""
    items = [item.strip() for item in text.split(",")]
    if not all(item.isascii() and item.isdigit() and int(item) for item in items):
        raise ValueError(f"'{text}' is not a list of node ids, such as 1,2,3")
    return tuple(map(int, items))


def parse_moment(text: str) -> int | datetime:
    """Parses an instance, an ISO time, or a text such as ``90m ago``. Prints to stderr how it reads a time without a zone."""
    from paxos.offline.moments import require_past  # lazy: most commands do not need the offline tools

    if text.isascii() and text.isdigit() and int(text) < BEYOND_ALL_INSTANCES:
        return int(text)
    try:
        if ago := re.fullmatch(r"(\d+(?:\.\d+)?) ?(d|days?|h|hours?|m|min|minutes?|s|seconds?) ago", text):
            time = datetime.now(UTC) - timedelta(seconds=float(ago[1]) * _SECONDS[ago[2][0]])
        elif text[4:5] != "-":  # reject a history position such as 20261227.10, which Python would parse as a time
            raise ValueError(text)
        else:
            time = datetime.fromisoformat(text)
        has_zone = not ago and time.tzinfo is not None
        local, time = time.astimezone(), time.astimezone(UTC)
    except ValueError, OverflowError:
        raise ValueError(
            f"{text!r} is not an instance or time, such as 1003, 2026-12-27T09:14:03Z or '90m ago'"
        ) from None
    if not has_zone:
        click.echo(
            f"{text!r} is taken as {local:%Y-%m-%d %H:%M:%S} local time, which is {time:%Y-%m-%dT%H:%M:%S}Z", err=True
        )
    require_past(time)
    return time


def parsed(parse: Callable[[Any], object]) -> Callable[[click.Context, click.Parameter, Any], object]:
    """Returns a callback for click that parses the value of an option with ``parse``. Click reports a ``ValueError`` as
    wrong usage."""

    def callback(ctx: click.Context, param: click.Parameter, value: Any) -> object:
        try:
            return None if value is None else parse(value)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return callback


class Commands(click.Group):
    """A command with subcommands. Its help ends with the first example of each subcommand."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        firsts = [str(each.epilog).splitlines()[2].partition("  #")[0].rstrip() for each in self.commands.values()]
        self.epilog = "\n".join(["\b", "Examples:", *firsts])
        super().format_epilog(ctx, formatter)


node_id = click.IntRange(1, MAX_ID)
window_option = click.option("--window", type=click.IntRange(int(BOUNDS["window"].least), int(BOUNDS["window"].most)),
                             default=DEFAULTS.tuning.window, show_default=True,
                             help="Number of instances that are proposed at the same time.")  # fmt: skip
json_option = click.option("--json", "as_json", is_flag=True, help="Print only one JSON object.")
before_option = click.option("--before", metavar="MOMENT", callback=parsed(parse_moment),
                             help="Take the state before an instance or a time: 1003, 2026-12-27T09:14:03Z or '90m ago'. A "
                             "time without a zone is local.  [default: the newest state]")  # fmt: skip
