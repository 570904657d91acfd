"""``make faults``: real processes under faults, judged by Porcupine. See docs/internals/simulation.md."""
