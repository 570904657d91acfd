"""Applies the chosen values of a group, and recovers its state machines after a restart or after corruption."""
