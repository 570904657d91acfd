"""The release of this package. A node reports it to the other members, for ``paxos status``."""

__version__ = "0.5.4"
