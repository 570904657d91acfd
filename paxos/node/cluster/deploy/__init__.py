"""Upgrades and rollbacks at a running node. Begin with ``versions``."""
