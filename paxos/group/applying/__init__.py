"""Applies the chosen values of a group, and brings its state machines back after a restart or after damage."""
