"""Typed classes: a state machine of the kernel whose values are changed rows."""
