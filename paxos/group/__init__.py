"""One Paxos group: its proposals, reads and chosen values."""
