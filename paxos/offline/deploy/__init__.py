"""Implements ``paxos freeze`` and ``paxos admin accept-code``."""
