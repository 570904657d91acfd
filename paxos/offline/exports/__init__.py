"""The files of ``paxos export`` and ``paxos import``. docs/reference/export-format.md describes them."""
