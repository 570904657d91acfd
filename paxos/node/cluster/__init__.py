"""The facts that all nodes agree on: the table of groups, the versions, and the members of each group."""
