"""The release of this package. A node tells it to the other members, for ``paxos status``."""

__version__ = "0.1.0"
