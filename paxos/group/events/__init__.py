"""The events that commands emit: how a group stores them, and how they reach its subscribers."""
