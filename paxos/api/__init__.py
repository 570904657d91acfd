"""The classes that users call. Import them from ``paxos``."""
