"""The port at which a node serves other processes: its listener, its users, and the handlers of calls."""
