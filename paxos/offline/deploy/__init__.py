"""The work of ``paxos freeze`` and ``paxos admin accept-code``."""
