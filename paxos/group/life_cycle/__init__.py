"""Whether a group works on this node, and what a failure of the whole group means."""
