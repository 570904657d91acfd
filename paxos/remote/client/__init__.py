"""The connection of another process to a node. It loads no engine."""
