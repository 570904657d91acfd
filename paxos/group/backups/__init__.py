"""The bytes of a backup, and how a node or a client reads and stores them."""
