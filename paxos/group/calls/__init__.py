"""The proposals and the reads of one group, until they have their answers."""
