"""The calls at a node in this process: writes that apply exactly once, reads, and backups."""
