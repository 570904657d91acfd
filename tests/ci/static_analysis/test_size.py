"""Counts what a user must learn. Each new option, error, name or command must earn its place.

If a feature needs one, change the number here, in a commit that says why.
"""

import inspect
from dataclasses import fields

import paxos
from paxos.cli.app import SUBCOMMANDS

COUNTS = {
    "options": 31,
    "options for tuning": 12,
    "public errors": 28,
    "public names": 72,
    "methods of StateMachine": 18,
    "top-level commands": 18,
}


def test_the_public_surface_has_its_known_size() -> None:
    classes = [each for name in paxos.__all__ if inspect.isclass(each := getattr(paxos, name))]
    members = [each for name, each in vars(paxos.StateMachine).items() if not name.startswith("_")]
    found = {
        "options": len(fields(paxos.Options)),
        "options for tuning": len(fields(paxos.Tuning)),
        "public errors": sum(issubclass(each, paxos.PaxosError) for each in classes),
        "public names": len(paxos.__all__),
        "methods of StateMachine": sum(hasattr(each, "__get__") for each in members),
        "top-level commands": len(SUBCOMMANDS),
    }
    assert found == COUNTS, "if users need this, change COUNTS, and say why in the commit"
