"""The engine of one node. It works in rounds and uses no sockets. The simulator runs the same code."""
