"""Tracks the pending proposals and reads of one group until they are answered."""
