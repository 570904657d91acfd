"""The code that runs without the GIL: the protocol, the log, the engine and the network."""
