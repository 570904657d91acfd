"""The state that the library keeps in the log, and the applying of instances to all state machines."""
