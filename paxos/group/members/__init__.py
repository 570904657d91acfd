"""The members and the leader of a group."""
