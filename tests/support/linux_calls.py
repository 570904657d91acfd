"""Tells conftest.py whether the tests with the marker ``linux_calls`` can run."""

from paxos.syscalls import PORTABLE


def missing() -> str | None:
    return "this run uses the portable calls" if PORTABLE else None
