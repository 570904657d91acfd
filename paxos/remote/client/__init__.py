"""The client's side: connects another process to a node. This package does not load the engine."""
