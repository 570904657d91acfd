"""Implements ``paxos freeze``."""
