"""The state machines and commands that a user writes."""
