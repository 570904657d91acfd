"""Other processes: the clients of a node, and the ports that serve them."""
