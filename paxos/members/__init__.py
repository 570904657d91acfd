"""The members and the master of a group."""
