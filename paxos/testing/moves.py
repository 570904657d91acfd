"""The earlier name of :mod:`paxos.testing.member_changes`, for programs that still import it."""

from paxos.testing.member_changes import Operator

__all__ = ["Operator"]
