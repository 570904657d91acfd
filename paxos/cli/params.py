"""Parsers for the values of options, such as addresses and clusters. They raise ``ValueError`` for a wrong value.
:class:`paxos.ConfigError` is such an error."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Final

import click

from paxos import ConfigError, Options, parse_address
from paxos.config import MAX_ID

#: The node options that ``--option`` accepts, with their types. Their values are numbers or yes/no. The other node
#: options have their own command-line options.
PLAIN: Final = {
    field.name: type(field.default)
    for field in dataclasses.fields(Options)
    if isinstance(field.default, bool | int | float) and field.name not in ("window", "insecure")
}
UNITS: Final = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
WORDS: Final = {"yes": True, "no": False, "true": True, "false": False}


def parse_option(text: str) -> tuple[str, bool | int | float]:
    """Parses ``NAME=VALUE``, an option of a node. Raises :class:`paxos.ConfigError`."""
    name, equals, value = text.partition("=")
    if not equals or name not in PLAIN:
        raise ConfigError(f"{text!r} is not NAME=VALUE with one of these names: {', '.join(sorted(PLAIN))}")
    kind = PLAIN[name]
    try:
        if kind is bool:
            return name, WORDS[value.lower()]
        if kind is int and value[-1:].upper() in UNITS:
            return name, int(value[:-1]) * UNITS[value[-1].upper()]
        return name, kind(value)
    except (KeyError, ValueError):
        wanted = {bool: "yes or no", int: "a whole number, as in 4096 or 64M", float: "a number"}[kind]
        raise ConfigError(f"{name}={value!r}: give {wanted}") from None


def parse_options(values: tuple[str, ...]) -> dict[str, Any]:
    """Parses all values of ``--option``, and checks them together."""
    given: dict[str, Any] = dict(map(parse_option, values))
    Options(**given)
    return given


def parse_cluster(text: str) -> dict[int, str]:
    """Parses ``1=HOST:PORT,2=HOST:PORT,…``. Raises :class:`paxos.ConfigError`."""
    cluster: dict[int, str] = {}
    for item in text.split(","):
        number, equals, address = item.strip().partition("=")
        if not equals or not (number.isascii() and number.isdigit()) or not 1 <= int(number) <= MAX_ID:
            raise ConfigError(
                f"'{item.strip()}' is not ID=HOST:PORT (IDs from 1 to {MAX_ID}), for example 1=127.0.0.1:7101"
            )
        parse_address(address)
        if int(number) in cluster:
            raise ConfigError(f"node {int(number)} is named twice")
        if address.strip() in cluster.values():
            raise ConfigError(f"address {address.strip()} is named twice")
        cluster[int(number)] = address.strip()
    return cluster


def check_address(text: str) -> str:
    """Returns ``HOST:PORT`` unchanged."""
    parse_address(text)
    return text


def parse_nodes(text: str) -> tuple[int, ...]:
    """Parses a list of node ids, such as ``1,2,3``."""
    items = [item.strip() for item in text.split(",")]
    if not all(item.isascii() and item.isdigit() and int(item) for item in items):
        raise ValueError(f"'{text}' is not a list of node ids, such as 1,2,3")
    return tuple(map(int, items))


def parse_seeds(text: str) -> range:
    """Parses ``A:B``, the seeds from A to B - 1, or a single seed."""
    first, colon, end = text.partition(":")
    if not first.isdecimal() or (colon and not end.isdecimal()):
        raise ValueError(f"{text!r} is not A:B, such as 0:1000, or one seed, such as 17")
    seeds = range(int(first), int(end) if colon else int(first) + 1)
    if not seeds:
        raise ValueError(f"{text!r} contains no seed: A:B means the seeds from A to B - 1")
    return seeds


def parse_faults(text: str) -> tuple[str, ...]:
    """Parses ``all``, ``none``, or a list of kinds and groups. The error for an unknown name lists all names."""
    from paxos.testing.faults import GROUPS, KINDS  # the simulator is loaded only for `paxos sim`

    groups = {**GROUPS, **{kind: (kind,) for kind in KINDS}, "all": KINDS, "none": ()}
    kinds: list[str] = []
    for name in text.split(","):
        if name not in groups:
            known = "; ".join(f"{group} ({', '.join(members)})" for group, members in GROUPS.items())
            raise ValueError(f"there is no fault {name!r}. Use all, none, or some of: {known}")
        kinds += groups[name]
    return tuple(dict.fromkeys(kinds))


def parse_keep(text: str) -> tuple[int, ...]:
    """Parses the numbers of the faults to keep, or ``none``."""
    if text == "none":
        return ()
    if not all(part.isdecimal() for part in text.split(",")):
        raise ValueError(f"{text!r} is not a list of fault numbers, such as 3,7,9, or none")
    return tuple(sorted({int(part) for part in text.split(",")}))


def parsed(parse: Callable[[Any], object]) -> Callable[[click.Context, click.Parameter, Any], object]:
    """Returns a callback for click that parses the value of an option with ``parse``. Click reports a ``ValueError`` as
    wrong usage."""

    def callback(ctx: click.Context, param: click.Parameter, value: Any) -> object:
        try:
            return None if value is None else parse(value)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return callback


json_option = click.option("--json", "as_json", is_flag=True, help="Print only one JSON object.")
