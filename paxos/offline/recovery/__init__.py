"""``paxos recover``: makes a new cluster from what is left after a majority of the nodes was lost."""
