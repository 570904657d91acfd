"""Makes, stores and verifies checkpoints, and fetches checkpoints from other nodes."""
