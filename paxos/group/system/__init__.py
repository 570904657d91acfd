"""The state that the library keeps in the log, and the code that applies instances to all state machines."""
