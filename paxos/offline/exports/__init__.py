"""The files of ``paxos export`` and ``paxos import``. docs/internals/value-format.md describes them."""
