"""Keeps a backup current: uploads the chosen values and the checkpoints of all groups to a folder or a bucket."""
