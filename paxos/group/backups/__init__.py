"""The backup format, and the code with which a node or a client reads and stores backups."""
