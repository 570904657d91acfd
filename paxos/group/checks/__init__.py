"""Compares the values, results and states of the nodes, and lets them vote on calls that fail."""
