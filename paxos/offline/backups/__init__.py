"""Reads backups and archives, and restores a cluster or one group from them."""
