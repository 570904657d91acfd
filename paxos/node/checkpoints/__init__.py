"""The node's part of checkpoints: when each of its groups makes one, and how much of the disk a group may take."""
