"""The parts that exist once in a node, and the function that builds a node."""
