"""Asynchronous work: futures, timers, background threads and callbacks."""
