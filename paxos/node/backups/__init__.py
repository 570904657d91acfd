"""Sends the data of a running node to a tool: a backup of all groups, or an excerpt of one."""
