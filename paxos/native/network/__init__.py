"""The real network of a node: sockets, name resolution, and the native thread that runs the engine."""
